"""What a consumer keeps pending in a partition while some of its keys make no progress."""

import pytest
import trio

from microos._base import limits
from tests.support.scenarios.events import SETTINGS, Group, Run, joined, members
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def test_stalled_subscriber_slows_down_no_other_and_misses_nothing() -> None:
    slow, fast = Group("slow", 1, timeout=100.0), Group("fast", 1)
    resumed = trio.Event()

    async def stall(run: Run) -> None:
        await resumed.wait()

    slow.before = stall

    async def scenario(cluster: Cluster) -> None:
        await joined(cluster, slow, fast)
        topic = cluster[0].events.topic("order.placed", int)
        for begin in range(0, 400, 40):
            await topic.publish_many(range(begin, begin + 40), keys=["k"] * 40)
            await cluster.sleep(1.0)
            assert fast.values == [*range(begin + 40)]
            behind = {group.name: group.lag for group in await cluster[2].events.groups()}
            assert behind == {"slow": begin + 40, "fast": 0}
            await cluster.sleep(5.0)
        assert slow.values == [0]
        partitions = (
            cluster[0].events._parts.consumer_groups.state_machine.groups["slow"].partitions
        )
        assert (
            sum(len(each.progress.pending) for each in partitions) == limits.EVENTS_PENDING_PER_KEY
        )

        resumed.set()
        await cluster.wait_until(lambda: slow.values == [*range(400)], 10.0)

    run_cluster(scenario, 3, settings=SETTINGS, services=members(slow, fast))
