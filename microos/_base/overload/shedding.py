"""Load shedding: refuse the requests that would only finish after their deadline.

A queue that is fed faster than it drains makes every request late, so nothing useful gets done.
The queue may be in the event loop, a thread pool or the application's own connection pool, so we
don't look for it. We only watch how long an endpoint's requests take, a round of them at a time:

               two rounds were much slower than usual,
               and a new request wouldn't finish within its budget
    no limit ──────────────────────────────────────────────────────▶ shedding
             ◀──────────────────────────────────────────────────────
               the queue has gone, or the limit costs throughput

A request's *time budget* is the time from its arrival to its deadline, and the *backlog* is the
number of requests that have been admitted and haven't ended. Little's law relates the two: at a
given rate of completions, a backlog of `rate * delay` takes `delay` seconds. Until we shed, we
accept a delay of the whole budget and assume the best recent rate, so that a burst that can finish
is left alone. Once we do, we accept much less, so that the requests that we take finish with time
to spare.

Each endpoint is judged on its own, so a slow one never causes a quick one to be shed. Endpoints
that share a queue all slow down, and then each sheds its part.

Thin traffic builds no backlog to go by. So on a starved machine, a web route whose last two
requests were unusually slow takes one at a time, until one is quick again.

**These rules are frozen: add no special case.** Latency alone can't tell a queue from a slow
dependency, a stall or a long poll, so each rule is a guess, and one that suits another workload
changes the outcome for others. If a queue goes unnoticed, measure it where it is, and act on that
outside this module. `docs/internals/calls.md` compares the rules with simpler ones.

This module is sans-I/O. Calls, web requests, the HTTP API and writes all use it.

Source: Maurer, "Fail at Scale" (ACM Queue, 2015), for allowing a long queue only while it is a
burst; Cardwell et al., "BBR" (ACM Queue, 2016), for taking the best recent rate as the capacity.

Threads: any. A shedder isn't thread-safe, so it is either confined or used under a lock.
"""

from collections.abc import Callable, Sequence
from itertools import pairwise
from math import inf, sqrt

import msgspec

from microos.errors import OverloadedError

ROUND_REQUESTS = 5
"""A round has at least this many requests, so that one slow request is never evidence."""

ROUND_SHARE = 0.05
"""A round lasts at least this share of its requests' budget."""

ROUNDS = 8
"""The number of recent rounds from which the rate of completions is estimated."""

HARMLESS_SHARE = 0.1
"""A request is never shed because of a delay of less than this share of its budget."""

TARGET_SHARE = 0.3
"""While we shed, a request may spend this share of its spare time in the queue."""

RAMP_SHARE = 0.02
"""In a ramp, each round is slower than the one before by at least this share of the budget."""

LATE_SHARE = 0.9
"""A request that uses more than this share of its budget is late, or about to be."""

LATE_REQUESTS = 10
"""An endpoint is timing out after this many late requests. A timely one makes up for two."""

SLOW_SHARE = 0.5
"""A request that uses more than this share of its budget is slow, unless that is usual."""

SLOW_STREAK = 2
"""On a starved machine, this many slow requests in a row show a queue."""

MEMORY = 20.0
"""The number of budgets that it takes for a higher latency to become the usual one."""

DRIFT_SHARE = 0.35
"""Without timeouts, a rising latency only becomes the usual one up to this share of the budget."""

EVIDENCE_LIFETIME = 5.0
"""An endpoint forgets that it had a queue once no request has ended for this many budgets."""

LIMIT_MIN = 2
"""This many requests are always admitted, so that we notice when the endpoint recovers."""

TIME_MIN = 1e-6
"""Shorter times are rounded up to this many seconds, so that we can divide by them."""

RETRY_AFTER = 1.0
"""The seconds that we ask a caller to wait after its request has been shed."""


