"""An in-memory network that carries datagrams and streams between simulated hosts.

`MemoryNetwork` tracks which host listens on each address, and a `NetworkModel` decides what happens
to each packet. The model is injected, so this module doesn't import the simulator.

    sender ──▶ model: delay, if delivered ──▶ receiver's kernel ──▶ gate ──▶ its task
                        │                     (queue, buffer)
                        └ None: a datagram is lost, a segment is retransmitted

To an application, streams behave like TCP:

- Segments are reassembled in order, and at most 64 KiB of unread data is buffered in each
  direction.
- A host in `MemoryNetwork.bottlenecks` receives at a limited rate, and its peers' sockets buffer
  4 MiB, as Linux does.
- A read may return any prefix of the available bytes.
- A stream is reset if its data can't be delivered for 15 s.
- A connection attempt is refused if nothing is listening, and hangs while the route is cut.

While a process is paused, incoming data is buffered in the host's kernel, because the gate delays
task wake-ups but not packet delivery. A crash takes down the whole host. Unless the crash is
silent, the host's open streams are reset.
"""

import errno
import ipaddress
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Literal, Protocol

import trio

from microos._base import limits
from microos._base.ordered_set import OrderedSet
from microos._base.timing.backoff import Backoff
from microos._base.types import Address
from microos._kernel.net.network import Buffer, bind_channel

Gate = Callable[[Callable[[], object]], None]
"""A callable that runs a function immediately, later or never, to model a running, paused or dead
process.
"""

WINDOW = 64 * limits.KIB
"""The maximum number of bytes sent but not yet read, in each direction."""

BOTTLENECK_WINDOW = 4 * limits.MIB
BOTTLENECK_SEGMENT = 8 * limits.KIB

DATAGRAM_LIMIT = 65_507
"""The maximum UDP payload over IPv4."""

