"""Passes other clusters' requests to `Exports`, from a POST or from a WebSocket.

This needs no web framework, so that the simulator can run it. `http/_peering.py` adapts it to ASGI.
An open socket grants nothing: `Exports` checks the credential and the export for every request.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from http import HTTPStatus

import trio

from microos._base import limits
from microos._base.concurrency.task_pool import TaskPool
from microos._base.encoding.codec import encode
from microos._base.ordered_set import OrderedSet
from microos._base.security.scopes import EXPORT_SERVICE
from microos._kernel.kernel import Kernel
from microos._peering.exports import Exports, rejection
from microos._peering.messages import (
    PART_MAX,
    SILENCE_MAX,
    SOCKET,
    BodyPart,
    CancelRequest,
    GoAway,
)
from microos._peering.multiplexer import Multiplexer
from microos.errors import (
    OverloadedError,
    RejectedError,
    RemoteProtocolError,
    UnauthorizedError,
    UnavailableError,
    UncertainError,
)
from microos.rpc.failure import error_to_frame

CHECK_INTERVAL = 1.0

GO_AWAY_GRACE = 2.0
"""Seconds after `GoAway` in which we still take the calls that were on their way."""

_STOPPING = rejection(UnavailableError("this node is stopping"))


class PeeringServer:
    """The sockets that other clusters have open to this node. Use it only in the node's thread."""

    def __init__(self, kernel: Kernel, exports: Exports) -> None:
        self._kernel = kernel
        self._exports = exports
        self._sockets: dict[str, OrderedSet[_ServedSocket]] = {}
        """The open sockets of each account."""
        self._socket_closed = trio.lowlevel.ParkingLot()
        kernel.shutdown.on_drained(self._drain)

    async def respond(self, action: str, authorization: str, body: bytes) -> tuple[int, bytes]:
        """Return the status and the body of the response to a POST.

        The action `SOCKET` only returns the name of the caller's account, if it may connect.
        """
        if action == "call":  # A POST only reads, so a stopping node needn't wait for it.
            return rejection(RejectedError("calls are only taken over a WebSocket"))
        if action == SOCKET and self._is_stopping:
            return _STOPPING
        return await self._exports.respond(action, authorization, body)

    @property
    def _is_stopping(self) -> bool:
        return self._kernel.shutdown.leases.closed.is_reached

    async def serve(
        self,
        authorization: str,
        receive: Callable[[], Awaitable[bytes]],
        send: Callable[[bytes], Awaitable[None]],
        should_end: trio.Event,
    ) -> None:
        """Serve a WebSocket until it should be closed. Its unfinished calls are then cancelled.

        Args:
            receive, send: Transfer one message, or raise `trio.BrokenResourceError`.
            should_end: Setting this makes the importer finish its calls here, and then leave.
        """
        peer = self._exports.identify(authorization)
        if peer is None:  # The account was deleted during the handshake.
            return
        if self._is_stopping:
            should_end.set()
        siblings = self._sockets.setdefault(peer.name, OrderedSet())
        socket = _ServedSocket(self._kernel, self._exports, authorization, siblings, should_end)
        siblings.add(socket)
        try:
            await socket.run(receive, send)
        finally:
            siblings.remove(socket)
            if not siblings:
                del self._sockets[peer.name]
            self._socket_closed.unpark_all()

    async def _drain(self, deadline: float) -> None:
        """Send the importers away, and wait for their calls, which need this node's router."""
        for siblings in self._sockets.values():
            for socket in siblings:
                socket.should_end.set()
        with self._kernel.runtime.clock.timeout_at(deadline):
            while self._sockets:
                await self._socket_closed.park()


