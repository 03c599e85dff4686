"""Events on Kafka, compared with its client library used directly.

    python benchmarks/event_engines.py [--quick] [--json] [--save]

| claim | operation | goal |
|---|---|---|
| `kafka.publish` | the server acknowledges a keyed event, with 64 in flight | 0.7 |
| `kafka.consume` | an `async def` handler in a consumer group works off a backlog | 0.2 |

Both sides run in asyncio, convert pydantic models, and use the same server. The direct producer
has our options, and sends CloudEvents headers too. The direct consumer handles each batch in a
plain loop, without timeouts, retries or concurrency. The latency columns of `consume` show the mean
time per event.

Finally, a new process works off a backlog of a million events, or a tenth of that with `--quick`.
Its peak memory should stay under 200 MB. Its rate includes fetching and converting the records,
whereas both sides of `consume` have prefetched theirs by the time that the handler may start.

Requires `tests/support/servers/fetch kafka`.
"""

import asyncio
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import ExitStack, asynccontextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

from _harness import (
    Claim,
    Round,
    Side,
    always,
    machine,
    measure,
    parse_options,
    print_round,
    report_progress,
    serve_rounds_with_asyncio,
    worker,
)
from _harness import publish as publish_results
from pydantic import BaseModel

IN_FLIGHT = 64
BACKLOG = 10_000
LARGE_BACKLOG = 1_000_000

CLAIMS = [
    Claim(f"kafka.{kind}", f"ours-kafka-{kind}", f"direct-kafka-{kind}", IN_FLIGHT)
    for kind in ("publish", "consume")
]


class Order(BaseModel):
    id: int
    item: str
    customer: str
    total_cents: int


Publish = Callable[[int], Awaitable[object]]
Handler = Callable[[Order], Coroutine[Any, Any, None]]


def order(number: int) -> Order:
    return Order(id=number, item="book", customer=f"customer-{number % 1000}", total_cents=995)


@asynccontextmanager
async def ours(url: str, topic: str, handler: Handler | None) -> AsyncIterator[Publish]:
    import microos
    from microos import aio

    service = microos.Service("bench")
    if handler is not None:
        service.on(topic, group=topic, durable=True, timeout=600.0)(handler)
    settings = microos.Settings.local(cluster=topic, event={"backend": url, "platform": False})
    async with aio.open(service, settings=settings) as node:
        await node.wait_ready(60.0)
        orders = node.events.topic(topic, Order)

        async def publish(number: int) -> None:
            value = order(number)
            await orders.publish(value, key=value.customer, timeout=60.0)

        yield publish


@asynccontextmanager
async def direct_kafka(url: str, topic: str, handler: Handler | None) -> AsyncIterator[Publish]:
    from confluent_kafka import Consumer, Producer
    from confluent_kafka.admin import AdminClient
    from confluent_kafka.cimpl import NewTopic

    options: dict[str, Any] = {"bootstrap.servers": url.removeprefix("kafka://")}
    options["socket.nagle.disable"] = True
    admin = AdminClient(options)
    admin.create_topics([NewTopic(topic, 12)])[topic].result()
    producer = Producer({**options, "enable.idempotence": True, "linger.ms": 1})
    loop, delivered = asyncio.get_running_loop(), list[asyncio.Future[None]]()

    def resolve(futures: list[asyncio.Future[None]]) -> None:
        for future in futures:
            future.set_result(None)

    def poll() -> None:
        while True:
            if producer.poll(1.0):
                loop.call_soon_threadsafe(resolve, delivered.copy())
                delivered.clear()

    async def publish(number: int) -> None:
        value, future = order(number), loop.create_future()
        headers: Any = {
            "ce_specversion": "1.0",
            "ce_id": uuid4().hex,
            "ce_source": "/bench",
            "ce_type": topic,
            "ce_time": datetime.now(UTC).isoformat(),
            "content-type": "application/json",
        }
        producer.produce(
            topic,
            value.model_dump_json(),
            value.customer,
            headers=headers,
            on_delivery=lambda *_: delivered.append(future),
        )
        await future

    async def consume(handler: Handler) -> None:
        group = {"group.id": topic, "auto.offset.reset": "earliest", "fetch.queue.backoff.ms": 20}
        consumer = Consumer({**options, **group})
        consumer.subscribe([topic])
        while True:
            for message in await asyncio.to_thread(consumer.consume, 500, 0.01):
                await handler(Order.model_validate_json(message.value() or b""))

    threading.Thread(target=poll, daemon=True).start()
    async with asyncio.TaskGroup() as tasks:
        if handler is not None:
            tasks.create_task(consume(handler))
        yield publish


