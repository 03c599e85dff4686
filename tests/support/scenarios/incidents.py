"""A shop under load, in which tests cause incidents."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

import trio

from microos.errors import MicroosError
from microos.monitor import Finding
from microos.service import Service
from tests.support.log_events import forget_recent_lines
from tests.support.scenarios.reachability import SETTINGS, start_client, start_members
from tests.support.simulator.scenario import Cluster, run_cluster

ONE, OTHER, CALLER = 3, 4, 5


@dataclass
class Shop:
    """Three members, two instances of a service, and a caller, with switches for the faults."""

    cluster: Cluster = field(init=False)
    delays: dict[int, float] = field(default_factory=dict)
    handler_time: float = 0.0

    def services(self, number: int) -> list[Service]:
        shop = Service("shop")

        @shop.rpc
        async def price() -> int:
            await self.cluster.sleep(self.delays.get(number, 0.0))
            return 7

        @shop.rpc
        async def refund() -> int:
            raise KeyError("currency")

        @shop.on("placed", group="shop", durable=True)
        async def ship(order: int) -> None:
            started = self.cluster.now
            while self.cluster.now < started + self.handler_time:
                await self.cluster.sleep(min(self.handler_time, 1.0))

        return [shop] * (number in (ONE, OTHER))

    def run(self, scenario: Callable[[Cluster], Awaitable[None]]) -> None:
        async def prepared(cluster: Cluster) -> None:
            self.cluster = cluster
            await start_members(cluster)
            for number in (ONE, OTHER, CALLER):
                await start_client(cluster, number)
            await cluster.sleep(2.0)
            await scenario(cluster)

        forget_recent_lines()
        run_cluster(prepared, 7, settings=SETTINGS, services=self.services, first=0, within=600.0)

    @asynccontextmanager
    async def calling(self, endpoint: object, interval: float) -> AsyncIterator[None]:
        async def call() -> None:
            with suppress(MicroosError):
                await self.cluster[CALLER].call(endpoint, timeout=1.0)  # type: ignore[call-overload]

        async def keep_calling() -> None:
            while True:
                nursery.start_soon(call)
                await self.cluster.sleep(interval)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_calling)
            yield
            nursery.cancel_scope.cancel()

    async def expect(self, *checks: str, within: float = 30.0) -> list[Finding]:
        """Poll one node until it reports just these checks, and compare another node's `doctor`."""
        cluster, deadline = self.cluster, self.cluster.now + within
        while True:
            found = await cluster[0].monitor.findings()
            if [each.check for each in found] == [*checks]:
                break
            assert cluster.now < deadline, found
            await cluster.sleep(2.0)
        assert [each.check for each in await cluster[1].monitor.findings(test_network=True)] == [
            *checks
        ]
        return found

    async def expect_silence(self, seconds: float) -> None:
        for _ in range(int(seconds / 1.25)):
            found = await self.cluster[0].monitor.findings()
            assert not found, [each.problem for each in found]
            await self.cluster.sleep(1.25)

    @property
    def time(self) -> float:
        return self.cluster.wall_clock(0)
