"""What expires does so without traffic and across downtime, which abandons nothing."""

from datetime import datetime

import pytest
import trio

import microos
from microos import Service
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim

HOUR = 3600.0
DAY = 24 * HOUR
LONG = 90 * DAY
"""The virtual time that a scenario may take. The simulator can't count much further."""

SLEEP_MAX = 40 * DAY
"""The rest of a longer outage only shows on the wall clocks."""

OUTAGES = ["stop", "crash", "pause"]
SECRET = "ann@example.com"


async def switch_off(cluster: Cluster, way: str, seconds: float) -> None:
    """Let time pass without a running node, and wait until the cluster is back."""
    numbers = range(len(cluster.nodes))
    backup = await cluster[cluster.leader()].backup(events=True) if way == "restore" else b""
    for number in numbers:
        if way == "pause":
            cluster.pause(number, min(seconds, SLEEP_MAX))
        elif way == "stop":
            await cluster.stop(number)
        else:
            cluster.crash(number)
    await cluster.sleep(min(seconds, SLEEP_MAX))
    for number in numbers:
        cluster.shift_wall_clock(number, max(0.0, seconds - SLEEP_MAX))
    if way != "pause":
        for number in numbers:
            cluster.restart(number, disk=way != "restore")
    await cluster.ready(120.0)
    if way == "pause" and len(numbers) > 1:
        await cluster.sleep(1.0)  # A follower may only now apply what preceded the pause.
    if backup:
        await cluster[cluster.leader()].restore(backup)
        await cluster.ready(120.0)


async def values(node: microos.Node) -> list[object]:
    return [event.value for event in await node.events.search("reset")]


def files_with(cluster: Cluster, text: str) -> list[str]:
    disks = [machine.memory_disk.seen() for machine in cluster.machines]
    return [name for files in disks for name, data in files.items() if text.encode() in data]


# Events.


@pytest.mark.guarantee("durable-events", "Retention")
@pytest.mark.slow
def test_a_quiet_log_removes_an_event_from_reads_and_disks_and_then_rests() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].events.retention(seconds=24)
        await cluster[1].events.topic("reset", str).publish(SECRET)

        await cluster.sleep(23.0)
        assert await values(cluster[2]) == [SECRET]
        assert files_with(cluster, SECRET)
        await cluster.sleep(3.0)
        assert [await values(node) for node in cluster.nodes] == [[], [], []]
        await cluster.wait_until(lambda: not files_with(cluster, SECRET), 5.0)

        applied = cluster[0].statistics().raft_applied_index
        await cluster.sleep(30.0)
        assert cluster[0].statistics().raft_applied_index <= applied + 3  # Sessions may end.
        await switch_off(cluster, "crash", 1.0)
        await cluster[1].events.topic("reset", str).publish("new")
        assert await values(cluster[1]) == ["new"]

    run_cluster(scenario, 3, within=LONG)


@pytest.mark.parametrize("way", OUTAGES)
@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_retention_includes_downtime(way: str, size: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].events.topic("reset", str).publish("old")
        await switch_off(cluster, way, 15 * HOUR)
        await cluster[0].events.topic("reset", str).publish("new")
        assert await values(cluster[0]) == ["old", "new"]

        await switch_off(cluster, way, 15 * HOUR)
        assert [await values(node) for node in cluster.nodes] == [["new"]] * size

        await switch_off(cluster, way, 365 * DAY)
        assert [await values(node) for node in cluster.nodes] == [[]] * size

    run_cluster(scenario, size, within=LONG)


@pytest.mark.slow
def test_an_event_that_is_published_as_the_cluster_wakes_is_not_as_old_as_the_others() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].events.topic("reset", str).publish("old")
        for number in range(3):
            cluster.crash(number)
        await cluster.sleep(31 * DAY)

        for number in range(3):
            cluster.restart(number)
        await cluster.machines[0].opened.wait()
        await cluster[0].events.topic("reset", str).publish("new", timeout=30.0)

        await cluster.sleep(2.0)
        assert await values(cluster[0]) == ["new"]

    run_cluster(scenario, 3, within=LONG)


def test_the_events_of_an_old_backup_have_the_rest_of_their_retention() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].events.topic("reset", str).publish("old")
        await switch_off(cluster, "stop", 15 * HOUR)
        await cluster.sleep(1.0)

        await switch_off(cluster, "restore", 30 * DAY)

        await cluster.sleep(5.0)
        assert await values(cluster[0]) == ["old"]
        await switch_off(cluster, "stop", 15 * HOUR)
        assert await values(cluster[0]) == []

    run_cluster(scenario, 1, within=LONG)


