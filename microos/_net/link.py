"""One connection in use as a link: writes queued frames, delivers received ones, detects silence.

    outbox ─┐                       ┌─▶ Probe: answer with Ack · Ack · Bye: end
    Probe,  ├─▶ stream ─────────────┤
    Ack     ┘                       └─▶ every other frame ─▶ `frame`

A node may have two connections to the same peer. `peer.py` decides which of them is the link and
writes the outbox.

Silence alone never ends a link, because a process that holds the GIL or is stopped is silent too,
and the calls in flight must survive that. After an unanswered probe the link is reset only if

- the peer's host no longer acknowledges data, so it is gone or unreachable; or
- the process has completed handshakes on new connections during two probes, so it is running and
  something in between, such as a proxy, swallows the data of this one.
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
    CHUNK,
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

SILENCE = 10.0
"""A link that received nothing for this long is probed [s]."""

PROBE_WAIT = 5.0
"""Seconds to wait for any data after a probe. A vanished host is thus detected within 15 s."""

SUSPECT_PROBE_WAIT = 1.0
"""The same, for a link that may be broken [s]."""

HANDSHAKES_MAX = 2
"""A silent link is broken once its peer has completed this many handshakes elsewhere. After a
single one, the peer may just have become busy."""

LATE = 1.0
"""A timer that fires this late [s] shows that this process was paused. Data that the peer sent
meanwhile is still unread."""

LINGER = 2.0
"""A replaced link is still read for this long [s]."""

WRITE_MAX = 256 * limits.KIB
"""Frames are joined into writes of up to this size [bytes]. A larger frame is written alone."""

CONTROL_FRAMES_MAX = 16
"""Probes and Acks queued on one link. Bounds the memory for a peer that sends probes but does
not read."""


class PeerLink:
    """A connection to one process.

    Args:
        hello: The Hello of the peer.
        inbound: Whether the peer dialled.
        our_boot: The boot id of this process.
        on_silent: Called after each unanswered probe that leaves the link open. It should dial the
            peer, and call `probe_now` if the handshake succeeds.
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
        self.dialler = hello.boot if inbound else our_boot
        self.outbox: FrameQueue | None = None
        """The peer's outbox while this connection is the link in use."""
        self.received_bye = False
        self.sent_bye = False
        self.ended = False
        self.frames_in = 0

        self._clock = clock
        self._last_received = clock.now()
        self._scope = trio.CancelScope()
        self._awake = trio.Event()
        self._idle = False
        """Whether the writer waits for data."""
        self._unsent = b""
        """The rest of an early write that the socket did not accept."""
        self._must_flush = False
        """Whether the stream has such a rest itself, because it has encrypted it."""
        self._control: deque[bytes] = deque()
        self._bye_reason = ""
        self._discards_input = False
        self._cut = False
        self._on_silent = on_silent
        self._handshakes = 0
        """Handshakes that the peer has completed on other connections during this silence."""
        self._probes = 0
        self._probe_deadline: float | None = None
        self._undo_timer: Callable[[], None] = do_nothing

    @property
    def is_clean(self) -> bool:
        """Whether one side has sent Bye."""
        return self.received_bye or self.sent_bye

    # The two tasks.

    async def read(
        self,
        frame: Callable[[Channel, bytes], None],
        calls: Callable[[list[bytes]], None],
        malformed: Callable[[], None],
    ) -> bool:
        """Deliver all frames until the connection ends.

        Args:
            frame: Receives each frame. A `RemoteProtocolError` from it ends the link.
            calls: Receives consecutive frames of calls together, so that their answers leave
                together.
            malformed: Called once if the peer violates the protocol, before Bye is queued.

        Returns:
            True to close the stream, False to reset it.
        """
        self._check_silence()
        try:
            with self._scope:
                await self._read(frame, calls, malformed)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            return False
        return not self._cut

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
                data = await self.stream.receive_some(CHUNK)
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
        """Deliver frames in order; return whether Bye was among them."""
        bodies: list[bytes] = []
        rpc = Channel.RPC  # Reading the member of an Enum takes longer than the rest of the loop.
        for channel, body in frames:
            if channel is rpc:
                bodies.append(body)
                continue
            if bodies:
                self._deliver_calls(bodies, calls)
                bodies = []
            if self._discards_input:  # The previous frame has ended this link.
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
        """Process a link message; return whether it was Bye."""
        match decode_link_message(body):
            case LinkProbe(number):
                self.send_control(link_frame(LinkAck(number)))
            case LinkAck():
                pass  # Any received data counts as the answer.
            case Bye():
                self.received_bye = True
            case other:
                raise RemoteProtocolError(
                    f"expected Probe, Ack or Bye on a link, found {type(other).__name__}"
                )
        return self.received_bye

    async def write(self) -> None:
        """Write queued data until the link ends. The reader finds out why it ended.

        For speed, frames pass through no lock and no channel. All frames that are queued meanwhile
        leave in one write, without added delay.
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
        """Return the data for the next write: link messages, then the outbox, then Bye."""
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
        """Write the queued frames at once, or let the writer do it if the socket is full or busy.

        The writer would need two turns of the event loop.
        """
        has_waiter = self.outbox is not None and self.outbox.on_drained is not None
        if self._idle and self.stream.sends_at_once and not (self._awake.is_set() or has_waiter):
            self._write_early()
            if not (self._unsent or self._must_flush or self.outbox):
                return
        self._awake.set()

    def _write_early(self) -> None:
        if self.outbox is None or self._unsent or self._control or self._bye_reason or self.ended:
            return
        data = self._unsent = b"".join(self.outbox.take(WRITE_MAX))
        self._unsent = data[self.stream.send_nowait(data) :]
        self._must_flush = not self.stream.sends_at_once

    def send_control(self, frame: bytes) -> None:
        """Queue a link message ahead of all other frames."""
        if len(self._control) < CONTROL_FRAMES_MAX:
            self._control.append(frame)
            self._awake.set()

    # Closing.

    def retire(self) -> None:
        """Stop writing the outbox; keep reading for `LINGER` seconds."""
        self.outbox = None
        self._clock.call_at(self._clock.now() + LINGER, self._scope.cancel)

    def close(self, reason: str, *, discard: bool) -> None:
        """Send Bye; keep reading until the peer closes or `LINGER` seconds have passed.

        Args:
            discard: Discard all further input.
        """
        self._discards_input |= discard
        self.send_bye(reason)
        self.retire()

    def send_bye(self, reason: str) -> None:
        """Send Bye after the queued frames. The peer then closes the connection."""
        self._bye_reason = self._bye_reason or reason
        self._awake.set()

    def cut(self) -> None:
        """Reset the connection now."""
        self._cut = self._discards_input = True
        self.outbox = None
        self._scope.cancel()

    def finish(self) -> None:
        """Stop the timer and the writer, after the reader has ended."""
        self.ended = True
        self._undo_timer()
        self._awake.set()

    # Liveness.

    def probe_now(self, *, has_spare: bool = False) -> None:
        """Probe now, with a short timeout. Called after a handshake on another connection.

        Args:
            has_spare: The peer uses that other connection, so it may have lost this one.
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
        """Probe a silent link, or reset it if it is known to be broken. Called by a timer."""
        if self.ended:
            return
        now = self._clock.now()
        if self._probe_deadline is None:
            if now < self._last_received + SILENCE:
                self._set_timer(self._last_received + SILENCE)
            else:
                self._probe(PROBE_WAIT)
        elif now > self._probe_deadline + LATE:
            self._probe(PROBE_WAIT)
        elif self._handshakes >= HANDSHAKES_MAX or self.stream.is_stalled():
            self.cut()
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
        self._undo_timer()
        self._undo_timer = self._clock.call_at(deadline, self._check_silence)
