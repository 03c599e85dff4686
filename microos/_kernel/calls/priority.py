"""Gives other clusters the capacity that this cluster's own callers leave over.

Shedding alone treats all callers alike, so a spike in one region would fail the same share of calls
in every region that backs it up. Nor can we reorder the queue, which may be in the application's
connection pool. So we keep that queue short, and let the other clusters' calls wait in front of it:

    our own calls ───────────────────────────────────────────────┐
                                                                 ▼
    their calls ─▶ wait until fewer than `limit` are running ─▶ handler
                     └─▶ shed, after half of their spare time

A process has one limit, because its endpoints share pools, threads and a CPU. The limit is revised
in rounds, much like TCP's congestion window:

| In the last round | The limit |
|---|---|
| Our own calls used much of their time budget, as in the round before | is halved, down to zero |
| Any calls took longer than usual | stays |
| Otherwise, if calls had to wait | grows |

Only our own calls can lower the limit. Slow calls of other clusters may mean a queue, but often
their input is just harder, and a process with nothing to protect would then turn most of them away.
They do stop it from growing, because our own calls may be too rare to reveal a queue in time.

A process that has had no calls from its own cluster for a while applies no limit.

Source: RFC 6817 (LEDBAT), for background traffic that yields when the delay rises; Maurer, "Fail at
Scale" (ACM Queue, 2015), for serving the newest waiting request first.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from math import inf

from microos._base import limits, shared_state
from microos._base.shedding import RETRY_AFTER, TIME_MIN
from microos._kernel.execution.scheduler import Scheduler, Waiter
from microos.errors import OverloadedError

DELAY_SHARE = 0.15
"""The share of our own callers' time budget that counts as a delay. A round lasts as long."""

DANGER_SHARE = 0.3
"""Our own calls are in danger once they use this share of the time that they usually have left."""

BUDGET_MIN = 0.05
BUDGET_MAX = 5.0
"""The range of budgets that set the pace. Even a patient caller minds a delay."""

INITIAL_LIMIT = 2
GROWTH = 1.25

SMOOTHING = 0.05
"""The weight of a round in the usual latency."""

DRIFT_TIME = 30.0
"""Seconds until the others' higher latency becomes the usual one, while their calls wait."""

MEMORY = 600.0
"""Seconds after a cluster's last call during which we expect another one."""

WAIT_MAX = 5.0
"""Seconds for which a call may wait to start. A node that is stopping waits for it too."""


class _Slowest:
    """The slowest call of each round, and what is usual for that.

    A mean wouldn't do, since many cache hits would hide the queue in which the misses wait.
    """

    def __init__(self) -> None:
        self.current = 0.0
        """The slowest call of this round, or 0 if there hasn't been any."""
        self.usual = 0.0
        self._delayed_until = -inf

    def end_round(self, now: float, delay: float, memory: float, rise: float) -> bool:
        """Return whether calls are unusually slow.

        Args:
            delay: By how much they must be slower.
            memory: The seconds for which the answer holds if there are no further calls.
            rise: The weight that this round has for `usual`, if it is slower than that.
        """
        slowest, self.current = self.current, 0.0
        if slowest:
            self.usual = self.usual or slowest
            is_delayed = slowest > max(self.usual + delay, GROWTH * self.usual)
            self._delayed_until = now + memory if is_delayed else -inf
            self.usual += (rise if slowest > self.usual else SMOOTHING) * (slowest - self.usual)
        return now < self._delayed_until


