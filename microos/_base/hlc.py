"""Hybrid logical clock: timestamps near wall time that never decrease.

    bit 63 ............. 16 | 15 ..... 0
        milliseconds, 1970  | counter

The counter orders events within one millisecond. It keeps growing while the wall clock stands still
or jumps back. Timestamps of different nodes are never merged, so they order only local events.

Source: Kulkarni et al., "Logical Physical Clocks" (OPODIS 2014).
"""

from __future__ import annotations

COUNTER_BITS = 16


class HybridClock:
    """Creates the timestamps of one node. The caller passes the wall time."""

    def __init__(self) -> None:
        self.last = 0

    def tick(self, wall: float) -> int:
        """Return a timestamp greater than all that were returned before.

        Args:
            wall: The current wall time, in seconds since 1970.
        """
        self.last = max(int(wall * 1000.0) << COUNTER_BITS, self.last + 1)
        return self.last


def to_unix_time(timestamp: int) -> float:
    """Return the wall time of a timestamp in seconds since 1970, for display."""
    return (timestamp >> COUNTER_BITS) / 1000.0
