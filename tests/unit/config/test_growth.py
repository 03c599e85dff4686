"""The size of the config state, compared with what it takes on disk."""

import time

import pytest
import trio

from microos._base import limits
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@pytest.mark.bench
@pytest.mark.slow
def test_the_disk_stays_bounded_and_a_new_node_catches_up_after_many_changes() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        config = cluster[0].config
        await config.set("large", "x" * 1_000_000)
        for value in range(10):
            async with trio.open_nursery() as nursery:
                for number in range(1000):
                    nursery.start_soon(config.set, f"d{number}", [value, "x" * 1000])

        state = config._state_machine.snapshot()
        assert len(config.audit(limit=20_000)) == limits.AUDIT_RECORDS_MAX
        assert sum(map(len, cluster.machines[0].memory_disk.seen().values())) <= 3 * len(state)
        cluster.crash(1)
        cluster.restart(1, disk=False)
        started = time.process_time()
        await cluster.ready(within=5.0)
        took = time.process_time() - started
        assert cluster[1].config._state_machine.snapshot() == state
        # This is the CPU time of both nodes, so only fail on a gross slowdown.
        print(f"a new node catches up in {took:.2f} s (budget: 5 s)")
        assert took < 50.0

    run_cluster(scenario, 2)
