"""Delivery rules for the in-memory network in unit tests."""

from collections import Counter
from collections.abc import Callable, Sequence

from microos._base.timing.clock import Clock
from microos.testing._sim.memory_network import SECOND


class PlainRules:
    """Deliver everything after `latency`, except between hosts in `cut`.

    Args:
        clock: Required for latency and retransmission. Without it, delivery is immediate.
        latency: The one-way delay in seconds.
    """

    def __init__(self, clock: Clock | None = None, *, latency: float = 0.0) -> None:
        assert clock is not None or latency == 0.0
        self._clock = clock
        self._delay = round(latency * SECOND)
        self.cut: dict[tuple[str, str], bool] = {}
        """The (sender, receiver) pairs whose traffic is dropped."""
        self.segments: Counter[tuple[str, str]] = Counter()
        """The number of delivered segments by (sender, receiver)."""
        self.sizes: Counter[tuple[str, str]] = Counter()
        """The number of delivered bytes by (sender, receiver)."""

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
