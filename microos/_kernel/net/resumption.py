"""Detects a silently dropped connection, and resumes its byte stream on a new one.

A firewall or NAT can forget a connection, and a proxy can swallow it while still sending TCP ACKs.
From one end, that is indistinguishable from a peer that is suspended, holds the GIL, or sits behind
a slow network. When a keepalive goes unacknowledged, either end therefore dials a second connection
beside the silent one, and the two ends compare their byte counts:

    dialer                                          acceptor
      Hello, ResumeRequest(sent, received) ───────▶ are bytes missing, with none arriving?
                                           ◀─────── Hello, ResumeResponse(verdict, received)
      `COMMIT`, offset, unacknowledged bytes … ───▶
                                           ◀─────── offset, unacknowledged bytes …

Each end keeps what it has sent until the peer acknowledges it, and the receiver skips whatever it
already has. Replacing a connection thus never loses, repeats or reorders a frame, and the layers
above don't notice it. Because a false alarm only costs a handshake, the timeouts can be much
shorter than the shortest lease. They grow if the peer is consistently slow or either end lacks CPU
time, because handshakes add to the load. Links and data connections both work this way.

Silence alone never closes a connection. It is only given up if

- the peer's host no longer acknowledges TCP data, meaning that the host is down or unreachable;
- the peer responds, but has restarted or no longer has the connection; or
- the replacement stalls at the same byte, which is the symptom of an MTU black hole.

Only the process at the other end of a connection can resume it. Another authenticated peer can't,
even if it knows the connection's ID.

Source: the data-level acknowledgments and reinjection of Multipath TCP (RFC 8684, section 3.3).
"""

from collections import Counter, deque
from collections.abc import Callable, Collection
from contextlib import ExitStack, suppress
from math import inf
from typing import Protocol

import trio

from microos._base import limits
from microos._base.concurrency.callbacks import do_nothing
from microos._base.ordered_set import OrderedSet
from microos._base.security.user_credential import UserCredential
from microos._base.telemetry.log_record import log_event
from microos._base.timing.backoff import Backoff
from microos._base.timing.clock import Clock, next_second
from microos._base.timing.duration import DerivedTimeouts
from microos._base.types import Address, BootId, NodeId, RandomSource
from microos._kernel.net.diagnostics import RejectionReporter
from microos._kernel.net.handshake import (
    Bye,
    HandshakeConnection,
    Hello,
    ResumeRequest,
    ResumeResponse,
    ResumeVerdict,
    exchange_hellos,
    link_frame,
)
from microos._kernel.net.network import ByteStream, Network, TlsSessionFactory
from microos.errors import RemoteProtocolError

IDLE_BEFORE_KEEPALIVE = 10.0
"""Seconds without an acknowledgment after which a connection gets a keepalive, even if idle."""

KEEPALIVE_WAIT = 5.0
"""Further seconds after which an unreachable host, or a stalled replacement, is given up."""

LATE_TIMER = 1.0
"""Timer delay, in seconds, above which we assume that our own process was paused.

In that case, the peer's response may still be waiting unread in the socket.
"""

ACK_AFTER_BYTES = limits.MIB
"""The receiver acknowledges this many bytes without waiting for a keepalive."""

COMMIT = b"\x01"
OFFSET_SIZE = 8

CONNECTION_ERRORS = (
    OSError,
    RemoteProtocolError,
    trio.BrokenResourceError,
    trio.ClosedResourceError,
)


