"""Serves one connection to the control socket.

One task reads from the connection, each request runs in its own task, and another task sends stream
heartbeats. Streams are reauthorized on every heartbeat, so a stream is terminated soon after its
account's access is revoked. An error on one connection doesn't affect the others. When the
connection closes, its requests are cancelled and any locks that they hold are released.
"""

from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

import trio

from microos._admin.control.frames import (
    CONNECTION_ID,
    HEARTBEAT_INTERVAL,
    MORE,
    ControlMessage,
    MessageAssembler,
    decode_arguments,
    encode_body,
    pack_message,
)
from microos._admin.operations import operations
from microos._admin.registry import AdminCaller, AdminOperation, Arguments
from microos._base import limits
from microos._base.encoding.jsonable import to_jsonable
from microos._base.security.authorizer import Authorizer
from microos._base.timing.clock import Clock
from microos._kernel.net import network
from microos._kernel.net.wire import Channel, FrameReader
from microos.errors import (
    MicroosError,
    OverloadedError,
    ProtocolError,
    RejectedError,
    RemoteProtocolError,
)
from microos.rpc.failure import error_to_frame
from microos.rpc.messages import CallFrame, CancelFrame, FailureFrame, ResponseFrame

if TYPE_CHECKING:
    from microos._node.node import Node

REQUESTS_MAX = 32
"""The maximum number of concurrent requests per connection. Further requests are rejected."""

IDLE_TIMEOUT = 60.0
"""Seconds after which an idle connection with no running requests is closed."""

WRITE_TIMEOUT = 10.0
"""Seconds that a write may block before the connection is aborted."""


@dataclass
class _RunningRequest:
    operation: AdminOperation
    arguments: Arguments
    caller: AdminCaller
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    denial: MicroosError | None = None
    """The error to send to the client if the stream failed reauthorization."""

    def cancel(self) -> None:
        if self.caller.on_cancel is None:
            self.scope.cancel()
        else:
            self.caller.on_cancel.set()


