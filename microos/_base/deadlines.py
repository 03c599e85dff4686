"""A set of deadlines of which most are removed before they expire, such as those of calls.

Deadlines are rounded up to whole ticks, and all deadlines of one tick share a bucket. Adding and
removing change one dictionary. Only the first deadline of a tick adds to the heap.

    order    812 ─ 813 ─ 1310          (a heap of ticks)
    buckets   │     │      └─ 17 18 19
              │     └─ (all removed: skipped when its tick comes)
              └─ 4 9

With 100 buckets per second, 1000 calls per second cost a tenth of a heap with 1000 entries. A
deadline is reported at most one tick late.

Source: Varghese and Lauck, "Hashed and Hierarchical Timing Wheels" (SOSP 1987), scheme 6, with a
heap in place of the wheel so that no periodic tick is needed.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush
from math import ceil, inf
from typing import Generic, TypeVar

K = TypeVar("K")

BUCKETS_MIN = 64
"""Empty buckets are not removed while there are fewer buckets than this."""


class DeadlineQueue(Generic[K]):
    """Deadlines in buckets of equal expiry.

    Args:
        tick: Width of a bucket [s]. A deadline is reported at most this much late.
    """

    def __init__(self, tick: float = 0.01) -> None:
        assert 0.0 < tick < inf
        self._tick = tick
        self._buckets: dict[int, dict[K, None]] = {}
        self._order: list[int] = []
        """A heap. Invariant: it holds each key of `_buckets` once."""
        self._buckets_max = BUCKETS_MIN

    def add(self, key: K, at: float) -> None:
        """Add a deadline for `key`, rounded up to a whole tick.

        Args:
            key: Identifies the deadline together with `at`.
            at: The deadline [s]. `inf` is ignored, because it never expires.
        """
        if at == inf:
            return
        # The same lines stand in `remove`. They are not a function because every call runs them.
        number = ceil(at / self._tick)
        if number * self._tick < at:  # The division has rounded down.
            number += 1
        bucket = self._buckets.get(number)
        if bucket is None:
            self._open(number)[key] = None
        else:
            bucket[key] = None

    def remove(self, key: K, at: float) -> None:
        """Remove a deadline, if it exists.

        Args:
            at: The value given to `add` [s].
        """
        if at == inf:
            return
        number = ceil(at / self._tick)
        if number * self._tick < at:
            number += 1
        bucket = self._buckets.get(number)
        if bucket is not None:
            bucket.pop(key, None)

    def due(self, now: float) -> list[K]:
        """Remove and return the expired keys: oldest tick first, then in the order of adding."""
        found: list[K] = []
        while self._order and self._order[0] * self._tick <= now:
            found += self._buckets.pop(heappop(self._order))
        return found

    @property
    def deadline(self) -> float:
        """The time of the first deadline, `inf` if there is none [s]."""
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
        """Return a new bucket.

        Removes the empty buckets first if the number of buckets has doubled since the last removal.
        """
        if len(self._buckets) >= self._buckets_max:
            self._buckets = {number: bucket for number, bucket in self._buckets.items() if bucket}
            self._order = list(self._buckets)
            heapify(self._order)
            self._buckets_max = max(BUCKETS_MIN, 2 * len(self._buckets))
        bucket = self._buckets[number] = {}
        heappush(self._order, number)
        return bucket
