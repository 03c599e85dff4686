"""A WebSocket (RFC 6455) on one of the node's streams, so that the simulator can run it too.

Importing this module needs the `http` extra.
"""

import logging
from collections import deque
from collections.abc import Mapping
from contextlib import suppress

import trio
from websockets.client import ClientProtocol
from websockets.frames import CloseCode, Frame, Opcode
from websockets.http11 import Request, Response
from websockets.protocol import Protocol, State
from websockets.server import ServerProtocol
from websockets.uri import WebSocketURI

from microos._kernel.net.http_client import HttpResponse, HttpTarget
from microos._kernel.net.network import ByteStream
from microos._peering.messages import MESSAGE_MAX

PINGS_MAX = 64
"""Pongs leave with our next message, so a peer that only pings could otherwise fill our memory."""

# At the level DEBUG, the library would log the credential and the contents of calls.
_silent_logger = logging.Logger(__name__, logging.CRITICAL)


class WebSocket:
    """One end of a connection, for one reading and one writing task. Its owner closes the stream.

    Whenever the connection has ended, for whatever reason, a method raises `BrokenResourceError`.
    """

    def __init__(self, stream: ByteStream | trio.abc.Stream, protocol: Protocol) -> None:
        self._stream = stream
        self._protocol = protocol
        self._events: deque[Request | Response | Frame] = deque()
        self._pings = 0
        self._is_mid_frame = False

    @classmethod
    async def connect(
        cls, stream: ByteStream | trio.abc.Stream, target: HttpTarget, headers: Mapping[str, str]
    ) -> WebSocket | HttpResponse:
        """Return the open WebSocket, or the response with which the server has declined."""
        uri = WebSocketURI(target.is_tls, target.host, target.port, target.path, "")
        protocol = ClientProtocol(uri, max_size=MESSAGE_MAX, logger=_silent_logger)
        request = protocol.connect()
        request.headers.update(headers)
        protocol.send_request(request)
        websocket = cls(stream, protocol)
        await websocket._flush()

        response = await websocket._next_event()
        assert isinstance(response, Response)
        if protocol.handshake_exc is None:
            return websocket
        content_type = ",".join(response.headers.get_all("content-type"))
        body = bytes(response.body or b"")
        return HttpResponse(response.status_code, content_type.partition(";")[0], body)

    @classmethod
    async def accept(cls, stream: ByteStream, path: str, headers: Mapping[str, str]) -> WebSocket:
        """Complete the handshake whose request the caller has read, as the simulator's server."""
        protocol = ServerProtocol(max_size=MESSAGE_MAX, logger=_silent_logger)
        fields = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        protocol.receive_data(f"GET {path} HTTP/1.1\r\n{fields}\r\n".encode())
        (request,) = protocol.events_received()
        assert isinstance(request, Request)
        protocol.send_response(protocol.accept(request))
        websocket = cls(stream, protocol)
        await websocket._flush()
        return websocket

    async def send(self, message: bytes) -> None:
        if self._protocol.state is not State.OPEN:
            raise trio.BrokenResourceError
        self._protocol.send_binary(message)
        await self._flush()

    async def receive(self) -> bytes:
        message = bytearray()  # A proxy may split a message into fragments.
        while True:
            frame = await self._next_event()
            assert isinstance(frame, Frame)
            if frame.opcode is Opcode.PING:
                self._pings += 1
            if frame.opcode in (Opcode.CLOSE, Opcode.TEXT) or self._pings > PINGS_MAX:
                raise trio.BrokenResourceError
            if frame.opcode in (Opcode.BINARY, Opcode.CONT):
                message += frame.data
                if frame.fin:
                    return bytes(message)

    async def close(self) -> None:
        """Tell the peer that we are leaving, if that is still possible."""
        if self._is_mid_frame:  # The peer would take our next bytes for the end of a call.
            return
        with suppress(trio.BrokenResourceError):
            if self._protocol.state is State.OPEN:
                self._protocol.send_close(CloseCode.NORMAL_CLOSURE)
            await self._flush()

    async def _flush(self) -> None:
        self._pings = 0
        self._is_mid_frame = True
        await self._stream.send_all(b"".join(self._protocol.data_to_send()))
        self._is_mid_frame = False

    async def _next_event(self) -> Request | Response | Frame:
        protocol = self._protocol
        while not self._events:
            if protocol.parser_exc or protocol.handshake_exc or protocol.state is State.CLOSED:
                raise trio.BrokenResourceError
            if data := await self._stream.receive_some(MESSAGE_MAX):
                protocol.receive_data(data)
            else:
                protocol.receive_eof()
            self._events += protocol.events_received()
            if not (data or self._events):
                raise trio.BrokenResourceError
        return self._events.popleft()
