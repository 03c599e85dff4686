"""The messages between the members of a Raft group.

Each message is a MessagePack array `[kind, term, ...]`. The term is the sender's,
except in a `PreVoteRequest` and its grant, where it is the term asked for. The link identifies
sender and receiver. Snapshot data travels separately.

| kind | message | from, to |
|---|---|---|
| 1, 2 | `PreVoteRequest`, `PreVoteResponse` | pre-candidate, voters |
| 3, 4 | `VoteRequest`, `VoteResponse` | candidate, voters |
| 5, 6 | `AppendRequest`, `AppendResponse` | leader, followers and learners |
| 7, 8 | `HeartbeatRequest`, `HeartbeatResponse` | leader, followers and learners |
| 9 | `InstallSnapshot` | leader, a member that needs compacted entries |
| 10 | `TimeoutNow` | leader, target of a transfer |
| 11 | `TransferLeader` | any member, leader |
| 12 | `ProposeRequest` | any member, leader |
| 13, 14 | `ReadIndexRequest`, `ReadIndexResponse` | any member, leader |

Source: Ongaro, dissertation, §3, §3.10, §6.4, §9.6; etcd-io/raft, raftpb.
"""

from collections.abc import Iterator, Sequence
from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta

from microos._base import limits
from microos._base.codec import Decoder
from microos._base.types import INDEX_BITS, Index, NodeId, Term
from microos.errors import RemoteProtocolError
from microos.raft.configuration import is_valid
from microos.raft.entry import (
    Configuration,
    EntryKind,
    RaftEntry,
    SnapshotMark,
    decode_configuration,
)

ENTRIES_MAX = 65_536
"""Maximum number of entries or commands in a received message. Sent messages obey the settings."""

Number = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
AnyTerm = Annotated[Term, Meta(ge=0, le=(1 << 62) - 1)]
"""The core follows leaps in slow steps, so no term comes close to the maximum."""
AnyIndex = Annotated[Index, Meta(ge=0, lt=(1 << INDEX_BITS) - ENTRIES_MAX)]
"""The entries of one append after this index can still be `packed`."""
TIME_MAX = (1 << 62) - 1
"""Latest log time in a received message [µs]."""
_Command = Annotated[bytes, Meta(max_length=limits.COMMAND_MAX)]
AnyNode = Annotated[NodeId, Meta(min_length=1, max_length=limits.NAME_LENGTH)]


class _BaseVoteRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    term: AnyTerm
    """The term asked for."""
    last_index: AnyIndex
    last_term: AnyTerm
    commit: AnyIndex = Index(0)
    """The sender's commit index.

    It tells a member that missed its removal that it must not campaign.
    """
    commit_term: AnyTerm = Term(0)
    """Term of the entry at `commit`."""


class _BaseVoteResponse(msgspec.Struct, frozen=True, array_like=True, gc=False):
    term: AnyTerm
    granted: bool
    commit: AnyIndex = Index(0)
    commit_term: AnyTerm = Term(0)
    sync_time: Number = 0
    """In a grant: how long the sender takes to make a vote durable [µs]."""


class PreVoteRequest(_BaseVoteRequest, frozen=True, tag=1):
    """Ask whether the receiver would grant a vote in this term.

    Changes no state (dissertation §9.6).
    """


class PreVoteResponse(_BaseVoteResponse, frozen=True, tag=2):
    """The answer to a `PreVoteRequest`.

    A grant repeats the requested term, a refusal carries the sender's term.
    """


class VoteRequest(_BaseVoteRequest, frozen=True, tag=3):
    """Request a vote in this term (RequestVote, §3.4)."""

    force: bool = False
    """The leader itself asked for this election, so its lease does not prevent it."""


class VoteResponse(_BaseVoteResponse, frozen=True, tag=4):
    """The answer to a `VoteRequest`, sent once the vote is durable."""


