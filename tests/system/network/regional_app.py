"""Like `app.py`, but with calls and tasks that return the region in which they ran."""

import asyncio
import itertools
import os
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress

import microos
from tests.system.network import app

REGION = os.environ.get("MICROOS_RING__ZONE", "").partition("/")[0]

TASK_CONCURRENCY = 2

atlas = microos.Service("atlas")

broken = asyncio.Event()
released = asyncio.Event()
bottleneck = asyncio.Lock()
occupants: set[str] = set()


@atlas.rpc  # It isn't idempotent, so a busy test machine causes no hedges to other regions.
async def locate() -> str:
    if broken.is_set():
        raise RuntimeError(f"the database in {REGION} is down")
    return REGION


@atlas.rpc
async def locate_slowly() -> str:
    async with bottleneck:
        await asyncio.sleep(0.05)
    return REGION


@atlas.task(attempts=10)
async def locate_later() -> tuple[str, int]:
    return await locate(), microos.current_task().attempt


@atlas.task(concurrency=TASK_CONCURRENCY)
async def occupy() -> None:
    occupants.add(microos.current_task().id)
    await released.wait()


class Commands(app.Commands):
    def __init__(self, node: microos.Node, stack: AsyncExitStack) -> None:
        super().__init__(node, stack)
        self._memory = node.kv.bucket("memory", str)
        self._durable = node.kv.bucket("durable", str, durable=True)
        self._writers: list[asyncio.Task[None]] = []
        self._acknowledged: dict[str, list[str]] = {"memory": [], "durable": [], "task": []}

    async def leader(self) -> str:
        return self._node.statistics().leader

    async def instances(self) -> list[str]:
        instances = self._node.discovery.instances("atlas")
        return sorted(each.name for each in instances if each.state == "alive")

    # For servers.

    async def fail(self) -> None:
        broken.set()

    async def repair(self) -> None:
        broken.clear()

    async def occupied(self) -> int:
        return len(occupants)

    async def release(self) -> None:
        released.set()

    # For callers.

    async def calls(self, count: int) -> list[str]:
        return [await self._node.call(locate) for _ in range(count)]

    async def call_instance(self, name: str) -> str:
        return await self._node.call(locate, node=name)

    async def flood(self) -> list[str]:
        """Call twice as fast as an instance can serve, and return where calls succeeded."""
        calls = []
        for _ in range(80):
            calls.append(asyncio.ensure_future(self._node.call(locate_slowly, timeout=1.0)))
            await asyncio.sleep(0.025)
        results = await asyncio.gather(*calls, return_exceptions=True)
        return [each for each in results if isinstance(each, str)]

    async def tasks(self, count: int) -> list[tuple[str, int]]:
        """Run tasks concurrently, and return the region and the attempt in which each succeeded."""
        ids = await self._node.tasks.enqueue_many(locate_later, [()] * count)
        handles = [self._node.tasks.get(id, locate_later) for id in ids]
        return await asyncio.gather(*(handle.result(timeout=50.0) for handle in handles))

    async def occupy(self, count: int) -> None:
        await self._node.tasks.enqueue_many(occupy, [()] * count)

    async def start_writing(self) -> None:
        """Keep writing keys of both kinds and enqueuing tasks, whether that succeeds or not."""

        async def repeat(kind: str, write: Callable[[str], Awaitable[object]]) -> None:
            for number in itertools.count():
                key = f"{REGION}-{number}"
                with suppress(microos.MicroosError):
                    await write(key)
                    self._acknowledged[kind].append(key)
                await asyncio.sleep(0.5)

        writers = (
            repeat("memory", lambda key: self._memory.put(key, key)),
            repeat("durable", lambda key: self._durable.put(key, key)),
            repeat("task", lambda key: self._node.tasks.enqueue(locate_later, id=key)),
        )
        self._writers = [asyncio.create_task(writer) for writer in writers]

    async def stop_writing(self) -> None:
        for writer in self._writers:
            assert writer.cancel(), writer.exception()

    async def acknowledged(self) -> dict[str, list[str]]:
        return self._acknowledged

    async def wait_for_tasks(self, ids: list[str]) -> None:
        handles = [self._node.tasks.get(id, locate_later) for id in ids]
        await asyncio.gather(*(handle.result(timeout=30.0) for handle in handles))

    async def lost(self, written: dict[str, list[str]]) -> list[str]:
        """Return the keys that are missing."""
        lost: list[str] = []
        for kind, bucket in (("memory", self._memory), ("durable", self._durable)):
            values = await asyncio.gather(*map(bucket.get, written[kind]))
            lost += [f"{kind} {key}" for key in written[kind] if key not in values]
        return lost


if __name__ == "__main__":
    asyncio.run(app.main(Commands, atlas))
