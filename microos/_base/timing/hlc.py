"""A hybrid logical clock: monotonic timestamps that stay close to the wall clock.

    bit 63 ............. 16 | 15 ..... 0
           Unix time in ms  | counter

The counter orders events within a millisecond, and keeps increasing if the wall clock stalls or
jumps back. Timestamps from different nodes are never merged, so they can only be used to order
events on the same node.

Source: Kulkarni et al., "Logical Physical Clocks" (OPODIS 2014).
"""

COUNTER_BITS = 16


class HybridClock:
    """Generates one node's timestamps from the wall clock readings that the caller supplies."""

    def __init__(self) -> None:
        self.last = 0

    def tick(self, wall: float) -> int:
        """Return a timestamp greater than all earlier ones, given the current Unix time."""
        self.last = max(int(wall * 1000.0) << COUNTER_BITS, self.last + 1)
        return self.last


def to_unix_time(timestamp: int) -> float:
    """Convert a timestamp to Unix time, for display."""
    return (timestamp >> COUNTER_BITS) / 1000.0
