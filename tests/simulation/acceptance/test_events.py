"""Acceptance tests for durable events on simulated clusters."""

from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from random import Random
from typing import Any

import pytest
import trio

import microos
from microos import Event, Service
from microos.errors import LimitError, MicroosError, NoQuorumError, UnavailableError
from microos.service import HandlerCall
from microos.settings import Settings
from microos.trace import headers
from tests.support.scenarios.events import (
    SETTINGS,
    TTL,
    Group,
    Run,
    chunk_files,
    joined,
    members,
    nothing,
)
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.tuning import tune

pytestmark = [pytest.mark.sim, pytest.mark.slow]

CONCURRENCY = 64
"""The number of events that a consumer handles concurrently by default."""


@dataclass(frozen=True)
class Order:
    id: int
    item: str = "book"


# Values, defaults and the different kinds of subscriber.


def test_event_reaches_a_node_with_another_seed_once_and_unchanged() -> None:
    group, shop, traces = Group("mailer", 3, type=Order), Service("shop"), []

    @shop.rpc
    async def place(id: int) -> str:
        traces.append(headers()["traceparent"].split("-")[1])
        return await microos.current_node().events.topic("order.placed").publish(Order(id))

    async def scenario(cluster: Cluster) -> None:
        for number in (1, 2, 3):
            before = cluster.machines[number - 1]
            await before.opened.wait()
            cluster.start(number, seeds=(cluster.address_of(number - 1),))
        await cluster.machines[3].opened.wait()
        await joined(cluster, group)
        a, d = cluster[0], cluster[3]

        async with d.events.topic("order.*", Order).subscribe() as events:
            id = await a.call(place, 1)
            started = cluster.now
            event = await anext(events)
            await cluster.wait_until(lambda: bool(group.runs), 0.05)
            assert cluster.now - started <= 0.05
        assert (event.value, event.id, event.origin) == (Order(1), id, "shop")
        assert (event.key, event.metadata, event.content_type) == ("", {}, "")
        assert abs(event.time - cluster.wall_clock(0)) < 0.1
        assert [event.trace] == traces
        (run,) = group.runs
        assert (run.value, run.event) == (Order(1), event)

        async with d.events.topic("file.*", bytes).subscribe() as files:
            topic = a.events.topic("file.saved")
            await topic.publish(
                b"\xff\x00", key="k", id="i", metadata={"by": "ann"}, content_type="image/png"
            )
            file = await anext(files)
            assert (file.value, file.content_type) == (b"\xff\x00", "image/png")
            assert (file.key, file.id, file.metadata) == ("k", "i", {"by": "ann"})
            await topic.publish(bytes(1_000_000))
            assert (await anext(files)).value == bytes(1_000_000)
            async with d.events.topic("**").subscribe(since=0, metadata={"by": "ann"}) as of_ann:
                assert (await anext(of_ann)).id == "i"
            with pytest.raises(LimitError, match=r"file\.saved.* limit of 1048576") as rejected:
                await topic.publish(bytes(1_048_576 + 1))
            assert rejected.value.reason == "size"
        await a.events.topic("order.paid").publish('{"id": 2}', content_type="application/json")
        await cluster.wait_until(lambda: group.values == [Order(1), Order(2)], 1.0)

        # Messages are only sent to nodes that subscribe to their topic.
        async with cluster[1].subscribe("chat.*") as messages:
            await cluster.sleep(1.0)
            packets = cluster.capture()
            assert await a.publish("chat.said", "a remarkable text") == 1
            assert (await anext(messages)).value == "a remarkable text"
            await cluster.sleep(1.0)
        found = [(p.sender, p.receiver) for p in packets if b"a remarkable text" in p.data]
        assert found == [("n0", "n1")]

    def services(machine: int) -> list[Service]:
        return [shop] if machine == 0 else members(group)(machine)

    run_cluster(scenario, 4, seeds=1, first=1, settings=SETTINGS, services=services)


# Consumer groups and crashes.


