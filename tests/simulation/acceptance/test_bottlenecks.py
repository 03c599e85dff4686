"""An overload is reported once, by its bottleneck, and only while it lasts."""

from contextlib import suppress

import pytest
import trio

import microos
from microos import Service
from microos.errors import MicroosError
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


@pytest.mark.parametrize("stock_machine", [1, 2], ids=["one process", "two processes"])
def test_one_finding_names_the_end_of_an_overloaded_chain(stock_machine: int) -> None:
    orders = Service("orders")
    stock = Service("stock")
    connection = trio.CapacityLimiter(1)

    @stock.rpc
    async def take() -> None:
        async with connection:
            await trio.sleep(0.2)

    @orders.rpc
    async def place() -> None:
        await microos.current_node().call(take)

    def services(machine: int) -> list[Service]:
        return [each for each, host in ((orders, 1), (stock, stock_machine)) if host == machine]

    async def scenario(cluster: Cluster) -> None:
        async def order() -> None:
            with suppress(MicroosError):
                await cluster[0].call(place, timeout=3.0)

        async def findings_after(rate: int, seconds: int) -> list[tuple[str, str]]:
            async with trio.open_nursery() as nursery:
                for _ in range(rate * seconds):
                    nursery.start_soon(order)
                    await cluster.sleep(1 / rate)
            found = await cluster[0].monitor.findings()
            return [(each.check, each.subject) for each in found if each.kind == "service"]

        await cluster.ready()
        assert await findings_after(2, seconds=5) == []
        assert await findings_after(15, seconds=10) == [("overloaded", "stock")]

        counts = [
            (await cluster[0].metrics.cluster(f"microos_{kind}_duration_seconds", outcome="shed"))
            for kind in ("handler", "attempt")
        ]
        assert counts[0].value == counts[1].value > 0

        await cluster.sleep(20)
        assert await findings_after(1, seconds=2) == []

    run_cluster(scenario, 3, services=services)
