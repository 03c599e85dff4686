"""Hybrid logical clock: timestamps near wall time that never decrease and respect causality.

    bit 63 ............. 16 | 15 ..... 0
        milliseconds, 1970  | counter

The counter orders events within one millisecond. It keeps growing while the wall clock stands still
or jumps back. A remote timestamp more than `AHEAD_MAX` ahead of the local wall clock is rejected.
One wrong clock therefore cannot move the whole cluster into the future.

Source: Kulkarni et al., "Logical Physical Clocks" (OPODIS 2014).
"""

from __future__ import annotations

COUNTER_BITS = 16
AHEAD_MAX = 0.5
"""A remote timestamp may be this far ahead of the local wall clock [s]."""


class HybridClock:
    """Creates the timestamps of one node. The caller passes the wall time."""

    def __init__(self, last: int = 0) -> None:
        self.last = last

    def tick(self, wall: float) -> int:
        """Return a timestamp greater than all that were returned or merged before.

        Args:
            wall: The current wall time, in seconds since 1970.
        """
        self.last = max(_floor(wall), self.last + 1)
        return self.last

    def merge(self, timestamp: int, wall: float) -> bool:
        """Advance to a remote timestamp. Return False if it was rejected."""
        if timestamp > _floor(wall + AHEAD_MAX):
            return False
        self.last = max(self.last, timestamp)
        return True


def seconds(timestamp: int) -> float:
    """Return the wall time of a timestamp in seconds since 1970, for display."""
    return (timestamp >> COUNTER_BITS) / 1000.0


def _floor(wall: float) -> int:
    return int(wall * 1000.0) << COUNTER_BITS
