"""Config, locks and events on untrusted clients whose own authorization checks have been removed.

Machines 0 to 2 are members. Machine 3 runs `orders`, which the rules allow, and machine 4 runs
`intruder`, which they don't.
"""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from microos import Node
from microos._base.codec import encode
from microos._base.hlc import HybridClock
from microos._base.security.access import Actor, Identity, on_behalf_of
from microos.config._messages import PutDocument
from microos.config._state_machine import ConfigStateMachine
from microos.errors import LeaseLostError, RejectedError
from microos.event._groups.commands import DeleteGroup, JoinGroup
from microos.event._groups.delivery import DeadLetter
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._log.chunk import EventFilter
from microos.event._log.state_machine import EventStateMachine, PausePublishing, PublishEvents
from microos.event._messages.sender import FORWARD_ENDPOINT, MessageEnvelope
from microos.event._record import EventRecord
from microos.service import Service
from microos.sync._messages import AcquireLock
from microos.sync._state_machine import LockStateMachine
from tests.support import attacker
from tests.support.hostile_client import denied, grant, run
from tests.support.simulator.scenario import Cluster

pytestmark = [pytest.mark.sim]


async def fail_over(cluster: Cluster, client: Node) -> Node:
    """Crash the member that a client follows, and return a member that is still running."""
    log = client._kernel.log
    (number,) = (n for n in range(3) if cluster[n].id == log.followed)
    before = log.followed
    cluster.crash(number)
    await cluster.wait_until(lambda: log.followed not in (None, before), 15.0)
    return cluster[(number + 1) % 3]


def state_of(client: Node) -> bytes:
    """Return the config, locks and consumer groups that a client holds."""
    state_machines = (
        client.config._state_machine,
        client.sync._state_machine,
        client.events._parts.consumer_groups.state_machine,
    )
    plaintexts = client.config._state_machine.plaintexts.values()
    return b"".join([*(state_machine.snapshot() for state_machine in state_machines), *plaintexts])


@pytest.mark.slow
def test_config_is_readable_and_writable_only_where_the_rules_allow() -> None:
    async def scenario(cluster: Cluster, orders: Node, intruder: Node) -> None:
        member = cluster[0]
        await member.config.set("payroll.key", "hunter2", secret=True, reason="payday")
        async with orders.config.watch("shop.limit") as limits:
            assert (await anext(limits)).value is None
            await orders.config.set("shop.password", "swordfish", secret=True)
            await anext(limits)
            await orders.config.set(
                "stock", 1
            )  # This changes the projection, but not the document.
            await cluster.sleep(0.5)
            await member.config.set("shop.limit", 5)
            assert (await anext(limits)).value == 5
            member = await fail_over(cluster, orders)
            assert await orders.config.value("shop.limit", int).update(lambda n: n + 1) == 6
            assert (await anext(limits)).value == 6
        assert await orders.config.rollback("shop", 2) == 4
        await member._kernel.log.barrier(timeout=5.0)
        for node in (member, orders):
            assert node.config.get("shop") == {"password": "swordfish", "limit": 5}
        assert [record.version for record in orders.config.audit("shop")] == [4, 3, 2, 1]
        assert b"swordfish" not in member.config._state_machine.snapshot()
        assert not [
            text for text in (b"payroll", b"hunter2", b"payday") if text in state_of(orders)
        ]
        assert not [text for text in (b"stock", b"swordfish") if text in state_of(intruder)]

        # A ciphertext from a stolen disk doesn't decrypt in a document that the client may read.
        stolen = member.config.read("payroll.key", secrets="encrypted").value
        await orders.config.set("stock", {"key": stolen})
        with pytest.raises(RejectedError, match="cannot be decrypted"):
            orders.config.get("stock.key")

        now = HybridClock().tick(orders._kernel.runtime.clock.wall())
        await denied(
            intruder.config.set("shop.limit", 0),
            intruder.config.set("shop@orders.limit", 0, secret=True),
            intruder.config.delete("shop"),
            intruder.config.check("shop", {}),
            orders.config.set("shop", 0, namespace="staging"),
            orders.config.set("routes@orders", {}, namespace="microos"),
            orders.config.set("other", {}, namespace="microos"),
            orders.routes.split("orders", {"2": 1.0}),
            *(
                attacker.submit(
                    orders,
                    ConfigStateMachine,
                    PutDocument("default", "stock", b"\0", None, *forged, limits_values=True),
                )
                for forged in ((member.name, now), (f"admin@{orders.name}", now), (orders.name, 1))
            ),
        )
        await grant(member, orders, "microos:route:write")
        await orders.routes.split("orders", {"2": 1.0})
        await cluster.wait_until(lambda: intruder.routes.all() == {"orders": {"2": 1.0}}, 5.0)
        await denied(orders.logs.set_level("microos", "debug"))

        await member.auth.policy.deny("config.read/shop", scope="", source="orders", priority=3)
        await cluster.wait_until(lambda: orders.config.get("shop") is None, 1.0)

    run(scenario, ["config.*/shop", "config.*/stock"])


