"""Gives other clusters the capacity that this cluster's own callers leave over.

Shedding alone treats all callers alike, so a spike in one region would fail the same share of calls
in every region that backs it up. Nor can we reorder the queue, which may be in the application's
connection pool. So we keep that queue short, and let the other clusters' calls wait in front of it:

    our own calls ──────────────────────────────────────────────┐
                                                                ▼
    their calls ─▶ wait until the backlog is below the limit ─▶ handler
                     └─▶ shed, after half of their spare time

The limit is measured. If calls that joined a backlog of `n` took `t` seconds, then at worst, a call
that joins twice that backlog takes twice as long. We allow the backlog at which calls would take
their usual time plus a delay that our own callers can afford. Each endpoint has its own limit, but
that delay is the same for all, because they share threads and a CPU.

A process that has had no calls from its own cluster for a while applies no limit.

Source: RFC 6817 (LEDBAT), for background traffic that keeps the queueing delay below a target;
Maurer, "Fail at Scale" (ACM Queue, 2015), for serving the newest waiting request first.
"""

from __future__ import annotations

from functools import partial
from math import exp, inf

from microos._base import limits, shared_state
from microos._base.shedding import RETRY_AFTER, TIME_MIN
from microos._kernel.execution.scheduler import Scheduler, Waiter
from microos.errors import OverloadedError

DELAY_SHARE = 0.15
"""Other clusters may delay our own calls by this share of their time budget."""

BUDGET_MAX = 5.0
"""Longer budgets count as this many seconds, because even a patient caller minds a delay."""

NOISE_SHARE = 0.25
"""A delay of less than this share of the usual latency can't be told from chance."""

GROWTH_MAX = 4.0
"""The limit is at most this many times the recent backlog, as the next calls may cost more."""

PROBE_INTERVAL = 30.0
"""Seconds after a queue was last seen until we try a backlog that may be too long."""

LONG_MEAN_CALLS = 32
"""The number of calls whose mean latency is more than luck."""

OWN_CALLS_MEMORY = 600.0
"""Seconds after our own cluster's last call during which we keep room for its next one."""

WAIT_MAX = 5.0
"""Seconds for which a call may wait to start. A node that is stopping waits for it too."""


class CallPriority:
    """Decides when the calls of other clusters may start. Both threads that take calls share it."""

    def __init__(self) -> None:
        self._backlogs: dict[str, _Backlog] = {}
        """Only the endpoints that another cluster has called, so that the rest cost nothing."""
        self.own_budget = BUDGET_MAX
        """The time budget of our own less patient callers, in seconds."""
        self.own_called_at = -inf

    def start_own(
        self, endpoint: str, scheduler: Scheduler, now: float, budget: float, waited: float
    ) -> Turn | None:
        """Count a call from our own cluster, which never waits."""
        # Follow impatient callers quickly, but not a single call that was about to expire.
        budget = min(budget + waited, BUDGET_MAX)
        if now > self.own_called_at + OWN_CALLS_MEMORY:
            self.own_budget = budget
        else:
            weight = 0.25 if budget < self.own_budget else 0.005
            self.own_budget += weight * (budget - self.own_budget)
        self.own_called_at = now

        backlog = self._backlogs.get(endpoint)
        if backlog is None:
            return None
        turn = Turn(backlog, scheduler, waited, is_own=True, depth=0)
        with shared_state.lock:
            backlog.start(turn, now)
        return turn

    def shed_own(self, endpoint: str, now: float) -> None:
        """Record that an endpoint has no room even for our own callers."""
        if (backlog := self._backlogs.get(endpoint)) is not None:
            backlog.full_until = now + RETRY_AFTER

    def start_other(
        self, endpoint: str, scheduler: Scheduler, now: float, waited: float, depth: int
    ) -> Turn:
        """Count another cluster's call if there is room, and otherwise put it in line."""
        with shared_state.lock:
            if endpoint not in self._backlogs:
                self._backlogs[endpoint] = _Backlog(endpoint, self)
            backlog = self._backlogs[endpoint]
            turn = Turn(backlog, scheduler, waited, is_own=False, depth=depth)
            # A handler that calls its own endpoint mustn't wait for the room that it takes up.
            is_innermost = all(not each.is_own and each.depth < depth for each in backlog.running)
            if backlog.has_room(now) or (backlog.running and is_innermost):
                backlog.start(turn, now)
                return turn
            backlog.waiting[turn] = None
            if len(backlog.waiting) > limits.PEERING_WAITING_MAX:
                oldest = next(iter(backlog.waiting))
                del backlog.waiting[oldest]
                oldest.wake_from(scheduler)
        return turn


