"""An instance that stops gracefully leaves no call uncertain, however quickly it exits."""

from contextlib import suppress
from functools import partial

import pytest
import trio

from microos import Service, UnavailableError, UncertainError
from tests.support.scenarios.joining import is_ready
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim

INSTANCE = 3
CALLER = 4


@pytest.mark.slow
@pytest.mark.seeds(3)
def test_no_call_crosses_the_departure_of_an_idle_instance() -> None:
    shop = Service("shop")
    uncertain_delays = set()

    @shop.rpc
    async def price() -> None: ...

    async def start_client(cluster: Cluster, number: int) -> None:
        cluster.start(number, client=True)
        await cluster.wait_until(partial(is_ready, cluster, number), 10.0)
        await cluster.sleep(0.3)

    async def call(cluster: Cluster, delay: int) -> None:
        try:
            with suppress(UnavailableError):
                await cluster[CALLER].call(price, timeout=0.2)
        except UncertainError:
            uncertain_delays.add(delay)

    async def scenario(cluster: Cluster) -> None:
        await start_client(cluster, CALLER)
        # TCP may deliver the end of the handshake and the first call separately.
        cluster.rules.chunk = lambda sender, receiver, size: min(size, 32)  # type: ignore[method-assign]

        # The first call opens the link, so the delay decides which stage of the shutdown that hits.
        for delay in range(6):
            await start_client(cluster, INSTANCE)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cluster.stop, INSTANCE)
                await cluster.sleep(delay / 1000)
                for _ in range(30):
                    nursery.start_soon(call, cluster, delay)
                    await cluster.sleep(0.001)

    run_cluster(scenario, 5, first=3, services=lambda number: [shop] * (number == INSTANCE))

    assert not uncertain_delays


@pytest.mark.slow
@pytest.mark.seeds(3)
def test_no_call_crosses_the_departure_of_an_instance_with_many_callers() -> None:
    """Each caller already has a link, and may send a call just before it hears of the departure."""
    shop = Service("shop")
    callers = range(CALLER, CALLER + 10)

    @shop.rpc
    async def price() -> None: ...

    async def call(cluster: Cluster, number: int) -> None:
        with suppress(UnavailableError):
            await cluster[number].call(price, timeout=0.2)

    async def scenario(cluster: Cluster) -> None:
        for number in (INSTANCE, *callers):
            cluster.start(number, client=True)
        for number in (INSTANCE, *callers):
            await cluster.wait_until(partial(is_ready, cluster, number), 10.0)
        await cluster.sleep(2.0)
        for number in callers:
            await cluster[number].call(price)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.stop, INSTANCE)
            for _ in range(30):
                for number in callers:
                    nursery.start_soon(call, cluster, number)
                await cluster.sleep(0.001)

    def services(number: int) -> list[Service]:
        # A client without a service would be a leaf, which hears of every departure directly.
        return [shop] if number == INSTANCE else [Service("storefront")]

    run_cluster(scenario, callers.stop, first=3, services=services)
