"""A restore starts an epoch above that of the backup."""

import pytest

from tests.support.quorum_recovery import recover
from tests.support.seeds import other_seed
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


def test_fencing_tokens_keep_increasing_after_restoring_a_backup_from_a_later_epoch() -> None:
    backups: list[bytes] = []
    tokens: list[int] = []

    async def take_lock(cluster: Cluster) -> None:
        async with cluster[0].sync.lock("ledger", wait=60.0) as lease:
            tokens.append(int(lease.token))

    async def original(cluster: Cluster) -> None:
        await cluster.ready()
        for _ in range(2):
            await cluster[0].restore(await cluster[0].backup())
        await take_lock(cluster)
        backups.append(await cluster[0].backup())

    async def replacement(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].restore(backups[0])
        await take_lock(cluster)

    run_cluster(original, 1)
    run_cluster(replacement, 1, seed=other_seed())

    before, after = tokens
    assert after > before


@pytest.mark.slow
def test_a_recovery_after_a_restore_begins_a_later_epoch_that_the_others_join() -> None:
    async def token_of(cluster: Cluster, number: int) -> int:
        async with cluster[number].sync.lock("ledger", wait=60.0) as lease:
            return int(lease.token)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for _ in range(2):
            await cluster[0].restore(await cluster[0].backup())
        before = await token_of(cluster, 0)
        await cluster.sleep(2.0)
        cluster.crash(0)
        cluster.crash(2)

        assert (await recover(cluster, 0)).epoch == 3
        cluster.start(0)
        await cluster.wait_until(lambda: cluster[1].statistics().leader == "n0", 30.0)
        await cluster.ready()

        assert await token_of(cluster, 1) > before

    run_cluster(scenario, 3)
