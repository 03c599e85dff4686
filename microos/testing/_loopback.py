"""Runs several nodes in the process of a test, on loopback."""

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
    """Run several nodes while a block runs, each in a thread of its own.

        with nodes(3, shop) as (a, b, c):
            assert a.call(price, "book", node=b.name) == 12

        async with nodes(3, shop) as (a, b, c):
            assert await a.call(price, "book", node=b.name) == 12

    `with` returns nodes of `microos.blocking`, `async with` those of `microos.aio`. The nodes are
    named n0, n1, and so on. Durable buckets work on them without a data directory.

    Args:
        services: Offered by every node.
        settings: Of all nodes, except for names and addresses. Default: `Settings.local()`.
    """

    def __init__(self, size: int, *services: Service, settings: Settings | None = None) -> None:
        self._services = services
        settings = (settings or Settings.local()).replace(kv={"require_data_dir": False})
        self._settings = [
            settings.replace(name=f"n{number}", bind="127.0.0.1:0") for number in range(size)
        ]
        self._blocks: list[Any] = []

    def _next_block(self, bridge: Any, nodes: Sequence[Any]) -> Any:
        """Return the block of the next node, which joins the first one."""
        seeds = [nodes[0].address] if nodes else []
        block = bridge.open(*self._services, seeds=seeds, settings=self._settings[len(nodes)])
        self._blocks.append(block)
        return block

    def _begin_to_end(self) -> None:
        """Let all nodes leave together, which takes less time than one after the other."""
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
        self._begin_to_end()
        with ExitStack() as stack:  # It ends all of them, even if one raises.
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
        self._begin_to_end()
        async with AsyncExitStack() as stack:
            for block in self._blocks:
                stack.push_async_exit(block)
