"""Durable consumers on complete nodes."""

import threading
from contextvars import ContextVar
from typing import Any

import pytest
import trio

import microos
from microos import Event, Service, Settings
from microos._base import limits
from microos._base.timing.backoff import Backoff
from microos._kernel.execution.portal.activity import Activity, current_activity
from microos.errors import UnavailableError
from microos.event._events import Events
from microos.event._groups import delivery as consumer
from microos.event._messages.sender import IN_FLIGHT_MAX
from tests.support.scenarios.eligibility import Mailer, run_pair
from tests.support.simulator.scenario import Cluster, run_cluster


@pytest.mark.sim
@pytest.mark.slow
def test_consumer_takes_over_partitions_after_its_store_has_failed() -> None:
    handled: list[int] = []
    mailer = Service("mailer")

    @mailer.on("order.*", group="mailer", durable=True)
    async def mail(value: int) -> None:
        handled.append(value)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        groups = cluster[0].events._parts.consumer_groups.state_machine.groups
        await cluster.wait_until(lambda: [len(g.consumers) for g in groups.values()] == [3], 30.0)
        store, failures = cluster[0].events._store, [1, 2, 3]
        end = store.end

        async def fail_first() -> int:
            if failures:
                failures.pop()
                raise UnavailableError("the store cannot be reached")
            return await end()

        cluster.crash(1)
        store.end = fail_first  # type: ignore[method-assign]
        await cluster.wait_until(lambda: not failures, 60.0)
        await cluster[2].events.topic("order.placed", int).publish_many(range(50))
        await cluster.wait_until(lambda: len(handled) == 50, 60.0)

    run_cluster(scenario, 3, services=lambda _: [mailer])


@pytest.mark.sim
def test_backlog_neither_starves_the_node_nor_leaks_context_between_events() -> None:
    previous, has_started = ContextVar[int | None]("previous", default=None), trio.Event()
    inherited: list[int | None] = []
    mailer = Service("mailer")

    @mailer.on("order.*", group="mailer", durable=True)
    async def mail(value: int) -> None:
        inherited.append(previous.get())
        previous.set(value)
        has_started.set()

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                cluster[0].events.topic("order.placed", int).publish_many, range(500)
            )
            await has_started.wait()
            assert len(inherited) <= 2 * limits.EVENTS_RUNNING
        await cluster.wait_until(lambda: len(inherited) == 500, 60.0)
        assert set(inherited) == {None}

    run_cluster(scenario, 1, services=lambda _: [mailer])


@pytest.mark.sim
def test_event_that_fails_after_each_retry_keeps_its_id_and_metadata() -> None:
    found: list[Event[Any]] = []
    letters: list[int] = []
    mailer = Service("mailer")

    @mailer.on("order.*", group="g" * 128, durable=True, attempts=1)
    async def mail(value: int, event: Event[Any]) -> None:
        found.append(event)
        raise ValueError("not yet")

    @mailer.on("order.placed.dlq")
    async def count(value: int) -> None:
        letters.append(value)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        events = cluster[0].events
        await events.topic("order.placed", int).publish(1, id="i" * 256, metadata={"by": "ann"})
        for retries in range(1, 6):
            await cluster.wait_until(lambda: len(found) == retries, 5.0)  # noqa: B023
            await cluster.sleep(1.0)
            assert await events.retry("order.placed") == 1
        assert {(event.id, event.metadata["by"]) for event in found} == {("i" * 256, "ann")}
        assert letters == [1] * 5

    run_cluster(scenario, 1, services=lambda _: [mailer])


