"""100-byte echo calls and streams over loopback, compared with gRPC's asyncio API in the same run.

    python benchmarks/rpc_vs_peers.py [--quick] [--json] [--save]

    ours    two nodes in two processes; `node.call` with routing, typed arguments and a deadline;
            handlers run in worker tasks, each with its own context
    grpc    grpcio's asyncio server and client, one channel, untyped bytes
    floor   plain trio: framing, a table of pending calls and one write per loop iteration on both
            ends; no routing, deadlines, types or per-request tasks

| claim | measured |
|---|---|
| `rpc.echo.sequential` | sequential calls, compared with gRPC |
| `rpc.echo.64` | 64 concurrent calls, compared with gRPC |
| `rpc.echo.64.floor` | 64 concurrent calls, compared with plain trio |
| `rpc.echo.64.tls` | 64 concurrent calls with a cluster secret, compared with no encryption |
| `rpc.echo.64.asyncio` | 64 concurrent calls from an asyncio application, compared with gRPC |
| `rpc.echo.blocking` | sequential calls from a thread, compared with gRPC's blocking API |
| `rpc.stream.items` | the items of one stream, read by one task, compared with gRPC |

Requires grpcio (`pip install --group bench`).
"""

import asyncio
import importlib
import importlib.util
import random
import shutil
import sys
import tempfile
from base64 import b64encode
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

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
    serve_rounds_with_asyncio,
    serve_rounds_with_threads,
    serve_rounds_with_trio,
    server,
    worker,
)

SIZE = 100
BODY = random.Random(SEED).randbytes(SIZE)
METHOD = "/bench.Echo/Say"
STREAM_METHOD = "/bench.Echo/Repeat"

CLAIMS = (
    Claim("rpc.echo.sequential", "ours", "grpc", 1),
    Claim("rpc.echo.64", "ours", "grpc", 64),
    Claim("rpc.echo.64.floor", "ours", "floor", 64),
    Claim("rpc.echo.64.tls", "ours-tls", "ours", 64),
    Claim("rpc.echo.64.asyncio", "ours-asyncio", "grpc", 64),
    Claim("rpc.echo.blocking", "ours-blocking", "grpc-blocking", 1),
    Claim("rpc.stream.items", "ours-stream", "grpc-stream", 1),
)


# microos.

SECRET = b64encode(bytes(range(32))).decode()


def ours_server(port: str, *, secret: str | None = None) -> None:
    import trio

    import microos

    echo = microos.Service("echo")

    @echo.rpc
    async def say(body: bytes) -> bytes:
        return body

    @echo.rpc
    async def repeat(body: bytes) -> AsyncIterator[bytes]:
        while True:
            yield body

    async def main() -> None:
        settings = microos.Settings.load(
            name="server",
            bind=f"127.0.0.1:{port}",
            preset="lan",
            bootstrap="solo",
            secret=secret,
        )
        async with microos.open(echo, settings=settings) as node:
            await node.wait_ready(60.0)
            print("ready", flush=True)
            await trio.sleep_forever()

    trio.run(main)


def ours(port: str, *, streams: bool = False, secret: str | None = None) -> None:
    import trio

    import microos

    say = microos.remote("echo.say", returns=bytes, idempotent=True)
    repeat = microos.remote("echo.repeat", yields=bytes)

    async def main() -> None:
        settings = microos.Settings.load(
            name="stream" if streams else "client",
            seeds=(f"127.0.0.1:{port}",),
            bootstrap="join",
            preset="lan",
            secret=secret,
        )
        async with microos.open(settings=settings) as node:
            await node.wait_ready(60.0)

            async def work(number: int) -> object:
                return await node.call(say, BODY)

            @asynccontextmanager
            async def reading() -> AsyncIterator[Work]:
                async with node.call(repeat, BODY) as items:
                    yield lambda number: anext(items)

            await serve_rounds_with_trio(reading if streams else always(work))

    trio.run(main)


