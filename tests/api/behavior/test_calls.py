"""Unary calls, middleware and metadata."""

import weakref
from collections.abc import AsyncIterator
from contextlib import suppress
from functools import partial
from typing import Any, cast

import pytest
from pydantic import BaseModel

import microos
from microos import (
    ConflictError,
    NoMemberError,
    RejectedError,
    Service,
    UnavailableError,
    UncertainError,
    blocking,
)
from tests.support import heap
from tests.support.app import PATIENCE, App


class Order(BaseModel):
    item: str
    count: int = 1


class Receipt(BaseModel):
    order: Order
    total: int


@pytest.mark.slow
async def test_local_remote_and_nested_calls_return_the_result(app: App) -> None:
    shop, prices = Service("shop"), Service("prices")

    @prices.rpc
    async def price(item: str, count: int = 1) -> int:
        return len(item) * count

    @shop.rpc
    async def place(order: Order) -> Receipt:
        total = await microos.current_node().call(price, order.item, order.count)
        return Receipt(order=order, total=total)

    nodes = [await app.open(prices), await app.open(shop)]
    orders = [Order(item="book", count=count) for count in range(20)]

    for node in nodes:
        receipts = await app.gather(*(partial(node.call, place, order) for order in orders))
        assert receipts == [Receipt(order=order, total=4 * order.count) for order in orders]
        assert await node.call(microos.remote("prices.price", returns=int), "book") == 4


async def test_keywords_that_name_an_option_can_reach_the_handler(app: App) -> None:
    shop = Service("shop")

    @shop.rpc
    async def find(key: str, limit: int = 1, skip: int = 0, *, timeout: int = 9) -> list[Any]:
        return [key, limit, skip, timeout]

    @shop.rpc
    async def scale(*, numbers: AsyncIterator[int], by: int = 1) -> AsyncIterator[int]:
        async for number in numbers:
            yield number * by

    async def numbers() -> AsyncIterator[int]:
        yield 1
        yield 2

    await app.open(shop)
    node = await app.open()
    untyped = microos.remote("shop.find", returns=list[Any])

    assert await node.with_options().call(find, key="a", skip=2) == ["a", 1, 2, 9]
    assert await node.with_options(version="0").call(find, "a", timeout=0) == ["a", 1, 0, 0]
    assert await node.with_options(key="b").call(untyped, key="a", timeout=0) == ["a", 1, 0, 0]
    assert [n async for n in node.call(scale, by=3, numbers=numbers())] == [3, 6]
    with pytest.raises(NoMemberError):
        await node.with_options(version="2").call(find, key="a")
    assert await node.call(find, "a", key="affinity") == ["a", 1, 0, 9]
    with pytest.raises(TypeError, match=r"shop\.find\(\) got multiple values for argument 'key'"):
        await node.with_options().call(find, "a", key="b")  # type: ignore[misc]
    with pytest.raises(RejectedError, match=r"has a parameter 'timeout'.*with_options"):
        await node.call(untyped, "a", timeout=30)


async def test_stubs_and_middleware_pass_keywords_on(app: App) -> None:
    shop, seen = Service("shop"), []

    @shop.rpc
    async def price(item: str, count: int = 1, *, key: str = "", tax: int = 0) -> list[Any]:
        return [item, count, key, tax]

    @shop.rpc
    async def quote() -> list[Any]:
        return await microos.remote("shop.price", returns=list[Any])(item="pen", key="k")

    @microos.middleware("call", "handler")
    async def watch(call: Any, proceed: Any) -> Any:
        if call.endpoint == "shop.price":
            seen.append((call.arguments, dict(call.keywords)))
            call.keywords["tax"] = call.keywords.get("tax", 0) + 10
        return await proceed(call)

    node = await app.open(shop, middleware=[watch])

    assert await node.call(quote) == ["pen", 1, "k", 20]
    assert seen == [((), {"item": "pen", "key": "k"}), (("pen", 1), {"key": "k", "tax": 10})]


@pytest.mark.slow
async def test_a_keyed_rate_limit_applies_to_each_key_separately(app: App) -> None:
    shop = Service("shop")

    @shop.rpc(rate=0.001, rate_key=lambda order: order.item)
    async def place(note: str, order: Order) -> None: ...

    server, node = await app.open(shop), await app.open()

    await node.call(place, "a", Order(item="book"))
    await node.call(place, "a", Order(item="pen"))
    with pytest.raises(microos.OverloadedError, match="for each key") as caught:
        await node.call(place, order=Order(item="book", count=2), note="b")

    assert caught.value.reason == "rate_limit"
    assert 0 < cast(float, caught.value.facts["retry_after"]) <= 1000
    # One user must not be able to make the service look unhealthy.
    for kind in ("rpc", "handler"):
        name = f"microos_{kind}_duration_seconds"
        assert (await server.metrics.cluster(name, timeout=PATIENCE, outcome="rejected")).value == 1


@pytest.mark.slow
async def test_a_def_handler_uses_its_node_from_a_worker_thread(app: App) -> None:
    shop = Service("shop")

    @shop.rpc
    def reserve(order: Order) -> int:
        node = blocking.current_node()
        with node.sync.lock(order.item):
            return node.kv.bucket("reserved", int).incr(order.item, order.count)

    node = await app.open(shop)

    totals = await app.gather(*[partial(node.call, reserve, Order(item="book", count=2))] * 5)

    assert sorted(totals) == [2, 4, 6, 8, 10]


@pytest.mark.guarantee("calls", "Calls during startup")
@pytest.mark.parametrize("bootstraps", [False, True], ids=["joins", "bootstraps"])
async def test_a_node_accepts_calls_and_writes_as_soon_as_it_is_open(
    app: App, bootstraps: bool
) -> None:
    shop = Service("shop")
    if bootstraps:
        app.seeds, app.role = [], "member"

    @shop.rpc
    async def count(item: str) -> int:
        return len(item)

    async with app.opening(shop) as node:
        assert await node.call(count, "book") == 4
        await node.kv.bucket("shelves", int).put("book", 1)


