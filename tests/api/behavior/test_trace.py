"""Distributed tracing."""

from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import pytest

import microos
from microos import Service
from microos.trace import headers
from tests.support.app import PATIENCE, App


def edges_of(trace: Any) -> Counter[tuple[str, str]]:
    """Count the (parent, child) pairs of a trace, naming each span by its kind and name."""
    names = {span.id: f"{span.kind} {span.name}" for span in trace.spans}
    return Counter((names.get(span.parent, ""), names[span.id]) for span in trace.spans)


@pytest.mark.slow
async def test_all_nodes_return_the_same_tree(app: App) -> None:
    shop, cart, stock = map(Service, ("shop", "cart", "stock"))

    @stock.rpc
    async def left(item: str) -> int:
        return 3

    @cart.rpc
    async def items() -> None:
        node = microos.current_node()
        await app.gather(*[lambda: node.call(left, "book")] * 3)

    @shop.rpc
    async def order(user: str) -> None:
        with microos.span("checkout", user=user):
            await microos.current_node().call(items)

    nodes = [await app.open(cart), await app.open(shop, stock), await app.open()]
    await nodes[2].call(order, "ann")

    (found,) = (await nodes[0].traces.search(text="order", timeout=PATIENCE)).traces
    traces = [await node.traces.read(found.id, timeout=PATIENCE) for node in nodes]

    assert traces[0].missing == ()
    assert all(trace == traces[0] for trace in traces)
    assert edges_of(traces[0]) == {
        ("", "call shop.order"): 1,
        ("call shop.order", "attempt shop.order"): 1,
        ("attempt shop.order", "handler shop.order"): 1,
        ("handler shop.order", "span checkout"): 1,
        ("span checkout", "call cart.items"): 1,
        ("call cart.items", "attempt cart.items"): 1,
        ("attempt cart.items", "handler cart.items"): 1,
        ("handler cart.items", "call stock.left"): 3,
        ("call stock.left", "attempt stock.left"): 3,
        ("attempt stock.left", "handler stock.left"): 3,
    }


@pytest.mark.slow
async def test_an_application_span_contains_its_calls_and_its_failure(app: App) -> None:
    shop = Service("shop")

    @shop.rpc
    async def price() -> int:
        raise LookupError("no such item")

    await app.open(shop)
    node = await app.open()

    with pytest.raises(microos.RemoteError), microos.span("request"):
        await node.call(price)

    (found,) = (await node.traces.search(failed=True, timeout=PATIENCE)).traces
    trace = await node.traces.read(found.id, timeout=PATIENCE)
    assert {("", "span request"), ("span request", "call shop.price")} <= edges_of(trace).keys()
    assert all(span.error for span in trace.spans)
    tracebacks = {span.kind: span.traceback.splitlines() for span in trace.spans}
    assert tracebacks["handler"][1].endswith("in price")
    assert tracebacks["handler"][-1] == "LookupError: no such item"
    assert "in price" not in str(tracebacks["span"])  # The caller never receives the traceback.


async def test_trace_state_and_flags_reach_every_kind_of_handler(app: App) -> None:
    shop, seen = Service("shop"), {}

    def record(kind: str) -> None:
        sent = headers()
        seen[kind] = sent["traceparent"][-2:], sent.get("tracestate")

    @shop.rpc
    async def plain() -> None:
        record("call")

    @shop.rpc(idempotent=True)
    async def idempotent() -> None:
        record("idempotent")

    @shop.rpc
    async def numbers() -> AsyncIterator[int]:
        record("stream")
        yield 1

    @shop.on("order.seen")
    async def message(order: int) -> None:
        record("message")

    @shop.on("order.placed", group="mail", durable=True, start="earliest")
    async def event(order: int) -> None:
        record("event")

    await app.open(shop)
    node = await app.open()
    parent = {"traceparent": f"00-{'12' * 16}-{'34' * 8}-02", "tracestate": "a@=1,b=2"}

    with microos.span("request", parent=parent):
        await node.call(plain)
        await node.call(idempotent)
        assert [number async for number in node.call(numbers)] == [1]
        await node.publish("order.seen", 1)
        await node.events.topic("order.placed").publish(1)

    await app.eventually(lambda: len(seen) == 5)
    assert seen == dict.fromkeys(seen, ("02", "a@=1,b=2"))
