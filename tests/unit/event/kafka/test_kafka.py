"""Events on a real Kafka broker. `test_backends.py` has the suite that all backends share."""

import json
import os
import signal
import struct
import sys
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pydantic
import pytest
import trio
from cloudevents.core.bindings.kafka import KafkaMessage, from_binary, to_binary, to_structured
from cloudevents.core.formats.json import JSONFormat
from cloudevents.core.v1.event import CloudEvent
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

import microos
from microos import Event, Service, Settings, blocking
from microos._kernel.execution.portal.proxy import handle_of
from microos._node.node import Node
from microos.errors import (
    LimitError,
    RejectedError,
    SettingsError,
    UnavailableError,
    UncertainError,
)
from microos.event._groups.commands import PartitionProgress, UnackedEvent
from microos.event._groups.node_groups import ConsumerGroups
from microos.event._kafka.backpressure import BACKLOG_MAX
from microos.event._kafka.cluster import KafkaCluster, KafkaError, KafkaException
from microos.event._kafka.poller import KafkaPoller
from microos.event._kafka.progress import METADATA_MAX, from_commit, to_commit
from microos.event._kafka.records import STRUCTURED
from microos.settings._kafka_url import parse_url
from tests.support.processes import eventually, suspend
from tests.support.servers.kafka import KafkaServer
from tests.unit.event.backends import opened, until

pytestmark = pytest.mark.usefixtures("short_delays")

TRACE = "0af7651916cd43dd8448eb211c80319c"


class Order(pydantic.BaseModel):
    id: int
    total: Decimal = Decimal("9.95")
    placed: datetime | None = None


@asynccontextmanager
async def client_of(member: Node, *services: Service, **changes: Any) -> AsyncIterator[Node]:
    settings = Settings.local(client=True, event={"backend": member._kernel.settings.event.backend})
    settings = settings.replace(**changes)
    async with microos.open(*services, settings=settings, seeds=[member.address]) as node:
        await node.wait_ready(60.0)
        yield node


def plain_options(url: str) -> dict[str, Any]:
    return {"bootstrap.servers": parse_url(url).options["bootstrap.servers"]}


def read_plainly(url: str, topic: str, number: int) -> list[Any]:
    consumer = Consumer({**plain_options(url), "group.id": "plain"})
    name = parse_url(url).prefix + topic
    consumer.assign([TopicPartition(name, n, OFFSET_BEGINNING) for n in range(4)])
    messages = consumer.consume(number, 60.0)
    consumer.close()
    return messages


def test_offsets_are_requested_again_until_a_new_partition_has_a_leader() -> None:
    cluster = KafkaCluster("kafka://127.0.0.1:9092", "shop")
    no_leader = KafkaException(KafkaError(KafkaError.NOT_LEADER_FOR_PARTITION))
    future = Mock(result=Mock(side_effect=[no_leader, Mock(offset=7)]))
    futures = {cluster.topic_partition(("orders", 0)): future}
    vars(cluster)["_admin"] = Mock(list_offsets=Mock(return_value=futures))

    assert cluster.offsets([("orders", 0)], None) == {("orders", 0): 7}


def test_a_topic_that_we_may_not_see_does_not_look_empty() -> None:
    cluster = KafkaCluster("kafka://127.0.0.1:9092", "shop")
    denied = Mock(error=KafkaError(KafkaError.TOPIC_AUTHORIZATION_FAILED), partitions={})
    admin = vars(cluster)["_admin"] = Mock()
    admin.list_topics.side_effect = lambda *name, **_: Mock(topics=dict.fromkeys(name[:1], denied))

    with pytest.raises(RejectedError, match="'orders'"):
        trio.run(cluster.run, cluster.partitions, ["orders"])


