"""Accounts, tokens and access rules."""

from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any

import pytest

import microos
from microos import Node, Service, UnauthorizedError
from microos.auth import acting_as
from tests.support.app import PATIENCE, App


async def is_forbidden(operation: Callable[..., Awaitable[Any]], *arguments: Any) -> bool:
    with pytest.raises(UnauthorizedError) as caught:
        await operation(*arguments)
    return caught.value.reason == "forbidden"


async def open_orders_and_billing(app: App) -> tuple[Node, Node]:
    return await app.open(Service("orders")), await app.open(Service("billing"))


async def enforce(app: App, *nodes: Node) -> None:
    """Enforce the rules, and wait until the nodes have applied the change."""
    await nodes[0].auth.accounts.create("admin", scopes=["microos:admin"])
    await nodes[0].auth.policy.set_mode("enforce")
    await app.eventually(lambda: all(node.auth.policy.mode == "enforce" for node in nodes))


async def test_accounts_are_returned_without_the_hash_of_their_secret(app: App) -> None:
    accounts = (await app.open()).auth.accounts
    secret = await accounts.create("billing")
    await accounts.create("browser", secret="")

    billing, browser = accounts.list()

    assert billing == accounts.get("billing") == await accounts.authenticate("billing", secret)
    assert (billing.has_secret, browser.has_secret) == (True, False)
    assert not hasattr(billing, "secret")


async def test_a_running_stream_ends_when_its_token_is_revoked(app: App) -> None:
    feed = Service("feed")

    @feed.rpc
    async def export() -> AsyncIterator[bytes]:
        while True:
            yield bytes(10_000)

    node = await app.open(feed)
    secret = await node.auth.accounts.create("ann")
    identity = await node.auth.verify((await node.auth.issue("ann", secret)).access_token)

    with acting_as(identity):
        async with node.call(export) as items:
            await anext(items)
            await node.auth.revoke(identity.token)
            with pytest.raises(UnauthorizedError):
                async for _ in items:
                    pass


async def test_a_token_is_valid_on_every_node_until_it_is_revoked(app: App) -> None:
    issuer, verifier = (await app.open()).auth, (await app.open()).auth
    secret = await issuer.accounts.create("billing", scopes=["read", "write"])

    async def is_revoked() -> bool:
        try:
            await verifier.verify(token.access_token)
        except UnauthorizedError:
            return True
        return False

    token = await issuer.issue("billing", secret, scopes=["write"], ttl=600)
    identity = await verifier.verify(token.access_token)

    assert (identity.name, {*identity.scopes}, token.expires_in) == ("billing", {"write"}, 600)
    assert [account.name for account in verifier.accounts.list()] == ["billing"]
    with pytest.raises(UnauthorizedError) as wrong:
        await issuer.issue("billing", "wrong")
    assert wrong.value.reason == "invalid_client"
    await issuer.revoke(token.access_token)
    await app.eventually(is_revoked)


async def test_a_service_calls_with_the_token_of_its_account(app: App) -> None:
    orders = Service("orders")

    @orders.rpc(scope="orders:read")
    async def latest() -> tuple[str, str]:
        call = microos.current_call()
        assert call.identity is not None
        return call.identity.name, call.caller

    server = await app.open(orders)
    secret = await server.auth.accounts.create("robot", scopes=["orders:read"])
    node = await app.open(Service("billing"), auth={"client_id": "robot", "client_secret": secret})

    assert await node.auth.token(timeout=PATIENCE)
    assert await node.call(latest) == ("robot", "billing")
    with pytest.raises(UnauthorizedError) as anonymous:
        await server.call(latest)
    assert anonymous.value.reason == "unauthenticated"


@pytest.mark.slow
async def test_a_token_with_fewer_scopes_does_not_evade_a_rule(app: App) -> None:
    shop = Service("shop")

    @shop.rpc(scope="write")
    async def write() -> str:
        identity = microos.current_call().identity
        return identity.name if identity else ""

    @shop.rpc
    async def plain() -> None:
        pass

    server, node = await app.open(shop), await app.open()
    secret = await node.auth.accounts.create("ann", scopes=["trainee", "write"])
    await node.auth.policy.allow("shop.*")
    await node.auth.policy.deny("shop.plain", scope="trainee")
    await enforce(app, node, server)
    token = await node.auth.issue("ann", secret, scopes=["write"])

    with acting_as(await node.auth.verify(token.access_token)):
        assert await node.call(write) == "ann"
        assert await is_forbidden(node.call, plain)


