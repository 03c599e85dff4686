"""Throughput of an application that joins as a client, against its closest peers and plain Redis.

    python benchmarks/client_vs_peers.py [--quick] [--rounds N] [--json] [--save] [WORD...]

microos runs as three `microos-node` daemons with data directories, and applications that join with
`client=True`. All asyncio processes use uvloop, and values are 100 bytes. Plain Redis is one server
without persistence.

| claim | microos | closest peer | plain Redis |
|---|---|---|---|
| `kv.get` | a quorum read, with three replicas | | GET |
| `kv.put` | a quorum write | SET and `WAIT 1` in one pipeline, with two replicas | SET |
| `kv.incr` | `Bucket.incr` | INCR and `WAIT 1`, likewise | INCR |
| `kv.near` | a read from the near cache | | GET |
| `tls.get`, `tls.put` | the same with a cluster secret | the same with TLS | the same with TLS |
| `durable.put` | a write to a durable bucket | Put on the leader of three etcd members | SET |
| `lock.free` | a free lock, committed to disk | etcd's Lock and Unlock | redis-py's `Lock` |
| `lock.handover` | callers that queue for one lock | the same on etcd | |
| `fastapi` | a one-read endpoint with `install`, in one uvicorn worker | | GET |
| `rpc` | `node.call` of an echo endpoint | gRPC, HTTP with aiohttp, NATS request-reply | |

The number in a claim is the number of operations in flight; `rpc.1MiB` has four. The Redis clients
are redis-py with hiredis, which is the faster one for sequential operations, and Valkey GLIDE,
which is faster under concurrency. The results list every peer, and the chart shows the fastest of
each column. The rounds of `fastapi` last a whole second, which is the least that wrk accepts.

To run only some of the claims, pass their names or parts of their names.
"""

import asyncio
import random
import secrets
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager
from functools import partial
from importlib import import_module
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[1]))  # For `tests`.

import _etcd
import _redis
import uvloop
from _harness import (
    HOST,
    SEED,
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
    running,
    serve_rounds_with_asyncio,
    serve_rounds_with_threads,
    server,
    sides_of,
    wait_listening,
    worker,
)
from _wrk import Wrk

import microos.aio
import microos.blocking
from tests.support.servers.programs import extend_path

VALUE = random.Random(SEED).randbytes(100)
LARGE = random.Random(SEED).randbytes(1 << 20)
KEYS = [f"key:{number:04}" for number in range(1000)]
CONTENTS = dict.fromkeys(KEYS, VALUE)

EXPECTED = {"get": VALUE, "echo": VALUE, "large": LARGE}
"""What the operations that don't just succeed or raise must return."""

CONTENDERS = 16

