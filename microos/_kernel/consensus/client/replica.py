"""A client's copy of the replicated state, and the rules for changing it.

The replica knows nothing of members or streams. It is given snapshots and entries, and passes the
resulting events on to the features. It is either usable, or it needs a snapshot:

                    ┌────────────────┐ ── load ───────────────────────▶ ┌────────┐
    a new node ───▶ │ needs snapshot │                                  │ usable │ ◀─▶ apply, load
                    └────────────────┘ ◀─ abandon, a `load` that fails, └────────┘
                                          or a member's protocol error

`state_machines.applied` isn't reset while a snapshot is needed, because the next member uses it to
recognize our timeline. It says nothing about the contents then, so no entry may be applied.

Threads: node only. Other threads read `visible_index`, `is_closed` and the applied index.
"""

from collections.abc import Callable, Sequence

import trio

from microos._base.types import Index
from microos._kernel.consensus.client.origin import StateOrigin
from microos._kernel.consensus.feed.protocol import FeedSnapshotChunk, FeedTimelineReplaced
from microos._kernel.consensus.freshness import Freshness
from microos._kernel.consensus.parts import GroupParts
from microos.errors import UnavailableError
from microos.raft.composite import CompositeStateMachine
from microos.raft.entry import RaftEntry
from microos.raft.sessions import CLUSTER_VERSION


class ClientReplica:
    """The state machines of a client or observer, and how far they can be trusted.

    Waiters only learn of `apply`, `load` and `abandon` from the `publish` that follows.

    Args:
        on_cluster: See `ClientGroup`.
        is_observer: Whether this node may have to hold the log one day.
    """

    def __init__(
        self,
        parts: GroupParts,
        freshness: Freshness,
        on_cluster: Callable[[bytes], None],
        *,
        is_observer: bool,
    ) -> None:
        registry = parts.state_machines
        self._registry = registry
        self._is_observer = is_observer

        replicated = [each for each in registry.all if each.number not in registry.members_only]
        self.state_machines = CompositeStateMachine(epoch=1, state_machines=replicated)
        self.origin = StateOrigin(parts, on_cluster)
        self.freshness = freshness
        self.needs_snapshot = True
        """Whether the state is missing, abandoned, or may have been corrupted by a member."""

        # `state_machines.applied` advances before the features have handled the entry's events. A
        # thread that went by it could finish a write, and then read a cache that lacks the write.
        self.visible_index = Index(0)
        """The last index whose effects every thread can see."""
        self.progress = trio.lowlevel.ParkingLot()
        """The tasks that wait for the next `publish`."""
        self.is_closed = False
        """Whether this node has become a member, so that this replica will never advance again."""

    def apply(self, entries: Sequence[RaftEntry]) -> None:
        """Apply the entries that are new, and dispatch their events.

        Raises:
            MicroosError: If an entry doesn't follow the last one, or needs a newer release.
        """
        state_machines = self.state_machines
        for entry in entries:
            if entry.index <= state_machines.applied:
                continue  # An entry can arrive both with a response and on the stream.
            self.check_cluster_version()
            state_machines.check_next(entry)
            for state_machine, event in state_machines.apply(entry).events:
                self._registry.dispatch(state_machine, event)

    def load(self, last_chunk: FeedSnapshotChunk, chunks: list[bytes]) -> None:
        """Replace the state with a snapshot."""
        self.state_machines.log_epoch = last_chunk.epoch

        # If loading fails halfway, the next stream must not resume from what is left.
        self.needs_snapshot = True
        self.state_machines.restore(chunks)
        self.needs_snapshot = False

        # Only now that the state is complete may the features learn of it.
        self.origin.loaded(last_chunk.cluster)
        for state_machine, event in self.state_machines.restored():
            self._registry.dispatch(state_machine, event)

    def abandon(self, notice: FeedTimelineReplaced) -> bool:
        """Stop trusting a state whose timeline was replaced, and return whether that is news."""
        self.needs_snapshot = True
        self.freshness.reset()
        return self.origin.abandon(notice, self.state_machines)

    def publish(self) -> None:
        """Let other threads rely on the changes so far, and wake the tasks that wait for them."""
        self.visible_index = Index(0) if self.needs_snapshot else self.state_machines.applied
        self.progress.unpark_all()

    def close(self) -> None:
        """Make all waiters give up."""
        self.is_closed = True
        self.progress.unpark_all()

    def shares_epoch_with(self, chunk: FeedSnapshotChunk) -> bool:
        """Return whether a snapshot is from our cluster's Raft log, so its index is comparable."""
        return chunk.cluster == self.origin.cluster and chunk.epoch == self.state_machines.log_epoch

    def check_cluster_version(self) -> None:
        """Raise `UnavailableError` on an observer that is too old to hold this cluster's log."""
        if self._is_observer and self.state_machines.cluster_version > CLUSTER_VERSION:
            raise UnavailableError(
                f"the cluster is at version {self.state_machines.cluster_version}, but this "
                f"release of microos only supports versions up to {CLUSTER_VERSION}; "
                "upgrade this node"
            )
