"""Conformance tests for all event backends: the Raft log and Kafka."""

import os
import sys
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

import microos
from microos import Event, Service, Settings
from microos._base import limits
from microos._node.node import Node
from microos.errors import (
    ConflictError,
    LimitError,
    NoQuorumError,
    SettingsError,
    UnavailableError,
    UncertainError,
)
from microos.event._log.chunk import EventFilter
from microos.event._log.local import EventLog
from microos.event._record import PARTITIONS
from microos.event._store import EventPage
from tests.support.processes import eventually
from tests.support.scenarios.clients import start_client
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.unit.event.backends import opened

MANY = 250
"""Enough events to span several batches and partitions."""


def is_partitioned(node: Node) -> bool:
    """Return whether the backend is Kafka, which has no total order and doesn't deduplicate."""
    return node.events._broker is not None


async def catch_up(nodes: Sequence[Node]) -> None:
    """Wait until each node's copy of the log has the events that the others have published."""
    if is_partitioned(nodes[0]):
        return
    stores = [node.events._store for node in nodes]
    end = max([await store.end() for store in stores])
    for store in stores:
        while await store.end() < end:  # noqa: ASYNC110
            await trio.sleep(0.001)


async def conform(nodes: Sequence[Node]) -> None:
    """Publish on all nodes in turn, and compare what each of them reads."""
    first = nodes[0].events
    begin = await first._store.end()
    stored: list[str] = []
    for n in range(8):
        topic = nodes[n % len(nodes)].events.topic(("order.placed", "order.paid")[n % 3 == 0], int)
        stored.append(await topic.publish(n, key=f"k{n // 2 % 2}", metadata={"half": str(n // 4)}))
    await catch_up(nodes)

    events = await first.search(limit=100)
    assert [(event.id, event.value) for event in events] == [*zip(stored, range(8), strict=True)]
    assert len({event.position for event in events if 0 < event.position < 1 << 63}) == 8
    if not is_partitioned(nodes[0]):
        assert [event.position for event in events] == sorted(event.position for event in events)
        assert begin < events[0].position
        assert await first._store.end() == events[-1].position

    await ignore_repeated_ids(nodes)
    events = await first.search(limit=100)
    for node in nodes[is_partitioned(nodes[0]) :]:  # Members and clients read Kafka alike.
        await search(node, events)
    for node in nodes:
        await subscribe(node, events)
    await read_many(nodes)


async def ignore_repeated_ids(nodes: Sequence[Node]) -> None:
    topics = [node.events.topic("bill.sent", int) for node in nodes]
    assert await topics[0].publish(10, id="a") == "a"
    assert await topics[-1].publish(11, id="a") == "a"
    assert await nodes[0].events.topic("bill.paid", int).publish(12, id="a") == "a"
    ids = await topics[-1].publish_many([13, 14, 15, 16], ids=["b", "a", "", "b"])
    assert ids[:2] + ids[3:] == ["b", "a", "b"]
    await catch_up(nodes)
    stored = [*range(10, 17)] if is_partitioned(nodes[0]) else [10, 12, 13, 15]
    assert [e.value for e in await nodes[0].events.search("bill.**", limit=9)] == stored


async def search(node: Node, events: Sequence[Event[Any]]) -> None:
    """Compare searches with a filter of the list of all events."""
    third, seventh = events[2].time, events[6].time
    filters: list[tuple[dict[str, Any], Callable[[Event[Any]], bool]]] = [
        ({}, lambda event: True),
        ({"topic": "order.paid"}, lambda event: event.topic == "order.paid"),
        ({"topic": "*.paid"}, lambda event: event.topic.endswith(".paid")),
        ({"key": "k1"}, lambda event: event.key == "k1"),
        ({"origin": events[1].origin}, lambda event: event.origin == events[1].origin),
        ({"since": third}, lambda event: event.time >= third),
        ({"until": third}, lambda event: event.time < third),
        ({"since": third, "until": seventh}, lambda event: third <= event.time < seventh),
        ({"topic": "missing"}, lambda event: False),
    ]
    for arguments, selects in filters:
        expected = [event for event in events if selects(event)]
        for offset, limit in ((0, 100), (0, 2), (1, 3), (2, 0), (100, 2)):
            for reverse in (False, True):
                found = await node.events.search(
                    **arguments, offset=offset, limit=limit, reverse=reverse
                )
                ordered = expected[::-1] if reverse else expected
                assert found == ordered[offset : offset + limit], (arguments, offset, reverse)
    assert await node.events.chain("k0") == [event for event in events if event.key == "k0"]


async def subscribe(node: Node, events: Sequence[Event[Any]]) -> None:
    """Read from a position, from a time, and with a filter. Then wait for new events."""
    topic = node.events.topic("order.*", int)
    orders = [event for event in events if event.topic.startswith("order.")]

    async def read(count: int, **arguments: Any) -> list[Event[int]]:
        async with topic.subscribe(**arguments) as reader:
            found = [await anext(reader) for _ in range(count)]
        return sorted(found, key=orders.index) if is_partitioned(node) else found

    if not is_partitioned(node):
        assert await read(6, after=orders[1].position) == orders[2:]
    since = orders[3].time
    later = [event for event in orders if event.time >= since]  # Node clocks differ.
    assert await read(len(later), since=since) == later
    assert await read(4, since=0, metadata={"half": "1"}) == orders[4:]

    store, clock = node.events._store, node._kernel.runtime.clock
    await node._kernel.log.barrier(timeout=5.0)  # Another node has just published.
    end = await store.end()
    page = await store.read(end, EventFilter(), until=clock.now() + 0.01)
    assert (page.events, page.position) == ((), end)

    values: list[int] = []
    async with topic.subscribe() as one, topic.subscribe() as other, trio.open_nursery() as nursery:

        async def collect(reader: Any) -> None:
            values.append((await anext(reader)).value)

        nursery.start_soon(collect, one)
        nursery.start_soon(collect, other)
        await node.events.topic("other.topic", int).publish(0)
        await node.events.topic("order.placed", int).publish(99)
    assert values == [99, 99]


async def read_many(nodes: Sequence[Node]) -> None:
    """Read more events than fit in one response, and split them across partitions."""
    topic = nodes[-1].events.topic("many", int)
    for n in range(20):
        await topic.publish(n)
    for begin in range(20, MANY, 46):
        await topic.publish_many(range(begin, begin + 46))
    await nodes[-1].events.topic("rare", int).publish(1)
    await catch_up(nodes)
    for node in nodes:
        found = await node.events.search("many", offset=30, limit=MANY)
        assert [event.value for event in found] == [*range(30, MANY)]
        found = await node.events.search("many", offset=30, limit=MANY, reverse=True)
        assert [event.value for event in found] == [*range(MANY - 31, -1, -1)]
        async with node.events.topic("many", int).subscribe(since=0) as reader:
            assert [(await anext(reader)).value for _ in range(MANY)] == [*range(MANY)]

        assert [event.value for event in await node.events.search("rare", after=0)] == [1]
        if is_partitioned(node):
            continue
        store = node.events._store
        every = await store.search(EventFilter(("many",)), limit=MANY)
        assert len({event.key % PARTITIONS for event in every.events[:20]}) > 8
        low = (1 << PARTITIONS // 2) - 1
        some = await store.search(EventFilter(("many",), low), limit=MANY)
        assert some.events == tuple(
            event for event in every.events if event.key % PARTITIONS < PARTITIONS // 2
        )


# The Raft log.


@pytest.mark.sim
@pytest.mark.slow
def test_events_in_the_log_conform() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.wait_until(lambda: len(cluster.nodes) == 3, 30.0)
        await start_client(cluster, 3)
        await cluster.ready()
        await conform([cluster[0], cluster[3]])

        await cluster[0].events.retention(quotas={"small": 1500})
        with pytest.raises(ValueError, match=r"invalid topic 'small\.\*'"):
            await cluster[0].events.retention(quotas={"small.*": 1500})
        small = cluster[3].events.topic("small", bytes)
        with pytest.raises(LimitError, match="its quota of 1500 bytes"):
            await small.publish_many([bytes(1000), bytes(1000)])
        assert await cluster[0].events.search("small") == []

        await cluster[0].events.retention(quotas={"large": 700_000})
        with pytest.raises(UncertainError, match="only the first 1 of 2 events") as raised:
            await cluster[3].events.topic("large", bytes).publish_many([bytes(600_000)] * 2)
        await catch_up(cluster.nodes)
        assert raised.value.facts["stored"] == len(await cluster[0].events.search("large")) == 1

    run_cluster(scenario, 4, first=3)


@pytest.mark.sim
def test_search_of_many_events_lets_other_tasks_run() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].events.topic("many").publish_many([None] * 8 * limits.EVENT_BATCH_SIZE)
        turns = 0

        async def count() -> None:
            nonlocal turns
            while True:
                await trio.lowlevel.checkpoint()
                turns += 1

        async with trio.open_nursery() as nursery:
            nursery.start_soon(count)
            assert await cluster[0].events.search("many", origin="nobody") == []
            nursery.cancel_scope.cancel()
        assert turns >= 5

    run_cluster(scenario, 1)


class Refunds:
    """A service whose two groups fail on the values in `broken`, with and without a retry limit."""

    def __init__(self) -> None:
        self.service = Service("refunds")
        self.broken = {1, 2, 3}
        self.handled: dict[str, list[int]] = {"patient": [], "hasty": []}

        @self.service.on("refund.*", group="patient", durable=True, attempts=65_536)
        async def patient(value: int) -> None:
            self.handle("patient", value)

        @self.service.on("refund.*", group="hasty", durable=True, attempts=1)
        async def hasty(value: int) -> None:
            self.handle("hasty", value)

    def handle(self, group: str, value: int) -> None:
        if value in self.broken:
            raise ValueError(f"no IBAN for {value}")
        self.handled[group].append(value)


async def concurrently(*calls: Callable[[], Awaitable[bool]]) -> list[bool]:
    """Return the sorted results of some calls, counting a conflict as false."""
    results: list[bool] = []

    async def run(call: Callable[[], Awaitable[bool]]) -> None:
        try:
            results.append(await call())
        except ConflictError:
            results.append(False)

    async with trio.open_nursery() as nursery:
        for call in calls:
            nursery.start_soon(run, call)
    return sorted(results)


async def resolve_failures(nodes: Sequence[Node], refunds: Refunds) -> None:
    """Have two operators list, retry and skip failing events and dead letters."""
    ann, bob = (node.events for node in nodes)
    clock, handled = nodes[0]._kernel.runtime.clock, refunds.handled

    async def settle(hasty: tuple[int, ...], patient: tuple[int, ...]) -> None:
        """Wait until both nodes report this lag, failing count and dead letter count."""
        deadline = clock.now() + 40.0
        for events in (ann, bob):
            while (
                found := [(g.lag, g.failing, g.dead_letters) for g in await events.groups()]
            ) != [hasty, patient]:
                assert clock.now() < deadline, found
                await clock.sleep_until(clock.now() + 0.05)

    await settle((0, 0, 0), (0, 0, 0))
    topic = bob.topic("refund.requested", int)
    ids = await topic.publish_many([1, 2, 3, 11, 12, 13], keys=list("abcabc"))
    await settle((0, 0, 3), (6, 3, 0))
    failing = await bob.failing("patient")
    if is_partitioned(nodes[0]):
        failing.sort(key=lambda each: each.value)
    letters = sorted(await bob.dead_letters("hasty"), key=lambda letter: letter.value)
    for found in (failing, letters):
        assert [(f.event_id, f.key, f.value) for f in found] == [
            *zip(ids, "abc", (1, 2, 3), strict=False)
        ]
        assert all(f"no IBAN for {f.value}" in f.error and f.attempts for f in found)
        assert {(f.topic, f.trace) for f in found} == {("refund.requested", failing[0].trace)}
    assert len(await ann.failing("patient", limit=2)) == 2

    for group, found in (("patient", failing), ("hasty", letters)):
        skips = [partial(events.skip, group, found[0].id) for events in (ann, bob)]
        assert await concurrently(*skips) == [False, True]
        assert not await bob.retry_one(group, found[0].id)
    assert await bob.skip("patient", failing[1].id, dead_letter=True)
    await settle((0, 0, 2), (2, 1, 1))
    assert sorted(handled["patient"]) == [11, 12]
    (moved,) = await ann.dead_letters("patient")
    assert (moved.value, moved.error) == (2, failing[1].error)

    # A dead letter that fails again gets a new ID, which a repeated request doesn't affect.
    retries = [partial(events.retry_one, "hasty", letters[2].id) for events in (ann, bob)]
    assert await concurrently(*retries) == [False, True]
    # Without Kafka, the other group has to pass over the retry, which waits behind its failing key.
    await settle((0, 0, 2), (2 if is_partitioned(nodes[0]) else 3, 1, 1))
    assert not await ann.skip("hasty", letters[2].id)

    refunds.broken.clear()
    await bob.retry_one("patient", failing[2].id)
    await settle((0, 0, 2), (0, 0, 1))
    race = partial(ann.retry_one, "patient", moved.id), partial(bob.skip, "patient", moved.id)
    assert await concurrently(*race) == [False, True]
    assert [await bob.retry("refund.requested"), await ann.retry("refund.requested")] == [2, 0]
    await settle((0, 0, 0), (0, 0, 0))
    assert sorted(handled["hasty"]) == [2, 3, 11, 12, 13]
    actions = [(each.action, each.target) for each in nodes[1].auth.audit()]
    was_retried = ("retry dead letter", "patient") in actions
    assert was_retried != (("skip dead letter", "patient") in actions)
    assert sorted(handled["patient"]) == [*[2] * was_retried, 3, 11, 12, 13]
    assert (
        actions.count(("skip event", "patient"))
        == actions.count(("skip dead letter", "hasty"))
        == 1
    )


@pytest.mark.guarantee("durable-events", "Skipping and retrying")
@pytest.mark.sim
@pytest.mark.seeds(1)
@pytest.mark.slow
def test_failures_in_the_log_can_be_resolved(seed: int) -> None:
    refunds = Refunds()

    async def scenario(cluster: Cluster) -> None:
        await cluster.wait_until(lambda: len(cluster.nodes) == 3, 30.0)
        await start_client(cluster, 3)
        await cluster.ready()
        await resolve_failures([cluster[0], cluster[3]], refunds)

    run_cluster(scenario, 4, first=3, seed=seed, services=lambda n: [refunds.service] * (n > 1))


# Real nodes.


@pytest.mark.slow
async def test_events_in_kafka_conform(kafka: str) -> None:
    async with opened(kafka + "&partitions=1") as nodes:
        await conform(nodes)


@pytest.mark.slow
async def test_failures_in_kafka_can_be_resolved(kafka: str) -> None:
    refunds = Refunds()
    async with opened(kafka, refunds.service) as nodes:
        await resolve_failures(nodes, refunds)


@pytest.mark.slow
async def test_group_handles_events_after_a_consumer_has_crashed() -> None:
    attempts: dict[int, int] = {}
    done = trio.Event()
    mailer = Service("mailer")

    @mailer.on("order.*", group="mailer", durable=True)
    async def mail(value: int, event: Event) -> None:  # type: ignore[type-arg]
        if value == 3 and event.attempt < 2:
            raise ValueError("not yet")
        attempts[value] = event.attempt
        if len(attempts) == 40:
            done.set()

    async with opened("", mailer) as (member, client):
        environment = {"MICROOS_NODE": member.address, "MICROOS_SYNC__TTL": "2"}
        script = Path(__file__).with_name("crashing_member.py")
        run = partial(
            trio.run_process,
            [sys.executable, script],
            env={**os.environ, **environment},
            check=False,
        )
        groups = member.events._parts.consumer_groups.state_machine.groups
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run)  # The nursery waits for this process to exit.
                await trio.to_thread.run_sync(
                    eventually,
                    lambda: len(groups["mailer"].consumers) == 2,
                    "there are two members",
                )
                await client.events.topic("order.placed", int).publish_many(range(40))
                await done.wait()
    assert attempts[3] >= 2


@pytest.mark.slow
async def test_new_group_starts_with_the_retained_events() -> None:
    handled: dict[str, set[int]] = {"earliest": set(), "latest": set()}
    mailer = Service("mailer")

    @mailer.on("order.*", group="earliest", durable=True)
    async def mail(value: int) -> None:
        handled["earliest"].add(value)

    @mailer.on("order.*", group="latest", durable=True, start="latest")
    async def notify(value: int) -> None:
        handled["latest"].add(value)

    async with opened("") as (member, _):
        topic = member.events.topic("order.placed", int)
        await topic.publish_many(range(MANY), keys=["k"] * MANY)
        settings = Settings.local()
        async with microos.open(
            mailer, settings=settings, seeds=[member.address], client=True
        ) as node:
            await node.wait_ready(60.0)
            await topic.publish(MANY, key="k")
            await trio.to_thread.run_sync(
                eventually, lambda: all(MANY in each for each in handled.values()), "both got it"
            )
    assert handled == {"earliest": set(range(MANY + 1)), "latest": {MANY}}


@pytest.mark.slow
async def test_node_is_not_ready_before_its_subscribers_have_joined(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def fail(log: EventLog, event_filter: EventFilter, *, limit: int) -> EventPage:
        raise UnavailableError("the store cannot be reached")

    monkeypatch.setattr(EventLog, "search", fail)  # A consumer needs the log's bounds to join.
    mailer = Service("mailer")

    @mailer.on("order.*", group="mail", durable=True)
    async def mail(value: int) -> None: ...

    async with microos.open(mailer, settings=Settings.local()) as node:
        with pytest.raises(NoQuorumError, match=r"mailer\.mail has not joined its consumer group"):
            await node.wait_ready(timeout=1.0)


@pytest.mark.slow
async def test_subscription_survives_an_outage_of_the_store(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    read = EventLog.read
    failures = [UnavailableError("the store cannot be reached")]

    async def fail_first(
        log: EventLog, after: int, event_filter: EventFilter, *, until: float
    ) -> EventPage:
        if failures:
            raise failures.pop()
        return await read(log, after, event_filter, until=until)

    async with microos.open(settings=Settings.local()) as node:
        topic = node.events.topic("order.placed", int)
        await topic.publish(1)
        monkeypatch.setattr(EventLog, "read", fail_first)
        async with topic.subscribe(since=0) as reader:
            assert (await anext(reader)).value == 1
    assert not failures


def test_backend_settings_are_validated(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(SettingsError, match="expected a string that starts with kafka://"):
        Settings.local(event={"backend": "http://me:hunter2@host"})
    settings = Settings.local(event={"backend": "kafka://me:hunter2@host:port"})
    monkeypatch.setitem(sys.modules, "confluent_kafka", None)
    with pytest.raises(SettingsError) as raised:
        settings.validate()
    port, extra = raised.value.errors
    assert "hunter2" not in port
    assert "the `kafka` extra; run pip install 'confluent-kafka>=" in extra
    assert "hunter2" not in repr(settings) + settings.explain()


@pytest.mark.parametrize("scheme", ["redis", "rediss", "valkey", "valkeys"])
def test_a_redis_url_is_rejected_with_a_pointer_to_kafka(scheme: str) -> None:
    with pytest.raises(SettingsError) as raised:
        Settings.local(event={"backend": f"{scheme}://me:hunter2@host:6379/0"})
    (error,) = raised.value.errors
    assert error.startswith("event.backend") and "kafka://" in error
    assert "hunter2" not in error
