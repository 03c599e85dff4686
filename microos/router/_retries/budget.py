"""Per-service retry budgets, which prevent retry storms.

Retries help when a few calls fail, but they multiply the load when most calls fail. We therefore
limit retries to a fraction of the calls made in the last ten seconds, counted in one-second
intervals:

    second  0    1    2    3    4    5    6    7    8    9
    calls  120  118  121  119  122  120  117  120  121  122      1200 calls
    used     1    0    0    2    0    1    0    0    3    0      7 of 10 + 0.1 × 1200

A fixed reserve of 10 retries ensures that calls to low-traffic services can still be retried.

Source: Finagle, RetryBudget.scala (20% plus 10 per second); Beyer et al., "Site Reliability
Engineering" (2016), ch. 21 (10%).

Threads: any. All data paths share this state, so a change that takes several steps is made under
`shared_state.lock`. Only `record_hedged_call` runs without it, since a lost update does no harm.
"""

from math import inf

INTERVALS = 10
INTERVAL_WIDTH = 1.0
"""The width of each interval, in seconds."""

RESERVE = 10
"""The number of retries allowed per ten seconds regardless of call volume."""

FUTILE_HEDGES = 2
"""After this many hedged calls in a row have gained nothing, all instances are taken to be slow."""

FUTILE_LATE_HEDGES = 4
"""The same halfway to the deadline, when a hedge is the only way around an instance that hangs."""


class RetryBudget:
    """One caller's retry budget for one service."""

    def __init__(self) -> None:
        self._calls = [0] * INTERVALS
        self._used = [0] * INTERVALS
        self._interval = 0
        self._ends = 0.0
        """The time at which the current one-second interval ends."""
        self._futile_hedges = 0
        """How many hedged calls in a row have gained nothing from their hedges."""
        self._hedged_at = 0.0

    def record_call(self, now: float) -> None:
        """Count one logical call, excluding its retries, toward the budget."""
        if now >= self._ends:
            self._advance(now)
        self._calls[self._interval % INTERVALS] += 1

    def take(self, now: float, share: float, *, futile_max: float = inf) -> bool:
        """Withdraw one retry from the budget. Return False if the budget is exhausted.

        Args:
            share: The number of retries allowed per call, between 0 and 1.
            futile_max: The number of futile hedged calls from which the reserve is withheld.
        """
        self._advance(now)
        # Among many callers with few calls each, the reserves would double a slow service's load.
        reserve = 0 if self._recent_futile_hedges(now) >= futile_max else RESERVE
        if self.used + 1 > reserve + share * sum(self._calls):
            return False
        self._used[self._interval % INTERVALS] += 1
        return True

    def record_hedged_call(self, now: float, *, has_helped: bool) -> None:
        """Record whether a hedge has responded before the original request."""
        self._futile_hedges = 0 if has_helped else self._recent_futile_hedges(now) + 1
        self._hedged_at = now

    def _recent_futile_hedges(self, now: float) -> int:
        is_recent = now < self._hedged_at + INTERVALS * INTERVAL_WIDTH
        return self._futile_hedges if is_recent else 0

    @property
    def used(self) -> int:
        """The number of retries in the last ten seconds."""
        return sum(self._used)

    def _advance(self, now: float) -> None:
        """Advance the window to `now`, resetting the counters of expired intervals."""
        interval = int(now / INTERVAL_WIDTH)
        if interval > self._interval:
            # However long the pause was, each counter only has to be reset once.
            first = max(self._interval + 1, interval - INTERVALS + 1)
            for passed in range(first, interval + 1):
                self._calls[passed % INTERVALS] = self._used[passed % INTERVALS] = 0
            self._interval = interval
            self._ends = (interval + 1) * INTERVAL_WIDTH

    def check(self) -> None:
        """Assert all invariants."""
        assert len(self._calls) == len(self._used) == INTERVALS
        assert all(count >= 0 for count in (*self._calls, *self._used))
