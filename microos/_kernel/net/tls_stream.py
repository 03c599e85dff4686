"""Wraps any `ByteStream`, real or simulated, in TLS.

    start_tls(stream, session) ─▶ handshake ─▶ TlsStream

A `TlsSession` (`tls.py`) implements the protocol without I/O, and this module connects the session
to the underlying stream. As with every `ByteStream`, one task may read while another writes, which
is safe because a TLS 1.3 read never requires a write. The stream is unusable after a cancelled
`send_all`.

Threads: one at a time. The node's thread sets a stream up, and may then hand it to a data path.
"""

from typing import cast

import trio

from microos._base import limits
from microos._base.security.keyring import DecryptionError
from microos._base.timing.clock import Clock
from microos._kernel.net.diagnostics import TlsError
from microos._kernel.net.network import Buffer, ByteStream, PollableStream, TlsSession
from microos.errors import RemoteProtocolError

CHUNK = 64 * limits.KIB
"""Maximum bytes per write, and the default read size."""

CLOSE_TIMEOUT = 1.0
"""Seconds allowed for sending the close_notify alert."""


async def start_tls(
    stream: ByteStream, session: TlsSession, clock: Clock, received: bytes = b""
) -> TlsStream:
    """Perform the TLS handshake and return the encrypted stream.

    The caller is responsible for applying a timeout.

    Args:
        received: Bytes that have already been read from the stream.

    Raises:
        DecryptionError: If the peer doesn't speak TLS or isn't in this cluster. A TLS alert is sent
            to the peer first.
        trio.BrokenResourceError, trio.ClosedResourceError: If the underlying stream raises them.
    """
    session.feed(received)
    try:
        while not session.do_handshake():
            await _flush(stream, session)
            data = await stream.receive_some(CHUNK)
            if not data:
                raise trio.BrokenResourceError("the connection closed during the TLS handshake")
            session.feed(data)
    except DecryptionError:
        try:
            await _flush(stream, session)
        except trio.BrokenResourceError, trio.ClosedResourceError:
            pass  # The peer disconnected; raise the more informative `DecryptionError`.
        raise
    await _flush(stream, session)
    return TlsStream(stream, session, clock)


async def _flush(stream: ByteStream, session: TlsSession) -> None:
    """Send the session's pending output."""
    data = session.data_to_send()
    if data:
        await stream.send_all(data)


class _ClosedSession:
    """Replaces the session of a closed stream, which frees OpenSSL's buffers right away.

    The stream itself is part of a reference cycle, so it lasts until the next full collection.
    """

    peer = service = ""
    key = b""

    def feed(self, data: bytes) -> None:
        pass

    def data_to_send(self) -> bytes:
        return b""

    def do_handshake(self) -> bool:
        return True

    def read(self, size_max: int) -> bytes:
        return b""

    def write(self, data: Buffer) -> None:
        pass

    def end(self) -> None:
        pass


class TlsStream:
    """A connection encrypted with TLS."""

    def __init__(self, stream: ByteStream, session: TlsSession, clock: Clock) -> None:
        self.peer = stream.peer
        self.node_id = session.peer
        """The node ID in the peer's certificate, or "" for the CLI."""
        self.service = session.service
        """The service name in the peer's certificate."""
        self._stream = stream
        self._session = session
        self._clock = clock
        self.can_send_nowait = True
        self._unsent = b""
        """Ciphertext from `send_nowait` that the underlying stream didn't accept."""
        self._sending = False
        """Whether `send_all` is running, or was interrupted and may have left half a record."""
        self._received_end = False
        """Whether the peer has sent close_notify."""
        self._closed = False

    async def send_all(self, data: Buffer) -> None:
        self._require_open()
        self._sending = True
        await self._send_rest()
        with memoryview(data) as view:
            for start in range(0, len(view), CHUNK):
                try:
                    self._session.write(view[start : start + CHUNK])
                except RemoteProtocolError as error:
                    raise TlsError(str(error)) from error
                await _flush(self._stream, self._session)
                self._require_open()
        self._sending = False

    async def _send_rest(self) -> None:
        """Flush any ciphertext that `send_nowait` was unable to send."""
        if self._unsent:
            await self._stream.send_all(self._unsent)
        self._unsent = b""
        self.can_send_nowait = True

    def send_nowait(self, data: Buffer) -> int:
        # Encryption can't be undone, so plaintext counts as sent once it has been encrypted. To
        # bound the leftover ciphertext, no more is accepted until the socket has taken all of it.
        if self._unsent and not self._closed:
            sent = self._stream.send_nowait(self._unsent)
            self._unsent = self._unsent[sent:]
            self.can_send_nowait = not self._unsent
        if self._closed or self._unsent or not data:
            return 0
        part = data[:CHUNK]
        try:
            self._session.write(part)
        except RemoteProtocolError:
            return 0  # `send_all` will raise the error.
        ciphertext = self._session.data_to_send()
        sent = self._stream.send_nowait(ciphertext)
        self._unsent = ciphertext[sent:]
        self.can_send_nowait = not self._unsent
        return len(part)

    def receive_nowait(self, max_bytes: int) -> bytes | None:
        ciphertext = cast(PollableStream, self._stream).receive_nowait(max_bytes)
        if ciphertext:
            self._session.feed(ciphertext)
        parts = []
        try:
            while data := self._session.read(CHUNK):
                parts.append(data)
        except RemoteProtocolError:
            return b""
        if parts:
            return b"".join(parts)
        # The connection ends with either the socket's EOF or the peer's close_notify alert.
        has_ended = ciphertext == b"" or data == b""
        return b"" if has_ended else None

    def fileno(self) -> int:
        return cast(PollableStream, self._stream).fileno()

    async def receive_some(self, max_bytes: int) -> bytes:
        """Return up to `max_bytes` of decrypted data, or b"" after the peer's close_notify."""
        waited = False
        while True:
            self._require_open()
            try:
                data = self._session.read(max_bytes)
            except RemoteProtocolError as error:
                raise TlsError(str(error)) from error
            if data is not None:
                break

            # The session doesn't have a complete record yet.
            ciphertext = await self._stream.receive_some(max(max_bytes, CHUNK))
            waited = True
            if not ciphertext:
                # EOF without close_notify could be a truncation attack.
                raise trio.BrokenResourceError(
                    "the connection closed without a TLS close_notify alert"
                )
            self._session.feed(ciphertext)

        if not waited:  # Let other tasks run even if data is always available.
            await trio.lowlevel.checkpoint()
        self._received_end = not data
        return data

    async def aclose(self) -> None:
        if self._closed:
            await trio.lowlevel.checkpoint()
            return
        self._closed = True
        # Skip close_notify if it would interleave with an in-progress send, or if the peer has
        # stopped reading.
        if not (self._sending or self._received_end):
            self._session.end()
            with self._clock.timeout(CLOSE_TIMEOUT):
                try:
                    await self._send_rest()
                    await _flush(self._stream, self._session)
                except trio.BrokenResourceError, trio.ClosedResourceError:
                    pass
        self._session = _ClosedSession()
        await self._stream.aclose()

    def channel_binding(self) -> str:
        return self._stream.channel_binding()

    def is_stalled(self) -> bool:
        """Threads: any."""
        return self._stream.is_stalled()

    def close(self) -> None:
        self._closed = True
        self._session = _ClosedSession()
        self._stream.close()

    def abort(self) -> None:
        self._closed = True
        self._session = _ClosedSession()
        self._stream.abort()

    def _require_open(self) -> None:
        if self._closed:
            raise trio.ClosedResourceError("the stream was closed")
