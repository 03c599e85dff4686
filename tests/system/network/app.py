"""An asyncio application that a test controls through its standard input.

    python app.py [serve]

Its settings come from the environment. Each line of input is a JSON list with the name of a method
of `Commands` and its arguments, and is followed by a line of output with a `result` or an `error`.
At the end of the input, the node shuts down gracefully.
"""

import asyncio
import json
import math
import os
import sys
from collections.abc import Callable
from contextlib import AsyncExitStack

import microos
import microos.aio
from microos.sync import Lease

echo = microos.Service("echo")


@echo.rpc(idempotent=True)
async def repeat(text: str) -> str:
    return text


class Commands:
    def __init__(self, node: microos.Node, stack: AsyncExitStack) -> None:
        self._node = node
        self._stack = stack
        self._bucket = node.kv.bucket("notes", str)
        self._lease: Lease | None = None

    async def name(self) -> str:
        return self._node.name

    async def address(self) -> str:
        return self._node.address

    async def ready(self) -> None:
        await self._node.wait_ready(5)

    async def instances(self) -> list[str]:
        return sorted(instance.name for instance in self._node.discovery.instances("echo"))

    async def call(self, name: str, size: int) -> None:
        text = os.urandom(size // 2).hex()
        assert await self._node.call(repeat, text, node=name) == text

    async def put(self, key: str, value: str) -> None:
        await self._bucket.put(key, value)

    async def get(self, key: str) -> str | None:
        return await self._bucket.get(key)

    async def lock(self, name: str, wait: float) -> None:
        """Acquire a lock and release it."""
        async with self._node.sync.lock(name, wait=wait):
            pass

    async def hold(self, name: str) -> int:
        """Acquire a lock and return its fencing token. Losing it makes the process exit."""
        self._lease = await self._stack.enter_async_context(
            self._node.sync.lock(name, warn_after=math.inf)
        )
        return await self.token()

    async def token(self) -> int:
        assert self._lease is not None
        self._lease.check()
        return self._lease.token


async def main(
    make_commands: Callable[[microos.Node, AsyncExitStack], object], served: microos.Service = echo
) -> None:
    lines = asyncio.StreamReader(limit=1 << 20)
    protocol = asyncio.StreamReaderProtocol(lines)
    await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sys.stdin)
    services = [served] if "serve" in sys.argv else []
    async with microos.aio.open(*services) as node, AsyncExitStack() as stack:
        commands = make_commands(node, stack)
        async for line in lines:
            name, *arguments = json.loads(line)
            try:
                response = {"result": await getattr(commands, name)(*arguments)}
            except microos.MicroosError as error:
                response = {"error": f"{type(error).__name__}: {error}"}
            print(json.dumps(response), flush=True)


if __name__ == "__main__":
    asyncio.run(main(Commands))
