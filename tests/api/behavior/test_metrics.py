"""Application and node metrics, aggregated across the cluster."""

from functools import partial
from uuid import uuid4

import pytest

from microos import Service
from microos.metrics import Counter, registry
from tests.support.app import PATIENCE, App


@pytest.mark.slow
async def test_calls_handlers_changes_and_the_store_are_measured(app: App) -> None:
    shop = Service("shop")

    @shop.rpc
    async def buy() -> None:
        pass

    server, node = await app.open(shop), await app.open()
    total = partial(server.metrics.cluster, timeout=PATIENCE)

    for _ in range(7):
        await node.call(buy)
    await node.config.set("limits", 1)
    await node.kv.bucket("carts", int).put("ann", 1)
    async with node.sync.lock("nightly"):
        pass

    counts = {
        name: (await total(f"microos_{name}_duration_seconds")).value
        for name in ("commit", "handler", "kv", "lock", "rpc")
    }
    calls = await total("microos_rpc_duration_seconds", endpoint="shop.buy", outcome="ok")
    assert (calls.value, calls.missing) == (7.0, ())
    assert counts["handler"] >= 7
    assert counts["kv"] == counts["lock"] == 1
    assert counts["commit"] >= 1


async def test_an_application_counter_is_summed_and_exported(app: App) -> None:
    shop, name = Service("shop"), f"orders_{uuid4().hex}"
    orders = Counter(name, "Orders placed.", ["shop"])

    @shop.rpc
    async def buy(city: str) -> None:
        orders.labels(city).inc()

    await app.open(shop)
    node = await app.open()
    total = partial(node.metrics.cluster, timeout=PATIENCE)

    await app.gather(*(partial(node.call, buy, city) for city in ["paris", "berlin"] * 5))

    # All three nodes, including the hub, run in this process but only one reports its counter.
    assert (await total(name)).value == 10.0
    assert (await total(name, shop="berlin")).value == 5.0
    with pytest.raises(ValueError, match="metric 'odrers' was not found on any node"):
        await total("odrers")
    # An exporter collects the registry from the application's thread.
    assert {name, "microos_ready"} <= {family.name for family in registry.collect()}
