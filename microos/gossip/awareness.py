"""Local health awareness: a score for how unreliable this node's own timing is.

A slow node must not mistake its own delays for peer failures. The node's score increases whenever a
probe fails without receiving even a nack, and whenever the node has to refute a suspicion. Probe
intervals and timeouts are multiplied by (score + 1). Event loop lag sets a lower bound on the
score, because late timers are the first sign of a stall. With T as the probe interval:

    effective score = max(score, min(7, floor(4 · lag / T)))

Source: Lifeguard (arXiv:1707.00788), LHA-Probe. Orleans measures lag the same way.
"""

from collections import deque
from typing import NamedTuple

LATENESS_MIN = 0.001
"""Timer delays shorter than this many seconds are within timer resolution and are ignored."""


def lag_floor(lag: float, interval: float, highest: int) -> int:
    """Return the minimum score for an event loop that lags by `lag` seconds."""
    # The epsilon keeps floating-point error from rounding a lag of exactly `interval / 4` down to
    # zero.
    return min(highest, int(4.0 * lag / interval + 1e-9))


class _LateTimer(NamedTuple):
    fired_at: float
    lateness: float


class Awareness:
    """This node's local health score and event loop lag."""

    def __init__(self, *, score_count: int, interval: float) -> None:
        """Start with a score of 0, which means healthy.

        Args:
            score_count: The number of possible scores, which range from 0 to `score_count - 1`.
            interval: The probe interval, in seconds.
        """
        self._highest = score_count - 1
        self._interval = interval
        self._late_timers: deque[_LateTimer] = deque()
        self.score = 0
        self.minimum = 0
        """A lower bound on the effective score, for delays that our few timers may miss."""

    def change(self, by: int) -> None:
        """Add `by` to the score, clamping the result to its range."""
        self.score = max(0, min(self._highest, self.score + by))

    def add_lateness(self, lateness: float, now: float) -> None:
        """Record that a timer fired `lateness` seconds late."""
        if lateness < LATENESS_MIN:
            return
        # Sliding-window maximum: an older, smaller sample can never be the maximum again.
        while self._late_timers and self._late_timers[-1].lateness <= lateness:
            self._late_timers.pop()
        self._late_timers.append(_LateTimer(now, lateness))

    def lag(self, now: float) -> float:
        """Return the longest timer delay in the last three probe intervals, in seconds."""
        while self._late_timers and self._late_timers[0].fired_at < now - 3.0 * self._interval:
            self._late_timers.popleft()
        return self._late_timers[0].lateness if self._late_timers else 0.0

    def effective_score(self, now: float) -> int:
        """Return the score that scales timeouts, taking event loop lag into account."""
        return max(
            self.score, self.minimum, lag_floor(self.lag(now), self._interval, self._highest)
        )

    def check(self) -> None:
        """Assert the invariants."""
        assert 0 <= self.score <= self._highest
        ordered = [lateness for _, lateness in self._late_timers]
        assert ordered == sorted(ordered, reverse=True)
