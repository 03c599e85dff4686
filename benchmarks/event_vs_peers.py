"""Durable events compared with Redis Streams, and pub/sub compared with NATS, in the same run.

    python benchmarks/event_vs_peers.py [--quick] [--rounds N] [--json] [--save] [WORD...]

    ours    three member processes with data directories; the leader generates the load, except that
            client nodes do so for the last three claims
    redis   one redis-server that fsyncs every entry (`appendfsync always`), and for
            `event.consume`, one that persists nothing
    nats    one nats-server; as with microos, the publisher and subscriber are separate processes

| claim | ours | peer | goal |
|---|---|---|---|
| `event.publish.64` | an event is persisted by a majority | XADD, on one disk | 0.5 |
| `event.handled` | from publishing to the start of a durable handler | XADD and XREADGROUP | 0.5 |
| `event.consume` | an asyncio handler works off a backlog | XREADGROUP and XACK | 0.25 |
| `message.100` | another process receives and acknowledges 100 messages | nats-py | 1 |
| `lock.busy` | an uncontended lock under 1,000 events per second | without events | 0.67 |

The background events for `lock.busy` come from 20 tasks, each of which publishes sequentially.

In `event.consume`, both sides validate a pydantic model for each event. The Redis consumer reads
and acknowledges 500 events at a time, and handles them in a plain loop, without timeouts, retries
or concurrency. The latency columns show the mean time per event.

To run only some of the claims, pass their names or parts of their names.

    python benchmarks/event_vs_peers.py --memory

prints the peak memory of the `event.consume` consumer for a backlog of a million events instead.

Requires the Debian packages redis-server and nats-server, and the Python packages redis, nats-py
and pydantic (`pip install --group bench`).
"""

import asyncio
import importlib
import importlib.util
import itertools
import random
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[1]))  # For `tests`.

from _harness import (
    SEED,
    Claim,
    Comparison,
    Options,
    Round,
    Side,
    Work,
    always,
    free_ports,
    machine,
    measure,
    parse_options,
    print_round,
    publish,
    running,
    serve_rounds_with_asyncio,
    serve_rounds_with_trio,
    sides_of,
    worker,
)
from pydantic import BaseModel

from tests.support.servers.programs import extend_path

VALUE = random.Random(SEED).randbytes(100)
BATCH_SIZE = 100
"""The number of messages per acknowledgment."""
RATE = 1000
"""Background events per second during `lock.busy`."""
PUBLISHERS = 20
"""The number of tasks that publish the background events."""
BACKLOG = 50_000
"""The number of events per round of `event.consume`."""
LARGE_BACKLOG = 1_000_000
FILL_BATCH = 500
"""The number of events per request that fills the backlog, and per XREADGROUP."""

KINDS = ("publish", "handle", "member", "messages", "busy", "idle")
"""The kinds of microos process. The first three are members, and the rest are clients."""
CLIENTS = KINDS[3:]

CLAIMS = (
    Claim("event.publish.64", "ours-publish", "redis-publish", 64),
    Claim("event.handled", "ours-handle", "redis-handle", 1),
    Claim("event.consume", "ours-consume", "redis-consume", 64),
    Claim("message.100", "ours-messages", "nats-messages", 8),
    Claim("lock.busy", "ours-busy", "ours-idle", 1),
)


class Order(BaseModel):
    id: int
    item: str
    customer: str
    total_cents: int


def orders_from(first: int) -> list[Order]:
    return [
        Order(id=number, item="book", customer=f"customer-{number % 1000}", total_cents=995)
        for number in range(first, first + FILL_BATCH)
    ]