async def test_an_ordinary_consumer_reads_our_events(kafka: str) -> None:
    order = Order(id=1, placed=datetime(2026, 1, 2, tzinfo=UTC))
    values = [b"\xff", {"at": order.placed, 5: (b"x", Decimal(1))}, None, float("inf"), 1 << 63]
    async with opened(kafka) as (_, client):
        topic = client.events.topic("order.placed", Order)
        await topic.publish(order, key="foobar", id="o-1", metadata={"shop": "é\0.", "ce_id": "x"})
        await client.events.topic("odd").publish_many(values, keys=["abc"] * len(values))
        (ours,) = await client.events.search("order.placed")
        await client.events.topic("ce").publish(b'{"id": "x"}', id="\0y", content_type=STRUCTURED)
        assert [(e.id, e.value) for e in await client.events.search("ce")] == [("\0y", {"id": "x"})]
        assert [event.value for event in await client.events.search("odd")] == values
        async with topic.subscribe(since=0) as reader:
            assert (await anext(reader)).value == order
    assert (ours.id, ours.metadata, ours.content_type) == (
        "o-1",
        {"shop": "é\0.", "ce_id": "x"},
        "",
    )

    (message,) = read_plainly(kafka, "order.placed", 1)
    headers = dict(message.headers())
    event = from_binary(KafkaMessage(headers, message.key(), message.value()), JSONFormat())
    assert (event.get_id(), event.get_type()) == ("o-1", "order.placed")
    assert event.get_source().endswith(ours.origin)
    assert event.get_data() == {"id": 1, "total": "9.95", "placed": "2026-01-02T00:00:00+00:00"}
    assert headers["traceparent"].startswith(f"00-{ours.trace}-{ours.span}-".encode())
    # These are the hashes that the tests of Kafka's `Utils.murmur2` expect.
    assert message.partition() == (-790332482 & 0x7FFF_FFFF) % 4
    first = read_plainly(kafka, "odd", 1)[0]
    assert (first.partition(), first.value()) == (479470107 % 4, b"\xff")


async def test_we_read_an_ordinary_producer(kafka: str) -> None:
    shop, orders, raw = Service("shop"), list[Event[Order]](), list[bytes]()

    @shop.on("order.placed", group="orders", durable=True)
    async def handle(order: Order, event: Event[Order]) -> None:
        orders.append(event)

    @shop.on("raw", group="raw", durable=True)
    async def handle_raw(data: bytes) -> None:
        raw.append(data)

    async with opened(kafka, shop) as (member, _):
        producer = Producer({**plain_options(kafka), "message.max.bytes": 4 << 20})
        prefix = parse_url(kafka).prefix
        send = partial(producer.produce, prefix + "order.placed", partition=0)
        attributes = {"type": "com.shop.order", "source": "/java", "partitionkey": "k"}
        attributes |= {"datacontenttype": "application/json"}
        attributes |= {"traceparent": f"00-{TRACE}-b7ad6b7169203331-01"}
        for n, convert in enumerate((to_binary, to_structured)):
            message = convert(CloudEvent({**attributes, "id": f"e{n}"}, {"id": n}), JSONFormat())
            send(message.value, message.key, headers=dict(message.headers))
        send(json.dumps({"id": 2}), headers={"a": None, "b": b"\xff" * 999})
        for unreadable in (None, b"\xff", b"1" * (2 << 20)):
            send(unreadable, b"\xfe" * 999, headers={f"h{n}": "" for n in range(99)})
        for data in (b"123", b"\xff"):
            producer.produce(prefix + "raw", data, "k")
        assert await trio.to_thread.run_sync(producer.flush, 60.0) == 0

        await until(lambda: len(orders) == 3 and len(raw) == 2)
        await until(member.events.dead_letters, "orders", length=3)
        found = await member.events.search("order.placed")
    assert sorted((e.value.id, e.id[:17], e.key, e.origin, e.trace) for e in orders) == [
        (0, "/java e0", "k", "/java", TRACE),
        (1, "/java e1", "k", "/java", TRACE),
        (2, "order.placed/0/2/", "", "", ""),
    ]
    assert found[0].metadata["type"] == "com.shop.order"
    assert [event.value for event in found[2:]] == [{"id": 2}, None, b"\xff", b""]
    assert raw == [b"123", b"\xff"]
    assert len(read_plainly(kafka, "order.placed.dlq", 3)) == 3


async def test_only_committed_transactions_are_read(kafka: str) -> None:
    shop, handled, prefix = Service("shop"), list[int](), parse_url(kafka).prefix
    producer = Producer({**plain_options(kafka), "transactional.id": prefix})

    @shop.on("order.placed", group="shop", durable=True)
    async def handle(number: int) -> None:
        handled.append(number)

    def produce() -> None:
        producer.init_transactions(60.0)
        ends = producer.commit_transaction, producer.abort_transaction, producer.flush
        for number, end in enumerate(ends):
            producer.begin_transaction()
            for _ in range(1 + number):
                producer.produce(prefix + "order.placed", b"%d" % number, "k")
            producer.flush(60.0)
            end(60.0)

    async def is_caught_up() -> bool:
        return [group.lag for group in await member.events.groups()] == [0]

    async with opened(kafka, shop) as (member, _):
        await trio.to_thread.run_sync(produce)
        await until(lambda: handled)
        await until(is_caught_up)
        found = await member.events.search("order.placed", reverse=True, limit=1)
        assert [event.value for event in found] == handled == [0]
        await trio.to_thread.run_sync(producer.commit_transaction, 60.0)
        await until(lambda: handled == [0, 2, 2, 2])


