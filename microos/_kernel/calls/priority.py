"""Gives other clusters the capacity that this cluster's own callers leave over.

Shedding alone treats all callers alike, so a spike in one region would fail the same share of calls
in every region that backs it up. Nor can we reorder the queue, which may be in the application's
connection pool. So we keep that queue short, and let the other clusters' calls wait in front of it:

    our own calls ───────────────────────────────────────────────┐
                                                                 ▼
    their calls ─▶ wait until fewer than `limit` are running ─▶ handler
                     └─▶ shed, after half of their spare time

A process has one limit, because its endpoints share pools, threads and a CPU. When our own calls
are more than usual, they take up that room too. The limit is revised in rounds, much like TCP's
congestion window:

| In the last round | The limit |
|---|---|
| One of our own calls was in danger | admits nobody, and is halved if that lasts |
| Any calls took longer than usual | stays |
| Otherwise, if calls had to wait | grows to one step beyond what our own calls have got through |

Only our own calls can lower the limit. Slow calls of other clusters may mean a queue, but often
their input is just harder, and a process with nothing to protect would then turn most of them away.
They do stop it from growing, because our own calls may be too rare to reveal a queue in time.

A process that has had no calls from its own cluster for a while applies no limit.

Source: RFC 6817 (LEDBAT), for background traffic that yields when the delay rises; Maurer, "Fail at
Scale" (ACM Queue, 2015), for serving the newest waiting request first.

Threads: any. The node's thread and the application's event loop share one limit, under
`shared_state.lock`.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass
from functools import partial
from math import inf

from microos._base import limits
from microos._base.concurrency import shared_state
from microos._base.ordered_set import OrderedSet
from microos._base.overload.shedding import LATE_SHARE, RETRY_AFTER, TIME_MIN
from microos._kernel.execution.scheduler import Scheduler, Waiter
from microos.errors import OverloadedError

DELAY_SHARE = 0.15
"""The share of our own callers' time budget that counts as a delay. A round lasts as long."""

DANGER_SHARE = 0.3
"""Our own calls are in danger once they use this share of the time that they usually have left."""

BUDGET_MIN = 0.05
BUDGET_MAX = 5.0
"""The range of budgets that set the pace. Even a patient caller minds a delay."""

GROWTH = 0.25
"""The share by which the limit grows in a round."""

CAREFUL_BUDGETS = 10
"""For this many budgets after the limit was halved, it only grows once per budget."""

SMOOTHING = 0.05
"""The weight of a call in the usual latency."""

FIRST_CALLS = 5

QUICK_SHARE = 0.05
"""A call that takes less than this share of our callers' budget may have skipped the queue."""

DRIFT_TIME = 30.0
"""Seconds until the others' higher latency becomes the usual one, while their calls wait."""

MEMORY = 600.0
"""Seconds after a cluster's last call during which we expect another one."""

WAIT_MAX = 5.0
"""Seconds for which a call may wait to start. A node that is stopping waits for it too."""


class _UsualLatency:
    seconds = 0.0
    """This is 0 until a call has finished."""
    measured_at = inf
    _count = 0

    def add(self, latency: float, now: float, rise: float) -> None:
        """Count a finished call. `rise` is its weight if it was slower than usual."""
        self._count += 1
        self.seconds = self.seconds or latency
        self.measured_at = now
        if latency <= self.seconds:
            # Cache hits count for little, or the misses would always look delayed.
            weight = SMOOTHING * max(latency / self.seconds, 0.2)
        elif self._count <= FIRST_CALLS:
            weight = 1 / self._count  # One lucky call mustn't set the standard.
        else:
            weight = rise
        self.seconds += weight * (latency - self.seconds)


class _EndpointStats:
    """What tells a queue from calls that are just slow."""

    def __init__(self) -> None:
        self.own_latency = _UsualLatency()
        self.other_latency = _UsualLatency()
        self.latest_finished = -inf
        """The latest start among the finished calls."""
        self.latest_served = -inf
        """The same, but without quick calls such as cache hits."""


@dataclass
class _Round:
    """The evidence since the limit was last revised."""

    began_at: float
    most_running: int = 0
    """The most calls of other clusters that were running at a time."""
    own_delay: float | None = None
    other_delay: float | None = None
    """The longest delays, as shares of the time that can be spared, or None without any call."""
    next_limit: float = 0.0
    own_served: int = 0
    """The most calls of our own that were running when one that has now finished started."""

    def note_success(self, own: int, others: int, growth: float) -> None:
        """Record that a call has finished which met this many calls."""
        self.own_served = max(self.own_served, own)
        self.next_limit = max(self.next_limit, others + 1, (1 + growth) * others)


