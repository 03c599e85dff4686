"""KV store reads and writes from trio code on full members, compared with Redis in the same run.

    python benchmarks/kv_vs_peers.py [--quick] [--json] [--save]

    ours    three nodes in three processes, N = 3; one of them is the caller, as in production
    client  a fourth process that owns no data, so that every operation crosses the network
    redis   one redis-server and redis.asyncio with hiredis, one connection per task
    cluster three redis-servers with a third of the keys each, and redis.asyncio's RedisCluster

| claim | ours | Redis |
|---|---|---|
| `kv.get.64` | a quorum read, from two of three replicas | GET |
| `kv.put.64` | a quorum write, sent to all three replicas | SET, on one server |
| `kv.get.one.64` | a remote read by the client at consistency level `one` | GET |
| `kv.get_many.100` | `get_many` of 100 keys, each a quorum read | `mget_nonatomic` |

Values are 100 bytes. Note that Redis is unreplicated here, whereas microos keeps three replicas and
reads two. See `client_vs_peers.py` for asyncio and threaded clients, and for increments.

Requires redis-server (Debian: redis-server) and redis (`pip install --group bench`).
"""

import asyncio
import importlib
import importlib.util
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Literal

from _harness import (
    SEED,
    Claim,
    Comparison,
    Side,
    Work,
    always,
    free_ports,
    machine,
    measure,
    run,
    running,
    serve_rounds_with_asyncio,
    serve_rounds_with_trio,
    server,
    worker,
)

from tests.support.servers.programs import extend_path

SIZE = 100
VALUE = random.Random(SEED).randbytes(SIZE)
KEYS = 1000
CLIENTS = 64
MANY = 100
MANY_CLIENTS = 8

CLAIMS = (
    Claim("kv.get.64", "ours-get", "redis-get", CLIENTS),
    Claim("kv.put.64", "ours-put", "redis-put", CLIENTS),
    Claim("kv.get.one.64", "client-get", "redis-get", CLIENTS),
    Claim("kv.get_many.100", "ours-many", "redis-many", MANY_CLIENTS),
)


def key(number: int) -> str:
    return f"key:{number % KEYS:04}"


def keys_from(number: int) -> list[str]:
    return [key(number * MANY + offset) for offset in range(MANY)]


# microos.


def ours(
    kind: Literal["server", "get", "put", "one", "many"], name: str, port: str, seeds: str
) -> None:
    import trio

    import microos

    async def main() -> None:
        settings = microos.Settings.load(
            name=name,
            bind=f"127.0.0.1:{port}",
            seeds=tuple(seeds.split(",")),
            preset="lan",
            ring={"participate": kind != "one"},
        )
        async with microos.open(settings=settings) as node:
            await node.wait_ready(60.0)
            if kind == "server":
                print("ready", flush=True)
                await trio.sleep_forever()
            bucket = node.kv.bucket(
                "bench", bytes, consistency="one" if kind == "one" else "quorum"
            )
            for number in range(KEYS):
                await bucket.put(key(number), VALUE)

            async def get(number: int) -> object:
                return await bucket.get(key(number))

            async def put(number: int) -> object:
                return await bucket.put(key(number), VALUE)

            async def get_many(number: int) -> object:
                return await bucket.get_many(keys_from(number))

            work: dict[str, Work] = {"put": put, "many": get_many}
            await serve_rounds_with_trio(always(work.get(kind, get)))

    trio.run(main)


# Redis.


def redis(kind: Literal["get", "put"], port: str) -> None:
    asyncio_redis: Any = importlib.import_module("redis.asyncio")

    async def main() -> None:
        pool = asyncio_redis.ConnectionPool(
            host="127.0.0.1", port=int(port), max_connections=CLIENTS
        )
        async with asyncio_redis.Redis(connection_pool=pool) as client:
            for number in range(KEYS):
                await client.set(key(number), VALUE)

            async def get(number: int) -> object:
                return await client.get(key(number))

            async def put(number: int) -> object:
                return await client.set(key(number), VALUE)

            await serve_rounds_with_asyncio(always(put if kind == "put" else get))

    asyncio.run(main())


