"""Throughput of an application that joins as a client, against the fastest common alternative.

    python benchmarks/client_vs_peers.py [--quick] [--json] [--save | WORD...]

These are the rows of the README's chart; `make chart` installs the peers and redraws it. microos
runs as the guides recommend: three `microos-node` daemons with data directories, and applications
that join with `client=True`. All asyncio processes use uvloop, and values are 100 bytes.

| claim | microos | peers |
|---|---|---|
| `kv.get`, `kv.put` | quorum reads and writes, three replicas | GET and SET on one Redis server |
| `kv.put.replicated` | the same writes | SET and `WAIT 1` in one pipeline, with two replicas |
| `kv.near` | reads from the near cache | GET |
| `kv.incr` | `Bucket.incr` | INCR |
| `rpc` | `node.call` of an echo endpoint | gRPC, HTTP with aiohttp, NATS request-reply |
| `fastapi` | an endpoint that reads one key, under uvicorn and wrk | the same with redis-py |
| `lock.free` | an uncontended lock, committed to disk by Raft | redis-py's `Lock`, in memory |
| `lock.etcd` | the same lock | Lock and Unlock on the leader of three etcd members, one lease |

The number in a claim is the number of operations in flight; `rpc.1MiB` has four. The Redis clients
are redis-py with hiredis and Valkey GLIDE. The table lists every peer, and the chart the fastest.

If you pass words, only the claims whose names contain one of them are run.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import re
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, nullcontext
from functools import partial
from importlib import import_module
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[1]))  # For `tests`.

import _etcd
import uvloop
from _harness import (
    SEED,
    Claim,
    Comparison,
    Round,
    Side,
    Work,
    free_ports,
    machine,
    measure,
    run,
    running,
    serve_rounds_with_asyncio,
    serve_rounds_with_threads,
    server,
    worker,
)

import microos.aio
import microos.blocking
from tests.proc.processes import eventually
from tests.servers.programs import extend_path

HOST = "127.0.0.1"
VALUE = random.Random(SEED).randbytes(100)
LARGE = random.Random(SEED).randbytes(1 << 20)
KEYS = [f"key:{number:04}" for number in range(1000)]
CONTENTS = dict.fromkeys(KEYS, VALUE)

REDIS, RPC = ("redis-py", "glide"), ("grpc", "aiohttp", "nats")
REPLICATED_REDIS = ("redis-py-wait", "glide-wait")
CLAIMS = [
    Claim(name, f"{ours}:{operation}", f"{peer}:{operation}", in_flight)
    for name, ours, peers, operation, in_flight in (
        ("kv.get.1.asyncio", "ours", REDIS, "get", 1),
        ("kv.get.64.asyncio", "ours", REDIS, "get", 64),
        ("kv.put.64.asyncio", "ours", REDIS, "put", 64),
        ("kv.put.replicated.1", "ours", REPLICATED_REDIS, "put", 1),
        ("kv.put.replicated.64", "ours", REPLICATED_REDIS, "put", 64),
        ("kv.incr.1.asyncio", "ours", REDIS, "incr", 1),
        ("kv.get.1.threads", "ours-threads", ["redis-threads"], "get", 1),
        ("kv.put.1.threads", "ours-threads", ["redis-threads"], "put", 1),
        ("kv.near.1.asyncio", "ours-near", ["redis-py"], "get", 1),
        ("kv.near.1.threads", "ours-near-threads", ["redis-threads"], "get", 1),
        ("fastapi.1", "ours-fastapi", ["redis-fastapi"], "get", 1),
        ("fastapi.32", "ours-fastapi", ["redis-fastapi"], "get", 32),
        ("rpc.1.asyncio", "ours", RPC, "echo", 1),
        ("rpc.64.asyncio", "ours", RPC, "echo", 64),
        # With its envelope, 1 MiB exceeds the default message limit of NATS.
        ("rpc.1MiB.asyncio", "ours", ["grpc", "aiohttp"], "large", 4),
        ("lock.free.asyncio", "ours", ["redis-py"], "lock", 1),
        ("lock.etcd.asyncio", "ours", ["etcd"], "lock", 1),
    )
    for peer in peers
]

service = microos.Service("bench")


@service.rpc
async def echo(data: bytes) -> bytes:
    return data


def key(number: int) -> str:
    return KEYS[number % len(KEYS)]


async def serve_rounds(**operations: Work) -> None:
    await serve_rounds_with_asyncio(lambda name: nullcontext(operations[name]))


def store_operations(
    get: Callable[[str], Any], put: Callable[[str, bytes], Any]
) -> dict[str, Callable[[int], Any]]:
    return {"get": lambda number: get(key(number)), "put": lambda number: put(key(number), VALUE)}


def call_operations(call: Callable[[bytes], Awaitable[object]]) -> Mapping[str, Work]:
    return {"echo": lambda _: call(VALUE), "large": lambda _: call(LARGE)}


def lock_operation(lock: Callable[[str], AbstractAsyncContextManager[object]]) -> Work:
    async def acquire_and_release(number: int) -> None:
        async with lock(f"lock-{key(number)}"):
            pass

    return acquire_and_release


async def serve_forever() -> None:
    print("ready", flush=True)
    await asyncio.Event().wait()


async def serve_fastapi(get: Callable[[str], Awaitable[object]], port: str) -> None:
    """Serve an endpoint that reads one key."""
    import fastapi  # Deferred, because the other processes don't need them.
    import uvicorn

    application = fastapi.FastAPI()

    @application.get("/{name}")
    async def read(name: str) -> dict[str, bool]:
        return {"found": await get(name) is not None}

    config = uvicorn.Config(application, HOST, int(port), http="httptools", log_level="warning")
    with socket.create_server((HOST, int(port))) as listener:
        print("ready", flush=True)
        await uvicorn.Server(config).serve([listener])


# microos.


async def our_server(seeds: str) -> None:
    async with microos.aio.open(service, settings=client_settings(seeds), client=True) as node:
        await node.wait_ready(60.0)
        await serve_forever()


async def our_client(seeds: str) -> None:
    async with microos.aio.open(settings=client_settings(seeds), client=True) as node:
        await node.wait_ready(60.0)
        bucket, counters = node.kv.bucket("values", bytes), node.kv.bucket("counters", int)
        await bucket.put_many(CONTENTS)
        await serve_rounds(
            **store_operations(bucket.get, bucket.put),
            **call_operations(lambda data: node.call(echo, data)),
            incr=lambda number: counters.incr(key(number)),
            lock=lock_operation(node.sync.lock),
        )


def our_blocking_client(seeds: str) -> None:
    with microos.blocking.open(settings=client_settings(seeds), client=True) as node:
        node.wait_ready(60.0)
        bucket = node.kv.bucket("values", bytes)
        bucket.put_many(CONTENTS)
        serve_rounds_with_threads(store_operations(bucket.get, bucket.put))


async def our_near_client(seeds: str) -> None:
    async with microos.aio.open(settings=client_settings(seeds), client=True) as node:
        await node.wait_ready(60.0)
        bucket = node.kv.bucket("near-asyncio", bytes, near_cache=True)
        await bucket.put_many(CONTENTS)
        for name in KEYS:
            await bucket.get(name)
        await serve_rounds(**store_operations(bucket.get, bucket.put))


def our_blocking_near_client(seeds: str) -> None:
    with microos.blocking.open(settings=client_settings(seeds), client=True) as node:
        node.wait_ready(60.0)
        bucket = node.kv.bucket("near-threads", bytes, near_cache=True)
        bucket.put_many(CONTENTS)
        for name in KEYS:
            bucket.get(name)
        serve_rounds_with_threads(store_operations(bucket.get, bucket.put))


async def our_fastapi(seeds: str, port: str) -> None:
    async with microos.aio.open(settings=client_settings(seeds), client=True) as node:
        await node.wait_ready(60.0)
        bucket = node.kv.bucket("values", bytes)
        await bucket.put_many(CONTENTS)
        await serve_fastapi(bucket.get, port)


def client_settings(seeds: str) -> microos.Settings:
    return microos.Settings.load(seeds=tuple(seeds.split(",")), preset="lan")


# The peers. They are imported by name because type checking doesn't install them.


async def redis_client(port: str) -> None:
    async with import_module("redis.asyncio").Redis(host=HOST, port=int(port)) as client:
        await client.mset(CONTENTS)
        await serve_rounds(
            **store_operations(client.get, client.set),
            incr=lambda number: client.incr(f"counter-{key(number)}"),
            lock=lock_operation(lambda name: client.lock(name, timeout=15)),
        )


def redis_blocking_client(port: str) -> None:
    client = import_module("redis").Redis(host=HOST, port=int(port))
    client.mset(CONTENTS)
    serve_rounds_with_threads(store_operations(client.get, client.set))


async def redis_fastapi(redis_port: str, port: str) -> None:
    async with import_module("redis.asyncio").Redis(host=HOST, port=int(redis_port)) as client:
        await client.mset(CONTENTS)
        await serve_fastapi(client.get, port)


async def replicated_redis_client(port: str) -> None:
    async with import_module("redis.asyncio").Redis(host=HOST, port=int(port)) as client:

        def put(name: str, value: bytes, replicas: int = 1) -> Any:
            # A timeout of 0 makes WAIT block until the replicas have the write.
            return client.pipeline(transaction=False).set(name, value).wait(replicas, 0).execute()

        await put(key(0), VALUE, replicas=2)
        await serve_rounds(**store_operations(client.get, put))


async def connect_glide(port: str) -> Any:
    glide = import_module("glide")
    addresses = [glide.NodeAddress(HOST, int(port))]
    return await glide.GlideClient.create(
        glide.GlideClientConfiguration(addresses, request_timeout=5000)
    )


async def replicated_glide_client(port: str) -> None:
    client, batch = await connect_glide(port), import_module("glide").Batch

    def put(name: str, value: bytes, replicas: int = 1) -> Any:
        commands = batch(is_atomic=False).set(name, value).wait(replicas, 0)
        return client.exec(commands, raise_on_error=True)

    await put(key(0), VALUE, replicas=2)
    await serve_rounds(**store_operations(client.get, put))


async def glide_client(port: str) -> None:
    client = await connect_glide(port)
    await client.mset(CONTENTS)
    await serve_rounds(
        **store_operations(client.get, client.set),
        incr=lambda number: client.incr(f"counter-{key(number)}"),
    )


async def etcd_client(addresses: str) -> None:
    async with _etcd.connect(addresses.split(",")) as client:
        lease_id = await client.grant_lease(3600)
        await serve_rounds(lock=lock_operation(lambda name: client.lock(name, lease_id)))


async def grpc_server(port: str) -> None:
    grpc = import_module("grpc")

    async def respond(data: bytes, context: object) -> bytes:
        return data

    methods = {"echo": grpc.unary_unary_rpc_method_handler(respond)}
    listener = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("bench", methods)])
    listener.add_insecure_port(f"{HOST}:{port}")
    await listener.start()
    await serve_forever()


async def grpc_client(port: str) -> None:
    async with import_module("grpc").aio.insecure_channel(f"{HOST}:{port}") as channel:
        await channel.channel_ready()
        await serve_rounds(**call_operations(channel.unary_unary("/bench/echo")))


async def aiohttp_server(port: str) -> None:
    web = import_module("aiohttp.web")

    async def respond(request: Any) -> Any:
        return web.Response(body=await request.read())

    application = web.Application(client_max_size=2 * len(LARGE))
    application.router.add_post("/", respond)
    runner = web.AppRunner(application, access_log=None)
    await runner.setup()
    await web.TCPSite(runner, HOST, int(port)).start()
    await serve_forever()


async def aiohttp_client(port: str) -> None:
    async with import_module("aiohttp").ClientSession(raise_for_status=True) as session:

        async def post(data: bytes) -> object:
            async with session.post(f"http://{HOST}:{port}/", data=data) as response:
                return await response.read()

        await serve_rounds(**call_operations(post))


async def nats_responder(port: str) -> None:
    async def respond(message: Any) -> None:
        await message.respond(message.data)

    connection = await import_module("nats").connect(f"nats://{HOST}:{port}")
    await connection.subscribe("echo", "responders", cb=respond)
    await connection.flush()
    await serve_forever()


async def nats_client(port: str) -> None:
    connection = await import_module("nats").connect(f"nats://{HOST}:{port}")
    await serve_rounds(**call_operations(lambda data: connection.request("echo", data, timeout=5)))


# The main process.

EntryPoint = Callable[..., Coroutine[Any, Any, None] | None]

WORKERS: dict[str, tuple[EntryPoint, list[str]]] = {
    "ours": (our_client, ["seeds"]),
    "ours-threads": (our_blocking_client, ["seeds"]),
    "ours-near": (our_near_client, ["seeds"]),
    "ours-near-threads": (our_blocking_near_client, ["seeds"]),
    "ours-fastapi": (our_fastapi, ["seeds", "ours-fastapi"]),
    "ours-server": (our_server, ["seeds"]),
    "redis-py": (redis_client, ["redis"]),
    "redis-py-wait": (replicated_redis_client, ["primary"]),
    "redis-threads": (redis_blocking_client, ["redis"]),
    "redis-fastapi": (redis_fastapi, ["redis", "redis-fastapi"]),
    "glide": (glide_client, ["redis"]),
    "glide-wait": (replicated_glide_client, ["primary"]),
    "etcd": (etcd_client, ["etcd"]),
    "grpc": (grpc_client, ["grpc"]),
    "grpc-server": (grpc_server, ["grpc"]),
    "aiohttp": (aiohttp_client, ["http"]),
    "aiohttp-server": (aiohttp_server, ["http"]),
    "nats": (nats_client, ["nats"]),
    "nats-server": (nats_responder, ["nats"]),
}
"""Maps each Python process to its entry point and the addresses that it receives as arguments.

