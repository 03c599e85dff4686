"""A fake node behind a real control socket server."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import trio

from microos._admin.control.client import ControlClient
from microos._admin.control.frames import MessageAssembler
from microos._base import limits
from microos._base.encoding.hashing import label_hash
from microos._base.timing.clock import SystemClock
from microos._kernel.net import wire
from microos._kernel.net.network import ByteStream
from microos._kernel.net.system import SystemNetwork
from microos._kernel.net.wire import FrameReader
from microos.errors import MicroosError
from microos.testing._sim.memory_network import MemoryNetwork
from tests.support.admin_messages import Cancel, Request, StreamHeartbeat, decoded
from tests.unit.admin.nodes import FakeNode, serving
from tests.unit.kernel.net.rules import PlainRules


class RawClient:
    """A client that sends and receives single messages."""

    def __init__(self, stream: ByteStream) -> None:
        self.stream = stream
        self._reader = FrameReader()
        self._assembler = MessageAssembler()
        self._received: list[Any] = []

    async def send(self, *messages: Request | Cancel) -> None:
        data = b"".join(map(bytes, messages))
        await self.stream.send_all(data)

    async def receive(self, *, beats: bool = False) -> Any:
        """Return the next message; None at the end of the connection."""
        with trio.fail_after(100.0):
            while True:
                while not self._received:
                    data = await self.stream.receive_some(64 * limits.KIB)
                    if not data:
                        return None
                    for _, frame in self._reader.feed(data):
                        self._received += map(decoded, self._assembler.feed(frame))
                message = self._received.pop(0)
                if beats or not isinstance(message, StreamHeartbeat):
                    return message

    async def ask(self, operation: str, **arguments: Any) -> Any:
        await self.send(Request(1, operation, 2.0, arguments))
        return await self.receive()


class NodeSetup:
    """A fake node and a simulated network."""

    def __init__(self) -> None:
        self.node = FakeNode()
        self.network = MemoryNetwork(PlainRules(SystemClock(), latency=0.001))

    @asynccontextmanager
    async def clients(self, count: int = 1) -> AsyncIterator[list[RawClient]]:
        async with serving(self.node, self.network.host("node")) as address:
            client = self.network.host("client")
            streams = [await client.dial(address) for _ in range(count)]
            for stream in streams:
                await stream.send_all(wire.pack_preface(label_hash("local"), wire.FLAG_CONTROL))
            yield [RawClient(stream) for stream in streams]
            for stream in streams:
                stream.abort()


async def against[T](
    node: FakeNode,
    user: Callable[[ControlClient], T],
    *,
    cluster: str = "local",
    timeout: float = 20.0,
) -> T:
    """Serve a node, and run `user` with a blocking client in a thread."""

    def use() -> T | Exception:
        try:
            with ControlClient(str(address), cluster=cluster, timeout=timeout) as client:
                return user(client)
        except MicroosError as error:
            return error

    async with serving(node, SystemNetwork()) as address:
        result = await trio.to_thread.run_sync(use)
    if isinstance(result, Exception):
        raise result
    return result
