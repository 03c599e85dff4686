"""The two rate limiting strategies of `limits` that need more than a counter.

Each window is a single value, so one `Bucket.update` checks the limit and records the hit, and
concurrent workers can't exceed the limit together. Timestamps come from the workers' wall clocks.
"""

from math import floor

import msgspec

EXACT_HITS = 100
"""The number of hits up to which a moving window records the exact time of each."""


class LimitReachedError(Exception):
    """Aborts an update, because a hit that is denied doesn't count."""


class MovingWindow(msgspec.Struct, frozen=True, array_like=True):
    """A log of the recent hits."""

    hits: tuple[tuple[float, int], ...] = ()
    """The time and the cost of each hit, oldest first."""

    def with_hit(self, now: float, limit: int, length: int, cost: int) -> MovingWindow:
        hits = self._recent(now, length)
        if sum(each for _, each in hits) + cost > limit:
            raise LimitReachedError
        if hits:
            latest, latest_cost = hits[-1]
            now = max(now, latest)  # Another machine's clock may be ahead.
            # Each hit rewrites the whole log, so keep it short by merging close hits. The earlier
            # one then counts for up to one step too long, which never lets an extra hit through.
            step = length / EXACT_HITS
            if len(hits) >= EXACT_HITS and latest // step == now // step:
                hits.pop()
                cost += latest_cost
        return MovingWindow((*hits, (now, cost)))

    def usage(self, now: float, length: int) -> tuple[float, int]:
        """Return the time of the oldest hit that still counts, and the total cost."""
        hits = self._recent(now, length)
        if not hits:
            return now, 0
        oldest, _ = hits[0]
        return oldest, sum(cost for _, cost in hits)

    def _recent(self, now: float, length: int) -> list[tuple[float, int]]:
        return [(time, cost) for time, cost in self.hits if time >= now - length]


class SlidingWindow(msgspec.Struct, frozen=True, array_like=True):
    """The counters of two consecutive fixed windows, of which the earlier one fades out."""

    start: float = 0.0
    """The time at which the current window began."""
    previous: int = 0
    current: int = 0

    def with_hit(self, now: float, limit: int, length: int, cost: int) -> SlidingWindow:
        window = self._advanced(now, length)
        previous, previous_ttl, current, _ = window.usage(now, length)
        faded_previous = floor(previous * previous_ttl / length)
        if faded_previous + current + cost > limit:
            raise LimitReachedError
        return SlidingWindow(window.start, previous, current + cost)

    def usage(self, now: float, length: int) -> tuple[int, float, int, float]:
        """Return the previous and the current count, each with the seconds until it is gone."""
        window = self._advanced(now, length)
        remaining = length - max(0.0, now - window.start)
        return window.previous, remaining, window.current, remaining + length

    def _advanced(self, now: float, length: int) -> SlidingWindow:
        if now < self.start + length:
            return self
        if now < self.start + 2 * length and self.current:
            return SlidingWindow(self.start + length, previous=self.current)
        return SlidingWindow(now)
