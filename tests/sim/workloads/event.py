"""Workload of durable events: the part that both layers share.

Publishers on all nodes publish orders with ids of their own. After an unknown outcome they publish
the same event again. One group with a member per node handles them. Each order says what its
handler does: it takes time, raises, or ends its process.
"""

from __future__ import annotations

from random import Random

import msgspec

from microos.testing._sim.simulation import MILLISECOND

TOPIC = "order.placed"
PATTERN = "order.*"
GROUP = "mailer"


class Order(msgspec.Struct, frozen=True):
    """The value of an event. It says what its handler does."""

    lasts_ms: int = 1
    failures: int = 0
    """Attempts that raise."""
    ends_process: bool = False
    """Whether each attempt ends the process, until the quiet tail begins."""
    padding: bytes = b""

    @property
    def lasts_ns(self) -> int:
        return self.lasts_ms * MILLISECOND


ALWAYS = 1000
"""More failures than attempts: the event is poisonous."""


def draw_order(chance: Random, *, is_quiet: bool) -> Order:
    """Return the value of the next event. In the quiet tail, all new events can be handled."""
    lasts_ms = chance.choice((0, 1, 10, 100))
    padding = bytes(chance.choice((0, 100, 1000)))
    dice = chance.random()
    if is_quiet or dice < 0.85:
        return Order(lasts_ms, padding=padding)
    if dice < 0.97:
        return Order(lasts_ms, chance.choice((1, ALWAYS)), padding=padding)
    return Order(lasts_ms, ALWAYS, ends_process=True, padding=padding)