`NAME-server` responds to the calls of `NAME`.
"""


class Wrk:
    """A side that is an HTTP server, with wrk as its load generator."""

    def __init__(self, name: str, port: str) -> None:
        self.name = name
        self._url = f"http://{HOST}:{port}/{key(0)}"

    def round(self, in_flight: int, seconds: float) -> Round:
        duration = f"-d{max(1, round(seconds))}s"  # wrk accepts only whole seconds.
        command = ["wrk", "-t1", f"-c{in_flight}", duration, "--latency", self._url]
        output = subprocess.check_output(command, text=True)
        if "Non-2xx" in output or "Socket errors" in output:
            raise RuntimeError(f"requests to {self.name} failed:\n{output}")
        [rate] = re.findall(r"Requests/sec: +(\S+)", output)
        percentiles = re.findall(r"^ +(?:50|99)% +([\d.]+)(\w+)", output, re.MULTILINE)
        milliseconds = {"us": 0.001, "ms": 1.0, "s": 1000.0}
        return Round(float(rate), *(float(n) * milliseconds[unit] for n, unit in percentiles))


def external_servers() -> tuple[dict[str, str], dict[str, dict[str, list[str]]]]:
    """Return the addresses by name, and for each the commands that serve it, by port."""
    ports = map(str, free_ports(12))
    names = ("redis", "primary", "nats", "grpc", "http", "ours-fastapi", "redis-fastapi")
    addresses = {name: next(ports) for name in names}
    nodes, replicas = ([next(ports) for _ in range(count)] for count in (3, 2))
    seeds = addresses["seeds"] = ",".join(f"{HOST}:{port}" for port in nodes)
    single, primary, nats = addresses["redis"], addresses["primary"], addresses["nats"]
    daemon = [str(Path(sys.executable).with_name("microos-node")), "--preset", "lan"]
    redis = ["redis-server", "--bind", HOST, "--save", "", "--repl-diskless-sync-delay", "0"]
    return addresses, {
        "seeds": {
            port: [*daemon, "--bind", f"{HOST}:{port}", "--join", seeds, "--data-dir", "data"]
            for port in nodes
        },
        "redis": {single: [*redis, "--port", single]},
        "primary": {primary: [*redis, "--port", primary]}
        | {port: [*redis, "--port", port, "--replicaof", HOST, primary] for port in replicas},
        "nats": {nats: ["nats-server", "--addr", HOST, "--port", nats]},
    }


def benchmark(
    claims: Sequence[Claim], rounds: int, seconds: float, report: Callable[[str], None]
) -> list[Comparison]:
    # The logs are left behind if the run fails.
    folder = Path(tempfile.mkdtemp(prefix="microos-bench-"))
    operations: dict[str, set[str]] = {}
    for side in (side for claim in claims for side in (claim.ours, claim.peer)):
        name, operation = side.split(":")
        operations.setdefault(name, set()).add(operation)
    addresses, servers = external_servers()
    commands = {
        port: command
        for name in operations
        for address in WORKERS[name][1]
        for port, command in servers.get(address, {}).items()
    }
    with ExitStack() as stack:
        for port, command in commands.items():
            stack.enter_context(running(command, folder / port))
        eventually(lambda: all(map(is_listening, commands)), f"the servers in {folder} listen")
        if "etcd" in operations:
            addresses["etcd"] = ",".join(_etcd.start(stack, folder))
        sides: dict[str, Side] = {}
        for name, used in operations.items():
            arguments = [addresses[address] for address in WORKERS[name][1]]
            if name.endswith("-fastapi"):
                server(stack, folder, __file__, name, *arguments)
                sides[f"{name}:get"] = Wrk(name, addresses[name])
                continue
            if used & {"echo", "large"}:
                server(stack, folder, __file__, f"{name}-server", *arguments)
            client = worker(stack, folder, __file__, name, *arguments)
            sides |= {f"{name}:{each}": client.for_operation(each) for each in sorted(used)}
        results = measure(claims, sides, rounds, seconds, report)
    shutil.rmtree(folder)
    return results


def is_listening(port: str) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, int(port))) == 0


def versions() -> list[str]:
    """Return the versions of the peers; raise if one is not installed."""
    redis, nats = (
        subprocess.check_output([name, "--version"], text=True).split()
        for name in ("redis-server", "nats-server")
    )
    packages: tuple[str, ...] = (
        "redis",
        "hiredis",
        "valkey-glide",
        "grpcio",
        "aiohttp",
        "nats-py",
        "uvloop",
    )
    packages += ("fastapi", "uvicorn", "httptools")
    return [
        f"redis-server {redis[2].removeprefix('v=')}",
        f"nats-server {nats[1].removeprefix('v')}",
        _etcd.version(),
        *(f"{name} {version(name)}" for name in packages),
    ]


def main() -> int:
    if sys.argv[1:2] == ["--worker"]:
        program, _ = WORKERS[sys.argv[2]]
        if (coroutine := program(*sys.argv[3:])) is not None:
            uvloop.run(coroutine)
        return 0
    selection = argparse.ArgumentParser(add_help=False)
    selection.add_argument("words", nargs="*", help="run only claims that contain one of these")
    words = selection.parse_known_args()[0].words
    claims = [claim for claim in CLAIMS if not words or any(word in claim.name for word in words)]
    if not claims:
        selection.error(f"no claim matches; choose from {sorted({c.name for c in CLAIMS})}")
    if words and "--save" in sys.argv:
        selection.error("--save needs all claims; omit the words")
    extend_path()
    try:
        about = machine(*versions())
    except (FileNotFoundError, PackageNotFoundError) as error:
        print(f"a peer is not installed ({error}); run `make chart`", file=sys.stderr)
        return 1
    description = "Compare a microos client with Redis, etcd, gRPC, HTTP and NATS."
    return run(
        description,
        "client_vs_peers.txt",
        about,
        partial(benchmark, claims),
        seconds=1.0,
        parents=[selection],
    )


if __name__ == "__main__":
    sys.exit(main())
