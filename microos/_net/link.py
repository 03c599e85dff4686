"""An established connection to a peer (a link), with its reader, writer and liveness checks.

    outbox    ─┐                    ┌─▶ LinkProbe: send LinkAck · Bye: close
    LinkProbe, ├─▶ stream ──────────┤
    LinkAck   ─┘                    └─▶ every other frame ─▶ `frame`

A node may have two connections to the same peer. `peer.py` decides which one is the active link,
and only that connection drains the outbox.

A link is never closed just because the peer is unresponsive: the peer may be suspended or holding
the GIL, and in-flight calls must survive such pauses. After an unacknowledged probe, the link is
reset only if

- the peer's host no longer acknowledges TCP data, meaning that the host is down or unreachable; or
- two probes have gone unacknowledged even though the peer completed a handshake on a new connection
  each time, which means that the peer is running but a middlebox, such as a proxy, is blackholing
  this connection.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import trio

from microos._base import limits
from microos._base.callbacks import do_nothing
from microos._base.clock import Clock
from microos._base.types import BootId
from microos._net.handshake import (
    Bye,
    HandshakeConnection,
    Hello,
    LinkAck,
    LinkProbe,
    decode_link_message,
    link_frame,
)
from microos._net.outbox import FrameQueue
from microos._net.wire import Channel
from microos.errors import RemoteProtocolError

IDLE_BEFORE_PROBE = 10.0
"""Seconds without incoming data after which a link is probed."""

PROBE_WAIT = 5.0
"""Seconds to wait for any data after a probe. An unreachable host is detected within 15 s."""

SUSPECT_PROBE_WAIT = 1.0
"""Seconds to wait for any data after probing a link that is already suspected to be broken."""

HANDSHAKES_MAX = 2
"""Number of successful handshakes with the same peer after which an unresponsive link is reset.

One handshake isn't enough evidence, because the peer may have become busy immediately afterward.
"""

LATE_TIMER = 1.0
"""Timer delay, in seconds, above which we assume that our own process was paused.

In that case, the peer's response may still be waiting unread in the socket.
"""

LINGER = 2.0
"""Seconds to keep reading from a link after it has been replaced."""

WRITE_MAX = limits.RPC_WINDOW + limits.RPC_FRAME_MAX
"""Frames are coalesced into writes of up to this many bytes. A larger frame is written alone.

