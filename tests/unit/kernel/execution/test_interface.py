"""The three front ends offer the same methods, arguments, results and errors."""

import ast
import asyncio
import inspect
import re
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextvars import ContextVar
from functools import cache
from typing import Any

import pytest
import trio

import blocking_stub
import microos
from microos import aio, blocking
from microos._kernel.execution.handle import Handle
from microos._kernel.execution.portal.event_loop import AsyncioFrontEnd
from microos._kernel.execution.portal.portal import Portal
from microos._kernel.execution.portal.threads import BlockingFrontEnd
from tests.support.simulator.scenario import Cluster, run_cluster

LOCAL = microos.Settings.local()
tenant: ContextVar[str] = ContextVar("tenant", default="")


@cache
def handle_classes() -> dict[str, type[Handle]]:
    """Return all application-facing classes by name."""
    return {each.__name__: each for each in blocking_stub.handles()}


@cache
def stub_signatures() -> dict[tuple[str, str], list[str]]:
    """Return the parameters of each method in the stub, using only the last of any overloads."""
    tree = ast.parse((blocking_stub.ROOT / "microos" / "blocking.pyi").read_text())
    return {
        (node.name, method.name): [a.arg for a in ast.walk(method.args) if isinstance(a, ast.arg)]
        for node in tree.body
        if isinstance(node, ast.ClassDef)
        for method in node.body
        if isinstance(method, ast.FunctionDef)
    }


def public_methods() -> Iterator[tuple[str, str]]:
    for name, kind in handle_classes().items():
        for method, function in vars(kind).items():
            is_public = not method.startswith("_") and inspect.isfunction(function)
            if is_public:
                yield name, method


@pytest.mark.parametrize(("name", "method"), [*public_methods()])
def test_each_front_end_has_each_method_with_the_same_parameters(name: str, method: str) -> None:
    kind = handle_classes()[name]
    expected = inspect.signature(getattr(kind, method)).replace(return_annotation=None)
    handle = kind.__new__(kind)

    async def front_ends() -> None:
        portal = Portal(lambda task: False)
        threads = BlockingFrontEnd(portal, 1, lambda source, diagnostic: None)
        adapter = AsyncioFrontEnd(portal, asyncio.new_event_loop(), threads)
        for front_end in (threads, adapter):
            found = inspect.signature(getattr(front_end.wrap(handle), method))
            assert ["self", *found.parameters] == list(expected.parameters)
            assert [p.kind for p in found.parameters.values()] == [
                p.kind for p in list(expected.parameters.values())[1:]
            ]
        adapter.loop.close()

    trio.run(front_ends)
    stub_name = blocking_stub.RENAMED.get(method, method)
    assert sorted(stub_signatures()[name, stub_name]) == sorted(expected.parameters)


def test_each_front_end_is_opened_with_the_same_arguments() -> None:
    expected = inspect.signature(microos.open).parameters

    for front_end in (aio.open, blocking.open, blocking.lazy):
        assert inspect.signature(front_end).parameters == expected


# The same scenario on every front end.

shop = microos.Service("shop")


@shop.rpc
def price(item: str, count: int = 1) -> int:
    """Runs in a thread with every front end."""
    assert threading.current_thread() is not threading.main_thread()
    if not item:
        raise ValueError("no item")
    return len(item) * count


@shop.rpc
def prices(items: Iterator[str]) -> Iterator[int]:
    assert blocking.current_node().name
    for item in items:
        yield len(item)


OPERATIONS: dict[str, Callable[[Any], Any]] = {
    "call": lambda node: node.call(price, "book", 2),
    "call by name": lambda node: node.call(microos.remote("shop.price", returns=int), "book"),
    "call with an error": lambda node: node.call(price, ""),
    "call with wrong arguments": lambda node: node.call(price, "book", "2"),
    "call with too many arguments": lambda node: node.call(price, "book", 2, 3),
    "call of an unknown service": lambda node: node.call(microos.remote("a.b", returns=int)),
    "call of no endpoint": lambda node: node.call(print),
    "call within a timeout": lambda node: node.call(price, "book", timeout="soon"),
    "put": lambda node: node.kv.bucket("carts", int).put("ann", 1),
    "put if absent": lambda node: node.kv.bucket("carts", int).put("ann", 2, if_absent=True),
    "put of a wrong type": lambda node: node.kv.bucket("carts", int).put("ann", "x"),
    "get": lambda node: node.kv.bucket("carts", int).get("ann"),
    "update": lambda node: node.kv.bucket("carts", int).update("ann", lambda n: n + 1, initial=0),
    "update with an error": lambda node: node.kv.bucket("carts", int).update(
        "ann", lambda n: n / 0, initial=0
    ),
    "set": lambda node: node.config.set("limits.orders", 5),
    "config get": lambda node: node.config.get("limits.orders"),
    "config update": lambda node: node.config.value("limits.orders", int).update(lambda n: n + 1),
    "set another version": lambda node: node.config.set("limits", 1, if_version=7),
    "publish": lambda node: node.publish("order.placed", 1),
    "publish to a wrong topic": lambda node: node.publish("order..placed", 1),
    "lock of a wrong name": lambda node: node.sync.lock(""),
    "owner": lambda node: node.sync.owner("ledger"),
    "instances": lambda node: [i.endpoints for i in node.discovery.instances("shop")],
    "statistics": lambda node: node.statistics().members_alive,
    "announce": lambda node: node.discovery.announce("other"),
    "unknown method": lambda node: node.cal(price),
}