class _ServedSocket:
    """The provider's end of one WebSocket.

    Args:
        siblings: All sockets of the same account, including this one. They share its limits.
    """

    def __init__(
        self,
        kernel: Kernel,
        exports: Exports,
        authorization: str,
        siblings: OrderedSet[_ServedSocket],
        should_end: trio.Event,
    ) -> None:
        self._telemetry = kernel.telemetry
        self._clock = kernel.runtime.clock
        self._exports = exports
        self._authorization = authorization
        self._siblings = siblings
        self.should_end = should_end
        self._refuses_at = float("inf")

        self._multiplexer = Multiplexer()
        self._sizes: dict[int, int] = {}
        """The size of each request that is arriving or running."""
        self._request_bytes = 0
        self._running: dict[int, trio.CancelScope | None] = {}
        """The complete requests, each with its worker's scope once it has started."""
        self._cancelled_early: set[int] = set()
        self._has_room = trio.lowlevel.ParkingLot()
        self._heard_at = self._clock.now()
        self._moved_at = self._clock.now()
        """When we last sent a message, or had no response to send."""

    async def run(
        self, receive: Callable[[], Awaitable[bytes]], send: Callable[[bytes], Awaitable[None]]
    ) -> None:
        async def send_message(message: bytes) -> None:
            await send(message)
            self._moved_at = self._clock.now()
            self._has_room.unpark()

        async def end_after(task: Callable[..., Awaitable[None]], *arguments: object) -> None:
            with suppress(trio.BrokenResourceError, RemoteProtocolError):
                await task(*arguments)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            workers = TaskPool(nursery, self._report_bug)
            nursery.start_soon(end_after, self._read, receive, workers)
            nursery.start_soon(end_after, self._multiplexer.write, send_message)
            nursery.start_soon(end_after, self._watch)
            await self.should_end.wait()
            self._multiplexer.signal(GoAway())
            self._refuses_at = self._clock.now() + GO_AWAY_GRACE

    async def _watch(self) -> None:
        """Return once the importer is gone, has stopped reading, or has outstayed its welcome."""
        ran_at = self._clock.now()
        while True:
            await self._clock.sleep(CHECK_INTERVAL)
            now = self._clock.now()
            if self._exports.identify(self._authorization) is None:
                self.should_end.set()  # Without a credential, nobody may hold a socket.
            if not self._multiplexer.unsent_count:
                if now >= self._refuses_at and not self._sizes:
                    return
                self._moved_at = now
            if now >= min(self._heard_at, self._moved_at) + SILENCE_MAX:
                return
            # After `GoAway`, a large request may still be arriving, or a response leaving. They
            # only get so long, or an importer that never finishes one could stay forever.
            if self._running:
                ran_at = now
            if now >= max(self._refuses_at, ran_at) + SILENCE_MAX:
                return

    async def _read(self, receive: Callable[[], Awaitable[bytes]], workers: TaskPool) -> None:
        multiplexer = self._multiplexer
        while True:
            message = await receive()
            self._heard_at = self._clock.now()
            for frame in multiplexer.read(message):
                # Even a rejection takes memory until it is read. An importer has far fewer calls in
                # flight than this, so only one that doesn't read its responses ever waits here.
                while len(self._sizes) + multiplexer.unsent_count > 2 * limits.PEERING_REQUESTS_MAX:
                    await self._has_room.park()
                if isinstance(frame, BodyPart):
                    self._receive_part(frame, workers)
                elif isinstance(frame, CancelRequest):
                    self._cancel(frame.id)
            await trio.lowlevel.checkpoint()  # `receive` needn't yield if a message is waiting.

    def _receive_part(self, part: BodyPart, workers: TaskPool) -> None:
        id = part.id
        if part.offset == 0:
            if id in self._sizes or self._multiplexer.is_unsent(id):
                raise RemoteProtocolError("a request's ID is still in use")
            if response := self._rejection_of(part):
                self._multiplexer.put(id, *response)
                return
            self._sizes[id] = part.size
            self._request_bytes += part.size
        elif id not in self._sizes:  # This is the rest of a request that we have refused.
            return
        if id in self._running or part.size != self._sizes[id]:
            raise RemoteProtocolError("a request has grown")
        if (body := self._multiplexer.assemble(part)) is not None:
            self._running[id] = None
            workers.start(self._serve, id, str(part.subject), body)

    def _rejection_of(self, first: BodyPart) -> tuple[int, bytes] | None:
        """Return the response to a request that we won't even receive, or None."""
        if self._clock.now() >= self._refuses_at:
            return _STOPPING
        # Polls must get through, or large calls would take the peering down.
        is_large = first.size > PART_MAX
        if is_large:
            # Only a call can be this large, and its service is named in the unread body.
            peer = self._exports.identify(self._authorization)
            if peer and not any(scope.startswith(EXPORT_SERVICE) for scope in peer.scopes):
                return rejection(UnauthorizedError("no service is exported to this credential"))
            held = sum([each._request_bytes for each in self._siblings])
            if held + first.size > limits.PEERING_BYTES_MAX:
                message = "this credential has too many large requests in progress"
                return rejection(OverloadedError(message))
        if first.subject != "catalog":
            unsent = sum([each._multiplexer.unsent_bytes for each in self._siblings])
            if unsent > limits.PEERING_BYTES_MAX:
                return rejection(OverloadedError("this credential has too many unread responses"))
        return None

    def _cancel(self, id: int) -> None:
        self._multiplexer.forget(id)
        if id not in self._running:
            self._request_bytes -= self._sizes.pop(id, 0)
        elif (scope := self._running[id]) is not None:
            scope.cancel()
        else:  # The cancellation was in the same message as its request.
            self._cancelled_early.add(id)

    async def _serve(self, scope: trio.CancelScope, id: int, action: str, body: bytes) -> None:
        self._running[id] = scope
        try:
            if id in self._cancelled_early:
                return
            status, response = await self._exports.respond(action, self._authorization, body)
        except Exception as error:  # A bug mustn't fail the socket's other calls too.
            self._report_bug(error)
            failure = UncertainError("the other cluster's node had an internal error")
            status, response = HTTPStatus.OK, encode(error_to_frame(1, failure, None))
        finally:
            del self._running[id]
            self._cancelled_early.discard(id)
            self._request_bytes -= self._sizes.pop(id)
            self._has_room.unpark()
        if not scope.cancel_called:
            self._multiplexer.put(id, int(status), response)

    def _report_bug(self, error: Exception) -> None:
        self._telemetry.internal_error("peering", error)
