"""An instance or a version that is alive but wrong loses its calls, and gets the blame."""

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import Any

import httpx
import pytest
import trio

import microos
from microos import Node, Service
from microos.errors import MicroosError
from microos.http import HttpxTransport
from microos.monitor import Finding
from microos.router import OutgoingCall, Proceed
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

STABLE = 1
BROKEN = 2
CHECKOUT = 3

FAULTS = ["raises", "arguments", "result", "stream", "items", "http"]


class Shop:
    """Version 2 of `prices` has one endpoint for each way of being wrong. `checkout` calls them."""

    def __init__(self) -> None:
        self.is_repaired = False
        self.handler_time = 0.0

    def __call__(self, machine: int) -> list[Service]:
        if machine == CHECKOUT:
            checkout = Service("checkout")

            @checkout.rpc
            async def place(fault: str) -> None:
                await use(microos.current_node(), fault)

            return [checkout]
        return [self._prices(machine)] if machine in (STABLE, BROKEN) else []

    def _prices(self, machine: int) -> Service:
        prices = Service("prices", version=str(machine), labels={"url": f"http://n{machine}"})
        is_broken = machine == BROKEN

        @prices.rpc
        async def works(count: int) -> int:
            return machine

        @prices.rpc
        async def raises(count: int) -> int:
            if count < 0 or (is_broken and not self.is_repaired):
                raise ConnectionError("wrong password")
            await trio.sleep(self.handler_time)
            return machine

        async def arguments(count: int) -> int:
            return machine

        arguments.__annotations__["count"] = str if is_broken else int
        prices.rpc(arguments)

        @prices.rpc
        async def result(count: int) -> int | str:
            return "two" if is_broken else machine

        @prices.rpc
        async def stream() -> AsyncIterator[int]:
            yield machine
            if is_broken:
                raise ConnectionError("wrong password")

        @prices.rpc
        async def items() -> AsyncIterator[int | str]:
            yield "two" if is_broken else machine

        return prices

    def run(self, scenario: Callable[[Cluster], Awaitable[None]], **options: Any) -> None:
        async def prepared(cluster: Cluster) -> None:
            await cluster.ready()
            await cluster.sleep(2.0)
            await scenario(cluster)

        run_cluster(prepared, 5, services=self, **options)


def respond(request: httpx.Request) -> httpx.Response:
    status = 422 if request.url.path == "/http422" else 500
    return httpx.Response(status if request.url.host == f"n{BROKEN}" else 200, json=STABLE)


async def use(node: Any, fault: str) -> Any:
    """Make one call, and return the machine that served it."""
    if fault.startswith("http"):
        transport = HttpxTransport(node, httpx.MockTransport(respond))
        async with httpx.AsyncClient(transport=transport) as client:
            response = await client.get(f"http://prices/{fault}")
        return response.raise_for_status().json()
    if fault in ("stream", "items"):
        stream = node.call(microos.remote(f"prices.{fault}", yields=int))
        return max([item async for item in stream])
    return await node.call(microos.remote(f"prices.{fault}", returns=int), 1)


async def served(node: Node, fault: str, calls: int) -> Counter[int | str]:
    found: Counter[int | str] = Counter()
    for _ in range(calls):
        try:
            found[await use(node, fault)] += 1
        except MicroosError, httpx.HTTPError:
            found["failed"] += 1
    return found


async def service_findings(cluster: Cluster) -> dict[tuple[str, str], Finding]:
    await cluster.sleep(6.0)  # An earlier evaluation may be reused for this long.
    findings = await cluster[0].monitor.findings()
    return {(each.check, each.subject): each for each in findings if each.kind == "service"}


@microos.middleware("call")
async def pass_through(call: OutgoingCall, proceed: Proceed) -> object:
    return await proceed(call)


