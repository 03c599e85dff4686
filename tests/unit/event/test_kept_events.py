"""Retention spares the events that a group still needs, within that group's share."""

from collections.abc import Iterable

import pytest
import trio

import microos
from microos import Event, Service
from microos.settings._settings import tune
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim

DAY = 24 * 3600.0
KB = 1000

OFTEN_COMPACTED = tune(
    microos.Settings.lan(), raft={"snapshot_after_entries": 20, "trailing_bytes": 0}
)


class Handler:
    """A service with one durable handler, which takes the number of an event from its metadata."""

    def __init__(self, group: str, topic: str = "order.placed", attempts: int = 1) -> None:
        self.service = Service(group)
        self.handled: list[int] = []
        self.failing: set[int] = set()

        @self.service.on(topic, group=group, durable=True, attempts=attempts)
        async def handle(payload: bytes, event: Event[bytes]) -> None:
            number = int(event.metadata["number"])
            if number in self.failing:
                raise ValueError(number)
            self.handled.append(number)


async def publish(
    node: microos.Node, numbers: Iterable[int], topic: str = "order.placed", size: int = 10
) -> None:
    for number in numbers:
        await node.events.topic(topic, bytes).publish(
            bytes(size), key="k", id=str(number), metadata={"number": str(number)}
        )


async def stored(node: microos.Node, topic: str = "order.placed") -> list[int]:
    return [int(each.metadata["number"]) for each in await node.events.search(topic, limit=1000)]


async def redeploy(cluster: Cluster, number: int, *handlers: Handler) -> None:
    await cluster.stop(number)
    cluster.deploy(number, *[each.service for each in handlers])
    await cluster.open(number)
    await cluster.ready(120.0)


async def retire(cluster: Cluster, *, size: int | None = None, number: int = 0) -> None:
    """Let the groups be created, stop their consumers, and make events expire after 24 seconds."""
    await cluster.ready()
    await cluster[number].wait_ready()
    await cluster[0].events.retention(seconds=24, size=size)
    await redeploy(cluster, number)


async def findings(node: microos.Node) -> dict[str, str]:
    found = await node.monitor.findings()
    return {each.check: each.level for each in found if each.kind == "group"}


@pytest.mark.guarantee("durable-events", "Retention")
@pytest.mark.parametrize("cause", ["age", "size", "chunks"])
def test_only_the_unhandled_events_outlast_the_retention(
    cause: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    mailer = Handler("mailer")
    if cause == "chunks":
        monkeypatch.setattr("microos._base.limits.EVENT_CHUNKS_MAX", 3)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await publish(cluster[0], [0])
        await cluster.wait_until(lambda: mailer.handled == [0], 5.0)
        await redeploy(cluster, 0)
        await publish(cluster[0], [1, 2])
        await publish(cluster[0], [0], "page.viewed")

        if cause == "age":
            await cluster.stop(0)
            cluster.shift_wall_clock(0, 3 * DAY)
            await cluster.open(0)
        else:
            await cluster[0].events.retention(size=2000 * KB if cause == "size" else None)
            await publish(cluster[0], range(1, 12), "page.viewed", size=600 * KB)
        await cluster.ready()

        assert await stored(cluster[0]) == [1, 2]
        assert 0 not in await stored(cluster[0], "page.viewed")
        await redeploy(cluster, 0, mailer)
        await cluster.sleep(3.0)
        assert mailer.handled == [0, 1, 2]
        assert await stored(cluster[0]) == []

    run_cluster(scenario, 1, services=lambda _: [mailer.service])


@pytest.mark.guarantee("durable-events", "Retention")
def test_a_dead_letter_stays_until_it_is_retried_and_pins_nothing_else() -> None:
    mailer = Handler("mailer")
    mailer.failing = {1}

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].events.retention(seconds=24)
        await publish(cluster[0], range(3))
        await cluster.sleep(30.0)
        assert await stored(cluster[0]) == []
        assert await findings(cluster[0]) == {"dead_letters": "warning"}

        mailer.failing.clear()
        assert await cluster[0].events.retry("order.placed") == 1
        await cluster.sleep(3.0)

        assert mailer.handled == [0, 2, 1]
        assert await stored(cluster[0], "order.placed.dlq") == []

    run_cluster(scenario, 1, services=lambda _: [mailer.service])


