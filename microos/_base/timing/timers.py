"""A heap of keyed timers, with at most one timer per key.

Deletion is lazy: cancelling or rescheduling a timer leaves a stale heap entry, which is recognized
by its sequence number and skipped. The heap is rebuilt when more than half of it is stale.
"""

from heapq import heapify, heappop, heappush
from math import inf


class TimerHeap[Key]:
    """Keyed deadlines. Setting, cancelling and popping a timer cost amortized O(log n)."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, Key]] = []
        self._live: dict[Key, tuple[float, int]] = {}
        self._number = 0

    def set(self, key: Key, due: float) -> None:
        """Set the timer for `key`, replacing any existing one."""
        self._number += 1
        self._live[key] = (due, self._number)
        heappush(self._heap, (due, self._number, key))
        if len(self._heap) > 64 + 2 * len(self._live):
            self._heap = [(due, number, key) for key, (due, number) in self._live.items()]
            heapify(self._heap)

    def cancel(self, key: Key) -> None:
        """Cancel the timer for `key`, if there is one."""
        self._live.pop(key, None)

    def due_at(self, key: Key) -> float | None:
        """Return when the timer for `key` is due, or None if it isn't set."""
        timer = self._live.get(key)
        if timer is None:
            return None
        due, _ = timer
        return due

    @property
    def deadline(self) -> float:
        """When the earliest timer is due, or infinity if none is set."""
        while self._heap:
            earliest = self._heap[0]
            if self._is_live(earliest):
                due, _, _ = earliest
                return due
            heappop(self._heap)
        return inf

    def pop(self, now: float) -> Key | None:
        """Remove and return the first timer due at `now`, or None if none is due."""
        if self.deadline > now:
            return None
        # Reading `deadline` has removed any stale entries from the top of the heap.
        _, _, key = heappop(self._heap)
        del self._live[key]
        return key

    def postpone_overdue(self, now: float) -> None:
        """Move overdue timers to `now`, preserving their order. Cost: O(n log n)."""
        overdue = sorted(
            (due, number, key) for key, (due, number) in self._live.items() if due < now
        )
        for _, _, key in overdue:
            self.set(key, now)

    def check(self) -> None:
        """Assert that every timer is in the heap exactly once."""
        live_entries = [entry for entry in self._heap if self._is_live(entry)]
        assert len(live_entries) == len(self._live)

    def _is_live(self, entry: tuple[float, int, Key]) -> bool:
        due, number, key = entry
        return self._live.get(key) == (due, number)
