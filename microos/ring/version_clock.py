"""The hybrid logical clock that timestamps versions, built on the monotonic clock.

    physical time = monotonic clock + offset

The offset is initialized from the wall clock. It increases whenever the node receives a timestamp
that is ahead of its own clock, and it never decreases. As a result, all nodes track whichever clock
in the cluster is furthest ahead, and are unaffected by wall clock jumps.

An incorrect wall clock at startup affects the numeric values of versions, but not their order: a
write always receives a higher version than any write that was acknowledged before it started.

Source: Kulkarni et al., "Logical Physical Clocks" (OPODIS 2014). The timestamp format is defined in
`_base/timing/hlc.py`.

Threads: one at a time, like the `StoreCore` that runs it.
"""

from microos._base.timing.hlc import COUNTER_BITS
from microos.errors import RemoteProtocolError

STAMP_MAX = 3 << 61
"""The highest timestamp that a correctly functioning node is expected to send. The clock accepts
higher timestamps up to a limit that rises gradually, so that a faulty node can't exhaust the 63-bit
timestamp range.
"""

LIMIT_FACTOR_BITS = 3
"""The timestamp limit rises eight times as fast as real time, and reaches the end of the 63-bit
range in the year 2109. All nodes with a correct wall clock compute the same limit.
"""

LIMIT_STEP = 1 << 36
"""The amount (about 17 minutes) by which the timestamp limit is raised when a received timestamp
exceeds the limit. The limit is raised in this way at most once per second, which lets nodes with
different wall clocks converge quickly.
"""

STEP_INTERVAL = 1.0


class VersionClock:
    """Generates the timestamps for one node's versions.

    Args:
        wall: The current Unix time.
        now: The monotonic clock at the same instant, in seconds.
    """

    def __init__(self, wall: float, now: float) -> None:
        self._offset = wall - now
        self._wall_offset = wall - now
        """The initial offset, which other nodes' timestamps don't affect."""
        self._last = 0
        self._limit = STAMP_MAX
        self._next_step = now

    @property
    def last(self) -> int:
        """The highest timestamp generated or observed so far."""
        return self._last

    def next(self, now: float) -> int:
        """Return a timestamp greater than any generated or observed so far."""
        self._last += 1
        self._last = self.peek(now)
        return self._last

    def peek(self, now: float) -> int:
        """Return the timestamp for outgoing messages, which is at least the last one generated.

        Threads: any.
        """
        physical = int((now + self._offset) * 1000.0) << COUNTER_BITS
        return max(self._last, physical)

    def age(self, stamp: int, now: float) -> float:
        """Return roughly how many seconds ago a timestamp was generated."""
        return ((self.peek(now) - stamp) >> COUNTER_BITS) / 1000.0

    def observe(self, stamp: int, now: float) -> None:
        """Advance the clock to a timestamp received from another node.

        Raises:
            RemoteProtocolError: If the timestamp exceeds the limit. The clock still advances to the
                limit.
        """
        if stamp <= self._last:
            return
        if stamp > self._limit:
            self._raise_limit(stamp, now)
            if stamp > self._limit:
                self._last = self._limit
                raise RemoteProtocolError(
                    f"expected a timestamp of at most {self._limit}, got {stamp}", reason="clock"
                )
        self._last = stamp
        # If the sender's physical time is ahead of ours, keep ticking from there.
        sender_offset = (stamp >> COUNTER_BITS) / 1000.0 - now
        if sender_offset > self._offset:
            self._offset = sender_offset

    def _raise_limit(self, stamp: int, now: float) -> None:
        """Bring the limit up to date with the wall clock, and add a step if `stamp` exceeds it."""
        wall_ms = int((now + self._wall_offset) * 1000.0)
        wall_ms = min(max(0, wall_ms), (1 << 42) - 1)  # Between the years 1970 and 2109.
        wall_limit = STAMP_MAX + (wall_ms << (COUNTER_BITS + LIMIT_FACTOR_BITS))
        # Our own clock ticks on from a timestamp at the limit. If the limit didn't follow, our
        # replica would reject the requests of its own node.
        self._limit = max(self._limit, self.peek(now), wall_limit)
        if stamp > self._limit and now >= self._next_step:
            self._next_step = now + STEP_INTERVAL
            self._limit += LIMIT_STEP
