"""Messages exchanged by the members of a Raft group.

Each message is a MessagePack array `[kind, term, ...]`. `term` is the sender's current term, except
that a `PreVoteRequest` and a granted `PreVoteResponse` carry the proposed term. Messages don't
include the sender or receiver, because the link identifies both. Snapshot data is transferred
separately.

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
from typing import Annotated

import msgspec
from msgspec import Meta

from microos._base import limits
from microos._base.encoding.codec import Decoder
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
"""Maximum entries or commands per incoming message. Outgoing limits are set in the settings."""

Number = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
AnyTerm = Annotated[Term, Meta(ge=0, le=(1 << 62) - 1)]
"""The core rate-limits large term increases, so no term ever approaches this maximum."""
AnyIndex = Annotated[Index, Meta(ge=0, lt=(1 << INDEX_BITS) - ENTRIES_MAX)]
"""The bound leaves room for a full append after this index without overflowing `INDEX_BITS`."""
TIME_MAX = (1 << 62) - 1
"""The highest log time accepted in a message, in microseconds."""
_Command = Annotated[bytes, Meta(max_length=limits.COMMAND_MAX)]
AnyNode = Annotated[NodeId, Meta(min_length=1, max_length=limits.NAME_LENGTH)]


class _BaseVoteRequest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    term: AnyTerm
    """The term that the candidate is campaigning for."""
    last_index: AnyIndex
    last_term: AnyTerm
    commit: AnyIndex = Index(0)
    """The sender's commit index, which lets a member discover that it has been removed."""
    commit_term: AnyTerm = Term(0)
    """Term of the entry at `commit`."""


class _BaseVoteResponse(msgspec.Struct, frozen=True, array_like=True, gc=False):
    term: AnyTerm
    granted: bool
    commit: AnyIndex = Index(0)
    commit_term: AnyTerm = Term(0)
    sync_time: Number = 0
    """The sender's fsync latency in microseconds. Set only if the vote is granted."""


class PreVoteRequest(_BaseVoteRequest, frozen=True, tag=1):
    """Asks whether the receiver would vote in this term, without changing its state (§9.6)."""


class PreVoteResponse(_BaseVoteResponse, frozen=True, tag=2):
    """The response to a `PreVoteRequest`.

    `term` is the requested term if the pre-vote is granted, and the sender's current term
    otherwise.
    """


class VoteRequest(_BaseVoteRequest, frozen=True, tag=3):
    """Requests a vote in this term (RequestVote, §3.4)."""

    force: bool = False
    """Whether the election is part of a leadership transfer, which overrides the leader's lease."""


class VoteResponse(_BaseVoteResponse, frozen=True, tag=4):
    """The response to a `VoteRequest`, sent once the vote is durable."""


