"""Runs `_kernel/calls/driver.py` between the processes of the `cores` layer, over simulated TCP.

    post ─▶ Calls ─▶ frames ─▶ Stream ─▶ (in order, once, or not at all) ─▶ Calls

Connections are dialed on demand. During a partition, frames are retransmitted until the connection
times out. When a process exits, its connections are reset, unless the machine is down too, in which
case the peer only finds out later. Each side detects a lost connection independently.
"""

from collections import deque
from collections.abc import Sequence
from typing import Protocol

from microos._base.types import NodeId
from microos._kernel.calls.driver import CallDriver
from microos._kernel.execution.scheduler import TrioScheduler
from microos._kernel.net.wire import Channel
from microos.errors import RemoteProtocolError
from microos.testing._sim.simulation import MILLISECOND, SECOND
from tests.support.simulator.heap_clock import HeapAlarm
from tests.support.simulator.host import Host

RETRY = 200 * MILLISECOND
"""Nanoseconds before a frame is retransmitted across a partition."""

LOST_AFTER = 2 * SECOND
"""A connection is lost once a partition has lasted this many nanoseconds."""

DIAL_TIMEOUT = SECOND

Frame = tuple[Channel, bytes]


class Exchange(Protocol):
    """How a process looks up its peers."""

    def calls_of(self, node_id: NodeId) -> HeapCalls | None: ...
    def is_silent_node(self, node_id: NodeId) -> bool: ...


class Stream:
    """A simulated TCP connection between two processes."""

    def __init__(self, one: HeapCalls, other: HeapCalls) -> None:
        self._sides = (one, other)
        self._open = [True, True]
        self._held: tuple[list[Frame], list[Frame]] = ([], [])
        """Frames waiting for the partition to heal, per sender."""
        self._inbox: tuple[deque[Frame], deque[Frame]] = (deque(), deque())
        """Frames that have arrived but have not been processed, per receiver."""
        self._arrives = [0, 0]
        """Arrival time in nanoseconds of the last frame sent, per receiver."""
        self._network = one.host.cluster.network
        self._sim = one.host.sim
        one.streams[other] = other.streams[one] = self

    def is_open(self, me: HeapCalls) -> bool:
        return self._open[self._side(me)]

    def other(self, me: HeapCalls) -> HeapCalls:
        return self._sides[1 - self._side(me)]

    def _side(self, me: HeapCalls) -> int:
        return 0 if me is self._sides[0] else 1

    def send(self, me: HeapCalls, frame: Frame) -> None:
        """Send a frame. It arrives in order unless the connection is lost first."""
        side = self._side(me)
        if self._held[side] or not self._transmit(side, frame):
            self._held[side].append(frame)
            if len(self._held[side]) == 1:
                self._retry_later(side, self._sim.now)

    def _transmit(self, side: int, frame: Frame) -> bool:
        delay = self._delay(side)
        if delay is None:
            return False
        to = 1 - side
        at = self._arrives[to] = max(self._sim.now + delay, self._arrives[to] + 1)
        self._sim.call_at(at, lambda: self._arrive(to, frame))
        return True

    def _delay(self, side: int) -> int | None:
        here, there = self._sides[side].host, self._sides[1 - side].host
        return self._network.segment(here.name, there.name)

    def _retry_later(self, side: int, since: int) -> None:
        def retry() -> None:
            held = self._held[side]
            while held and self._open[side] and self._transmit(side, held[0]):
                del held[0]
            if not held or not self._open[side]:
                return
            if self._sim.now - since < LOST_AFTER:
                self._retry_later(side, since)
            else:
                self._sides[side].gate(lambda: self.close(self._sides[side]))

        self._sim.after(RETRY, retry)

    def _arrive(self, to: int, frame: Frame) -> None:
        """Pass frames through the gate in arrival order."""
        if self._open[to]:
            self._inbox[to].append(frame)
            self._sides[to].gate(lambda: self._noticed(to))

    def _noticed(self, to: int) -> None:
        if self._inbox[to]:
            frame = self._inbox[to].popleft()
            if self._open[to]:
                self._sides[to].take_frame(self, frame)

    # Closing.

    def close(self, me: HeapCalls) -> None:
        """Close this side. The peer finds out later."""
        side = self._side(me)
        if not self._open[side]:
            return
        self._open[side] = False
        self._forget()
        me.stream_lost(self)
        self._reset_other(side)

    def process_ended(self, me: HeapCalls, *, silent: bool) -> None:
        """Reset the connection because the process on this side has exited.

        Args:
            silent: The machine is down too, so the peer only finds out by timing out.
        """
        side = self._side(me)
        self._open[side] = False
        self._forget()
        if silent:
            self._sim.after(LOST_AFTER, lambda: self._reset(1 - side))
        else:
            self._reset_other(side)

    def _forget(self) -> None:
        """Unregister the connection, so that the next dial from either side opens a new one."""
        for side in (0, 1):
            streams, other = self._sides[side].streams, self._sides[1 - side]
            if streams.get(other) is self:
                del streams[other]

    def _reset_other(self, side: int) -> None:
        to = 1 - side
        delay = self._delay(side)
        at = self._sim.now + LOST_AFTER if delay is None else self._sim.now + delay
        self._sim.call_at(max(at, self._arrives[to] + 1), lambda: self._reset(to))

    def _reset(self, to: int) -> None:
        side = self._sides[to]
        side.gate(lambda: self.close(side))


