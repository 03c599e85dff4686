"""Two connections and a reliable link between them."""

from collections import deque
from itertools import count
from typing import NamedTuple

from microos.rpc.core import RpcConnection
from microos.rpc.effects import Event, RpcEffects


class InFlight(NamedTuple):
    """The calls of one connection."""

    pending: int
    running: int
    """Includes calls whose body is incomplete."""
    arriving_bytes: int
    """The bytes received so far for incomplete bodies."""


def in_flight(core: RpcConnection) -> InFlight:
    arriving = core._partial_responses.size_bytes + core._partial_calls.size_bytes
    return InFlight(len(core._pending), len(core._running), arriving)


def drain(core: RpcConnection, now: float = 100.0) -> RpcEffects:
    """Return the effects of a connection whose link applies no backpressure."""
    while core.is_blocked:
        core.resume(now)
    return core.take()


class Side:
    """One end of the link: its core and its in-flight frames."""

    def __init__(self, first_id: int) -> None:
        self.core = RpcConnection(count(first_id), same_clock=True)
        self.frames: deque[bytes] = deque()

    def take(self) -> list[Event]:
        """Send the frames of the core; return its events."""
        effects = self.core.take()
        self.frames.extend(effects.frames)
        return list(effects.events)

    def lose_link(self) -> None:
        """Drop the link and all in-flight frames."""
        self.frames.clear()
        self.core.end()


class Pair:
    """A caller and a callee with the same clock."""

    def __init__(self) -> None:
        self.a, self.b = Side(1), Side(1)
        self.now = 100.0

    def move(self, source: Side, target: Side) -> list[Event]:
        """Deliver everything from `source`; return the events of `target`."""
        effects = drain(source.core, self.now)
        assert not effects.events, effects.events
        source.frames.extend(effects.frames)
        while source.frames:
            target.core.receive(source.frames.popleft(), self.now)
            target.core.check()
        return target.take()

    def deliver_to_b(self) -> list[Event]:
        return self.move(self.a, self.b)

    def deliver_to_a(self) -> list[Event]:
        return self.move(self.b, self.a)

    def call(self, body: bytes = b"question", timeout: float = 1.0) -> int:
        return self.a.core.call("s.f", body, deadline=self.now + timeout, now=self.now)

    def wake(self, side: Side, now: float) -> list[Event]:
        self.now = now
        side.core.wake(now)
        side.core.check()
        return side.take()