@pytest.mark.sim
def test_json_that_handlers_cannot_decode_becomes_a_dead_letter(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("microos.event._groups.delivery.UNDECODABLE_WAIT", 0.0)
    found: list[int] = []
    mailer = Service("mailer")

    @mailer.on("order.*", group="mail", durable=True)
    async def mail(value: int) -> None:
        found.append(value)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        topic = cluster[0].events.topic("order.placed")
        for text in ("{", 5, 1 << 64):
            await topic.publish(f"{text}", key="k", content_type="application/json")
        await cluster.wait_until(lambda: found == [5, 1 << 64], 1.0)
        (letter,) = await cluster[0].events.search("order.placed.dlq")
        assert letter.value == b"{"
        assert "failed to decode the event" in letter.metadata["microos.reason"]

    run_cluster(scenario, 1, services=lambda _: [mailer])


@pytest.mark.sim
def test_handlers_and_readers_decode_values_with_the_same_rules() -> None:
    found: list[object] = []
    mailer = Service("mailer")

    @mailer.on("number.*", group="numbers", durable=True)
    async def numbers(value: dict[int, str]) -> None:
        found.append(value)

    @mailer.on("text.*", group="texts", durable=True)
    async def strings(value: bytes) -> None:
        found.append(value)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for name, of, data, value in (
            ("number.names", dict[int, str], '{"1": "one"}', {1: "one"}),
            ("text.plain", bytes, "one", b"one"),
        ):
            topic = cluster[0].events.topic(name, of)
            kind = "application/json" if "{" in data else "text/plain"
            await topic.publish(data, content_type=kind)  # type: ignore[arg-type]
            async with topic.subscribe(since=0) as events:
                assert (await anext(events)).value == value
            await cluster.wait_until(lambda: value in found, 5.0)  # noqa: B023

    run_cluster(scenario, 1, services=lambda _: [mailer])


@pytest.mark.sim
def test_subscriber_of_messages_gets_json_as_values() -> None:
    found: list[dict[str, int]] = []
    mailer = Service("mailer")

    @mailer.on("order.*")
    async def mail(order: dict[str, int]) -> None:
        found.append(order)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(1.0)
        topic = cluster[0].events.topic("order.placed")
        await topic.publish('{"total": 5}', content_type="application/json")
        await cluster.wait_until(lambda: found == [{"total": 5}], 1.0)

    run_cluster(scenario, 1, services=lambda _: [mailer])


@pytest.mark.sim
@pytest.mark.slow
def test_unresponsive_consumer_delays_few_events_of_its_group() -> None:
    found: list[int] = []
    mailer = Service("mailer")

    @mailer.on("order.*", group="mailer", durable=False)
    async def mail(value: int) -> None:
        found.append(value)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(1.0)
        cluster.partition((2,), (0, 1))
        for begin in range(0, 1500, 100):
            topic = cluster[0].events.topic("order.placed", int)
            await topic.publish_many(range(begin, begin + 100))
        await cluster.sleep(1.0)
        assert len(found) >= 1500 - IN_FLIGHT_MAX

    run_cluster(scenario, 3, services=lambda machine: [mailer] if machine else [])


@pytest.mark.slow
@pytest.mark.sim
def test_group_accepts_only_consumers_with_the_same_topics() -> None:
    """A consumer owns all events of its partitions, so it would skip those on other topics."""
    handled: list[int] = []
    services = Service("mailer"), Service("billing")
    for service, topic in zip(services, ("order.placed", "order.paid"), strict=True):

        @service.on(topic, group="orders", durable=True)
        async def handle(value: int) -> None:
            handled.append(value)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        groups = cluster[0].events._parts.consumer_groups.state_machine.groups
        await cluster.wait_until(lambda: bool(groups), 30.0)
        (topic,) = groups["orders"].patterns
        await cluster[0].events.topic(topic, int).publish_many(range(50))
        await cluster.wait_until(lambda: len(handled) == 50, 60.0)
        assert len(groups["orders"].consumers) == 1

        # The other consumer takes over, as it would in an upgrade.
        first = ("order.placed", "order.paid").index(topic)
        other = cluster[1 - first].events
        await cluster.stop(first)
        await cluster.wait_until(lambda: topic not in patterns(other), 30.0)
        (topic,) = patterns(other)
        await other.topic(topic, int).publish_many(range(50))
        await cluster.wait_until(lambda: len(handled) == 100, 60.0)

    def patterns(events: Events) -> tuple[str, ...]:
        return events._parts.consumer_groups.state_machine.groups["orders"].patterns

    run_cluster(scenario, 2, services=lambda number: [services[number]])


async def test_handlers_of_one_application_cannot_share_a_group_with_different_topics() -> None:
    mailer = Service("mailer")

    @mailer.on("order.placed", group="mailer", durable=True)
    async def confirm(value: int) -> None: ...

    @mailer.on("order.paid", group="mailer", durable=True)
    async def thank(value: int) -> None: ...

    with pytest.raises(
        ValueError, match=r"mailer.thank and mailer.confirm are both in consumer group 'mailer'"
    ):
        async with microos.open(mailer, settings=Settings.local()):
            pass


@pytest.mark.sim
def test_event_in_progress_has_its_value_and_is_not_reported_as_failing() -> None:
    shop = Service("shop")
    values: list[Any] = []

    @shop.on("order.placed", group="keep", durable=True)
    async def keep(value: int, event: Event[Any]) -> None:
        values.append(event.value)
        await trio.sleep(5.0)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].events.topic("order.placed", int).publish(7)
        await cluster.sleep(1.0)
        (group,) = await cluster[0].events.groups()
        assert (values, group.lag, group.failing) == ([7], 1, 0)

    run_cluster(scenario, 1, services=lambda _: [shop])


@pytest.mark.slow
async def test_retry_starts_only_after_the_thread_of_the_previous_attempt_has_finished(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(consumer, "REDELIVERY_BACKOFF", Backoff(0.0, 0.0))
    mailer, next_began = Service("mailer"), threading.Event()
    overlaps: list[bool] = []

    @mailer.on("order.*", group="mail", durable=True, timeout=0.1)
    def mail(value: int, event: Event[Any]) -> None:
        if event.attempt > 1:
            next_began.set()
        else:
            overlaps.append(next_began.wait(0.5))

    async with microos.open(mailer, settings=Settings.local()) as node:
        await node.wait_ready(60.0)
        await node.events.topic("order.placed", int).publish(1)
        assert await trio.to_thread.run_sync(next_began.wait, 60.0)
    assert overlaps == [False]


@pytest.mark.guarantee("durable-events", "Failures")
@pytest.mark.sim
@pytest.mark.slow
def test_handlers_resume_immediately_after_all_nodes_were_killed() -> None:
    mailer = Service("mailer")
    handled: list[int] = []

    @mailer.on("order.placed", group="mail", durable=True)
    async def mail(order: int) -> None:
        handled.append(order)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].events.topic("order.placed").publish(1)
        await cluster.wait_until(lambda: handled == [1], within=5.0)
        for number in range(3):
            cluster.crash(number, power=False)
        for number in range(3):
            cluster.restart(number)
        await cluster.ready()
        await cluster[0].events.topic("order.placed").publish(2)
        await cluster.wait_until(lambda: 2 in handled, within=cluster.settings.sync.ttl / 3)

    run_cluster(scenario, 3, services=lambda number: [mailer])


