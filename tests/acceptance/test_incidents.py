"""The health evaluator finds each incident in time, dates it, and clears it when it ends."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial

import pytest
import trio
from msgspec.structs import replace

import microos
from microos.errors import MicroosError
from microos.monitor import Finding
from microos.service import Service
from microos.settings import Settings
from tests.acceptance.test_admission import SETTINGS, is_ready, rejection_reason
from tests.acceptance.test_reachability import SHARED_SECRET, start_members
from tests.acceptance.test_untrusted_clients import join_client
from tests.log_events import forget_recent_lines
from tests.sim.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]

ONE, OTHER, CALLER = 3, 4, 5
STRANGER = 6
PRICE, REFUND = (microos.remote(f"shop.{name}", returns=int) for name in ("price", "refund"))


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

    def run(
        self, scenario: Callable[[Cluster], Awaitable[None]], settings: Settings = SHARED_SECRET
    ) -> None:
        async def prepared(cluster: Cluster) -> None:
            self.cluster = cluster
            for number in range(6):
                cluster.shift_wall_clock(number, -number)  # Their clocks start a second apart.
            await start_members(cluster)
            ring = replace(settings.ring, participate=False)
            for number in (ONE, OTHER, CALLER):
                if settings.secret is None:
                    await join_client(cluster, number, "web" if number == CALLER else "shop")
                else:
                    cluster.start(number, client=True, ring=ring)
                    await cluster.wait_until(partial(is_ready, cluster, number), 10.0)
            await cluster.sleep(2.0)
            await scenario(cluster)

        forget_recent_lines()
        run_cluster(prepared, 7, settings=settings, services=self.services, first=0, within=600.0)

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


@pytest.mark.sampled(
    "settings", [pytest.param(SETTINGS, id="tokens"), pytest.param(SHARED_SECRET, id="secret")], 2
)
def test_failing_and_slow_calls_are_found_and_cleared(settings: Settings) -> None:
    shop = Shop()

    async def scenario(cluster: Cluster) -> None:
        async with shop.calling(PRICE, 0.2):
            await shop.expect_silence(5.0)

            began = shop.time
            async with shop.calling(REFUND, 25.0):
                [found] = await shop.expect("error_rate")
                assert "shop.refund" in found.problem
                assert began - 10 < found.since <= began
                await cluster.sleep(24.0)
                [later] = await shop.expect("error_rate", within=0.0)
                assert later.since == found.since
            await shop.expect(within=62.0)

            shop.delays[ONE], began = 0.3, shop.time
            [found] = await shop.expect("slow_instance")
            assert found.problem.startswith(f"shop is slow on {cluster[ONE].name}")
            assert abs(found.since - began) <= 10
            shop.delays.clear()
            await shop.expect()

            shop.delays = {ONE: 60.0, OTHER: 60.0}
            errors, circuit = await shop.expect("error_rate", "open_circuit")
            assert cluster[CALLER].name in circuit.problem
            assert errors.subject == circuit.subject == "shop"
            shop.delays.clear()
            await shop.expect(within=62.0)

    shop.run(scenario, settings)


def test_a_stuck_consumer_is_reported_but_one_that_is_catching_up_is_not() -> None:
    shop = Shop(handler_time=1000.0)

    async def scenario(cluster: Cluster) -> None:
        began = shop.time
        for order in range(120):
            await cluster[0].events.topic("placed", int).publish(order, key="same")
        [found] = await shop.expect("consumer_lag")
        assert found.since == pytest.approx(began, abs=1.0)

        shop.handler_time = 0.25
        await shop.expect(within=10.0)
        [group] = await cluster[0].events.groups()
        assert group.lag > 20

    shop.run(scenario)


def test_slow_disks_and_rejected_joins_are_found_and_cleared() -> None:
    shop = Shop()

    async def scenario(cluster: Cluster) -> None:
        async def write() -> None:
            for number in range(6):
                await cluster[0].events.topic("written", int).publish(number)
                await cluster.sleep(1.0)

        cluster.disk(2, sync=0.4)
        await write()
        [found] = await shop.expect("slow_disk")
        assert (found.subject, found.level) == ("n2", "warning")
        cluster.disk(2, sync=0.001)
        await write()
        await shop.expect(within=0.0)

        token = await cluster[0].auth.cluster.create_join_token(client=True)
        assert await rejection_reason(cluster, STRANGER, token) == "client_only"
        [found] = await shop.expect("rejected_join")
        assert cluster.machines[STRANGER].ip in found.problem
        with cluster.as_operator(), pytest.raises(microos.UnauthorizedError):
            await cluster[CALLER].monitor.findings()  # An untrusted client needs the scope.
        await shop.expect(within=62.0)

    shop.run(scenario, SETTINGS)


@pytest.mark.guarantee("monitoring", "The same findings everywhere")
@pytest.mark.system
def test_deployments_raise_no_alarm_but_crashes_do() -> None:
    shop = Shop()

    async def restart(number: int) -> None:
        shop.cluster.restart(number)
        await shop.cluster.wait_until(lambda: is_ready(shop.cluster, number), 10.0)
        await shop.cluster[number].wait_ready()

    async def scenario(cluster: Cluster) -> None:
        async with shop.calling(PRICE, 0.5), trio.open_nursery() as nursery:
            nursery.start_soon(shop.expect_silence, 100.0)
            for number in (ONE,) * 5 + (OTHER, 1, 2):
                await cluster.stop(number)
                await restart(number)
                await cluster.sleep(1.0)
            await cluster.sleep(5.0)
            nursery.cancel_scope.cancel()

        for _ in range(4):
            cluster.crash(ONE)
            await cluster.sleep(3.0)
            await restart(ONE)
            await cluster.sleep(1.0)
        assert "crash_loop" in [each.check for each in await cluster[0].monitor.findings()]
        await shop.expect(within=62.0)

    shop.run(scenario)


def test_a_node_that_has_just_started_reports_nothing_critical() -> None:
    async def scenario(cluster: Cluster) -> None:
        while cluster.machines[0].node is None:
            await cluster.sleep(0.001)
        found = await cluster[0].monitor.findings(test_network=True)
        assert [each.check for each in found if each.level == "critical"] == []

    run_cluster(scenario, 1)
