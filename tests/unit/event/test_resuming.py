"""A reader that resumes is told if it may have missed events, and otherwise isn't."""

from typing import Any

import pytest

import microos
from microos.event import EventReader
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

TOPIC = "order.placed"

on_member_and_client = pytest.mark.parametrize("reader", [0, 1], ids=["member", "client"])


async def publish(cluster: Cluster, *values: int) -> microos.Event[Any]:
    """Publish one event at a time, and return the last."""
    for value in values:
        await cluster[0].events.topic(TOPIC).publish(value)
    (last,) = await cluster[0].events.search(TOPIC, limit=1, reverse=True)
    return last


async def rebuild(cluster: Cluster) -> None:
    cluster.crash(0)
    cluster.restart(0, disk=False)
    await cluster.ready()


async def expect_gap(events: EventReader[Any]) -> int:
    with pytest.raises(microos.RejectedError) as raised:
        await anext(events)
    assert raised.value.reason == "expired"
    position = raised.value.facts["position"]
    assert isinstance(position, int)
    return position


async def resume(node: microos.Node, after: int) -> tuple[int, int]:
    """Expect an error, and return its position and the value that follows it."""
    with pytest.raises(microos.RejectedError, match="not in this event log"):
        await node.events.search(TOPIC, after=after)
    async with node.events.topic(TOPIC, int).subscribe(after=after) as events:
        return await expect_gap(events), (await anext(events)).value


@pytest.mark.guarantee("durable-events", "Retention")
@pytest.mark.parametrize("count", [1, 30], ids=["shorter", "longer"])
def test_a_position_from_before_a_rebuild_is_reported(count: int, seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        old = await publish(cluster, *range(100, 110))
        await rebuild(cluster)
        await publish(cluster, *range(count))

        assert await resume(cluster[0], old.position) == (0, 0)

    run_cluster(scenario, 1)


@on_member_and_client
def test_only_a_position_that_a_restore_has_undone_is_reported(reader: int, seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.open(1, client=True)
        await cluster.ready()
        saved = await publish(cluster, 0, 1)
        backup = await cluster[0].backup()
        undone = await publish(cluster, 2)
        await cluster[0].restore(backup)
        await cluster.sleep(5.0)

        events = cluster[reader].events
        with pytest.raises(microos.RejectedError) as raised:
            await events.search(TOPIC, after=undone.position)
        assert raised.value.facts["position"] == saved.position
        await publish(cluster, 3)
        await cluster.sleep(1.0)
        assert await resume(cluster[reader], undone.position) == (saved.position, 3)
        assert [each.value for each in await events.search(TOPIC, after=saved.position)] == [3]

    run_cluster(scenario, 2, first=1, seeds=1)


def test_clusters_that_were_restored_from_one_backup_share_only_its_positions(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        saved = await publish(cluster, 0)
        backup = await cluster[0].backup()
        await cluster[0].restore(backup)
        other = await publish(cluster, 100)
        await rebuild(cluster)
        await cluster[0].restore(backup)
        await publish(cluster, *range(1, 30))

        assert await resume(cluster[0], other.position) == (0, 0)
        assert (await cluster[0].events.search(TOPIC, after=saved.position))[0].value == 1

    run_cluster(scenario, 1)


@pytest.mark.guarantee("durable-events", "Retention")
@on_member_and_client
def test_a_replay_reports_only_the_expired_events_since_its_time(reader: int, seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.open(1, client=True)
        await cluster.ready()
        await cluster[0].events.retention(seconds=24)
        expired = await publish(cluster, 0)
        await cluster.sleep(5.0)
        await cluster[0].events.topic("page.viewed").publish(0)
        await cluster.sleep(28.0)
        await publish(cluster, 1)
        topic = cluster[reader].events.topic(TOPIC, int)

        async with topic.subscribe(since=expired.time) as events:
            assert await expect_gap(events) == expired.position
            assert (await anext(events)).value == 1
        for since in 0.0, expired.time + 1:
            async with topic.subscribe(since=since) as events:
                assert (await anext(events)).value == 1

    run_cluster(scenario, 2, first=1, seeds=1)