def client_settings(name: str, port: str) -> Any:
    import microos

    return microos.Settings.load(
        name=name, seeds=(f"127.0.0.1:{port}",), bootstrap="join", preset="lan"
    )


def ours_asyncio(port: str) -> None:
    import microos
    import microos.aio

    say = microos.remote("echo.say", returns=bytes, idempotent=True)

    async def main() -> None:
        async with microos.aio.open(settings=client_settings("asyncio", port)) as node:
            await node.wait_ready(60.0)

            async def work(number: int) -> object:
                return await node.call(say, BODY)

            await serve_rounds_with_asyncio(always(work))

    asyncio.run(main())


def ours_blocking(port: str) -> None:
    import microos
    import microos.blocking

    say = microos.remote("echo.say", returns=bytes, idempotent=True)
    with microos.blocking.open(settings=client_settings("blocking", port)) as node:
        node.wait_ready(60.0)
        serve_rounds_with_threads(lambda number: node.call(say, BODY))


# gRPC.


def grpc_server(port: str) -> None:
    grpc: Any = importlib.import_module("grpc")

    async def say(body: bytes, context: object) -> bytes:
        return body

    async def repeat(body: bytes, context: object) -> AsyncIterator[bytes]:
        while True:
            yield body

    async def main() -> None:
        grpc_process = grpc.aio.server()
        name, method = METHOD.strip("/").split("/")
        methods = {
            method: grpc.unary_unary_rpc_method_handler(say),
            STREAM_METHOD.rpartition("/")[2]: grpc.unary_stream_rpc_method_handler(repeat),
        }
        handlers = grpc.method_handlers_generic_handler(name, methods)
        grpc_process.add_generic_rpc_handlers((handlers,))
        grpc_process.add_insecure_port(f"127.0.0.1:{port}")
        await grpc_process.start()
        print("ready", flush=True)
        await grpc_process.wait_for_termination()

    asyncio.run(main())


def grpc_client(port: str, *, streams: bool = False) -> None:
    grpc: Any = importlib.import_module("grpc")

    async def main() -> None:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
            call = channel.unary_unary(METHOD)

            async def work(number: int) -> object:
                return await call(BODY)

            @asynccontextmanager
            async def reading() -> AsyncIterator[Work]:
                items = channel.unary_stream(STREAM_METHOD)(BODY)
                yield lambda number: items.read()
                items.cancel()

            await serve_rounds_with_asyncio(reading if streams else always(work))

    asyncio.run(main())


def grpc_blocking_server(port: str) -> None:
    grpc: Any = importlib.import_module("grpc")

    name, method = METHOD.strip("/").split("/")
    echo = grpc.unary_unary_rpc_method_handler(lambda body, context: body)
    server = grpc.server(ThreadPoolExecutor(max_workers=40))
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(name, {method: echo}),))
    server.add_insecure_port(f"127.0.0.1:{port}")
    server.start()
    print("ready", flush=True)
    server.wait_for_termination()


def grpc_blocking(port: str) -> None:
    grpc: Any = importlib.import_module("grpc")

    with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
        call = channel.unary_unary(METHOD)
        serve_rounds_with_threads(lambda number: call(BODY))


# The floor: what efficient hand-written trio code costs without microos.

HEADER_SIZE = 8
"""The size of a frame header: a 4-byte body length and a 4-byte call number."""


def frame(number: int, body: bytes) -> bytes:
    return len(body).to_bytes(4, "big") + number.to_bytes(4, "big") + body


def frames(buffer: bytearray) -> list[tuple[int, bytes]]:
    """Remove and return the complete frames in the buffer."""
    found, start = [], 0
    while len(buffer) - start >= HEADER_SIZE:
        end = start + HEADER_SIZE + int.from_bytes(buffer[start : start + 4], "big")
        if len(buffer) < end:
            break
        number = int.from_bytes(buffer[start + 4 : start + HEADER_SIZE], "big")
        found.append((number, bytes(buffer[start + HEADER_SIZE : end])))
        start = end
    del buffer[:start]
    return found


