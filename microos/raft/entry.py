"""Raft data types: log entries, configurations, hard state and storage batches.

The same encoding is used on disk and on the wire: everything that is stored or sent is a msgspec
Struct encoded as a MessagePack array. Indexes start at 1, and index 0 with term 0 denotes the
position before the first entry (Ongaro, "Consensus: Bridging Theory and Practice", 2014).
"""

from enum import IntEnum
from typing import Annotated

import msgspec

from microos._base import limits
from microos._base.encoding.codec import Decoder
from microos._base.types import Index, NodeId, Term

NO_SESSION = 0
"""The `LogCommand.session` of a command that belongs to no session."""


class EntryKind(IntEnum):
    """The kind of payload that a log entry carries."""

    COMMAND = 0
    CONFIGURATION = 1
    EMPTY = 2
    OLD_EMPTY = 3
    """A no-op from a log of format 4 or earlier. Unlike `EMPTY`, it doesn't end the old rules."""


class RaftEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An entry in the Raft log."""

    term: Term
    index: Index
    time: int
    """Log time in microseconds. This cluster-wide monotonic timestamp is set by the leader."""
    kind: int
    data: bytes
    """A proposed command, an encoded `Configuration`, or in a no-op the leader's boot ID."""


class LogCommand(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A state machine command and its position in a client session (dissertation §6.3)."""

    state_machine: int
    """Number of the target state machine.

    The built-in state machines are numbered as follows: 0 system, 1 sync, 2 config, 3 events, 4
    consumer groups, 5 ring, 6 accounts and 7 members.
    """
    session: int
    """The client's session ID, or 0 for commands that aren't deduplicated, like `OpenSession`."""
    sequence: int
    acknowledged: int
    """The client has finished with all sequence numbers up to this one, except `stragglers`."""
    body: bytes
    stragglers: Annotated[
        tuple[int, ...], msgspec.Meta(max_length=limits.SESSION_STRAGGLERS_MAX)
    ] = ()
    """The sequence numbers up to `acknowledged` whose results the client is still waiting for."""


class Configuration(msgspec.Struct, frozen=True, array_like=True):
    """The group's voters and learners, as sorted tuples.

    The configuration is joint if `outgoing` is non-empty.
    """

    voters: tuple[NodeId, ...] = ()
    outgoing: tuple[NodeId, ...] = ()
    """The old voters during a joint change, when decisions need a majority of both sets."""
    learners: tuple[NodeId, ...] = ()
    learners_next: tuple[NodeId, ...] = ()
    """Voters that become learners when the joint change ends."""

    def members(self) -> tuple[NodeId, ...]:
        """Return all members, sorted and without duplicates."""
        return tuple(sorted({*self.voters, *self.outgoing, *self.learners, *self.learners_next}))


class ConfigurationChange(msgspec.Struct, frozen=True, array_like=True):
    """A requested membership change. Changes to multiple nodes use joint consensus."""

    add_voters: tuple[NodeId, ...] = ()
    add_learners: tuple[NodeId, ...] = ()
    remove: tuple[NodeId, ...] = ()

    def __post_init__(self) -> None:
        for node_ids in (self.add_voters, self.add_learners, self.remove):
            if isinstance(node_ids, str):  # Each of its letters would become a member.
                raise TypeError(f"expected a tuple of node IDs, such as ({node_ids!r},)")


class HardState(msgspec.Struct, frozen=True, array_like=True):
    """The state that a member must persist across restarts."""

    term: Term = Term(0)
    vote: NodeId = NodeId("")
    """The candidate voted for in `term`; empty if none."""
    commit: Index = Index(0)


class SnapshotMark(msgspec.Struct, frozen=True, array_like=True):
    """The position and metadata of a snapshot, which covers all entries up to `index`."""

    index: Index
    term: Term
    configuration: Configuration
    time: int = 0
    """Log time of the last included entry, in microseconds."""


class PersistToken(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies a batch of writes. Batches are numbered consecutively."""

    number: int
    term: Term


class PersistBatch(msgspec.Struct, frozen=True):
    """A batch of writes. Storage must persist batches in the order the core emits them."""

    token: PersistToken
    entries: tuple[RaftEntry, ...]
    """Entries to append, overwriting the stored log from their first index onward."""
    hard_state: HardState | None
    snapshot: SnapshotMark | None
    """A snapshot from the leader that replaces both the Raft log and the replicated state.

    The driver reports `BatchPersisted` only after it has restored the state machines.
    """
    saves_commit: bool = False
    """Whether storage must write the hard state even if only its commit index has changed."""


# Completion notifications, which the driver passes to `Raft.receive` like network messages.


class BatchPersisted(msgspec.Struct, frozen=True, gc=False):
    """A batch of writes is durable. Reported once per batch, in order."""

    token: PersistToken


class EntriesApplied(msgspec.Struct, frozen=True, gc=False):
    """The state machines have applied the entries up to `index`."""

    index: Index


class PeerUnreachable(msgspec.Struct, frozen=True, gc=False):
    """The driver failed to send a message to `node_id`."""

    node_id: NodeId


class SnapshotSent(msgspec.Struct, frozen=True, gc=False):
    """A snapshot transfer to `node_id` has finished. `ok` is false if it failed."""

    node_id: NodeId
    ok: bool


class CommandStamp(msgspec.Struct, frozen=True, gc=False):
    """The position and timestamp of a command in the Raft log.

    To be deterministic, `apply` must not use any external input other than the command and its
    stamp.
    """

    epoch: int
    """The cluster epoch."""
    index: Index
    term: Term
    time: int
    """Log time, in microseconds."""
    is_restored: bool = False
    """Whether a restore began this epoch, rather than a recovery or the cluster's formation."""


decode_command: Decoder[LogCommand] = Decoder(LogCommand)
decode_configuration: Decoder[Configuration] = Decoder(Configuration)


class InitialCluster(msgspec.Struct, frozen=True, array_like=True):
    """The identity and initial voters of a new cluster, as agreed on during bootstrap."""

    id: Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
    """A random cluster ID, which is preserved across epochs."""
    epoch: Annotated[int, msgspec.Meta(ge=1, lt=1 << 25)]
    voters: Annotated[tuple[NodeId, ...], msgspec.Meta(max_length=5)] = ()
    """The 1, 3 or 5 initial voters, sorted. Empty if only the cluster ID is known."""
    seed_digest: int = 0
    """Digest of the seed list that chose this value, or 0 if no Paxos round was held."""

    def mark(self) -> SnapshotMark:
        """Return the position of the snapshot that each initial voter's log starts from."""
        assert self.voters
        return SnapshotMark(Index(1), Term(1), Configuration(voters=self.voters))
