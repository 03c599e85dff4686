"""Load balancing policies, instance selection, traffic splits and rate limits."""

from functools import partial

import pytest

import microos
from microos import NoMemberError, OverloadedError, Service
from microos.router import Policy, RoundRobin
from tests.support.app import App

BUY = microos.remote("shop.buy", returns=str)


def shop(version: str) -> Service:
    service = Service("shop", version=version, labels={"zone": f"z{version}"})

    @service.rpc
    async def buy() -> str:
        return version

    return service


@pytest.mark.slow
async def test_policies_and_selectors_choose_the_instance(app: App) -> None:
    node, second = await app.open(shop("1")), await app.open(shop("2"))
    node.router.apply("shop.*", Policy(pick=RoundRobin()))

    assert sorted([await node.call(BUY) for _ in range(10)]) == ["1"] * 5 + ["2"] * 5
    assert len({await node.call(BUY, key="ann") for _ in range(10)}) == 1
    for _ in range(3):
        assert await node.call(BUY, node=second.name) == "2"
        assert await node.call(BUY, version="2") == "2"
        assert await node.call(BUY, labels={"zone": "z1"}) == "1"
    assert len(node.router.explain("shop.buy")) == 2
    (statistics,) = node.router.statistics().endpoints
    assert statistics.retries == 0


async def test_a_selector_names_a_cluster(app: App) -> None:
    service = shop("1")

    @service.rpc
    async def describe(cluster: str) -> str:
        return cluster

    node = await app.open(service)

    assert await node.call(BUY, cluster=node.cluster) == "1"
    assert await node.call(BUY, cluster="us", fallback="any") == "1"
    with pytest.raises(NoMemberError, match="no instance in cluster 'us'"):
        await node.with_options(cluster="us").call(BUY)
    assert await node.with_options().call(describe, cluster="us") == "us"
    assert await node.call(describe, "us", cluster=node.cluster) == "us"


@pytest.mark.slow
async def test_a_call_prefers_the_instance_in_its_own_process(app: App) -> None:
    node = await app.open(shop("1"))
    await app.open(shop("2"))
    await app.eventually(lambda: len(node.discovery.instances("shop")) == 2)

    # On a stalled machine, the local instance can look slow for a while.
    async def is_every_call_local() -> bool:
        return {await node.call(BUY) for _ in range(20)} == {"1"}

    await app.eventually(is_every_call_local)


async def test_an_instance_can_be_selected_for_another_protocol(app: App) -> None:
    server, node = await app.open(), await app.open()
    server.discovery.announce("billing", host="127.0.0.1", port=8080)
    await app.eventually(lambda: node.discovery.instances("billing"))

    with node.router.select("billing") as instance:
        assert str(instance.address) == "127.0.0.1:8080"


async def test_a_call_with_labels_uses_its_fallback_if_no_instance_has_them(app: App) -> None:
    node = await app.open(shop("1"))
    node.router.apply("shop.*", Policy(pick=RoundRobin()))
    gold = partial(node.call, BUY, labels={"tier": "gold"})
    newest = partial(node.call, BUY, version="2", fallback="any")

    async with app.running(shop("2")):
        assert {await gold(fallback="any") for _ in range(20)} == {"1", "2"}
        with pytest.raises(NoMemberError, match="no instance with label tier=gold") as caught:
            await gold(fallback="none")
        assert caught.value.reason == "none_usable"

        # The fallback respects the split, but an explicit version overrides it.
        await node.routes.split("shop", {"2": 0.0})
        assert {await gold(fallback="any") for _ in range(20)} == {"1"}
        assert {await newest() for _ in range(20)} == {"2"}
    await app.eventually(lambda: len(node.discovery.instances("shop")) == 1)
    assert await newest() == "1"


async def test_calls_above_a_rate_limit_are_rejected(app: App) -> None:
    limited = Service("limited")

    @limited.rpc(rate=0.001, burst=2)
    async def ping() -> None:
        pass

    await app.open(limited)
    node = await app.open()
    await node.call(ping)
    await node.call(ping)

    with pytest.raises(OverloadedError) as caught:
        await node.call(ping)

    assert caught.value.reason == "rate_limit"
    assert "retry_after" in caught.value.facts
