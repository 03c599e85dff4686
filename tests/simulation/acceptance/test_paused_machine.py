"""What `docker pause` or a virtual machine's snapshot does to running tasks."""

import random
from typing import Any

import pytest
import trio

import microos
from microos import LeaseLostError, RemoteError, Service
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim

TOPOLOGIES = [
    pytest.param(1, False, id="embedded"),
    pytest.param(1, True, id="agent"),
    pytest.param(3, True, id="three-voters", marks=pytest.mark.slow),
]


class Exporter:
    """A service whose task waits for `may_finish`, and then makes a call."""

    def __init__(self, **options: Any) -> None:
        self.started = 0
        self.running = 0
        self.may_finish = trio.Event()
        self.service = Service("reports")

        @self.service.rpc
        async def upload() -> str:
            return "uploaded"

        @self.service.task(**options)
        async def export() -> str:
            self.started += 1
            self.running += 1
            try:
                await self.may_finish.wait()
                return await microos.current_node().call(upload)
            finally:
                self.running -= 1

        self.export = export

    async def start(self, cluster: Cluster, worker: int) -> Any:
        """Start the task on `worker`, which joins as a client unless it is already running."""
        await cluster.ready()
        if worker > 0:
            cluster.start(worker, client=True)
            await cluster.ready()
        handle = await cluster[0].tasks.enqueue(self.export)
        await cluster.wait_until(lambda: self.running == 1, within=5.0)
        return handle


@pytest.mark.repetitive
@pytest.mark.guarantee("background-tasks", "Paused machines")
@pytest.mark.parametrize("seconds", [11.0, 18.0, 3600.0, 30 * 86400.0])
@pytest.mark.parametrize(("voters", "has_client"), TOPOLOGIES)
def test_pausing_all_processes_interrupts_no_task(
    voters: int, has_client: bool, seconds: float, seed: int
) -> None:
    rng = random.Random(seed)
    exporter = Exporter(at_most_once=True, timeout=60.0)
    count = voters + has_client
    worker = count - 1

    async def scenario(cluster: Cluster) -> None:
        handle = await exporter.start(cluster, worker)

        for _ in range(2):
            await cluster.sleep(rng.uniform(0.0, 12.0))
            for number in range(count):
                cluster.pause(number, seconds + rng.uniform(0.0, 0.2))
            await cluster.sleep(seconds + 0.2)
        await cluster.sleep(20.0)
        exporter.may_finish.set()

        assert await handle.result(timeout=60.0) == "uploaded"
        assert exporter.started == 1

    run_cluster(
        scenario,
        count,
        first=voters,
        seeds=voters,
        within=2 * seconds + 600.0,
        services=lambda number: [exporter.service] * (number == worker),
    )


def test_a_task_still_times_out_after_a_pause() -> None:
    exporter = Exporter(at_most_once=True, timeout=20.0)

    async def scenario(cluster: Cluster) -> None:
        handle = await exporter.start(cluster, 0)

        cluster.pause(0, 100.0)
        await cluster.sleep(100.0 + 18.0)
        assert exporter.running == 1

        with pytest.raises(RemoteError, match="timed out after 20 s"):
            await handle.result(timeout=3.0)

    run_cluster(scenario, 1, seeds=1, services=lambda _: [exporter.service])


@pytest.mark.slow
@pytest.mark.parametrize(("is_cut_off", "overlap"), [(False, 1.0), (True, 15.0)])
def test_a_worker_that_was_paused_alone_stops_its_attempt(is_cut_off: bool, overlap: float) -> None:
    exporter = Exporter()

    async def scenario(cluster: Cluster) -> None:
        await exporter.start(cluster, 1)
        cluster.start(2, client=True)

        cluster.pause(1, 25.0)
        if is_cut_off:
            cluster.partition([0, 2], [1])
        await cluster.sleep(24.9)
        assert exporter.running == 2

        await cluster.sleep(0.1 + overlap)
        assert (exporter.started, exporter.running) == (2, 1)

    run_cluster(
        scenario, 3, first=1, seeds=1, services=lambda number: [exporter.service] * (number > 0)
    )


def test_a_worker_that_is_cut_off_after_a_pause_stops_before_its_successor_starts() -> None:
    exporter = Exporter()

    async def scenario(cluster: Cluster) -> None:
        await exporter.start(cluster, 1)
        cluster.start(2, client=True)
        await cluster.ready()
        for number in range(3):
            cluster.pause(number, 100.0)
        await cluster.sleep(105.0)

        cluster.partition([0, 2], [1])
        await cluster.wait_until(lambda: exporter.started == 2, within=30.0)

        assert exporter.running == 1

    run_cluster(
        scenario, 3, first=1, seeds=1, services=lambda number: [exporter.service] * (number > 0)
    )


def test_a_lock_is_lost_in_a_pause_that_a_task_outlasts() -> None:
    exporter = Exporter()

    async def scenario(cluster: Cluster) -> None:
        await exporter.start(cluster, 0)

        with pytest.raises(LeaseLostError):
            async with cluster[0].sync.lock("ledger"):
                cluster.pause(0, 18.0)
                await cluster.sleep(19.0)

        assert (exporter.started, exporter.running) == (1, 1)

    run_cluster(scenario, 1, seeds=1, services=lambda _: [exporter.service])