async def test_a_service_uses_only_the_documents_that_rules_allow(app: App) -> None:
    orders, billing = await open_orders_and_billing(app)
    for namespace in ("default", "eu"):
        await orders.config.set("limits", {"a": 1}, namespace=namespace)
    await orders.config.set("prices", 1)
    for resource in ("config.*/limits", "config.*/eu:limits"):
        await orders.auth.policy.allow(resource, scope="", source="orders")
    await orders.auth.policy.allow("config.*/prices*", scope="")
    await orders.auth.policy.deny("config.write/prices")
    await enforce(app, orders, billing)

    for namespace in ("default", "eu"):
        assert orders.config.get("limits.a", namespace=namespace) == 1
        assert await orders.config.set("limits.a", 2, namespace=namespace) == 2
        config, limits = billing.config, billing.config.value("limits", dict, namespace="eu")
        for read in (config.get, config.read, config.history):
            with pytest.raises(UnauthorizedError, match="service 'billing'"):
                read("limits", namespace=namespace)
        assert await is_forbidden(partial(config.read_latest, "limits", namespace=namespace))
        assert await is_forbidden(partial(config.set, "limits@orders", 3, namespace=namespace))
        assert await is_forbidden(partial(config.delete, "limits", namespace=namespace))
        assert await is_forbidden(partial(config.rollback, "limits", 1, namespace=namespace))
        assert await is_forbidden(limits.update, lambda value: pytest.fail("it saw the value"))
        async with config.watch("limits", namespace=namespace) as states:
            assert await is_forbidden(anext, states)
    # This document would change `prices` for the orders service.
    assert await is_forbidden(billing.config.set, "prices@orders", 2)
    assert (billing.config.get("prices"), billing.config.paths()) == (1, ("prices",))
    assert [change.target for change in billing.config.audit()] == ["prices"]


@pytest.mark.parametrize("durable", [False, True], ids=["in memory", "durable"])
async def test_rules_about_buckets_hold_for_all_operations(app: App, durable: bool) -> None:
    orders, billing = await open_orders_and_billing(app)
    await orders.kv.bucket("carts", int, durable=durable).put("ann", 1)
    await orders.auth.policy.allow("kv.*/carts", scope="", source="orders")
    await orders.auth.policy.allow("kv.read/stock", scope="")
    await enforce(app, orders, billing)
    carts, stock = (billing.kv.bucket(name, int, durable=durable) for name in ("carts", "stock"))

    assert await orders.kv.bucket("carts", int, durable=durable).incr("ann") == 2
    assert await is_forbidden(carts.get, "ann")
    assert await is_forbidden(carts.get_many, ["ann"])
    assert await is_forbidden(anext, carts.scan())
    assert await is_forbidden(anext, carts.watch("ann"))
    assert await is_forbidden(carts.put, "ann", 2)
    assert await is_forbidden(carts.put_many, {"ann": 2})
    assert await is_forbidden(carts.delete, "ann")
    assert await is_forbidden(carts.incr, "ann")
    assert await is_forbidden(stock.incr, "book")
    assert await stock.get("book") is None
    assert await orders.kv.bucket("carts", int, durable=durable).get("ann") == 2


async def test_rules_about_tables_hold_at_the_node_that_serves_them(app: App) -> None:
    orders, billing = await open_orders_and_billing(app)
    await billing.db.serve("shop", "sqlite://")
    await orders.auth.policy.allow("db.*/shop.orders", scope="", source="orders")
    await orders.auth.policy.allow("db.read/shop.prices", scope="")
    await enforce(app, orders, billing)
    own, foreign = (
        n.db.table("orders", dict[str, int], database="shop") for n in (orders, billing)
    )
    prices = orders.db.table("prices", dict[str, int], database="shop")

    await own.create("o-1", {"total": 5})
    assert await own.count() == 1
    assert await is_forbidden(foreign.read, "o-1")
    assert await is_forbidden(foreign.search)
    assert await is_forbidden(foreign.count)
    assert await is_forbidden(foreign.delete, "o-1")
    assert await is_forbidden(prices.put, "book", {"price": 5})
    assert await prices.read("book") is None
    assert await billing.db.tables("shop") == {}  # A reader creates no table.
    assert [*await orders.db.tables("shop")] == ["orders"]


async def test_wildcards_select_only_the_topics_that_a_service_may_read(app: App) -> None:
    orders, billing = await open_orders_and_billing(app)
    await orders.auth.policy.allow("event.*/*", scope="")
    await orders.auth.policy.deny("event.read/order.secret", source="billing")
    await enforce(app, orders, billing)

    async with (
        billing.subscribe("order.*", "ping") as messages,
        billing.events.topic("order.*").subscribe() as events,
    ):
        await app.eventually(lambda: orders.publish("ping", 0))
        assert (await anext(messages)).topic == "ping"
        for topic in ("order.secret", "order.placed"):
            await orders.events.topic(topic).publish(1, key="o-1")
        assert (await anext(messages)).topic == (await anext(events)).topic == "order.placed"
    assert [event.topic for event in await billing.events.search()] == ["order.placed"]
    assert [event.topic for event in await billing.events.chain("o-1")] == ["order.placed"]
    assert await is_forbidden(billing.events.search, "order.secret")
