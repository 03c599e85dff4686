"""Throughput of an application that joins as a client, against the fastest common alternative.

    python benchmarks/client_vs_peers.py [--quick] [--json] [--save]

These are the rows of the README's chart; `make chart` installs the peers and redraws it. microos
runs as the guides recommend: three `microos-node` daemons with data directories, and applications
that join with `client=True`. All asyncio processes use uvloop, and values are 100 bytes.

| claim | microos | peers |
|---|---|---|
| `kv.get`, `kv.put` | quorum reads and writes, three replicas | GET and SET on one Redis server |
| `kv.incr` | `Bucket.incr` | INCR |
| `rpc` | `node.call` of an echo endpoint | gRPC, HTTP with aiohttp, NATS request-reply |
| `lock.free` | an uncontended lock, committed to disk by Raft | redis-py's `Lock`, in memory |

The number in a claim is the number of operations in flight; `rpc.1MiB` has four. The Redis clients
are redis-py with hiredis and Valkey GLIDE. The table lists every peer, and the chart the fastest.
"""

from __future__ import annotations

import asyncio
import random
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import AbstractAsyncContextManager, ExitStack, nullcontext
from importlib import import_module
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[1]))  # For `tests`.

import uvloop
from _harness import (
    SEED,
    Claim,
    Comparison,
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
CLAIMS = [
    Claim(name, f"{ours}:{operation}", f"{peer}:{operation}", in_flight)
    for name, ours, peers, operation, in_flight in (
        ("kv.get.1.asyncio", "ours", REDIS, "get", 1),
        ("kv.get.64.asyncio", "ours", REDIS, "get", 64),
        ("kv.put.64.asyncio", "ours", REDIS, "put", 64),
        ("kv.incr.1.asyncio", "ours", REDIS, "incr", 1),
        ("kv.get.1.threads", "ours-threads", ["redis-threads"], "get", 1),
        ("kv.put.1.threads", "ours-threads", ["redis-threads"], "put", 1),
        ("rpc.1.asyncio", "ours", RPC, "echo", 1),
        ("rpc.64.asyncio", "ours", RPC, "echo", 64),
        # With its envelope, 1 MiB exceeds the default message limit of NATS.
        ("rpc.1MiB.asyncio", "ours", ["grpc", "aiohttp"], "large", 4),
        ("lock.free.asyncio", "ours", ["redis-py"], "lock", 1),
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


async def glide_client(port: str) -> None:
    glide = import_module("glide")
    addresses = [glide.NodeAddress(HOST, int(port))]
    client = await glide.GlideClient.create(
        glide.GlideClientConfiguration(addresses, request_timeout=5000)
    )
    await client.mset(CONTENTS)
    await serve_rounds(
        **store_operations(client.get, client.set),
        incr=lambda number: client.incr(f"counter-{key(number)}"),
    )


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

EntryPoint = Callable[[str], Coroutine[Any, Any, None] | None]

SERVERS: dict[str, tuple[EntryPoint, str]] = {
    "our-server": (our_server, "seeds"),
    "grpc-server": (grpc_server, "grpc"),
    "aiohttp-server": (aiohttp_server, "http"),
    "nats-responder": (nats_responder, "nats"),
}
CLIENTS: dict[str, tuple[EntryPoint, str]] = {
    "ours": (our_client, "seeds"),
    "ours-threads": (our_blocking_client, "seeds"),
    "redis-py": (redis_client, "redis"),
    "redis-threads": (redis_blocking_client, "redis"),
    "glide": (glide_client, "redis"),
    "grpc": (grpc_client, "grpc"),
    "aiohttp": (aiohttp_client, "http"),
    "nats": (nats_client, "nats"),
}
"""Maps each process name to its entry point and the address that it receives as its argument."""


def benchmark(rounds: int, seconds: float, report: Callable[[str], None]) -> list[Comparison]:
    # The logs are left behind if the run fails.
    folder = Path(tempfile.mkdtemp(prefix="microos-bench-"))
    redis, nats, grpc, http, *nodes = map(str, free_ports(7))
    seeds = ",".join(f"{HOST}:{port}" for port in nodes)
    addresses = {"seeds": seeds, "redis": redis, "nats": nats, "grpc": grpc, "http": http}
    daemon = [str(Path(sys.executable).with_name("microos-node")), "--preset", "lan"]
    commands = {
        redis: ["redis-server", "--bind", HOST, "--port", redis, "--save", ""],
        nats: ["nats-server", "--addr", HOST, "--port", nats],
        **{
            port: [*daemon, "--bind", f"{HOST}:{port}", "--join", seeds, "--data-dir", "data"]
            for port in nodes
        },
    }
    with ExitStack() as stack:
        for port, command in commands.items():
            stack.enter_context(running(command, folder / port))
        eventually(lambda: all(map(is_listening, commands)), f"the servers in {folder} listen")
        for name, (_, address) in SERVERS.items():
            server(stack, folder, __file__, name, addresses[address])
        clients = {
            name: worker(stack, folder, __file__, name, addresses[address])
            for name, (_, address) in CLIENTS.items()
        }
        sides = {}
        for side in (name for claim in CLAIMS for name in (claim.ours, claim.peer)):
            client, operation = side.split(":")
            sides[side] = clients[client].for_operation(operation)
        results = measure(CLAIMS, sides, rounds, seconds, report)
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
    packages = ("redis", "hiredis", "valkey-glide", "grpcio", "aiohttp", "nats-py", "uvloop")
    return [
        f"redis-server {redis[2].removeprefix('v=')}",
        f"nats-server {nats[1].removeprefix('v')}",
        *(f"{name} {version(name)}" for name in packages),
    ]


def main() -> int:
    if sys.argv[1:2] == ["--worker"]:
        program, _ = (SERVERS | CLIENTS)[sys.argv[2]]
        if (coroutine := program(sys.argv[3])) is not None:
            uvloop.run(coroutine)
        return 0
    extend_path()
    try:
        about = machine(*versions())
    except (FileNotFoundError, PackageNotFoundError) as error:
        print(f"a peer is not installed ({error}); run `make chart`", file=sys.stderr)
        return 1
    description = "Compare a microos client with Redis, gRPC, HTTP and NATS."
    return run(description, "client_vs_peers.txt", about, benchmark, seconds=1.0)


if __name__ == "__main__":
    sys.exit(main())
