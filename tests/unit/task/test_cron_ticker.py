"""Cron schedules on simulated clusters."""

from collections.abc import Callable
from datetime import datetime
from itertools import pairwise
from math import inf
from typing import Any
from unittest.mock import Mock

import pytest

from microos import Service, Settings
from microos.task._queue.schedules import ScheduleRecord
from microos.task._queue.table import TaskTable
from microos.task._records.commands import ScheduleSpec
from microos.task._records.record import id_of
from microos.task._records.summary import ScheduleStatus
from microos.task._schedules.ticker import _Ticker
from tests.support.log_events import is_logged
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


class Shop:
    """Declares the service for each process that starts, and records the ticks that run."""

    def __init__(self, *machines: int, **options: Any) -> None:
        self.expression = "*/10 * * * * *"
        self.ticks: list[int] = []
        self.work: Callable[[], Any] | None = None
        self._machines = machines
        self._options = options

    def services(self, number: int) -> list[Service]:
        shop = Service("shop")

        async def report(tick: datetime) -> None:
            self.ticks.append(int(tick.timestamp()))
            if self.work is not None:
                await self.work()

        if self.expression:
            shop.cron(self.expression, **self._options)(report)
        return [shop] * (number in self._machines)

    def gaps(self) -> list[int]:
        return [later - earlier for earlier, later in pairwise(sorted(self.ticks))]


async def status(cluster: Cluster, number: int = 0) -> ScheduleStatus:
    (schedule,) = (await cluster[number]._features.task_inspector.summarize(10.0)).schedules
    return schedule


def record_enqueues(monkeypatch: pytest.MonkeyPatch) -> set[tuple[str, int]]:
    """Return a set that collects the ID and serial number of every task that is stored."""
    stored: set[tuple[str, int]] = set()
    original = TaskTable.put

    def put(table: TaskTable, key: str, task: Any) -> None:
        stored.add((id_of(key), task.serial))
        original(table, key, task)

    monkeypatch.setattr(TaskTable, "put", put)
    return stored


