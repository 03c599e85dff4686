"""The clock of versions: a hybrid logical clock based on the monotonic clock.

    physical time = monotonic clock + offset

The offset starts as the difference to the wall clock. It rises when a stamp from further ahead
arrives, and it never falls. So all nodes follow the fastest clock among them, and a wall clock that
jumps changes nothing.

A wall clock that was wrong at the start changes the numbers of versions, not their order. A write
always gets a version above those of all writes acknowledged before it began.

Source: Kulkarni et al., "Logical Physical Clocks" (OPODIS 2014). The format is in `_base/hlc.py`.
"""

from __future__ import annotations

from microos._base.hlc import COUNTER_BITS
from microos.errors import RemoteProtocolError

STAMP_MAX = 3 << 61
"""Only faulty nodes send higher stamps. The clock follows them up to a limit that rises with time.
So they cannot use up all stamps. Versions and messages have stamps up to 1 << 63."""

LIMIT_FACTOR_BITS = 3
"""The limit rises 8 times as fast as the clocks, and reaches the end in the year 2109. All nodes
with a correct wall clock have the same limit."""

STEP = 1 << 36
"""How much the limit rises once a second if that is not enough: 17 minutes. So nodes with different
wall clocks agree soon."""

STEP_INTERVAL = 1.0


class VersionClock:
    """Creates the stamps of one node's versions.

    Args:
        wall: The wall clock: seconds since 1970.
        now: The monotonic clock at the same moment [s].
    """

    def __init__(self, wall: float, now: float) -> None:
        self._offset = self._wall = wall - now
        self._last = 0
        self._limit = STAMP_MAX
        self._next_step = now

    def next(self, now: float) -> int:
        """Return a stamp above all stamps created or observed before."""
        self._last = max(self._physical(now), self._last + 1)
        return self._last

    def peek(self, now: float) -> int:
        """Return the stamp to send in messages. No stamp created so far is above it."""
        return max(self._last, self._physical(now))

    def observe(self, stamp: int, now: float) -> None:
        """Advance this clock to the stamp of another node.

        Raises:
            RemoteProtocolError: The stamp is above the limit. The clock has advanced to the limit.
        """
        if self._last < stamp:
            if stamp > self._limit:
                self._raise_limit(stamp, now)
            self._last = min(stamp, self._limit)
            if stamp > self._limit:
                raise RemoteProtocolError(
                    f"expected a clock up to {self._limit}, found {stamp}", reason="clock"
                )
            ahead = (stamp >> COUNTER_BITS) / 1000.0 - now
            if ahead > self._offset:
                self._offset = ahead

    def _raise_limit(self, stamp: int, now: float) -> None:
        wall_ms = min(max(0, int((now + self._wall) * 1000.0)), (1 << 42) - 1)
        self._limit = max(
            self._limit, self._last, STAMP_MAX + (wall_ms << COUNTER_BITS + LIMIT_FACTOR_BITS)
        )
        if stamp > self._limit and now >= self._next_step:
            self._next_step = now + STEP_INTERVAL
            self._limit += STEP

    def _physical(self, now: float) -> int:
        return max(0, int((now + self._offset) * 1000.0)) << COUNTER_BITS
