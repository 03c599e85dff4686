"""A crash-looping process alongside healthy nodes."""

import pytest

from microos._kernel.storage.memory import MemoryDisk
from microos.settings import Settings
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.unit.kernel.load import disturb

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@pytest.mark.operations
@pytest.mark.seeds(1)
def test_a_crash_loop_blocks_no_key(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        disturb(cluster)
        await cluster[0].wait_ready()
        bucket, pod = cluster[0].kv.bucket("carts"), cluster.machines[4]
        for crash in range(6):
            # Without a data directory, every restart is a new node. This one also gets a new
            # address.
            pod.memory_disk = MemoryDisk()
            cluster.start(4, data_dir=None, bind=f"{pod.ip}:{8000 + crash}")
            await pod.opened.wait()
            await cluster[4]._kernel.readiness.wait_ready(20.0)
            await cluster.sleep(3.0)
            cluster.crash(4, silent=True)

            for key in range(20):
                await bucket.put(str(key), crash, timeout=3.0)

    run_cluster(scenario, 5, seed=seed, first=4, settings=Settings.lan())