class CallPriority:
    """Decides when the calls of other clusters may start. Both threads that take calls share it."""

    def __init__(self) -> None:
        self._limit: float = INITIAL_LIMIT
        self._running: Counter[int] = Counter()
        """The other clusters' calls, by nesting depth. Each depth has the whole limit, because a
        handler that calls this process again mustn't wait for the room that it takes up itself.
        """
        self._waiting: dict[Turn, None] = {}
        self._own: dict[Turn, None] = {}
        """Our own running calls. We only follow them while other clusters are calling too."""
        self._own_called_at = -inf
        self._other_called_at = -inf
        self._budget = BUDGET_MAX
        """The time budget of our own less patient callers, in seconds."""

        # The evidence. Our own calls are measured in shares of their budget, the others in seconds.
        self._round_began_at = -inf
        self._own_slowest = _Slowest()
        self._other_slowest = _Slowest()
        self._most_running = 0
        self._is_in_danger = False
        self._disturbed_at = -inf
        """When another cluster's call was last running."""

    @property
    def round_time(self) -> float:
        return DELAY_SHARE * self._budget

    def start_own(
        self, scheduler: Scheduler, now: float, budget: float, waited: float
    ) -> Turn | None:
        """Count a call from our own cluster, which never waits."""
        # Follow impatient callers quickly, but not a single call that was about to expire.
        budget = max(budget + waited, BUDGET_MIN)
        target = min(budget, BUDGET_MAX)
        if now > self._own_called_at + MEMORY:
            self._budget = target
        else:
            self._budget += (0.25 if target < self._budget else 0.005) * (target - self._budget)
        self._own_called_at = now
        if now > self._other_called_at + MEMORY:
            return None

        turn = Turn(self, scheduler, waited, budget=budget)
        turn.started_at = now
        with shared_state.lock:
            self._own[turn] = None
        return turn

    def shed_own(self) -> None:
        """Record that there is no room even for our own callers."""
        self._own_slowest.current = 1.0

    def start_other(self, scheduler: Scheduler, now: float, waited: float, depth: int) -> Turn:
        """Count another cluster's call if there is room, and otherwise put it in line."""
        turn = Turn(self, scheduler, waited, depth=depth)
        with shared_state.lock:
            self._other_called_at = now
            if now > self._own_called_at + MEMORY:
                # If our own calls come back, they will find out whether this is too many.
                self._limit = max(self._limit, self._running[depth] + 1)
                self._is_in_danger = False
            if self._has_room(depth):
                self._start(turn, now)
            else:
                self._waiting[turn] = None
                if len(self._waiting) > limits.PEERING_WAITING_MAX:
                    oldest = next(iter(self._waiting))
                    del self._waiting[oldest]
                    oldest.wake_from(scheduler)
            self.advance(scheduler, now)
        return turn

    def _has_room(self, depth: int) -> bool:
        return self._running[depth] + 1 <= self._limit and not self._is_in_danger

    def _start(self, turn: Turn, now: float) -> None:
        turn.started_at = now
        self._running[turn.depth] += 1
        self._most_running = max(self._most_running, self._running[turn.depth])

    def patience(self, time_left: float) -> float:
        """Return the seconds for which a call may wait in line."""
        return min((time_left - self._other_slowest.usual) / 2, WAIT_MAX)

    # The following methods need `shared_state.lock`.

    def is_waiting(self, turn: Turn) -> bool:
        return turn in self._waiting

    def leave_line(self, turn: Turn) -> None:
        self._waiting.pop(turn, None)

    def end(self, turn: Turn, now: float) -> None:
        if turn in self._own:
            del self._own[turn]
            self._measure_own(turn, now)
        elif turn.has_started:
            self._running[turn.depth] -= 1
            self._other_slowest.current = max(self._other_slowest.current, turn.latency(now))

    def _measure_own(self, turn: Turn, now: float) -> None:
        share = min(turn.latency(now) / turn.budget, 1.0)
        self._own_slowest.current = max(self._own_slowest.current, share)

    def advance(self, scheduler: Scheduler, now: float) -> None:
        """End the round if it is over, and start the waiting calls for which there is room."""
        if now >= self._round_began_at + self.round_time:
            self._end_round(now)
        # Take the newest first. Otherwise, the patient calls of one cluster would form a line that
        # is too long for the impatient calls of another.
        if self._waiting and any(map(self._has_room, self._running or [0])):
            for turn in reversed([*self._waiting]):
                if self._has_room(turn.depth):
                    del self._waiting[turn]
                    self._start(turn, now)
                    turn.wake_from(scheduler)

    def _end_round(self, now: float) -> None:
        duration = now - self._round_began_at
        self._round_began_at = now
        # A call that is stuck in a queue won't end in time to tell us, so look at its age.
        for turn in self._own:
            self._measure_own(turn, now)
        if self._most_running:
            self._disturbed_at = now

        own = self._own_slowest
        is_in_danger = own.current > own.usual + DANGER_SHARE * (1 - own.usual)
        # While the others want more than they get, a rising latency is probably their queue. If it
        # became usual, we would let that grow forever. But if our calls are still slow after we
        # have shut the others out for a whole budget, then that isn't the others' doing.
        rise = 0.0 if self._waiting else SMOOTHING
        if now > self._disturbed_at + self._budget:
            rise = 0.5
        are_own_delayed = own.end_round(now, DELAY_SHARE, self._budget, rise)
        rise = min(duration / DRIFT_TIME, 0.25) if self._waiting else SMOOTHING
        are_others_delayed = self._other_slowest.end_round(now, self.round_time, self._budget, rise)

        if is_in_danger and self._is_in_danger:
            self._limit = min(self._limit, self._most_running) // 2
        elif self._waiting and not is_in_danger:
            if self._limit < 1 or not (are_own_delayed or are_others_delayed):
                self._limit = max(self._limit + 1, GROWTH * self._limit)
        self._is_in_danger = is_in_danger
        self._most_running = max(self._running.values(), default=0)


