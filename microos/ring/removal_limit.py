"""A rate limit on removing dead members from the ring, which the planner (`planner.py`) obeys.

Suppose that a partition separates three members from six, and that most voters are among the three.
Their leader sees six dead members. If it removed them, the smaller side would take over the entire
ring. So only a minority of the members may be removed as dead within `REMOVAL_WINDOW`. Beyond that,
the planner pauses the ring, which then rejects every proposed epoch:

                    a removal is due, and `is_exceeded`
        running ────────────────────────────────────────▶ paused
                ◀────────────────────────────────────────
                    `resume_at` has come

The pause is part of the replicated ring, so it outlasts a change of leader. The record of recent
removals doesn't.

There are two exceptions. One member may always be removed, even from a ring of two. And the members
of one failure domain (a zone or, failing that, a host) among three or more count as a minority
however many they are, because machines may run different numbers of members.

Threads: node only.
"""

from collections import deque
from collections.abc import Collection
from math import inf
from typing import NamedTuple

from microos._base.types import NodeId
from microos.ring.epochs import REPLICAS, RingState

REMOVAL_WINDOW = 60.0
"""The sliding window, in seconds, in which at most a minority of members may be removed as dead."""


class _Removal(NamedTuple):
    time: float
    domain: str


class RemovalLimiter:
    """Counts the members that were recently removed as dead, and says whether more may follow.

    Call `expire` before asking. `dead` always means every member that appears dead, including those
    that aren't overdue yet. The members behind a partition aren't all declared dead at the same
    moment, and the first few would otherwise pass for a minority.
    """

    def __init__(self) -> None:
        self._state = RingState()
        self._paused_at = -inf
        """When this leader learned that the ring is paused."""
        self._proposed: tuple[NodeId, ...] = ()
        """The dead members that our latest proposal leaves out. They don't count yet."""
        self._removals: deque[_Removal] = deque()
        """The committed removals within the window, oldest first."""

    def record_proposal(self, removed: Collection[NodeId]) -> None:
        """Note the dead members that a proposed epoch removes."""
        self._proposed = tuple(removed)

    def set_state(self, state: RingState, now: float) -> None:
        """Follow the ring, and count the proposed removals that it has carried out."""
        previous, self._state = self._state, state
        if state.paused != previous.paused:
            self._paused_at = now

        # A proposal can fail and be repeated, or be committed although it seemed to fail. So we
        # count a removal only once we see a new epoch without the member.
        if state.number != previous.number:
            kept = {member.node_id for member in state.members}
            for member in previous.members:
                if member.node_id in self._proposed and member.node_id not in kept:
                    self._removals.append(_Removal(now, member.domain))
            self._proposed = ()

    def expire(self, now: float) -> None:
        """Forget the removals that have left the window."""
        removals = self._removals
        while removals and removals[0].time + REMOVAL_WINDOW <= now:
            removals.popleft()

    @property
    def limit(self) -> int:
        """How many members may be removed within the window, including the recent removals."""
        # We take a minority of the ring as it was before those removals.
        size = len(self._state.members) + len(self._removals)
        return max(1, (size - 1) // 2)

    def is_exceeded(self, dead: Collection[NodeId]) -> bool:
        """Return whether removing the `dead` members as well would exceed the limit."""
        return len(dead) + len(self._removals) > self.limit and not self._is_one_domain(dead)

    def resume_at(self, dead: Collection[NodeId]) -> float:
        """Return when the pause may end: -inf for immediately, or inf while too many are dead."""
        if not dead or self._is_one_domain(dead):
            return -inf
        if len(dead) > self.limit:
            return inf
        # A minority is still dead. We can't wait for all of them, because a node without a data
        # directory never returns under its old ID. But a previous leader may have removed others
        # just before the pause, without our knowledge, so we let a whole window pass.
        return self._paused_at + REMOVAL_WINDOW

    def _is_one_domain(self, dead: Collection[NodeId]) -> bool:
        """Return whether the `dead` members are in one failure domain out of three or more."""
        members = self._state.members
        domains = {member.domain for member in members}
        affected = {member.domain for member in members if member.node_id in dead}
        if len(domains) < REPLICAS or len(affected) != 1:
            return False
        # Members of other domains that were just removed may be on the same side of a partition.
        return all(removal.domain in affected for removal in self._removals)

    def check(self) -> None:
        """Assert all invariants."""
        times = [removal.time for removal in self._removals]
        assert times == sorted(times)
