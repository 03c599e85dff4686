"""A member batches the projections that it streams, except to a client that waits for one."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
import trio
from tests.support.scenarios.admission import SETTINGS, form_cluster
from tests.support.scenarios.untrusted_clients import join_client

from microos._base.security.access import current_client
from microos._kernel.consensus.feed.streamer import BATCH_INTERVAL
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim]


@pytest.mark.slow
def test_a_contended_lock_is_handed_over_immediately_but_batched_for_other_clients() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        for number in (1, 2, 3):
            await join_client(cluster, number)
        state_machine: Any = cluster[0].sync._state_machine
        projection = state_machine.projection
        projections = Counter[str]()
        clock = cluster[0]._kernel.runtime.clock
        state_machine.projection = lambda access: (
            projections.update([current_client()]) or projection(access)
        )

        async def contend(number: int) -> None:
            for _ in range(25):
                async with cluster[number].sync.lock("busy"):
                    await cluster.sleep(BATCH_INTERVAL / 10)

        started = clock.now()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(contend, 1)
            nursery.start_soon(contend, 2)
        intervals = (clock.now() - started) / BATCH_INTERVAL

        assert intervals < 15
        assert 0 < projections[cluster[3].id] <= 2 * intervals  # Other changes also end a batch.

    run_cluster(scenario, 4, settings=SETTINGS, first=0)