class Turn:
    """One call that is running, or waiting in line."""

    started_at = inf

    def __init__(
        self,
        priority: CallPriority,
        scheduler: Scheduler,
        waited: float,
        *,
        budget: float = inf,
        depth: int = 0,
    ) -> None:
        self._priority = priority
        self._scheduler = scheduler
        self._waiter: Waiter[None] | None = None
        self._waited = waited
        """The seconds that the call spent in its socket, which is a busy event loop's queue."""
        self.budget = budget
        self.depth = depth

    @property
    def has_started(self) -> bool:
        return self.started_at < inf

    def latency(self, now: float) -> float:
        return max(now - self.started_at + self._waited, TIME_MIN)

    async def wait(self, deadline: float) -> bool:
        """Wait for room, and return False if there was none in time."""
        priority = self._priority
        scheduler = self._scheduler
        now = scheduler.now()
        gives_up_at = now + priority.patience(deadline - now)
        # Wake up once per round. If no call arrives or ends, nobody else would raise the limit.
        while now < gives_up_at and priority.is_waiting(self):
            self._waiter = waiter = scheduler.waiter()
            wake_at = min(gives_up_at, now + priority.round_time)
            cancel_timer = scheduler.call_at(wake_at, self._wake)
            await waiter.wait(cancel_timer)
            cancel_timer()
            now = scheduler.now()
            with shared_state.lock:
                priority.advance(scheduler, now)
            if wake_at == gives_up_at:
                break  # Timers may fire a little early.
        with shared_state.lock:
            priority.leave_line(self)
            return self.has_started

    def wake_from(self, scheduler: Scheduler) -> None:
        """Interrupt `wait`, given the scheduler of the current thread."""
        if scheduler is self._scheduler:
            self._wake()
        else:
            scheduler.call_in_node(partial(self._scheduler.call_threadsafe, self._wake))

    def _wake(self) -> None:
        waiter, self._waiter = self._waiter, None
        if waiter is not None:
            waiter.settle(None)

    def end(self) -> None:
        """Pass the call's room on."""
        now = self._scheduler.now()
        with shared_state.lock:
            self._priority.leave_line(self)
            self._priority.end(self, now)
            self._priority.advance(self._scheduler, now)


def no_room(endpoint: str) -> OverloadedError:
    """Return the error for a call that has waited in vain."""
    return OverloadedError(
        f"{endpoint} was not started, because its cluster's own callers come first, and have left "
        "no room for it; retry later, or add instances",
        reason="shed",
        retry_after=RETRY_AFTER,
    )
