"""Registered HTTP services receive events through ordinary consumer groups."""

import json

import pytest

from tests.support.scenarios.webhooks import received, register, subscriptions, wait_received
from tests.support.simulator.http_server import ReceivedRequest, SimulatedHttpServer
from tests.support.simulator.scenario import Cluster, run_cluster


@pytest.mark.guarantee("durable-events", "Delivery over HTTP")
@pytest.mark.seeds(1)
def test_events_keep_their_order_and_attempts_while_instances_and_members_fail(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        events = cluster[0].events
        numbers = iter(range(100))

        async def publish() -> None:
            for key in range(20):
                await events.topic("order.placed", int).publish(next(numbers), key=str(key % 10))

        # The group starts at the registration, although the instance isn't up yet.
        await events.topic("order.placed", int).publish(-1)
        server = SimulatedHttpServer(cluster, "10.9.0.1")
        one_attempt = subscriptions(attempts=1, start="latest")
        await register(cluster, server, id="a", subscriptions=one_attempt)
        await publish()
        await server.start()
        await cluster.wait_until(lambda: len(received(server)) == 20, within=30)
        await cluster.sleep(1)
        assert [len(group.consumers) for group in await events.groups()] == [3]

        # Its TTL keeps the dead instance in rotation.
        await register(cluster, server, id="a", subscriptions=one_attempt, health="", ttl=3600)
        server.crash()
        await publish()
        await cluster.sleep(5)
        assert "10.9.0.1" in cluster.logged("event.delivery_suspended")[0].fields["reason"]
        cluster.crash(2)
        await server.start()
        await cluster.wait_until(lambda: len(received(server)) == 40, within=90)

        await cluster.ask(0, "deregister", service="points", id="a")
        await cluster.sleep(1)
        await publish()
        assert [(len(group.consumers), group.lag) for group in await events.groups()] == [(0, 20)]
        await register(cluster, server, id="b", subscriptions=one_attempt)
        await cluster.wait_until(lambda: len(received(server)) == 60, within=30)

        for key in range(10):
            assert [each for each in received(server) if each % 10 == key] == [*range(key, 60, 10)]
        assert await events.dead_letters("points") == []
        await cluster.stop(1)
        assert not cluster.logged("node.grace_period_exceeded")

    run_cluster(scenario, 3, seed=seed)


def test_a_failing_event_blocks_its_key_until_it_is_a_dead_letter() -> None:
    async def scenario(cluster: Cluster) -> None:
        failures: list[int | bytes] = [
            500,
            b"HTTP/1.1 307 private\r\nlocation: /private\r\n\r\nprivate",
        ]

        async def respond(request: ReceivedRequest) -> int | bytes:
            is_poison = request.body and json.loads(request.body)["data"] == "poison"
            return failures.pop(0) if is_poison and failures else 204

        await cluster.ready()
        events = cluster[0].events
        server = await SimulatedHttpServer(cluster, "10.9.0.1", respond).start()
        await register(cluster, server, subscriptions=subscriptions(attempts=2))
        for value in ("poison", "next"):
            await events.topic("order.placed", str).publish(value, key="ann", id=f"é {value}")
        await cluster.wait_until(lambda: "next" in received(server), within=30)
        await cluster.sleep(1)

        (letter,) = await events.dead_letters("points")
        assert letter.error == "POST /events on instance 10.9.0.1:8080 returned status 307"
        await events.retry("order.placed")
        await cluster.wait_until(
            lambda: received(server) == ["poison", "poison", "next", "poison"], within=30
        )
        ids = [each.headers["webhook-id"] for each in server.requests if each.body]
        assert ids[0] == ids[1] == ids[3] != ids[2]

    run_cluster(scenario, 1)


@pytest.mark.slow
def test_deliveries_roll_back_a_canary_and_spare_instances_that_did_not_subscribe() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        stable, canary, other = [
            await SimulatedHttpServer(cluster, f"10.9.0.{n}").start() for n in (1, 2, 3)
        ]
        canary.status = 401
        await register(cluster, stable, version="1")
        await register(cluster, canary, version="2", health="", ttl=3600)
        await register(cluster, other, version="3", subscriptions=[])
        await node.routes.split("points", {"2": 0.3, "3": 0.2})

        for number in range(200):
            await node.events.topic("order.placed", int).publish(number)
            await cluster.sleep(0.05)
        await cluster.wait_until(lambda: len(received(stable)) == 200, within=30)

        assert node.routes.all()["points"]["2"] == 0
        assert received(other) == []

    run_cluster(scenario, 1)


@pytest.mark.slow
def test_a_member_that_cannot_reach_the_service_hands_its_partitions_over() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        server = await SimulatedHttpServer(cluster, "10.9.0.1").start()
        server.reject_node(1)
        await register(cluster, server, health="", ttl=3600)
        await cluster.sleep(1)

        for count in range(1, 9):  # One event at a time, so no streak of failing keys builds up.
            await cluster[0].events.topic("order.placed", int).publish(count, key=str(count))
            await wait_received(cluster, server, count)

        assert {line.node for line in cluster.logged("event.consumer_ejected")} == {"n1"}

    run_cluster(scenario, 3)
