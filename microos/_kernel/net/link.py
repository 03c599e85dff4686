"""An established connection to a peer (a link), with its reader, writer and liveness checks.

    send queue    ─┐                    ┌─▶ LinkKeepalive: send LinkAck · Bye: close
    LinkKeepalive, ├─▶ stream ──────────┤
    LinkAck       ─┘                    └─▶ every other frame ─▶ `on_frame`, `on_batch`

A node may have two connections to the same peer. `peer.py` decides which one is the active link,
and only that connection drains the send queue.

A link is never closed just because the peer is unresponsive: the peer may be suspended or holding
the GIL, and in-flight calls must survive such pauses. Its watchdog (`resumption.py`) finds out
whether the connection has been dropped instead, and if so, moves the link to a new stream.

Threads: node only.
"""

from collections.abc import Callable
from contextlib import suppress

import trio

from microos._base import limits
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._kernel.net.handshake import (
    Bye,
    HandshakeConnection,
    Hello,
    LinkAck,
    LinkKeepalive,
    UseLink,
    decode_link_message,
    link_frame,
)
from microos._kernel.net.network import ByteStream
from microos._kernel.net.resumption import LATE_TIMER, ConnectionWatchdog, ReplayBuffer, Watchdogs
from microos._kernel.net.send_queue import FrameQueue
from microos._kernel.net.wire import Channel
from microos.errors import RemoteProtocolError

SUSPECT_KEEPALIVE_WAIT = 1.0
"""Seconds to wait for any data after a keepalive on a link that is suspected to be broken."""

LINGER = 2.0
"""Seconds to keep reading from a link after it has been replaced."""

WRITE_MAX = limits.RPC_WINDOW + limits.RPC_FRAME_MAX
"""Frames are coalesced into writes of up to this many bytes. A larger frame is written alone.

A window of RPC frames overshoots by up to one frame, and should still need only one write.
"""

# Enum lookups are slow for the hot path.
_RAFT = Channel.RAFT
_SESSION = Channel.SESSION
_RPC = Channel.RPC
_STORE = Channel.STORE

OnFrame = Callable[[Channel, bytes], None]
OnBatch = Callable[[Channel, list[bytes]], None]


