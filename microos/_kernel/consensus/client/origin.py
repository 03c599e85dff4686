"""Tracks which cluster, and which of its timelines, a client's or observer's state came from."""

from collections.abc import Callable

from microos._base.telemetry.log_record import log_event
from microos._base.types import pack_position
from microos._kernel.consensus.feed.protocol import FeedTimelineReplaced
from microos._kernel.consensus.parts import GroupParts
from microos.raft.composite import CompositeStateMachine


class StateOrigin:
    """The origin of the state that a `ClientGroup` holds.

    Args:
        on_cluster: See `ClientGroup`.
    """

    def __init__(self, parts: GroupParts, on_cluster: Callable[[bytes], None]) -> None:
        self._registry = parts.state_machines
        self._telemetry = parts.telemetry
        self._on_cluster = on_cluster
        self.cluster = b""
        """The cluster's ID, or empty until there is a state."""
        self.timeline = parts.state_machines.timeline
        """The value of `StateMachineRegistry.timeline` that the state belongs to."""
        self._is_pinned = False
        self._notice: FeedTimelineReplaced | None = None
        """The notice that the timeline was replaced, until the new state has been loaded."""

    def pin(self) -> None:
        """Reject the members of other clusters."""
        if not self._is_pinned:
            self._is_pinned = True
            self._on_cluster(self.cluster)

    def unpin(self) -> None:
        """Accept the members of any cluster."""
        if self._is_pinned:
            self._is_pinned = False
            self._on_cluster(b"")

    def abandon(self, notice: FeedTimelineReplaced, state_machines: CompositeStateMachine) -> bool:
        """Record and log that the state's timeline was replaced. Return whether that is news.

        A notice is repeated if a stream ends before its snapshot is complete.
        """
        if notice == self._notice:
            return False
        self._notice = notice

        if notice.cluster != self.cluster:
            reason = "the members have formed a new cluster"
            self._count_new_timeline(notice)
        elif notice.epoch > state_machines.epoch:
            # A later epoch doesn't count as a new timeline, because it reuses no session IDs or
            # revisions, and it must leave the in-memory store intact.
            reason = "the cluster was recovered from one node's log"
        else:
            reason = "the voters have lost committed entries, as when a volume snapshot is restored"
            self._count_new_timeline(notice)

        log_event(
            self._telemetry.emit,
            "warning",
            "node.history_replaced",
            reason=reason,
            applied=state_machines.applied,
        )
        return True

    def _count_new_timeline(self, notice: FeedTimelineReplaced) -> None:
        """Invalidate what the features have derived from the old state. `loaded` tells them."""
        self._registry.timeline += 1
        self._registry.forked_at = pack_position(notice.epoch, notice.forked_at)

    def loaded(self, cluster: bytes) -> None:
        """Record that a snapshot was loaded, and tell the features if it began a new timeline."""
        if cluster != self.cluster:
            self.cluster = cluster
            self._is_pinned = False
        self.pin()
        self._notice = None
        if self.timeline != self._registry.timeline:
            self.timeline = self._registry.timeline
            self._registry.timeline_replaced()
