"""A split means what it says, whatever keys and inputs the callers choose."""

from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress

import httpx
import pytest
import trio

import microos
from microos import Node, Service
from microos.errors import MicroosError, NoMemberError, UnavailableError
from microos.http import HttpxTransport
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

OLD = 1
NEW = 2
TAKE = microos.remote("stock.take", returns=int)


class Stock:
    """Two versions, which fail in the way that the input names."""

    def __init__(self) -> None:
        self.runs: Counter[int] = Counter()

    def __call__(self, machine: int) -> list[Service]:
        stock = Service("stock", version=str(machine), labels={"url": f"http://n{machine}"})

        @stock.rpc(idempotent=True)
        async def take(fault: str) -> int:
            self.runs[machine] += 1
            if machine == NEW:
                fault = fault.removeprefix("new ")
            if fault == "raises":
                raise ValueError("bad input")
            if fault == "retries":
                raise UnavailableError("try again")
            if fault == "hangs":
                await trio.sleep(5.0)
            return machine

        async def removed() -> None:
            self.runs[machine] += 1

        if machine == OLD:
            stock.rpc(removed)
        return [stock] if machine else []

    def respond(self, request: httpx.Request) -> httpx.Response:
        self.runs[int(request.url.host[1:])] += 1
        return httpx.Response(503)

    def run(self, shares: dict[str, float], scenario: Callable[[Cluster], Awaitable[None]]) -> None:
        async def prepared(cluster: Cluster) -> None:
            await cluster.ready()
            await cluster[0].routes.split("stock", shares)
            await cluster.sleep(2.0)
            await scenario(cluster)

        run_cluster(prepared, 3, services=self)


async def send(node: Node, fault: object, key: str | None = None) -> None:
    with suppress(MicroosError):
        await node.call(TAKE, fault, key=key, timeout=0.5)


async def keys_of_canary(node: Node) -> list[str]:
    return [key for key in map(str, range(100)) if await node.call(TAKE, "", key=key) == NEW]


@pytest.mark.parametrize("shares", [{"2": 1.0}, {"1": 0.0}], ids=["named", "remainder"])
def test_a_version_with_all_traffic_keeps_it_until_it_stops(shares: dict[str, float]) -> None:
    stock = Stock()

    async def scenario(cluster: Cluster) -> None:
        node = cluster[0]
        for fault in (-5, "new raises", "new retries", "new hangs"):
            for key in [None, "ann"] * 15:
                await send(node, fault, key)
        transport = HttpxTransport(node, httpx.MockTransport(stock.respond))
        async with httpx.AsyncClient(transport=transport) as client:
            for _ in range(30):
                with suppress(MicroosError, httpx.HTTPError):
                    await client.get("http://stock/")
        assert stock.runs.keys() == {NEW}
        with pytest.raises(NoMemberError, match="no share of the traffic"):
            await node.call(microos.remote("stock.removed", returns=None))

        await cluster.stop(NEW)
        await cluster.sleep(2.0)
        assert await node.call(TAKE, "") == OLD
        assert node.routes.all() == {"stock": shares}

    stock.run(shares, scenario)


@pytest.mark.parametrize("aim", ["many keys", "two keys", "retries"])
def test_input_that_fails_everywhere_cannot_be_aimed_at_a_canary(aim: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        node = cluster[0]
        keys = await keys_of_canary(node)
        for number in range(80):
            if aim == "retries":
                await send(node, "retries")
            else:
                key = keys[number % (2 if aim == "two keys" else len(keys))]
                await send(node, "raises", key)
                await send(node, "", key)  # This keeps the key from looking bad.
            for _ in range(5):
                await send(node, "")
            await cluster.sleep(0.1)
        await cluster.sleep(2.0)
        assert node.routes.all() == {"stock": {"2": 0.2}}

    Stock().run({"2": 0.2}, scenario)


def test_a_broken_canary_is_rolled_back_although_every_call_has_a_new_key() -> None:
    async def scenario(cluster: Cluster) -> None:
        for key in map(str, range(400)):
            await send(cluster[0], "new raises", key)
        await cluster.wait_until(lambda: cluster[0].routes.all() == {"stock": {"2": 0.0}}, 5.0)

    Stock().run({"2": 0.3}, scenario)


def test_the_keys_of_a_canary_depend_on_a_secret_that_all_nodes_share() -> None:
    async def scenario(cluster: Cluster) -> None:
        before = await keys_of_canary(cluster[0])
        await cluster[0].config.delete("route-secret", namespace="microos")
        await cluster.sleep(4.0)
        assert before != await keys_of_canary(cluster[0]) == await keys_of_canary(cluster[1])

    Stock().run({"2": 0.5}, scenario)


def test_a_running_version_that_a_split_leaves_out_is_a_finding() -> None:
    async def problems(cluster: Cluster) -> list[str]:
        await cluster.sleep(6.0)  # An earlier evaluation may be reused for this long.
        findings = await cluster[0].monitor.findings()
        return [each.problem for each in findings if each.check == "left_out_of_split"]

    async def scenario(cluster: Cluster) -> None:
        (problem,) = await problems(cluster)
        assert problem.endswith("version 2")
        for shares in ({"1": 1.0, "2": 0.0}, {"1": 0.9}):
            await cluster[0].routes.split("stock", shares)
            assert not await problems(cluster)

    Stock().run({"1": 1.0}, scenario)
