"""Service discovery."""

from contextlib import suppress

import pytest
from pydantic import BaseModel

from microos import Service
from tests.support.app import App


class Order(BaseModel):
    total: int


@pytest.mark.slow
async def test_a_service_is_listed_while_its_node_runs(app: App) -> None:
    shop = Service("shop", version="2.1", labels={"tier": "gold"})

    @shop.rpc
    async def place(order: Order) -> int:
        return order.total

    discovery = (await app.open()).discovery

    async with app.running(shop) as server:
        (instance,) = discovery.instances("shop")
        assert (instance.name, instance.version) == (server.name, "2.1")
        assert dict(instance.labels) == {"tier": "gold"}
        assert discovery.services() == ("shop",)
        assert discovery.endpoints("shop") == ("place",)
        assert "total" in str(discovery.schema("shop", "place"))
        assert not discovery.is_stale
    await app.eventually(lambda: not discovery.instances("shop"))


@pytest.mark.slow
async def test_only_an_exit_through_an_exception_counts_as_a_crash(app: App) -> None:
    discovery = (await app.open(client=False)).discovery

    for error in (KeyError, None):
        with suppress(KeyError):
            async with app.running(Service("shop")):
                if error is not None:
                    raise error
        await app.eventually(lambda: not discovery.instances("shop"))
        assert discovery.history("shop")[0].crashed == (error is not None)


async def test_watches_and_subscriptions_miss_no_change(app: App) -> None:
    server, node = await app.open(), await app.open()
    watch = node.discovery.watch("orders")
    server.discovery.announce("other")  # A change before the watch is entered.
    await app.eventually(lambda: node.discovery.instances("other"))

    async with watch as states, node.discovery.subscribe("orders") as changes:
        assert await anext(states) == ()
        server.discovery.announce("orders")
        assert len(await anext(states)) == 1
        added = await anext(changes)
        server.discovery.withdraw("orders")
        assert await anext(states) == ()
        removed = await anext(changes)

    assert (added.kind, removed.kind) == ("created", "removed")
    assert len(node.discovery.history("orders")) == 2


@pytest.mark.slow
async def test_returned_instances_are_immutable(app: App) -> None:
    server, discovery = await app.open(), (await app.open()).discovery
    server.discovery.announce("orders", labels={"zone": "a"}, endpoints=("place",))
    before = await app.eventually(lambda: discovery.instances("orders"))

    server.discovery.announce("other")
    await app.eventually(lambda: discovery.instances("other"))

    assert discovery.instances("orders") is before
    assert discovery.services() == ("orders", "other")
    with pytest.raises(AttributeError):
        before[0].version = "2"  # type: ignore[misc]
    with pytest.raises(TypeError):
        before[0].labels["zone"] = "b"  # type: ignore[index]
    labels = {"zone": "b"}
    server.discovery.announce("orders", labels=labels, endpoints=("place",))
    labels["zone"] = "c"
    await app.eventually(lambda: discovery.instances("orders")[0].labels != before[0].labels)

    assert [dict(each.labels) for each in before] == [{"zone": "a"}]
    assert before[0].endpoints == ("place",)
    for each in (discovery, server.discovery):
        assert dict(each.instances("orders")[0].labels) == {"zone": "b"}