@pytest.mark.guarantee("calls", "Ejection and rollback")
@pytest.mark.parametrize("middleware", [(), (pass_through,)], ids=["plain", "middleware"])
def test_each_kind_of_fault_ejects_an_instance_from_that_endpoint(middleware: Any) -> None:
    async def scenario(cluster: Cluster) -> None:
        failures = {fault: (await served(cluster[0], fault, 100))["failed"] for fault in FAULTS}
        assert all(4 <= count <= 9 for count in failures.values()), failures
        assert (await served(cluster[0], "works", 200))[BROKEN] > 50

        counters = {each.endpoint: each for each in cluster[0].router.statistics().endpoints}
        assert counters["prices.result"].error == failures["result"]
        assert counters["prices.*"].error == failures["http"]
        *_, worst = cluster[0].router.explain("prices.arguments")
        assert worst.node == "n2" and worst.reasons[0].startswith("ejected")
        findings = await service_findings(cluster)
        assert "n2 (version 2)" in findings["failing_instance", "prices"].problem
        assert "n2 (version 2)" in findings["error_rate", "prices"].problem

    Shop().run(scenario, middleware=middleware)


def test_an_ejection_is_logged_and_the_working_instance_is_not_called_slow() -> None:
    shop = Shop()
    shop.handler_time = 0.1

    async def scenario(cluster: Cluster) -> None:
        await cluster.sleep(15.0)  # A new process isn't judged by its latency.
        await served(cluster[0], "raises", 150)
        assert ("slow_instance", "prices") not in await service_findings(cluster)
        (line,) = cluster.logged("router.instance_ejected")
        assert line.fields["instance"] == "n2"

    shop.run(scenario)


def test_callers_share_ejections_for_exceptions_and_withdraw_them_after_a_repair() -> None:
    shop = Shop()

    async def scenario(cluster: Cluster) -> None:
        for caller in (0, 3):
            await served(cluster[caller], "raises", 100)
            await served(cluster[caller], "arguments", 100)
        await cluster.sleep(12.0)
        assert await served(cluster[4], "raises", 20) == {STABLE: 20}
        assert (await served(cluster[4], "arguments", 20))["failed"]
        assert (await served(cluster[4], "works", 20))[BROKEN]

        shop.is_repaired = True
        await served(cluster[0], "raises", 60)
        await cluster.sleep(12.0)
        assert (await served(cluster[4], "raises", 20))[BROKEN]

    shop.run(scenario)


@pytest.mark.guarantee("calls", "Ejection and rollback")
def test_each_kind_of_fault_rolls_a_canary_back_and_its_caller_is_not_blamed() -> None:
    async def scenario(cluster: Cluster) -> None:
        for fault in ("arguments", "result", "raises", "http", "http422"):
            await cluster[0].routes.split("prices", {"2": 0.25})
            await cluster.sleep(1.0)
            for _ in range(70):
                with suppress(MicroosError):
                    await cluster[0].call(microos.remote("checkout.place", returns=None), fault)

            findings = await service_findings(cluster)
            assert cluster[0].routes.all() == {"prices": {"2": 0.0}}, fault
            assert {subject for _, subject in findings} == {"prices"}
            problem = findings["rolled_back", "prices"].problem
            assert problem.startswith("version 2 of prices") and problem.endswith("in checkout")

        await cluster.stop(BROKEN)
        assert ("rolled_back", "prices") not in await service_findings(cluster)

    Shop().run(scenario)


def test_the_evidence_against_a_canary_outlives_its_callers_and_the_leader() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster[0].routes.split("prices", {"2": 0.25})
        for _ in range(6):
            await cluster.open(4, client=True)
            await cluster.sleep(2.0)
            await served(cluster[4], "raises", 12)
            await cluster.sleep(2.0)
            await cluster.stop(4)
        assert cluster[0].routes.all() == {"prices": {"2": 0.0}}

        leader = cluster.leader()
        await cluster.stop(leader)
        await cluster.open(leader)
        assert ("rolled_back", "prices") in await service_findings(cluster)

    Shop().run(scenario, first=4)


