"""An idle site stays within a budget of work, and still reacts at once."""

from collections import Counter
from collections.abc import Callable

import pytest

from microos import Settings
from microos._kernel.workers.registry import ProcessRecords
from microos.testing._sim.clock import NodeClock
from microos.testing._sim.workers import SimulatedWorker
from tests.support.simulator.scenario import Cluster
from tests.support.workers import Site

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def test_an_idle_minute_stays_within_its_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    site = Site([0] * 5, Settings.local())
    timers: Counter[tuple[NodeClock, float]] = Counter()
    readers: list[SimulatedWorker] = []
    call_at = NodeClock.call_at
    read = SimulatedWorker.read

    def count_timer(clock: NodeClock, at: float, fn: Callable[[], object]) -> Callable[[], None]:
        def fire() -> None:
            timers[clock, round(at, 3)] += 1
            fn()

        return call_at(clock, at, fire)

    async def count_read(worker: SimulatedWorker) -> ProcessRecords:
        readers.append(worker)
        return await read(worker)

    async def scenario(cluster: Cluster) -> None:
        await site.start(range(5))
        await site.sessions().put_many({str(number): "value" for number in range(500)})
        await cluster.sleep(5.0)

        monkeypatch.setattr(NodeClock, "call_at", count_timer)
        monkeypatch.setattr(SimulatedWorker, "read", count_read)
        frames = cluster.count_frames()
        await cluster.sleep(60.0)

        assert 0 < len(timers) <= 1250  # A process wakes once for timers that are due together.
        assert timers.total() <= 3900
        assert 0 < frames.total() <= 1150
        assert 0 < len(readers) <= 100

    site.cluster._run(scenario)  # type: ignore[arg-type]


def test_an_idle_site_notices_crashes_and_its_servers_stop_at_once() -> None:
    site = Site([0, 0], Settings.local())
    directory = site.directories[0]

    async def scenario(cluster: Cluster) -> None:
        await site.start(range(2))

        await cluster.sleep(10.0)
        site.kill(site.agents[0])
        await cluster.wait_until(lambda: directory.agent.boot == 2, 0.5)

        await cluster.sleep(10.0)
        site.kill(1)
        await cluster.wait_until(lambda: len(directory.records) == 2, 1.5)

        await cluster.sleep(10.0)
        directory.is_server_stopping = True
        stopped_at = cluster.now
        await site.stop(0)
        assert not directory.agent.running
        assert cluster.now < stopped_at + 1.5

    site.cluster._run(scenario)  # type: ignore[arg-type]
