"""Compare buckets on each external engine with its client library used directly.

Both sides run 64 asyncio tasks, store the same pydantic model on the same server, and validate it
on every read. Ours is a client of a one-member cluster. pymemcache only blocks, so it is measured
both in a thread pool and inline, where it blocks the event loop and has one operation in flight.

With PostgreSQL, both sides run 50 tasks, and the server syncs every commit. psycopg has a pool, and
runs one prepared statement per operation in autocommit mode, on a table with a primary key.
"""

import asyncio
import getpass
import shutil
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from importlib.metadata import version
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

sys.path.append(str(Path(__file__).parents[1]))  # For `tests`.

from _harness import (
    Claim,
    Comparison,
    Options,
    Side,
    Work,
    free_ports,
    machine,
    measure,
    parse_options,
    publish,
    report_progress,
    running,
    serve_rounds_with_asyncio,
    worker,
)
from kv_vs_peers import _start_redis_cluster, _wait_for_redis
from pydantic import BaseModel

from tests.support.servers import databases
from tests.support.servers.programs import extend_path

IN_FLIGHT = 64
IN_FLIGHT_POSTGRESQL = 50
POOL_SIZE = 20
KEYS = [f"cart-{number}" for number in range(1024)]

PEERS = {
    "redis": ["redis-py"],
    "cluster": ["redis-py-cluster"],
    "memcached": ["pymemcache-threads", "pymemcache-inline"],
    "postgresql": ["psycopg-pool"],
}
CLAIMS = [
    Claim(
        f"{engine}.{operation}",
        f"{engine} {operation}",
        f"{peer} {operation}",
        IN_FLIGHT_POSTGRESQL if engine == "postgresql" else IN_FLIGHT,
    )
    for engine, peers in PEERS.items()
    for operation in ("get", "put", "incr")
    for peer in peers
]


class Cart(BaseModel):
    owner: str
    items: list[str]
    total_cents: int


CART = Cart(owner="ann", items=["book", "pen", "lamp"], total_cents=4250)


async def open_ours(stack: AsyncExitStack, url: str) -> dict[str, Any]:
    import microos
    from microos import aio

    settings = microos.Settings.local(kv={"backend": url})
    member = await stack.enter_async_context(aio.open(settings=settings))
    node = await stack.enter_async_context(
        aio.open(seeds=[member.address], settings=settings.replace(client=True))
    )
    carts, hits = node.kv.bucket("carts", Cart, evict=True), node.kv.bucket("hits", int, evict=True)
    return {"get": carts.get, "put": lambda key: carts.put(key, CART), "incr": hits.incr}


async def open_psycopg(stack: AsyncExitStack, url: str) -> dict[str, Any]:
    from psycopg_pool import AsyncConnectionPool

    pool = AsyncConnectionPool(url, min_size=POOL_SIZE, kwargs={"autocommit": True}, open=False)
    await stack.enter_async_context(pool)
    await pool.wait()

    async def query(statement: str, *parameters: object) -> Any:
        async with pool.connection() as connection:
            cursor = await connection.execute(statement, parameters)
            return await cursor.fetchone() if cursor.rownumber is not None else None

    await query("CREATE TABLE carts (key text PRIMARY KEY, value text)")
    await query("CREATE TABLE hits (key text PRIMARY KEY, value bigint)")
    put = "INSERT INTO carts VALUES (%s, %s) ON CONFLICT (key) DO UPDATE SET value = excluded.value"
    incr = (
        "INSERT INTO hits VALUES (%s, 1) ON CONFLICT (key) DO UPDATE SET value = hits.value + 1 "
        "RETURNING value"
    )

    async def get_cart(key: str) -> Cart:
        (value,) = await query("SELECT value FROM carts WHERE key = %s", key)
        return Cart.model_validate_json(value)

    return {
        "get": get_cart,
        "put": lambda key: query(put, key, CART.model_dump_json()),
        "incr": lambda key: query(incr, key),
    }


