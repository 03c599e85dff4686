"""The timers of a core in one heap, at most one per key.

Cancelling or moving a timer leaves its old heap entry behind. Such stale entries are
recognised by their number and skipped. The heap is rebuilt when more than half is stale.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush
from math import inf

Key = tuple[str, object]
"""The kind of timer, and the node, address or number that it is for."""


class TimerHeap:
    """Deadlines by key. Setting, cancelling and popping a timer cost O(log n), amortized."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, Key]] = []
        self._live: dict[Key, tuple[float, int]] = {}
        self._number = 0

    def set(self, key: Key, due: float) -> None:
        """Set the timer of `key`. It replaces an earlier one."""
        self._number += 1
        self._live[key] = (due, self._number)
        heappush(self._heap, (due, self._number, key))
        if len(self._heap) > 64 + 2 * len(self._live):
            self._heap = [(due, number, key) for key, (due, number) in self._live.items()]
            heapify(self._heap)

    def cancel(self, key: Key) -> None:
        """Drop the timer of `key`, if any."""
        self._live.pop(key, None)

    def due_at(self, key: Key) -> float | None:
        """Return when the timer of `key` is due [s], or None if it is not set."""
        found = self._live.get(key)
        return None if found is None else found[0]

    @property
    def deadline(self) -> float:
        """When the first timer is due [s]; `inf` if none is set."""
        while self._heap and not self._is_live(self._heap[0]):
            heappop(self._heap)
        return self._heap[0][0] if self._heap else inf

    def pop(self, now: float) -> Key | None:
        """Remove and return the first timer due at `now`, or None if none is due."""
        if self.deadline > now:
            return None
        key = heappop(self._heap)[2]
        del self._live[key]
        return key

    def postpone_overdue(self, now: float) -> None:
        """Make overdue timers due at `now`, in their original order. Cost: O(n log n)."""
        overdue = sorted(
            (due, number, key) for key, (due, number) in self._live.items() if due < now
        )
        for _, _, key in overdue:
            self.set(key, now)

    def check(self) -> None:
        """Assert that every timer is in the heap exactly once."""
        found = [entry for entry in self._heap if self._is_live(entry)]
        assert len(found) == len(self._live)

    def _is_live(self, entry: tuple[float, int, Key]) -> bool:
        due, number, key = entry
        return self._live.get(key) == (due, number)
