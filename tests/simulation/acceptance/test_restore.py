"""After a restore, all work goes on, wherever it was when the backup was taken."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from typing import Any

import pytest

import microos
from microos import testing
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

WORKER = 3
RECOVERY = 90.0
"""Seconds in which the old leases expire, and a schedule has its next tick."""


class Application:
    """Every kind of background work. Each hangs while `is_hanging`, and counts when it is done."""

    def __init__(self) -> None:
        self.is_hanging = True
        self.started: set[str] = set()
        self.done: Counter[str] = Counter()
        self.service = service = microos.Service("shop")

        @service.task(global_concurrency=1, rate=1.0)
        async def work(name: str) -> None:
            await self._work(name)

        @service.task
        async def undo() -> None:
            await self._work("compensation")

        @service.task
        async def saga() -> None:
            await microos.current_task().on_failure("undo", undo)
            await self._work("saga")
            raise microos.RejectedError("declined")

        @service.cron("* * * * *")
        async def tick() -> None:
            await self._work("schedule")

        @service.on("order.placed", durable=True, group="mailer")
        async def mail(name: str) -> None:
            await self._work(name)

        self.work = work
        self.saga = saga

    async def _work(self, name: str) -> None:
        self.started.add(name)
        while self.is_hanging:  # noqa: ASYNC110
            await asyncio.sleep(1.0)
        self.done[name] += 1

    async def begin(self, node: microos.Node) -> None:
        running = await node.tasks.enqueue(self.work, "running task")
        await node.tasks.enqueue(self.work, "queued task")
        await node.tasks.enqueue(self.work, "dependent task", after=[running])
        await node.tasks.enqueue(self.saga)
        orders = node.events.topic("order.placed", str)
        await orders.publish("running event", key="order")
        await orders.publish("blocked event", key="order")
        await orders.publish("delayed event", delay=RECOVERY)


UNFINISHED = {"running task", "queued task", "dependent task", "saga", "compensation", "schedule"}
UNFINISHED |= {"running event", "blocked event", "delayed event"}


@pytest.mark.guarantee("what-survives-what", "Restored work")
@pytest.mark.parametrize("disaster", ["none", "restart", "lost disks"])
def test_work_that_was_under_way_finishes_and_new_work_does_too(disaster: str, seed: int) -> None:
    app = Application()

    @testing.cluster(4, app.service, seed=seed, schedules=True)
    async def scenario(nodes: testing.Cluster) -> None:
        await nodes.leave(WORKER)
        await nodes.open(WORKER, client=True)
        await app.begin(nodes[0])
        await nodes.wait_until(lambda: {"saga", "schedule"} <= app.started, 61.0)
        await nodes.sleep(5.0)
        backup = await nodes[0].backup(events=True)

        if disaster != "none":
            for number in range(4):
                nodes.crash(number)
            for number in range(4):
                nodes.restart(number, disk=disaster == "restart")
            await nodes.ready()
            await nodes.sleep(30.0)
        await nodes[nodes.leader()].restore(backup)
        app.is_hanging = False

        await nodes.ready()
        await nodes[WORKER].tasks.enqueue(app.work, "new task")
        new_events = [f"new event {number}" for number in range(200)]
        await nodes[WORKER].events.topic("order.placed", str).publish_many(new_events)
        expected = {*UNFINISHED, "new task", *new_events}
        await nodes.sleep(RECOVERY)
        assert expected - app.done.keys() == set()
        (group,) = await nodes[0].events.groups()
        assert (len(group.consumers), group.lag) == (4, 0)

    scenario()


@pytest.mark.parametrize("reader", [0, 1, WORKER])
def test_readers_that_were_open_during_a_restore_see_new_data(reader: int, seed: int) -> None:
    latest: dict[str, Any] = {}

    async def follow(name: str, items: AsyncIterator[Any]) -> None:
        async for item in items:
            latest[name] = item and item.value

    async def write(node: microos.Node, value: int) -> None:
        await node.config.set("limit", value)
        await node.kv.bucket("stock", int, durable=True).put("book", value)
        await node.kv.bucket("prices", int).put("book", value)
        await node.events.topic("order.placed", int).publish(value)

    @testing.cluster(4, seed=seed)
    async def scenario(nodes: testing.Cluster) -> None:
        await nodes.leave(WORKER)
        await nodes.open(WORKER, client=True)
        backup = await nodes[0].backup(events=True)
        node = nodes[reader]
        readers: dict[str, AsyncIterator[Any]] = {
            "config": node.config.watch("limit"),
            "durable": node.kv.bucket("stock", int, durable=True).watch("book"),
            "memory": node.kv.bucket("prices", int).watch("book"),
            "events": node.events.topic("order.placed", int).subscribe(since=0.0),
        }
        tasks = [asyncio.create_task(follow(*each)) for each in readers.items()]
        for value in range(5):
            await write(node, value)
        await nodes.wait_until(lambda: latest == dict.fromkeys(readers, 4), 5.0)

        await nodes[0].restore(backup)
        await nodes.ready()
        await write(node, 5)

        await nodes.wait_until(lambda: latest == dict.fromkeys(readers, 5), 15.0)
        assert await nodes[2].kv.bucket("stock", int, durable=True).get("book") == 5
        for task in tasks:
            task.cancel()

    scenario()


def test_a_backup_says_what_it_leaves_out(seed: int) -> None:
    settings = microos.Settings.local(raft={"voters": 1, "learners": 1})

    @testing.cluster(3, seed=seed, settings=settings)
    async def scenario(nodes: testing.Cluster) -> None:
        voter = nodes.leader()
        observer = next(number for number in range(3) if nodes.followed(number) is not None)
        await nodes[voter].kv.bucket("stock", int, durable=True).put("book", 1)
        await nodes.sleep(2.0)

        *_, complete = await nodes.ask(voter, "backup", events=True)
        *_, observed = await nodes.ask(observer, "backup")

        assert complete == {"omissions": ["in-memory buckets and locks"], "lacks": []}
        assert observed["lacks"] == []
        assert observed["omissions"][1].startswith("events that no consumer group needs")

    scenario()


@pytest.mark.parametrize("joining", [0, 1, 3], ids=["restart", "one_joins", "three_join"])
@pytest.mark.parametrize("delay", [1.5, 2.0, 2.25])
def test_a_restore_does_not_strand_the_keys_that_are_changing_owners(
    joining: int, delay: float
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        values = {f"key {number}": number for number in range(20)}
        await cluster[0].kv.bucket("carts", int).put_many(values)
        backup = await cluster[0].backup()
        restorer, other = (number for number in range(3) if number != cluster.leader())
        if not joining:
            await cluster.stop(other)
        for number in [cluster.add_machine() for _ in range(joining)] or [other]:
            await cluster.open(number)
        await cluster.sleep(delay)

        await cluster[restorer].restore(backup)

        await cluster.sleep(5.0)
        for node in cluster.nodes:
            await node.wait_ready(30.0)
            assert await node.kv.bucket("carts", int).get_many(list(values)) == values

    run_cluster(scenario, 3, settings=microos.Settings.lan())


@pytest.mark.parametrize(
    "meanwhile", ["three_join", "one_comes_and_goes", "one_dies", "one_dies_and_one_joins"]
)
def test_a_slow_restore_does_not_strand_the_keys_that_moved_meanwhile(meanwhile: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        if meanwhile.startswith("one_dies"):
            for _ in range(2):
                await cluster.open(cluster.add_machine())
            await cluster.sleep(5.0)
        values = {f"key {number}": number for number in range(100)}
        await cluster[0].kv.bucket("carts", int).put_many(values)
        backup = await cluster[0].backup()
        restorer = (cluster.leader() + 1) % 3

        async def change_members() -> None:
            await cluster.sleep(0.5)
            if meanwhile == "one_dies":
                await cluster.sleep(4.0)
            elif meanwhile == "one_dies_and_one_joins":
                await cluster.sleep(3.7)
                cluster.start(cluster.add_machine())
                await cluster.sleep(0.6)  # The old epoch ends in the middle of this migration.
            elif meanwhile == "three_join":
                for _ in range(3):
                    cluster.start(cluster.add_machine())
                await cluster.sleep(5.0)
            else:
                await cluster.open(cluster.add_machine())
                await cluster.sleep(3.0)
                cluster.crash(3)
                await cluster.sleep(10.0)
            cluster.disk(restorer, stalled=False)

        if meanwhile.startswith("one_dies"):
            cluster.crash(4, silent=True)
            await cluster.wait_until(lambda: bool(cluster.logged("gossip.died")), 30.0)
            await cluster.sleep(3.0)  # It is about to be replaced.
        cluster.start_soon(change_members)
        cluster.disk(restorer, stalled=True)
        await cluster[restorer].restore(backup, timeout=60.0)

        await cluster.sleep(20.0)
        for node in cluster.nodes:
            await node.wait_ready(30.0)
            assert await node.kv.bucket("carts", int).get_many(list(values)) == values

    run_cluster(scenario, 3, settings=microos.Settings.lan(ring={"replace_after": 3.0}))


@pytest.mark.parametrize("delay", [0.0, 1.3], ids=["in_the_same_epoch", "in_the_next_epoch"])
def test_owners_that_a_restore_brings_back_do_not_outvote_a_write(delay: float) -> None:
    """The keys move while the restorer's disk stalls, and another owner misses the later writes."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].kv.bucket("carts", int).put("the ring has formed", 1)
        backup = await cluster[0].backup()
        leader = cluster.leader()
        reader, restorer = sorted(number for number in range(3) if number != leader)
        keys: list[str] = []

        async def move_keys() -> None:
            await cluster.sleep(0.5)
            await cluster.open(cluster.add_machine())
            await cluster.sleep(5.0)
            for key in (f"key {number}" for number in range(100)):
                owners = cluster.replica_owners("carts", key)
                if restorer not in owners and owners[0] != reader:
                    keys.append(key)
            cluster.disk(restorer, stalled=False)

        cluster.start_soon(move_keys)
        cluster.disk(restorer, stalled=True)
        await cluster[restorer].restore(backup, timeout=60.0)
        assert keys

        async def join() -> None:
            await cluster.sleep(delay)
            cluster.start(cluster.add_machine())

        cluster.start_soon(join)
        cluster.break_link(reader, leader)
        cluster.break_link(reader, 3)
        for key in keys:
            await cluster[3].kv.bucket("carts", int).put(key, 1, if_absent=True)

        async def keep_reading(key: str) -> None:
            while True:
                with suppress(microos.UnavailableError):
                    assert await cluster[reader].kv.bucket("carts", int).get(key, timeout=0.5) == 1
                await cluster.sleep(0.2)

        for key in keys:
            cluster.start_soon(partial(keep_reading, key))
        await cluster.sleep(8.0)

    run_cluster(scenario, 3, settings=microos.Settings.lan())


def test_listing_keys_outlasts_the_ring_epoch_that_follows_a_restore() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].kv.bucket("carts", int).put("key", 1)
        await cluster[0].restore(await cluster[0].backup())

        async def fall_behind() -> None:
            await cluster.sleep(0.7)
            cluster.disk(2, stalled=True)
            await cluster.sleep(1.5)
            cluster.disk(2, stalled=False)

        cluster.start_soon(fall_behind)
        for _ in range(30):
            assert await cluster[2].kv.bucket("carts", int).list_keys() == ["key"]
            await cluster.sleep(0.1)

    run_cluster(scenario, 3, settings=microos.Settings.lan())