class Ledger:
    """A service that records the order of each key's events, and any overlap between them."""

    def __init__(self) -> None:
        self.service = Service("ledger")
        self.handled: dict[str, list[int]] = {}
        self.overlaps: list[int] = []
        self.acknowledged: set[int] = set()
        self.errors: set[type] = set()
        running: set[str] = set()

        @self.service.on("entry.*", group="ledger", durable=True)
        async def book(number: int, event: Event[int]) -> None:
            self.overlaps += [number] * (event.key in running)
            running.add(event.key)
            try:
                await trio.sleep(0.02)
                self.handled.setdefault(event.key, []).append(number)
            finally:
                running.discard(event.key)

    async def publish(self, node: Node) -> None:
        topic = node.events.topic("entry.made", int)
        for number in count():
            try:
                await topic.publish(number, key=f"k{number % 8}", timeout=2.0)
                self.acknowledged.add(number)
            except (UnavailableError, UncertainError) as error:
                self.errors.add(type(error))
                await trio.sleep(0.05)

    def numbers(self) -> list[int]:
        return [number for numbers in self.handled.values() for number in numbers]

    async def progress(self) -> None:
        target = len(set(self.numbers())) + 100
        await until(lambda: len(set(self.numbers())) >= target)


async def test_rebalances_under_load_neither_repeat_nor_reorder_events(kafka: str) -> None:
    ledger = Ledger()
    async with opened(kafka) as (member, _), client_of(member, ledger.service):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ledger.publish, member)
            await ledger.progress()
            for _ in range(2):
                async with client_of(member, ledger.service) as other:
                    consumer = other.events._parts.consumer_groups.consumers[-1]
                    await until(lambda: consumer.core and consumer.core.partitions)  # noqa: B023
                    await ledger.progress()
            nursery.cancel_scope.cancel()
        await until(lambda: ledger.acknowledged <= set(ledger.numbers()))
    assert ledger.overlaps == []
    assert all(numbers == sorted(set(numbers)) for numbers in ledger.handled.values())


async def test_a_failing_key_holds_back_the_offset_and_bounds_memory(kafka: str) -> None:
    shop, handled, attempts = Service("shop"), list[int](), list[int]()
    total = 3 * BACKLOG_MAX

    @shop.on("order.placed", group="shop", durable=True)
    async def handle(number: int, event: Event[int]) -> None:
        if number == 1:
            attempts.append(event.attempt)
            raise ValueError("not this one")
        handled.append(number)

    async with opened(kafka + "&partitions=1") as (member, _):
        keys = [*"abaa", *"b" * (total - 4)]
        await member.events.topic("order.placed", int).publish_many(range(total), keys=keys)
        async with client_of(member, shop) as node:
            await until(lambda: handled == [0, 2, 3] and len(attempts) == 2)
            core: Any = node.events._parts.consumer_groups.consumers[-1].core
            assert core.backlogs()[0] < 2 * BACKLOG_MAX
        broker: Any = member.events._broker
        assert [each.offset for each in broker._cluster.all_committed("shop").values()] == [1]
        (group,) = await member.events.groups()
        assert (group.lag, group.failing, group.oldest > 0) == (total - 3, 1, True)

        async with client_of(member, shop):
            await until(lambda: len(attempts) > 2)
            (failing,) = await member.events.failing("shop")
            await member.events.skip("shop", failing.id)
            await until(lambda: len(handled) >= total - 1)
        await member.events.delete_group("shop")
        assert broker._cluster.all_committed("shop") == {}
    assert attempts[:3] == [1, 2, 3]
    assert handled == [0, *range(2, total)]