@pytest.mark.slow
@pytest.mark.parametrize("wrong", range(3))
@pytest.mark.parametrize(("before", "during"), [(-2 * DAY, 0.0), (2 * DAY, 0.0), (0.0, 2 * DAY)])
def test_one_wrong_wall_clock_is_not_downtime(wrong: int, before: float, during: float) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.shift_wall_clock(wrong, before)
        await cluster[wrong].events.topic("reset", str).publish("kept")
        await cluster.sleep(1.0)

        for _ in range(2):
            for number in range(3):
                cluster.crash(number)
            cluster.shift_wall_clock(wrong, during)
            await cluster.sleep(1.0)
            for number in range(3):
                cluster.restart(number)
            await cluster.ready(60.0)
            await cluster.sleep(3.0)

        assert await values(cluster[0]) == ["kept"]

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_downtime_counts_although_the_first_leader_after_it_crashes() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].events.topic("reset", str).publish("old")
        await cluster.sleep(1.0)
        for number in range(3):
            cluster.crash(number)
        await cluster.sleep(30 * DAY)

        for number in range(3):
            await cluster.open(number)
        while not all(node.statistics().leader for node in cluster.nodes):
            await cluster.sleep(0.0005)
        cluster.crash(cluster.leader())

        await cluster.sleep(20.0)
        assert await values(cluster.nodes[0]) == []

    run_cluster(scenario, 3, within=LONG)


@pytest.mark.slow
@pytest.mark.parametrize("first", range(3))
def test_correcting_one_wall_clock_after_another_is_not_downtime(first: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].events.topic("reset", str).publish("kept")
        for number in range(3):
            cluster.shift_wall_clock((first + number) % 3, 2 * DAY)
            await cluster.sleep(15.0)

        await switch_off(cluster, "crash", 1.0)

        await cluster.sleep(3.0)
        assert await values(cluster[0]) == ["kept"]

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_a_failover_during_a_write_still_uses_the_monotonic_clock() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        leader = cluster.leader()
        await cluster[leader].events.topic("reset", str).publish("kept")
        await cluster.sleep(2.0)

        for number in range(3):
            cluster.shift_wall_clock(number, 2 * DAY)
        with trio.move_on_after(0.001):
            await cluster[leader].events.topic("other", str).publish("in flight")
        cluster.pause(leader, 20.0)

        await cluster.sleep(25.0)
        assert await values(cluster[0]) == ["kept"]

    run_cluster(scenario, 3)


def test_a_restore_brings_back_dead_letters_that_were_discarded() -> None:
    service = Service("mailer")

    @service.on("reset", group="mailer", durable=True, attempts=1)
    async def send(address: str) -> None:
        raise ValueError(address)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].events.topic("reset", str).publish(SECRET)
        await cluster.sleep(3.0)
        backup = await cluster[0].backup(events=True)
        await cluster[0].events.discard("mailer")
        await switch_off(cluster, "pause", 2 * DAY)
        assert not await cluster[0].events.search("reset.dlq")

        await cluster[0].restore(backup)

        assert len(await cluster[0].events.dead_letters("mailer")) == 1

    run_cluster(scenario, 1, services=lambda _: [service], within=LONG)


def test_events_from_both_sides_of_an_earlier_restart_expire_together() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].events.topic("reset", str).publish("first")
        await switch_off(cluster, "stop", 1.0)
        await cluster[0].events.topic("reset", str).publish("second")

        await switch_off(cluster, "pause", 30 * DAY)

        assert await values(cluster[0]) == []

    run_cluster(scenario, 1, within=LONG)


@pytest.mark.slow
def test_a_wall_clock_that_steps_in_a_running_cluster_is_not_downtime() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].events.topic("reset", str).publish("kept")
        await cluster.sleep(1.0)

        leader = cluster.leader()
        for number in range(3):
            cluster.shift_wall_clock(number, 365 * DAY)
        cluster.crash(leader)  # It has had no time to notice.
        await cluster.sleep(10.0)
        cluster.restart(leader)
        await cluster.ready()
        for number in range(3):
            cluster.shift_wall_clock(number, 365 * DAY)
        await cluster.sleep(15.0)
        await switch_off(cluster, "crash", 1.0)

        assert await values(cluster[0]) == ["kept"]

    run_cluster(scenario, 3, within=LONG)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["stop", "crash", "pause"])
def test_downtime_does_not_use_up_the_wait_for_code_that_can_decode_an_event(
    way: str,
) -> None:
    service = Service("mailer")

    @service.on("reset", group="mailer", durable=True)
    async def send(user_id: int) -> None:
        pass

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(2.0)
        await cluster[0].events.topic("reset", str).publish(SECRET)
        await cluster.sleep(5.0)

        await switch_off(cluster, way, HOUR)

        await cluster.sleep(240.0)
        assert not await cluster[0].events.dead_letters("mailer")
        await cluster.sleep(90.0)
        assert await cluster[0].events.dead_letters("mailer")

    run_cluster(scenario, 1, services=lambda _: [service], within=LONG)


