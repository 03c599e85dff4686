"""Writes that can't finish in time are refused before they are sent, and no others are."""

from collections import Counter
from functools import partial
from random import Random

import pytest
import trio

import microos
from tests.support.rejections import refuse_writes
from tests.support.scenarios.backpressure import gather
from tests.support.scenarios.clients import start_client
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.support.tuning import set_limits

pytestmark = [pytest.mark.sim, pytest.mark.slow]

TIMEOUT = 5.0
SIZE = 3900
CAPACITY = 25
"""The writes per second that fit through a throttled link, if it carries nothing else."""

archive = microos.Service("archive")


@archive.task
async def store(data: bytes) -> None:
    pass


class Writer:
    """Makes one kind of write, each with a key of its own, and records the outcomes."""

    def __init__(self, cluster: Cluster, node: microos.Node, kind: str) -> None:
        self.cluster = cluster
        self.node = node
        self.kind = kind
        self.bucket = node.kv.bucket(kind, bytes, durable=kind == "durable")
        self.outcomes: dict[str, str] = {}

    async def write(self) -> str:
        key = f"k{len(self.outcomes)}"
        self.outcomes[key] = "ok"
        data = Random(key).randbytes(SIZE)
        try:
            match self.kind:
                case "enqueue":
                    await self.node.tasks.with_options(id=key, timeout=TIMEOUT).enqueue(store, data)
                case "publish":
                    await self.node.events.topic("files", bytes).publish(data, timeout=TIMEOUT)
                case "config":
                    await self.node.config.set(f"{key}.data", data.hex()[:SIZE], timeout=TIMEOUT)
                case "update":
                    await self.bucket.update(key, lambda _: data, initial=b"", timeout=TIMEOUT)
                case _:
                    await self.bucket.put(key, data, timeout=TIMEOUT)
        except microos.MicroosError as error:
            self.outcomes[key] = type(error).__name__
        return self.outcomes[key]

    async def offer(self, rate: int, seconds: int) -> Counter[str]:
        before = Counter(self.outcomes.values())
        async with trio.open_nursery() as nursery:
            for _ in range(rate * seconds):
                nursery.start_soon(self.write)
                await self.cluster.sleep(1 / rate)
        return Counter(self.outcomes.values()) - before

    async def burst(self, count: int) -> Counter[str]:
        return Counter(await gather([self.write] * count))

    async def check_refused_had_no_effect(self) -> None:
        refused = {key for key, outcome in self.outcomes.items() if outcome == "OverloadedError"}
        if self.kind in ("durable", "memory", "update"):
            assert refused.isdisjoint(await self.bucket.list_keys())
        elif self.kind == "enqueue":
            for key in sorted(refused)[::10]:
                with pytest.raises(microos.RejectedError, match=key):
                    await self.node.tasks.get(key, store).status()


async def start_writer(cluster: Cluster, kind: str, role: str) -> Writer:
    await cluster.ready()
    if role == "client":
        node = await start_client(cluster, 3)
    else:
        node = cluster[(cluster.leader() + (role == "follower")) % 3]
    writer = Writer(cluster, node, kind)
    await cluster.sleep(5.0)
    assert await writer.offer(5, 1) == {"ok": 5}
    return writer


def throttle(cluster: Cluster, writes_per_second: int) -> None:
    for number in range(3):
        cluster.throttle(number, writes_per_second * SIZE)