class PeerLink:
    """A connection to one peer process.

    Args:
        hello: The peer's `Hello`.
        use: The peer's `UseLink`, or None if this process dialed and has yet to send one.
    """

    def __init__(
        self,
        connection: HandshakeConnection,
        hello: Hello,
        use: UseLink | None,
        watchdogs: Watchdogs,
    ) -> None:
        links = watchdogs.links
        self.connection = connection
        self.stream = connection.stream
        self.node_id = hello.node_id
        self.boot = hello.boot
        self.address = hello.address
        self.inbound = use is not None
        self.dialer_boot = hello.boot if self.inbound else links.me().boot
        """The boot ID of the process that dialed, which decides between duplicate connections."""
        self.send_queue: FrameQueue | None = None
        """The queue of frames for the peer, or None if this isn't the active link."""

        self.received_bye = False
        self.sent_bye = False
        self.ended = False
        """Whether the reader has exited, at which point `finished` is set too."""
        self.finished = trio.Event()
        self.frames_in = 0

        # The dialer chooses the ID by which either end can resume the connection, and announces it
        # in its first frame.
        if use is None:
            connection_id = links.random.getrandbits(62)
            first_frame = link_frame(UseLink(id=connection_id))
        else:
            connection_id = use.id
            first_frame = b""
        self.replay = ReplayBuffer(
            connection_id,
            received=connection.bytes_past_handshake,
            now=links.clock.now(),
        )
        self.watchdog = ConnectionWatchdog(watchdogs, self)

        self._links = links
        self._clock = links.clock
        self._raft_silence_max = 1.5 * links.timeouts.urgent_keepalive
        """Seconds after which the response to a Raft heartbeat is overdue."""

        # The reader.
        self._scope = trio.CancelScope()
        """Cancelling this scope stops the reader, and thereby ends the link."""
        self._reading = trio.CancelScope()
        """The scope of the reads from the current stream, which `switch` cancels."""
        self._discards_input = False
        """Whether we have closed the link, and no longer deliver what the peer sends."""
        self._aborted = False
        self._acknowledged = ResettableEvent()
        """Set by the next acknowledgment, or when the reader exits. `round_trip` clears it."""

        # The writer.
        self._writing = trio.CancelScope()
        """The scope of the writes to the current stream, which `switch` cancels."""
        self._awake = ResettableEvent()
        """Set to wake the writer, which clears it each time it goes to sleep."""
        self._is_writer_idle = False
        """Whether the writer is waiting for data."""
        self._unsent = first_frame
        """Bytes to write before any new frames, such as the rest of an inline write."""
        self._must_flush = False
        """Whether the TLS stream holds ciphertext from an inline write that must be flushed."""
        self._control: type[LinkKeepalive | LinkAck] | None = None
        """The link message to send ahead of all other frames."""
        self._bye_reason = ""
        """The reason for the `Bye` to send, or an empty string unless we are closing the link."""

    @property
    def is_clean(self) -> bool:
        """Whether either side has sent `Bye`."""
        return self.received_bye or self.sent_bye

    # The reader and writer tasks.

    async def read(
        self, *, on_frame: OnFrame, on_batch: OnBatch, on_malformed: Callable[[], None]
    ) -> bool:
        """Deliver incoming frames until the connection closes.

        Args:
            on_frame: Called with each frame. Raising `RemoteProtocolError` closes the link.
            on_batch: Called with consecutive RPC frames or consecutive STORE frames, so that their
                responses can be batched too.
            on_malformed: Called once if the peer violates the protocol, before `Bye` is queued.

        Returns:
            True if the stream should be closed gracefully, or False if it should be reset.
        """
        with self._scope:
            while True:
                stream = self.stream
                is_broken = False
                try:
                    with trio.CancelScope() as self._reading:
                        await self._read_stream(stream, on_frame, on_batch)
                except trio.BrokenResourceError, trio.ClosedResourceError:
                    is_broken = True
                except RemoteProtocolError:
                    on_malformed()
                    self.close("protocol", discard=True)
                    # Keep reading, and discarding, until the peer closes or the link stops
                    # lingering. Closing with unread input would send a reset in place of `Bye`.
                    continue

                if stream is not self.stream:
                    # `switch` has replaced the stream, so it doesn't matter how the old one ended.
                    continue
                if is_broken:
                    return False
                return not self._aborted  # The peer has sent `Bye`, or closed the stream.

        # The scope was cancelled, either by `abort` or because the link has lingered long enough.
        return not self._aborted

    async def _read_stream(self, stream: ByteStream, on_frame: OnFrame, on_batch: OnBatch) -> None:
        """Deliver a stream's frames until `Bye` arrives, or the stream ends or is replaced."""
        replay = self.replay
        # The first frames may have arrived together with the end of the handshake.
        frames = self.connection.take_frames()
        while True:
            try:
                is_bye = self._deliver(frames, on_frame, on_batch)
            finally:
                # Even if a frame was malformed, those before it have yet to be processed.
                self._links.after_frames()
            if is_bye:
                return
            del frames  # They may be large, and the next read may take a long time.

            data = await stream.receive_some(self.connection.reader.read_size)
            if not data:
                return
            if stream is not self.stream:
                return  # The peer will replay this data on the stream that has replaced ours.
            replay.received_at = self._clock.now()

            if self._discards_input:
                frames = []
            else:
                # A replacement stream may start by repeating bytes that we already have.
                if replay.is_switching:
                    data = replay.skip_replayed(data)
                replay.received += len(data)
                # The peer keeps what it has sent until we acknowledge it.
                if replay.received >= replay.ack_due:
                    self._send_ack()
                frames = self.connection.reader.feed(data)

    def _deliver(
        self, frames: list[tuple[Channel, bytes]], on_frame: OnFrame, on_batch: OnBatch
    ) -> bool:
        """Deliver frames in order, and return whether `Bye` was among them.

        Consecutive RPC or STORE frames go to `on_batch` together. Link messages are handled here,
        and all other frames go to `on_frame` one at a time.
        """
        batch: list[bytes] = []
        batch_channel = _RPC  # This means nothing while the batch is empty.
        for channel, body in frames:
            # A batch ends where the channel changes, so that no frame overtakes another.
            if batch and channel is not batch_channel:
                self._deliver_batch(batch_channel, batch, on_batch)
                batch = []

            if channel is _RPC or channel is _STORE:
                batch_channel = channel
                batch.append(body)
            elif self._discards_input:  # We have closed the link, perhaps over an earlier frame.
                return False
            elif channel is Channel.LINK:
                self.frames_in += 1
                self._handle_link_message(body)
                if self.received_bye:
                    return True
            else:
                self.frames_in += 1
                on_frame(channel, body)

        if batch:
            self._deliver_batch(batch_channel, batch, on_batch)
        return False

    def _deliver_batch(self, channel: Channel, bodies: list[bytes], on_batch: OnBatch) -> None:
        if not self._discards_input:
            self.frames_in += len(bodies)
            on_batch(channel, bodies)

    def _handle_link_message(self, body: bytes) -> None:
        match decode_link_message(body):
            case (LinkKeepalive(received) | LinkAck(received)) as message:
                self.replay.acknowledge(received)
                self._acknowledged.set()
                self.watchdog.is_waiting()  # This cancels its timer.
                if isinstance(message, LinkKeepalive):
                    self._send_ack()
            case Bye():
                self.received_bye = True
            case other:
                raise RemoteProtocolError(
                    f"expected LinkKeepalive, LinkAck or Bye, got {type(other).__name__}"
                )

    async def write(self) -> None:
        """Write queued data until the link closes. Connection errors are reported by the reader.

        For performance, frames are queued without a lock or a channel. Frames that are queued
        during one write are coalesced into the next, without any added delay.
        """
        while not self.ended:
            stream = self.stream
            with (
                suppress(trio.BrokenResourceError, trio.ClosedResourceError),
                trio.CancelScope() as self._writing,
            ):
                await self._write(stream)
            # If the stream broke, wait until it is replaced or the reader ends the link.
            while stream is self.stream and not self.ended:
                self._awake.clear()
                await self._awake.wait()

    async def _write(self, stream: ByteStream) -> None:
        while not self.ended and stream is self.stream:
            data = b"" if self.sent_bye else b"".join(self._gather())
            if data:
                self.replay.record(data)  # Whatever is in `_unsent` needs no recording.
            elif not (self._unsent or self._must_flush):
                self._awake.clear()
                self._is_writer_idle = True
                try:
                    await self._awake.wait()
                finally:
                    self._is_writer_idle = False
                continue
            data = self._unsent + data
            self._unsent = b""
            self._must_flush = False
            await stream.send_all(data)

    def _gather(self) -> list[bytes]:
        """Return the data for the next write: link messages, then the send queue, then `Bye`."""
        send_queue = self.send_queue
        if (
            send_queue is not None
            and send_queue.on_drained is not None
            and not send_queue.bulk_bytes
        ):
            # Clear the callback first, because it may queue more frames and register itself again.
            refill = send_queue.on_drained
            send_queue.on_drained = None
            refill()
        frames = []
        if self._control is not None:
            frames.append(link_frame(self._control(self.replay.report())))
            self._control = None
        if self.send_queue:
            self.watchdog.has_written = True
            frames += self.send_queue.take(WRITE_MAX)
        if self._bye_reason and not self.send_queue:
            frames.append(link_frame(Bye(self._bye_reason)))
            self.sent_bye = True
        return frames

    def wake(self, channel: Channel | None = None) -> None:
        """Write the queued frames inline, or wake the writer if the socket is full or busy.

        Writing inline saves the two event loop iterations that the writer task would need.

        Args:
            channel: The channel of the frames. Leases and elections can't wait for the routine
                keepalive, so their frames may be accompanied by an urgent one.
        """
        is_raft_overdue = (
            channel is _RAFT
            and self._clock.now() > self.replay.received_at + self._raft_silence_max
        )
        if channel is _SESSION or is_raft_overdue:
            self.watchdog.check_alive(urgent=True)

        # Only the writer task invokes `on_drained`, so it can't be bypassed while one is pending.
        has_waiter = self.send_queue is not None and self.send_queue.on_drained is not None
        is_writer_asleep = self._is_writer_idle and not self._awake.is_set()
        if is_writer_asleep and self.stream.can_send_nowait and not has_waiter:
            self._write_inline()
            if not (self._unsent or self._must_flush or self.send_queue):
                return  # Nothing is left for the writer.
        self._awake.set()

    def _write_inline(self) -> None:
        """Write from the send queue without blocking, unless the writer has other data to send."""
        if (
            self.send_queue is None
            or self._unsent
            or self._control
            or self._bye_reason
            or self.ended
        ):
            return
        data = b"".join(self.send_queue.take(WRITE_MAX))
        # The frames have left the send queue, so keep them in case sending raises.
        self._unsent = data
        self.replay.record(data)
        self.watchdog.has_written = True
        sent = self.stream.send_nowait(data)
        self._unsent = data[sent:]
        self._must_flush = not self.stream.can_send_nowait

    def _send_ack(self) -> None:
        # A pending keepalive stays, because it acknowledges our input too.
        self._control = self._control or LinkAck
        self._awake.set()

    # Closing.

    async def round_trip(self) -> None:
        """Wait until the peer has read all that we have written, or until the link has ended.

        Whatever the peer wrote before its acknowledgment has been delivered by then.
        """
        keepalive_offset = self.replay.sent
        self.send_keepalive()
        while self.replay.acknowledged <= keepalive_offset and not self.ended:
            self._acknowledged.clear()
            await self._acknowledged.wait()

    def retire(self) -> None:
        """Stop draining the send queue, but keep reading for `LINGER` seconds."""
        self.send_queue = None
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
        self.send_queue = None
        self._scope.cancel()

    def finish(self) -> None:
        """Stop the watchdog and the writer task once the reader has exited."""
        self.ended = True
        self.finished.set()
        self._acknowledged.set()
        self.watchdog.stop()
        self.replay.close()
        self._awake.set()

    def abort_unless_responsive(self) -> None:
        """Reset this link unless it responds soon, because the peer may consider it closed."""
        asked_at = self._clock.now()
        received = self.replay.received

        def check() -> None:
            if self.ended or self.replay.received > received:
                return
            if self._clock.now() > asked_at + SUSPECT_KEEPALIVE_WAIT + LATE_TIMER:
                # Our own process was paused, so the response may be waiting unread. Ask again.
                self.abort_unless_responsive()
            else:
                self.abort()

        self.watchdog.check_alive()
        self._clock.call_at(asked_at + SUSPECT_KEEPALIVE_WAIT, check)

    # The rest of the `ResumableConnection` interface.

    def send_keepalive(self) -> None:
        self._control = LinkKeepalive
        self._awake.set()

    def switch(self, stream: ByteStream, peer_received: int) -> None:
        if self.ended:
            stream.abort()
            return
        # The old `_unsent` isn't lost, because the replay buffer has recorded it.
        self._unsent = self.replay.switch(self.stream, peer_received)
        self._must_flush = False
        self.stream = self.connection.stream = stream
        self._reading.cancel()
        self._writing.cancel()
        self._awake.set()

    async def catch_up(self) -> None:
        await trio.lowlevel.checkpoint()

    def avoid(self) -> None:
        """Do nothing, because there is no alternative to a link."""