# Tasks.


@pytest.mark.repetitive
@pytest.mark.parametrize("way", OUTAGES)
def test_the_ttl_of_a_result_includes_downtime(way: str) -> None:
    service = Service("reports")

    @service.task
    async def build() -> int:
        return 7

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await (await cluster[0].tasks.enqueue(build, id="monday")).result()

        await switch_off(cluster, way, 15 * HOUR)
        assert not (await cluster[0].tasks.enqueue(build, id="monday")).created

        await switch_off(cluster, way, 15 * HOUR)
        await cluster.sleep(1.0)
        assert await cluster[0].tasks.search(build) == []
        if way != "pause":  # Whoever was stopped may now repeat the request.
            assert not (await cluster[0].tasks.enqueue(build, id="monday")).created

        await switch_off(cluster, "pause", 25 * HOUR)
        await cluster.sleep(1.0)
        assert (await cluster[0].tasks.enqueue(build, id="monday")).created

    run_cluster(scenario, 1, services=lambda _: [service], within=LONG)


def nightly(runs: list[datetime]) -> Service:
    service = Service("billing")

    @service.cron("0 0 * * *")
    async def bill(tick: datetime) -> None:
        runs.append(tick)

    return service


@pytest.mark.repetitive
@pytest.mark.parametrize("way", [*OUTAGES, "restore"])
@pytest.mark.parametrize("days", [1, 31, 365])
def test_a_missed_tick_is_made_up_once_after_any_downtime(way: str, days: int) -> None:
    runs: list[datetime] = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(2.0)
        cluster.deploy(0)  # The cluster is back before the service is.
        await switch_off(cluster, "stop", 1.0)

        await switch_off(cluster, way, days * DAY)
        await cluster.sleep(5.0)
        cluster.deploy(0, nightly(runs))
        await switch_off(cluster, "stop", 1.0)

        await cluster.sleep(30.0)
        assert len(runs) == 1

    run_cluster(scenario, 1, services=lambda _: [nightly(runs)], within=LONG)


@pytest.mark.slow
def test_a_schedule_that_a_running_cluster_finds_unclaimed_for_30_days_is_forgotten() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(2.0)
        cluster.deploy(0)
        await switch_off(cluster, "stop", DAY)

        listed = []
        for _ in range(31):
            await switch_off(cluster, "pause", DAY)
            await cluster.sleep(1.0)
            listed.append(len(await cluster.ask(0, "task.schedules")))

        assert listed[:28] == [1] * 28
        assert listed[-1] == 0

    run_cluster(scenario, 1, services=lambda _: [nightly([])], within=LONG)


# Metrics.


def release(number: int) -> Service:
    service = Service("orders")

    async def endpoint() -> None:
        pass

    endpoint.__name__ = f"count_{number}"
    service.rpc(endpoint)
    return service


@pytest.mark.slow
def test_the_series_of_a_removed_endpoint_expires_in_the_caller_and_in_the_cluster() -> None:
    async def call(cluster: Cluster, number: int) -> None:
        await cluster[0].call(microos.remote(f"orders.count_{number}", returns=None))

    async def counts(cluster: Cluster, metric: str) -> dict[str, int]:
        name = f"microos_{metric}_duration_seconds"
        endpoints = ("orders.count_0", "orders.count_1")
        found = {each: await cluster[0].metrics.cluster(name, endpoint=each) for each in endpoints}
        return {
            key: each.distribution.count for key, each in found.items() if each.distribution.count
        }

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await call(cluster, 0)
        await counts(cluster, "handler")
        await cluster.stop(1)
        cluster.deploy(1, release(1))
        cluster.restart(1)
        await cluster.ready()

        seen = []
        for day in range(1, 7):
            # The caller drops this series too, between two calls.
            await call(cluster, 1)
            seen = [await counts(cluster, metric) for metric in ("rpc", "handler")]
            assert [each["orders.count_1"] for each in seen] == [day, day]
            assert day > 3 or all("orders.count_0" in each for each in seen)
            await cluster.sleep(11.0)
            await switch_off(cluster, "pause", 2 * DAY)
            await cluster.sleep(11.0)
            for metric in ("rpc", "handler"):
                await counts(cluster, metric)

        assert [list(each) for each in seen] == [["orders.count_1"]] * 2

    run_cluster(scenario, 3, services=lambda number: [release(0)] * (number == 1), within=LONG)
