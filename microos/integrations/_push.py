"""Connections over which an ASGI application pushes data: WebSockets and server-sent events."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import anyio
import msgspec
from starlette import status
from starlette.types import Message, Send
from starlette.websockets import WebSocket, WebSocketDisconnect, WebSocketState

from microos._base.values import codec_of
from microos._hosting.servers import uvicorn
from microos._kernel.execution.current_node import hosting_node
from microos.event import MessageReader
from microos.integrations._leases import RequestLocks

_SHUTDOWN_POLL_INTERVAL = 0.25
"""Seconds between the checks of whether the server is shutting down, while streams are open."""


async def push_to_websocket(
    websocket: WebSocket,
    subscription: MessageReader[Any],
    on_receive: Callable[[Any], Awaitable[object]] | None = None,
) -> None:
    """Send a subscription's messages to a WebSocket, and return when the connection has closed.

    The connection is accepted once the subscription is in effect, unless you have already accepted
    it. Strings are sent as text, bytes as binary messages, and all other values as JSON. A client
    that falls so far behind that the subscription drops a message is disconnected with code 1013
    (try again later). Cancelling the call ends the subscription.

    Args:
        websocket: The connection, which nothing else may receive from during the call.
        subscription: The result of `node.subscribe`, which must not have been entered.
        on_receive: An async function that is called with the `str` or `bytes` of each message from
            the client, one at a time. By default, those messages are ignored.

    Raises:
        Exception: Whatever `on_receive` raises, and the errors of `Node.subscribe`.

    Example:
        >>> from fastapi import FastAPI, WebSocket
        >>> from microos.integrations.fastapi import push_to_websocket
        >>> app = FastAPI()
        >>> @app.websocket("/prices")
        ... async def prices(websocket: WebSocket) -> None:
        ...     await push_to_websocket(websocket, microos.current_node().subscribe("price.*"))
    """
    async with subscription as messages:
        if websocket.application_state is WebSocketState.CONNECTING:
            await websocket.accept()

        lone_error: Exception | None = None
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(_send_all, websocket, messages)
                # Only receiving reveals that an idle client has gone, or that the server stops.
                await _receive_all(websocket, on_receive)
                tasks.cancel_scope.cancel()
        except ExceptionGroup as group:
            if len(group.exceptions) > 1:
                raise
            # Unwrap it, because handlers, as for `WebSocketException`, don't look into groups.
            lone_error = group.exceptions[0]

        if lone_error is not None:
            raise lone_error  # Inside the `except` clause, the group would become its context.


async def _send_all(websocket: WebSocket, messages: MessageReader[Any]) -> None:
    with suppress(WebSocketDisconnect):
        async for message in messages:
            if websocket.application_state is not WebSocketState.CONNECTED:
                return  # `on_receive` has closed the connection.
            if messages.dropped:
                await websocket.close(status.WS_1013_TRY_AGAIN_LATER, "too far behind")
                return
            value = message.value
            if isinstance(value, bytes):
                await websocket.send_bytes(value)
            elif isinstance(value, str):
                await websocket.send_text(value)
            else:
                where = f"cannot push a message on {message.topic!r}"
                await websocket.send_text(codec_of(Any, where).render(value, where).decode())


async def _receive_all(
    websocket: WebSocket, on_receive: Callable[[Any], Awaitable[object]] | None
) -> None:
    with suppress(WebSocketDisconnect):  # `on_receive` may respond to a client that has gone.
        while True:
            received = await websocket.receive()
            if received["type"] == "websocket.disconnect":
                return
            if on_receive is not None:
                text = received.get("text")
                await on_receive(received["bytes"] if text is None else text)


class EventStreams:
    """Ends the streams of server-sent events when uvicorn shuts down.

    uvicorn waits for every response before it ends the lifespan, so a single open browser tab would
    keep the worker from stopping. Completing the response looks like a disconnect to the
    application, and makes the browser reconnect to another worker. Browsers use only GET for that.
    Other requests are left to finish, because nobody would resume them.
    """

    def __init__(self) -> None:
        self._streams: set[_EventStream] = set()
        self._watcher: asyncio.Task[None] | None = None

    def add(self, send: Send) -> _EventStream:
        """Take over a response that has just started."""
        stream = _EventStream(send)
        if uvicorn.is_serving():
            self._streams.add(stream)
            if self._watcher is None or self._watcher.done():
                self._watcher = asyncio.create_task(self._watch())
        return stream

    def discard(self, stream: _EventStream) -> None:
        self._streams.discard(stream)

    async def _watch(self) -> None:
        while self._streams:
            await asyncio.sleep(_SHUTDOWN_POLL_INTERVAL)
            if uvicorn.has_stopped_listening():
                for stream in self._streams:
                    stream.end()


class WatchedResponse(msgspec.Struct, eq=False):
    """Notes whether a response has started, and whether it is an event stream.

    It also keeps a successful response from starting if the request has lost a lock.
    """

    _send: Send
    _streams: EventStreams | None
    """What an event stream joins, or None if the request's method isn't GET."""
    _locks: RequestLocks
    has_started: bool = False
    stream: _EventStream | None = None

    def send(self, message: Message) -> Awaitable[None]:
        # This isn't a coroutine, because each one adds a percent to a trivial request.
        if not self.has_started and message["type"] == "http.response.start":
            if self._locks.leases and message["status"] < 400:
                return self._start_unless_lost(message)
            return self._start(message)
        return self._send(message)

    def _start(self, message: Message) -> Awaitable[None]:
        self.has_started = True
        if self._streams is not None:
            for name, value in message.get("headers", ()):
                if name == b"content-type" and value.startswith(b"text/event-stream"):
                    return self._start_stream(message, self._streams)
        return self._send(message)

    async def _start_unless_lost(self, message: Message) -> None:
        if (node := hosting_node.get()) is not None:
            await self._locks.confirm(node)
        await self._start(message)

    async def _start_stream(self, message: Message, streams: EventStreams) -> None:
        await self._send(message)
        self.stream = streams.add(self._send)
        self._send = self.stream.send


class _EventStream:
    """A response that either the application or `EventStreams` may complete."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._is_complete = False
        self._ending: asyncio.Future[None] | None = None

    async def send(self, message: Message) -> None:
        if self._ending is not None:
            return
        if message["type"] == "http.response.body" and not message.get("more_body"):
            self._is_complete = True
        await self._send(message)

    def end(self) -> None:
        """Complete the response in the background, because a slow client can block that."""
        if not self._is_complete:
            self._is_complete = True
            self._ending = asyncio.ensure_future(self._send({"type": "http.response.body"}))