class AppendRequest(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """Replicates the entries that follow `previous_index` (AppendEntries, §3.5)."""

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
    """If the append is rejected, the last index at which the two logs may match."""
    hint_term: AnyTerm = Term(0)
    """Term of the entry at `hint_index`; 0 if unknown."""


class HeartbeatRequest(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """Asserts the sender's leadership."""

    term: AnyTerm
    commit: AnyIndex
    """The leader's commit index, capped at the receiver's match index."""
    round: Number
    """Sequence number of the leader's latest ReadIndex round."""
    sent_ms: Number = 0
    """The age of the leadership, which the response echoes to measure the link's delay."""


class HeartbeatResponse(msgspec.Struct, frozen=True, array_like=True, tag=8, gc=False):
    """Confirms that the sender still recognized the leader when it received `round`."""

    term: AnyTerm
    round: Number
    sent_ms: Number = 0


class InstallSnapshot(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """Replaces the receiver's log up to `mark`.

    The driver delivers this message to the core only after all of the snapshot data has arrived.
    """

    term: AnyTerm
    mark: SnapshotMark


class TimeoutNow(msgspec.Struct, frozen=True, array_like=True, tag=10, gc=False):
    """Instructs the target of a leadership transfer to campaign immediately (§3.10)."""

    term: AnyTerm


class TransferLeader(msgspec.Struct, frozen=True, array_like=True, tag=11, gc=False):
    """Asks the leader to transfer leadership to the voter `to`."""

    term: AnyTerm
    to: AnyNode


class ProposeRequest(msgspec.Struct, frozen=True, array_like=True, tag=12, gc=False):
    """Forwards commands to the leader.

    The receiver doesn't send a response, and never forwards the commands a second time.
    """

    term: AnyTerm
    data: Annotated[tuple[_Command, ...], Meta(min_length=1, max_length=ENTRIES_MAX)]


class ReadIndexRequest(msgspec.Struct, frozen=True, array_like=True, tag=13, gc=False):
    """Asks the leader which entries the sender must apply before a linearizable read (§6.4)."""

    term: AnyTerm
    context: Number


class ReadIndexResponse(msgspec.Struct, frozen=True, array_like=True, tag=14, gc=False):
    """The read index for the request identified by `context`."""

    term: AnyTerm
    context: Number
    index: AnyIndex


Message = (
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
    """Split encoded commands into batches, one per `ProposeRequest`.

    Args:
        data: One or more commands.
        bytes_max: Maximum bytes per batch. A larger command is sent in a batch of its own.
    """
    batch: list[bytes] = []
    size = 0
    for command in data:
        too_large = size + len(command) > bytes_max
        if batch and (too_large or len(batch) == ENTRIES_MAX):
            yield tuple(batch)
            batch = []
            size = 0
        batch.append(command)
        size += len(command)
    yield tuple(batch)


class RaftMessageDecoder(Decoder[Message]):
    """Decodes a Raft message, rejecting any that a correct member could not have sent."""

    def __init__(self) -> None:
        super().__init__(Message)
        self._name = "a Raft message"

    def __call__(self, data: bytes | memoryview) -> Message:
        """Return the decoded message, which the core can assume to be well-formed.

        Raises:
            RemoteProtocolError: If `data` isn't a Raft message; if its entries have gaps,
                decreasing or future terms, or an invalid time, size or configuration; or if it
                describes a snapshot at an impossible position.
        """
        message = super().__call__(data)
        if isinstance(message, AppendRequest):
            _check_append(message)
        elif isinstance(message, InstallSnapshot):
            check_mark(message)
        return message


def _check_append(message: AppendRequest) -> None:
    """Raise `RemoteProtocolError` unless the entries could be a section of a leader's log."""
    previous_index = message.previous_index
    previous_term = message.previous_term
    # Only the position before the first entry has index 0, and only it has term 0.
    if (previous_index == 0) != (previous_term == 0):
        raise RemoteProtocolError(
            "expected index and term to be both 0 or both nonzero, "
            f"got {previous_index}/{previous_term}"
        )

    for expected_index, entry in enumerate(message.entries, start=previous_index + 1):
        # Terms start at 1 and never decrease, and no entry is newer than the leader that sends it.
        is_term_possible = max(previous_term, 1) <= entry.term <= message.term
        if entry.index != expected_index or not is_term_possible:
            raise RemoteProtocolError(
                f"expected entry {expected_index} with a term in {previous_term}..{message.term}, "
                f"got entry {entry.index} with term {entry.term}"
            )
        previous_term = entry.term

        # Non-monotonic timestamps are accepted here and clamped when the entry is applied.
        is_within_limits = 0 <= entry.time <= TIME_MAX and len(entry.data) <= limits.COMMAND_MAX
        if not is_within_limits:
            raise RemoteProtocolError(
                f"expected an entry with time 0..{TIME_MAX} and up to {limits.COMMAND_MAX} bytes, "
                f"got time {entry.time} and {len(entry.data)} bytes"
            )

        if entry.kind == EntryKind.CONFIGURATION:
            _check_configuration(decode_configuration(entry.data))
        elif entry.kind not in (EntryKind.COMMAND, EntryKind.EMPTY, EntryKind.OLD_EMPTY):
            raise RemoteProtocolError(f"unknown entry kind {entry.kind}")


def check_mark(message: InstallSnapshot) -> None:
    """Raise `RemoteProtocolError` if the snapshot's position or configuration is invalid."""
    mark = message.mark
    is_possible = (
        1 <= mark.index < (1 << INDEX_BITS) - ENTRIES_MAX
        and 1 <= mark.term <= message.term
        and 0 <= mark.time <= TIME_MAX
    )
    if not is_possible:
        raise RemoteProtocolError(
            f"expected a snapshot with index 1..2^{INDEX_BITS} and term 1..{message.term}, "
            f"got {mark}"
        )
    _check_configuration(mark.configuration)


def _check_configuration(configuration: Configuration) -> None:
    if not configuration.voters or not is_valid(configuration):
        raise RemoteProtocolError(
            "expected a configuration with at least one voter and exactly one role per node, got "
            f"{configuration}"
        )


def pack_for_epoch(epoch: int, message: bytes) -> bytes:
    """Prefix an encoded message with its cluster epoch, as a big-endian 32-bit integer.

    Each epoch is an independent Raft group, even if the membership is unchanged, so messages from
    different epochs must never be mixed.
    """
    return epoch.to_bytes(4, "big") + message


def unpack_epoch(frame: bytes) -> tuple[int, memoryview]:
    """Split a frame into its cluster epoch and encoded message."""
    return int.from_bytes(frame[:4], "big"), memoryview(frame)[4:]


decode_message: Decoder[Message] = RaftMessageDecoder()
"""Decodes a Raft message that was encoded with `codec.encode`."""