class ReplayBuffer:
    """A connection's byte counts and unacknowledged output. Only its own thread may modify it.

    Threads: any.
    """

    def __init__(self, id: int, received: int, now: float) -> None:
        self.id = id
        """A random number that identifies the connection across replacements."""

        # Output.
        self.sent = 0
        """The number of bytes written since the handshake, which is the offset of the next one."""
        self.acknowledged = 0
        """The highest byte count that the peer has reported in a `LinkKeepalive` or `LinkAck`."""
        self.acknowledged_at = now
        """When that report arrived."""
        self.start = 0
        """The offset of the oldest byte that can still be replayed."""
        self._chunks: deque[bytes] = deque()
        """The output from offset `start` up to `sent`, which is at most `limits.REPLAY_BYTES`."""

        # Input.
        self.received = received
        """The number of bytes received since the handshake, not counting replayed duplicates."""
        self.received_at = now
        """When any bytes last arrived."""
        self.ack_due = ACK_AFTER_BYTES
        """The value of `received` at which an acknowledgment is due."""

        # Switching to a new stream, which starts with an offset and then replays from there.
        self.is_switching = False
        """Whether input must pass through `skip_replayed`."""
        self._offset_prefix = b""
        """As much of the offset at the start of a new stream as has arrived."""
        self._payload_seen = 0
        """The number of replayed bytes that `skip_replayed` has seen on the new stream."""
        self._old_streams: list[ByteStream] = []
        """The earlier streams, which stay open until the peer has switched too."""

    def record(self, data: bytes) -> None:
        """Keep data that is about to be written."""
        self._chunks.append(data)
        self.sent += len(data)
        if self.sent - self.start > limits.REPLAY_BYTES:
            # The peer isn't acknowledging. Bound the memory, even though the connection can't be
            # resumed if the peer turns out to lack the discarded bytes.
            self._trim(self.sent - limits.REPLAY_BYTES // 2)

    def acknowledge(self, count: int) -> None:
        """Process a byte count that the peer has just reported on the connection itself."""
        if self.acknowledged < count <= self.sent:
            self.acknowledged = count
            self.acknowledged_at = self.received_at
            self._trim(count)

    def report(self) -> int:
        """Return the byte count for an outgoing `LinkKeepalive` or `LinkAck`."""
        self.ack_due = self.received + ACK_AFTER_BYTES
        return self.received

    def _trim(self, offset: int) -> None:
        chunks = self._chunks
        if offset >= self.sent:  # The usual case for sequential calls, with thousands of chunks.
            chunks.clear()
            self.start = self.sent
        while chunks and self.start + len(chunks[0]) <= offset:
            self.start += len(chunks.popleft())

    def switch(self, old: ByteStream, peer_received: int) -> bytes:
        """Return the first bytes to write on the stream that replaces `old`."""
        self._trim(peer_received)
        # Closing the old stream before the peer has switched too would look like a crash.
        if len(self._old_streams) >= limits.REPLACED_STREAMS_MAX:
            self._old_streams.pop(0).abort()
        self._old_streams.append(old)
        self.is_switching = True
        self._offset_prefix = b""
        self._payload_seen = 0
        # On a slow link, repeating the received part of a large write could take seconds.
        offset = min(max(self.start, peer_received), self.sent)
        return offset.to_bytes(OFFSET_SIZE) + b"".join(self._chunks)[offset - self.start :]

    def skip_replayed(self, data: bytes) -> bytes:
        """Return the part of a new stream's input that hasn't been received before.

        Raises:
            RemoteProtocolError: If the peer's replay would leave a gap.
        """
        # The stream starts with the offset from which the peer replays, possibly in pieces.
        header_missing = OFFSET_SIZE - len(self._offset_prefix)
        self._offset_prefix += data[:header_missing]
        if len(self._offset_prefix) < OFFSET_SIZE:
            return b""
        self.close()  # The peer has evidently switched, so the old streams can go.

        payload = data[header_missing:]
        payload_offset = int.from_bytes(self._offset_prefix) + self._payload_seen
        repeated = self.received - payload_offset
        if repeated < 0:
            raise RemoteProtocolError(f"the resumed stream lacks {-repeated} bytes")
        self._payload_seen += len(payload)
        self.is_switching = len(payload) < repeated
        return payload[repeated:]

    def close(self) -> None:
        """Reset the streams that have been replaced."""
        while self._old_streams:
            self._old_streams.pop().abort()


class ResumableConnection(Protocol):
    """A link or a data connection. Its watchdog calls these methods in the node's thread."""

    node_id: NodeId
    boot: BootId
    address: Address
    stream: ByteStream
    replay: ReplayBuffer

    def send_keepalive(self) -> None: ...
    def switch(self, stream: ByteStream, peer_received: int) -> None: ...
    def abort(self) -> None: ...

    async def catch_up(self) -> None:
        """Wait until the thread that reads the connection has had a turn."""

    def avoid(self) -> None:
        """Send new traffic another way if possible, because no replacement could be dialed."""


class LinkTable(Protocol):
    """The part of `LinkManager` that watchdogs and data connections share."""

    label: int
    after_frames: Callable[[], None]
    clock: Clock
    random: RandomSource
    network: Network
    timeouts: DerivedTimeouts
    tls_factory: TlsSessionFactory | None
    user_credential: UserCredential | None
    counters: Counter[str]

    @property
    def me(self) -> Callable[[], Hello]: ...
    @property
    def address_of(self) -> Callable[[NodeId], Address | None]: ...
    @property
    def reports(self) -> RejectionReporter: ...
    def is_linked(self, node_id: NodeId, boot: BootId | None = None) -> bool: ...
    def screen_hello(self, hello: Hello, connection: HandshakeConnection) -> str: ...


async def dial_beside_link(
    links: LinkTable, node_id: NodeId, address: Address, cleanup: ExitStack
) -> tuple[HandshakeConnection, Hello]:
    """Open another authenticated connection to a node, or raise one of `CONNECTION_ERRORS`.

    Args:
        cleanup: Resets the connection on exit, unless it has been handed over by then.
    """
    connection = HandshakeConnection(await links.network.dial(address))
    cleanup.callback(connection.abort)
    await connection.secure_outbound(links.tls_factory, links.clock)
    hello = await exchange_hellos(connection, links.label, links.me(), links.user_credential)
    if isinstance(hello, Bye) or hello.node_id != node_id or links.screen_hello(hello, connection):
        raise ConnectionRefusedError(f"{address} didn't accept a connection to {node_id}")
    return connection, hello


class Watchdogs:
    """The watchdogs of all of a node's connections.

    Args:
        dial_timeout: Seconds allowed for dialing a replacement and agreeing to use it.
    """

    def __init__(self, links: LinkTable, dial_timeout: float) -> None:
        self.links = links
        self.dial_timeout = dial_timeout
        self.all: OrderedSet[ConnectionWatchdog] = OrderedSet()
        self.nursery: trio.Nursery | None = None
        self.has_siblings = False
        """Whether local links lead to a shared directory's processes, with no NAT in between."""
        self.cpu_supplies: Callable[[NodeId], Collection[str]] = lambda node_id: ()
        """Returns the `CpuSupply` of this node and of a peer (`membership/starvation.py`)."""
        self.shortest_lease: Callable[[], float] = lambda: inf
        """Returns the shortest TTL among the leases that this node holds, in seconds."""

    def received_at(self, node_id: NodeId) -> float:
        """Return when bytes last arrived on any connection to a node. Cost: O(connections)."""
        connections = (each.connection for each in self.all if each.connection.node_id == node_id)
        return max((each.replay.received_at for each in connections), default=-inf)

    async def run(self) -> None:
        """Check every connection once per second, until cancelled."""
        clock = self.links.clock
        async with trio.open_nursery() as self.nursery:
            try:
                while True:
                    due = next_second(clock.now())
                    await clock.sleep_until(due)
                    now = clock.now()
                    for watchdog in list(self.all):
                        watchdog.check(now, was_paused=now > due + LATE_TIMER)
            finally:
                self.nursery = None

    async def accept(
        self, connection: HandshakeConnection, hello: Hello, request: ResumeRequest
    ) -> bytes | None:
        """Hand an authenticated connection to its watchdog, or return the frame that rejects it."""
        # The connection ID alone isn't enough. Any peer that learned it could take over the
        # connection, read its unacknowledged output, and send frames in the other node's name.
        requested = (hello.node_id, hello.boot, request.id)
        for watchdog in self.all:
            watched = watchdog.connection
            if (watched.node_id, watched.boot, watched.replay.id) == requested:
                return await watchdog.accept(connection, request)
        return link_frame(ResumeResponse("unknown"))


class ConnectionWatchdog:
    """Sends keepalives on one connection, and replaces it if it has been dropped.

    Args:
        idle_after: Seconds without an acknowledgment after which the connection gets a keepalive.
    """

    def __init__(
        self,
        watchdogs: Watchdogs,
        connection: ResumableConnection,
        idle_after: float = IDLE_BEFORE_KEEPALIVE,
    ) -> None:
        self.connection = connection
        self.has_written = False
        """Whether frames were written since the last keepalive, so the next check sends one."""

        self._watchdogs = watchdogs
        self._links = watchdogs.links
        self._clock = watchdogs.links.clock
        self._replay = connection.replay
        self._idle_after = idle_after
        # A proxy on this host makes a distant peer's socket look local, but not its address.
        own_host = self._links.me().address.host
        self._is_local = connection.stream.peer.host == connection.address.host == own_host

        # Keepalives.
        self._keepalive_offset: int | None = None
        """The offset of the outstanding keepalive, or None if there is none."""
        self._is_urgent = False
        """Whether a lease or an election depends on the outstanding keepalive."""
        self._opened_at = self._clock.now()
        self._keepalive_at = self._opened_at
        """When we began to wait for the latest keepalive's acknowledgment."""
        self._round_trip = 0.0
        """Seconds that the last measured keepalive took to be acknowledged."""
        self._sustained_round_trip = 0.0
        """The shorter of the last two round trips, which a single pause doesn't affect."""

        # Dialing a replacement. The attempts are counted anew for each keepalive.
        self._attempts = 0
        self._attempted_at = -inf
        """When the last attempt ended. If there was none, that counts as infinitely long ago."""
        self._dial_at: float | None = None
        """When the next dial is due, or None if none is scheduled."""
        self._cancel_timer: Callable[[], None] = do_nothing
        self._is_dialing = False
        self._is_requesting = False
        """Whether our own `ResumeRequest` is outstanding."""

        # Accepting a replacement, and switching to it.
        self._accepted_replacements: dict[int, HandshakeConnection] = {}
        """The replacements that we have accepted, by generation, until the peer commits to one."""
        self._generation = 0
        """How many times the connection has been replaced."""
        self._previous_stalls: set[tuple[str, int]] = set()
        """The direction and offset of each stall that led to the last replacement we accepted."""
        self._switched_at = -inf
        """When the connection was last replaced, with the same convention as `_attempted_at`."""

        watchdogs.all.add(self)

    def stop(self) -> None:
        """Stop watching, because the connection is closed or being closed."""
        self._watchdogs.all.discard(self)
        self._keepalive_offset = None
        self._cancel_dial()

    @property
    def _leads_to_sibling(self) -> bool:
        return self._is_local and self._watchdogs.has_siblings

    # Keepalives.

    def is_waiting(self) -> bool:
        """Return whether a keepalive is outstanding, after taking note of any acknowledgment."""
        if (
            self._keepalive_offset is not None
            and self._replay.acknowledged > self._keepalive_offset
        ):
            if self._switched_at < self._keepalive_at:  # Otherwise, it includes the outage.
                sample = self._replay.acknowledged_at - self._keepalive_at
                self._sustained_round_trip = min(sample, self._round_trip)
                self._round_trip = sample
            self._keepalive_offset = None
            self._cancel_dial()
        return self._keepalive_offset is not None

    def check_alive(self, *, urgent: bool = False) -> None:
        """Request an acknowledgment, and dial a replacement if it doesn't arrive in time.

        Args:
            urgent: Whether a lease or an election depends on the connection.
        """
        if urgent and self._leads_to_sibling:
            return  # The sibling can only be busy, and a handshake would make it busier.
        self._is_urgent = urgent or (self._is_urgent and self.is_waiting())
        timeouts = self._links.timeouts
        base_wait = timeouts.urgent_keepalive if urgent else timeouts.routine_keepalive
        # Allow two round trips, but cap that, because the last one may have included a pause. Only
        # a consistently slow peer gets longer, through `_patience`.
        two_round_trips = min(2 * self._round_trip, 4 * base_wait)
        wait = max(base_wait, two_round_trips, self._patience())

        if self.is_waiting():
            # One keepalive at a time is enough, but this call may bring the dial forward. It keeps
            # its distance from the last attempt, or every frame could trigger a handshake.
            earliest_retry = self._attempted_at + max(8 * base_wait, wait)
            dial_at = max(self._keepalive_at + wait, earliest_retry)
            is_sooner = self._dial_at is None or dial_at < self._dial_at
            if is_sooner and not self._is_dialing:
                self._schedule_dial(dial_at)
        elif self in self._watchdogs.all:  # Otherwise, `stop` has been called.
            self._send_keepalive(wait)

    def _send_keepalive(self, wait: float) -> None:
        """Send a keepalive, and schedule a dial unless it is acknowledged within `wait` seconds."""
        # An acknowledgment beyond this offset proves that the keepalive has arrived.
        self._keepalive_offset = self._replay.sent
        self._keepalive_at = self._clock.now()
        self._attempts = 0
        self._attempted_at = -inf
        self.has_written = False
        self._schedule_dial(self._keepalive_at + wait)
        self.connection.send_keepalive()

    def _patience(self) -> float:
        """Return the shortest wait before a dial, which only matters if the peer is slow."""
        if self._leads_to_sibling:
            return KEEPALIVE_WAIT
        # A lack of CPU time explains the silence, and a handshake would add to it. But one brief
        # pause makes a node `short`, which is too little evidence to risk a lease on.
        supplies = self._watchdogs.cpu_supplies(self.connection.node_id)
        can_wait = not self._is_urgent or (
            "starved" in supplies and self._watchdogs.shortest_lease() >= 3 * KEEPALIVE_WAIT
        )
        if any(supplies) and can_wait:
            return KEEPALIVE_WAIT
        return min(4 * self._sustained_round_trip, KEEPALIVE_WAIT)

    def check(self, now: float, *, was_paused: bool) -> None:
        """Check a connection that was used or has been idle, and give up an unreachable host."""
        if not self.is_waiting():
            is_idle = now >= self._replay.acknowledged_at + self._idle_after
            if is_idle or (self.has_written and not self._leads_to_sibling):
                self.check_alive()
        elif was_paused:
            self._keepalive_at = now  # Our own pause must not count as the peer's silence.
        elif self._give_up_at() < now + 1.0:  # The next check would be too late.
            self._clock.call_at(self._give_up_at(), self._abort_if_unreachable)

    def _give_up_at(self) -> float:
        # The idle keepalive is sent up to a second late, because checks run on the full second.
        silent_since = max(
            self._replay.received_at + IDLE_BEFORE_KEEPALIVE, self._keepalive_at - 1.0
        )
        return silent_since + KEEPALIVE_WAIT

    def _abort_if_unreachable(self) -> None:
        is_due = self.is_waiting() and self._clock.now() >= self._give_up_at() - 0.001
        if is_due and self.connection.stream.is_stalled():
            self.connection.abort()

    # Dialing a replacement.

    def _schedule_dial(self, at: float) -> None:
        self._cancel_timer()
        self._dial_at = at
        self._cancel_timer = self._clock.call_at(at, self._start_dial)

    def _cancel_dial(self) -> None:
        self._cancel_timer()
        self._dial_at = None
        self._cancel_timer = do_nothing

    def _start_dial(self) -> None:
        nursery = self._watchdogs.nursery
        if self.is_waiting() and nursery is not None and not self._is_dialing:
            self._is_dialing = True
            nursery.start_soon(self._dial)

    async def _dial(self) -> None:
        """Make one attempt to replace the connection, and schedule another if it stays silent."""
        connection = self.connection
        # Prefer the node's current address to the one that it had when the connection was opened.
        address = self._links.address_of(connection.node_id) or connection.address
        deadline = self._clock.now() + self._watchdogs.dial_timeout
        # An error or the deadline may end the attempt at any step, so keep track of how far it got.
        step = "catch up"
        with suppress(*CONNECTION_ERRORS), self._clock.timeout_at(deadline), ExitStack() as cleanup:
            # The acknowledgment may have arrived, and merely be waiting for the reading thread.
            await connection.catch_up()
            if self.is_waiting():
                self._links.counters["links.replacements_dialed"] += 1
                step = "dial"
                new, hello = await dial_beside_link(
                    self._links, connection.node_id, address, cleanup
                )
                step = "request"
                await self._request(new, hello)

        self._is_dialing = False
        self._is_requesting = False

        # Even a replaced connection isn't trusted until the keepalive has been acknowledged on it.
        if self.is_waiting():
            if step == "dial":  # We can't even reach the peer on a new connection.
                connection.avoid()
            self._schedule_retry()

    def _schedule_retry(self) -> None:
        self._attempts += 1
        self._attempted_at = self._clock.now()
        backoff = Backoff(self._links.timeouts.urgent_keepalive, KEEPALIVE_WAIT)
        delay = max(backoff.delay(self._attempts), self._patience())
        self._schedule_dial(self._attempted_at + delay)

    async def _request(self, new: HandshakeConnection, hello: Hello) -> None:
        """Ask the peer whether to continue on a new connection, and act on its verdict."""
        if not self.is_waiting():  # The connection has recovered while we were dialing.
            return
        if self._accepted_replacements:  # The peer has offered a replacement of its own.
            return
        if hello.boot != self.connection.boot:  # The peer has restarted.
            self.connection.abort()
            return

        self._is_requesting = True
        request = ResumeRequest(
            id=self._replay.id,
            generation=self._generation,
            start=self._replay.start,
            sent=self._replay.sent,
            received=self._replay.received,
            is_receiving=self._is_receiving(),
        )
        await new.stream.send_all(link_frame(request))
        response = await new.message()
        if not isinstance(response, ResumeResponse):  # For example, the peer has sent `Bye`.
            return
        if request.generation != self._generation:
            return  # We have switched to the peer's replacement, so the verdict is out of date.

        match response.verdict:
            case "resume":
                # The peer only switches once it reads this; see `_await_commit`.
                new.stream.send_nowait(COMMIT)
                self._switch(new, response.received)
            case "stalled":
                self._abort_stalled()
            case "unknown":
                self._abort_if_forgotten()
            case "wait":
                pass  # We stay on the old connection, and `_dial` schedules another attempt.

    def _abort_if_forgotten(self) -> None:
        """Give up a connection that the peer doesn't know, unless it shows signs of life."""
        if self._accepted_replacements or self._is_receiving():
            return
        # The peer doesn't know a new link either until its `UseLink` has arrived.
        age = self._clock.now() - self._opened_at
        if self._replay.received or age > 2 * self._watchdogs.dial_timeout:
            self.connection.abort()

    # Accepting a replacement.

    async def accept(self, new: HandshakeConnection, request: ResumeRequest) -> bytes | None:
        """Take over a new connection, or return the frame that rejects it."""
        # Our byte counts mean nothing until the reading thread has had a turn. If it is blocked,
        # respond with `wait` before the dialer's own timeout expires.
        verdict: ResumeVerdict | None = "wait"
        with self._clock.timeout(self._watchdogs.dial_timeout / 2):
            await self.connection.catch_up()
            verdict = self._verdict(request)

        if verdict is None:  # The stream can never be resumed, so both ends must give it up.
            self.connection.abort()
            return link_frame(ResumeResponse("unknown", self._replay.received))

        response = link_frame(ResumeResponse(verdict, self._replay.received))
        nursery = self._watchdogs.nursery
        if verdict == "resume" and nursery is not None:
            self._take_over(nursery, new, response, request)
            return None
        if verdict == "stalled":
            self._abort_stalled()
        return response

    def _take_over(
        self,
        nursery: trio.Nursery,
        new: HandshakeConnection,
        response: bytes,
        request: ResumeRequest,
    ) -> None:
        """Move an accepted replacement to a task of its own, which outlives the handshake."""
        # A dialer makes one attempt at a time, so it has given up any earlier one.
        abandoned = self._accepted_replacements.get(request.generation)
        if abandoned is not None:
            abandoned.stream.abort()

        self._accepted_replacements[request.generation] = new
        new.is_handed_over = True
        nursery.start_soon(self._await_commit, new, response, request)

    def _verdict(self, request: ResumeRequest) -> ResumeVerdict | None:
        """Decide on a `ResumeRequest`, or return None if bytes have been lost irrecoverably."""
        # Both ends should have counted the same number of replacements, but the peer is ahead of us
        # if one was dropped before its `COMMIT` reached us.
        generations_ahead = request.generation - self._generation
        if not 0 <= generations_ahead < limits.REPLACED_STREAMS_MAX:
            # A switch that is under way may still bring the two counts together.
            is_switch_pending = self._is_requesting or bool(self._accepted_replacements)
            return "wait" if is_switch_pending else "unknown"

        # If both ends have asked, the request of the lower boot ID wins.
        if self._is_requesting and self._links.me().boot < self.connection.boot:
            return "wait"

        stalls = self._find_stalls(request)
        if not stalls:
            return "wait"  # The connection is merely slow.

        # The stream can't be resumed if one end has already discarded bytes that the other lacks.
        peer_received = self._peer_received(request)
        has_gap = request.start > self._replay.received or self._replay.start > peer_received
        if has_gap:
            return None

        if stalls & self._previous_stalls:
            # The last replacement is stuck at the same byte as the stream that it replaced, so
            # another one wouldn't help.
            has_had_time = self._clock.now() >= self._switched_at + KEEPALIVE_WAIT
            return "stalled" if has_had_time else "wait"
        return "resume"

    def _find_stalls(self, request: ResumeRequest) -> set[tuple[str, int]]:
        """Return the directions in which bytes are missing and none have arrived recently."""
        stalls = set()
        if self._replay.received < request.sent and not self._is_receiving():
            stalls.add(("in", self._replay.received))
        peer_received = self._peer_received(request)
        is_peer_receiving = request.is_receiving or peer_received > request.received
        if peer_received < self._replay.sent and not is_peer_receiving:
            stalls.add(("out", peer_received))
        return stalls

    def _peer_received(self, request: ResumeRequest) -> int:
        """Return how many of our bytes the dialer is known to have.

        If we were only paused, the old connection carries on while the request is on its way. An
        acknowledgment can then overtake the request, and makes us discard bytes that the request
        still reports as missing. They aren't lost, so the connection must not be given up.
        """
        return max(request.received, self._replay.acknowledged)

    async def _await_commit(
        self, new: HandshakeConnection, response: bytes, request: ResumeRequest
    ) -> None:
        """Send the verdict `resume`, and switch to the new connection once the dialer has.

        We can't switch any earlier, because the dialer may time out before it reads the verdict,
        and would then stay on the old connection.
        """
        # Note where the old stream is stuck, so that `_verdict` can tell if the new one sticks at
        # the same byte.
        stalls = self._find_stalls(request)
        should_switch = False
        try:
            is_committed = await self._respond_and_read_commit(new.stream, response)
            is_overtaken = request.generation < self._generation  # By a later replacement.
            should_switch = is_committed and not is_overtaken
        finally:
            # A newer attempt of the same generation may have taken our entry.
            if self._accepted_replacements.get(request.generation) is new:
                del self._accepted_replacements[request.generation]
            if not should_switch:
                new.stream.abort()

        if should_switch:
            self._skip_to_generation(request.generation)
            self._previous_stalls = stalls
            self._switch(new, request.received)

    async def _respond_and_read_commit(self, stream: ByteStream, response: bytes) -> bool:
        """Return whether the dialer answers our response with `COMMIT` in time."""
        answer = None
        deadline = self._clock.now() + 2 * KEEPALIVE_WAIT
        with suppress(*CONNECTION_ERRORS), self._clock.timeout_at(deadline):
            await stream.send_all(response)
            answer = await stream.receive_some(len(COMMIT))
        return answer == COMMIT

    def _skip_to_generation(self, generation: int) -> None:
        """Catch up with the dialer, and drop the earlier replacements that it has moved on from."""
        for skipped in range(self._generation, generation):
            dropped = self._accepted_replacements.pop(skipped, None)
            if dropped is not None:
                dropped.stream.abort()
        self._generation = generation

    # Shared by both ends.

    def _is_receiving(self) -> bool:
        # A congested link has long round trips, and also long gaps between its segments.
        timeouts = self._links.timeouts
        gap_max = max(timeouts.urgent_keepalive, min(self._round_trip, timeouts.routine_keepalive))
        return self._clock.now() < self._replay.received_at + gap_max

    def _switch(self, new: HandshakeConnection, peer_received: int) -> None:
        new.is_handed_over = True
        self._generation += 1
        self._switched_at = self._clock.now()
        self.connection.switch(new.stream, peer_received)
        self._links.counters["links.replaced"] += 1
        log_event(
            self._links.reports.observe,
            "info",
            "links.connection_replaced",
            node=self.connection.node_id,
            address=self.connection.address,
        )

    def _abort_stalled(self) -> None:
        self.connection.abort()
        self._links.counters["links.stalled"] += 1
        log_event(
            self._links.reports.observe,
            "warning",
            "links.connection_stalled",
            node=self.connection.node_id,
            address=self.connection.address,
            advice=(
                "handshakes with this node succeed but data doesn't get through, which usually "
                "means that the network drops large packets; lower the interface's MTU, clamp the "
                "TCP MSS, or allow ICMP 'fragmentation needed' and 'packet too big' messages"
            ),
        )
