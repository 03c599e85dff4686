"""Divides whatever the API's callers share, so that one caller's excess hurts only that caller.

There is one rule for threads, streams, connections and bytes alike: a caller may hold half of what
the others leave. One caller gets half of a pool, a second a quarter, and so on, so even several
greedy ones leave room for a newcomer.

A caller is an account, however many tokens and addresses it uses. Until a request has proved whose
it is, its caller is its address, because anyone could otherwise use up an account's share by
naming it.
"""

import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from microos._base.overload.shedding import RETRY_AFTER
from microos.errors import OverloadedError


class Shares:
    """Counts how much of a pool each caller holds. This is thread-safe.

    Args:
        what: What the pool consists of, in the plural, for error messages.
        size: How much of it there is.
    """

    def __init__(self, what: str, size: int) -> None:
        self._what = what
        self._size = size
        self._held: Counter[str] = Counter()
        self._total = 0
        self._lock = threading.Lock()

    def take(self, caller: str, amount: int = 1) -> bool:
        """Add to what a caller holds, or return False if that would exceed its share."""
        with self._lock:
            if amount and self._held[caller] + amount > self._share_of(caller):
                return False
            self._add(caller, amount)
            return True

    def give_back(self, caller: str, amount: int = 1) -> None:
        with self._lock:
            self._add(caller, -amount)

    @contextmanager
    def holding(self, caller: str, amount: int = 1) -> Iterator[None]:
        """Hold part of the pool during a `with` block, or raise `rejection` at once."""
        if not self.take(caller, amount):
            raise self.rejection(caller)
        try:
            yield
        finally:
            self.give_back(caller, amount)

    def rejection(self, caller: str) -> OverloadedError:
        """Return the error for a caller that got no room: 429 if it is to blame, or else 503."""
        held = self._held[caller]
        if not held:
            return OverloadedError(f"other callers hold this node's {self._what}; try again later")
        return OverloadedError(
            f"{caller} already holds {held} of this node's {self._size} {self._what}, and may use "
            "only half of what other callers leave; retry when some of its requests have ended",
            reason="quota",
            retry_after=RETRY_AFTER,
        )

    def _share_of(self, caller: str) -> int:
        left_by_others = self._size - (self._total - self._held[caller])
        return (left_by_others + 1) // 2  # Rounding up lets somebody have the last one.

    def _add(self, caller: str, amount: int) -> None:
        self._total += amount
        self._held[caller] += amount
        if not self._held[caller]:
            del self._held[caller]
