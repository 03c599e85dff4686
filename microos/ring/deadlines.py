"""A timer queue for deadlines that are usually removed before they expire, such as call timeouts.

Deadlines are rounded up to the next tick, and deadlines in the same tick share a bucket. Adding or
removing a deadline is a single dictionary operation; the heap is only updated when a new bucket is
created.

    order    812 ─ 813 ─ 1310          (a heap of ticks)
    buckets   │     │      └─ 17 18 19
              │     └─ (all removed: skipped when its tick comes)
              └─ 4 9

At 100 ticks and 1,000 calls per second, this takes a tenth as many heap operations as storing one
heap entry per call. In exchange, a deadline may be reported up to one tick late.

Source: Varghese and Lauck, "Hashed and Hierarchical Timing Wheels" (SOSP 1987), scheme 6, with a
heap in place of the wheel so that no periodic tick is needed.

Threads: one at a time, like the `StoreCore` that runs it.
"""

from heapq import heapify, heappop, heappush
from math import ceil, inf

BUCKETS_MIN = 64
"""Empty buckets are only swept once there are at least this many buckets."""


class DeadlineQueue[K]:
    """A set of keys with deadlines, bucketed by the tick in which they expire.

    Args:
        tick: The width of a bucket in seconds, which is also the maximum delay in reporting an
            expired deadline.
    """

    def __init__(self, tick: float = 0.01) -> None:
        assert 0.0 < tick < inf
        self._tick = tick
        self._buckets: dict[int, dict[K, None]] = {}
        """The keys that are due at each tick. This is a hot path, hence the plain dicts."""
        self._order: list[int] = []
        """A min-heap that contains every key of `_buckets` exactly once."""
        self._buckets_max = BUCKETS_MIN

    def add(self, key: K, at: float) -> None:
        """Add a deadline for `key`, rounded up to a whole tick.

        The pair of `key` and `at` identifies the deadline. A deadline of `inf` is ignored.
        """
        if at == inf:
            return
        # This rounding is duplicated in `remove` to avoid a function call on the hot path.
        number = ceil(at / self._tick)
        if number * self._tick < at:  # The division rounded down.
            number += 1
        bucket = self._buckets.get(number)
        if bucket is None:
            self._open(number)[key] = None
        else:
            bucket[key] = None

    def remove(self, key: K, at: float) -> None:
        """Remove the deadline that was added with the same `key` and `at`, if it still exists."""
        if at == inf:
            return
        number = ceil(at / self._tick)
        if number * self._tick < at:
            number += 1
        bucket = self._buckets.get(number)
        if bucket is not None:
            bucket.pop(key, None)

    def due(self, now: float) -> list[K]:
        """Remove and return the expired keys, ordered by tick and then by insertion."""
        expired: list[K] = []
        while self._order and self._order[0] * self._tick <= now:
            expired += self._buckets.pop(heappop(self._order))
        return expired

    @property
    def deadline(self) -> float:
        """The earliest deadline, or `inf` if the queue is empty."""
        order = self._order
        while order:
            if self._buckets[order[0]]:
                return order[0] * self._tick
            del self._buckets[heappop(order)]
        return inf

    def __len__(self) -> int:
        return sum(map(len, self._buckets.values()))

    def check(self) -> None:
        """Assert all invariants."""
        assert sorted(self._order) == sorted(self._buckets)
        assert all(self._order[(i - 1) // 2] < self._order[i] for i in range(1, len(self._order)))
        assert len(self._buckets) <= self._buckets_max

    def _open(self, number: int) -> dict[K, None]:
        """Create a bucket, sweeping out empty buckets whenever the bucket count has doubled."""
        if len(self._buckets) >= self._buckets_max:
            self._buckets = {tick: keys for tick, keys in self._buckets.items() if keys}
            self._order = list(self._buckets)
            heapify(self._order)
            self._buckets_max = max(BUCKETS_MIN, 2 * len(self._buckets))
        bucket = self._buckets[number] = {}
        heappush(self._order, number)
        return bucket
