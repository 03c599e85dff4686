"""Rules of an in-memory network for unit tests."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

from microos._base.clock import Clock
from microos.testing._sim.memory_network import SECOND


class PlainRules:
    """Deliver everything after `latency`, except between hosts in `cut`.

    Args:
        clock: Required for a latency and for retries. Without it, all delivery is immediate.
        latency: One-way delay [s].
    """

    def __init__(self, clock: Clock | None = None, *, latency: float = 0.0) -> None:
        assert clock is not None or latency == 0.0
        self._clock = clock
        self._delay = round(latency * SECOND)
        self.cut: dict[tuple[str, str], bool] = {}
        """Contains (sender, receiver) if the receiver gets nothing from the sender."""
        self.segments: Counter[tuple[str, str]] = Counter()
        """Delivered segments by (sender, receiver)."""
        self.sizes: Counter[tuple[str, str]] = Counter()
        """Their bytes."""

    def after(self, delay: int, fn: Callable[[], None]) -> None:
        if delay == 0 or self._clock is None:
            fn()
        else:
            self._clock.call_at(self._clock.now() + delay / SECOND, fn)

    def datagram(self, sender: str, receiver: str, data: bytes) -> Sequence[tuple[int, bytes]]:
        return () if (sender, receiver) in self.cut else ((self._delay, data),)

    def segment(self, sender: str, receiver: str) -> int | None:
        return None if (sender, receiver) in self.cut else self._delay

    def chunk(self, sender: str, receiver: str, size: int) -> int:
        return size

    def delivered(self, kind: str, sender: str, receiver: str, data: bytes) -> None:
        if kind == "segment":
            self.segments[sender, receiver] += 1
            self.sizes[sender, receiver] += len(data)