class ControlConnection:
    """The server side of a control connection, after its preface has been read."""

    def __init__(
        self, stream: network.ByteStream, node: Node, clock: Clock, access: Authorizer
    ) -> None:
        self._stream = stream
        self._node = node
        self._clock = clock
        self._new_caller = partial(
            AdminCaller,
            node,
            clock,
            access,
            upload=bytearray(),
            is_owner=stream.peer == network.LOCAL,
        )
        self._running: dict[int, _RunningRequest] = {}
        self._writing = trio.Lock()

    async def reject(self, error: MicroosError) -> None:
        """Reject the connection with an error.

        The client's request is read before the socket is closed, because closing a socket with
        unread data causes a TCP reset.
        """
        with self._clock.timeout(WRITE_TIMEOUT):
            await self._stream.receive_some(limits.RPC_CHUNK)
            await self._send(error_to_frame(CONNECTION_ID, error, None))

    async def run(self) -> None:
        """Serve requests until the connection closes, then cancel any that are still running."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_streams)
            try:
                await self._read_requests(nursery)
            except ProtocolError as error:
                await self._send(error_to_frame(CONNECTION_ID, error, None))
            # Cancelling the requests is what releases the locks that they hold.
            nursery.cancel_scope.cancel()

    async def _read_requests(self, nursery: trio.Nursery) -> None:
        reader = FrameReader()
        assembler = MessageAssembler()
        while data := await self._receive():
            for channel, frame in reader.feed(data):
                if channel is not Channel.CONTROL:
                    continue
                for message in assembler.feed(frame):
                    await self._dispatch(message, nursery)

    async def _receive(self) -> bytes:
        """Receive more data, or return `b""` if the connection was closed or has timed out."""
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while True:
                with self._clock.timeout(IDLE_TIMEOUT):
                    return await self._stream.receive_some(limits.RPC_CHUNK)
                # The timeout expired, but a client that is waiting for a request isn't idle.
                if not self._running:
                    break
        return b""

    async def _dispatch(self, message: ControlMessage, nursery: trio.Nursery) -> None:
        match message:
            case CancelFrame(id):
                if id in self._running:
                    self._running[id].cancel()
            case CallFrame(id):
                async with self._writing:
                    pass  # Apply backpressure: don't accept new requests while a write is blocked.
                try:
                    self._running[id] = self._admit(message)
                except MicroosError as error:
                    await self._send(error_to_frame(id, error, None))
                else:
                    nursery.start_soon(self._serve, id, self._running[id])
            case _:
                raise RemoteProtocolError(f"expected a request, got {type(message).__name__}")

    def _admit(self, call: CallFrame) -> _RunningRequest:
        """Prepare a call to be run, or raise the error with which to reject it."""
        if len(self._running) >= REQUESTS_MAX:
            raise OverloadedError(
                f"this connection has reached its limit of {REQUESTS_MAX} concurrent requests; "
                "wait for a request to complete"
            )
        if call.id in self._running:
            raise RejectedError(f"request ID {call.id} is already in use on this connection")
        operation = operations().get(call.endpoint)
        if operation is None:
            raise RejectedError(
                f"node {self._node.name!r} does not support the operation {call.endpoint!r} and "
                "may be running an older version than this CLI; supported operations: "
                f"{', '.join(sorted(operations()))}",
                reason="unknown_endpoint",
            )

        async def send_item(item: Any) -> None:
            body = _encode(operation, item)
            await self._send(ResponseFrame(call.id, load=None, size=0, body=body, metadata=MORE))

        timeout = max(call.budget_ms, 1) / 1000  # In seconds, and never zero.
        caller = self._new_caller(timeout=timeout, token=call.token, send=send_item)
        return _RunningRequest(operation, decode_arguments(call.body), caller)

    async def _serve(self, id: int, request: _RunningRequest) -> None:
        """Run one request and send its final response or error."""
        try:
            final_frame = await self._invoke(id, request)
            await self._send(final_frame)
        finally:
            # This must run even if the client is gone, or a node that has left would never exit.
            if request.caller.after_response is not None:
                request.caller.after_response()

    async def _invoke(self, id: int, request: _RunningRequest) -> FailureFrame | ResponseFrame:
        """Run a request's operation, and return the frame that ends the call."""
        operation = request.operation
        body = b""  # It stays empty for a stream, and for a request that is cancelled.
        failure: MicroosError | None = None
        try:
            with request.scope:
                result = await operation.invoke(request.caller, request.arguments)
                if not operation.is_stream:
                    body = _encode(operation, result)
        except MicroosError as error:
            failure = error
        finally:
            # Do this before the final frame is sent, so that no heartbeat can follow it.
            del self._running[id]
        # A stream that failed reauthorization was cancelled, so it would seem to end normally.
        failure = request.denial or failure
        if failure is not None:
            return error_to_frame(id, failure, None)
        return ResponseFrame(id, None, 0, body)

    async def _send(self, message: ControlMessage) -> None:
        """Send one message, and abort the connection if the client doesn't read it in time."""
        with (
            self._clock.timeout(WRITE_TIMEOUT) as scope,
            # The reader task encounters the same errors and closes the connection.
            suppress(trio.BrokenResourceError, trio.ClosedResourceError),
        ):
            async with self._writing:
                await self._stream.send_all(pack_message(message))
        if scope.cancelled_caught:
            self._stream.abort()

    async def _watch_streams(self) -> None:
        """Send a heartbeat for each long request, and end the streams that have lost access."""
        while True:
            await self._clock.sleep(HEARTBEAT_INTERVAL)
            streams = {id: each for id, each in self._running.items() if each.operation.is_stream}
            batched = [id for id, each in self._running.items() if each.operation.is_batched]
            for id in (*streams, *batched):
                if id in self._running:  # It may have ended while we sent the previous heartbeat.
                    await self._send(ResponseFrame(id, None, 0, b"", MORE))
            for stream in streams.values():
                try:
                    await stream.caller.authorize(stream.operation, stream.arguments)
                except MicroosError as error:  # This includes a token that can't be verified now.
                    stream.denial = error
                    stream.cancel()


def _encode(operation: AdminOperation, result: Any) -> bytes:
    try:
        return encode_body(result if operation.binary else to_jsonable(result), "response")
    except (TypeError, RecursionError) as error:
        raise RejectedError(f"{operation.name}: cannot send the result: {error}") from error
