"""Acceptance tests for data access policies on simulated clusters."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from typing import Any

import pytest
import trio

from microos import Node, Service
from microos.errors import UnauthorizedError
from tests.support.scenarios.policies import SETTINGS, rejected, run
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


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
                with cluster.as_operator():  # From here on, other access requires an explicit rule.
                    await orders.auth.policy.allow("*.read/other", scope="")
                changed = cluster.now
            assert len(ended) == 5
            assert max(ended) - changed < 1.0

    run(scenario)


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
        with cluster.as_operator():
            rule = await node.auth.policy.deny("event.read/order.placed")
            await node.auth.policy.allow("event.*/*", scope="")
        await cluster.sleep(5.0)
        await topic.publish(2)
        await cluster.sleep(30.0)
        assert handled == [1]

        with cluster.as_operator():
            await node.auth.policy.remove_rule(rule.number)

        await cluster.wait_until(lambda: handled == [1, 2], 10.0)

    run_cluster(scenario, 1, settings=SETTINGS, services=lambda _: [service])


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

    run(scenario)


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

    run_cluster(scenario, 2, settings=SETTINGS, services=lambda i: [service] * i)


def test_only_the_service_that_turned_enforcement_on_may_still_administer() -> None:
    async def scenario(orders: Node, billing: Node, cluster: Cluster) -> None:
        await orders.auth.policy.set_mode("enforce")
        await cluster.sleep(0.5)

        await orders.auth.accounts.create("ann")
        with pytest.raises(UnauthorizedError):
            await billing.auth.policy.set_mode("enforce")
        with pytest.raises(UnauthorizedError):
            await billing.auth.accounts.create("bob")

    run(scenario)