@pytest.mark.slow
def test_only_clients_that_may_read_a_document_see_and_veto_proposals() -> None:
    async def scenario(cluster: Cluster, orders: Node, intruder: Node) -> None:
        orders.config.value("shop.limit", int)
        intruder.config.value("shop.limit", bool)
        optional: Any = str | None
        cluster[1].config.value("shop.name", optional)

        async def errors(value: Any) -> Any:
            found, missing = await cluster[0]._features.config_edits.check_write(
                "shop.limit", value, namespace="default", if_version=None, secret=True, timeout=2.0
            )
            return [error.path for error in found], missing

        assert await errors(5) == ([], ())
        assert await errors("many") == (["shop.limit"], ())
        found = await orders.config.check("shop", {"limit": 5, "name": 5})
        assert [error.path for error in found] == ["shop.name"]

    run(scenario, ["config.read/shop"])


@pytest.mark.slow
def test_locks_work_from_projections_and_only_where_the_rules_allow() -> None:
    terms: list[int] = []
    service = Service("orders")

    @service.leader_task
    async def sweep(lease: Any) -> None:
        terms.append(lease.token)
        await trio.sleep_forever()

    async def take(lock: Any) -> int:
        async with lock as lease:
            token: int = lease.token
        return token

    async def scenario(cluster: Cluster, orders: Node, intruder: Node) -> None:
        member, tokens = cluster[0], list[int]()

        async def wait_in_line(node: Node) -> None:
            tokens.append(await take(node.sync.lock("ledger", wait=60.0)))

        # `orders` may take the lock without being allowed to see who else holds it.
        async with trio.open_nursery() as nursery, member.sync.lock("ledger") as lease:
            tokens.append(lease.token)
            nursery.start_soon(wait_in_line, orders)
            await cluster.sleep(1.0)
            assert orders.sync.owner("ledger") is None
        async with orders.sync.watch_leader("scheduler") as leaders:
            assert await anext(leaders) is None
            async with trio.open_nursery() as nursery, orders.sync.lock("ledger") as lease:
                tokens.append(lease.token)
                member = await fail_over(cluster, orders)
                nursery.start_soon(wait_in_line, member)
                await cluster.sleep(1.0)
                lease.check()
            async with member.sync.leader("scheduler") as lease:
                assert getattr(await anext(leaders), "token", None) == lease.token
        assert tokens == sorted(set(tokens))
        assert (len(tokens), len(terms)) == (4, 1)
        assert intruder.sync.owners() == ()
        assert b"ledger" not in state_of(intruder)

        await member.auth.policy.allow("lock.write/*.sweep", scope="", priority=3)
        await cluster.sleep(1.0)
        own = AcquireLock("default", "ledger", 9, False, 1, orders.name, 0, orders.id)
        await denied(
            take(intruder.sync.lock("ledger")),
            take(intruder.sync.leader("orders.sweep")),
            take(orders.sync.lock("ledger", namespace="staging")),
            take(orders.sync.lock("ledger", namespace="microos")),
            attacker.submit(orders, LockStateMachine, replace(own, node=member.name)),
            attacker.submit(orders, LockStateMachine, replace(own, client_id="")),
        )
        await take(intruder.sync.leader("intruder.sweep"))

        async def hold_during_partition() -> None:
            async with orders.sync.lock("ledger"):
                await member.auth.policy.deny("lock.*/*", scope="", source="orders", priority=4)
                await cluster.sleep(1.0)  # A new rule doesn't end a lease.
                cluster.partition([3], [0, 1, 2, 4])
                tokens.clear()
                await trio.sleep_forever()

        with pytest.raises(LeaseLostError):
            await hold_during_partition()
        assert not tokens
        await take(member.sync.lock("ledger", wait=30.0))

    run(scenario, ["lock.write/ledger", "lock.read/scheduler", "lock.write/orders.*"], service)