@pytest.mark.guarantee("backpressure", "Overloaded writes")
@pytest.mark.parametrize(
    ("kind", "role"),
    [
        ("enqueue", "leader"),
        ("publish", "client"),
        ("config", "leader"),
        ("durable", "follower"),
        ("durable", "client"),
        ("memory", "leader"),
        ("update", "client"),
    ],
)
def test_three_times_the_capacity_is_refused_rather_than_uncertain(kind: str, role: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        writer = await start_writer(cluster, kind, role)
        # A write that is passed on crosses several slow links, one after the other.
        if role == "client":
            links = 2 if cluster.followed(3) == cluster.leader() or kind == "update" else 3
        else:
            links = 2 if role == "follower" else 1
        throttle(cluster, CAPACITY)

        async def release_midway() -> None:
            async with writer.node.sync.lock("released"):
                await cluster.sleep(8.0)

        async with writer.node.sync.lock("held", ttl=10.0), trio.open_nursery() as nursery:
            nursery.start_soon(release_midway)
            outcomes = await writer.offer(3 * CAPACITY, 10)

        assert outcomes.pop("ok") >= 0.8 * CAPACITY / links * 10
        assert outcomes["OverloadedError"] >= 0.95 * outcomes.total()
        assert await writer.offer(5, 2) == {"ok": 10}
        assert writer.node.sync.owner("released") is None
        await writer.check_refused_had_no_effect()

    run_cluster(scenario, 4, first=3, settings=microos.Settings.lan(), data_paths=role == "client")


@pytest.mark.guarantee("backpressure", "Overloaded writes")
@pytest.mark.parametrize("kind", ["enqueue", "durable"])
def test_a_slow_disk_refuses_only_the_part_of_a_burst_that_cannot_finish(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_limits(monkeypatch, EVENT_BATCH_SIZE=8)
    monkeypatch.setattr("microos._kernel.consensus.sessions.sender.IN_FLIGHT_MAX", 8)

    async def scenario(cluster: Cluster) -> None:
        writer = await start_writer(cluster, kind, "follower")
        for machine in cluster.machines:
            monkeypatch.setattr(machine, "sync_time", lambda: 200_000_000)

        outcomes = await writer.burst(500)

        finished = outcomes.pop("ok")
        assert finished >= 60
        assert outcomes["OverloadedError"] >= 0.95 * outcomes.total()
        assert set(await writer.burst(finished // 2)) == {"ok"}
        await writer.check_refused_had_no_effect()

    run_cluster(scenario, 3)


@pytest.mark.guarantee("backpressure", "Overloaded writes")
def test_writes_that_wait_for_a_slow_disk_do_not_hold_up_a_burst(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        writer = await start_writer(cluster, "durable", "follower")
        for machine in cluster.machines:
            monkeypatch.setattr(machine, "sync_time", lambda: 200_000_000)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(writer.burst, 4)
            await cluster.sleep(0.17)
            nursery.start_soon(writer.write)
            await cluster.sleep(0.01)
            assert await writer.burst(400) == {"ok": 400}

    run_cluster(scenario, 3, settings=microos.Settings.lan())


@pytest.mark.parametrize("kind", ["enqueue", "durable", "memory"])
def test_an_outage_is_not_overload(kind: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        writer = await start_writer(cluster, kind, "follower")
        leader = cluster.leader()

        cluster.pause(leader, 2.0)
        assert set(await writer.offer(20, 4)) == {"ok"}

        cluster.partition([0], [1], [2])
        outcomes = await writer.offer(10, 8)
        assert outcomes.keys().isdisjoint({"ok", "OverloadedError"})

        cluster.heal()
        await cluster.ready(60.0)
        assert await writer.burst(100) == {"ok": 100}

    run_cluster(scenario, 3)


def test_waiting_for_a_held_lock_is_not_overload() -> None:
    async def scenario(cluster: Cluster) -> None:
        async def take_turn() -> None:
            try:
                async with cluster[0].sync.lock("ledger", wait=2.0):
                    await cluster.sleep(0.1)
            except microos.UnavailableError as error:
                errors.add(type(error))

        await cluster.ready()
        errors: set[type[Exception]] = set()
        async with trio.open_nursery() as nursery:
            for _ in range(150):
                nursery.start_soon(take_turn)
                await cluster.sleep(0.03)
        assert errors == {microos.UnavailableError}

    run_cluster(scenario, 3)


@pytest.mark.parametrize("load", ["enqueue", "durable"])
def test_steps_outcomes_offsets_and_releases_are_never_refused(load: str) -> None:
    shop = microos.Service("shop")
    runs: Counter[str] = Counter()

    async def charge() -> None:
        await trio.sleep(0.5)

    @shop.task
    async def ship(number: int) -> int:
        runs[f"task {number}"] += 1
        await trio.sleep(2.0 + number)
        await microos.current_task().step("charge", charge)
        return number

    @shop.on("placed", group="shop", durable=True)
    async def confirm(number: int) -> None:
        runs[f"event {number}"] += 1
        await trio.sleep(1.5)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        observer = cluster[1]
        writer = Writer(cluster, node, load)
        await cluster.sleep(5.0)
        await node.events.topic("placed", int).publish_many(list(range(5)))
        tasks = [await observer.tasks.enqueue(ship, number) for number in range(5)]

        async with trio.open_nursery() as nursery:
            async with node.sync.lock("ledger"):
                throttle(cluster, CAPACITY)
                nursery.start_soon(writer.offer, 3 * CAPACITY, 20)
                ends_at = cluster.now + 20
                await cluster.sleep(7.0)
                assert "OverloadedError" in writer.outcomes.values()

            assert [await task.result() for task in tasks] == list(range(5))
            while any(group.lag for group in await observer.events.groups()):
                await cluster.sleep(0.5)
            await cluster.wait_until(lambda: observer.sync.owner("ledger") is None, within=1.0)
            assert cluster.now < ends_at
        assert list(runs.values()) == [1] * 10

    settings = microos.Settings.lan()
    run_cluster(scenario, 3, settings=settings, services=lambda number: [shop] * (number == 0))


@pytest.mark.parametrize("kind", ["enqueue", "durable", "memory"])
def test_a_write_is_refused_if_it_would_miss_its_handlers_deadline(kind: str) -> None:
    shop = microos.Service("shop")
    writers: list[Writer] = []

    @shop.rpc
    async def order() -> str:
        return await writers[0].write()

    async def scenario(cluster: Cluster) -> None:
        async def call() -> None:
            try:
                outcomes[await caller.call(order)] += 1
            except microos.MicroosError as error:
                outcomes[type(error).__name__] += 1

        outcomes: Counter[str] = Counter()
        writer = await start_writer(cluster, kind, "leader")
        writers.append(writer)
        # The handler writes through this node, so it must not run on another.
        caller = writer.node.with_options(node=writer.node.name, timeout=1.0)
        throttle(cluster, CAPACITY)
        async with trio.open_nursery() as nursery:
            for _ in range(3 * CAPACITY * 4):
                nursery.start_soon(call)
                await cluster.sleep(1 / (3 * CAPACITY))

        # The writes' own timeout is too long to explain a rejection.
        assert "OverloadedError" in writer.outcomes.values()
        assert outcomes["ok"] >= 0.5 * CAPACITY * 4
        await writer.check_refused_had_no_effect()

    run_cluster(scenario, 3, settings=microos.Settings.lan(), services=lambda _: [shop])


@pytest.mark.parametrize("fails", [False, True])
def test_overload_leaves_no_claim_of_a_cached_function_behind(
    fails: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop = microos.Service("shop")

    @microos.cached(ttl=60.0)
    async def load_price() -> int:
        refuse_writes(monkeypatch, "puts")
        if fails:
            raise ValueError
        return 5

    @shop.rpc
    async def price() -> int:
        try:
            return await load_price()
        except ValueError:
            return 0

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for _ in range(2):
            assert await cluster[0].call(price, timeout=2.0) == (0 if fails else 5)

    run_cluster(scenario, 1, services=lambda _: [shop])


def test_bulk_puts_of_tiny_values_do_not_flood_the_link_with_their_keys() -> None:
    async def scenario(cluster: Cluster) -> None:
        writer = await start_writer(cluster, "durable", "follower")
        throttle(cluster, 4 * CAPACITY)

        async def put_many(number: int) -> None:
            await cluster.sleep(number / 100)
            await writer.bucket.put_many({f"{number}-{n}-{'k' * 100}": b"" for n in range(100)})

        results = await gather([partial(put_many, number) for number in range(250)])

        assert [result for result in results if isinstance(result, Exception)] == []

    run_cluster(scenario, 3, settings=microos.Settings.lan())