class HeapCalls(CallDriver):
    """The call driver of one process, running on the event heap."""

    def __init__(self, host: Host, exchange: Exchange) -> None:
        super().__init__(
            scheduler=TrioScheduler(host.clock), send=self._send_frames, on_error=_fail
        )
        self._alarm = HeapAlarm(host.clock, lambda: self._next_deadline, self._wake)
        self.host = host
        self.boot = host.boot_id
        self.gate = host.gate
        """This process's gate. The host gets a new one on restart."""
        self._number = host.boot
        self._exchange = exchange
        self._sim = host.sim
        self._linked: dict[NodeId, Stream] = {}
        """The connection currently used for each node."""
        self._queued: dict[NodeId, list[Frame]] = {}
        """Frames waiting for a dial to complete, per node."""
        self.streams: dict[HeapCalls, Stream] = {}
        """At most one connection per peer process, regardless of which side dialed."""
        self.open(host.id)

    def is_alive(self) -> bool:
        return self.host.is_running(self._number)

    def _send_frames(self, node_id: NodeId, channel: Channel, bodies: Sequence[bytes]) -> int:
        frames = [(channel, body) for body in bodies]
        stream = self._linked.get(node_id)
        if stream is not None:
            for frame in frames:
                stream.send(self, frame)
        elif node_id in self._queued:
            self._queued[node_id] += frames
        else:
            self._queued[node_id] = frames
            self._dial(node_id)
        return len(frames)

    def _dial(self, node_id: NodeId) -> None:
        there = self._exchange.calls_of(node_id)
        if there is None:
            silent = self._exchange.is_silent_node(node_id)
            self._fail_dial(node_id, DIAL_TIMEOUT if silent else MILLISECOND)
            return
        delays = self.host.distance(node_id)
        if delays is None or sum(delays) > DIAL_TIMEOUT or there.gate.paused:
            self._fail_dial(node_id, DIAL_TIMEOUT)
            return

        def reached() -> None:
            """Accept in the remote kernel. This side finds out when the response arrives."""
            if not there.is_alive():
                self._fail_dial(node_id, delays[1])
                return
            stream = self.streams.get(there) or Stream(self, there)
            there.gate(lambda: there._connected(stream))
            self._sim.after(delays[1], lambda: self.gate(lambda: connected(stream)))

        def connected(stream: Stream) -> None:
            if stream.is_open(self):
                self._connected(stream)
            else:
                self._fail_dial(node_id, MILLISECOND)

        self._sim.after(delays[0], reached)

    def _fail_dial(self, node_id: NodeId, delay: int) -> None:
        def failed() -> None:
            if self._queued.pop(node_id, None) is not None:
                self.dial_failed(node_id, "the dial failed")

        self._sim.after(delay, lambda: self.gate(failed))

    def _connected(self, stream: Stream) -> None:
        """Adopt a new connection, replacing any to an earlier process of the same node."""
        there = stream.other(self)
        node = there.host.id
        before = self._linked.get(node)
        if before is stream or not stream.is_open(self):
            return
        if before is not None:
            if before.other(self).boot > there.boot:
                return  # A late notification about an earlier process.
            before.close(self)
        self._linked[node] = stream
        for frame in self._queued.pop(node, ()):
            stream.send(self, frame)
        self.link_up(node, there.boot)

    def stream_lost(self, stream: Stream) -> None:
        there = stream.other(self)
        if self._linked.get(there.host.id) is stream:
            self._sim.sometimes("calls.stream_lost")
            del self._linked[there.host.id]
            self.link_lost(there.host.id, there.boot)

    def take_frame(self, stream: Stream, frame: Frame) -> None:
        """Process a received frame."""
        there = stream.other(self)
        channel, body = frame
        self._sim.trace("call", self.host.name, there.host.name, body)
        try:
            if channel is Channel.STORE:
                self.receive_store_frames(there.host.id, there.boot, [body])
            else:
                self.receive(there.host.id, there.boot, [body])
        except RemoteProtocolError as error:
            # A faulty member can push the clocks of two other members so far apart that they reject
            # each other's requests for a second (see `ring/version_clock.py`).
            is_clock = error.reason == "clock" and self.host.cluster.has_faulty_member
            if there.host.is_faulty or is_clock:
                stream.close(self)
            else:
                self._sim.fail("safety", "rpc.protocol", f"{self.host.name}: {error}")
        if self._sim.executed & 63 == 0:
            self.check()

    def end(self, *, silent: bool) -> None:
        """Reset all connections when the process exits."""
        for stream in list(self.streams.values()):
            stream.process_ended(self, silent=silent)


def _fail(source: str, error: Exception) -> None:
    """Fail the run on an error that a real node would only log."""
    raise error