@pytest.mark.slow
def test_a_client_resolves_only_the_failures_that_it_may_read() -> None:
    handled: list[str] = []
    service = Service("orders")

    @service.on("order.*", group="shipping", durable=True)
    async def ship(value: str) -> None:
        if value == "poison":
            raise RuntimeError("unlucky")
        handled.append(value)

    async def scenario(cluster: Cluster, orders: Node, intruder: Node) -> None:
        member = cluster[0]
        await member.events.topic("order.paid").publish_many(["poison", "next"], keys=["a", "a"])
        await cluster.sleep(5.0)
        (failing,) = await orders.events.failing("shipping")
        assert (failing.value, "unlucky" in failing.error) == ("poison", True)
        await denied(orders.events.skip("shipping", failing.id))
        await grant(member, intruder, "microos:event:write")
        assert await intruder.events.failing("shipping") == []
        await denied(intruder.events.skip("shipping", failing.id))

        await member.auth.policy.allow("event.read/order.paid*", scope="", priority=3)
        await cluster.sleep(1.0)
        assert await intruder.events.skip("shipping", failing.id, dead_letter=True)
        await cluster.wait_until(lambda: handled == ["next"], 2.0)
        await cluster.sleep(1.0)
        (letter,) = await intruder.events.dead_letters("shipping")
        assert (letter.error, letter.trace) == (failing.error, failing.trace)
        await denied(intruder.events.retry_one("shipping", letter.id))
        assert await intruder.events.skip("shipping", letter.id)
        assert await intruder.events.discard("shipping") == 0
        await cluster.sleep(1.0)
        assert [(r.actor, r.action) for r in member.auth.audit() if r.target == "shipping"] == [
            ("granted", "skip dead letter"),
            ("granted", "dead-letter event"),
        ]

    run(scenario, ["event.read/order.*"], service)


