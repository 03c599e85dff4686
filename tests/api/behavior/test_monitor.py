"""Health checks and node status."""

import pytest

import microos
from microos import Service
from tests.support.app import PATIENCE, App


@pytest.mark.slow
async def test_calls_avoid_an_instance_while_its_check_fails(app: App) -> None:
    shop, failing = Service("shop"), set[str]()

    @shop.rpc
    async def where() -> str:
        return microos.current_node().name

    @shop.check(every=0.02, timeout=PATIENCE)
    async def database() -> None:
        if microos.current_node().name in failing:
            raise ConnectionError("no database")

    async def reaches_second() -> bool:
        return await caller.call(where) == second.name

    node, second = await app.open(shop), await app.open(shop)
    caller = await app.open()  # A node with an instance of its own would prefer that one.
    await app.eventually(reaches_second)

    failing.add(second.name)
    await app.eventually(
        lambda: (
            {each.name: each.health for each in caller.discovery.instances("shop")}
            == {node.name: "passing", second.name: "critical"}
        )
    )
    assert {await caller.call(where) for _ in range(30)} == {node.name}
    found = await node.monitor.checks(service="shop", timeout=PATIENCE)
    assert sorted((each.node, each.state, each.note) for each in found.checks) == [
        (node.name, "passing", ""),
        (second.name, "critical", "no database"),
    ]
    assert [each.service for each in node.monitor.services()] == ["shop"]

    failing.clear()
    await app.eventually(reaches_second)


async def test_nodes_report_their_state_and_their_handlers(app: App) -> None:
    shop = Service("shop")

    @shop.rpc
    async def price(item: str) -> int:
        return {"book": 12}[item]

    server, node = await app.open(shop), await app.open()
    for _ in range(3):
        await node.call(price, "book")
    with pytest.raises(microos.RemoteError):
        await node.call(price, "pen")

    await app.eventually(
        lambda: (
            {each.name: each.state for each in node.monitor.nodes()}
            == dict.fromkeys(["hub", server.name, node.name], "ready")
        )
    )
    usage = await node.monitor.statistics(timeout=PATIENCE)
    (handler,) = next(each for each in usage.nodes if each.node == server.name).handlers
    assert (handler.endpoint, handler.count, handler.errors) == ("shop.price", 4, 1)