BACKLOG = 128
SECOND = 1_000_000_000
CONNECT_BACKOFF = Backoff(SECOND, 60 * SECOND)
RETRANSMIT_BACKOFF = Backoff(SECOND // 5, 4 * SECOND)
STREAM_TIMEOUT = 15 * SECOND
"""Nanoseconds after which an undeliverable segment resets the stream."""

EPHEMERAL = 40_000
DATAGRAMS_PER_READ = 64


class NetworkModel(Protocol):
    """Decides what happens to packets. All times are integer nanoseconds."""

    def after(self, delay: int, fn: Callable[[], None]) -> None:
        """Call `fn` after `delay`. Callbacks that are due at the same time run in FIFO order."""

    def datagram(self, sender: str, receiver: str, data: bytes) -> Sequence[tuple[int, bytes]]:
        """Return (delay, data) for each copy to deliver, or nothing if the datagram is lost."""

    def segment(self, sender: str, receiver: str) -> int | None:
        """Return the delay of a stream segment, or None if it cannot be delivered now."""

    def chunk(self, sender: str, receiver: str, size: int) -> int:
        """Return how many of the `size` available bytes a read returns, from 1 to `size`."""

    def delivered(self, kind: str, sender: str, receiver: str, data: bytes) -> None:
        """Observe delivered data."""


class Bottleneck:
    """A slow link into one host. Streams share it equally, and datagrams bypass it.

    Args:
        rate: The bandwidth in bytes per second.
    """

    def __init__(self, rules: NetworkModel, rate: int) -> None:
        self._rules = rules
        self.rate = rate
        self._queues: dict[_Direction, deque[tuple[int, Callable[[], None]]]] = {}
        self._turn = 0
        """The bytes that the first stream in `_queues` has sent in its current turn."""

    def carry(self, stream: _Direction, size: int, deliver: Callable[[], None]) -> None:
        """Call `deliver` once a segment of `size` bytes has crossed the link."""
        is_idle = not self._queues
        self._queues.setdefault(stream, deque()).append((size, deliver))
        if is_idle:
            self._start()

    def _start(self) -> None:
        size, _ = next(iter(self._queues.values()))[0]
        self._rules.after(size * SECOND // self.rate, self._finish)

    def _finish(self) -> None:
        stream, queue = next(iter(self._queues.items()))
        size, deliver = queue.popleft()
        self._turn += size
        if stream._dead:  # A reset empties the sender's socket buffer.
            queue.clear()
        # The dictionary's order is the round robin: reinserting a stream sends it to the back.
        if not queue or self._turn >= BOTTLENECK_SEGMENT:
            del self._queues[stream]
            self._turn = 0
        if queue:
            self._queues[stream] = queue
        if self._queues:
            self._start()
        deliver()


class MemoryNetwork:
    """The network between all hosts. `host()` returns the `Network` of one process."""

    def __init__(self, rules: NetworkModel) -> None:
        self.rules = rules
        self.names: dict[str, tuple[str, ...]] = {"localhost": ("127.0.0.1",)}
        """The host names that `resolve` can look up."""
        self.resolvers: dict[str, Callable[[str], Awaitable[Sequence[str]]]] = {}
        """Per-host replacements for `names`, which return IP addresses or raise OSError."""
        self.forwards: dict[Address, Address] = {}
        """NAT port forwarding, from external to internal address."""
        self.rejected: set[tuple[str, str]] = set()
        """The (client, server) host pairs between which a firewall refuses connections."""
        self.udp_blocked: set[tuple[str, str]] = set()
        """The (sender, receiver) host pairs between which datagrams are dropped."""
        self.mtus: dict[tuple[str, str], int] = {}
        """The size above which packets between (sender, receiver) hosts silently disappear."""
        self.inbound_denied: dict[str, Literal["drop", "reject"]] = {}
        """The hosts behind NAT or a stateful firewall, and what it does with a connection attempt.

        Such a host only receives datagrams from hosts to which it has sent one.
        """
        self._udp_flows: set[tuple[str, str]] = set()
        """The (sender, receiver) pairs of the datagrams that hosts in `inbound_denied` sent."""
        self.bottlenecks: dict[str, Bottleneck] = {}
        """The slow link into each host that has one."""

        # Hosts are known by name. Several can share an IP address, so `host_at` first looks for the
        # host that has bound the exact address, and only then for one with that IP address.
        self._hosts: dict[str, MemoryHost] = {}
        self._host_by_ip: dict[str, str] = {}
        self._host_by_address: dict[Address, str] = {}
        self._udp_sockets: dict[Address, MemoryUdp] = {}
        self._listeners: dict[Address, MemoryListener] = {}
        self._last_ephemeral_port = EPHEMERAL

    def host(self, name: str, *, ip: str = "127.0.0.1", gate: Gate | None = None) -> MemoryHost:
        """Return the `Network` for a new process on host `name`, crashing its predecessor.

        Several hosts may share an IP address, like processes on one machine.
        """
        previous = self._hosts.get(name)
        if previous is not None:
            previous.crash()
        host = MemoryHost(self, name, ip, gate or _now)
        self._hosts[name] = host
        self._host_by_ip[ip] = name
        return host

    def reject(self, a: str, b: str) -> None:
        """Reset all connections between two hosts, and add them to `rejected` to block new ones."""
        for here, there in ((a, b), (b, a)):
            self.rejected.add((here, there))
            for stream in self._streams_between(here, there):
                stream.reset()

    def _streams_between(self, here: str, there: str) -> list[MemoryStream]:
        """Return the ends that the host `here` has of its open connections with `there`."""
        if here not in self._hosts:
            return []
        return [stream for stream in self._hosts[here].streams if stream._out._to == there]

    def passes_datagram(self, sender: str, receiver: str) -> bool:
        """Return whether the firewalls let a datagram through, and track its flow."""
        if sender in self.inbound_denied:
            self._udp_flows.add((sender, receiver))
        if receiver in self.inbound_denied and (receiver, sender) not in self._udp_flows:
            return False
        return (sender, receiver) not in self.udp_blocked

    def fits(self, sender: str, receiver: str, data: bytes) -> bool:
        """Return whether a packet is small enough for the path."""
        return not self.mtus or len(data) <= self.mtus.get((sender, receiver), len(data))

    def drop_connections(self, sender: str, receiver: str, *, acknowledged: bool) -> None:
        """Silently discard one direction of the open connections. New connections still work.

        Args:
            acknowledged: Whether the sender still receives TCP ACKs, as it would from a proxy.
        """
        for stream in self._streams_between(sender, receiver):
            stream._out.drop(acknowledged=acknowledged)

    def host_at(self, address: Address) -> str | None:
        """Return the name of the host at an address, or None if there is no host."""
        return self._host_by_address.get(address) or self._host_by_ip.get(address.host)

    def _claim(
        self, host: MemoryHost, address: Address, taken: Mapping[Address, object]
    ) -> Address:
        ip = host.ip if address.host in ("", "0.0.0.0", "::") else address.host
        claimed = Address(ip, address.port)
        while address.port == 0 and (claimed.port == 0 or claimed in taken):
            claimed = Address(ip, self.next_port())
        if claimed in taken:
            raise OSError(errno.EADDRINUSE, f"address {claimed} is in use")
        self._host_by_address[claimed] = host.name
        return claimed

    def next_port(self) -> int:
        if self._last_ephemeral_port < 65_535:
            self._last_ephemeral_port += 1
        else:
            self._last_ephemeral_port = EPHEMERAL
        return self._last_ephemeral_port


class MemoryHost:
    """The `Network` of one process, from its start to its crash."""

    def __init__(self, hub: MemoryNetwork, name: str, ip: str, gate: Gate) -> None:
        self.hub = hub
        self.name = name
        self.ip = ip
        self.gate = gate
        self.up = True
        self.silent = False
        """Whether the host crashed silently, and so neither refuses nor resets connections."""
        self.streams: OrderedSet[MemoryStream] = OrderedSet()

    def has_spare_descriptors(self) -> bool:
        return True

    async def udp(self, address: Address) -> MemoryUdp:
        await trio.lowlevel.checkpoint()
        self._require_up()
        udp = MemoryUdp(self, self.hub._claim(self, address, self.hub._udp_sockets))
        self.hub._udp_sockets[udp.address] = udp
        return udp

    async def listen(self, address: Address) -> MemoryListener:
        await trio.lowlevel.checkpoint()
        self._require_up()
        listener = MemoryListener(self, self.hub._claim(self, address, self.hub._listeners))
        self.hub._listeners[listener.address] = listener
        return listener

    async def dial(self, to: Address) -> MemoryStream:
        self._require_up()
        dial = _Dial(self, to)
        dial.send()
        try:
            return await dial.wait()
        except BaseException:
            dial.give_up()
            raise

    async def resolve(self, host: str, port: int, *, party: str = "") -> Sequence[Address]:
        await trio.lowlevel.checkpoint()
        if resolver := self.hub.resolvers.get(self.name):
            return tuple(Address(ip, port) for ip in await resolver(host))
        if host in self.hub.names:
            return tuple(Address(ip, port) for ip in self.hub.names[host])
        try:
            return (Address(str(ipaddress.ip_address(host)), port),)
        except ValueError:
            raise OSError(f"cannot resolve the host name {host!r}") from None

    def crash(self, *, silent: bool = False) -> None:
        """Kill the process and close its sockets, resetting open streams unless `silent`."""
        if not self.up:
            return
        self.up = False
        self.silent = silent
        for stream in list(self.streams):
            stream.abort()
        for listener in list(self.hub._listeners.values()):
            if listener.host is self:
                listener.close()
        for udp in list(self.hub._udp_sockets.values()):
            if udp.host is self:
                udp.close()

    def _require_up(self) -> None:
        if not self.up:
            raise OSError(errno.ENETDOWN, f"host {self.name} is down")


class MemoryUdp:
    """A bound datagram socket."""

    def __init__(self, host: MemoryHost, address: Address) -> None:
        self.address = address
        self.host = host
        self._queue: deque[tuple[bytes, Address]] = deque()
        self._lot = trio.lowlevel.ParkingLot()
        self._open = True

    def send(self, data: bytes, to: Address) -> None:
        hub = self.host.hub
        to = hub.forwards.get(to, to)
        receiver = hub.host_at(to)
        if not self._open or len(data) > DATAGRAM_LIMIT or receiver is None:
            return
        name = self.host.name
        if not (hub.passes_datagram(name, receiver) and hub.fits(name, receiver, data)):
            return
        for delay, copy in hub.rules.datagram(self.host.name, receiver, bytes(data)):
            hub.rules.after(delay, partial(self._deliver, copy, to))

    def _deliver(self, data: bytes, to: Address) -> None:
        """Deliver a datagram if a socket is bound to the address when it arrives."""
        receiver = self.host.hub._udp_sockets.get(to)
        if receiver is not None:
            receiver.arrive(data, self)

    async def receive(self) -> list[tuple[bytes, Address]]:
        if self._queue:
            await trio.lowlevel.checkpoint()
        while not self._queue:
            if not self._open:
                raise trio.ClosedResourceError("the socket was closed")
            await self._lot.park()
        take = min(len(self._queue), DATAGRAMS_PER_READ)
        return [self._queue.popleft() for _ in range(take)]

    def close(self) -> None:
        if self._open:
            self._open = False
            self._queue.clear()
            del self.host.hub._udp_sockets[self.address]
            self._lot.unpark_all()

    def arrive(self, data: bytes, sender: MemoryUdp) -> None:
        """Add a datagram to the kernel's queue."""
        if len(self._queue) >= limits.UDP_QUEUE:
            return
        self.host.hub.rules.delivered("datagram", sender.host.name, self.host.name, data)
        self._queue.append((data, sender.address))
        if len(self._queue) == 1:
            self.host.gate(self._lot.unpark_all)


class MemoryListener:
    """A listening socket."""

    def __init__(self, host: MemoryHost, address: Address) -> None:
        self.address = address
        self.host = host
        self._backlog: deque[MemoryStream] = deque()
        self._lot = trio.lowlevel.ParkingLot()
        self._open = True

    async def accept(self) -> MemoryStream:
        if self._backlog:
            await trio.lowlevel.checkpoint()
        while not self._backlog:
            if not self._open:
                raise trio.ClosedResourceError("the listener was closed")
            await self._lot.park()
        return self._backlog.popleft()

    def close(self) -> None:
        if self._open:
            self._open = False
            del self.host.hub._listeners[self.address]
            for stream in self._backlog:
                stream.abort()
            self._backlog.clear()
            self._lot.unpark_all()

    def offer(self, stream: MemoryStream) -> bool:
        """Queue a new connection; return False if the backlog is full."""
        if len(self._backlog) >= BACKLOG:
            return False
        self._backlog.append(stream)
        self.host.gate(self._lot.unpark_all)
        return True


class _Dial:
    """A connection attempt, retried until it is accepted, refused or cancelled."""

    def __init__(self, host: MemoryHost, to: Address) -> None:
        self._host = host
        self._to = host.hub.forwards.get(to, to)
        self._retries = 0
        self._stream: MemoryStream | None = None
        self._error: OSError | None = None
        self._done = False
        self._lot = trio.lowlevel.ParkingLot()

    async def wait(self) -> MemoryStream:
        if self._done:
            await trio.lowlevel.checkpoint()
        while not self._done:
            await self._lot.park()
        if self._error is not None:
            raise self._error
        assert self._stream is not None
        return self._stream

    def give_up(self) -> None:
        self._done = True
        if self._stream is not None:
            self._stream.abort()

    def send(self) -> None:
        if self._done or not self._host.up:
            return
        rules = self._host.hub.rules
        target = self._host.hub.host_at(self._to)
        denial = self._host.hub.inbound_denied.get(target or "")
        if denial == "reject" or (self._host.name, target) in self._host.hub.rejected:
            rules.after(SECOND // 1000, self._refuse)
            return
        delay = None
        if target is not None and not denial:
            delay = rules.segment(self._host.name, target)
        if delay is None:  # Nothing responds, so the attempt hangs, as a lost SYN would.
            self._retry(self.send)
        else:
            rules.after(delay, self._arrive)

    def _arrive(self) -> None:
        """Handle the attempt at the target host, whose kernel accepts, refuses or ignores it."""
        if self._done or not self._host.up:
            return  # The dialer has given up or crashed while the attempt was on its way.
        hub = self._host.hub
        listener = hub._listeners.get(self._to)
        target_name = hub.host_at(self._to)
        assert target_name is not None  # `send` has found a host at this address.
        target = listener.host if listener is not None else hub._hosts[target_name]

        if target.silent:  # The machine is down, so nothing responds.
            self._retry(self.send)
        elif listener is None:
            self._reply(target.name, self._refuse)
        else:
            self._offer_connection(listener)

    def _offer_connection(self, listener: MemoryListener) -> None:
        """Create both ends of the connection, and add the server's to the listener's backlog."""
        client_address = Address(self._host.ip, self._host.hub.next_port())
        client_end, server_end = pair(self._host, listener.host, client_address, self._to)
        if listener.offer(server_end):
            self._stream = client_end
            self._reply(listener.host.name, self._connected)
        else:  # The backlog is full, so the attempt is ignored, as on Linux.
            client_end.end()
            server_end.end()
            self._retry(self.send)

    def _reply(self, target: str, fn: Callable[[], None]) -> None:
        if self._done:
            return
        rules = self._host.hub.rules
        delay = rules.segment(target, self._host.name)
        if delay is None:
            self._retry(lambda: self._reply(target, fn))
        else:
            rules.after(delay, fn)

    def _connected(self) -> None:
        if not self._done:
            self._done = True
            self._host.gate(self._lot.unpark_all)

    def _refuse(self) -> None:
        if not self._done:
            self._done = True
            self._error = ConnectionRefusedError(
                errno.ECONNREFUSED, f"nothing is listening on {self._to}"
            )
            self._host.gate(self._lot.unpark_all)

    def _retry(self, fn: Callable[[], None]) -> None:
        self._host.hub.rules.after(int(CONNECT_BACKOFF.delay(self._retries)), fn)
        self._retries += 1


class MemoryStream:
    """One end of a connection."""

    can_send_nowait = True

    def __init__(self, host: MemoryHost, address: Address, peer: Address) -> None:
        self._address = address
        self.peer = peer
        self.host = host
        self.closed = False
        self.broken = False
        self._out: _Direction
        self._in: _Direction
        host.streams.add(self)

    async def send_all(self, data: Buffer) -> None:
        self._require_open()
        await trio.lowlevel.checkpoint()
        view = memoryview(data)
        while view:
            self._require_open()
            room = self._out.room()
            if room <= 0:
                await self._out.writers.park()
                continue
            self._out.push(bytes(view[:room]))
            view = view[room:]
        self._require_open()

    def send_nowait(self, data: Buffer) -> int:
        if self.closed or self.broken:
            return 0
        part = data[: self._out.room()]
        if part:
            self._out.push(bytes(part))
        return len(part)

    async def receive_some(self, max_bytes: int) -> bytes:
        assert max_bytes > 0
        if self._in.readable():
            await trio.lowlevel.checkpoint()
        while not self._in.readable():
            self._require_open()
            await self._in.readers.park()
        if self.closed:
            raise trio.ClosedResourceError("the stream was closed")
        return self._in.read(max_bytes)

    def receive_nowait(self, max_bytes: int) -> bytes | None:
        try:
            self._require_open()
        except trio.BrokenResourceError:
            return b""
        return self._in.read(max_bytes) if self._in.readable() else None

    def channel_binding(self) -> str:
        return bind_channel(*((end.host, end.port) for end in (self._address, self.peer)))

    def widen(self) -> None:
        """Let 4 MiB be in flight each way, as Linux does on a connection over a long distance."""
        self._in.window = self._out.window = BOTTLENECK_WINDOW

    def is_stalled(self) -> bool:
        return not (self._out.is_passable() and self._in.is_passable())

    async def aclose(self) -> None:
        self.close()
        await trio.lowlevel.checkpoint()

    def close(self) -> None:
        if self._in.unread():
            self.abort()  # As in TCP, closing with unread data resets the connection.
        elif not self.closed and not self.broken:
            self._out.push(None)
        self.end()

    def abort(self) -> None:
        if not self.closed and not self.broken:
            self._out.discard_in_flight()
            if not self.host.silent:
                self._out.signal_reset()
        self.end()

    def reset(self) -> None:
        """Handle a reset by the peer, or by the local kernel after a timeout."""
        if not self.closed:
            self.broken = True
            self._out.discard_in_flight()
            self.host.streams.discard(self)
            self._wake()

    def end(self) -> None:
        """Close this end without notifying the peer."""
        self.closed = True
        self.host.streams.discard(self)
        self._wake()

    def _wake(self) -> None:
        self.host.gate(self._in.readers.unpark_all)
        self.host.gate(self._out.writers.unpark_all)

    def _require_open(self) -> None:
        if self.closed:
            raise trio.ClosedResourceError("the stream was closed")
        if self.broken:
            raise trio.BrokenResourceError("the connection was reset")


def pair(
    a: MemoryHost, b: MemoryHost, at_a: Address, at_b: Address
) -> tuple[MemoryStream, MemoryStream]:
    """Return the two ends of a new connection."""
    ours = MemoryStream(a, at_a, at_b)
    theirs = MemoryStream(b, at_b, at_a)
    ours._out = theirs._in = _Direction(ours, theirs)
    theirs._out = ours._in = _Direction(theirs, ours)
    return ours, theirs


class _Direction:
    """One direction of a connection."""

    def __init__(self, source: MemoryStream, sink: MemoryStream) -> None:
        self.outstanding = 0
        """The number of bytes written but not yet read."""
        self.window = WINDOW
        self.readers = trio.lowlevel.ParkingLot()
        self.writers = trio.lowlevel.ParkingLot()
        self._source = source
        self._sink = sink
        self._rules = source.host.hub.rules
        self._from = source.host.name
        self._to = sink.host.name
        self._sent = 0
        self._expected = 0
        """The sequence number of the first segment that hasn't arrived yet."""
        self._out_of_order: dict[int, bytes | None] = {}
        """The segments that have overtaken that one, by sequence number."""
        self._buffer = bytearray()
        self._ended = False
        """Whether the end of the stream has arrived, and all data before it."""
        self._dead = False
        """Whether all segments are discarded, including those that are on their way."""
        self._is_dropped = False
        self._is_swallowed = False
        """Whether a proxy acknowledges the dropped segments."""

    # Sender.

    def room(self) -> int:
        """Return how many more bytes may be written."""
        is_slow = self._to in self._source.host.hub.bottlenecks
        return max(0, (BOTTLENECK_WINDOW if is_slow else self.window) - self.outstanding)

    def push(self, data: bytes | None) -> None:
        """Send data; None marks the end of the stream."""
        if self._is_swallowed:
            return
        bottleneck = self._source.host.hub.bottlenecks.get(self._to)
        self.outstanding += len(data or b"")
        if bottleneck is None or data is None:
            self._send(self._sent, data)
            self._sent += 1
            return
        for start in range(0, len(data), BOTTLENECK_SEGMENT):
            part = data[start : start + BOTTLENECK_SEGMENT]
            bottleneck.carry(self, len(part), partial(self._send, self._sent, part))
            self._sent += 1

    def drop(self, *, acknowledged: bool) -> None:
        """Never deliver another segment, not even a reset."""
        self._is_dropped = True
        self._is_swallowed = acknowledged

    def is_passable(self) -> bool:
        """Return whether a segment would reach an open socket within three transmissions."""
        if self._is_dropped:
            return self._is_swallowed
        if self._dead or self._sink.closed or self._sink.broken:
            return False
        return any(self._rules.segment(self._from, self._to) is not None for _ in range(3))

    def discard_in_flight(self) -> None:
        """Discard all undelivered segments."""
        self._dead = True

    def signal_reset(self) -> None:
        """Reset the receiving end, if the route is open."""
        delay = self._rules.segment(self._from, self._to)
        if delay is not None and not self._is_dropped:
            self._rules.after(delay, self._sink.reset)

    def _send(self, number: int, data: bytes | None, waited: int = 0, retries: int = 0) -> None:
        """Transmit a segment, whose earlier `retries` have taken `waited` nanoseconds."""
        if self._dead or self._is_swallowed:
            return
        delay = self._rules.segment(self._from, self._to)
        fits = self._source.host.hub.fits(self._from, self._to, data or b"")
        if delay is None or self._is_dropped or not fits:
            self._resend(number, data, waited, retries)
        else:
            self._rules.after(delay, lambda: self._arrive(number, data, waited, retries))

    def _resend(self, number: int, data: bytes | None, waited: int, retries: int) -> None:
        if waited >= STREAM_TIMEOUT:
            self._source.reset()
            return
        delay = int(RETRANSMIT_BACKOFF.delay(retries))
        self._rules.after(delay, lambda: self._send(number, data, waited + delay, retries + 1))

    # Receiver.

    def _arrive(self, number: int, data: bytes | None, waited: int, retries: int) -> None:
        """Receive the segment with this sequence number, whose `data` is None at end of stream.

        `waited` and `retries` are as for `_send`, in case the segment has to be sent again.
        """
        if self._dead:
            return

        # A host that crashed silently doesn't respond until a new process has replaced it. That
        # one doesn't know the connection, and resets it below.
        host = self._sink.host
        is_still_down = host.silent and host.hub._hosts[host.name] is host
        if is_still_down:
            self._resend(number, data, waited, retries)
            return

        if self._sink.closed or self._sink.broken:
            # As in TCP, data for a closed socket provokes a reset, but the end of the stream
            # doesn't.
            self._dead = True
            is_end_of_stream = data is None
            if not is_end_of_stream:
                self._sink._out.signal_reset()
            return

        # Segments overtake each other, so each one waits here until all earlier ones have arrived.
        self._out_of_order[number] = data
        while self._expected in self._out_of_order:
            part = self._out_of_order.pop(self._expected)
            self._expected += 1
            self._rules.delivered("segment", self._from, self._to, part or b"")
            if part is None:
                self._ended = True
            else:
                self._buffer += part
        if self.readable():
            host.gate(self.readers.unpark_all)

    def readable(self) -> bool:
        return bool(self._buffer) or self._ended

    def unread(self) -> bool:
        return bool(self._buffer)

    def read(self, max_bytes: int) -> bytes:
        if not self._buffer:
            return b""
        size = self._rules.chunk(self._from, self._to, min(max_bytes, len(self._buffer)))
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        self.outstanding -= size
        if self.writers:
            self._source.host.gate(self.writers.unpark_all)
        return data


def _now(fn: Callable[[], object]) -> None:
    fn()