async def test_large_events_behind_a_failing_key_pause_only_their_partition(
    kafka: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("microos.event._kafka.backpressure.MEMORY_SHARED", 10_000)
    shop, keys = Service("shop"), list[str]()

    @shop.on("image", group="shop", durable=True)
    async def handle(image: bytes, event: Event[bytes]) -> None:
        keys.append(event.key)
        if event.key == "foobar":
            raise ValueError("not this one")

    async with opened(kafka, shop) as (member, _):
        topic = member.events.topic("image", bytes)
        await topic.publish(bytes(20_000), key="foobar", timeout=60.0)
        await until(lambda: len(keys) > 1)
        await topic.publish(b"", key="abc")
        await until(lambda: "abc" in keys)
        assert await member.events.failing("shop")


async def test_events_that_kafka_deletes_unhandled_are_reported(
    kafka: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, handled, expired = Service("shop"), list[int](), list[int]()
    admin, may_handle, total = AdminClient(plain_options(kafka)), trio.Event(), 10
    monkeypatch.setattr(ConsumerGroups, "report_expired", lambda *given: expired.append(given[2]))
    monkeypatch.setattr("microos.event._kafka.backpressure.BACKLOG_MAX", 1)
    paused: list[Any] = []

    def pause(poller: KafkaPoller, consumer: Consumer, partitions: Any) -> None:
        original(poller, consumer, partitions)
        paused.extend(partitions)

    original = KafkaPoller._pause
    monkeypatch.setattr(KafkaPoller, "_pause", pause)

    @shop.on("order.placed", group="shop", durable=True)
    async def handle(number: int) -> None:
        await may_handle.wait()
        handled.append(number)

    async def publish_and_delete(start: int) -> None:
        await topic.publish_many(range(start, start + total), keys=["a"] * total)
        end = TopicPartition(parse_url(kafka).prefix + "order.placed", 0, start + total - 1)
        (deletion,) = admin.delete_records([end]).values()
        await trio.to_thread.run_sync(deletion.result)

    async with opened(kafka + "&partitions=1") as (member, _):
        topic = member.events.topic("order.placed", int)
        async with client_of(member, shop):
            await topic.publish(0, key="a", timeout=60.0)
            await until(lambda: paused)
            await publish_and_delete(1)
            may_handle.set()
            await until(lambda: len(handled) == 2)
        await publish_and_delete(total + 1)
        async with client_of(member, shop):
            await until(lambda: len(handled) == 3)
    assert (handled, expired) == ([0, total, 2 * total], [total - 1] * 2)


async def test_log_truncation_does_not_skip_a_failing_event(
    kafka: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, seen, original = Service("shop"), list[int](), KafkaPoller._receive
    truncations = [TopicPartition(parse_url(kafka).prefix + "order.placed", 0, 2)]

    def receive(poller: KafkaPoller, consumer: Consumer, timeout: float) -> Any:
        if 2 in seen and truncations:  # This is what librdkafka does after an unclean election.
            consumer.seek(truncations.pop())
        return original(poller, consumer, timeout)

    monkeypatch.setattr(KafkaPoller, "_receive", receive)

    @shop.on("order.placed", group="shop", durable=True, attempts=100)
    async def handle(number: int) -> None:
        if number == 0 and seen.count(2) < 2:
            raise ValueError("not yet")
        seen.append(number)

    async with opened(kafka + "&partitions=1", shop) as (member, _):
        await member.events.topic("order.placed", int).publish_many(range(3), timeout=60.0)
        await until(lambda: 0 in seen)


async def test_publishing_outlasts_a_deleted_topic_and_a_hung_broker(
    kafka: str, kafka_server: KafkaServer
) -> None:
    admin = AdminClient(plain_options(kafka))
    async with opened(kafka) as (member, _):
        topic = member.events.topic("order.placed", int)
        await topic.publish(1, timeout=60.0)
        assert kafka_server.process is not None
        suspend(kafka_server.process.pid)
        try:
            with pytest.raises(UncertainError):
                await topic.publish(2, timeout=0.1)
            with pytest.raises(UnavailableError):
                await topic.publish(3)
        finally:
            kafka_server.process.send_signal(signal.SIGCONT)

        async def is_published() -> bool:
            with suppress(UnavailableError, UncertainError):
                return bool(await topic.publish(4, timeout=1.0))
            return False

        await until(is_published)
        (deletion,) = admin.delete_topics([parse_url(kafka).prefix + "order.placed"]).values()
        await trio.to_thread.run_sync(deletion.result)
        with trio.fail_after(25):  # librdkafka takes 30 s to report that a topic is missing.
            await until(is_published)


async def test_a_record_that_cannot_be_queued_fails_only_its_own_call(kafka: str) -> None:
    async def publish(value: bytes) -> None:
        with suppress(LimitError):
            await topic.publish(value, key="k", timeout=60.0)
            published.append(value)

    published: list[bytes] = []
    async with opened(kafka + "&message.max.bytes=1000") as (member, _):
        topic = member.events.topic("image", bytes)
        await publish(b"first")
        async with trio.open_nursery() as nursery:
            for value in (bytes(2000), b"small") * 4:
                nursery.start_soon(publish, value)
        stored = [event.value for event in await member.events.search("image")]
    assert stored == published == [b"first", *[b"small"] * 4]


def test_a_thread_waits_for_a_hung_broker_until_its_timeout_or_the_shutdown(
    kafka: str, kafka_server: KafkaServer
) -> None:
    assert kafka_server.process is not None
    settings = Settings.local(event={"backend": kafka + "&message.timeout.ms=600000"})
    with ThreadPoolExecutor() as threads, ExitStack() as resumption:
        with blocking.open(settings=settings) as node:
            topic = node.events.topic("order.placed", int)
            topic.publish(1, timeout=60.0)
            resumption.callback(kafka_server.process.send_signal, signal.SIGCONT)
            suspend(kafka_server.process.pid)
            patient = threads.submit(topic.publish, 2, timeout=90.0)
            producer = handle_of(node).events._broker._producer
            eventually(lambda: producer._loops, "the call is waiting")
            with pytest.raises(UncertainError, match=r"no response within 0\.1 s"):
                topic.publish(3, timeout=0.1)
            assert not patient.done()
        with pytest.raises(UncertainError, match="producer was closed"):
            patient.result()


async def test_an_event_that_crashes_its_consumers_becomes_a_dead_letter(kafka: str) -> None:
    url = kafka + "&session.timeout.ms=2000"
    async with opened(url) as (member, _), trio.open_nursery() as nursery:
        environment = {"MICROOS_NODE": member.address, "MICROOS_EVENT__BACKEND": url}
        command = [sys.executable, str(Path(__file__).parents[1] / "crashing_member.py"), "1"]

        async def keep_restarting() -> None:
            while True:
                await trio.run_process(command, env=os.environ | environment, check=False)

        await member.events.topic("order.placed", int).publish(1)
        nursery.start_soon(keep_restarting)
        await until(member.events.groups)
        await until(member.events.dead_letters, "mailer")
        (letter,) = await member.events.dead_letters("mailer")
        nursery.cancel_scope.cancel()
    assert "the process crashed on every attempt" in letter.error


async def test_events_that_need_a_commit_each_do_not_wait_for_the_poll_timeout(
    kafka: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That is the fate of a backlog after two crashes, or two failovers of the coordinator."""
    monkeypatch.setattr("microos.event._kafka.consumer.COMMIT_INTERVAL", 0.7)
    shop, handled, prefix = Service("shop"), list[int](), parse_url(kafka).prefix

    @shop.on("order.placed", group="shop", durable=True)
    async def handle(number: int) -> None:
        handled.append(number)

    def commit_crashes() -> None:
        offset, metadata = to_commit(PartitionProgress(0, 0, crashes=2), 1)
        crashed = TopicPartition(prefix + "order.placed", 0, offset, metadata)
        with closing(Consumer({**plain_options(kafka), "group.id": prefix + "shop"})) as consumer:
            consumer.committed([crashed], 60.0)  # This waits for the group's coordinator.
            consumer.commit(offsets=[crashed], asynchronous=False)

    async with opened(kafka + "&partitions=1") as (member, _):
        topic = member.events.topic("order.placed", int)
        await topic.publish_many(range(100), keys=["a"] * 100, timeout=60.0)
        await trio.to_thread.run_sync(commit_crashes)
        async with client_of(member, shop):
            await until(lambda: len(handled) == 100)  # It gives up before 100 poll timeouts.


async def test_nothing_is_lost_when_the_broker_is_killed(
    kafka: str, kafka_server: KafkaServer
) -> None:
    ledger, mailer = Ledger(), Service("mailer")

    @mailer.task
    async def double(number: int) -> int:
        return 2 * number

    async def is_reported(node: Node, expected: bool) -> bool:
        return any(problem for _, _, problem, _ in node._kernel.engines.report()) == expected

    url = kafka + "&session.timeout.ms=4000&message.timeout.ms=4000"
    async with opened(url, ledger.service, mailer) as (member, client):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ledger.publish, client)
            await ledger.progress()
            groups = len(await member.events.groups())  # This caches the groups' coordinator.
            kafka_server.stop()
            try:
                await client.events.topic("entry.made", int).publish(-1, key="late", delay=0.001)
                assert await (await client.tasks.enqueue(double, 2)).result(timeout=60.0) == 4
                await until(is_reported, member, True)
                await until(lambda: UnavailableError in ledger.errors)
            finally:
                await trio.to_thread.run_sync(kafka_server.start)
            await until(lambda: "late" in ledger.handled)
            await ledger.progress()
            nursery.cancel_scope.cancel()
        await until(lambda: ledger.acknowledged <= set(ledger.numbers()))
        await until(is_reported, member, False)
        assert len(await member.events.groups()) == groups
    assert ledger.overlaps == []
    for numbers in ledger.handled.values():
        assert list(dict.fromkeys(numbers)) == sorted(set(numbers))


async def test_the_ping_reports_a_fenced_broker() -> None:
    """A broker that resumes after a hang omits itself from the metadata for a moment."""

    async def serve(stream: trio.SocketStream) -> None:
        data = b""
        with suppress(trio.BrokenResourceError):
            async for chunk in stream:
                data += chunk
                while len(data) >= (end := 4 + int.from_bytes(data[:4])):
                    request, data = data[4:end], data[end:]
                    # The only supported request, apart from ApiVersions, is Metadata v1.
                    body = struct.pack(">hbhhhbib", 0, 2, 3, 0, 1, 0, 0, 0)
                    if int.from_bytes(request[:2]) == 3:
                        body = struct.pack(">iii", 0, -1, 0)
                        if not is_fenced:
                            body = struct.pack(">iih9sihii", 1, 1, 9, b"127.0.0.1", port, -1, 1, 0)
                    await stream.send_all((4 + len(body)).to_bytes(4) + request[4:8] + body)

    async with trio.open_nursery() as nursery:
        (listener,) = await nursery.start(partial(trio.serve_tcp, serve, 0, host="127.0.0.1"))
        port, is_fenced = listener.socket.getsockname()[1], False
        cluster = KafkaCluster(f"kafka://127.0.0.1:{port}", "shop")
        await cluster.run(cluster.ping, 30.0)
        is_fenced = True
        with pytest.raises(UnavailableError):
            await cluster.run(cluster.ping, 0.5)
        nursery.cancel_scope.cancel()


async def test_the_move_to_kafka_loses_no_event(kafka: str, tmp_path: Path) -> None:
    shop, handled = Service("shop"), list[int]()

    @shop.on("order.placed", group="shop", durable=True, start="latest")
    async def handle(number: int) -> None:
        handled.append(number)

    settings = Settings.local(data_dir=str(tmp_path))
    async with microos.open(settings=settings) as member:
        await member.wait_ready(60.0)
        async with client_of(member, shop):
            pass
        await member.events.topic("order.placed", int).publish(1)
        await member.events.topic("order.placed", int).publish(2, delay=2.0)
    async with microos.open(settings=settings.replace(event={"backend": kafka})) as member:
        await member.wait_ready(60.0)
        await member.events.topic("order.placed", int).publish(3)
        async with client_of(member, shop):
            await until(lambda: {*handled} == {1, 2, 3})


async def test_what_kafka_cannot_do_is_rejected(kafka: str) -> None:
    async with opened(kafka) as (_, client):
        with pytest.raises(RejectedError, match="no order across partitions"):
            await client.events.search("order.*", after=5)
        with pytest.raises(RejectedError, match="no order across partitions"):
            await anext(client.events.topic("order.*").subscribe(after=5))
        with pytest.raises(RejectedError, match="quotas are not supported by Kafka"):
            await client.events.retention(quotas={"order.placed": 5})
        with pytest.raises(ValueError, match="invalid topic 'commandé': in Kafka"):
            await client.events.topic("commandé").publish(1, delay=5)


def test_a_user_name_selects_sasl_with_the_plain_mechanism() -> None:
    options = parse_url("kafka://shop:p%40ss@broker:9092").options

    assert options["security.protocol"] == "SASL_PLAINTEXT"
    assert options["sasl.mechanism"] == "PLAIN"
    assert options["sasl.password"] == "p@ss"


async def test_more_replicas_than_brokers_are_rejected(kafka: str) -> None:
    async with opened(kafka + "&replicas=3") as (member, _):
        with pytest.raises(RejectedError, match=r"event\.backend: .* 3 replicas on 1 broker"):
            await member.events.topic("order.placed").publish(1, timeout=60.0)


def test_an_outage_neither_rejects_a_new_topic_nor_lowers_its_replication() -> None:
    """Kafka blames the replication factor if all brokers are fenced, and with ZooKeeper if any."""
    cluster = KafkaCluster("kafka://127.0.0.1:9092", "shop")
    too_many = KafkaException(KafkaError(KafkaError.INVALID_REPLICATION_FACTOR))
    old_topic = Mock(partitions={0: Mock(replicas=[0, 1, 2])})
    admin = vars(cluster)["_admin"] = Mock()
    admin.list_topics.return_value = Mock(brokers={0: Mock()}, topics={"old": old_topic})
    admin.create_topics.return_value = {"new": Mock(result=Mock(side_effect=too_many))}

    with pytest.raises(UnavailableError):
        trio.run(cluster.run, cluster.create, "new")
    assert [call.args[0][0].replication_factor for call in admin.create_topics.call_args_list] == [
        3
    ]


@pytest.mark.parametrize(
    "option", ["sasl.mechanism=OAUTHBEARER", "sasl.mechanisms=AWS_MSK_IAM", "oauth_cb=shop.token"]
)
async def test_a_token_callback_is_reported_as_unsupported(option: str) -> None:
    with pytest.raises(SettingsError, match=r"token callbacks.*aren't supported"):
        async with opened(f"kafkas://a:1?security.protocol=SASL_SSL&{option}"):
            pass


@pytest.mark.parametrize(
    "rest",
    [
        *("u:hunter2/@x/y", "u:hunter2?@a:1", "a:99999", "a:1,", "a:1?acks=1", "a:1?partitions=0"),
        *("a:1?replicas=0", "a:1?sasl.password=hunter2"),
    ],
)
async def test_a_malformed_url_names_the_setting(rest: str) -> None:
    with pytest.raises(SettingsError, match=r"event\.backend") as raised:
        async with opened(f"kafka://{rest}"):
            pass
    assert "hunter2" not in str(raised.value)


def test_progress_that_does_not_fit_in_a_commit_is_truncated_safely() -> None:
    pending = tuple(UnackedEvent(1000 + n**2, n % 7) for n in range(5000))
    offset, metadata = to_commit(PartitionProgress(0, 1 << 40, pending), 900)

    restored = from_commit(offset, metadata, 900)

    assert (offset, len(metadata) <= METADATA_MAX) == (100, True)
    assert restored.pending == tuple(e for e in pending if e.position <= restored.position) != ()


async def test_a_version_without_a_share_hands_over_what_it_cannot_decode(
    kafka: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("microos.event._groups.delivery.UNDECODABLE_WAIT", 300.0)
    old, new = Service("shop", version="1"), Service("shop", version="2")
    by_old, attempts_by_new = list[int](), list[int]()

    @old.on("placed", group="shop", durable=True, attempts=1)
    async def take_number(value: int) -> None:
        by_old.append(value)

    @new.on("placed", group="shop", durable=True, attempts=1)
    async def take_anything(value: int | str, event: Event[Any]) -> None:
        attempts_by_new.append(event.attempt)

    keys = [str(number) for number in range(12)]
    async with opened(kafka, old) as (member, _):
        topic = member.events.topic("placed")
        await member.routes.split("shop", {"2": 1.0})
        await topic.publish_many(keys, keys=keys)
        await until(member.events.failing, "shop", length=12)
        async with client_of(member, new):
            await until(lambda: attempts_by_new == [1] * 12)
        await topic.publish(7)
        await until(lambda: by_old == [7])


def test_a_commit_keeps_the_backoff_and_the_wait_for_other_code() -> None:
    progress = PartitionProgress(
        0, 9, (UnackedEvent(5, 1, retry_at=99), UnackedEvent(7, undecodable_since=1234))
    )

    assert from_commit(*to_commit(progress, 0), 0) == progress