def test_a_killed_worker_does_not_roll_its_version_back() -> None:
    shop = Shop()
    shop.is_repaired = True
    shop.handler_time = 0.2

    async def scenario(cluster: Cluster) -> None:
        await cluster[0].routes.split("prices", {"2": 0.3})
        await cluster.sleep(1.2)
        async with trio.open_nursery() as nursery:
            for _ in range(100):
                nursery.start_soon(served, cluster[0], "raises", 1)
            await cluster.sleep(0.1)
            cluster.crash(BROKEN)
        await cluster.sleep(5.0)
        assert cluster[0].router.statistics().endpoints[0].error > 15
        assert cluster[0].routes.all() == {"prices": {"2": 0.3}}

    shop.run(scenario, seeds=1)


def test_a_canary_is_rolled_back_although_all_of_its_calls_have_one_key() -> None:
    async def scenario(cluster: Cluster) -> None:
        caller = cluster[0]
        await caller.routes.split("prices", {"2": 0.5})
        works = microos.remote("prices.works", returns=int)
        key_of = {await caller.call(works, 1, key=key): key for key in map(str, range(30))}
        for key in [key_of[STABLE], key_of[BROKEN]] * 60:
            with suppress(microos.RemoteError):
                await caller.call(microos.remote("prices.raises", returns=int), 1, key=key)
        assert ("rolled_back", "prices") in await service_findings(cluster)

    Shop().run(scenario)


def test_bad_requests_do_not_roll_back_a_canary_even_if_they_select_it() -> None:
    shop = Shop()
    shop.is_repaired = True

    async def scenario(cluster: Cluster) -> None:
        await cluster[0].routes.split("prices", {"2": 0.25})
        await cluster.sleep(1.0)
        raises = microos.remote("prices.raises", returns=int)
        for _ in range(60):
            await cluster[0].call(raises, 1)
            with pytest.raises(microos.RemoteError):
                await cluster[0].call(raises, -1, version="2")
        await cluster.sleep(2.0)
        for _ in range(60):
            await cluster[0].call(raises, 1)
            with pytest.raises(microos.RejectedError):
                await cluster[4].call(raises, "one")

        assert set(await service_findings(cluster)) == {("error_rate", "prices")}
        assert cluster[0].routes.all() == {"prices": {"2": 0.25}}

    shop.run(scenario)


def test_a_tenants_canary_is_blamed_for_its_own_faults_but_not_for_the_tenants() -> None:
    shop = Shop()

    async def checks_after(cluster: Cluster, count: int) -> set[str]:
        raises = microos.remote("prices.raises", returns=int)
        for _ in range(80):
            await cluster[0].call(raises, 1)
            with suppress(microos.RemoteError), cluster[0].routes.matching({"tenant": "acme"}):
                await cluster[0].call(raises, count)
        return {check for check, _ in await service_findings(cluster)}

    async def scenario(cluster: Cluster) -> None:
        await cluster[0].routes.split("prices", {"2": 0.0})
        await cluster[0].routes.split("prices@tenant=acme", {"2": 0.5})
        shop.is_repaired = True
        assert await checks_after(cluster, -1) == {"error_rate"}
        shop.is_repaired = False
        assert "rolled_back" in await checks_after(cluster, 1)

    shop.run(scenario)


def test_a_selected_instance_is_judged_by_the_status_in_the_exception() -> None:
    async def scenario(cluster: Cluster) -> None:
        for status in [404, 500] * 20:
            with pytest.raises(httpx.HTTPStatusError), cluster[0].router.select("prices") as each:
                httpx.Response(status, request=httpx.Request("GET", each.url)).raise_for_status()
        (counters,) = cluster[0].router.statistics().endpoints
        assert (counters.calls, counters.error) == (40, 20)

    Shop().run(scenario)
