"""`push_to_websocket`, with a client that the test controls through ASGI messages."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import pytest
import trio
from starlette.exceptions import WebSocketException
from starlette.websockets import WebSocket

from microos import Node
from microos._base import limits
from microos.integrations.starlette import push_to_websocket
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@dataclass
class Price:
    cents: int


class Client:
    """Its connection has no buffer, so it holds the server up unless the test reads from it."""

    def __init__(self) -> None:
        self.to_server, from_client = trio.open_memory_channel[Any](10)
        to_client, self.from_server = trio.open_memory_channel[Any](0)
        self.to_server.send_nowait({"type": "websocket.connect"})
        self._websocket = WebSocket({"type": "websocket"}, from_client.receive, to_client.send)
        self.has_ended = trio.Event()
        self.error: Exception | None = None

    async def connect(
        self, cluster: Cluster, node: Node, on_receive: Callable[[Any], Awaitable[None]] | None
    ) -> None:
        async def serve() -> None:
            try:
                await push_to_websocket(self._websocket, node.subscribe("feed"), on_receive)
            except WebSocketException as error:
                self.error = error
            self.has_ended.set()

        cluster.start_soon(serve)
        assert (await self.from_server.receive())["type"] == "websocket.accept"


def test_each_client_gets_everything_or_is_told_why_not() -> None:
    async def forbid(data: str | bytes) -> None:
        raise WebSocketException(1008, repr(data))

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        fast = Client()
        slow = Client()
        await fast.connect(cluster, node, forbid)
        await slow.connect(cluster, node, None)

        for value, field, sent in [
            ("", "text", ""),
            (b"\0", "bytes", b"\0"),
            (Price(5), "text", '{"cents":5}'),
            *((n, "text", str(n)) for n in range(limits.MESSAGES_WAITING)),
        ]:
            await node.publish("feed", value)
            assert (await fast.from_server.receive())[field] == sent

        assert (await slow.from_server.receive())["text"] == ""
        assert (await slow.from_server.receive())["code"] == 1013
        await slow.to_server.send({"type": "websocket.disconnect", "code": 1013})
        await fast.to_server.send({"type": "websocket.receive", "text": None, "bytes": b"hi"})
        for client in (slow, fast):
            await client.has_ended.wait()
        assert slow.error is None
        assert isinstance(fast.error, WebSocketException) and fast.error.reason == "b'hi'"
        assert await node.publish("feed", "nobody") == 0

    run_cluster(scenario, 1)
