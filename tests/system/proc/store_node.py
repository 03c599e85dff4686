"""A node that reads KV store operations from stdin and runs them.

    python store_node.py NAME BIND SEEDS

Each input line is a JSON array whose first element names the operation, and gets a one-line
response. The node leaves the cluster at EOF.
"""

import json
import sys
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from typing import Any

import trio

import microos
from microos.errors import MicroosError
from microos.kv._bucket import Bucket
from microos.settings import Settings

CONCURRENCY = 32


async def main(name: str, bind: str, seeds: str) -> None:
    settings = Settings.load(
        name=name,
        bind=bind,
        seeds=tuple(seeds.split(",")),
        cluster="proc",
        raft={"quiet": 0.5},
    )
    async with microos.open(settings=settings) as node:
        await node.wait_ready()
        things = node.kv.bucket("things", int)
        write_line({"ready": name})
        async for line in trio.wrap_file(sys.stdin):
            operation, *arguments = json.loads(line)
            match operation:
                case "put":
                    write_line(await for_all(arguments[0], partial(put, things, arguments[0])))
                case "get":
                    write_line(await for_all(arguments[0], things.get))
                case "owned":
                    write_line(node.kv.statistics().slots)


async def put(things: Bucket[int], values: dict[str, int], key: str) -> int:
    return await things.put(key, values[key])


async def for_all(
    keys: Iterable[str], do: Callable[[str], Coroutine[Any, Any, object]]
) -> list[object]:
    """Run `do` for all keys concurrently; return the results, or the class names of errors."""
    items = list(keys)
    found: list[object] = [None] * len(items)
    limit = trio.CapacityLimiter(CONCURRENCY)

    async def run(index: int) -> None:
        async with limit:
            try:
                found[index] = await do(items[index])
            except MicroosError as error:
                found[index] = type(error).__name__

    async with trio.open_nursery() as nursery:
        for index in range(len(items)):
            nursery.start_soon(run, index)
    return found


def write_line(response: object) -> None:
    print(json.dumps(response), flush=True)


if __name__ == "__main__":
    trio.run(partial(main, *sys.argv[1:]))