@pytest.mark.guarantee("background-tasks", "Cron ticks")
@pytest.mark.slow
@pytest.mark.seeds(1)
def test_each_tick_is_enqueued_once_despite_failover_and_clock_skew(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, enqueued = Shop(0, 1, 2, overlap="allow"), record_enqueues(monkeypatch)
    shop.expression = "*/30 * * * * *"

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number, skew in enumerate((-4.0, 0.0, 4.0)):
            cluster.shift_wall_clock(number, skew)
        await cluster.sleep(30.0)
        for number in range(3):
            # Each machine crashes as its own clock reaches a tick.
            await cluster.sleep(
                -cluster[number]._kernel.runtime.clock.wall() % 30 + 0.01 * (seed % 20)
            )
            cluster.crash(number)
            await cluster.sleep(25.0)
            cluster.start(number)
        await cluster.sleep(30.0)
        assert (await status(cluster)).missed == 0

    settings = Settings.lan(task={"result_ttl": 1.0})  # IDs can't hide a duplicate.
    run_cluster(scenario, 3, seed=seed, settings=settings, services=shop.services, within=900.0)

    assert len({id for id, _ in enqueued}) == len(enqueued) == len(set(shop.ticks)) >= 4
    assert set(shop.gaps()) <= {0, 30}


@pytest.mark.slow
def test_a_client_with_a_wrong_clock_follows_the_leader_through_deployments() -> None:
    shop = Shop(3)

    async def scenario(cluster: Cluster) -> None:
        async def start_client() -> None:
            cluster.start(3, client=True)
            await cluster.ready()

        async def deploy(expression: str) -> None:
            await cluster.stop(3)
            shop.expression = expression
            await start_client()

        await cluster.ready()
        cluster.shift_wall_clock(3, 25.0)
        await start_client()
        await cluster.sleep(21.0)
        assert shop.gaps()[0] == 10
        assert shop.ticks[-1] <= cluster[0]._kernel.runtime.clock.wall()

        await deploy("3-59/10 * * * * *")
        await cluster.sleep(21.0)
        assert [tick % 10 for tick in shop.ticks[-2:]] == [3, 3]
        assert [tick % 10 for tick in shop.ticks] == sorted(tick % 10 for tick in shop.ticks)

        await deploy("")
        last_run = (await status(cluster)).last_run
        await cluster.sleep(21.0)
        schedule = await status(cluster, 3)
        assert (schedule.state, schedule.last_run) == ("removed", last_run)

    run_cluster(scenario, 4, services=shop.services, first=3, within=900.0)


@pytest.mark.slow
@pytest.mark.guarantee("background-tasks", "Cron ticks")
@pytest.mark.parametrize(("options", "runs"), [({}, 1), ({"catch_up": 600.0}, 0)])
def test_after_an_outage_only_the_last_tick_runs_and_only_within_the_catch_up_window(
    options: dict[str, float], runs: int
) -> None:
    shop = Shop(0, **options)
    shop.expression = "0 3 * * *"

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(2.0)
        next_tick, now = (await status(cluster)).next_tick, cluster[0]._kernel.runtime.clock.wall()
        await cluster.stop(0)
        cluster.shift_wall_clock(0, next_tick - now + 2 * 86400 + 3600)
        cluster.start(0)
        await cluster.sleep(10.0)

        assert shop.ticks == [next_tick + 2 * 86400] * runs
        assert (await status(cluster)).missed == 3 - runs

    cluster = run_cluster(scenario, 1, services=shop.services)

    assert [
        n.what.fields["count"]
        for n in cluster.notes
        if is_logged(n.what, "task.cron_ticks_skipped")
    ] == [3 - runs]


@pytest.mark.slow
@pytest.mark.guarantee("background-tasks", "Cron ticks")
def test_a_schedule_survives_a_clock_that_was_a_year_ahead() -> None:
    shop = Shop(0)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for shift in (365 * 86400, -365 * 86400):
            cluster.shift_wall_clock(0, shift)
            await cluster.sleep(25.0)

        assert 0 <= cluster[0]._kernel.runtime.clock.wall() - shop.ticks[-1] < 11

    run_cluster(scenario, 1, services=shop.services)


@pytest.mark.slow
@pytest.mark.guarantee("background-tasks", "Cron ticks")
@pytest.mark.parametrize(("overlap", "gap"), [("skip", 20), ("allow", 10)])
def test_a_slow_run_skips_the_next_tick_unless_overlap_is_allowed(overlap: str, gap: int) -> None:
    shop = Shop(0, overlap=overlap)

    async def scenario(cluster: Cluster) -> None:
        shop.work = lambda: cluster.sleep(15.0)
        await cluster.ready()
        await cluster.sleep(45.0)

        assert set(shop.gaps()) == {gap}
        assert bool((await status(cluster)).overlapped) == (overlap == "skip")
        shop.work = None

    run_cluster(scenario, 1, services=shop.services)


@pytest.mark.slow
def test_a_schedule_leaves_other_parameters_to_their_defaults_and_to_callers() -> None:
    runs: set[tuple[object, ...]] = set()
    shop = Service("shop")

    @shop.cron("*/10 * * * * *")
    async def refresh(user: int | None = None, *, force: bool = False) -> None:
        runs.add(("refresh", user, force))

    @shop.cron("*/10 * * * * *")
    async def report(tick: datetime, days: int = 7) -> None:
        runs.add(("report", tick.second % 10, days))

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].tasks.enqueue(refresh, 5, force=True)
        await cluster.sleep(25.0)

        assert runs == {("refresh", None, False), ("refresh", 5, True), ("report", 0, 7)}

    run_cluster(scenario, 1, services=lambda number: [shop])


def test_a_mistake_in_a_declaration_fails_at_import_time() -> None:
    shop: Any = Service("shop")

    def report(day: str) -> None: ...

    with pytest.raises(ValueError, match="shop: invalid cron expression '0 25"):
        shop.cron("0 25 * * *")
    with pytest.raises(ValueError, match="shop: unknown time zone 'Berlin'"):
        shop.cron("0 3 * * *", timezone="Berlin")
    with pytest.raises(ValueError, match="overlap must be"):
        shop.cron("0 3 * * *", overlap="forbid")
    with pytest.raises(ValueError, match="catch_up must be at least"):
        shop.cron("0 3 * * *", catch_up=0)
    with pytest.raises(TypeError, match="requires a cron expression"):
        shop.cron(report)
    with pytest.raises(TypeError, match="no value for the parameter 'day'; give it a default"):
        shop.cron("0 3 * * *")(report)


def test_a_new_expression_does_not_apply_retroactively() -> None:
    hourly = ScheduleSpec("0 * * * *", "UTC", "skip", inf)
    every_minute = ScheduleSpec("* * * * *", "UTC", "skip", inf)
    stored = ScheduleRecord(hourly, cursor=3000.0, next_tick=3600.0)

    tick, missed = _Ticker(Mock(), Mock(), every_minute)._settle(stored, now=4000.0)

    assert (tick, missed) == (3600.0, 0)