def normalized(result: object) -> object:
    """Return a result or an error with its versions removed, since they contain timestamps."""
    if isinstance(result, Exception):
        return re.sub(r"\d{20,}", "VERSION", f"{type(result).__name__}: {result}")
    return "VERSION" if isinstance(result, int) and result > 1e20 else result


def with_threads(node: blocking.Node) -> list[object]:
    found: list[object] = []
    for operation in OPERATIONS.values():
        try:
            found.append(normalized(operation(node)))
        except Exception as error:
            found.append(normalized(error))
    with node.sync.lock("ledger") as lease:
        found.append((lease.lost, [each.token for each in node.sync.owners()] == [lease.token]))
    with node.config.watch("limits") as states:
        found.append(next(states).value)
    with node.call(prices, iter(["a", "bc"])) as lengths:
        found.append(list(lengths))
    with node.subscribe("order.*", type=int) as messages:
        node.publish("order.placed", 7)
        found.append(next(messages))
    return found


async def with_await(node: microos.Node, items: AsyncIterator[str]) -> list[object]:
    found: list[object] = []
    for operation in OPERATIONS.values():
        try:
            result = operation(node)
            found.append(normalized(await result if isinstance(result, Coroutine) else result))
        except Exception as error:
            found.append(normalized(error))
    async with node.sync.lock("ledger") as lease:
        found.append((lease.lost, [each.token for each in node.sync.owners()] == [lease.token]))
    async with node.config.watch("limits") as states:
        found.append((await anext(states)).value)
    call: Any = node.call(prices, items)  # type: ignore[arg-type]
    async with call as lengths:
        found.append([length async for length in lengths])
    async with node.subscribe("order.*", type=int) as messages:
        await node.publish("order.placed", 7)
        found.append(await anext(messages))
    return found


async def two_items() -> AsyncIterator[str]:
    yield "a"
    yield "bc"


@pytest.mark.guarantee("how-this-is-tested", "Front ends")
@pytest.mark.slow
def test_all_front_ends_give_the_same_results_and_errors() -> None:
    async def with_trio() -> list[object]:
        async with microos.open(shop, settings=LOCAL) as node:
            await node.wait_ready()
            return await with_await(node, two_items())

    async def with_asyncio() -> list[object]:
        async with aio.open(shop, settings=LOCAL) as node:
            await node.wait_ready()
            return await with_await(node, two_items())

    expected = trio.run(with_trio)
    with blocking.open(shop, settings=LOCAL) as node:
        node.wait_ready()
        found = with_threads(node)

    names = [*OPERATIONS, "lock", "watch", "stream", "subscribe"]
    assert dict(zip(names, found, strict=True)) == dict(zip(names, expected, strict=True))
    assert asyncio.run(with_asyncio()) == expected
    assert expected[:3] == [8, 4, "RemoteError: shop.price: the handler raised ValueError: no item"]
    assert expected[-4:] == [("", True), {"orders": 6}, [1, 2], expected[-1]]
    assert sum(isinstance(each, str) and "Error: " in each for each in expected) == 13


# Context.

echo = microos.Service("echo")


def seen(call: microos.Call) -> tuple[str, bool, str]:
    return call.metadata["tenant"], 0 < call.deadline < float("inf"), call.node


@echo.rpc
async def who_in_trio(name: str) -> tuple[str, bool, str]:
    found: list[tuple[str, bool, str]] = []

    async def child() -> None:
        await trio.sleep(0.001)
        found.append(seen(microos.current_call()))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(child)
    return found[0]


@echo.rpc
async def who_in_asyncio(name: str) -> tuple[str, bool, str]:
    async def child() -> tuple[str, bool, str]:
        await asyncio.sleep(0.001)
        return seen(microos.current_call())

    return await asyncio.create_task(child())


@echo.rpc
def who_in_a_thread(name: str) -> tuple[str, bool, str]:
    return seen(microos.current_call())


@microos.middleware("call")
async def send_tenant(call: Any, proceed: Any) -> Any:
    call.metadata["tenant"] = tenant.get()
    return await proceed(call)


@pytest.mark.slow
@pytest.mark.sim
def test_context_reaches_the_handler_and_its_children_and_never_leaks() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node, other = cluster.nodes

        async def call(number: int) -> None:
            tenant.set(f"tenant-{number}")
            found = await node.call(who_in_trio, "x", timeout=30.0, node=other.id)
            assert tuple(found) == (f"tenant-{number}", True, node.id)

        async with trio.open_nursery() as nursery:
            for number in range(1000):
                nursery.start_soon(call, number)

    run_cluster(scenario, 2, services=lambda _: (echo,), middleware=(send_tenant,))


@pytest.mark.slow
@pytest.mark.parametrize("handler", [who_in_asyncio, who_in_a_thread])
def test_context_reaches_handlers_of_asyncio_applications(handler: Any) -> None:
    async def main() -> None:
        async with aio.open(echo, settings=LOCAL, middleware=[send_tenant]) as node:

            async def call(number: int) -> None:
                tenant.set(f"tenant-{number}")
                found = await node.call(handler, "x", timeout=30.0)
                assert tuple(found) == (f"tenant-{number}", True, node.id)

            await asyncio.gather(*(call(number) for number in range(1000)))

    asyncio.run(main())


def test_classes_for_type_hints_exist_at_run_time() -> None:
    for name in handle_classes().keys() - {"ClosableIterator"}:
        assert isinstance(getattr(blocking, name), type)
    assert not hasattr(blocking, "KvStatistics")
