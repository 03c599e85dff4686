"""Neither routing nor findings hold an instance responsible for what others did."""

from collections.abc import AsyncIterator
from contextlib import suppress

import httpx
import pytest
import trio

import microos
from microos import Service
from microos.errors import MicroosError
from microos.http import HttpxTransport
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim

CHAIN = ("site", "orders", "stock")
SITE, ORDERS, STOCK = (microos.remote(f"{name}.work", returns=int) for name in CHAIN)


def chain(machine: int) -> list[Service]:
    service = Service(CHAIN[machine], labels={"url": f"http://n{machine}"})

    @service.rpc
    async def work() -> int:
        if machine < 2:
            return int(await microos.current_node().call((ORDERS, STOCK)[machine]))
        await trio.sleep(0.3)
        return 1

    return [service]


@pytest.mark.repetitive
@pytest.mark.parametrize("is_warm", [True, False])
def test_a_deadline_that_no_instance_could_meet_opens_no_circuit(is_warm: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(2.0)
        if is_warm:
            await cluster[0].call(SITE)

        for timeout in (0.0005, 0.005, 0.02, 0.2):
            for _ in range(6):
                with pytest.raises(MicroosError):
                    await cluster[0].with_options(timeout=timeout).call(SITE)
            # Without any latency to go by, a caller's own 0.2 s count as a fair chance.
            for machine in range(0 if is_warm else 1, 3):
                for instance in cluster[machine].router.statistics().instances:
                    assert set(instance.breakers.values()) <= {"closed"}

        assert await cluster[0].call(ORDERS) == 1

    run_cluster(scenario, 3, services=chain)


@pytest.mark.slow
@pytest.mark.parametrize("hanging", [{2}, {1, 2}], ids=["the canary", "every version"])
def test_a_short_inherited_deadline_counts_only_if_peers_meet_it(hanging: set[int]) -> None:
    def services(machine: int) -> list[Service]:
        service = Service("stock" if machine else "site", version=str(machine))

        @service.rpc
        async def work(is_hard: bool) -> int:
            if machine == 0:
                return int(await microos.current_node().call(STOCK, is_hard))
            await trio.sleep(60.0 if is_hard and machine in hanging else 0.05)
            return machine

        return [service]

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].routes.split("stock", {"2": 0.4})
        await cluster.sleep(2.0)
        for is_hard in [False, True, True] * 40:
            with suppress(MicroosError):
                await cluster[0].call(SITE, is_hard, timeout=0.25)
        await cluster.sleep(2.0)
        assert cluster[0].routes.all() == {"stock": {"2": 0.0 if hanging == {2} else 0.4}}

    run_cluster(scenario, 3, services=services)


@pytest.mark.slow
def test_a_stalled_upload_casts_no_suspicion_and_a_dependency_opens_no_circuit() -> None:
    async def stalled() -> AsyncIterator[bytes]:
        await trio.sleep(5.0)
        yield b""

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(2.0)
        router = cluster[0].router
        passed_on = {"Microos-Outcome": "failed"}
        inner = httpx.MockTransport(lambda _: httpx.Response(503, headers=passed_on))
        client = httpx.AsyncClient(transport=HttpxTransport(cluster[0], inner))

        async with client, trio.open_nursery() as nursery:
            nursery.start_soon(lambda: client.post("http://stock/", content=stalled()))
            await cluster.sleep(3.0)
            assert not router.explain("stock.*")[0].reasons
            for _ in range(10):
                assert (await client.post("http://stock/")).status_code == 503

    run_cluster(scenario, 3, services=chain)


@pytest.mark.slow
def test_findings_name_the_service_that_is_down_and_not_its_callers() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(15.0)
        cluster.crash(2)
        for _ in range(60):
            with suppress(MicroosError):
                await cluster[0].call(SITE)
            await cluster.sleep(0.5)

        [found] = [each for each in await cluster[0].monitor.findings() if each.kind == "service"]
        assert (found.check, found.subject) == ("service_down", "stock")
        assert "orders" in found.problem
        assert "site" in found.problem

    run_cluster(scenario, 3, services=chain)
