"""An HTTP server on a simulated cluster's network, which stands for a service without microos."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import h11
import trio

from microos._base.types import Address
from microos._kernel.net.network import ByteStream, StreamListener
from microos.testing import Cluster

PORT = 8080


class ReceivedRequest(NamedTuple):
    method: str
    path: str
    headers: dict[str, str]
    body: bytes
    stream: ByteStream | None = None
    """The connection, for a responder that upgrades it."""


Responder = Callable[[ReceivedRequest], Awaitable[int | bytes]]
"""Returns a status code, or the bytes to send before closing the connection."""


class SimulatedHttpServer:
    """Records its requests, and responds with `status` unless it has a `respond` function."""

    def __init__(self, cluster: Cluster, ip: str, respond: Responder | None = None) -> None:
        self.url = f"http://{Address(ip, PORT)}"
        self.status = 200
        self.respond = respond
        self.requests: list[ReceivedRequest] = []
        self.connections = 0
        self._cluster = cluster
        self._ip = ip

    async def start(self) -> SimulatedHttpServer:
        self._host = self._cluster._hub.host(f"http-{self._ip}", ip=self._ip)
        listener = await self._host.listen(Address(self._ip, PORT))
        self._cluster.start_soon(partial(self._accept, listener))
        return self

    def crash(self, *, silent: bool = False) -> None:
        """Refuse connections or, if `silent`, drop their packets, until the next `start`."""
        self._host.crash(silent=silent)

    def reject_node(self, number: int) -> None:
        """Refuse one node's connections, as a firewall would."""
        self._cluster._hub.reject(f"n{number}", self._host.name)

    async def _accept(self, listener: StreamListener) -> None:
        with suppress(trio.ClosedResourceError):
            while True:
                stream = await listener.accept()
                self.connections += 1
                self._cluster.start_soon(partial(self._serve, stream))

    async def _serve(self, stream: ByteStream) -> None:
        with suppress(trio.ClosedResourceError, trio.BrokenResourceError, h11.RemoteProtocolError):
            while request := await _receive(stream):
                self.requests.append(request)
                response = await self.respond(request) if self.respond else self.status
                if isinstance(response, bytes):
                    await stream.send_all(response)
                    break
                await stream.send_all(b"HTTP/1.1 %d X\r\ncontent-length: 0\r\n\r\n" % response)
        stream.close()


def set_addresses(cluster: Cluster, name: str, *ips: str) -> None:
    """Make a host name resolve to these addresses."""
    cluster._hub.names[name] = ips


async def _receive(stream: ByteStream) -> ReceivedRequest | None:
    protocol = h11.Connection(h11.SERVER)
    body = b""
    while True:
        match protocol.next_event():
            case h11.Request() as head:
                headers = {name.decode(): value.decode() for name, value in head.headers}
            case h11.Data(data=data):
                body += data
            case h11.EndOfMessage():
                method = head.method.decode()
                return ReceivedRequest(method, head.target.decode(), headers, body, stream)
            case h11.ConnectionClosed():
                return None
            case _:
                protocol.receive_data(await stream.receive_some(65536))
