"""A restore takes the offsets back, but forgets no group and no topic of the deployed code."""

from typing import Literal

import pytest

import microos
from microos import testing

pytestmark = [pytest.mark.sim, pytest.mark.slow]

WORKER = 1


def mailer(
    handled: list[int], *topics: str, start: Literal["earliest", "latest"] = "latest"
) -> microos.Service:
    service = microos.Service("mailer")

    @service.on(*topics, group="mailer", durable=True, start=start)
    async def mail(number: int) -> None:
        handled.append(number)

    return service


async def deploy(nodes: testing.Cluster, service: microos.Service) -> None:
    nodes.deploy(WORKER, service)
    await nodes.open(WORKER, client=True)
    await nodes[WORKER].wait_ready()
    await nodes.sleep(5.0)


@pytest.mark.parametrize("start", ["latest", "earliest"])
@pytest.mark.parametrize("newer", ["group", "topic"])
def test_a_newer_subscription_gets_what_is_published_before_its_consumer_returns(
    newer: str, start: Literal["earliest", "latest"], seed: int
) -> None:
    handled: list[int] = []

    @testing.cluster(2, seed=seed)
    async def scenario(nodes: testing.Cluster) -> None:
        await nodes.leave(WORKER)
        paid = nodes[0].events.topic("order.paid", int)
        old = mailer(handled, "order.placed", start=start)
        new = mailer(handled, "order.placed", "order.paid", start=start)
        await paid.publish(1)
        if newer == "topic":
            await deploy(nodes, old)
            await nodes.stop(WORKER)
        backup = await nodes[0].backup()
        await deploy(nodes, new)
        await nodes.stop(WORKER)
        handled.clear()

        assert await nodes[0].restore(backup) == ()

        await paid.publish(2)
        if newer == "topic":  # The old release moves the offsets past that event.
            await deploy(nodes, old)
            await nodes[0].events.topic("order.placed", int).publish(0)
            await nodes.sleep(5.0)
            await nodes.stop(WORKER)
            assert handled.pop() == 0
        await deploy(nodes, new)
        assert sorted(handled) == ([2] if start == "latest" else [1, 2])

    scenario()


def test_the_consumers_in_a_backup_give_up_their_partitions_without_a_failover(seed: int) -> None:
    @testing.cluster(2, seed=seed)
    async def scenario(nodes: testing.Cluster) -> None:
        await nodes.leave(WORKER)
        await deploy(nodes, mailer([], "order.placed"))
        backup = await nodes[0].backup()
        await nodes.stop(WORKER)

        await nodes[0].restore(backup)

        await nodes.sleep(2.0)
        assert [each.consumers for each in await nodes[0].events.groups()] == [()]

    scenario()
