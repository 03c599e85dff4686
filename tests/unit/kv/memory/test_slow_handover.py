"""Handing over a foreign entry on a slow link."""

import pytest

from microos.ring.entry import pack_entry, version_bytes
from tests.support.scenarios.slow_links import RATE, SETTINGS, count_bytes
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@pytest.mark.system
def test_a_value_that_outlasts_the_internal_timeout_is_handed_over_once() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].kv.bucket("photos", bytes).put("first", b"")
        await cluster.sleep(3.0)
        for number in (1, 2, 3):
            cluster.throttle(number, RATE)
        sizes, core = count_bytes(cluster, 1), cluster[0].kv._driver.core
        slot = next(n for n, owners in enumerate(core.ring.all_owners) if core.me not in owners)
        entry = pack_entry(version_bytes(core.stamp(), 1), expiry=0, flags=0, value=bytes(9 * RATE))
        assert core.replica.store.apply(slot, b"photos\0late", entry)

        core.anti_entropy._update_foreign(core.now)

        await cluster.wait_until(lambda: not core.anti_entropy.foreign, 30.0)
        assert len(entry) < sum(sizes) < 1.2 * len(entry)

    run_cluster(scenario, 4, seeds=1, settings=SETTINGS)