def redis_cluster(port: str) -> None:
    asyncio_redis: Any = importlib.import_module("redis.asyncio")

    async def main() -> None:
        async with asyncio_redis.RedisCluster(host="127.0.0.1", port=int(port)) as client:
            for number in range(KEYS):
                await client.set(key(number), VALUE)

            async def get_many(number: int) -> object:
                return await client.mget_nonatomic(keys_from(number))

            await serve_rounds_with_asyncio(always(get_many))

    asyncio.run(main())


# The main process.

WORKERS: dict[str, Callable[..., None]] = {
    "ours-server": lambda *rest: ours("server", *rest),
    "ours-get": lambda *rest: ours("get", *rest),
    "ours-put": lambda *rest: ours("put", *rest),
    "ours-many": lambda *rest: ours("many", *rest),
    "client-get": lambda *rest: ours("one", *rest),
    "redis-get": partial(redis, "get"),
    "redis-put": partial(redis, "put"),
    "redis-many": redis_cluster,
}


def benchmark(rounds: int, seconds: float, report: Callable[[str], None]) -> list[Comparison]:
    folder = Path(tempfile.mkdtemp(prefix="microos-bench-"))
    try:
        with ExitStack() as stack:
            *ports, redis_port = free_ports(6)
            seeds = f"127.0.0.1:{ports[0]}"
            sides: dict[str, Side] = {}
            # The first node bootstraps the cluster. The reader and writer nodes own replicas too.
            server(stack, folder, __file__, "ours-server", "server", str(ports[0]), seeds)
            names = ("ours-get", "ours-put", "client-get", "ours-many")
            for name, port in zip(names, ports[1:], strict=True):
                sides[name] = worker(stack, folder, __file__, name, name, str(port), seeds)
            command = [
                "redis-server",
                "--port",
                str(redis_port),
                "--save",
                "",
                "--appendonly",
                "no",
            ]
            stack.enter_context(running(command, folder / "redis"))
            _wait_for_redis(redis_port)
            for name in ("redis-get", "redis-put"):
                sides[name] = worker(stack, folder, __file__, name, str(redis_port))
            cluster_port = _start_redis_cluster(stack, folder)
            sides["redis-many"] = worker(stack, folder, __file__, "redis-many", str(cluster_port))
            return measure(CLAIMS, sides, rounds, seconds, report)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _start_redis_cluster(stack: ExitStack, folder: Path) -> int:
    """Start a three-shard Redis Cluster, and return the port of one of its servers."""
    ports = free_ports(6)
    for port, bus in zip(ports[:3], ports[3:], strict=True):
        options = {"port": port, "cluster-port": bus, "cluster-enabled": "yes", "save": ""}
        command = ["redis-server", "--dir", str(folder), "--cluster-config-file", f"{port}.conf"]
        for name, value in options.items():
            command += [f"--{name}", str(value)]
        stack.enter_context(running(command, folder / f"redis-{port}"))
        _wait_for_redis(port)
    addresses = [f"127.0.0.1:{port}" for port in ports[:3]]
    subprocess.run(
        ["redis-cli", "--cluster", "create", *addresses, "--cluster-yes"],
        stdout=subprocess.DEVNULL,
        check=True,
    )
    return ports[0]


def _wait_for_redis(port: int) -> None:
    until = time.monotonic() + 30.0
    command = ["redis-cli", "-p", str(port), "ping"]
    while subprocess.run(command, capture_output=True, check=False).stdout.strip() != b"PONG":
        if time.monotonic() > until:
            raise TimeoutError("redis-server did not respond within 30 s")
        time.sleep(0.05)


def main() -> int:
    if sys.argv[1:2] == ["--worker"]:
        WORKERS[sys.argv[2]](*sys.argv[3:])
        return 0
    extend_path()
    if shutil.which("redis-server") is None or importlib.util.find_spec("redis") is None:
        print(
            "needs redis-server (Debian: redis-server) and pip install --group bench",
            file=sys.stderr,
        )
        return 1
    version = subprocess.run(
        ["redis-server", "--version"], capture_output=True, text=True, check=True
    )
    client = importlib.import_module("redis").__version__
    about = machine(" ".join(version.stdout.split()[:3]), f"redis-py {client}")
    return run("Compare the microos KV store with Redis.", "kv_vs_peers.txt", about, benchmark)


if __name__ == "__main__":
    sys.exit(main())