def floor_server(port: str) -> None:
    import trio

    async def serve(stream: trio.SocketStream) -> None:
        stream.setsockopt(6, 1, True)  # TCP_NODELAY
        buffer = bytearray()
        while data := await stream.receive_some(1 << 16):
            buffer += data
            await stream.send_all(b"".join(frame(n, body) for n, body in frames(buffer)))

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(partial(trio.serve_tcp, serve, int(port), host="127.0.0.1"))
            print("ready", flush=True)

    trio.run(main)


def floor(port: str) -> None:
    import trio

    async def main() -> None:
        stream = await trio.open_tcp_stream("127.0.0.1", int(port))
        stream.setsockopt(6, 1, True)
        pending: dict[int, tuple[trio.lowlevel.Task, list[bytes]]] = {}
        unsent: list[bytes] = []
        awake = trio.Event()
        count = 0

        async def write() -> None:
            nonlocal awake
            while True:
                if not unsent:
                    awake = trio.Event()
                    await awake.wait()
                data = b"".join(unsent)
                unsent.clear()
                await stream.send_all(data)

        async def read() -> None:
            buffer = bytearray()
            while data := await stream.receive_some(1 << 16):
                buffer += data
                for number, body in frames(buffer):
                    task, response = pending.pop(number)
                    response.append(body)
                    trio.lowlevel.reschedule(task)

        async def work(number: int) -> object:
            nonlocal count
            count += 1
            response: list[bytes] = []
            pending[count] = (trio.lowlevel.current_task(), response)
            unsent.append(frame(count, BODY))
            awake.set()
            await trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.FAILED)
            return response[0]

        async with trio.open_nursery() as nursery:
            nursery.start_soon(write)
            nursery.start_soon(read)
            await serve_rounds_with_trio(always(work))
            nursery.cancel_scope.cancel()

    trio.run(main)


# The main process.

WORKERS: dict[str, Callable[[str], None]] = {
    "ours-server": ours_server,
    "ours": ours,
    "ours-stream": partial(ours, streams=True),
    "ours-tls-server": partial(ours_server, secret=SECRET),
    "ours-tls": partial(ours, secret=SECRET),
    "ours-asyncio": ours_asyncio,
    "ours-blocking": ours_blocking,
    "grpc-server": grpc_server,
    "grpc": grpc_client,
    "grpc-stream": partial(grpc_client, streams=True),
    "grpc-blocking-server": grpc_blocking_server,
    "grpc-blocking": grpc_blocking,
    "floor-server": floor_server,
    "floor": floor,
}

CLIENTS = {
    "ours-server": ("ours", "ours-stream", "ours-asyncio", "ours-blocking"),
    "ours-tls-server": ("ours-tls",),
    "grpc-server": ("grpc", "grpc-stream"),
    "grpc-blocking-server": ("grpc-blocking",),
    "floor-server": ("floor",),
}


def benchmark(rounds: int, seconds: float, report: Callable[[str], None]) -> list[Comparison]:
    folder = Path(tempfile.mkdtemp(prefix="microos-bench-"))
    try:
        with ExitStack() as stack:
            sides: dict[str, Side] = {}
            for name, port in zip(CLIENTS, free_ports(len(CLIENTS)), strict=True):
                server(stack, folder, __file__, name, str(port))
                for client in CLIENTS[name]:
                    sides[client] = worker(stack, folder, __file__, client, str(port))
            return measure(CLAIMS, sides, rounds, seconds, report)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def main() -> int:
    if sys.argv[1:2] == ["--worker"]:
        WORKERS[sys.argv[2]](*sys.argv[3:])
        return 0
    if importlib.util.find_spec("grpc") is None:
        print("needs grpcio: pip install --group bench", file=sys.stderr)
        return 1
    about = machine(f"grpcio {importlib.import_module('grpc').__version__}")
    return run("Compare microos RPC with gRPC.", "rpc_vs_peers.txt", about, benchmark)


if __name__ == "__main__":
    sys.exit(main())
