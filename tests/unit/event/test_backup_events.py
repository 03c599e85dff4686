"""Which events a backup keeps when they don't all fit."""

import pytest

import microos
from microos import testing
from microos.event._groups import node_groups, state_machine
from tests.support.tuning import set_limits

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def test_a_backup_has_the_events_of_a_group_whose_hold_has_ended(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_groups, "CHECK_INTERVAL", 5.0)
    monkeypatch.setattr(state_machine, "ABANDONED_AFTER", 10_000_000)
    monthly = microos.Service("monthly")

    @monthly.on("invoice", group="monthly", durable=True)
    async def handle(number: int) -> None: ...

    @testing.cluster(1, monthly, seed=seed)
    async def scenario(nodes: testing.Cluster) -> None:
        await nodes[0].wait_ready()
        await nodes.stop(0)
        nodes.deploy(0, microos.Service("shop"))
        await nodes.open(0)
        await nodes.sleep(25.0)
        events = nodes[0].events
        assert [each.is_holding for each in await events.groups()] == [False]
        await events.topic("invoice", int).publish(1)
        await events.topic("blob", bytes).publish(bytes(200_000))
        with monkeypatch.context() as patch:
            set_limits(patch, SNAPSHOT_MAX=100_000)
            backup = await nodes[0].backup()

        assert await nodes[0].restore(backup) == ()

        assert [each.value for each in await events.search("invoice")] == [1]
        assert await events.search("blob") == []

    scenario()