class CallPriority:
    """Decides when the calls of other clusters may start. Both threads that take calls share it."""

    def __init__(self) -> None:
        self._running: Counter[int] = Counter()
        """The other clusters' calls, by nesting depth. Each depth has the whole limit, because a
        handler that calls this process again mustn't wait for the room that it takes up itself.
        """
        self._waiting: OrderedSet[Turn] = OrderedSet()
        self._own: OrderedSet[Turn] = OrderedSet()
        """Our own running calls. We only follow them while other clusters are calling too."""
        self._endpoints: defaultdict[str, _EndpointStats] = defaultdict(_EndpointStats)
        self._budget = BUDGET_MAX
        """The time budget of our own less patient callers, in seconds."""

        # What decides whether there is room.
        self._limit = 1.0
        self._usual_own_count = 0.0
        self._is_in_danger = False

        # The evidence for revising that.
        self._round = _Round(-inf)
        self._own_called_at = -inf
        self._own_ended_at = -inf
        self._own_delayed_until = -inf
        self._other_called_at = -inf
        self._other_ran_at = -inf
        self._others_delayed_until = -inf
        self._halved_at = -inf
        self._grown_at = -inf

    @property
    def round_time(self) -> float:
        return DELAY_SHARE * self._budget

    def start_own(
        self,
        endpoint: str,
        scheduler: Scheduler,
        now: float,
        budget: float,
        waited: float,
        usual: float,
    ) -> Turn | None:
        """Count a call from our own cluster, which never waits.

        Args:
            usual: The endpoint's usual latency according to its load shedder, or 0.
        """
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

        with shared_state.lock:
            stats = self._endpoints[endpoint]
            # The first call that we follow may already meet a queue, so start from earlier ones.
            stats.own_latency.seconds = stats.own_latency.seconds or usual
            turn = Turn(self, stats, scheduler, waited, budget=budget)
            turn.started_at = now
            turn.own_ahead = len(self._own)
            turn.others_ahead = max(self._running.values(), default=0)
            self._own.add(turn)
        return turn

    def shed_own(self) -> None:
        """Record that there is no room even for our own callers."""
        self._round.own_delay = 1.0

    def start_other(
        self, endpoint: str, scheduler: Scheduler, now: float, waited: float, depth: int
    ) -> Turn:
        """Count another cluster's call if there is room, and otherwise put it in line."""
        with shared_state.lock:
            turn = Turn(self, self._endpoints[endpoint], scheduler, waited, depth=depth)
            if now > self._other_called_at + MEMORY:
                self._own_ended_at = now  # We haven't been following our own calls.
            self._other_called_at = now
            has_own_callers = now <= self._own_called_at + MEMORY
            if self._has_room(depth) or not has_own_callers:
                self._start(turn, now)
                # If our own callers come back, they will find out whether this is too many.
                self._limit = max(self._limit, self._running[depth])
            else:
                self._waiting.add(turn)
                if len(self._waiting) > limits.PEERING_WAITING_MAX:
                    oldest = next(iter(self._waiting))
                    self._waiting.remove(oldest)
                    oldest.wake_from(scheduler)
            self.advance(scheduler, now)
        return turn

    # The following methods need `shared_state.lock`.

    def _has_room(self, depth: int) -> bool:
        # A burst of our own calls must displace the others now. By the time that it shows as a
        # delay, many more of ours would be queuing behind theirs.
        burst = max(len(self._own) - self._usual_own_count, 0)
        return burst + self._running[depth] + 1 <= self._limit and not self._is_in_danger

    def _start(self, turn: Turn, now: float) -> None:
        turn.started_at = now
        self._running[turn.depth] += 1
        self._round.most_running = max(self._round.most_running, self._running[turn.depth])

    def is_waiting(self, turn: Turn) -> bool:
        return turn in self._waiting

    def leave_line(self, turn: Turn) -> None:
        self._waiting.discard(turn)

    def end(self, turn: Turn, now: float, *, is_finished: bool) -> None:
        """Give up the room of a call that has started, and learn from its latency."""
        stats = turn.stats
        latency = turn.latency(now)
        # While the others want more than they get, a rising latency is probably their queue. If it
        # became usual, we would let that grow forever. Each exception rules out that queue.
        rise = 0.0 if self._waiting else SMOOTHING
        # Overtaking isn't enough for our own calls, since threads don't always keep their order.
        is_unqueued = self._was_overtaken(turn) and turn not in self._own
        if is_unqueued or turn.started_at > self._other_ran_at + self._budget:
            rise = 0.25

        if turn in self._own:
            self._own.remove(turn)
            usual = stats.own_latency
            self._measure_own(turn, now)
            self._own_ended_at = now
            if is_finished:
                # A slow call takes several rounds to try a step, so it may take a larger one.
                growth = GROWTH * min(max(latency / self.round_time, 1), 4)
                self._round.note_success(turn.own_ahead + 1, turn.others_ahead, growth)
        else:
            self._running[turn.depth] -= 1
            usual = stats.other_latency
            if usual.seconds and not self._was_overtaken(turn):
                delay = (latency - usual.seconds) / max(self._budget, 2 * usual.seconds)
                self._round.other_delay = max(self._round.other_delay or 0.0, delay)
            # Their input may have become harder, and then the limit has to grow again some time.
            rise = max(rise, min((now - usual.measured_at) / DRIFT_TIME, 0.25))

        if is_finished:
            usual.add(latency, now, rise)
            stats.latest_finished = max(stats.latest_finished, turn.started_at)
            if latency > QUICK_SHARE * self._budget:
                stats.latest_served = max(stats.latest_served, turn.started_at)

    def _was_overtaken(self, turn: Turn) -> bool:
        """Return whether a much later call has finished first, which a queue wouldn't allow."""
        return turn.stats.latest_served > turn.started_at + self.round_time

    def _measure_own(self, turn: Turn, now: float) -> None:
        latency = turn.latency(now)
        usual = turn.stats.own_latency.seconds
        # A call that is stuck on its own mustn't shut the others out for as long as it lasts. So it
        # only raises the alarm again while it may be at the head of a line.
        is_in_line = (
            usual and latency < turn.budget and turn.stats.latest_finished < turn.started_at
        )
        if turn.has_raised_alarm and not is_in_line:
            return
        is_late = latency > LATE_SHARE * turn.budget
        if is_late or (usual and not self._was_overtaken(turn)):
            delay = (latency - usual) / max(turn.budget - usual, DELAY_SHARE * turn.budget)
            self._round.own_delay = max(self._round.own_delay or 0.0, delay)
            turn.has_raised_alarm |= delay > DANGER_SHARE

    def advance(self, scheduler: Scheduler, now: float) -> None:
        """End the round if it is over, and start the waiting calls for which there is room."""
        if now >= self._round.began_at + self.round_time:
            self._end_round(now)
        # Take the newest first. Otherwise, the patient calls of one cluster would form a line that
        # is too long for the impatient calls of another.
        if self._waiting and any(map(self._has_room, sorted({t.depth for t in self._waiting}))):
            for turn in reversed([*self._waiting]):
                if self._has_room(turn.depth):
                    self._waiting.remove(turn)
                    self._start(turn, now)
                    turn.wake_from(scheduler)

    def _end_round(self, now: float) -> None:
        # A call that is stuck in a queue won't end in time to tell us, so look at its age.
        for turn in self._own:
            self._measure_own(turn, now)
        last = self._round
        self._round = _Round(now, most_running=max(self._running.values(), default=0))
        if last.most_running:
            self._other_ran_at = now

        # A delay counts until a round disproves it. Otherwise, each round in which no call happened
        # to end would let the limit grow.
        if last.own_delay is not None:
            is_delayed = last.own_delay > DELAY_SHARE
            self._own_delayed_until = now + self._budget if is_delayed else now
        if last.other_delay is not None:
            is_delayed = last.other_delay > DELAY_SHARE
            self._others_delayed_until = now + self._budget if is_delayed else now
        was_in_danger = self._is_in_danger
        self._is_in_danger = last.own_delay is not None and last.own_delay > DANGER_SHARE

        if was_in_danger and self._is_in_danger and last.most_running:
            self._limit = min(self._limit, last.most_running) // 2
            self._halved_at = now
        elif now >= max(self._own_delayed_until, self._others_delayed_until):
            self._grow(last, now)

    def _grow(self, last: _Round, now: float) -> None:
        if now > self._own_ended_at + (self._budget if self._own else self.round_time):
            # Our own calls are too rare to try each step first.
            last.note_success(len(self._own), last.most_running, GROWTH)
        self._usual_own_count = max(last.own_served, (1 - SMOOTHING) * self._usual_own_count)

        is_careful = now < self._halved_at + CAREFUL_BUDGETS * self._budget
        is_too_soon = is_careful and self._limit >= 1 and now <= self._grown_at + self._budget
        if self._waiting and last.next_limit > self._limit and not is_too_soon:
            self._limit = last.next_limit
            self._grown_at = now


class Turn:
    """One call that is running, or waiting in line."""

    started_at = inf
    has_raised_alarm = False
    own_ahead = 0
    others_ahead = 0
    """The calls that were running when one of our own started."""

    def __init__(
        self,
        priority: CallPriority,
        stats: _EndpointStats,
        scheduler: Scheduler,
        waited: float,
        *,
        budget: float = inf,
        depth: int = 0,
    ) -> None:
        self._priority = priority
        self.stats = stats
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
        gives_up_at = now + min((deadline - now - self.stats.other_latency.seconds) / 2, WAIT_MAX)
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

    def end(self, is_finished: bool = False) -> None:
        """Pass the call's room on. `is_finished` means that its handler has run to its end."""
        now = self._scheduler.now()
        with shared_state.lock:
            self._priority.leave_line(self)
            if self.has_started:
                self._priority.end(self, now, is_finished=is_finished)
            self._priority.advance(self._scheduler, now)


def no_room(endpoint: str) -> OverloadedError:
    """Return the error for a call that has waited in vain."""
    return OverloadedError(
        f"{endpoint} was not started, because its cluster's own callers come first, and have left "
        "no room for it; retry later, or add instances",
        reason="shed",
        retry_after=RETRY_AFTER,
    )