class _Round(msgspec.Struct, gc=False):
    """Some requests that ended one after the other."""

    start: float
    end: float = inf
    count: int = 0
    finished: int = 0
    """How many of them got a response, rather than being cancelled or timing out."""
    late: int = 0
    overdue: int = 0
    """How many got their response after their budget had run out."""
    long_polls: int = 0
    longest: float = 0.0
    total_latency: float = 0.0
    budget: float = 0.0
    """The budget of the last one, plus the time for which it had waited before we saw it."""
    total_backlog: int = 0

    @property
    def latency(self) -> float:
        return self.total_latency / self.count

    @property
    def backlog(self) -> float:
        """The mean backlog that a request joined, including itself."""
        return self.total_backlog / self.count

    @property
    def has_mostly_finished(self) -> bool:
        return 2 * self.finished > self.count


def _throughput(rounds: Sequence[_Round]) -> float:
    """Return the number of responses per second in consecutive rounds."""
    return sum(each.finished for each in rounds) / (rounds[-1].end - rounds[0].start)


def _latency(rounds: Sequence[_Round]) -> float:
    return sum(each.total_latency for each in rounds) / sum(each.count for each in rounds)


def _drain_rate(rounds: Sequence[_Round]) -> float:
    """Return how many requests per second left the backlog, as seen by those that joined it.

    Unlike the throughput, this isn't lowered by pauses in the traffic.
    """
    latency = sum(each.total_latency for each in rounds)
    return sum(each.total_backlog for each in rounds) / max(latency, TIME_MIN)


class _Overload(msgspec.Struct, gc=False):
    """A period in which we shed."""

    start: float
    calm_since: float = inf
    """When the first request was admitted after the last one that was shed."""


class Admission(msgspec.Struct, gc=False):
    """A request that has been admitted. Only the first call of `end` or `discard` counts."""

    _shedder: LoadShedder | None
    arrival: float
    budget: float
    waited: float
    backlog: int
    _generation: int

    def end(self, now: float, is_finished: bool = True) -> None:
        """Record that the request has a response, or that it was cancelled before it had one."""
        shedder = self._shedder
        if shedder is not None:
            self._shedder = None
            if self._generation == shedder._generation:
                shedder.running -= 1
            shedder._measure(self, now, is_finished)

    def discard(self) -> None:
        """Stop counting the request, because its latency says nothing about our load."""
        self.pause()
        self._shedder = None

    def pause(self) -> None:
        """Take the request out of the backlog. Call `resume` before it ends."""
        if self._shedder is not None and self._generation == self._shedder._generation:
            self._shedder.running -= 1

    def resume(self) -> None:
        """Put the request back into the backlog."""
        if self._shedder is not None:
            self._generation = self._shedder._generation
            self._shedder.running += 1