class Backlog:
    """Times how long its handler takes to see every event, once they have all been published."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._left = 0
        self._is_filled = asyncio.Event()
        self._is_done = asyncio.Event()

    async def handle(self, order: Order) -> None:
        await self._is_filled.wait()
        self._left -= 1
        if not self._left:
            self._is_done.set()

    async def measure(
        self,
        publish: Callable[[list[Order]], Awaitable[object]],
        drain: Callable[[], Awaitable[object]] | None = None,
    ) -> Round:
        self._is_filled.clear()
        self._is_done.clear()
        self._left = self._size
        for first in range(0, self._size, FILL_BATCH):
            await publish(orders_from(first))
        started = time.perf_counter()
        self._is_filled.set()
        if drain is not None:
            await drain()
        await self._is_done.wait()
        each = (time.perf_counter() - started) / self._size
        return Round(1 / each, each * 1000, each * 1000)


# microos.


async def confirm_all(node: Any) -> None:
    """Count incoming messages and acknowledge each complete batch."""
    counts: dict[int, int] = {}
    async with node.subscribe("bench.message", type=tuple[int, bytes]) as messages:
        async for message in messages:
            number = message.value[0]
            counts[number] = counts.get(number, 0) + 1
            if counts[number] == BATCH_SIZE:
                del counts[number]
                await node.publish("bench.confirmed", number)


def ours(kind: str, name: str, port: str, seeds: str) -> None:
    import trio

    import microos

    service = microos.Service(name)
    handled: dict[int, trio.Event] = {}
    """Completion signals, keyed by event or batch number."""

    if kind == "handle":

        @service.on("bench.handled", group="handle", durable=True)
        async def handle(number: int) -> None:
            if number in handled:
                handled[number].set()

    if kind == "messages":

        @service.on("bench.confirmed")
        async def confirm(number: int) -> None:
            if number in handled:
                handled[number].set()

    async def main() -> None:
        settings = microos.Settings.load(
            name=name,
            bind=f"127.0.0.1:{port}",
            seeds=tuple(seeds.split(",")),
            data_dir=None if kind in CLIENTS else Path("data"),
            client=kind in CLIENTS,
            cluster="bench",
            preset="lan",
        )
        async with microos.open(service, settings=settings) as node:
            await node.wait_ready(60.0)
            events = node.events.topic("bench.events", bytes)
            checked = node.events.topic("bench.handled", int)

            if kind == "member":
                await confirm_all(node)

            async def publish(number: int) -> object:
                return await events.publish(VALUE)

            async def handle(number: int) -> None:
                handled[number] = trio.Event()
                await checked.publish(number)
                await handled[number].wait()
                del handled[number]

            async def send(number: int) -> None:
                handled[number] = trio.Event()
                while not handled[number].is_set():  # Messages may be lost.
                    for _ in range(BATCH_SIZE):
                        await node.publish("bench.message", (number, VALUE))
                    with trio.move_on_after(1.0):
                        await handled[number].wait()
                del handled[number]

            async def lock(number: int) -> None:
                async with node.sync.lock(f"lock {number}"):
                    pass

            @asynccontextmanager
            async def busy() -> AsyncIterator[Work]:
                started = trio.current_time()

                async def publish_some(first: int) -> None:
                    for number in itertools.count(first, PUBLISHERS):
                        await trio.sleep_until(started + number / RATE)
                        await events.publish(VALUE)

                async with trio.open_nursery() as nursery:
                    for first in range(PUBLISHERS):
                        nursery.start_soon(publish_some, first)
                    yield lock
                    nursery.cancel_scope.cancel()

            @asynccontextmanager
            async def leading() -> AsyncIterator[Work]:
                group: Any = node._kernel.log.group
                with trio.fail_after(60.0):
                    while node.statistics().leader != node.name:
                        group.consensus.transfer(node.id)
                        await trio.sleep(0.1)
                yield publish if kind == "publish" else handle

            setups = {"busy": busy, "idle": always(lock), "messages": always(send)}
            await serve_rounds_with_trio(setups.get(kind, leading))

    trio.run(main)


def save_peak_memory() -> None:
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    Path("peak").write_text(str(peak if sys.platform == "darwin" else peak * 1024))


def ours_consume(port: str, seeds: str, size: str) -> None:
    import microos
    from microos import aio

    backlog = Backlog(int(size))
    service = microos.Service("consume")

    @service.on("bench.orders", group="consume", durable=True, timeout=600.0)
    async def consume(order: Order) -> None:
        await backlog.handle(order)

    async def main() -> None:
        settings = microos.Settings.load(
            bind=f"127.0.0.1:{port}",
            seeds=tuple(seeds.split(",")),
            client=True,
            cluster="bench",
            preset="lan",
        )
        async with aio.open(service, settings=settings) as node:
            await node.wait_ready(60.0)
            topic = node.events.topic("bench.orders", Order)

            async def publish(orders: list[Order]) -> object:
                keys = [order.customer for order in orders]
                return await topic.publish_many(orders, keys=keys, timeout=60.0)

            while await asyncio.to_thread(sys.stdin.readline):
                measured = await backlog.measure(publish)
                save_peak_memory()
                print_round(measured)

    asyncio.run(main())


# Redis and NATS.


def redis(kind: str, port: str) -> None:
    asyncio_redis: Any = importlib.import_module("redis.asyncio")

    async def main() -> None:
        pool = asyncio_redis.ConnectionPool(host="127.0.0.1", port=int(port), max_connections=80)
        async with asyncio_redis.Redis(connection_pool=pool) as client:
            handled: dict[int, asyncio.Event] = {}

            async def publish(number: int) -> object:
                return await client.xadd("events", {"value": VALUE})

            async def handle(number: int) -> None:
                handled[number] = asyncio.Event()
                await client.xadd("handled", {"value": number})
                await handled[number].wait()
                del handled[number]

            async def read() -> None:
                await client.xgroup_create("handled", "group", mkstream=True)
                while True:
                    found = await client.xreadgroup(
                        "group", "reader", {"handled": ">"}, count=100, block=1000
                    )
                    for _, entries in found:
                        for id, fields in entries:
                            event = handled.get(int(fields[b"value"]))
                            if event is not None:
                                event.set()
                            await client.xack("handled", "group", id)

            if kind == "publish":
                await serve_rounds_with_asyncio(always(publish))
                return
            reading = asyncio.create_task(read())
            await serve_rounds_with_asyncio(always(handle))
            reading.cancel()

    asyncio.run(main())


def redis_consume(port: str) -> None:
    client = importlib.import_module("redis.asyncio").Redis(host="127.0.0.1", port=int(port))
    backlog = Backlog(BACKLOG)

    async def publish(orders: list[Order]) -> object:
        pipeline = client.pipeline(transaction=False)
        for order in orders:
            pipeline.xadd("orders", {"value": order.model_dump_json()})
        return await pipeline.execute()

    async def drain() -> None:
        while found := await client.xreadgroup("group", "one", {"orders": ">"}, count=FILL_BATCH):
            ((_, entries),) = found
            for _, fields in entries:
                await backlog.handle(Order.model_validate_json(fields[b"value"]))
            await client.xack("orders", "group", *(id for id, _ in entries))

    async def main() -> None:
        while await asyncio.to_thread(sys.stdin.readline):
            await client.delete("orders")
            await client.xgroup_create("orders", "group", mkstream=True)
            print_round(await backlog.measure(publish, drain))

    asyncio.run(main())


def nats(kind: str, port: str) -> None:
    client_of: Any = importlib.import_module("nats")

    async def main() -> None:
        client = await client_of.connect(f"nats://127.0.0.1:{port}")
        counts: dict[int, int] = {}
        handled: dict[int, asyncio.Event] = {}

        async def count(message: Any) -> None:
            number = int.from_bytes(message.data[:8], "big")
            counts[number] = counts.get(number, 0) + 1
            if counts[number] == BATCH_SIZE:
                del counts[number]
                await client.publish("confirmed", message.data[:8])

        async def confirm(message: Any) -> None:
            handled[int.from_bytes(message.data, "big")].set()

        async def send(number: int) -> None:
            handled[number] = asyncio.Event()
            for _ in range(BATCH_SIZE):
                await client.publish("messages", number.to_bytes(8, "big") + VALUE)
            await handled[number].wait()
            del handled[number]

        if kind == "count":
            await client.subscribe("messages", cb=count)
            await asyncio.Event().wait()
        await client.subscribe("confirmed", cb=confirm)
        await serve_rounds_with_asyncio(always(send))

    asyncio.run(main())


# The main process.

WORKERS: dict[str, Callable[..., None]] = {
    **{f"ours-{kind}": partial(ours, kind) for kind in KINDS},
    "ours-consume": ours_consume,
    "redis-consume": redis_consume,
    "redis-publish": partial(redis, "publish"),
    "redis-handle": partial(redis, "handle"),
    "nats-count": partial(nats, "count"),
    "nats-messages": partial(nats, "messages"),
}


def benchmark(claims: list[Claim], options: Options) -> list[Comparison]:
    folder = Path(tempfile.mkdtemp(prefix="microos-bench-"))
    try:
        with ExitStack() as stack:
            *ports, consumer_port, redis_port, volatile_port, nats_port = free_ports(10)
            seeds = ",".join(f"127.0.0.1:{port}" for port in ports[:3])
            sides: dict[str, Side] = {}
            for kind, port in zip(KINDS, ports, strict=True):
                name = f"ours-{kind}"
                side = worker(stack, folder, __file__, name, name, str(port), seeds)
                if kind != "member":
                    sides[name] = side
            sides["ours-consume"] = worker(
                stack, folder, __file__, "ours-consume", str(consumer_port), seeds, str(BACKLOG)
            )
            command = ["redis-server", "--port", str(volatile_port), "--save", ""]
            stack.enter_context(running(command, folder / "volatile-redis"))
            sides["redis-consume"] = worker(
                stack, folder, __file__, "redis-consume", str(volatile_port)
            )
            command = ["redis-server", "--port", str(redis_port), "--save", ""]
            command += ["--appendonly", "yes", "--appendfsync", "always"]
            stack.enter_context(running(command, folder / "redis"))
            command = ["nats-server", "--addr", "127.0.0.1", "--port", str(nats_port)]
            stack.enter_context(running(command, folder / "nats"))
            for name in ("redis-publish", "redis-handle"):
                sides[name] = worker(stack, folder, __file__, name, str(redis_port))
            worker(stack, folder, __file__, "nats-count", str(nats_port))
            sides["nats-messages"] = worker(
                stack, folder, __file__, "nats-messages", str(nats_port)
            )
            measured = {name: sides[name] for name in sides_of(claims)}
            return measure(claims, measured, options.rounds, options.seconds)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def report_memory() -> None:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="microos-bench-")))
        *ports, consumer_port = map(str, free_ports(4))
        seeds = ",".join(f"127.0.0.1:{port}" for port in ports)
        for kind, port in zip(KINDS[:3], ports, strict=True):
            worker(stack, folder, __file__, f"ours-{kind}", f"ours-{kind}", port, seeds)
        size = str(LARGE_BACKLOG)
        consumer = worker(stack, folder, __file__, "ours-consume", consumer_port, seeds, size)
        rate = consumer.round(1, 0.0).per_second
        peak = int((folder / "ours-consume" / "peak").read_text())
    print(f"{LARGE_BACKLOG:,} events at {rate:,.0f}/s, with a peak RSS of {peak / 1e6:.0f} MB")


def main() -> int:
    if sys.argv[1:2] == ["--worker"]:
        WORKERS[sys.argv[2]](*sys.argv[3:])
        return 0
    if sys.argv[1:] == ["--memory"]:
        report_memory()
        return 0
    extend_path()
    servers = all(map(shutil.which, ("redis-server", "nats-server")))
    if not servers or not all(map(importlib.util.find_spec, ("redis", "nats"))):
        print(
            "needs redis-server and nats-server (Debian packages of these names), and "
            "pip install --group bench",
            file=sys.stderr,
        )
        return 1
    version = subprocess.run(
        ["redis-server", "--version"], capture_output=True, text=True, check=True
    )
    about = machine(" ".join(version.stdout.split()[:3]))
    description = "Compare microos events with Redis Streams and NATS."
    options = parse_options(description, 2.0, [claim.name for claim in CLAIMS])
    found = benchmark([claim for claim in CLAIMS if claim.name in options.selected], options)
    publish(found, options, about, "event_vs_peers.txt", CLAIMS)
    return 0


if __name__ == "__main__":
    sys.exit(main())