async def outlast_the_lease(cluster: Cluster) -> None:
    """Keep the only voter down until the client's session is lost, and then restart it."""
    cluster.crash(0, power=False)
    await cluster.sleep(cluster.settings.sync.ttl)
    cluster.restart(0)
    await cluster.ready()


@pytest.mark.slow
@pytest.mark.guarantee("leases", "Outages")
@pytest.mark.sim
def test_consumers_and_workers_that_outlive_an_outage_resume_before_their_old_lease_ends() -> None:
    mailer = Service("mailer")
    handled: set[str] = set()

    @mailer.on("order.placed", group="mail", durable=True)
    async def mail(value: str) -> None:
        handled.add(value)

    @mailer.task
    async def ship(value: str) -> None:
        handled.add(value)

    async def deliver(cluster: Cluster) -> None:
        handled.clear()
        await cluster[0].events.topic("order.placed", str).publish("event")
        await cluster[0].tasks.enqueue(ship, "task")
        await cluster.wait_until(lambda: handled == {"event", "task"}, 3.0)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.start(1, client=True)
        await cluster.ready()
        await deliver(cluster)
        await cluster.sleep(1.0)  # Let the offsets commit, so that nothing is redelivered.
        await outlast_the_lease(cluster)
        await deliver(cluster)

    run_cluster(scenario, 2, first=1, seeds=1, services=lambda number: [mailer] * number)


@pytest.mark.guarantee("leases", "Outages")
@pytest.mark.sim
@pytest.mark.slow
def test_partitions_of_a_lost_session_are_not_released_while_its_handler_is_running() -> None:
    mailer = Service("mailer")
    activities: list[Activity] = []

    @mailer.on("order.placed", group="mail", durable=True, timeout=300.0)
    async def mail(order: int) -> None:
        activity = current_activity.get()
        assert activity is not None
        activities.append(activity)
        activity.submit("thread")  # Like a thread, this job survives the handler's cancellation.
        await trio.sleep_forever()

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.start(1, client=True)
        await cluster.ready()
        await cluster[0].events.topic("order.placed", int).publish(1)
        await cluster.wait_until(lambda: len(activities) == 1, 3.0)
        await outlast_the_lease(cluster)
        await cluster.sleep(5.0)
        assert len(activities) == 1
        activities[0].end("thread")
        await cluster.wait_until(lambda: len(activities) == 2, 1.0)

    run_cluster(scenario, 2, first=1, seeds=1, services=lambda number: [mailer] * number)


@pytest.mark.guarantee("durable-events", "Retries and dead letters")
@pytest.mark.sim
def test_each_event_has_its_own_timeout() -> None:
    mailer = Service("mailer")
    took: dict[int, float] = {}

    @mailer.on("order.placed", group="mail", durable=True, timeout=4.0, attempts=1)
    async def mail(seconds: int) -> None:
        started = trio.current_time()
        try:
            await trio.sleep(seconds)
        finally:
            took[seconds] = trio.current_time() - started

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        topic = cluster[0].events.topic("order.placed", int)
        await topic.publish_many([100, 1])
        await cluster.sleep(2.0)
        await topic.publish_many([3, 200])
        await cluster.sleep(10.0)
        assert took == pytest.approx({100: 4.0, 1: 1.0, 3: 3.0, 200: 4.0}, abs=0.1)
        letters = await cluster[0].events.dead_letters("mail")
        assert sorted(letter.value for letter in letters) == [100, 200]
        assert all("timed out and was cancelled" in letter.error for letter in letters)

    run_cluster(scenario, 1, services=lambda number: [mailer])


@pytest.mark.sim
@pytest.mark.slow
def test_an_undecodable_event_waits_longer_during_a_split(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("microos.event._groups.delivery.UNDECODABLE_WAIT", 2.0)
    monkeypatch.setattr("microos.event._groups.delivery.UNDECODABLE_WAIT_IN_SPLIT", 10.0)

    async def scenario(cluster: Cluster) -> None:
        events = cluster[0].events
        await cluster[0].routes.split("mailer", {"2": 0.1})
        await events.topic("placed").publish("x")
        await cluster.sleep(8.0)
        assert not await events.dead_letters("mailer")
        await cluster.sleep(4.0)
        (letter,) = await events.dead_letters("mailer")
        assert "microos event retry" in letter.error

    run_pair(scenario, Mailer())
