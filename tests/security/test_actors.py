"""Whose permissions apply to an operation, and who checks them."""

from functools import partial
from itertools import count
from math import inf
from typing import Any

import pytest
import trio
from msgspec.structs import replace

import microos
from microos import Node, Service
from microos._admin.operations import operations
from microos._admin.web.endpoint import HttpCaller
from microos._base.security.actors import Actor, actor, on_behalf_of
from microos._base.security.scopes import ADMIN
from microos._base.types import parse_address
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.net.handshake import HandshakeConnection, UseLink, exchange_hellos, link_frame
from microos._kernel.net.wire import Channel, pack_frames
from microos.errors import UnauthorizedError
from microos.rpc.core import RpcConnection
from microos.rpc.reassembly import ReassemblyTotal
from microos.service import Stream
from microos.settings import AuthSettings
from tests.support.access import new_identity
from tests.support.scenarios.joining import form_cluster, join_client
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


def test_a_publisher_cannot_change_any_quota_or_the_retention() -> None:
    async def scenario(orders: Node, billing: Node, cluster: Cluster) -> None:
        secret = await orders.auth.accounts.create("ann", scopes=["microos:event:write"])
        ann = await orders.auth.verify((await orders.auth.issue("ann", secret)).access_token)
        await orders.auth.policy.allow("event.write/order.*")
        await orders.auth.policy.set_mode("enforce")

        with on_behalf_of(Actor(ann)):
            await rejected(orders.events.retention(quotas={"order.placed": 10**6}))
            await rejected(orders.events.retention(quotas={"salary.paid": 1}))
            await rejected(orders.events.retention(seconds=1))

    run(scenario)


def test_an_admin_operation_on_a_client_does_not_inherit_its_services_access() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        member = cluster[0]
        await member.db.serve("shop", "sqlite://")
        await member.db.table("orders", int, database="shop").put("o", 1)
        secret = await member.auth.accounts.create("root", scopes=[ADMIN])
        token = (await member.auth.issue("root", secret)).access_token
        await join_client(cluster, 1)
        client, policy = cluster[1], member.auth.policy
        caller = HttpCaller(client, client._kernel.runtime.clock, client._kernel.access, 5, token)
        requests: dict[str, dict[str, Any]] = {
            "call.collect": {"endpoint": "thumbnails.where"},
            "db.read": {"database": "shop", "table": "orders", "id": "o"},
        }

        async def allow(**options: Any) -> None:
            for resource in ("thumbnails.*", "db.read/shop.*"):
                with member._kernel.access.exempt():
                    await policy.allow(resource, **options)
            await cluster.sleep(2.0)

        await policy.set_mode("enforce")
        await allow(source="web", scope="")
        assert await client.db.table("orders", int, database="shop").read("o")
        for name, arguments in requests.items():
            with pytest.raises(UnauthorizedError):
                await operations()[name].invoke(caller, arguments)
        assert await operations()["db.tables"].invoke(caller, {"database": "shop"}) == []

        await allow(scope=ADMIN)
        for name, arguments in requests.items():
            assert await operations()[name].invoke(caller, arguments)

    thumbnails = Service("thumbnails")

    @thumbnails.rpc
    async def where() -> str:
        return "here"

    def services(number: int) -> list[Service]:
        return [Service("web") if number else thumbnails]

    run_cluster(scenario, 2, settings=SETTINGS, services=services, first=0)


def test_subscribing_needs_a_right_and_a_handler_works_once_it_has_one() -> None:
    received: list[int] = []
    service = microos.Service("reader")

    @service.on("news", "**")
    async def on_news(value: int) -> None:
        received.append(value)

    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        auth = cluster[0].auth
        await auth.accounts.create("root", scopes=[ADMIN])
        await auth.policy.allow("event.read/*", source="nobody", scope="")
        await auth.policy.set_mode("enforce")
        await join_client(cluster, 1)
        member, client = cluster[0], cluster[1]
        for node in (member, client):
            with pytest.raises(UnauthorizedError):
                async with node.subscribe("**"):
                    pass
            with pytest.raises(UnauthorizedError):
                async with node.events.topic("**").subscribe() as events:
                    await anext(events)

        await member.publish("news", 1)
        await cluster.sleep(20.0)
        await member.auth.policy.allow("event.read/news", scope="")
        await cluster.sleep(0.3)
        assert await member.publish("news", 2) == 1
        await cluster.wait_until(lambda: received == [2], 1.0)

    run_cluster(scenario, 2, settings=SETTINGS, services=lambda n: [service] * n, first=0)


async def hang(*_: object) -> None:
    await trio.sleep_forever()


async def begin_handshake(node: Node, peer: Node, **claims: Any) -> HandshakeConnection:
    """Perform a handshake, except for the `UseLink` that completes it."""
    links = node._kernel.transport.links
    connection = HandshakeConnection(await links.network.dial(parse_address(peer.address)))
    await connection.secure_outbound(links.tls_factory, links.clock)
    await exchange_hellos(connection, links.label, replace(links.me(), **claims))
    return connection


def test_a_client_cannot_shed_its_service_by_calling_on_a_replaced_connection() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        await join_client(cluster, 1)
        sources, connections = [], []

        async def handler(call: IncomingCall) -> bytes:
            sources.append(call.source)
            return b""

        cluster[0]._kernel.calls.serve("payments.charge", handler, is_application=True)
        links: Any = cluster[1]._kernel.transport.links
        links.dial = hang
        cluster.deny_inbound(1)  # Otherwise, the member would connect to the real client again.
        for boot in (5, 5, 6):
            connections.append(await begin_handshake(cluster[1], cluster[0], boot=boot))
            await connections[-1].stream.send_all(link_frame(UseLink()))
            await cluster.sleep(0.05)

        for connection in connections[::2]:
            rpc = RpcConnection(count(1), ReassemblyTotal())
            rpc.call("payments.charge", b"", deadline=inf, now=links.clock.now())
            await connection.stream.send_all(b"".join(pack_frames(Channel.RPC, rpc.take().frames)))
            await cluster.sleep(0.1)
        assert sources == ["thumbnails"]

    run_cluster(
        scenario, 2, settings=SETTINGS, services=lambda n: [Service("thumbnails")] * n, first=0
    )


def test_clients_report_their_logs_without_seeing_the_token_of_the_command() -> None:
    async def scenario(cluster: Cluster) -> None:
        await form_cluster(cluster)
        await join_client(cluster, 1)
        member, client = cluster.nodes
        root = await new_identity(member, "root", ADMIN)
        await member.auth.policy.set_mode("enforce")
        await cluster.sleep(1.0)
        handlers, tokens = client._kernel.calls._handlers, set[str]()

        def spy(handler: Any, call: IncomingCall) -> Any:
            tokens.add(call.token)
            return handler(call)

        handlers |= {name: partial(spy, handler) for name, handler in handlers.items()}

        assert not (await cluster.ask(0, "logs", token=root.token))["missing"]
        assert tokens == {""}

    run_cluster(scenario, 2, settings=SETTINGS, first=0)
