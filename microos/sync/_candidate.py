"""Decides when a node leaves a leader task to an instance with a better standing.

Elections stay first come, first served. Each candidate queues with its rank, and whoever is elected
resigns if a better one is waiting. A task therefore never stops for an instance that doesn't
declare it, or that can't campaign.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from microos._base.concurrency.callbacks import do_nothing
from microos._base.timing.clock import Clock, next_second
from microos.discovery._eligibility import Eligibility
from microos.sync._messages import LEADERS
from microos.sync._state_machine import LockStateMachine

RIVAL_MEMORY = 65.0
"""Seconds for which a rival is expected back, which is a little more than its longest backoff."""


class ElectionCandidate:
    """This node's position in the election of one leader task."""

    def __init__(
        self,
        clock: Clock,
        locks: LockStateMachine,
        eligibility: Eligibility,
        service: str,
        election: str,
    ) -> None:
        self._clock = clock
        self._locks = locks
        self._eligibility = eligibility
        self._service = service
        self._election = election
        self._rivals: dict[str, float] = {}
        """When each node was last seen as the leader or as the best waiter, by name."""
        self._on_review: Callable[[], None] | None = None
        self._cancel_timer: Callable[[], None] = do_nothing
        eligibility.on_change(self.review)

    @property
    def rank(self) -> int:
        return self._eligibility.standing(self._service).rank

    def is_outranked(self) -> bool:
        """Return whether a better candidate is waiting."""
        waiter = self._locks.best_candidate(self._election)
        return waiter is not None and waiter.rank < self.rank

    async def wait_for_rivals(self) -> None:
        """Wait while a better instance is out of the queue only because it is between two runs."""
        while self.rank:  # No rank is better than 0.
            self.note_rivals()
            better = self._eligibility.better_nodes(self._service)
            # Stop once a better node has queued, or if none has recently taken part (`_rivals`).
            if self.is_outranked() or self._rivals.keys().isdisjoint(better):
                return
            await self._clock.sleep_until(next_second(self._clock.now()))

    @contextmanager
    def reviewing(self, callback: Callable[[], None]) -> Iterator[None]:
        """Within the block, call `callback` whenever `rank` or `is_outranked` may have changed."""
        self._on_review = callback
        try:
            self.review()
            yield
        finally:
            self._on_review = None
            self._cancel_timer()

    def review(self) -> None:
        """Have the current campaign, if any, look at its position again."""
        if self._on_review is None:
            return
        self._cancel_timer()
        if self.rank:  # Nobody can outrank a normal instance, so it needn't poll.
            self._cancel_timer = self._clock.call_at(next_second(self._clock.now()), self.review)
        self._on_review()

    def note_rivals(self) -> None:
        """Note the leader and the best waiter, whose return `wait_for_rivals` may then await."""
        now = self._clock.now()
        self._rivals = {name: at for name, at in self._rivals.items() if now < at + RIVAL_MEMORY}
        if leader := self._locks.owner(LEADERS, self._election):
            self._rivals[leader.node] = now
        if waiter := self._locks.best_candidate(self._election):
            self._rivals[waiter.node] = now
