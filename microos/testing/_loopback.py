"""Runs several nodes inside the test process, connected over loopback."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack
from typing import Any

from microos import aio, blocking
from microos.service._service import Service
from microos.settings import Settings
from microos.testing._daemons import TIMEOUT, eventually


class nodes:
    """A context manager that runs a cluster inside this process, with one thread per node.

    Entering the block waits until all nodes are ready and have discovered each other. `with`
    returns a list of `microos.blocking` nodes, and `async with` returns a list of `microos.aio`
    nodes. The nodes are named `n0`, `n1` and so on. They support durable buckets even though they
    have no data directory.

    Args:
        size: The number of nodes.
        services: The services that every node hosts.
        settings: The settings for every node. Names and addresses are assigned automatically.
            Defaults to `Settings.local()`.

    Example:
        >>> shop = microos.Service("shop")
        >>> @shop.rpc
        ... async def price(item: str) -> int:
        ...     return 12
        >>> async with microos.testing.nodes(2, shop) as (a, b):
        ...     print(await a.call(price, "book"))
        12
    """

    def __init__(self, size: int, *services: Service, settings: Settings | None = None) -> None:
        self._services = services
        settings = (settings or Settings.local()).replace(kv={"require_data_dir": False})
        self._settings = [
            settings.replace(name=f"n{number}", bind="127.0.0.1:0") for number in range(size)
        ]
        self._blocks: list[Any] = []

    def _next_block(self, front_end: Any, nodes: Sequence[Any]) -> Any:
        """Return the context manager for the next node, which uses the first node as its seed."""
        seeds = [nodes[0].address] if nodes else []
        block = front_end.open(*self._services, seeds=seeds, settings=self._settings[len(nodes)])
        self._blocks.append(block)
        return block

    def _begin_shutdown(self) -> None:
        """Start shutting down all nodes concurrently, which is faster than one at a time."""
        for block in self._blocks:
            block._begin_exit()

    def __enter__(self) -> list[blocking.Node]:
        found: list[blocking.Node] = []
        try:
            for _ in self._settings:
                found.append(self._next_block(blocking, found).__enter__())
            for node in found:
                node.wait_ready(TIMEOUT)
            eventually(lambda: all(map(self._is_complete, found)), "all nodes see each other")
        except BaseException:
            self._blocks = self._blocks[: len(found)]
            self.__exit__(None, None, None)
            raise
        return found

    def _is_complete(self, node: Any) -> bool:
        return bool(node.statistics().members_alive == len(self._settings))

    def __exit__(self, *exception: object) -> None:
        self._begin_shutdown()
        with ExitStack() as stack:  # This closes every node, even if one of them raises.
            for block in self._blocks:
                stack.push(block)

    async def __aenter__(self) -> list[aio.Node]:
        found: list[aio.Node] = []
        try:
            for _ in self._settings:
                found.append(await self._next_block(aio, found).__aenter__())
            for node in found:
                await node.wait_ready(TIMEOUT)
            await asyncio.to_thread(
                eventually, lambda: all(map(self._is_complete, found)), "all nodes see each other"
            )
        except BaseException:
            self._blocks = self._blocks[: len(found)]
            await self.__aexit__(None, None, None)
            raise
        return found

    async def __aexit__(self, *exception: object) -> None:
        self._begin_shutdown()
        async with AsyncExitStack() as stack:
            for block in self._blocks:
                stack.push_async_exit(block)