@pytest.mark.guarantee("durable-events", "Failures")
def test_events_of_a_crashed_leader_are_handled_by_the_other_consumers() -> None:
    group = Group("mailer", 0, 1, 2)

    async def scenario(cluster: Cluster) -> None:
        await joined(cluster, group)
        topic = cluster[0].events.topic("order.placed", int)
        for id in range(60):
            await topic.publish(id)
        await cluster.sleep(1.0)
        assert sorted(group.values) == list(range(60)), "each event goes to exactly one consumer"
        assert {run.machine for run in group.runs} == {0, 1, 2}

        leader = cluster.leader()
        leaders_key = await key_handled_by(cluster, group, leader)
        publisher = (leader + 1) % 3
        topic = cluster[publisher].events.topic("order.placed", int)

        async def hang(run: Run) -> None:
            if run.machine == leader:
                await trio.sleep_forever()

        group.before = hang
        await topic.publish_many(range(100, 400))
        await cluster.sleep(0.5)
        unacknowledged = {run.value for run in group.runs if run.machine == leader} - {*range(60)}
        assert len(unacknowledged) == CONCURRENCY
        last = await topic.publish(400, key=leaders_key)
        assert 400 not in group.values, "its consumer is at its concurrency limit"
        cluster.crash(leader)
        started = cluster.now

        def all_handled() -> bool:
            done = {run.value for run in group.runs if run.machine != leader}
            return {*range(100, 401)} <= done

        await cluster.wait_until(all_handled, TTL + cluster.bounds.S + 2 * cluster.bounds.E)
        assert cluster.now > started
        again = Counter(run.value for run in group.runs if run.value >= 100)
        assert {value for value, count in again.items() if count > 1} == unacknowledged
        (found,) = await cluster[publisher].events.search("order.placed", reverse=True, limit=1)
        assert (found.id, found.value) == (last, 400)

    run_cluster(scenario, 3, settings=SETTINGS, services=members(group))


async def key_handled_by(cluster: Cluster, group: Group, machine: int) -> str:
    """Find a key whose events go to the consumer on `machine`, by publishing samples."""
    keys = [str(number) for number in range(50)]
    earlier = len(group.runs)
    await cluster[machine].events.topic("order.sample").publish_many(range(50), keys=keys)
    await cluster.wait_until(lambda: len(group.runs) == earlier + 50, 5.0)
    await cluster.sleep(1.0)  # Unacknowledged samples would be delivered again after a fault.
    samples = group.runs[earlier:]
    del group.runs[earlier:]
    return next(run.event.key for run in samples if run.machine == machine)


