"""Acceptance tests for pub/sub messages on simulated clusters."""

import pytest
import trio

from microos import Service
from tests.support.log_events import is_logged
from tests.support.scenarios.messages import Order, Subscribers, wait_until_subscribed
from tests.support.scenarios.work import running_handlers
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@pytest.mark.guarantee("messages", "Dead and slow subscribers")
@pytest.mark.parametrize("silent", [False, True], ids=["reset", "silent"])
def test_dead_subscriber_blocks_no_publisher_and_costs_no_other_subscriber_a_message(
    silent: bool,
) -> None:
    subscribers = Subscribers()

    async def scenario(cluster: Cluster) -> None:
        await wait_until_subscribed(cluster, 3)
        cluster.crash(1, silent=silent)
        started = cluster.now
        for id in range(2000):
            await cluster[0].publish("order.placed", Order(id))
        assert cluster.now - started < 0.5
        await cluster.sleep(10.0)
        for id in range(2000, 2100):
            assert await cluster[0].publish("order.placed", Order(id)) == 3
        await cluster.sleep(1.0)
        assert max(subscribers.shared.values()) == 1
        assert all(subscribers.shared[id] == 1 for id in range(2000, 2100))
        assert all(subscribers.read[2, id] == 1 for id in range(2100))

    run_cluster(scenario, 5, services=subscribers)


def test_subscription_receives_the_messages_of_its_type_until_it_ends() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        got: list[tuple[str, Order]] = []
        async with cluster[3].subscribe("order.*", type=Order) as messages:

            async def read() -> None:
                async for message in messages:
                    got.append((message.topic, message.value))

            async with trio.open_nursery() as nursery:
                nursery.start_soon(read)
                assert [await node.publish("order.paid", Order(7)) for node in cluster.nodes] == [
                    1
                ] * 5
                await cluster[0].publish("order.paid", "no order")
                await cluster[0].publish("order.paid", {"id": -1})
                await cluster[0].publish("order.paid", Order(8))
                await cluster.sleep(1.0)
                nursery.cancel_scope.cancel()
        got.sort(key=lambda message: message[1].id)  # Messages are unordered.
        assert got == [*[("order.paid", Order(7))] * 5, ("order.paid", Order(8))]
        await cluster.sleep(cluster.bounds.G + 1.0)
        assert await cluster[0].publish("order.paid", Order(7)) == 0
        assert cluster[0].discovery.services() == ()

    cluster = run_cluster(scenario, 5)

    failed, invalid = [
        note.what for note in cluster.notes if is_logged(note.what, "messages.message_failed")
    ]
    assert "the message is not of type Order" in failed.fields["error"]
    assert "order IDs must not be negative" in invalid.fields["error"]


@pytest.mark.guarantee("messages", "Dead and slow subscribers")
def test_hung_subscriber_is_cancelled_and_costs_no_other_subscriber_a_message() -> None:
    received: list[int] = []
    service = Service("watcher")

    @service.on("slow", timeout=30.0)
    async def hang(number: int) -> None:
        await trio.sleep_forever()

    @service.on("fast")
    async def hear(number: int) -> None:
        received.append(number)

    async def scenario(cluster: Cluster) -> None:
        await wait_until_subscribed(cluster, 1)
        for number in range(2000):
            await cluster[0].publish("slow", number)
        await cluster[0].publish("fast", 1)
        await cluster.sleep(1.0)
        assert received == [1]
        assert running_handlers(cluster[1]) == 1024
        await cluster.sleep(31.0)
        assert running_handlers(cluster[1]) == 0

    cluster = run_cluster(scenario, 2, services=lambda number: (service,) if number == 1 else ())

    failed = [
        note.what.fields["error"]
        for note in cluster.notes
        if is_logged(note.what, "messages.message_failed")
    ]
    assert len([error for error in failed if "is overloaded" in error]) == 1
    assert len([error for error in failed if "timed out after 30 s" in error]) == 1024