def open_peer(name: str, url: str) -> dict[str, Any]:
    if name.startswith("redis"):
        from redis.asyncio import Redis, RedisCluster

        client: Any = (RedisCluster if name.endswith("cluster") else Redis).from_url(url)
        get, put, incr = client.get, client.set, client.incr
    else:
        from pymemcache import Client, PooledClient

        is_inline, pool = name.endswith("inline"), ThreadPoolExecutor(IN_FLIGHT)
        kind = Client if is_inline else PooledClient
        client = kind(urlsplit(url).netloc, no_delay=True, default_noreply=False)
        client.set_many({f"hits:{key}": 0 for key in KEYS})

        def awaitable(function: Callable[..., Any]) -> Any:
            async def call(*arguments: Any) -> Any:
                if is_inline:
                    return function(*arguments)
                return await asyncio.get_running_loop().run_in_executor(pool, function, *arguments)

            return call

        get, put, incr = map(awaitable, (client.get, client.set, client.incr))

    async def get_cart(key: str) -> Cart:
        return Cart.model_validate_json(await get(key))

    return {
        "get": get_cart,
        "put": lambda key: put(key, CART.model_dump_json()),
        "incr": lambda key: incr(f"hits:{key}", 1),
    }


async def generate_load(name: str, url: str) -> None:
    @asynccontextmanager
    async def setup(operation: str) -> AsyncIterator[Work]:
        function, count, started = operations[operation], 0, time.process_time()

        def work(number: int) -> Any:
            nonlocal count
            count += 1
            return function(KEYS[number % len(KEYS)])

        yield work
        cost = (time.process_time() - started) / count * 1e6
        print(f"CPU {name} {operation}: {cost:.0f} µs", file=sys.stderr, flush=True)

    async with AsyncExitStack() as stack:
        if name in PEERS:
            operations = await open_ours(stack, url)
        elif name == "psycopg-pool":
            operations = await open_psycopg(stack, url)
        else:
            operations = open_peer(name, url)
        for key in KEYS:
            await operations["put"](key)
        await serve_rounds_with_asyncio(setup)


def benchmark(claims: list[Claim], options: Options) -> list[Comparison]:
    with tempfile.TemporaryDirectory(prefix="microos-bench-") as path, ExitStack() as stack:
        folder, (redis, memcached) = Path(path), free_ports(2)
        command = ["memcached", "-l", "127.0.0.1", "-u", getpass.getuser(), "-p", str(memcached)]
        stack.enter_context(running(command, folder / "memcached-server"))
        command = ["redis-server", "--bind", "127.0.0.1", "--port", str(redis), "--save", ""]
        stack.enter_context(running(command, folder / "redis-server"))
        _wait_for_redis(redis)
        urls = {
            "redis": f"redis://127.0.0.1:{redis}",
            "cluster": f"redis://127.0.0.1:{_start_redis_cluster(stack, folder)}",
            "memcached": f"memcached://127.0.0.1:{memcached}?evict=true",
            "postgresql": stack.enter_context(databases.running("postgresql", "--fsync=on")).url,
        }
        sides: dict[str, Side] = {}
        needed = {side for claim in claims for side in (claim.ours, claim.peer)}
        names = [(name, engine) for engine, peers in PEERS.items() for name in (engine, *peers)]
        names = [(name, engine) for name, engine in names if name in {s.split()[0] for s in needed}]
        for name, engine in names:
            process = worker(stack, folder, __file__, name, urls[engine])
            for operation in ("get", "put", "incr"):
                sides[f"{name} {operation}"] = process.for_operation(operation)
        sides = {name: side for name, side in sides.items() if name in needed}
        found = measure(claims, sides, options.rounds, options.seconds)
        for name, _ in names:
            lines = (folder / name / "log").read_text().splitlines()
            report_progress("   ".join([line for line in lines if line.startswith("CPU")][-3:]))
        return found


def main() -> int:
    if sys.argv[1:2] == ["--worker"]:
        asyncio.run(generate_load(*sys.argv[2:]))
        return 0
    extend_path()
    if not (shutil.which("redis-server") and shutil.which("memcached")):
        print("needs redis-server, memcached and pip install --group bench", file=sys.stderr)
        return 1
    options = parse_options(__doc__.splitlines()[0], 0.8, [claim.name for claim in CLAIMS])
    claims = [claim for claim in CLAIMS if claim.name in options.selected]
    libraries = ("redis", "hiredis", "pymemcache", "psycopg")
    about = machine(*(f"{name} {version(name)}" for name in libraries))
    publish(benchmark(claims, options), options, about, "bucket_engines.txt", CLAIMS)
    return 0


if __name__ == "__main__":
    sys.exit(main())