@pytest.mark.slow
def test_durable_events_and_groups_follow_the_rules() -> None:
    handled: list[int] = []
    service = Service("orders")

    @service.on("order.paid", group="shipping", durable=True, attempts=1)
    async def ship(number: int) -> None:
        handled.append(number)
        if handled.count(13) == 1 and number == 13:
            raise RuntimeError("unlucky")

    async def scenario(cluster: Cluster, orders: Node, intruder: Node) -> None:
        member = cluster[0]
        await member.events.topic("payroll.run").publish(1, key="ann")
        await orders.events.topic("order.placed").publish_many([1, 2])
        async with orders.events.topic("**").subscribe(since=0) as events:
            assert [(await anext(events)).value for _ in range(2)] == [1, 2]
            member = await fail_over(cluster, orders)
            await member.events.topic("order.paid").publish_many([12, 13])
            assert (await anext(events)).topic == "order.paid"
        await cluster.sleep(5.0)
        assert sorted(handled) == [12, 13]
        assert [(g.name, g.lag) for g in await orders.events.groups()] == [("shipping", 0)]
        assert await intruder.events.groups() == []
        assert await intruder.events.search() == await orders.events.chain("ann") == []
        assert b"shipping" not in state_of(intruder)

        # The consumer may not write to the topic, so a member has copied the event.
        store = orders.events._store
        (letter,) = await orders.events.search("order.paid.dlq")
        assert (letter.value, letter.origin) == (13, member.name)
        (paid, _) = (await store.search(EventFilter(("order.paid",)), limit=2)).events

        def publish(client: Node, topic: str, origin: str = "orders") -> Awaitable[Any]:
            record = encode(EventRecord(topic, "", "", 0, origin, b"\0"))
            return attacker.submit(client, EventStateMachine, PublishEvents((record,)))

        def join(group: str, topic: str, service: str = "intruder") -> Awaitable[Any]:
            command = JoinGroup(
                group, 9, 0, intruder.name, (topic,), 0, service, intruder.id, limits_wildcards=True
            )
            return attacker.submit(intruder, GroupStateMachine, command)

        policy = member.auth.policy
        await policy.allow("event.*/*.dlq", scope="", priority=3)
        await cluster.sleep(1.0)
        await denied(
            intruder.events.search("order.placed"),
            intruder.events.search("order.paid.dlq"),
            intruder.events.search("microos.**"),
            join("spies", "order.paid"),
            publish(intruder, "order.placed", "intruder"),
            publish(orders, "order.paid.dlq"),
            publish(orders, "order.placed", "payments"),
            publish(orders, "microos.member.died"),
            orders.events.retry("order.paid"),
            orders.events.retention(seconds=1),
            attacker.submit(orders, EventStateMachine, PausePublishing(True)),
        )
        assert await intruder.events.search("**.dlq") == []

        await policy.allow("event.*/order.paid", scope="", priority=3)
        await cluster.sleep(1.0)
        await denied(
            join("shipping", "order.paid"),
            join("shipping", "order.paid", "orders"),
            attacker.submit(intruder, GroupStateMachine, DeleteGroup("shipping")),
            intruder.events._parts.publish_dead_letter("shipping", DeadLetter(paid, 1, "forged")),
        )
        assert await orders.events.retry("order.paid") == 1
        await cluster.wait_until(lambda: handled.count(13) == 2, 5.0)

        await grant(member, intruder, "microos:node:read")
        topics = {event.topic for event in await intruder.events.search("microos.**", limit=100)}
        assert "microos.member.joined" in topics
        await denied(intruder.events.search("microos.config.changed"))
        with on_behalf_of(Actor(Identity("ann", frozenset({"microos:event:read"})))):
            await denied(member.events.search("microos.member.joined"))

        # A consumer that loses access leaves its group, and later resumes without missing events.
        await cluster.sleep(1.0)
        rule = await policy.deny("event.read/order.paid", scope="", source="orders", priority=4)
        await cluster.sleep(1.0)
        await member.events.topic("order.paid").publish(14)
        await cluster.sleep(3.0)
        assert [(g.consumers, g.lag) for g in await member.events.groups()] == [((), 1)]
        await policy.remove_rule(rule.number)
        await cluster.wait_until(lambda: 14 in handled, 5.0)

    run(scenario, ["event.read/order.*", "event.write/order.placed"], service)


@pytest.mark.guarantee("untrusted-clients", "Tokens, messages and telemetry")
@pytest.mark.slow
def test_messages_reach_and_leave_clients_only_where_the_rules_allow() -> None:
    handled: dict[str, list[int]] = {"orders": [], "intruder": []}
    services = [Service(name) for name in handled]

    def subscribe(service: Service) -> None:
        @service.on("order.placed", group="workers")
        async def receive(number: int) -> None:
            handled[service.name].append(number)

    for service in services:
        subscribe(service)

    async def scenario(cluster: Cluster, orders: Node, intruder: Node) -> None:
        member = cluster[0]
        async with member.subscribe("**") as seen:
            await cluster.sleep(1.0)
            for number in range(20):
                await (member, orders)[number % 2].publish("order.placed", number)
            await cluster.sleep(1.0)
            assert (sorted(handled["orders"]), handled["intruder"]) == (list(range(20)), [])
            assert len([await anext(seen) for _ in range(20)]) == 20

            # Write access to one topic doesn't reach a handler that subscribes to another.
            handled["orders"].clear()
            await member.auth.policy.allow("event.write/chat", scope="granted", priority=3)
            await grant(member, intruder, "granted")
            await cluster.sleep(1.0)
            for topic in ("order.placed", "microos.member.died", "chat"):
                body = encode((orders.id, [MessageEnvelope(topic, "orders.receive", 7)]))  # type: ignore[arg-type]
                await attacker.request(intruder, member.id, FORWARD_ENDPOINT, body)
            await intruder.publish("chat", "hello")
            assert (await anext(seen)).value == "hello"
            assert not handled["orders"]

        member = await fail_over(cluster, orders)
        await member.auth.policy.allow("event.read/news", scope="granted", priority=3)
        async with intruder.subscribe("news", "order.*") as news:
            await cluster.sleep(3.0)
            await orders.events.topic("order.placed").publish(1)
            await orders.events.topic("news").publish(2)
            assert (await anext(news)).value == 2

    run(scenario, ["event.*/order.*", "event.write/news"], *services)
