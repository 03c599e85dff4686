"""Callback-driven I/O on a `ByteStream`, so that a data connection can run in any event loop.

Threads: one at a time, like the data connection that owns the transport.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol, cast

import trio

from microos._kernel.execution.scheduler import TrioScheduler
from microos._kernel.net.network import Buffer, ByteStream, PollableStream


class TransportListener(Protocol):
    """Receives the events of a transport. None of these methods may raise."""

    @property
    def read_size(self) -> int: ...
    def data_received(self, data: bytes) -> None: ...
    def drained(self) -> None: ...
    def connection_lost(self) -> None: ...


class Selector(Protocol):
    """The part of an event loop that watches file descriptors."""

    def watch(
        self,
        descriptor: int,
        on_readable: Callable[[], object] | None,
        on_writable: Callable[[], None] | None,
    ) -> None:
        """Replace the callbacks of a file descriptor."""


class StreamTransport:
    """Writes without blocking, and buffers whatever the socket doesn't accept."""

    def __init__(self, stream: ByteStream, listener: TransportListener) -> None:
        self._stream = stream
        self._listener = listener
        self._unsent: deque[Buffer] = deque()
        self.is_backlogged = False
        """Whether data is waiting for the socket. `drained` is called once it has been written."""

    @property
    def backlog(self) -> int:
        """The number of buffered bytes. Threads: any."""
        return sum(map(len, self._unsent))

    def write(self, data: Buffer) -> None:
        if self.is_backlogged:
            self._unsent.append(data)
        elif not self._send(data):
            self.is_backlogged = True
            self._wait_writable()

    def _send(self, data: Buffer) -> bool:
        """Send as much as possible, put the rest back, and return whether everything was sent."""
        stream = self._stream
        while (sent := stream.send_nowait(data)) < len(data):
            data = memoryview(data)[sent:]
            if not sent:
                self._unsent.appendleft(data)
                return False
        return stream.can_send_nowait

    def _wait_writable(self) -> None:
        raise NotImplementedError

    def poll(self) -> bool:
        """Deliver some of the data that has already arrived, and return whether there was any."""
        return False

    def detach(self) -> None:
        """Stop all I/O and callbacks, but leave the stream open."""
        raise NotImplementedError

    def close(self) -> None:
        self.detach()
        self._stream.close()


class TrioTransport(StreamTransport):
    """Reads and writes in trio tasks."""

    def __init__(
        self, stream: ByteStream, listener: TransportListener, scheduler: TrioScheduler
    ) -> None:
        super().__init__(stream, listener)
        self._scope = trio.CancelScope()
        self._nursery: trio.Nursery | None = None
        assert scheduler.nursery is not None
        scheduler.nursery.start_soon(self._read)

    async def _read(self) -> None:
        try:
            await self._read_until_closed()
        finally:
            self._nursery = None  # The listener may still write, and the nursery would raise.

    async def _read_until_closed(self) -> None:
        with self._scope:
            async with trio.open_nursery() as self._nursery:
                if self.is_backlogged:  # `write` was called before this task had a nursery.
                    self._wait_writable()
                with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                    while data := await self._stream.receive_some(self._listener.read_size):
                        if self._scope.cancel_called:
                            break
                        self._listener.data_received(data)
                if not self._scope.cancel_called:
                    self._listener.connection_lost()

    def _wait_writable(self) -> None:
        if self._nursery is not None:
            self._nursery.start_soon(self._write)

    async def _write(self) -> None:
        # If the connection is broken, the reader reports it.
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            await self._stream.send_all(b"")  # Flush the TLS layer.
            while self._unsent:
                await self._stream.send_all(self._unsent.popleft())
            self.is_backlogged = False
            self._listener.drained()

    def detach(self) -> None:
        self._scope.cancel()
        self._nursery = None


class SelectorTransport(StreamTransport):
    """Reads and writes when a selector reports that the socket is ready."""

    def __init__(self, stream: ByteStream, listener: TransportListener, selector: Selector) -> None:
        super().__init__(stream, listener)
        self._socket = cast(PollableStream, stream)
        self._descriptor = self._socket.fileno()
        self._selector = selector
        selector.watch(self._descriptor, self.poll, None)

    def poll(self) -> bool:
        data = self._socket.receive_nowait(self._listener.read_size)
        if data:
            self._listener.data_received(data)
        elif data is not None:
            self._listener.connection_lost()
        return bool(data)

    def _wait_writable(self) -> None:
        self._selector.watch(self._descriptor, self.poll, self._flush)

    def _flush(self) -> None:
        if not self._send(b""):  # Flush the TLS layer.
            return
        while self._unsent:
            if not self._send(self._unsent.popleft()):
                return
        self.is_backlogged = False
        self._selector.watch(self._descriptor, self.poll, None)
        self._listener.drained()

    def detach(self) -> None:
        self._selector.watch(self._descriptor, None, None)

    def close(self) -> None:
        self.detach()
        # Closing with unread input would send a TCP reset, which discards unsent responses.
        self._socket.receive_nowait(self._listener.read_size)
        self._stream.close()