@pytest.mark.repetitive
@pytest.mark.guarantee("durable-events", "Retention")
@pytest.mark.parametrize("remedy", ["consumer", "delete", "size"])
def test_a_full_share_refuses_only_the_topics_of_its_group(remedy: str) -> None:
    mailer = Handler("mailer")

    async def scenario(cluster: Cluster) -> None:
        await retire(cluster, size=400 * KB)
        node = cluster[0]
        await publish(node, range(6), size=10 * KB)
        await cluster.sleep(28.0)
        assert (await findings(node))["event_share"] == "warning"
        await publish(node, range(6, 12), size=10 * KB)
        await cluster.sleep(28.0)

        with pytest.raises(microos.LimitError, match="microos event delete-group mailer"):
            await publish(node, [12])
        assert (await findings(node))["event_share"] == "critical"
        await publish(node, [11])  # A publisher's retry takes no room.
        await publish(node, [0], "order.shipped")

        if remedy == "consumer":
            await redeploy(cluster, 0, mailer)
            await cluster.sleep(2.0)
            assert mailer.handled == list(range(12))
        elif remedy == "delete":
            await node.events.delete_group("mailer")
        else:
            await node.events.retention(size=4000 * KB)
        await cluster.sleep(0.1)
        await publish(cluster[0], [12])
        await cluster.sleep(6.0)  # Findings are shared for a few seconds.
        assert "event_share" not in await findings(cluster[0])

    run_cluster(scenario, 1, services=lambda _: [mailer.service])


@pytest.mark.slow
def test_dead_letters_that_fill_a_share_can_still_be_retried_and_discarded() -> None:
    mailer = Handler("mailer")
    mailer.failing = set(range(12))

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        await node.events.retention(seconds=24, size=400 * KB)
        await publish(node, range(12), size=10 * KB)
        await cluster.sleep(30.0)
        with pytest.raises(microos.LimitError, match="microos event discard mailer"):
            await publish(node, [12])

        assert await node.events.retry("order.placed") == 12
        await cluster.sleep(30.0)
        assert len(await node.events.dead_letters("mailer")) == 12
        with pytest.raises(microos.LimitError):
            await publish(node, [12])

        await node.events.discard("mailer")
        await cluster.sleep(0.1)
        await publish(node, [12])

    run_cluster(scenario, 1, services=lambda _: [mailer.service])


@pytest.mark.slow
def test_kept_events_take_neither_a_quota_nor_the_share_of_a_new_group() -> None:
    mailer, ledger = Handler("mailer"), Handler("ledger")

    async def scenario(cluster: Cluster) -> None:
        await retire(cluster)
        await cluster[0].events.retention(quotas={"order.placed": 25 * KB})
        await publish(cluster[0], range(2), size=10 * KB)
        await cluster.sleep(28.0)

        await publish(cluster[0], range(2, 4), size=10 * KB)
        await redeploy(cluster, 0, mailer, ledger)
        await cluster.sleep(2.0)

        assert (mailer.handled, ledger.handled) == ([0, 1, 2, 3], [2, 3])

    run_cluster(scenario, 1, services=lambda _: [mailer.service])


@pytest.mark.slow
def test_when_all_shares_together_run_short_the_largest_holder_is_refused() -> None:
    handlers = [Handler(f"g{number}", f"topic.{number}") for number in range(6)]

    async def scenario(cluster: Cluster) -> None:
        await retire(cluster, size=400 * KB)
        for number, size in enumerate([90, 65, 65, 65, 65, 60]):
            await publish(cluster[0], [0], f"topic.{number}", size * KB)
        await cluster.sleep(28.0)

        with pytest.raises(microos.LimitError, match="'g0'"):
            await publish(cluster[0], [1], "topic.0")
        for number in range(1, 6):
            await publish(cluster[0], [1], f"topic.{number}")

    run_cluster(scenario, 1, services=lambda _: [each.service for each in handlers])


@pytest.mark.guarantee("durable-events", "Retention")
@pytest.mark.slow
def test_a_group_that_may_not_refuse_loses_its_oldest_events_and_is_reported() -> None:
    auditor = Handler("auditor", "order.placed.dlq")

    async def scenario(cluster: Cluster) -> None:
        await retire(cluster, size=400 * KB)
        for start in range(0, 15, 5):
            await publish(cluster[0], range(start, start + 5), "order.placed.dlq", 10 * KB)
            await cluster.sleep(28.0)

        assert await stored(cluster[0], "order.placed.dlq") == list(range(6, 15))
        assert (await findings(cluster[0]))["events_lost"] == "warning"
        assert (await cluster[0].events.groups())[0].lost == 6

    run_cluster(scenario, 1, services=lambda _: [auditor.service])


