"""Deducts the time that a message spent in transit from the TTLs of the entries in it.

An entry travels with its remaining TTL, because the monotonic clocks of two nodes are unrelated. A
write that waited in the socket of a suspended owner would therefore start its TTL again. To prevent
that, every message carries the *age of the store* at which it was sent:

    sender:    sent = now - origin
    receiver:  origin = min(origin, now - sent)       transit time = now - origin - sent

The first owners start counting at zero, and every node then follows the highest count that it has
seen, on its own monotonic clock. A single prompt message sets a node's count; delayed ones don't
disturb it. Wall clocks play no part, so a node that joins with a wrong one expires nothing. That is
why the stamps of `version_clock.py`, which jump to the fastest wall clock, can't serve here.

A count that leaps ahead was behind: a new node had heard only delayed messages, or the machine was
asleep. The entries stored so far would then expire late, so their TTLs are shortened by the leap.

Two counts differ by at most the latency of a prompt message plus the drift since then, and so do
the expiries of a value's replicas.

Source: Lamport, "Time, Clocks, and the Ordering of Events in a Distributed System" (CACM 1978),
the section on physical clocks.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Any, TypeVar

from msgspec.structs import force_setattr, replace

from microos.ring.entry import outgoing
from microos.ring.messages import Accept, Answer, Did, Entries, Found, Timed, Write, WriteMany

M = TypeVar("M", bound=Timed)

CORRECTION_MIN = 0.01
"""Seconds by which the count must leap before that is worth a pass over the store."""


class TransitClock:
    """One node's count of the age of the store.

    Args:
        wall: Unix time, in seconds.
        now: The monotonic clock at the same moment, in seconds.
        shorten_ttls: Subtracts milliseconds from the TTLs of all stored entries.
    """

    def __init__(self, wall: float, now: float, shorten_ttls: Callable[[int], None]) -> None:
        self._shorten_ttls = shorten_ttls
        self._origin = inf
        self._epoch = now - wall

    def start(self, now: float) -> None:
        """Start counting at zero, unless the count is running already."""
        self._origin = min(self._origin, now - 0.001)

    def sending(self, message: M, now: float) -> M:
        """Write the current count into a new message, and return the message."""
        if self._origin < now:
            force_setattr(message, "sent", int((now - self._origin) * 1000.0))
        return message

    def received(self, message: M, now: float) -> M:
        """Return the message with its TTLs as of `now`. Expired entries become tombstones."""
        sent = message.sent / 1000.0
        # Only a faulty node claims that the store predates 1970. The limit grows twice as fast as
        # the count, so that correct nodes which have followed such a claim stay below it.
        if not 0.0 < sent <= 2.0 * (now - self._epoch):
            return message
        transit = now - sent - self._origin
        if transit < 0.0:
            self._origin = now - sent
            if CORRECTION_MIN <= -transit < inf:
                self._shorten_ttls(int(-transit * 1000.0))
        # The first millisecond may be nothing but the rounding of `sent`.
        return message if transit < 0.002 else _aged(message, int(transit * 1000.0))


def _aged(message: Any, ms: int) -> Any:
    # `Do` is left alone: it needs no prior response, so it may come from a client whose count has
    # drifted for days. Its value isn't visible anywhere before the coordinator writes it.
    match message:
        case Write() | Accept() | Answer() | Did() if message.entry is not None:
            return replace(message, entry=outgoing(message.entry, ms))
        case WriteMany():
            aged = [(slot, name, outgoing(entry, ms)) for slot, name, entry in message.entries]
            return replace(message, entries=tuple(aged))
        case Entries():
            pulled = [(name, outgoing(entry, ms)) for name, entry in message.entries]
            return replace(message, entries=tuple(pulled))
        case Found():
            found = [entry and outgoing(entry, ms) for entry in message.entries]
            return replace(message, entries=tuple(found))
    return message
