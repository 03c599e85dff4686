"""Load shedding: refuse the requests that would only finish after their deadline.

A queue that is fed faster than it drains makes every request late, so nothing useful gets done.
The queue may be in the event loop, a thread pool or the application's own connection pool, so we
don't look for it. We only watch how long an endpoint's requests take, a round of them at a time:

                two rounds were much                 the backlog is more than
                slower than usual                    one budget's worth of work
    no limit ─────────────────────────▶ queueing ────────────────────────────────▶ shedding
        ▲                                  │                                          │
        └──────────── a round was as quick as usual, or shedding doesn't help ────────┘

A request's *budget* is the time from its arrival to its deadline. Both limits come from Little's
law: at a given rate of completions, a backlog of `rate * delay` requests takes `delay` seconds. At
first, the delay that we accept is the whole budget, so that a burst that can finish is left alone.
Once that is exceeded, we accept much less, so that the requests we take finish with time to spare.

Each endpoint is judged on its own, so a slow one never causes a quick one to be shed. Endpoints
that share a queue all slow down, and then each sheds its part.

This module is sans-I/O. Calls, web requests and the HTTP API all use it.

Source: Maurer, "Fail at Scale" (ACM Queue, 2015), for allowing a long queue only while it is a
burst; Cardwell et al., "BBR" (ACM Queue, 2016), for taking the best recent rate as the capacity.
"""

from __future__ import annotations

from collections import deque
from math import inf

import msgspec

from microos.errors import OverloadedError

ROUND_REQUESTS = 5
ROUND_SHARE = 0.05
"""A round has at least that many requests, and lasts at least this share of their budget."""

ROUNDS = 10
"""The number of recent rounds from which the rate of completions is measured."""

QUEUED_SHARE = 0.1
"""A delay of less than this share of the budget is harmless."""

TARGET_SHARE = 0.3
"""While shedding, the share of its spare time that a request may spend in the queue."""

LATE_SHARE = 0.95
"""A request that takes this share of its budget has timed out. Its caller's timer comes first."""

MEMORY = 20.0
"""The number of budgets that it takes for a higher latency to become the usual one."""

LIMIT_MIN = 2
"""This many requests are always admitted, so that we notice when the endpoint recovers."""

RETRY_AFTER = 1.0


class _Round(msgspec.Struct, gc=False):
    """Some requests that ended one after the other."""

    start: float
    seconds: float = 0.0
    count: int = 0
    late: int = 0
    finished: int = 0
    total_latency: float = 0.0
    total_budget: float = 0.0

    @property
    def latency(self) -> float:
        return self.total_latency / self.count

    @property
    def budget(self) -> float:
        return self.total_budget / self.count


class Admission(msgspec.Struct, gc=False):
    """A request that has been admitted. Only the first call of `end` or `discard` counts."""

    _shedder: LoadShedder | None
    _arrival: float
    _budget: float

    def end(self, now: float, is_finished: bool = True) -> None:
        """Record that the request has a response, or that it was cancelled before it had one."""
        shedder = self._shedder
        if shedder is not None:
            self._shedder = None
            shedder.running -= 1
            shedder._measure(self._arrival, now, self._budget, is_finished)

    def discard(self) -> None:
        """Stop counting the request, because its latency says nothing about our load."""
        if self._shedder is not None:
            self._shedder.running -= 1
            self._shedder = None


class LoadShedder:
    """Decides which of one endpoint's requests to admit. It must only be used by one thread.

    Args:
        name: The endpoint or route, for errors and metrics.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.running = 0
        """The number of admitted requests that haven't ended, whether or not they have started."""
        self._usual = inf
        self._round = _Round(-inf)
        self._rounds: deque[_Round] = deque(maxlen=ROUNDS)
        self._slow_rounds = 0
        self._shed_at = -inf

    def admit(self, now: float, budget: float) -> Admission | None:
        """Admit a request that has `budget` seconds, or return None if it must be shed."""
        if self._slow_rounds >= 2 and self.running >= self._limit(now, budget):
            self._shed_at = now
            return None
        if not self.running and not self._round.count:
            self._round.start = now
        self.running += 1
        return Admission(self, now, budget)

    def rejection(self) -> OverloadedError:
        """Return the error for a request that has been shed."""
        return OverloadedError(
            f"{self.name} was not started, because it is overloaded: the {self.running} requests "
            "ahead of this one would make it late; retry later, or add instances",
            reason="shed",
            retry_after=RETRY_AFTER,
        )

    def _limit(self, now: float, budget: float) -> float:
        rounds = self._rounds
        if now < self._shed_at + budget or (rounds[-1].latency > 0.8 * budget and rounds[-1].late):
            rate = sum(each.finished for each in rounds) / sum(each.seconds for each in rounds)
            return max(LIMIT_MIN, rate * (self._usual + TARGET_SHARE * (budget - self._usual)))
        return max(LIMIT_MIN, budget * max(each.count / each.seconds for each in rounds))

    def _measure(self, arrival: float, now: float, budget: float, is_finished: bool) -> None:
        latency = now - arrival
        current = self._round
        current.count += 1
        current.finished += is_finished
        current.late += latency >= LATE_SHARE * budget
        current.total_latency += latency
        current.total_budget += budget
        if now - current.start > ROUND_SHARE * budget and current.count >= ROUND_REQUESTS:
            current.seconds = now - current.start
            self._rounds.append(current)
            self._round = _Round(now)
            self._usual = min(self._usual, current.latency)
            is_slow = current.latency > self._usual + QUEUED_SHARE * current.budget
            self._slow_rounds = self._slow_rounds + 1 if is_slow else 0