class Turn:
    """One call's place in its endpoint's backlog, or in the line in front of it."""

    started_at = inf
    backlog_size = 0
    """The number of calls that were running once this one had started."""
    is_undisturbed = False
    """Whether no other cluster's call was running when this one started."""

    def __init__(
        self, backlog: _Backlog, scheduler: Scheduler, waited: float, *, is_own: bool, depth: int
    ) -> None:
        self._backlog = backlog
        self._scheduler = scheduler
        self._waiter: Waiter[None] | None = None
        self._is_woken = False
        self.waited = waited
        """The seconds that the call spent in its socket, which is a busy event loop's queue."""
        self.is_own = is_own
        self.depth = depth

    @property
    def has_started(self) -> bool:
        return self.started_at < inf

    async def wait(self, deadline: float) -> bool:
        """Wait for room, and return False if there was none in time."""
        now = self._scheduler.now()
        patience = min((deadline - now - self._backlog.usual) / 2, WAIT_MAX)
        if patience > 0 and not self._is_woken:
            self._waiter = self._scheduler.waiter()
            cancel_timer = self._scheduler.call_at(now + patience, self._wake)
            await self._waiter.wait(cancel_timer)
            cancel_timer()
        with shared_state.lock:
            self._backlog.waiting.pop(self, None)
            return self.has_started

    def wake_from(self, scheduler: Scheduler) -> None:
        """End `wait`, given the scheduler of the current thread."""
        if scheduler is self._scheduler:
            self._wake()
        else:
            scheduler.call_in_node(partial(self._scheduler.call_threadsafe, self._wake))

    def _wake(self) -> None:
        if self._waiter is not None and not self._is_woken:
            self._waiter.settle(None)
        self._is_woken = True

    def rejection(self) -> OverloadedError:
        return OverloadedError(
            f"{self._backlog.endpoint} was not started, because its cluster's own callers come "
            "first, and have left no room for it; retry later, or add instances",
            reason="shed",
            retry_after=RETRY_AFTER,
        )

    def end(self, *, is_finished: bool) -> None:
        """Pass the call's room on. `is_finished` means that its handler has run to its end."""
        backlog = self._backlog
        now = self._scheduler.now()
        with shared_state.lock:
            backlog.waiting.pop(self, None)
            if self.has_started:
                backlog.end(self, now, is_finished=is_finished)
            # Take the newest first. Otherwise, the patient calls of one cluster would form a line
            # that is too long for the impatient calls of another.
            while backlog.waiting and backlog.has_room(now):
                turn, _ = backlog.waiting.popitem()
                backlog.start(turn, now)
                turn.wake_from(self._scheduler)