class Publisher:
    """Publishes numbered events in batches, retrying any batch whose outcome is unknown."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._cluster = cluster
        self._random = Random(name)
        self.name = name
        self.acknowledged: list[tuple[str, str, int]] = []
        """The (publisher, key, number) of each acknowledged event."""

    async def run(self, batches: int, size: int) -> None:
        for batch in range(batches):
            numbers = range(size * batch, size * batch + size)
            values = [(self.name, f"{self.name}-{self._random.randrange(40)}", n) for n in numbers]
            await self._cluster.sleep(0.3)
            while not await self._publish(values):
                await self._cluster.sleep(0.1)
            self.acknowledged += values

    async def _publish(self, values: list[tuple[str, str, int]]) -> bool:
        node = self._random.choice(self._cluster.nodes)
        keys, ids = [key for _, key, _ in values], [f"{self.name}{n}" for _, _, n in values]
        # If the node crashes, the call never returns.
        with trio.move_on_after(3.0), suppress(MicroosError):
            topic = node.events.topic("order.placed")
            await topic.publish_many(values, keys=keys, ids=ids, timeout=2.0)
            return True
        return False


@pytest.mark.guarantee("durable-events", "Durability, order and at-least-once delivery")
@pytest.mark.prop
def test_groups_get_all_events_in_order_while_consumers_and_leaders_crash(scale: int) -> None:
    groups = [Group("mailer", 0, 1, 2, type=Any), Group("stock", 2, 3, 4, type=Any)]
    size = 25 * min(scale, 5)
    acknowledged: list[tuple[str, str, int]] = []

    async def scenario(cluster: Cluster) -> None:
        await joined(cluster, *groups)
        random = cluster.sim.random("crashes")
        publishers = [Publisher(cluster, name) for name in ("a", "b")]

        async def crash() -> None:
            for number in range(4):
                await cluster.sleep(1.0 + random.random())
                victim = cluster.leader() if number % 2 else random.randrange(5)
                cluster.crash(victim, silent=number == 2)
                await cluster.sleep(1.0)
                cluster.restart(victim)
                await cluster.ready()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(crash)
            for publisher in publishers:
                nursery.start_soon(publisher.run, 40, size)
        acknowledged.extend(each for p in publishers for each in p.acknowledged)

        def all_handled() -> bool:
            return all(len({*map(tuple, group.values)}) >= 80 * size for group in groups)

        await cluster.wait_until(all_handled, 60.0, "each group has all events")

    run_cluster(scenario, 5, settings=SETTINGS, services=members(*groups))

    assert len(acknowledged) == 80 * size
    for group in groups:
        first = list(dict.fromkeys(map(tuple, group.values)))
        assert sorted(first) == sorted(acknowledged)
        assert by_key(first) == by_key(acknowledged), "events arrive in publication order"


def by_key(values: Iterable[tuple[str, str, int]]) -> dict[str, list[int]]:
    found: dict[str, list[int]] = defaultdict(list)
    for _, key, number in values:
        found[key].append(number)
    return found


@pytest.mark.guarantee("durable-events", "Failures")
def test_majority_side_of_a_partition_publishes_and_both_sides_send_messages() -> None:
    group = Group("mailer", 0, 3)

    async def scenario(cluster: Cluster) -> None:
        await joined(cluster, group)
        async with cluster[1].subscribe("chat.*") as ours, cluster[4].subscribe("chat.*") as theirs:
            await cluster.sleep(1.0)
            cluster.partition((0, 1, 2), (3, 4))
            await cluster.sleep(4.0 * cluster.bounds.E)
            topic = cluster[0].events.topic("order.placed", int)
            for id in range(20):
                await topic.publish(id, key=str(id % 5))
            with pytest.raises(NoQuorumError):
                await cluster[3].events.topic("order.placed", int).publish(-1, timeout=1.0)
            await cluster[2].publish("chat.said", "here")
            await cluster[3].publish("chat.said", "there")
            assert (await anext(ours)).value == "here"
            assert (await anext(theirs)).value == "there"
            await cluster.wait_until(lambda: len(group.runs) >= 20, TTL + cluster.bounds.E + 1.0)
            cluster.heal()
            await cluster.ready()
            await cluster[3].events.topic("order.placed", int).publish(20, key="0")
        await cluster.wait_until(lambda: len(group.runs) == 21, 5.0)
        for key in range(5):
            assert [id for id in group.values if id % 5 == key] == [*range(key, 21, 5)]

    run_cluster(scenario, 5, settings=SETTINGS, services=members(group))


# Slow and failing subscribers.


@pytest.mark.guarantee("durable-events", "Failures")
def test_suspended_consumer_does_not_start_events_that_were_reassigned() -> None:
    group = Group("mailer", 0, 1)

    async def take_a_while(run: Run) -> None:
        await trio.sleep(0.5)

    async def scenario(cluster: Cluster) -> None:
        await joined(cluster, group)
        key = await key_handled_by(cluster, group, 0)
        group.before = take_a_while
        await cluster[2].events.topic("order.placed").publish_many(range(30), keys=[key] * 30)
        await cluster.wait_until(lambda: bool(group.runs), 1.0)
        # Pausing the node also stalls its timers, including the session's.
        cluster.pause(0, TTL + 10.0)
        await cluster.wait_until(lambda: group.values[-1] == 29, 30.0)
        taken = next(n for n, run in enumerate(group.runs) if run.machine == 1)
        assert group.values[taken:] == [*range(group.values[taken], 30)]

    run_cluster(scenario, 3, settings=SETTINGS, services=members(group))


@pytest.mark.guarantee("durable-events", "Retries and dead letters")
def test_failing_event_is_retried_with_backoff_and_then_dead_lettered() -> None:
    group = Group("mailer", 0, 1, type=Order, attempts=5)

    async def fail(run: Run) -> None:
        if run.value.id == 7:
            raise ValueError("the customer has no address")

    group.before = fail

    async def scenario(cluster: Cluster) -> None:
        await joined(cluster, group)
        events = cluster[2].events
        topic = events.topic("order.placed")

        async def give_up_on_the_undecodable_event() -> None:
            await cluster.sleep(0.5)
            (waiting,) = [each for each in await events.failing("mailer") if not each.attempts]
            await events.skip("mailer", waiting.id, dead_letter=True)

        await topic.publish(Order(7), key="ann", id="seven", metadata={"shop": "paris"})
        await topic.publish(Order(8), key="ann")
        await topic.publish({"id": "nine"}, key="bob")
        await topic.publish(Order(10), key="bob")
        await give_up_on_the_undecodable_event()
        await cluster.wait_until(lambda: {7, 10} <= {order.id for order in group.values}, 1.0)
        await cluster.wait_until(lambda: group.values[-1].id == 8, 20.0)
        await cluster.sleep(1.0)

        runs = [run for run in group.runs if run.value.id == 7]
        assert [run.event.attempt for run in runs] == [1, 2, 3, 4, 5]
        pauses = [later.started - run.started for run, later in pairwise(runs)]
        assert [round(pause, 1) for pause in pauses] == [1.0, 2.0, 4.0, 8.0]
        wrong, failed = await events.search("order.*.dlq")
        # Compare each node's wall clock with itself, because the nodes' clocks differ.
        skews = [cluster.wall_clock(number) - cluster.now for number in (0, 1)]
        failed_at = [pytest.approx(runs[-1].started + skew, abs=0.1) for skew in skews]
        assert failed.time in failed_at, "a dead letter is timestamped when it fails"
        assert (wrong.value, failed.value) == ({"id": "nine"}, {"id": 7, "item": "book"})
        assert (wrong.metadata["microos.attempts"], failed.metadata["microos.attempts"]) == (
            "0",
            "5",
        )
        assert "the customer has no address" in failed.metadata["microos.reason"]
        assert "Expected `int`, got `str`" in wrong.metadata["microos.reason"]

        group.before = nothing
        assert await events.retry("order.placed") == 2
        await cluster.wait_until(lambda: group.values[-1].id == 7, 1.0)
        again = group.runs[-1].event
        assert (again.attempt, again.id, again.metadata["shop"]) == (1, "seven", "paris")
        await give_up_on_the_undecodable_event()
        await cluster.sleep(1.0)
        assert await events.retry("order.placed") == 1, "only the event that failed again"

    cluster = run_cluster(scenario, 3, settings=SETTINGS, services=members(group))

    lines = [str(line.fields) for line in cluster.logged()]
    assert any("order.placed" in line and "Expected `int`, got `str`" in line for line in lines)
    assert any("event seven, attempt 2: " in line and "no address" in line for line in lines)


# Retention.


@pytest.mark.system
def test_age_and_size_retention_hold_for_an_hour() -> None:
    settings = tune(
        SETTINGS.replace(raft={"dead_after": 80.0}, sync={"ttl": 16.0}),
        raft={"snapshot_after_entries": 50, "election_timeout_max": 8.0, "heartbeat_interval": 1.0},
    )

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        events = cluster[0].events
        await events.retention(seconds=600)
        topic = events.topic("load.measured", bytes)
        published: list[float] = []
        for number in range(360):
            if number == 240:
                await events.retention(seconds=600, size=300_000)
            await topic.publish(bytes(10_000))
            published.append(cluster.now)
            if number % 6 == 5:
                kept = len(await events.search("load.*", limit=1000))
                young = sum(cluster.now - time < 600.0 for time in published)
                # Events are deleted 30 seconds' worth at a time.
                expected = range(young, young + 5) if number < 240 else range(25, 31)
                assert kept in expected
                assert len(chunk_files(cluster, 0)) <= 80
            await cluster.sleep(10.0)
        assert cluster.now > 3600.0

    run_cluster(scenario, 1, settings=settings, within=4000.0)


@pytest.mark.guarantee("durable-events", "Retention")
def test_expired_events_are_kept_for_the_one_group_that_has_not_handled_them() -> None:
    slow, fast = Group("slow", 1, timeout=1000.0), Group("fast", 2)

    async def stall(run: Run) -> None:
        await trio.sleep_forever()

    slow.before = stall

    async def scenario(cluster: Cluster) -> None:
        await joined(cluster, slow, fast)
        await cluster[0].events.retention(seconds=24)
        await cluster[0].events.topic("order.placed").publish_many(range(100))
        for _ in range(30):
            await cluster.sleep(1.0)
            await cluster[0].events.topic("other.topic").publish(None)
        assert len(await cluster[0].events.search("order.placed", limit=1000)) == 100
        assert len(await cluster[0].events.search("other.topic")) < 30

    cluster = run_cluster(scenario, 3, settings=SETTINGS, services=members(slow, fast))

    assert not cluster.logged("event.events_expired")


# System events.

TAKE = microos.remote("shop.take", returns=None)


def system_event_fields(events: list[Event[Any]], topic: str, field: str = "node") -> list[Any]:
    """Return the sorted values of `field` in all `microos.TOPIC` events."""
    return sorted(event.value[field] for event in events if event.topic == f"microos.{topic}")


@pytest.mark.system
def test_each_change_of_the_cluster_is_published_once() -> None:
    pager = Group("pager", *range(5), topics="microos.service.health", type=Any)
    ops = Group("ops", *range(5), topics="microos.**", type=Any)
    failing: set[int] = set()

    def services(machine: int) -> list[Service]:
        shop = Service("shop")

        @shop.check(every=0.5, fail_after=1)
        async def database() -> None:
            if machine in failing:
                raise RuntimeError("no connection")

        @shop.rpc
        async def take() -> None:
            pass

        return [shop, *members(pager, ops)(machine)]

    @microos.middleware("handler")
    async def decline(call: HandlerCall, proceed: Callable[[HandlerCall], Awaitable[Any]]) -> Any:
        if call.endpoint == TAKE.name:
            raise UnavailableError("sold out")
        return await proceed(call)

    async def scenario(cluster: Cluster) -> None:
        await joined(cluster, pager, ops)
        await cluster.sleep(3.0)
        leader = cluster.leader()
        caller, ill, stopped, dead = (number for number in range(5) if number != leader)

        await cluster[caller].config.set("limits", 5)
        failing.add(ill)
        for _ in range(10):
            with pytest.raises(MicroosError):
                await cluster[caller].call(TAKE, node=f"n{ill}")
        await cluster.sleep(2.0)
        failing.clear()
        await cluster.sleep(2.0)
        await cluster.stop(stopped)
        await cluster.sleep(2.0)
        cluster.restart(stopped)
        await cluster.ready()
        held = trio.Event()

        async def hold() -> None:
            async with cluster[dead].sync.lock("ledger", ttl=TTL):
                held.set()
                await trio.sleep_forever()

        cluster.start_soon(hold)
        await held.wait()
        for number in (dead, leader):
            cluster.crash(number, silent=True)

            def is_reported(number: int = number) -> bool:
                return ("microos.member.died", f"n{number}") in found()

            await cluster.wait_until(is_reported, cluster.bounds.S + 2 * cluster.bounds.E + 1.0)
            await cluster.sleep(TTL + 1.0)

        await cluster.sleep(5.0)  # The ring only changes a while after a node is declared dead.
        events = await cluster[caller].events.search("microos.**", limit=1000)
        await cluster.sleep(10.0)
        assert await cluster[caller].events.search("microos.**", limit=1000) == events
        names = [f"n{number}" for number in range(5)]
        assert system_event_fields(events, "member.joined") == sorted([*names, f"n{stopped}"])
        assert system_event_fields(events, "member.left") == [f"n{stopped}"]
        assert system_event_fields(events, "member.died") == sorted([f"n{dead}", f"n{leader}"])
        assert system_event_fields(events, "service.appeared") == sorted(
            [*names, f"n{stopped}"] * 3
        )
        assert system_event_fields(events, "service.disappeared") == sorted(
            [f"n{number}" for number in (stopped, dead, leader)] * 3
        )
        assert system_event_fields(events, "leader.changed") == sorted(
            [f"n{leader}", f"n{cluster.leader()}"]
        )
        assert system_event_fields(events, "lock.lost") == [f"n{dead}"]
        assert system_event_fields(events, "breaker.opened") == [f"n{ill}"]
        assert system_event_fields(events, "config.changed", "author") == [f"n{caller}"]
        numbers = system_event_fields(events, "ring.changed", "number")
        assert numbers == [*range(1, len(numbers) + 1)]
        for group in (pager, ops):
            states = [run.value["health"] for run in group.runs if "health" in run.value]
            assert states == ["critical", "passing"]

    def found() -> list[tuple[str, str]]:
        return [(run.event.topic, run.value.get("node", "")) for run in ops.runs]

    run_cluster(
        scenario,
        5,
        settings=Settings.local(sync={"ttl": TTL}),
        services=services,
        middleware=[decline],
        platform_events=True,
    )


def test_a_group_can_be_deleted_once_it_has_no_consumers() -> None:
    mails = microos.Service("mails")

    @mails.on("order.placed", durable=True, group="mailer")
    async def mail(order: str) -> None: ...

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        events = cluster[0].events
        with trio.fail_after(10.0):
            while not await events.groups():
                await cluster.sleep(0.1)
        with pytest.raises(microos.ConflictError):
            await events.delete_group("mailer")
        cluster.crash(2)
        with trio.fail_after(60.0):
            while (await events.groups())[0].consumers:
                await cluster.sleep(1.0)
        await events.delete_group("mailer")
        assert await events.groups() == []
        with pytest.raises(microos.RejectedError, match="group 'mailer' does not exist"):
            await events.delete_group("mailer")

    run_cluster(scenario, 3, settings=SETTINGS, services=lambda n: [mails] if n == 2 else [])
