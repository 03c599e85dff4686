"""The data types of consensus: log entries, configurations, durable state and storage batches.

One codec serves the log on disk and the wire. Every type that is stored or sent is a
msgspec Struct written as a MessagePack array. Indexes start at 1. Index 0 with term 0
is the position before the first entry of every log (Ongaro, "Consensus: Bridging Theory
and Practice", 2014).
"""

from enum import IntEnum

import msgspec

from microos._base.codec import Decoder
from microos._base.types import Index, NodeId, Term


class EntryKind(IntEnum):
    """The type of an entry's data."""

    COMMAND = 0
    CONFIGURATION = 1
    EMPTY = 2


class RaftEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One entry of the replicated log."""

    term: Term
    index: Index
    time: int
    """Log time [µs]: the cluster's own clock. Leaders set it, and it never decreases."""
    kind: int
    data: bytes
    """An encoded `LogCommand` or `Configuration`, or nothing."""


class LogCommand(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A command for one state machine, with its place in a client session (dissertation §6.3)."""

    machine: int
    """Number of the state machine: 0 system, 1 sync, 2 config, 3 events, 4 their groups,
    5 ring, 6 accounts, 7 members."""
    session: int
    """Session of the client. 0: no exactly-once guarantee; used to open a session."""
    sequence: int
    answered: int
    """The client has received the results of all sequence numbers up to this one."""
    body: bytes


class Configuration(msgspec.Struct, frozen=True, array_like=True):
    """The voters and learners of the group; each tuple is sorted.

    The configuration is joint while `outgoing` is not empty.
    """

    voters: tuple[NodeId, ...] = ()
    outgoing: tuple[NodeId, ...] = ()
    """The old voters during a joint change. Decisions then need a majority of both sets."""
    learners: tuple[NodeId, ...] = ()
    learners_next: tuple[NodeId, ...] = ()
    """Voters that become learners when the joint change ends."""

    def members(self) -> tuple[NodeId, ...]:
        """Return all members, sorted and without duplicates."""
        return tuple(sorted({*self.voters, *self.outgoing, *self.learners, *self.learners_next}))


class ConfigurationChange(msgspec.Struct, frozen=True, array_like=True):
    """A requested change of the configuration. More than one node makes it a joint change."""

    add_voters: tuple[NodeId, ...] = ()
    add_learners: tuple[NodeId, ...] = ()
    remove: tuple[NodeId, ...] = ()


class HardState(msgspec.Struct, frozen=True, array_like=True):
    """The state of a member that must survive a restart."""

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
    """Log time of the last covered entry [µs]."""


class PersistToken(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Identifies one batch for storage. Numbers increase by one."""

    number: int
    term: Term


class PersistBatch(msgspec.Struct, frozen=True):
    """One batch for storage. Batches are written in the order in which the core returns them."""

    token: PersistToken
    entries: tuple[RaftEntry, ...]
    """Entries to append. They replace everything in the stored log from their first index on."""
    hard_state: HardState | None
    snapshot: SnapshotMark | None
    """A received snapshot that replaces the log and the state.

    Report the batch as `BatchPersisted` once the state machines are restored.
    """


# Reports of the driver. It passes them to `Raft.receive`, like messages.


class BatchPersisted(msgspec.Struct, frozen=True, gc=False):
    """The batch is durable. Reported once per token, in order."""

    token: PersistToken


class EntriesApplied(msgspec.Struct, frozen=True, gc=False):
    """The state machines have applied the entries up to `index`."""

    index: Index


class PeerUnreachable(msgspec.Struct, frozen=True, gc=False):
    """A message to this node could not be sent."""

    node_id: NodeId


class SnapshotSent(msgspec.Struct, frozen=True, gc=False):
    """The transfer of a snapshot to this node has ended."""

    node_id: NodeId
    ok: bool


class CommandStamp(msgspec.Struct, frozen=True, gc=False):
    """The position of a command in the log. `apply` may depend on nothing else but the command."""

    epoch: int
    """Epoch of the cluster."""
    index: Index
    term: Term
    time: int
    """Log time [µs]."""


decode_command: Decoder[LogCommand] = Decoder(LogCommand)
decode_configuration: Decoder[Configuration] = Decoder(Configuration)
