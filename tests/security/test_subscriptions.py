"""A subscription gives its owner no event, group, network or capacity that isn't its own."""

from functools import partial

import pytest
import trio

from microos import Service
from microos._base import limits
from microos.errors import ConflictError, LimitError, RejectedError, UnauthorizedError
from tests.support.scenarios.policies import SETTINGS
from tests.support.scenarios.webhooks import received, register, subscriptions, wait_received
from tests.support.simulator.http_server import ReceivedRequest, SimulatedHttpServer, set_addresses
from tests.support.simulator.scenario import Cluster, run_cluster

ALLOWING = SETTINGS.replace(discovery={"allowed_networks": ["10.9.0.0/24"]})
REGISTER = "microos:register:points"
READ = "microos:event:read"


async def token_for(cluster: Cluster, name: str, *scopes: str) -> str:
    secret = await cluster[0].auth.accounts.create(name, scopes=scopes)
    return (await cluster[0].auth.issue(name, secret)).access_token


def test_events_wait_whenever_the_owner_may_not_receive_them() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        server = await SimulatedHttpServer(cluster, "10.9.0.1").start()
        inside = await SimulatedHttpServer(cluster, "10.8.0.1").start()
        with pytest.raises(UnauthorizedError, match=READ):  # The policy is still off.
            await register(cluster, server, token=await token_for(cluster, "bob", REGISTER))

        await token_for(cluster, "root", "microos:admin")
        token = await token_for(cluster, "ann", REGISTER, READ, "orders")
        await node.auth.policy.allow("event.read/order.placed", scope="orders")
        await node.auth.policy.allow("event.read/*.dlq", scope="orders")
        await node.auth.policy.set_mode("enforce")
        set_addresses(cluster, "points", "10.9.0.1")
        subscribe = partial(
            register, cluster, server, token=token, url="http://points:8080", health="", ttl=3600
        )
        for topic in ("order.secret", "order.secret.dlq", "microos.**"):
            with pytest.raises(UnauthorizedError):
                await subscribe(subscriptions=subscriptions(topics=[topic]))

        await subscribe(subscriptions=subscriptions(attempts=1))
        await node.events.topic("order.secret", str).publish("secret", key="k")
        await node.events.topic("order.placed", str).publish("first", key="k")
        await cluster.wait_until(lambda: received(server) == ["first"], within=30)

        async def is_withheld(value: str) -> bool:
            await node.events.topic("order.placed", str).publish(value, key="k")
            await cluster.sleep(3)
            return value not in received(server)

        rule = await node.auth.policy.deny("event.read/*", priority=1)
        assert await is_withheld("denied")
        await node.auth.policy.remove_rule(rule.number)
        await cluster.wait_until(lambda: "denied" in received(server), within=30)

        for change in ({"disabled": True}, {"scopes": [READ, "orders"]}):
            await node.auth.accounts.update("ann", **change)
            assert await is_withheld(str(change))
            await node.auth.accounts.update(
                "ann", disabled=False, scopes=[REGISTER, READ, "orders"]
            )
            await wait_received(cluster, server, str(change))

        set_addresses(cluster, "points", "10.8.0.1")
        assert await is_withheld("rebound")
        assert inside.connections == 0
        assert len(cluster.logged("event.delivery_suspended")) == 4

    run_cluster(scenario, 1, settings=ALLOWING)


def test_a_subscription_cannot_take_or_alter_the_group_of_others() -> None:
    mailer = Service("mailer")
    mailed = []

    @mailer.on("order.*", durable=True, group="mailer.send")
    async def send(value: int) -> None:
        mailed.append(value)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        server = await SimulatedHttpServer(cluster, "10.9.0.1").start()
        subscribe = partial(register, cluster, server)

        # The service that a group is named after takes it back, without the squatter's offsets.
        await subscribe(subscriptions=subscriptions(group="mailer.send"))
        await cluster[0].events.topic("order.placed", int).publish(1)
        await cluster.wait_until(lambda: received(server) == [1], within=30)
        await cluster.open(1)
        await cluster.wait_until(lambda: mailed == [1], within=30)
        with pytest.raises(UnauthorizedError, match="another service"):
            await subscribe(subscriptions=subscriptions(group="mailer.send"))
        with pytest.raises(UnauthorizedError, match="both handlers and registered"):
            await subscribe(service="mailer", subscriptions=subscriptions(group="mailer.send"))

        await subscribe()
        with pytest.raises(UnauthorizedError, match="another service"):
            await subscribe(service="thief")
        with pytest.raises(ConflictError, match="different topics"):
            await subscribe(id="other", subscriptions=subscriptions(topics=["refund"]))
        for secret in ("", "whsec_c2hvcnQ=", "é" * 44):
            with pytest.raises(RejectedError, match="need a secret"):
                await subscribe(secret=secret)
        for path in ("@evil/", ".evil/", "/a\r\nx: y", ""):
            with pytest.raises(RejectedError, match="path"):
                await subscribe(subscriptions=subscriptions(path=path))

        await subscribe(subscriptions=subscriptions(topics=["refund"]))  # It is the only instance.
        await cluster[0].events.topic("refund", int).publish(2)
        await cluster.wait_until(lambda: 2 in received(server), within=30)

    run_cluster(scenario, 2, first=1, seeds=1, services=lambda number: [mailer] * number)


def test_a_service_is_limited_in_its_groups_and_their_wildcards(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "WEBHOOK_GROUPS_MAX", 2)
    monkeypatch.setattr(limits, "WEBHOOK_WILDCARD_SEGMENTS_MAX", 3)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        server = await SimulatedHttpServer(cluster, "10.9.0.1").start()
        token = await token_for(cluster, "ann", REGISTER, "microos:register:other", READ)

        async def subscribe(group: str, topic: str, service: str = "points") -> None:
            wanted = subscriptions(group=group, topics=[topic])
            await register(cluster, server, token=token, service=service, subscriptions=wanted)

        with pytest.raises(LimitError, match="fewer or shorter patterns"):
            await subscribe("a", "*.*.*.inbox")
        await subscribe("a", "user.*.inbox")
        with pytest.raises(LimitError, match="wildcards"):
            await subscribe("b", "user.*.inbox")
        await subscribe("b", "refund")
        with pytest.raises(LimitError, match="at most 2 groups"):
            await subscribe("c", "refund")
        await subscribe("c", "user.*.inbox", service="other")

    run_cluster(scenario, 1, settings=ALLOWING)


@pytest.mark.slow
def test_a_service_that_never_responds_holds_up_no_other() -> None:
    async def hang(request: ReceivedRequest) -> int:
        await trio.sleep_forever()

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        slow = await SimulatedHttpServer(cluster, "10.9.0.1", hang).start()
        groups = [each for name in "abcde" for each in subscriptions(group=name)]
        await register(cluster, slow, service="slow", subscriptions=groups, health="", ttl=3600)
        for number in range(70):
            await cluster[0].events.topic("order.placed", int).publish(number)

        server = await SimulatedHttpServer(cluster, "10.9.0.2").start()
        await register(cluster, server)
        await cluster.wait_until(lambda: len(received(server)) == 70, within=5)
        assert slow.connections == limits.EVENTS_RUNNING

    run_cluster(scenario, 1)
