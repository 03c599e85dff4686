"""Lifespan hooks that are slow to start or never finish."""

from collections.abc import AsyncIterator

import pytest
import trio

from microos import Service, Settings
from tests.support.log_events import is_logged
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim

SHUTDOWN_TIMEOUT_MIN = 5.0
"""Seconds that a hook gets to finish, however short the grace period is."""


def test_a_stuck_hook_is_cancelled_and_the_other_hooks_still_finish() -> None:
    shop, closed = Service("shop"), list[str]()

    @shop.lifespan
    async def pool() -> AsyncIterator[None]:
        yield
        await trio.sleep(SHUTDOWN_TIMEOUT_MIN - 1)
        closed.append("pool")

    @shop.lifespan
    async def stuck() -> AsyncIterator[None]:
        yield
        await trio.sleep_forever()

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        with trio.fail_after(3 * SHUTDOWN_TIMEOUT_MIN):
            await cluster.stop(0)

        failures = [
            note.what for note in cluster.notes if is_logged(note.what, "service.lifespan_failed")
        ]
        assert ([each.fields["hook"] for each in failures], closed) == (["shop.stuck"], ["pool"])

    settings = Settings.local(shutdown={"grace_period": 1.0})
    run_cluster(scenario, 1, settings=settings, services=lambda _: [shop])
