"""A backup of 0.6 has no retention clock, so its events get one when they are restored."""

from unittest.mock import patch

import msgspec
import pytest

from microos.event._log.state_machine import EventStateMachine
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


def test_the_age_of_a_backup_of_0_6_does_not_expire_its_events() -> None:
    dump = EventStateMachine.dump

    def dump_like_0_6(self: EventStateMachine) -> object:
        return msgspec.structs.replace(dump(self), clock=None, appended_at=0)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].events.retention(seconds=24)
        await cluster[0].events.topic("reset", str).publish("old")
        await cluster.sleep(3.0)  # Its chunk is closed.
        with patch.object(EventStateMachine, "dump", dump_like_0_6):
            backup = await cluster[0].backup(events=True)
        await cluster.sleep(30.0)
        await cluster[0].config.set("traffic", 1)  # This brings the log time up to date.

        await cluster[0].restore(backup)

        await cluster.sleep(15.0)
        assert [each.value for each in await cluster[0].events.search("reset")] == ["old"]
        await cluster.sleep(10.0)
        assert await cluster[0].events.search("reset") == []

    run_cluster(scenario, 1)
