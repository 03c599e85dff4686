"""An account's access to one resource doesn't extend to the resources next to it.

`test_access_matrix.py` shows that every route applies the same rules. These tests therefore call
the library, with the actor that a request to the HTTP API has.
"""

from contextlib import AbstractContextManager

import pytest

from microos import Node, Service
from microos._base.security.actors import Actor, ActorKind, on_behalf_of
from microos._base.security.authentication import Identity
from microos._base.security.scopes import ADMIN
from microos.errors import RejectedError
from tests.support.access import denied, new_identity
from tests.support.scenarios.auth import CHALLENGE, REDIRECT, SETTINGS, WEB
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim]


def over_http(identity: Identity) -> AbstractContextManager[None]:
    return on_behalf_of(Actor(identity, kind="http"))


async def enforce(cluster: Cluster, *allowed: str) -> Node:
    """Restrict accounts to the `allowed` data, and return a node that may itself access all."""
    await cluster.ready()
    node = cluster[0]
    await node.auth.accounts.create("root", scopes=[ADMIN])
    await node.auth.policy.allow("*/*", scope="")
    await node.auth.policy.deny("*/*", scope="*", priority=1)
    for resource in allowed:
        await allow(node, resource)
    await node.auth.policy.set_mode("enforce")
    return node


async def allow(node: Node, resource: str) -> None:
    await node.auth.policy.allow(resource, priority=2)


def test_scopes_are_required_even_while_the_policy_is_off() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        await node.auth.accounts.create("web", scopes=["read"], **WEB)

        with over_http(await new_identity(node, "ann", "read")):
            await denied(
                node.auth.accounts.create("mine"),
                node.auth.policy.set_mode("off"),
                node.auth.rotate(),
                node.logs.read(),
                node.traces.search(),
                # A public client needs no secret, but that doesn't let it log in as a user.
                node.auth.logins.authorize(
                    "web", "web", scopes=["read"], redirect=REDIRECT, challenge=CHALLENGE
                ),
            )

    run_cluster(scenario, 1, settings=SETTINGS)


@pytest.mark.parametrize("has_data_rules", [False, True])
@pytest.mark.parametrize("kind", ["http", "command", "application"])
def test_only_an_administrator_changes_a_quota(kind: ActorKind, has_data_rules: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]
        retention = node.events.retention
        before = await retention(seconds=60, size=10**7, quotas={"sensor.read": 10**6})
        root = await new_identity(node, "root", ADMIN)
        sensor = await new_identity(node, "sensor", "microos:event:write")
        if has_data_rules:
            await node.auth.policy.allow("event.write/sensor.*")
        await node.auth.policy.set_mode("enforce")

        with on_behalf_of(Actor(sensor, kind=kind)):
            await denied(
                retention(quotas={"sensor.read": 0}),
                retention(quotas={"sensor.read": 10**7}),
                retention(quotas={"sensor.invented": 1}),
                retention(size=10**9),
                retention(seconds=1),
            )
            # This is what an application does if it declares its retention whenever it starts.
            assert await retention(seconds=60, quotas={"sensor.read": 10**6}) == before
        with on_behalf_of(Actor(root, kind=kind)):
            assert (await retention(quotas={"sensor.read": 0})).quotas == {}

    run_cluster(scenario, 1, settings=SETTINGS)


def test_a_rule_for_a_document_covers_its_overrides_but_no_other_namespace() -> None:
    async def scenario(cluster: Cluster) -> None:
        node = await enforce(cluster, "config.*/shop")

        with over_http(await new_identity(node, "ann", "microos:config:write")):
            await node.config.set("shop@orders.limit", 0, secret=True)
            await denied(
                node.config.set("payroll@orders.limit", 0, secret=True),
                node.config.set("shop", 0, namespace="staging"),
                node.config.set("routes@orders", {}, namespace="microos"),
                node.config.set("other", {}, namespace="microos"),
                node.routes.split("orders", {"2": 1.0}),
            )
        with over_http(await new_identity(node, "bob", "microos:route:write")):
            await node.routes.split("orders", {"2": 1.0})
            await denied(node.logs.set_level("microos", "debug"))

    run_cluster(scenario, 1, settings=SETTINGS)


def test_a_rule_for_taking_a_lock_covers_neither_its_owners_nor_another_namespace() -> None:
    async def scenario(cluster: Cluster) -> None:
        node = await enforce(cluster, "lock.write/ledger")

        with over_http(await new_identity(node, "ann", "microos:lock:write")):
            async with node.sync.lock("ledger") as lease:
                assert node.sync.owners() == ()
                await denied(node.sync.force_release("ledger", lease.token, namespace="staging"))

    run_cluster(scenario, 1, settings=SETTINGS)


def test_an_account_resolves_only_the_failures_that_it_may_read() -> None:
    handled: list[str] = []
    service = Service("orders")

    @service.on("order.*", group="shipping", durable=True)
    async def ship(value: str) -> None:
        if value == "poison":
            raise RuntimeError("unlucky")
        handled.append(value)

    async def scenario(cluster: Cluster) -> None:
        node = await enforce(cluster)
        events = node.events
        reader = await new_identity(node, "bob", "microos:event:read")
        ann = await new_identity(node, "ann", "microos:event:read", "microos:event:write")
        await events.topic("order.paid").publish_many(["poison", "next"], keys=["a", "a"])
        await cluster.sleep(5.0)
        (failing,) = await events.failing("shipping")
        with over_http(ann):
            assert await events.failing("shipping") == []
            await denied(events.skip("shipping", failing.id))
            with pytest.raises(RejectedError, match="may not read its topics"):
                await events.delete_group("shipping")

        await allow(node, "event.read/order.*")
        with over_http(reader):
            await denied(events.skip("shipping", failing.id), events.delete_group("shipping"))
        with over_http(ann):
            assert await events.skip("shipping", failing.id, dead_letter=True)
            await cluster.wait_until(lambda: handled == ["next"], 2.0)
            await cluster.sleep(1.0)
            (letter,) = await events.dead_letters("shipping")
            assert (letter.error, letter.trace) == (failing.error, failing.trace)
            await denied(events.retry_one("shipping", letter.id))
            assert await events.skip("shipping", letter.id)
            assert await events.discard("shipping") == 0

        await cluster.sleep(1.0)
        assert [(r.actor, r.action) for r in node.auth.audit() if r.target == "shipping"] == [
            ("ann", "skip dead letter"),
            ("ann", "dead-letter event"),
        ]

    run_cluster(scenario, 1, settings=SETTINGS, services=lambda _: [service])


def test_a_platform_topic_needs_the_scope_for_what_it_reports() -> None:
    async def scenario(cluster: Cluster) -> None:
        node = await enforce(cluster, "event.read/*")
        await node.config.set("limits", 1)
        await cluster.open(1)
        await cluster.sleep(5.0)
        assert await node.events.search("microos.config.changed")

        with over_http(await new_identity(node, "bob", "microos:event:read")):
            await denied(
                node.events.search("microos.**"), node.events.search("microos.member.joined")
            )
        with over_http(await new_identity(node, "ann", "microos:node:read")):
            topics = {event.topic for event in await node.events.search("microos.**", limit=100)}
            assert "microos.member.joined" in topics
            assert "microos.config.changed" not in topics
            await denied(node.events.search("microos.config.changed"))

    run_cluster(scenario, 2, first=1, seeds=1, settings=SETTINGS, platform_events=True)