@pytest.mark.guarantee("durable-events", "Retention")
@pytest.mark.slow
def test_a_forgotten_group_is_named_and_stops_holding_after_a_week(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for module in ("state_machine", "node_groups"):
        monkeypatch.setattr(f"microos.event._groups.{module}.CHECK_INTERVAL", 10.0)
    monkeypatch.setattr("microos.event._groups.state_machine.ABANDONED_AFTER", 100 * 10**6)
    monkeypatch.setattr("microos.monitor._rules.event.DAY", 15.0)
    mailer = Handler("mailer")

    async def scenario(cluster: Cluster) -> None:
        await retire(cluster, size=400 * KB)
        # The service goes on without the group. Otherwise, `service_down` would explain its lag.
        await cluster.stop(0)
        cluster.deploy(0, Service("mailer"))
        await cluster.open(0)
        await cluster.sleep(35.0)
        assert await findings(cluster[0]) == {"consumer_lag": "info"}
        await publish(cluster[0], range(12), size=10 * KB)
        await cluster.sleep(28.0)
        with pytest.raises(microos.LimitError):
            await publish(cluster[0], [12])

        await cluster.sleep(60.0)

        assert await stored(cluster[0]) == []
        assert await findings(cluster[0]) == {"events_lost": "warning"}
        assert [each.fields["count"] for each in cluster.logged("event.events_expired")] == [12]
        await publish(cluster[0], [12])

    run_cluster(scenario, 1, services=lambda _: [mailer.service])


@pytest.mark.guarantee("durable-events", "Retention")
@pytest.mark.slow
def test_a_suspension_does_not_count_toward_the_week_of_a_group() -> None:
    mailer = Handler("mailer")

    async def scenario(cluster: Cluster) -> None:
        await retire(cluster)
        await publish(cluster[0], [0])

        cluster.pause(0, 8 * DAY)
        await cluster.sleep(8 * DAY + 30.0)

        await redeploy(cluster, 0, mailer)
        await cluster.sleep(3.0)
        assert mailer.handled == [0]

    run_cluster(scenario, 1, services=lambda _: [mailer.service], within=9 * DAY)


@pytest.mark.slow
@pytest.mark.parametrize("reader", [0, 1], ids=["member", "client"])
def test_downtime_does_not_count_toward_the_time_for_which_a_loss_is_reported(
    reader: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("microos.monitor._evidence.snapshot.DATA_LOSS_WINDOW", 120.0)
    auditor = Handler("auditor", "order.placed.dlq")

    async def losses(node: microos.Node) -> set[str]:
        return {each.check for each in await node.monitor.findings()} & {"data_loss", "events_lost"}

    async def scenario(cluster: Cluster) -> None:
        await retire(cluster, size=400 * KB)
        await publish(cluster[0], range(15), "order.placed.dlq", 10 * KB)
        await cluster[0].kv.bucket("carts", int).put("ann", 1)
        await cluster.sleep(28.0)
        cluster.crash(0)
        cluster.deploy(0, auditor.service)
        await cluster.open(0)
        await cluster.sleep(20.0)
        assert await losses(cluster[0]) == {"data_loss", "events_lost"}

        await cluster.stop(0)
        for number in range(2):
            cluster.shift_wall_clock(number, 3 * DAY)
        await cluster.open(0)
        await cluster.open(1, client=True)
        await cluster.sleep(10.0)
        assert await losses(cluster[reader]) == {"data_loss", "events_lost"}

        await cluster.sleep(120.0)
        assert not await losses(cluster[reader])

    run_cluster(
        scenario,
        2,
        first=1,
        seeds=1,
        services=lambda n: [] if n else [auditor.service],
        platform_events=True,
    )


@pytest.mark.repetitive
@pytest.mark.guarantee("durable-events", "Retention")
@pytest.mark.parametrize("reader", [0, 1], ids=["member", "client"])
def test_a_subscription_is_told_when_it_has_missed_events(reader: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.open(1, client=True)
        await cluster.ready()
        await cluster[0].events.retention(seconds=24)
        await publish(cluster[0], range(2))
        await publish(cluster[0], [0], "page.viewed")
        first, second = await cluster[0].events.search("order.placed")
        await cluster.sleep(28.0)
        await publish(cluster[0], [2])
        topic = cluster[reader].events.topic("order.placed", bytes)

        async with topic.subscribe(after=first.position) as events:
            with pytest.raises(microos.RejectedError) as raised:
                await anext(events)
            assert raised.value.reason == "expired"
            assert raised.value.facts["position"] == second.position
            assert (await anext(events)).id == "2"
        for unharmed in (topic.subscribe(after=second.position), topic.subscribe(since=0)):
            async with unharmed as events:
                assert (await anext(events)).id == "2"

        async with topic.subscribe() as events:  # This one is merely slow.
            await publish(cluster[0], [3])
            await cluster.sleep(28.0)
            with pytest.raises(microos.RejectedError, match="have expired"):
                await anext(events)

    run_cluster(scenario, 2, first=1, seeds=1)


@pytest.mark.slow
def test_a_search_after_a_position_returns_what_is_kept_and_then_reports_the_gap() -> None:
    async def scenario(cluster: Cluster) -> None:
        await retire(cluster)
        node = cluster[0]
        await publish(node, [0, 1])
        await publish(node, [2], "order.paid")
        first, kept, removed = await node.events.search("order.*")
        await cluster.sleep(28.0)
        await publish(node, [3])

        assert await node.events.search("order.*", after=first.position) == [kept]
        with pytest.raises(microos.RejectedError) as raised:
            await node.events.search("order.*", after=kept.position)
        assert (raised.value.reason, raised.value.facts["position"]) == (
            "expired",
            removed.position,
        )
        assert [each.id for each in await node.events.search(after=removed.position)] == ["3"]
        assert await node.events.search("order.paid", after=0) == []

    run_cluster(scenario, 1, services=lambda _: [Handler("mailer").service], seeds=1)


@pytest.mark.guarantee("durable-events", "Retention")
@pytest.mark.slow
@pytest.mark.seeds(3)
def test_kept_events_survive_elections_snapshots_and_lost_disks(seed: int) -> None:
    mailer = Handler("mailer")

    async def scenario(cluster: Cluster) -> None:
        await retire(cluster, number=2)
        await cluster[0].events.retention(seconds=2)
        for round in range(6):
            # The victim misses several thinnings, and may die in the middle of one of its own.
            victim = cluster.leader() if round % 2 else (cluster.leader() + 1) % 3
            publisher = cluster[(victim + 1) % 3]
            for number in range(10 * round, 10 * round + 10):
                if number % 10 == 3:
                    await cluster.sleep(1 + (seed + round) % 7 / 3)
                    cluster.crash(victim)
                    await cluster.sleep(5.0)
                await publish(publisher, [number])
                await publish(publisher, [number], "page.viewed")
                await cluster.sleep(0.5)
            cluster.restart(victim, disk=round != 5)
            await cluster.ready(120.0)

        await cluster.sleep(5.0)
        for node in cluster.nodes:
            assert await stored(node) == list(range(60))
            assert await stored(node, "page.viewed") == []
        await redeploy(cluster, 2, mailer)
        await cluster.sleep(5.0)
        assert mailer.handled == list(range(60))
        assert await stored(cluster[0]) == []

    run_cluster(
        scenario,
        3,
        seed=seed,
        settings=OFTEN_COMPACTED,
        services=lambda number: [mailer.service] * (number == 2),
        within=3600.0,
    )


@pytest.mark.slow
def test_a_slow_consumer_gets_every_event_while_the_log_is_thinned_around_it(seed: int) -> None:
    service = Service("mailer")
    handled: list[int] = []

    @service.on("order.placed", group="mailer", durable=True)
    async def handle(number: int) -> None:
        await trio.sleep(0.1)
        handled.append(number)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].events.retention(seconds=1)
        for start in range(0, 400, 20):
            numbers = range(start, start + 20)
            await cluster[0].events.topic("order.placed").publish_many(numbers, keys=["k"] * 20)
            await cluster[0].events.topic("page.viewed").publish(start)
            await cluster.sleep(0.2)

        await cluster.wait_until(lambda: len(handled) >= 400, 60.0)
        assert handled == list(range(400))

    run_cluster(scenario, 3, seed=seed, services=lambda number: [service] * (number == 1))