class AppendRequest(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """Entries that follow the entry at `previous_index` (AppendEntries, §3.5)."""

    term: AnyTerm
    previous_index: AnyIndex
    previous_term: AnyTerm
    commit: AnyIndex
    entries: Annotated[tuple[RaftEntry, ...], Meta(max_length=ENTRIES_MAX)]


class AppendResponse(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """Confirms that the log is durable up to `index`, or rejects the append.

    A rejection means that the sender's entry at `index` does not match the leader's.
    """

    term: AnyTerm
    index: AnyIndex
    reject: bool = False
    hint_index: AnyIndex = Index(0)
    """If rejected: the last entry at which the logs may match."""
    hint_term: AnyTerm = Term(0)
    """Term of the entry at `hint_index`; 0 if unknown."""


class HeartbeatRequest(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """Confirms the leader to its followers."""

    term: AnyTerm
    commit: AnyIndex
    """Never more than the receiver has acknowledged."""
    round: Number
    """Number of the newest round of reads."""


class HeartbeatResponse(msgspec.Struct, frozen=True, array_like=True, tag=8, gc=False):
    """Confirms that the receiver led when it sent `round`."""

    term: AnyTerm
    round: Number


class InstallSnapshot(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """Replaces the receiver's log up to `mark`.

    Delivered once the snapshot data has arrived completely.
    """

    term: AnyTerm
    mark: SnapshotMark


class TimeoutNow(msgspec.Struct, frozen=True, array_like=True, tag=10, gc=False):
    """Tells the target of a leadership transfer to start an election at once (§3.10)."""

    term: AnyTerm


class TransferLeader(msgspec.Struct, frozen=True, array_like=True, tag=11, gc=False):
    """Asks the leader to transfer its leadership to voter `to`."""

    term: AnyTerm
    to: AnyNode


class ProposeRequest(msgspec.Struct, frozen=True, array_like=True, tag=12, gc=False):
    """Asks the leader to append these commands. Never forwarded again and never answered."""

    term: AnyTerm
    data: Annotated[tuple[_Command, ...], Meta(min_length=1, max_length=ENTRIES_MAX)]


class ReadIndexRequest(msgspec.Struct, frozen=True, array_like=True, tag=13, gc=False):
    """Asks the leader which entries the sender must apply before a linearizable read (§6.4)."""

    term: AnyTerm
    context: Number


class ReadIndexResponse(msgspec.Struct, frozen=True, array_like=True, tag=14, gc=False):
    """The index for the read of `context`."""

    term: AnyTerm
    context: Number
    index: AnyIndex


Message: TypeAlias = (
    PreVoteRequest
    | PreVoteResponse
    | VoteRequest
    | VoteResponse
    | AppendRequest
    | AppendResponse
    | HeartbeatRequest
    | HeartbeatResponse
    | InstallSnapshot
    | TimeoutNow
    | TransferLeader
    | ProposeRequest
    | ReadIndexRequest
    | ReadIndexResponse
)


def split_commands(data: Sequence[bytes], bytes_max: int) -> Iterator[tuple[bytes, ...]]:
    """Split encoded commands into batches, one for each `ProposeRequest`.

    Args:
        data: At least one command.
        bytes_max: Bytes per batch. A command that is larger gets a batch alone.
    """
    batch: list[bytes] = []
    size = 0
    for command in data:
        too_large = size + len(command) > bytes_max
        if batch and (too_large or len(batch) == ENTRIES_MAX):
            yield tuple(batch)
            batch, size = [], 0
        batch.append(command)
        size += len(command)
    yield tuple(batch)


class RaftMessageDecoder(Decoder[Message]):
    """Decodes one message and rejects messages that no correct member sends."""

    def __init__(self) -> None:
        super().__init__(Message)
        self._name = "a Raft message"

    def __call__(self, data: bytes | memoryview) -> Message:
        """Return the decoded message. The core may rely on its form.

        Raises:
            RemoteProtocolError: Not a message; or its entries have gaps, decreasing or future
                terms, an impossible time, size or configuration; or a snapshot has an impossible
                position.
        """
        message = super().__call__(data)
        if isinstance(message, AppendRequest):
            _check_append(message)
        elif isinstance(message, InstallSnapshot):
            check_mark(message)
        return message


def _check_append(message: AppendRequest) -> None:
    index, term = message.previous_index, message.previous_term
    if (index == 0) != (term == 0):
        raise RemoteProtocolError(
            f"expected index and term both 0 or neither, found {index}/{term}"
        )
    for entry in message.entries:
        index = Index(index + 1)
        if entry.index != index or not max(term, 1) <= entry.term <= message.term:
            raise RemoteProtocolError(
                f"expected entry {index} of a term within {term}..{message.term}, "
                f"found entry {entry.index} of term {entry.term}"
            )
        # A time before that of the entry before it is accepted, and clamped when it is applied.
        if not 0 <= entry.time <= TIME_MAX or len(entry.data) > limits.COMMAND_MAX:
            raise RemoteProtocolError(
                f"expected an entry of time 0..{TIME_MAX} with at most {limits.COMMAND_MAX} bytes, "
                f"found time {entry.time} and {len(entry.data)} bytes"
            )
        term = entry.term
        if entry.kind == EntryKind.CONFIGURATION:
            _check_configuration(decode_configuration(entry.data))
        elif entry.kind not in (EntryKind.COMMAND, EntryKind.EMPTY):
            raise RemoteProtocolError(f"expected an entry of kind 0..2, found {entry.kind}")


def check_mark(message: InstallSnapshot) -> None:
    """Raise a RemoteProtocolError if no log can have a snapshot at this position."""
    mark = message.mark
    is_possible = (
        1 <= mark.index < (1 << INDEX_BITS) - ENTRIES_MAX
        and 1 <= mark.term <= message.term
        and 0 <= mark.time <= TIME_MAX
    )
    if not is_possible:
        raise RemoteProtocolError(
            f"expected a snapshot of index 1..2^{INDEX_BITS} and term 1..{message.term}, "
            f"found {mark}"
        )
    _check_configuration(mark.configuration)


def _check_configuration(configuration: Configuration) -> None:
    if not configuration.voters or not is_valid(configuration):
        raise RemoteProtocolError(
            f"expected a configuration with voters and one role per node, found {configuration}"
        )


def pack_for_epoch(epoch: int, message: bytes) -> bytes:
    """Return an encoded message as a frame of one cluster epoch.

    The groups of two epochs may have the same members but nothing else in common, so every frame
    starts with its epoch as a big-endian 32-bit integer.
    """
    return epoch.to_bytes(4, "big") + message


def unpack_epoch(frame: bytes) -> tuple[int, memoryview]:
    """Return the cluster epoch of a frame, and its encoded message."""
    return int.from_bytes(frame[:4], "big"), memoryview(frame)[4:]


decode_message: Decoder[Message] = RaftMessageDecoder()
"""Decodes one message. `codec.encode` is the inverse."""