async def serve(name: str, url: str) -> None:
    side, _, kind = name.split("-")
    connect = ours if side == "ours" else direct_kafka
    if kind == "publish":
        async with connect(url, name, None) as publish:
            return await serve_rounds_with_asyncio(always(publish))

    may_start, is_done, left = asyncio.Event(), asyncio.Event(), 0

    async def handle(order: Order) -> None:
        nonlocal left
        await may_start.wait()
        left -= 1
        if not left:
            is_done.set()

    async def fill(publish: Publish, first: int) -> None:
        for number in range(first, BACKLOG, IN_FLIGHT):
            await publish(number)

    async with connect(url, name, handle) as publish:
        while await asyncio.to_thread(sys.stdin.readline):
            may_start.clear()
            is_done.clear()
            left = BACKLOG
            await asyncio.gather(*map(partial(fill, publish), range(IN_FLIGHT)))
            started = time.perf_counter()
            may_start.set()
            await is_done.wait()
            each = (time.perf_counter() - started) / BACKLOG
            print_round(Round(1 / each, each * 1000, each * 1000))


def fill_topic(url: str, topic: str, count: int) -> None:
    """Publish a backlog of the records that we would write, without waiting for each one."""
    from confluent_kafka import Producer

    from microos._base.values import codec_of
    from microos.event._kafka.cluster import KafkaCluster
    from microos.event._kafka.records import to_kafka
    from microos.event._record import EventRecord

    cluster = KafkaCluster(url, topic)
    cluster.create(topic)
    data = codec_of(Order, topic).encode(order(0))
    now = time.time_ns() // 1000
    record = EventRecord(topic, "", uuid4().hex, now, "bench", data, span=uuid4().bytes + b"\2" * 9)
    value, headers = to_kafka(record, topic)
    producer = Producer({**cluster.url.options, "enable.idempotence": True, "linger.ms": 50})
    for number in range(count):
        producer.produce(topic, value, f"customer-{number % 1000}", headers=headers)
        if number % 50_000 == 0:
            producer.flush()
    producer.flush()


async def drain(url: str, topic: str, count: int) -> None:
    """Handle a backlog, and print the events per second and the peak memory in bytes."""
    is_done = asyncio.Event()
    handled = 0
    started = 0.0

    async def handle(order: Order) -> None:
        nonlocal handled, started
        started = started or time.perf_counter()
        handled += 1
        if handled == count:
            is_done.set()

    async with ours(url, topic, handle):
        await is_done.wait()
        rate = count / (time.perf_counter() - started)
    print(rate, peak_memory())


def peak_memory() -> int:
    """Return the peak RSS in bytes. `ru_maxrss` would include the parent's from before the exec."""
    status = Path("/proc/self/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) * 1024


def measure_backlog(url: str, count: int) -> str:
    fill_topic(url, "backlog", count)
    command = [sys.executable, __file__, "--drain", url, "backlog", str(count)]
    rate, peak = map(float, subprocess.check_output(command).split())
    return f"A backlog of {count:,} events: {rate:.0f}/s, with a peak RSS of {peak / 1e6:.0f} MB"


def main() -> None:
    sys.path.insert(0, str(Path(__file__).parents[1]))
    from tests.support.servers.kafka import running_kafka
    from tests.support.servers.programs import extend_path

    options = parse_options(__doc__.splitlines()[0], seconds=2.0)
    about = machine()
    extend_path()
    with running_kafka() as kafka:
        with ExitStack() as stack:
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            sides: dict[str, Side] = {
                name: worker(stack, folder, str(Path(__file__).resolve()), name, kafka.url)
                for claim in CLAIMS
                for name in (claim.ours, claim.peer)
            }
            found = measure(CLAIMS, sides, options.rounds, options.seconds)
        count = LARGE_BACKLOG // 10 if "--quick" in sys.argv else LARGE_BACKLOG
        footnote = measure_backlog(kafka.url, count)
    report_progress(footnote)
    publish_results(found, options, about, "event_engines.txt", footnote=footnote)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--worker"]:
        asyncio.run(serve(*sys.argv[2:]))
    elif sys.argv[1:2] == ["--drain"]:
        asyncio.run(drain(sys.argv[2], sys.argv[3], int(sys.argv[4])))
    else:
        main()