A window of RPC frames overshoots by up to one frame, and should still need only one write.
"""

CONTROL_FRAMES_MAX = 16
"""Maximum probes and acks queued per link. Bounds memory use if a peer probes but never reads."""


class PeerLink:
    """A connection to one peer process.

    Args:
        hello: The peer's `Hello`.
        inbound: Whether the peer opened the connection.
        our_boot: This process's boot ID.
        on_silent: Called when a probe times out but the link isn't reset. The callback should dial
            the peer, and call `probe_now` if the handshake succeeds.
    """

    def __init__(
        self,
        connection: HandshakeConnection,
        hello: Hello,
        *,
        inbound: bool,
        our_boot: BootId,
        clock: Clock,
        on_silent: Callable[[PeerLink], None],
    ) -> None:
        self.connection = connection
        self.stream = connection.stream
        self.node_id = hello.node_id
        self.boot = hello.boot
        self.address = hello.address
        self.inbound = inbound
        self.dialer = hello.boot if inbound else our_boot
        self.outbox: FrameQueue | None = None
        """The queue of frames for the peer, or None if this isn't the active link."""
        self.received_bye = False
        self.sent_bye = False
        self.ended = False
        self.frames_in = 0

        self._clock = clock
        self._last_received = clock.now()
        self._scope = trio.CancelScope()
        self._awake = trio.Event()
        self._idle = False
        """Whether the writer is waiting for data."""
        self._unsent = b""
        """The part of an inline write that the socket didn't accept."""
        self._must_flush = False
        """Whether the TLS stream holds ciphertext from an inline write that must be flushed."""
        self._control: deque[bytes] = deque()
        self._bye_reason = ""
        self._discards_input = False
        self._aborted = False
        self._on_silent = on_silent
        self._handshakes = 0
        """Number of handshakes with the peer since this link became unresponsive."""
        self._probes = 0
        self._probe_deadline: float | None = None
        self._cancel_timer: Callable[[], None] = do_nothing

    @property
    def is_clean(self) -> bool:
        """Whether either side has sent `Bye`."""
        return self.received_bye or self.sent_bye

    # The reader and writer tasks.

    async def read(
        self,
        frame: Callable[[Channel, bytes], None],
        calls: Callable[[list[bytes]], None],
        malformed: Callable[[], None],
    ) -> bool:
        """Deliver incoming frames until the connection closes.

        Args:
            frame: Called with each frame. Raising `RemoteProtocolError` closes the link.
            calls: Called with each batch of consecutive RPC frames, so that their responses can be
                batched too.
            malformed: Called once if the peer violates the protocol, before `Bye` is queued.

        Returns:
            True if the stream should be closed gracefully, or False if it should be reset.
        """
        # If both sides dialed, `probe_now` may have started the timer before this task first ran.
        if self._probe_deadline is None:
            self._check_silence()
        try:
            with self._scope:
                await self._read(frame, calls, malformed)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            return False
        return not self._aborted

    async def _read(
        self,
        frame: Callable[[Channel, bytes], None],
        calls: Callable[[list[bytes]], None],
        malformed: Callable[[], None],
    ) -> None:
        frames = self.connection.take_frames()
        while True:
            try:
                if self._deliver(frames, frame, calls):
                    return
                data = await self.stream.receive_some(self.connection.reader.read_size)
                if not data:
                    return
                self._last_received = self._clock.now()
                self._probe_deadline = None
                frames = [] if self._discards_input else self.connection.reader.feed(data)
            except RemoteProtocolError:
                frames = []
                malformed()
                self.close("protocol", discard=True)

    def _deliver(
        self,
        frames: list[tuple[Channel, bytes]],
        frame: Callable[[Channel, bytes], None],
        calls: Callable[[list[bytes]], None],
    ) -> bool:
        """Deliver frames in order, and return whether `Bye` was among them."""
        bodies: list[bytes] = []
        rpc = Channel.RPC  # Hoisted, because the enum lookup would dominate the loop.
        for channel, body in frames:
            if channel is rpc:
                bodies.append(body)
                continue
            if bodies:
                self._deliver_calls(bodies, calls)
                bodies = []
            if self._discards_input:  # The previous frame closed this link.
                return False
            self.frames_in += 1
            if channel is not Channel.LINK:
                frame(channel, body)
            elif self._receive(body):
                return True
        if bodies:
            self._deliver_calls(bodies, calls)
        return False

    def _deliver_calls(self, bodies: list[bytes], calls: Callable[[list[bytes]], None]) -> None:
        if not self._discards_input:
            self.frames_in += len(bodies)
            calls(bodies)

    def _receive(self, body: bytes) -> bool:
        """Process a link message, and return whether it was `Bye`."""
        match decode_link_message(body):
            case LinkProbe(number):
                self.send_control(link_frame(LinkAck(number)))
            case LinkAck():
                pass  # Any incoming data already counts as a response to the liveness probe.
            case Bye():
                self.received_bye = True
            case other:
                raise RemoteProtocolError(
                    f"expected LinkProbe, LinkAck or Bye, got {type(other).__name__}"
                )
        return self.received_bye

    async def write(self) -> None:
        """Write queued data until the link closes. Connection errors are reported by the reader.

        For performance, frames are queued without a lock or a channel. Frames that are queued
        during one write are coalesced into the next, without any added delay.
        """
        try:
            while not self.ended and not self.sent_bye:
                frames = self._gather()
                if not (frames or self._unsent or self._must_flush):
                    self._awake = trio.Event()
                    self._idle = True
                    await self._awake.wait()
                    self._idle = False
                    continue
                data = self._unsent + b"".join(frames)
                self._unsent, self._must_flush = b"", False
                await self.stream.send_all(data)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            pass

    def _gather(self) -> list[bytes]:
        """Return the data for the next write: link messages, then the outbox, then `Bye`."""
        outbox = self.outbox
        if outbox is not None and outbox.on_drained is not None and not outbox.bulk_bytes:
            refill, outbox.on_drained = outbox.on_drained, None
            refill()
        frames = list(self._control)
        self._control.clear()
        if self.outbox is not None:
            frames += self.outbox.take(WRITE_MAX)
        if self._bye_reason and not self.outbox:
            frames.append(link_frame(Bye(self._bye_reason)))
            self.sent_bye = True
        return frames

    def wake(self) -> None:
        """Write the queued frames inline, or wake the writer if the socket is full or busy.

        Writing inline saves the two event loop iterations that the writer task would need.
        """
        has_waiter = self.outbox is not None and self.outbox.on_drained is not None
        if self._idle and self.stream.can_send_nowait and not (self._awake.is_set() or has_waiter):
            self._write_inline()
            if not (self._unsent or self._must_flush or self.outbox):
                return
        self._awake.set()

    def _write_inline(self) -> None:
        if self.outbox is None or self._unsent or self._control or self._bye_reason or self.ended:
            return
        data = self._unsent = b"".join(self.outbox.take(WRITE_MAX))
        self._unsent = data[self.stream.send_nowait(data) :]
        self._must_flush = not self.stream.can_send_nowait

    def send_control(self, frame: bytes) -> None:
        """Queue a link message ahead of all other frames."""
        if len(self._control) < CONTROL_FRAMES_MAX:
            self._control.append(frame)
            self._awake.set()

    # Closing.

    def retire(self) -> None:
        """Stop draining the outbox, but keep reading for `LINGER` seconds."""
        self.outbox = None
        self._clock.call_at(self._clock.now() + LINGER, self._scope.cancel)

    def close(self, reason: str, *, discard: bool) -> None:
        """Send `Bye`, and keep reading until the peer closes or `LINGER` seconds have passed.

        Args:
            discard: Whether to discard all further input.
        """
        self._discards_input |= discard
        self.send_bye(reason)
        self.retire()

    def send_bye(self, reason: str) -> None:
        """Send `Bye` after the queued frames, which makes the peer close the connection."""
        self._bye_reason = self._bye_reason or reason
        self._awake.set()

    def abort(self) -> None:
        """Reset the connection immediately."""
        self._aborted = self._discards_input = True
        self.outbox = None
        self._scope.cancel()

    def finish(self) -> None:
        """Stop the liveness timer and the writer task once the reader has exited."""
        self.ended = True
        self._cancel_timer()
        self._awake.set()

    # Liveness.

    def probe_now(self, *, has_spare: bool = False) -> None:
        """Probe this link with a short timeout, because the peer responded on another connection.

        Args:
            has_spare: Whether the peer is using the other connection, which suggests that the peer
                considers this link closed.
        """
        if (
            self._probe_deadline is None
            or self._probe_deadline > self._clock.now() + SUSPECT_PROBE_WAIT
        ):
            self._probe(SUSPECT_PROBE_WAIT)
            self._handshakes += 1
        if has_spare:
            self._handshakes = HANDSHAKES_MAX

    def _check_silence(self) -> None:
        """Timer callback that probes an idle link, or resets it if it is known to be broken."""
        if self.ended:
            return
        now = self._clock.now()
        if self._probe_deadline is None:
            if now < self._last_received + IDLE_BEFORE_PROBE:
                self._set_timer(self._last_received + IDLE_BEFORE_PROBE)
            else:
                self._probe(PROBE_WAIT)
        elif now > self._probe_deadline + LATE_TIMER:
            self._probe(PROBE_WAIT)
        elif self._handshakes >= HANDSHAKES_MAX or self.stream.is_stalled():
            self.abort()
        else:
            self._probe(PROBE_WAIT)
            self._on_silent(self)

    def _probe(self, wait: float) -> None:
        if self._probe_deadline is None:
            self._handshakes = 0
        self._probes += 1
        self.send_control(link_frame(LinkProbe(self._probes)))
        self._probe_deadline = self._clock.now() + wait
        self._set_timer(self._probe_deadline)

    def _set_timer(self, deadline: float) -> None:
        self._cancel_timer()
        self._cancel_timer = self._clock.call_at(deadline, self._check_silence)
