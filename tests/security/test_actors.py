"""Whose permissions apply to an operation, and who checks them."""

from __future__ import annotations

from typing import Any

import pytest

import microos
from microos import Node, Service
from microos._base.security.access import Actor, actor, on_behalf_of
from microos.errors import UnauthorizedError
from microos.service import Stream
from microos.settings import AuthSettings
from tests.support.scenarios.policies import SETTINGS, rejected, run
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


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

    run(scenario)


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

    run(scenario)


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

    run_cluster(scenario, 2, settings=SETTINGS, services=services)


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

    run(scenario)
