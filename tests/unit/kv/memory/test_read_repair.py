"""Which replicas a read repairs."""

import pytest

from tests.support.scenarios.kv import bucket, owners, ready, settings_with
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.unit.kv.memory.replicas import replicas

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def test_a_stale_replica_is_fixed_by_read_repair_and_by_anti_entropy() -> None:
    async def scenario(cluster: Cluster) -> None:
        await ready(cluster)
        stale, writer = 0, 1
        owned = [key for key in map(str, range(30)) if stale in owners(cluster, key)]
        key, other, unread = names = owned[:3]
        for name in names:
            await bucket(cluster, writer).put(name, 1)
        for other_node in range(1, 5):  # A silent link would deliver the writes when it resumes.
            cluster.break_link(stale, other_node, "reset")
        await cluster.sleep(0.01)
        for name in names:
            await bucket(cluster, writer).put(name, 2)
        assert len({*replicas(cluster, key)}) == len({*replicas(cluster, unread)}) == 2
        cluster.heal()
        await cluster.wait_until(
            lambda: all(len(node.members()) == 5 for node in cluster.nodes), 10.0, "it is healed"
        )

        assert len({*replicas(cluster, key)}) == 2
        assert await bucket(cluster, stale).get(key) == 2
        assert await bucket(cluster, stale).get_many([other]) == {other: 2}
        assert len({*replicas(cluster, key)}) == len({*replicas(cluster, other)}) == 1
        assert len({*replicas(cluster, unread)}) == 2

        await cluster.wait_until(
            lambda: len({*replicas(cluster, unread)}) == 1, 30 * cluster.bounds.T, "it is repaired"
        )

    run_cluster(scenario, settings=settings_with(kv={"compare_interval": 5.0}))