class _Backlog:
    """The running and waiting calls of one endpoint. Use it only under `shared_state.lock`."""

    def __init__(self, endpoint: str, priority: CallPriority) -> None:
        self.endpoint = endpoint
        self._priority = priority
        self.running: dict[Turn, None] = {}
        self._others = 0
        """How many of the running calls are those of other clusters."""
        self.waiting: dict[Turn, None] = {}
        self.full_until = -inf
        self._limit = 1.0
        self.usual = 0.0
        """The latency without a queue, or 0 until a call has finished."""
        self._count = 0
        self._long_mean = 0.0
        self._lowest = inf
        """The lowest that `_long_mean` has been. A few lucky calls mustn't set the standard."""
        self._queued_at = -inf

        # The means of recent calls. Each call is weighted by its latency, since many cache hits
        # would otherwise hide the queue in which the misses wait.
        self._latency = 0.0
        self._size = 0.0
        self._weight = 0.0
        self._measured_at = -inf

    def has_room(self, now: float) -> bool:
        """Return whether another cluster's call may start."""
        if now > self._priority.own_called_at + OWN_CALLS_MEMORY:
            return True
        return now >= self.full_until and len(self.running) + 1 <= max(self._limit, 1)

    def start(self, turn: Turn, now: float) -> None:
        self.running[turn] = None
        turn.started_at = now
        turn.backlog_size = len(self.running)
        turn.is_undisturbed = not self._others
        self._others += not turn.is_own

    def end(self, turn: Turn, now: float, *, is_finished: bool) -> None:
        del self.running[turn]
        self._others -= not turn.is_own
        latency = max(now - turn.started_at + turn.waited, TIME_MIN)
        # A cancelled call would have taken longer, so it can show a queue, but not the lack of one.
        if is_finished or (self.usual and latency > self._latency):
            self._measure(turn, latency, now)
            self._set_limit(now)

    @property
    def _accepted_delay(self) -> float:
        return max(DELAY_SHARE * self._priority.own_budget, NOISE_SHARE * self.usual)

    def _measure(self, turn: Turn, latency: float, now: float) -> None:
        # Calls are recent for about as long as one of them may take.
        age = (now - self._measured_at) / max(self.usual + self._accepted_delay, TIME_MIN)
        self._measured_at = now
        self._weight = self._weight * exp(-age) + latency
        share = latency / self._weight
        self._latency += share * (latency - self._latency)
        self._size += share * (turn.backlog_size - self._size)
        self._count += 1
        self._long_mean += (self._latency - self._long_mean) / min(self._count, LONG_MEAN_CALLS)
        if self._count >= LONG_MEAN_CALLS:
            self._lowest = min(self._lowest, self._long_mean)
        self._learn_usual(turn, latency, min(share, 0.25))

    def _learn_usual(self, turn: Turn, latency: float, weight: float) -> None:
        """Update the usual latency, without letting a delay that we have accepted become usual."""
        if not self.usual:
            self.usual = latency
        elif self._latency < self.usual / 2:  # Perhaps the first call had to warm up a cache.
            self.usual += weight * (self._latency - self.usual)
        elif turn.is_undisturbed and self._count < LONG_MEAN_CALLS:
            self.usual += weight * (latency - self.usual)  # The first call was only one sample.
        elif turn.is_undisturbed:
            # Our own calls may be queuing too, so believe those most that had the least company.
            self.usual += weight / turn.backlog_size * (latency - self.usual)
        elif self._has_queue and self._lowest < inf:
            # After a burst of our own calls, the estimate may include some of their queue. In a
            # spike, no later call would be undisturbed, and the other clusters would keep that
            # queue full. So drift back to the best that we have seen. That only raises the estimate
            # if they have too few calls running to be the cause.
            are_few = 2 * self._others < len(self.running)
            if self.usual > self._lowest or are_few:
                self.usual += weight / 4 * (self._lowest - self.usual)

    @property
    def _has_queue(self) -> bool:
        return self._latency > self.usual + self._accepted_delay / 2

    def _set_limit(self, now: float) -> None:
        growth = min((self.usual + self._accepted_delay) / self._latency, GROWTH_MAX)
        # The backlog leaves out our own calls to other endpoints. If those are piling up, a limit
        # that fell only in proportion would lag behind them.
        growth = min(growth, growth**3)  # The cube only applies below 1, where the limit falls.
        if self._has_queue:
            self._queued_at = now
        # A handler that needs much of its budget leaves so little to spare that a small backlog
        # would never grow by a whole call. So double it, as TCP does, until that shows a queue.
        if now > self._queued_at + PROBE_INTERVAL:
            growth = max(growth, 2.0)
        self._limit = growth * self._size
        # Even one call at a time is too much if our own calls to other endpoints fill the queue.
        excess = self._latency - self.usual - self._accepted_delay
        if excess > 0 and self._limit < 2:
            self.full_until = max(self.full_until, now + min(2 * excess, RETRY_AFTER))
