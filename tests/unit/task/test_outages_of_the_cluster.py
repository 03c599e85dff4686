"""A task that must finish, as Celery's do, keeps running while its cluster is down."""

from dataclasses import replace

import pytest
import trio

import microos
from microos import Service
from microos.service._service import tasks_of
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

report = microos.remote("reports.report", returns=str)

WORKER = 3


def reports(journal: list[str], *, must_finish: bool) -> Service:
    service = Service("reports")

    @service.task
    async def report(seconds: float) -> str:
        journal.append("started")
        try:
            await trio.sleep(seconds)
        except trio.Cancelled:
            journal.append("interrupted")
            raise
        return "done"

    [endpoint] = tasks_of([service])
    endpoint.options = replace(endpoint.options, must_finish=must_finish)
    return service


async def start_task(cluster: Cluster, seconds: float) -> None:
    await cluster.ready()
    cluster.start(WORKER, client=True)
    await cluster.ready()
    await cluster[WORKER].tasks.enqueue(report, seconds, id="report")
    await cluster.sleep(2.0)


@pytest.mark.parametrize(
    ("must_finish", "seconds", "expected"),
    [
        (True, 30.0, ["started"]),
        (True, 120.0, ["started"]),
        (False, 120.0, ["started", "interrupted", "started"]),
    ],
    ids=["ends-during", "ends-after", "ordinary"],
)
def test_only_a_task_that_must_finish_outlasts_an_outage(
    seed: int, must_finish: bool, seconds: float, expected: list[str]
) -> None:
    journal: list[str] = []

    async def scenario(cluster: Cluster) -> None:
        await start_task(cluster, seconds)
        for number in range(3):
            cluster.crash(number)
        await cluster.sleep(60.0)
        for number in range(3):
            cluster.start(number)
        await cluster.ready(60.0)

        assert await cluster[0].tasks.get("report").result(timeout=300.0) == "done"
        assert journal == expected

    def services(number: int) -> list[Service]:
        return [reports(journal, must_finish=must_finish)] if number == WORKER else []

    run_cluster(scenario, 4, first=3, seed=seed, services=services)


def test_it_is_interrupted_once_its_worker_hears_that_it_was_given_up(seed: int) -> None:
    journal: list[str] = []

    async def scenario(cluster: Cluster) -> None:
        await start_task(cluster, 600.0)
        cluster.partition([WORKER], range(3))
        await cluster.sleep(60.0)
        cluster.heal()
        await cluster.wait_until(lambda: "interrupted" in journal, 60.0)

    def services(number: int) -> list[Service]:
        return [reports(journal, must_finish=True)] if number == WORKER else []

    run_cluster(scenario, 4, first=3, seed=seed, services=services)
