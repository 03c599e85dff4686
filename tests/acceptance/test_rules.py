"""Acceptance tests for data access policies on simulated clusters."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Any

import pytest
import trio

import microos
from microos._endpoints.stream import Stream
from microos._node.node import Node
from microos._security.access import Actor, actor, on_behalf_of
from microos.errors import UnauthorizedError
from microos.service._service import Service
from microos.settings import AuthSettings, Settings
from tests.access import as_operator
from tests.sim.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

SETTINGS = Settings.local(secret="A" * 43 + "=")


def run(scenario: Callable[[Node, Node, Cluster], Awaitable[None]], seed: int) -> None:
    """Run a scenario with one `orders` node and one `billing` node."""

    async def main(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].auth.accounts.create("admin", scopes=["microos:admin"])
        await scenario(cluster[0], cluster[1], cluster)

    names = ["orders", "billing"]
    run_cluster(main, 2, seed=seed, settings=SETTINGS, services=lambda i: [Service(names[i])])


async def rejected(attempt: Awaitable[Any]) -> None:
    with pytest.raises(UnauthorizedError) as caught:
        await attempt
    assert caught.value.reason == "forbidden"


def test_running_watches_and_subscriptions_end_when_a_rule_denies_them() -> None:
    async def scenario(orders: Node, billing: Node, cluster: Cluster) -> None:
        async with AsyncExitStack() as stack:
            running: list[AsyncIterator[Any]] = [
                await stack.enter_async_context(billing.config.watch("limits")),
                billing.kv.bucket("carts").watch("ann"),
                billing.kv.bucket("stock", durable=True).watch("book"),
            ]
            for states in running:
                await anext(states)
            running += [
                await stack.enter_async_context(billing.subscribe("order.placed")),
                await stack.enter_async_context(billing.events.topic("order.paid").subscribe()),
            ]
            ended: list[float] = []

            async def follow(states: AsyncIterator[Any]) -> None:
                await rejected(anext(states))
                ended.append(cluster.now)

            async with trio.open_nursery() as nursery:
                for states in running:
                    nursery.start_soon(follow, states)
                await cluster.sleep(1.0)
                await orders.auth.policy.set_mode("enforce")
                with as_operator():  # From here on, other access requires an explicit rule.
                    await orders.auth.policy.allow("*.read/other", scope="")
                changed = cluster.now
            assert len(ended) == 5
            assert max(ended) - changed < 1.0

    run(scenario, 3)


def test_subscribers_ignore_messages_that_their_sender_may_not_publish() -> None:
    async def scenario(orders: Node, billing: Node, cluster: Cluster) -> None:
        await orders.db.serve("shop", "sqlite://")
        carts = billing.db.table("carts", int, database="shop")
        await orders.auth.policy.allow("event.write/order.*", scope="", source="orders")
        await orders.auth.policy.set_mode("enforce")
        await cluster.sleep(1.0)
        async with orders.subscribe("order.*") as messages:
            await cluster.sleep(1.0)
            await rejected(billing.publish("order.placed", "forged"))
            await rejected(billing.events.topic("order.placed").publish("forged"))
            await rejected(carts.put("ann", 1, publish={"order.placed": "forged"}))

            billing._kernel.access.guards_data = False  # This node skips the check.
            await rejected(carts.put("ann", 1, publish={"order.placed": "forged"}))
            assert await billing.publish("order.placed", "forged") == 1
            await cluster.sleep(1.0)
            await orders.publish("order.placed", "true")

            assert (await anext(messages)).value == "true"
            assert orders.statistics().counters["messages.forbidden"] == 1

    run(scenario, 4)


def test_durable_subscribers_get_events_while_the_rules_allow_it() -> None:
    handled: list[int] = []
    service = Service("billing")

    @service.on("order.placed", group="charge", durable=True)
    async def charge(order: int) -> None:
        handled.append(order)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        topic = node.events.topic("order.placed")
        await node.auth.accounts.create("admin", scopes=["microos:admin"])
        await topic.publish(1)
        await cluster.wait_until(lambda: handled == [1], 10.0)
        await node.auth.policy.set_mode("enforce")
        with as_operator():
            rule = await node.auth.policy.deny("event.read/order.placed")
            await node.auth.policy.allow("event.*/*", scope="")
        await cluster.sleep(5.0)
        await topic.publish(2)
        await cluster.sleep(30.0)
        assert handled == [1]

        with as_operator():
            await node.auth.policy.remove_rule(rule.number)

        await cluster.wait_until(lambda: handled == [1, 2], 10.0)

    run_cluster(scenario, 1, seed=6, settings=SETTINGS, services=lambda _: [service])


def test_a_command_runs_with_the_permissions_of_its_account() -> None:
    async def scenario(orders: Node, billing: Node, cluster: Cluster) -> None:
        secret = await orders.auth.accounts.create("ann", scopes=["carts"])
        identity = await billing.auth.verify((await billing.auth.issue("ann", secret)).access_token)
        await orders.auth.policy.allow("kv.*/carts", scope="carts")
        await orders.auth.policy.allow("config.*/*", scope="carts")
        await orders.auth.policy.set_mode("enforce")
        await cluster.sleep(1.0)
        carts = billing.kv.bucket("carts", int)
        await rejected(carts.get("ann"))

        actor.set(Actor(identity))

        assert await carts.get("ann") is None
        await billing.config.set("limits", 1)
        (change,) = billing.config.audit(author="ann")
        assert (change.actor, change.node) == ("ann", billing.name)

    run(scenario, 7)


def test_a_command_does_not_inherit_the_permissions_of_the_service_that_runs_it() -> None:
    def services(machine: int) -> list[Service]:
        service = Service(["orders", "billing"][machine])

        @service.rpc
        async def read() -> Any:
            return await microos.current_node().kv.bucket("carts").get("ann")

        @service.rpc(scope="orders")
        async def cancel() -> None: ...

        return [service]

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        orders = cluster[0]
        await orders.auth.accounts.create("admin", scopes=["microos:admin"])
        secret = await orders.auth.accounts.create("billing", scopes=["orders"])
        cluster.crash(1)
        cluster.start(1, auth=AuthSettings(client_id="billing", client_secret=secret))
        await cluster.ready()
        billing = cluster[1]
        await billing.auth.token()
        await orders.auth.policy.allow("orders.read", scope="", source="billing")
        await orders.auth.policy.allow("billing.read", scope="")
        await orders.auth.policy.allow("kv.*/carts", scope="", source="*i*")
        await orders.auth.policy.set_mode("enforce")
        await cluster.sleep(1.0)

        async def call(endpoint: str) -> object:
            options: dict[str, Any] = {"idempotent": True, "timeout": 5.0, "only": None}
            response = billing._features.calls.start_json(endpoint, (), **options)
            assert not isinstance(response, Stream)
            return await response

        for endpoint in ("orders.cancel", "billing.read"):
            assert await call(endpoint) == b"null"

        actor.set(Actor(None))

        for endpoint in ("orders.cancel", "orders.read"):
            with pytest.raises(UnauthorizedError) as caught:
                await call(endpoint)
            assert caught.value.reason == "unauthenticated"
        # The handler acts as its own service, even if the command runs on the same node.
        assert await call("billing.read") == b"null"

    run_cluster(scenario, 2, seed=9, settings=SETTINGS, services=services)


def test_a_reader_changes_no_schema_and_sees_no_outbox() -> None:
    @dataclass
    class Order:
        items: list[str]

    @dataclass
    class Miscounted:
        items: int

    async def scenario(orders: Node, billing: Node, cluster: Cluster) -> None:
        await orders.db.serve("shop", "sqlite://")
        await orders.auth.policy.allow("db.*/*", scope="", source="orders")
        await orders.auth.policy.allow("db.read/*", scope="")
        await orders.auth.policy.set_mode("enforce")
        await cluster.sleep(1.0)
        own = orders.db.table("orders", Order, database="shop")
        foreign = billing.db.table("orders", Miscounted, database="shop")

        assert await foreign.count() == 0
        assert await orders.db.tables("shop") == {}
        await own.put("o-1", Order(["book"]), publish={"order.placed": 1})
        assert await foreign.count() == 1
        assert (await orders.db.tables("shop"))["orders"] == {}
        for name in ("microos_outbox", "MICROOS_OUTBOX"):
            with pytest.raises(UnauthorizedError):
                await billing.db.table(name, int, database="shop").search()

    run(scenario, 10)


def test_a_running_stream_ends_when_a_rule_denies_it() -> None:
    service = Service("orders")

    @service.rpc
    async def follow() -> AsyncIterator[int]:
        yield 1
        await trio.sleep_forever()

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        operator = cluster[0]
        await operator.auth.accounts.create("admin", scopes=["microos:admin"])
        await operator.auth.policy.set_mode("enforce")
        async with operator.call(follow) as items:
            assert await anext(items) == 1
            await operator.auth.policy.deny("orders.follow")
            with pytest.raises(UnauthorizedError):
                await anext(items)

    run_cluster(scenario, 2, seed=11, settings=SETTINGS, services=lambda i: [service] * i)


def test_only_the_service_that_turned_enforcement_on_may_still_administer() -> None:
    async def scenario(orders: Node, billing: Node, cluster: Cluster) -> None:
        await orders.auth.policy.set_mode("enforce")
        await cluster.sleep(0.5)

        await orders.auth.accounts.create("ann")
        with pytest.raises(UnauthorizedError):
            await billing.auth.policy.set_mode("enforce")
        with pytest.raises(UnauthorizedError):
            await billing.auth.accounts.create("bob")

    run(scenario, 20)


def test_retention_cannot_delete_the_events_of_a_denied_topic() -> None:
    async def scenario(orders: Node, billing: Node, cluster: Cluster) -> None:
        secret = await orders.auth.accounts.create("ann", scopes=["microos:event:write"])
        ann = await orders.auth.verify((await orders.auth.issue("ann", secret)).access_token)
        await orders.auth.policy.allow("event.write/order.*")
        await orders.auth.policy.set_mode("enforce")

        with on_behalf_of(Actor(ann)):
            await orders.events.retention(quotas={"order.placed": 10**6})
            await rejected(orders.events.retention(quotas={"salary.paid": 1}))
            await rejected(orders.events.retention(seconds=1))

    run(scenario, 21)
