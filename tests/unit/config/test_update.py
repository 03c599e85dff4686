"""Updates of typed config values, on simulated clusters."""

import pytest
import trio

from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def test_a_burst_of_updates_takes_less_than_a_second() -> None:
    """150 updates on one node and 20 on each of the others."""
    results: list[int] = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()

        async def update(number: int) -> None:
            value = cluster[number].config.value("limits.rate", int)
            results.append(await value.update(lambda rate: rate + 1, timeout=2.0))

        await cluster[0].config.set("limits", {"rate": 0, "burst": 7})
        started = cluster.now
        async with trio.open_nursery() as nursery:
            for number, count in enumerate((150, 20, 20)):
                for _ in range(count):
                    nursery.start_soon(update, number)

        assert cluster.now - started < 1.0
        state = await cluster[1].config.read_latest("limits")
        assert state.value == {"rate": 190, "burst": 7}
        assert state.version < 30

    run_cluster(scenario, 3)

    assert sorted(results) == list(range(1, 191))
