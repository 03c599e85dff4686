"""The inputs and outputs of one member's core: events, effects, and the results of requests."""

from typing import TypeAlias

import msgspec

from microos._base.types import Index, NodeId, Term
from microos.raft.diagnostics import Note
from microos.raft.entry import (
    BatchPersisted,
    EntriesApplied,
    PeerUnreachable,
    PersistBatch,
    RaftEntry,
    SnapshotSent,
)
from microos.raft.messages import Message

Event: TypeAlias = Message | BatchPersisted | EntriesApplied | PeerUnreachable | SnapshotSent
"""Input of `Raft.receive`: a message of another member, or a report of the driver."""


class ReadReady(msgspec.Struct, frozen=True, gc=False):
    """The read of `context` can be answered once the entries up to `index` are applied."""

    context: int
    index: Index


class RaftEffects(msgspec.Struct):
    """The output of one turn. No message here depends on the `persist` of the same turn."""

    persist: PersistBatch | None = None
    """Write this to storage, in the order of the turns. Report `BatchPersisted` when it is durable."""
    messages: list[tuple[NodeId, Message]] = []
    """Send these at once."""
    committed: tuple[RaftEntry, ...] = ()
    """Apply these in order, then report `EntriesApplied`. All of them are durable on this member."""
    reads: list[ReadReady] = []
    dropped: list[int] = []
    """Contexts of reads that will get no answer. Repeat the read under a new context."""
    notes: list[Note] = []

    def send(self, node_id: NodeId, message: Message) -> None:
        self.messages.append((node_id, message))


# Results of `Raft.propose` and `Raft.change`:
#
#     propose ─┬─ on the leader ──▶ Proposed │ Dropped
#              └─ elsewhere ──────▶ Forwarded │ Dropped
#     change ─── on the leader ───▶ Proposed │ Dropped │ Refused


class ProposalAppended(msgspec.Struct, frozen=True, gc=False):
    """The leader's log has the entries at `first..last`.

    They are committed if the entries applied at these indexes are of `term`.
    """

    term: Term
    first: Index
    last: Index


class ProposalForwarded(msgspec.Struct, frozen=True, gc=False):
    """The commands were sent to the leader. Their arrival is not confirmed."""

    leader: NodeId


class ProposalDropped(msgspec.Struct, frozen=True, gc=False):
    """The request had no effect. Retry it, at `leader` if one is known."""

    reason: str
    """`no_leader`, `not_leader`, `transfer` (`leader` is its target), `uncommitted` (bytes)."""
    leader: NodeId | None


class ProposalRejected(msgspec.Struct, frozen=True, gc=False):
    """The configuration cannot be changed in this way now."""

    reason: str
    """`pending` (an earlier change is not applied yet), or a result of `configuration.refusal`."""


Proposal: TypeAlias = ProposalAppended | ProposalForwarded | ProposalDropped