REDIS = ("redis-py", "glide")
REPLICATED_REDIS = ("redis-py-wait", "glide-wait")
RPC = ("grpc", "aiohttp", "nats")
CLAIMS = [
    Claim(name, f"{ours}:{operation}", f"{peer}:{operation}", in_flight)
    for name, ours, peers, operation, in_flight in (
        ("kv.get.1.asyncio", "ours", REDIS, "get", 1),
        ("kv.get.64.asyncio", "ours", REDIS, "get", 64),
        ("kv.put.1.asyncio", "ours", REPLICATED_REDIS + REDIS, "put", 1),
        ("durable.put.1", "ours-durable", ("etcd", *REDIS), "put", 1),
        ("kv.put.64.asyncio", "ours", REPLICATED_REDIS + REDIS, "put", 64),
        ("durable.put.64", "ours-durable", ("etcd", *REDIS), "put", 64),
        ("kv.incr.1.asyncio", "ours", REPLICATED_REDIS + REDIS, "incr", 1),
        ("kv.get.1.threads", "ours-threads", ["redis-threads"], "get", 1),
        ("kv.put.1.threads", "ours-threads", ["redis-threads-wait", "redis-threads"], "put", 1),
        ("kv.near.1.asyncio", "ours-near", ["redis-py"], "get", 1),
        ("kv.near.1.threads", "ours-near-threads", ["redis-threads"], "get", 1),
        ("tls.get.1", "ours-tls", ["redis-py-tls"], "get", 1),
        ("tls.get.64", "ours-tls", ["glide-tls"], "get", 64),
        ("tls.put.1", "ours-tls", ["redis-py-wait-tls", "redis-py-tls"], "put", 1),
        ("tls.put.64", "ours-tls", ["redis-py-wait-tls", "glide-wait-tls", "glide-tls"], "put", 64),
        ("fastapi.1", "ours-fastapi", ["redis-fastapi"], "get", 1),
        ("fastapi.32", "ours-fastapi", ["redis-fastapi"], "get", 32),
        ("rpc.1.asyncio", "ours", RPC, "echo", 1),
        ("rpc.64.asyncio", "ours", RPC, "echo", 64),
        # With its envelope, 1 MiB exceeds the default message limit of NATS.
        ("rpc.1MiB.asyncio", "ours", ["grpc", "aiohttp"], "large", 4),
        ("lock.free", "ours", ["etcd", "redis-py"], "lock", 1),
        # A Redis lock has no queue, so there is no handover to measure.
        ("lock.handover.16", "ours", ["etcd"], "handover", CONTENDERS),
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
    @asynccontextmanager
    async def checked(name: str) -> AsyncIterator[Work]:
        yield operations[name]
        if name in EXPECTED:
            result = await operations[name](0)
            assert getattr(result, "data", result) == EXPECTED[name]  # NATS returns a message.

    await serve_rounds_with_asyncio(checked)


def serve_blocking_rounds(operations: Mapping[str, Callable[[int], object]]) -> None:
    assert operations["get"](0) == VALUE
    serve_rounds_with_threads(operations)


def store_operations(
    get: Callable[[str], Any], put: Callable[[str, bytes], Any]
) -> dict[str, Callable[[int], Any]]:
    return {"get": lambda number: get(key(number)), "put": lambda number: put(key(number), VALUE)}


def call_operations(call: Callable[[bytes], Awaitable[object]]) -> Mapping[str, Work]:
    return {"echo": lambda _: call(VALUE), "large": lambda _: call(LARGE)}


def lock_operation(lock: Callable[[int], AbstractAsyncContextManager[object]]) -> Work:
    async def acquire_and_release(number: int) -> None:
        async with lock(number):
            pass

    return acquire_and_release


def lock_name(number: int) -> str:
    return f"lock-{key(number)}"


async def serve_forever() -> None:
    print("ready", flush=True)
    await asyncio.Event().wait()


async def serve_fastapi(app: Any, get: Callable[[str], Awaitable[object]], port: str) -> None:
    """Add an endpoint that reads one key, and serve the application, whose lifespan is running."""
    import uvicorn  # Deferred, because the other processes don't need it.

    async def read(name: str) -> dict[str, bool]:
        assert await get(name) == VALUE
        return {"found": True}

    app.get("/{name}")(read)
    config = uvicorn.Config(app, http="httptools", lifespan="off", log_level="warning")
    with socket.create_server((HOST, int(port))) as listener:
        print("ready", flush=True)
        await uvicorn.Server(config).serve([listener])


# microos.


async def our_server(seeds: str) -> None:
    async with microos.aio.open(service, settings=client_settings(seeds), client=True) as node:
        await node.wait_ready(60.0)
        await serve_forever()


async def our_client(seeds: str, secret: str | None = None) -> None:
    async with microos.aio.open(settings=client_settings(seeds, secret), client=True) as node:
        await node.wait_ready(60.0)
        bucket = node.kv.bucket("values", bytes)
        counters = node.kv.bucket("counters", int)
        await bucket.put_many(CONTENTS)
        await serve_rounds(
            **store_operations(bucket.get, bucket.put),
            **call_operations(lambda data: node.call(echo, data)),
            incr=lambda number: counters.incr(key(number)),
            lock=lock_operation(lambda number: node.sync.lock(lock_name(number))),
            handover=lock_operation(lambda _: node.sync.lock("contended")),
        )


async def our_durable_client(seeds: str) -> None:
    async with microos.aio.open(settings=client_settings(seeds), client=True) as node:
        await node.wait_ready(60.0)
        bucket = node.kv.bucket("durable", bytes, durable=True)
        await serve_rounds(**store_operations(bucket.get, bucket.put))


def our_blocking_client(seeds: str) -> None:
    with microos.blocking.open(settings=client_settings(seeds), client=True) as node:
        node.wait_ready(60.0)
        bucket = node.kv.bucket("values", bytes)
        bucket.put_many(CONTENTS)
        serve_blocking_rounds(store_operations(bucket.get, bucket.put))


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
        serve_blocking_rounds(store_operations(bucket.get, bucket.put))


async def our_fastapi(seeds: str, port: str) -> None:
    from fastapi import FastAPI  # Deferred, because the other processes don't need it.

    from microos.integrations.fastapi import install

    app = FastAPI()
    install(app, settings=client_settings(seeds), client=True)
    async with app.router.lifespan_context(app):
        node = microos.current_node()
        await node.wait_ready(60.0)
        bucket = node.kv.bucket("values", bytes)
        await bucket.put_many(CONTENTS)
        await serve_fastapi(app, bucket.get, port)


def client_settings(seeds: str, secret: str | None = None) -> microos.Settings:
    return microos.Settings.load(seeds=tuple(seeds.split(",")), preset="lan", secret=secret)


# The peers. They are imported by name because type checking doesn't install them. Given a
# certificate, a Redis client uses TLS. A timeout of 0 makes WAIT block until the replicas have the
# write.


def connect_redis(port: str, certificate: str = "") -> Any:
    tls = {"ssl": True, "ssl_ca_certs": certificate} if certificate else {}
    return import_module("redis.asyncio").Redis(host=HOST, port=int(port), **tls)


async def redis_client(port: str, certificate: str = "") -> None:
    async with connect_redis(port, certificate) as client:
        await client.mset(CONTENTS)
        await serve_rounds(
            **store_operations(client.get, client.set),
            incr=lambda number: client.incr(f"counter-{key(number)}"),
            lock=lock_operation(lambda number: client.lock(lock_name(number), timeout=15)),
        )


def redis_blocking_client(port: str) -> None:
    client = import_module("redis").Redis(host=HOST, port=int(port))
    client.mset(CONTENTS)
    serve_blocking_rounds(store_operations(client.get, client.set))


async def redis_fastapi(redis_port: str, port: str) -> None:
    from fastapi import FastAPI  # Deferred, because the other processes don't need it.

    async with connect_redis(redis_port) as client:
        await client.mset(CONTENTS)
        await serve_fastapi(FastAPI(), client.get, port)


def set_and_wait(client: Any, name: str, value: bytes, replicas: int = 1) -> Any:
    return client.pipeline(transaction=False).set(name, value).wait(replicas, 0).execute()


async def replicated_redis_client(port: str, certificate: str = "") -> None:
    async with connect_redis(port, certificate) as client:

        def incr(number: int) -> Any:
            pipeline = client.pipeline(transaction=False)
            return pipeline.incr(f"counter-{key(number)}").wait(1, 0).execute()

        await set_and_wait(client, key(0), VALUE, replicas=2)
        await serve_rounds(**store_operations(client.get, partial(set_and_wait, client)), incr=incr)


def replicated_redis_blocking_client(port: str) -> None:
    client = import_module("redis").Redis(host=HOST, port=int(port))
    set_and_wait(client, key(0), VALUE, replicas=2)
    serve_blocking_rounds(store_operations(client.get, partial(set_and_wait, client)))


async def connect_glide(port: str, certificate: str) -> Any:
    glide = import_module("glide")
    options: dict[str, object] = {"request_timeout": 5000}
    if certificate:
        authority = await asyncio.to_thread(Path(certificate).read_bytes)
        tls = glide.TlsAdvancedConfiguration(root_pem_cacerts=authority)
        options["use_tls"] = True
        options["advanced_config"] = glide.AdvancedGlideClientConfiguration(tls_config=tls)
    addresses = [glide.NodeAddress(HOST, int(port))]
    return await glide.GlideClient.create(glide.GlideClientConfiguration(addresses, **options))


async def replicated_glide_client(port: str, certificate: str = "") -> None:
    client = await connect_glide(port, certificate)
    batch = import_module("glide").Batch

    def put(name: str, value: bytes, replicas: int = 1) -> Any:
        commands = batch(is_atomic=False).set(name, value).wait(replicas, 0)
        return client.exec(commands, raise_on_error=True)

    def incr(number: int) -> Any:
        commands = batch(is_atomic=False).incr(f"counter-{key(number)}").wait(1, 0)
        return client.exec(commands, raise_on_error=True)

    await put(key(0), VALUE, replicas=2)
    await serve_rounds(**store_operations(client.get, put), incr=incr)


async def glide_client(port: str, certificate: str = "") -> None:
    client = await connect_glide(port, certificate)
    await client.mset(CONTENTS)
    await serve_rounds(
        **store_operations(client.get, client.set),
        incr=lambda number: client.incr(f"counter-{key(number)}"),
    )


async def etcd_client(addresses: str) -> None:
    async with _etcd.connect(addresses.split(",")) as client:
        # etcd identifies a lock's holder by its lease, so each contender needs its own.
        leases = [await client.grant_lease(3600) for _ in range(CONTENDERS)]
        await serve_rounds(
            put=lambda number: client.put(key(number).encode(), VALUE),
            lock=lock_operation(lambda number: client.lock(lock_name(number), leases[0])),
            handover=lock_operation(
                lambda number: client.lock("contended", leases[number % CONTENDERS])
            ),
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

EntryPoint = Callable[..., Coroutine[Any, Any, None] | None]

WORKERS: dict[str, tuple[EntryPoint, list[str]]] = {
    "ours": (our_client, ["seeds"]),
    "ours-tls": (our_client, ["seeds-tls", "secret"]),
    "ours-durable": (our_durable_client, ["seeds"]),
    "ours-threads": (our_blocking_client, ["seeds"]),
    "ours-near": (our_near_client, ["seeds"]),
    "ours-near-threads": (our_blocking_near_client, ["seeds"]),
    "ours-fastapi": (our_fastapi, ["seeds", "ours-fastapi"]),
    "ours-server": (our_server, ["seeds"]),
    "redis-py": (redis_client, ["redis"]),
    "redis-py-wait": (replicated_redis_client, ["primary"]),
    "redis-py-tls": (redis_client, ["redis-tls", "certificate"]),
    "redis-py-wait-tls": (replicated_redis_client, ["primary-tls", "certificate"]),
    "redis-threads": (redis_blocking_client, ["redis"]),
    "redis-threads-wait": (replicated_redis_blocking_client, ["primary"]),
    "redis-fastapi": (redis_fastapi, ["redis", "redis-fastapi"]),
    "glide": (glide_client, ["redis"]),
    "glide-wait": (replicated_glide_client, ["primary"]),
    "glide-tls": (glide_client, ["redis-tls", "certificate"]),
    "glide-wait-tls": (replicated_glide_client, ["primary-tls", "certificate"]),
    "etcd": (etcd_client, ["etcd"]),
    "grpc": (grpc_client, ["grpc"]),
    "grpc-server": (grpc_server, ["grpc"]),
    "aiohttp": (aiohttp_client, ["http"]),
    "aiohttp-server": (aiohttp_server, ["http"]),
    "nats": (nats_client, ["nats"]),
    "nats-server": (nats_responder, ["nats"]),
}
"""Maps each Python process to its entry point and the names of its arguments (see `Servers`).

`NAME-server` responds to the calls of `NAME`.
"""


class Servers:
    """Provides the arguments of the `WORKERS`, and starts each server when it is first needed."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self._stack = stack
        self._folder = folder
        self._arguments: dict[str, str] = {}

    def __getitem__(self, name: str) -> str:
        if name not in self._arguments:
            self._arguments[name] = self._provide(name)
        return self._arguments[name]

    def _provide(self, name: str) -> str:
        uses_tls = name.endswith("-tls")
        match name.removesuffix("-tls"):
            case "seeds":
                return self._start_daemons([f"MICROOS_SECRET={self['secret']}"] if uses_tls else [])
            case "redis" | "primary" as kind:
                return _redis.start(
                    self._stack,
                    self._folder,
                    replicas=2 if kind == "primary" else 0,
                    certificate=Path(self["certificate"]) if uses_tls else None,
                )
            case "etcd":
                return ",".join(_etcd.start(self._stack, self._folder))
            case "nats":
                return self._start_nats()
            case "secret":
                return secrets.token_hex(32)
            case "certificate":
                return str(_redis.create_certificate(self._folder))
            case _:  # The port of a server that is one of the `WORKERS`.
                return str(free_ports(1)[0])

    def _start_daemons(self, variables: list[str]) -> str:
        ports = [str(port) for port in free_ports(3)]
        seeds = ",".join(f"{HOST}:{port}" for port in ports)
        daemon = ["env", *variables, str(Path(sys.executable).with_name("microos-node"))]
        daemon += ["--preset", "lan", "--join", seeds, "--data-dir", "data"]
        for port in ports:
            command = [*daemon, "--bind", f"{HOST}:{port}"]
            self._stack.enter_context(running(command, self._folder / f"daemon-{port}"))
        wait_listening(ports, self._folder)
        return seeds

    def _start_nats(self) -> str:
        port = str(free_ports(1)[0])
        command = ["nats-server", "--addr", HOST, "--port", port]
        self._stack.enter_context(running(command, self._folder / f"nats-{port}"))
        wait_listening([port], self._folder)
        return port


def benchmark(claims: Sequence[Claim], options: Options) -> list[Comparison]:
    folder = Path(tempfile.mkdtemp(prefix="microos-bench-"))  # A failed run leaves its logs here.
    operations: dict[str, set[str]] = {}
    for side in sides_of(claims):
        name, operation = side.split(":")
        operations.setdefault(name, set()).add(operation)
    with ExitStack() as stack:
        servers = Servers(stack, folder)
        sides: dict[str, Side] = {}
        for name, used in operations.items():
            arguments = [servers[argument] for argument in WORKERS[name][1]]
            if name.endswith("-fastapi"):
                server(stack, folder, __file__, name, *arguments)
                sides[f"{name}:get"] = Wrk(name, f"http://{HOST}:{servers[name]}/{key(0)}")
                continue
            if used & {"echo", "large"}:
                server(stack, folder, __file__, f"{name}-server", *arguments)
            client = worker(stack, folder, __file__, name, *arguments)
            sides |= {f"{name}:{each}": client.for_operation(each) for each in sorted(used)}
            # Wait until it works, because starting them all at once would starve the daemons.
            client.for_operation(min(used)).round(1, 0.1)
        results = measure(claims, sides, options.rounds, options.seconds)
    shutil.rmtree(folder)
    return results


def versions() -> list[str]:
    """Return the versions of the peers; raise if one is not installed."""
    nats = subprocess.check_output(["nats-server", "--version"], text=True).split()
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
        _redis.version(),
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
    description = "Compare a microos client with Redis, etcd, gRPC, HTTP and NATS."
    options = parse_options(description, 0.6, [claim.name for claim in CLAIMS])
    extend_path()
    try:
        about = machine(*versions())
    except (FileNotFoundError, PackageNotFoundError) as error:
        print(f"a peer is not installed ({error}); run `make chart`", file=sys.stderr)
        return 1
    found = benchmark([claim for claim in CLAIMS if claim.name in options.selected], options)
    publish(found, options, about, "client_vs_peers.txt", CLAIMS)
    return 0


if __name__ == "__main__":
    sys.exit(main())
