"""The parts of the durable event workload that both layers share.

Every node publishes orders with explicit IDs, and republishes an event if the outcome is unknown. A
consumer group with one consumer per node processes them. Each order specifies whether its handler
takes time, raises an exception or kills its process.
"""

from random import Random

import msgspec

from microos.testing._sim.simulation import MILLISECOND

TOPIC = "order.placed"
PATTERN = "order.*"
GROUP = "mailer"


class Order(msgspec.Struct, frozen=True):
    """An event payload that specifies how its handler behaves."""

    lasts_ms: int = 1
    failures: int = 0
    """How many attempts raise an exception."""
    ends_process: bool = False
    """Whether every attempt before the quiet tail kills the process."""
    padding: bytes = b""

    @property
    def lasts_ns(self) -> int:
        return self.lasts_ms * MILLISECOND


ALWAYS = 1000
"""More failures than there are attempts, which makes the event a poison message."""


def draw_order(chance: Random, *, is_quiet: bool) -> Order:
    """Return the next event's payload. Events published in the quiet tail never fail."""
    lasts_ms = chance.choice((0, 1, 10, 100))
    padding = bytes(chance.choice((0, 100, 1000)))
    dice = chance.random()
    if is_quiet or dice < 0.85:
        return Order(lasts_ms, padding=padding)
    if dice < 0.97:
        return Order(lasts_ms, chance.choice((1, ALWAYS)), padding=padding)
    return Order(lasts_ms, ALWAYS, ends_process=True, padding=padding)
