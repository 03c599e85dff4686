"""Inputs and outputs of the Raft core: events, effects and proposal results."""

import msgspec

from microos._base.types import Index, NodeId, Term
from microos.raft.diagnostics import RaftDiagnostic
from microos.raft.entry import (
    BatchPersisted,
    EntriesApplied,
    PeerUnreachable,
    PersistBatch,
    RaftEntry,
    SnapshotSent,
)
from microos.raft.messages import Message

Event = Message | BatchPersisted | EntriesApplied | PeerUnreachable | SnapshotSent
"""An input to `Raft.receive`: a message from another member or a report from the driver."""


class ReadReady(msgspec.Struct, frozen=True, gc=False):
    """The read identified by `context` can be served once `index` has been applied."""

    context: int
    index: Index


class RaftEffects(msgspec.Struct):
    """The effects of one turn. The messages can be sent without waiting for `persist`."""

    persist: PersistBatch | None = None
    """The next batch to write. The driver reports `BatchPersisted` once the batch is durable."""
    messages: list[tuple[NodeId, Message]] = []
    """Messages to send immediately."""
    committed: tuple[RaftEntry, ...] = ()
    """Locally durable entries to apply in order. The driver then reports `EntriesApplied`."""
    reads: list[ReadReady] = []
    dropped: list[int] = []
    """Contexts of reads that were dropped and must be retried with a new context."""
    diagnostics: list[RaftDiagnostic] = []

    def send(self, node_id: NodeId, message: Message) -> None:
        self.messages.append((node_id, message))


# Results of `Raft.propose` and `Raft.change`:
#
#     propose ─┬─ on the leader ──▶ ProposalAppended  │ ProposalDropped
#              └─ elsewhere ──────▶ ProposalForwarded │ ProposalDropped
#     change ─── on the leader ───▶ ProposalAppended  │ ProposalDropped │ ProposalRejected


class ProposalAppended(msgspec.Struct, frozen=True, gc=False):
    """The entries were appended to the leader's log at indexes `first` through `last`.

    The entries aren't committed yet. The proposal succeeded if the entries that are eventually
    applied at those indexes belong to `term`.
    """

    term: Term
    first: Index
    last: Index


class ProposalForwarded(msgspec.Struct, frozen=True, gc=False):
    """The commands were forwarded to the leader, with no guarantee that they arrive."""

    leader: NodeId


class ProposalDropped(msgspec.Struct, frozen=True, gc=False):
    """The proposal was dropped and is safe to retry. `leader` is the node to try, if known."""

    reason: str
    """Why the proposal was dropped.

    This is `no_leader`, `not_leader`, `transfer` (leadership is being transferred to `leader`) or
    `uncommitted` (the limit on uncommitted bytes was reached).
    """
    leader: NodeId | None


class ProposalRejected(msgspec.Struct, frozen=True, gc=False):
    """The configuration change is invalid or conflicts with a change in progress."""

    reason: str
    """`pending` if an earlier change isn't applied yet, or a `configuration.rejection_reason`."""


Proposal = ProposalAppended | ProposalForwarded | ProposalDropped