class LoadShedder:
    """Decides which of one endpoint's requests to admit. It must only be used by one thread.

    Args:
        name: The endpoint or route, for errors.
        may_share_queue: Given the time, returns whether other endpoints may be keeping this one's
            queue long, so that its own limit can't shorten it.
    """

    def __init__(
        self, name: str, may_share_queue: Callable[[float], bool] = lambda now: False
    ) -> None:
        self.name = name
        self._may_share_queue = may_share_queue
        self.running = 0
        """The backlog, which includes the requests that have yet to start."""
        self._generation = 0
        """How often the backlog has been written off. Earlier requests are no longer part of it."""
        self._usual = 0.0
        """The mean latency without a queue, or 0 until that is known."""
        self._budget = inf
        """The budget of the more patient requests, which is our unit of time.

        If we used each request's own, one that is about to expire would make the evidence look old.
        """
        self._round: _Round | None = None
        self._rounds: list[_Round] = []
        self._ended = -inf
        """When a request last ended."""
        self._latest_served = -inf
        """The latest arrival among the finished requests, except quick ones such as cache hits."""
        self._since = -inf
        """Requests that arrived before this time met another limit, and are ignored."""
        self._delay = 0.0
        """The seconds by which the last two rounds took longer than usual, if that was by much."""
        self._is_ramp = False
        """Whether all requests are steadily getting slower, which leaves no room for doubt."""
        self._lateness = 0
        """The count toward `LATE_REQUESTS`."""
        self._late_since = inf
        """When that count last rose from 0."""
        self._slow_streak = 0
        """The count toward `SLOW_STREAK`."""
        self._timed_out_at = -inf
        """When a request of that streak last ended without a response."""
        self._rate = inf
        """The requests per second that we expect the endpoint to complete."""
        self._proven_throughput = 0.0
        """The requests per second that it has completed before, or under, the current limit."""
        self._overload: _Overload | None = None

    def admit(
        self, now: float, budget: float, waited: float = 0.0, *, is_starved: bool = False
    ) -> Admission | None:
        """Admit a request that has `budget` seconds, or return None if it must be shed.

        Args:
            waited: The seconds for which it has queued before we saw it. A busy event loop reads
                its sockets late, so most of its queue is there.
            is_starved: Whether this process keeps waiting for a CPU.
        """
        if budget < TIME_MIN:
            budget = TIME_MIN
        if is_starved and self._is_machine_full(now, budget):
            return None
        if self._delay:
            self._expire_evidence(now)
        if self._overload is not None:
            if self._exceeds_limit(self._overload, now, budget, waited):
                return None
        elif self._delay > HARMLESS_SHARE * budget and self._would_be_late(budget, waited):
            self._begin_shedding(now, budget + waited)
            return None
        self.running += 1
        return Admission(self, now, budget, waited, self.running, self._generation)

    def admit_anyway(self, now: float, budget: float) -> Admission:
        """Count a request that will run although `admit` has refused it."""
        self.running += 1
        return Admission(self, now, budget, 0.0, self.running, self._generation)

    @property
    def usual_latency(self) -> float:
        """The mean seconds that a request takes without a queue, or 0 until that is known."""
        return self._usual

    @property
    def is_usually_quick(self) -> bool:
        """Whether the usual latency is known, and well within the budget."""
        return 0 < self._usual < SLOW_SHARE * self._budget

    def rejection(self) -> OverloadedError:
        """Return the error for a request that has been shed."""
        return OverloadedError(
            f"{self.name} was not started, because it is overloaded: the {self.running} requests "
            "ahead of this one would make it late; retry later, or add instances",
            reason="shed",
            retry_after=RETRY_AFTER,
        )

    # With thin traffic.

    def _is_machine_full(self, now: float, budget: float) -> bool:
        """Return whether a starved machine has no room for another request.

        Many processes and routes can overload a machine with only a few requests each. None of them
        then has a backlog to go by, so we take one request at a time until one is quick again.
        """
        if self._slow_streak < SLOW_STREAK:
            return False
        if self.running:
            return now < self._ended + 2 * budget  # Don't wait forever for a stuck request.
        # What a request has set in motion outlives its timeout, so let that drain first.
        return now < self._timed_out_at + SLOW_SHARE * budget

    def _extends_streak(self, request: Admission, latency: float, is_finished: bool) -> bool:
        """Return whether a slow request suggests a full machine, although its backlog is short."""
        is_thin = request.backlog < 2 * ROUND_REQUESTS
        # A request that succeeds after its budget is probably a long poll.
        is_delayed = 0 < 2 * self._usual < latency < request.budget
        return is_thin and (is_delayed or not is_finished)

    # Without a limit.

    def _would_be_late(self, budget: float, waited: float) -> bool:
        """Return whether a new request would miss its deadline, given that there is a queue."""
        last = self._rounds[-1]
        if self.running < ROUND_REQUESTS:
            return False  # So few requests are no evidence.

        # Timeouts keep the backlog from growing, so the test below would miss such a queue. But one
        # stall also times out many requests at once, and then it is over. A batch job that we
        # refused would fail one item after the other in no time. Its backlog stays the same, and
        # the requests that the stall has delayed all end within one budget.
        has_grown = self.running > self._rounds[0].backlog + 1
        may_be_stall = not has_grown and last.end <= self._late_since + self._budget
        if not may_be_stall and self._is_timing_out() and last.longest > LATE_SHARE * budget:
            return True

        # The backlog that this request met includes those that ended before we saw it.
        served_meanwhile = self._rate * waited
        is_growing = self.running + served_meanwhile > last.backlog + 1
        # Allow the backlog that drains within the budget. Up to twice the usual time is no queue.
        limit = self._rate * max(budget, 2 * self._usual)
        # Random arrivals make a backlog of n vary by up to twice the square root of n.
        margin = 0.0 if self._is_ramp else 2 * sqrt(self.running)
        return is_growing and self.running > limit + margin

    def _is_timing_out(self) -> bool:
        last = self._rounds[-1]
        if self._lateness < LATE_REQUESTS or last.finished == last.count:
            return False
        # If most requests outlast their budget and succeed, the odd failure is no timeout.
        overdue = sum(each.overdue for each in self._rounds)
        return 2 * overdue <= sum(each.count for each in self._rounds)

    def _begin_shedding(self, now: float, budget: float) -> None:
        if budget < self._budget / 2:
            return  # One impatient caller mustn't impose a limit on others who would be in time.
        self._rate = min(_drain_rate([each]) for each in self._rounds[-2:])
        self._overload = _Overload(now)

    def _look_for_queue(self) -> None:
        """Estimate the queueing delay (0 without a queue) and the rate at which it drains.

        Also note whether this is a ramp: a steady rise in latency that comes from growing traffic.
        `admit` and `_would_be_late` go by all three. The higher the rate, the later they shed.
        """
        self._delay = 0.0
        recent = self._rounds[-2:]
        latency = min(each.latency for each in recent)
        if len(recent) < 2 or not (self._has_queued(recent, latency) or self._is_timing_out()):
            return
        self._delay = latency - self._usual
        if self._has_grown_for_long():
            # Requests that share a commit end together, so only many rounds show the real rate.
            # The oldest two are left out, because they may be from before the queue.
            self._rate = _throughput(self._rounds[2:])
            self._is_ramp = True
            return
        self._rate = _drain_rate(recent)
        self._is_ramp = self._has_ramped_up(recent)
        if self._is_ramp:
            self._rate = max(self._rate, _throughput(recent))
        elif latency <= self._budget:
            # Assume the best rate of any round. When a dependency slows down, responses pause and
            # the backlog grows although nothing queues, so the latest rate would make us shed.
            self._rate = max(self._rate, *(_throughput([each]) for each in self._rounds))

    def _has_grown_for_long(self) -> bool:
        """Return whether the latency has risen throughout, while we completed more than before."""
        if len(self._rounds) < ROUNDS:
            return False
        pairs = [self._rounds[start : start + 2] for start in range(0, ROUNDS, 2)]
        means = [_latency(pair) for pair in pairs]
        # The mean alone also rises if a growing share of the requests misses a cache.
        maxima = [max(each.longest for each in pair) for pair in pairs]
        is_steady = self._rises(means) and self._rises(maxima) and means[1] > 2 * self._usual
        # A higher throughput than before points to more traffic, rather than a slower dependency.
        return is_steady and _throughput(self._rounds) > self._proven_throughput

    def _rises(self, latencies: Sequence[float]) -> bool:
        step = RAMP_SHARE * self._budget
        return all(after > before + step for before, after in pairwise(latencies))

    def _has_ramped_up(self, recent: Sequence[_Round]) -> bool:
        """Return whether the latency is rising steadily because the traffic has grown."""
        latencies = [each.latency for each in self._rounds[-4:]]
        is_steady = len(latencies) == 4 and self._rises(latencies)
        # A queue delays every request, whereas a few slow ones would only raise the mean.
        are_equally_slow = all(each.longest < 1.3 * each.latency for each in recent)
        # The first responses from a dependency that has slowed down also get later, but are few.
        is_busy = _throughput(recent) > self._proven_throughput
        return is_steady and are_equally_slow and is_busy

    def _has_queued(self, recent: Sequence[_Round], latency: float) -> bool:
        """Return whether the recent requests were slow because they waited for each other."""
        if latency <= 2 * self._usual:
            return False
        if any(each.late and each.finished < each.count for each in recent):
            return True  # Some seem to have timed out.
        # A latency that has settled at a higher level is no reason to refuse a burst.
        is_rising = latency > 1.1 * min(each.latency for each in self._rounds)
        # In a queue, the requests ahead leave first. Long polls are slow without that movement.
        has_line_moved = _throughput(recent) > _drain_rate(recent) / 2
        return has_line_moved and (is_rising or latency > LATE_SHARE * self._budget)

    def _learn_usual(self, last: _Round) -> None:
        """Update the usual latency: down quickly, but up slowly, since a rise may be a queue."""
        # Long polls are slow without a queue, so adopt their latency at once. They must exceed a
        # tenth of a round, because in any long queue, a few retried requests look like them.
        has_long_polls = any(10 * each.long_polls > each.count for each in self._rounds[-2:])
        latency = max(last.latency, TIME_MIN)
        if not self._usual or has_long_polls:
            weight = 1.0
        elif last.latency < self._usual:
            weight = 0.25
        else:
            # Follow a rise over `MEMORY` budgets, of which one round counts for at most one.
            weight = min(1.0, (last.end - last.start) / self._budget) / MEMORY
            # Cap the rise, or the usual latency would keep up with a queue that builds slowly.
            # Nothing cancels web requests, so all of them would end up late, and none be shed.
            has_timeouts = last.late and last.finished < last.count
            if self._usual <= SLOW_SHARE * self._budget and not has_timeouts:
                latency = min(latency, max(self._usual, DRIFT_SHARE * self._budget))
        self._usual += weight * (latency - self._usual)
        if last.latency < 2 * self._usual:  # Without a queue, we are coping with this throughput.
            self._proven_throughput = _throughput(self._rounds)

    # While shedding.

    def _exceeds_limit(self, overload: _Overload, now: float, budget: float, waited: float) -> bool:
        """Return whether to shed a request, and lift the limit if the overload is over."""
        # The overload is over after one budget without shedding, or two without any requests. The
        # second takes longer, because a blocked event loop also looks like a lack of requests.
        is_idle = not self.running and now > self._ended + 2 * self._budget
        is_over = is_idle or now > overload.calm_since + self._budget
        # Lift a very low limit now and then, since it yields too few responses to correct itself.
        is_very_low = self._rate * self._accepted_wait(self._budget) <= 2 * ROUND_REQUESTS
        # Wait longer if requests are slow, or `_adjust_limit` would never get to judge the limit.
        interval = MEMORY * max(self._budget, self._rounds[-1].latency)
        should_probe = is_very_low and now > overload.start + interval
        if should_probe and not self._usual:
            self._start_over(now)  # We have never seen the endpoint's usual latency.
        if is_over or should_probe:
            self._overload = None  # The evidence stays, until the next round replaces it.
            return False
        # Admit a backlog that drains in an acceptable time, less what this request has `waited`.
        limit = self._rate * (self._usual + self._accepted_wait(budget + waited))
        if self.running < max(limit - self._rate * waited, LIMIT_MIN):
            overload.calm_since = min(overload.calm_since, now)
            return False
        # Only a long backlog prolongs the overload. With a short one, the wait was probably on the
        # caller's side, and a caller that always lags would never get through again.
        if self.running >= limit / 2:
            overload.calm_since = inf
        return True

    def _accepted_wait(self, budget: float) -> float:
        return TARGET_SHARE * max(budget - self._usual, HARMLESS_SHARE * budget)

    def _adjust_limit(self, overload: _Overload, last: _Round) -> None:
        """Update the rate that sets the limit, or lift a limit that is needless or harmful."""
        # Use the last three rounds, except earlier ones whose timeouts would hold the limit down.
        recent = [each for each in self._rounds[-3:-1] if each.has_mostly_finished] + [last]
        rate = _drain_rate(recent)
        # Requests that time out also leave the backlog, which makes the rate look too high.
        self._rate = min(self._rate, rate) if last.finished < last.count and last.late else rate
        if not last.has_mostly_finished:
            return
        if len(recent) < 2 or recent[0].start - recent[0].longest < overload.start:
            return  # Judge the limit only by several rounds of requests that arrived under it.

        wait = max(each.longest for each in recent) - self._usual
        has_drained = wait < self._accepted_wait(self._budget) / 10
        # Shortening a queue costs no throughput. But if requests are slow for another reason, each
        # lower limit would give a lower rate, and with that a lower limit still.
        is_harmful = max(self._rate, _throughput(recent)) < self._proven_throughput / 3
        if is_harmful and not self._may_share_queue(last.end):
            # The limit hasn't made requests quicker, so they weren't waiting for each other: a
            # dependency has slowed down. If we kept the old latency as the usual one, we would take
            # the next rounds for a queue again, and shed a healthy endpoint forever.
            self._usual = _latency(recent)
        if has_drained or is_harmful:
            self._proven_throughput = 0.0
            self._start_over(last.end)
        elif len(self._rounds) == ROUNDS:
            self._proven_throughput = max(self._proven_throughput, _throughput(self._rounds))

    # Measuring.

    def _expire_evidence(self, now: float) -> None:
        """Forget the measurements if no request has ended for long, since they are out of date."""
        last = self._rounds[-1]
        if not (self.running or last.has_mostly_finished) and now > last.end + 2 * self._budget:
            self._start_over(now)  # The endpoint hung, so its rate says nothing about the present.
        if now <= self._ended + EVIDENCE_LIFETIME * max(self._budget, self._usual):
            return
        self._start_over(now)
        # Write off the backlog too, because nothing cancels a stuck web request. If those filled
        # the limit, we would admit no others, and never learn that the route has recovered.
        self.running = 0
        self._generation += 1  # If those do end, they won't be subtracted again.

    def _start_over(self, now: float) -> None:
        """Drop the limit and the evidence, and only go by the requests that arrive from now on."""
        self._overload = None
        self._since = now
        self._round = None
        self._rounds = []
        self._delay = 0.0
        self._lateness = 0

    def _measure(self, request: Admission, now: float, is_finished: bool) -> None:
        """Add an ended request to the current round. `is_finished` means that it got a response."""
        self._ended = now
        if request.arrival < self._since:
            return  # It is from before `_start_over`.
        current = self._round
        if current is None:
            current = self._round = _Round(now)
        latency = now - request.arrival
        share = latency / request.budget
        current.count += 1
        current.finished += is_finished
        current.total_latency += latency
        current.total_backlog += request.backlog
        # `_is_machine_full` goes by this streak when there are too few requests for rounds.
        if share > SLOW_SHARE and self._extends_streak(request, latency, is_finished):
            self._slow_streak += 1
            if not is_finished:
                self._timed_out_at = now
        elif is_finished:
            self._slow_streak = 0
        if share > LATE_SHARE:
            current.late += 1
            current.overdue += is_finished and share > 1.0
            current.long_polls += is_finished and share > 1.0 and self._is_out_of_turn(request)
        # `_is_out_of_turn` takes an overtaken request for a long poll. Cache hits overtake anyway.
        if share > HARMLESS_SHARE and is_finished:
            self._latest_served = max(self._latest_served, request.arrival)
        if latency > current.longest:
            current.longest = latency
        if now - current.start >= ROUND_SHARE * request.budget and current.count >= ROUND_REQUESTS:
            current.end = now
            current.budget = request.budget + request.waited
            self._end_round(current)

    def _is_out_of_turn(self, request: Admission) -> bool:
        """Return whether a request has outlasted its budget without standing in line.

        Nothing cancels a web request, so a long poll does that all the time.
        """
        was_overtaken = self._latest_served > request.arrival + request.budget / 2
        return was_overtaken or (request.backlog <= LIMIT_MIN and not self._delay)

    def _end_round(self, last: _Round) -> None:
        self._round = _Round(last.end)
        self._rounds = [*self._rounds, last][-ROUNDS:]
        self._budget = max(each.budget for each in self._rounds)
        if not self._lateness:
            self._late_since = last.end
        lateness = self._lateness + last.late - 2 * (last.count - last.late)
        self._lateness = min(max(lateness, 0), 2 * LATE_REQUESTS)
        if 2 * last.long_polls > last.count:
            self._overload = None  # We have mistaken long polls for a growing queue.
        if self._overload is not None:
            self._adjust_limit(self._overload, last)
            return
        if last.has_mostly_finished:
            self._learn_usual(last)
        self._look_for_queue()