async def test_an_exception_leaves_the_block_of_a_node_unchanged(app: App) -> None:
    with pytest.raises(LookupError, match="of the application"):
        async with app.opening():
            raise LookupError("of the application")


@pytest.mark.slow
@pytest.mark.guarantee("calls", "Deadlines")
async def test_a_call_ends_at_its_deadline_and_the_instance_keeps_working(app: App) -> None:
    shop, released = Service("shop"), [False]

    @shop.rpc
    async def wait() -> None:
        await app.eventually(lambda: released[0])

    await app.open(shop)
    node = await app.open()

    with pytest.raises(UncertainError) as late:
        await node.call(wait, timeout=0.2)
    released[0] = True

    assert late.value.reason == "deadline"
    await node.call(wait)


async def test_invalid_calls_are_rejected(app: App) -> None:
    node, wrong = await app.open(), cast(Any, "5")
    place = microos.remote("orders.place", returns=int)

    with pytest.raises(NoMemberError, match="orders"):
        await node.call(place, timeout=0.2)
    with pytest.raises(TypeError, match="print"):
        await node.call(print)
    with pytest.raises(TypeError, match="timeout must be a number of seconds, got str '5'"):
        await node.call(place, timeout=wrong)
    with pytest.raises(TypeError, match="key must be a str, got int 5"):
        await node.call(place, key=cast(Any, 5))
    with pytest.raises(TypeError, match="timeout must be a number of seconds, got str '5'"):
        await node.wait_ready(wrong)


async def test_handler_middleware_preserves_the_calling_node(app: App) -> None:
    shop = Service("shop")

    @shop.rpc
    async def calling_node() -> str:
        return microos.current_call().node

    @microos.middleware("handler")
    async def passthrough(call: Any, proceed: Any) -> Any:
        return await proceed(call)

    node = await app.open(shop, middleware=[passthrough])
    assert await node.call(calling_node) == node.statistics().node


@pytest.mark.slow
async def test_middleware_can_raise_respond_and_change_metadata(app: App) -> None:
    shop = Service("shop")
    seen: list[dict[str, str]] = []

    @shop.rpc
    async def echo(number: int) -> int:
        seen.append(dict(microos.current_call().metadata))
        return number

    @microos.middleware("call")
    async def at_the_caller(call: Any, proceed: Any) -> Any:
        if call.arguments == (13,):
            raise RejectedError("not thirteen", reason="bad_request", number=13)
        if call.arguments == (0,):
            return -1
        call.metadata["tenant"] = f"t{call.arguments[0]}"
        return await proceed(call)

    @microos.middleware("attempt")
    async def at_each_attempt(call: Any, proceed: Any) -> Any:
        call.metadata["to"] = call.instance.name
        return await proceed(call)

    @microos.middleware("handler")
    async def at_the_callee(call: Any, proceed: Any) -> Any:
        if call.arguments == (14,):
            raise ConflictError("fourteen exists", reason="exists", number=14)
        if call.arguments == (1,):
            return -2
        call.metadata["seen"] = call.metadata["tenant"].upper()
        return await proceed(call)

    middleware = [at_the_caller, at_each_attempt, at_the_callee]
    server = await app.open(shop, middleware=middleware)
    node = await app.open(middleware=middleware)

    with pytest.raises(RejectedError, match="not thirteen") as ours:
        await node.call(echo, 13)
    with pytest.raises(ConflictError, match="fourteen exists") as theirs:
        await node.call(echo, 14)
    assert (ours.value.reason, ours.value.facts) == ("bad_request", {"number": 13})
    assert (theirs.value.reason, theirs.value.facts) == ("exists", {"number": 14})
    assert await node.call(echo, 0) == -1
    assert await node.call(echo, 1) == -2
    assert seen == []
    assert await node.call(echo, 2) == 2
    assert seen == [{"tenant": "t2", "to": server.name, "seen": "T2"}]


async def test_metadata_travels_in_both_directions_and_ignores_case(app: App) -> None:
    shop = Service("shop")
    seen: list[object] = []

    @shop.rpc
    async def reply(value: Any) -> None:
        call = microos.current_call()
        seen.extend([dict(call.metadata), call.metadata["x-TENANT"]])
        call.reply_metadata["X-Cache"] = value

    @microos.middleware("call")
    async def add(call: Any, proceed: Any) -> None:
        call.metadata["X-Tenant"] = "ann"
        await proceed(call)
        seen.extend([dict(call.reply_metadata), call.reply_metadata["X-CACHE"]])

    await app.open(shop)
    node = await app.open(middleware=[add])

    await node.call(reply, "hit")

    assert seen == [{"x-tenant": "ann"}, "ann", {"x-cache": "hit"}, "hit"]


@pytest.mark.slow
@pytest.mark.app(front_ends=["asyncio", "trio"])
async def test_the_variables_of_a_cancelled_handler_are_freed_at_once(app: App) -> None:
    shop = Service("shop")
    variables: list[weakref.ref[Order]] = []

    @shop.rpc
    async def place(order: Order) -> None:
        variables.append(weakref.ref(order))
        await app.sleep(PATIENCE)

    async def has_timed_out_in_handler() -> bool:
        with suppress(UncertainError, UnavailableError):
            await node.call(place, Order(item="book"), timeout=0.1)
        return bool(variables)

    node = await app.open(shop)

    with heap.without_collections():
        await app.eventually(has_timed_out_in_handler)
        await app.eventually(lambda: all(variable() is None for variable in variables))
