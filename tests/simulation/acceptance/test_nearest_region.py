"""Calls stay in their region while it works, else go to the nearest that does, and return."""

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence

import pytest
import trio

import microos
from microos import MicroosError, Service
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

QUOTE = microos.remote("rate.quote", returns=str)

ROUND_TRIPS = {"eu": 0, "us": 20, "asia": 80, "africa": 250}
"""Milliseconds from `eu`. By name, the order would be the reverse."""


class Regions:
    """A caller in `eu` on machine 0, and an instance on each of the other machines."""

    def __init__(self, at_home: int = 1) -> None:
        self.regions = ["eu", "us", "asia", "africa", *["eu"] * at_home]
        self.broken: set[str] = set()
        self.slow: set[str] = set()
        """The regions whose instances can only serve 10 calls per second."""

    def services(self, machine: int) -> Sequence[Service]:
        region = self.regions[machine]
        service = Service("rate")
        connection = trio.Lock()

        @service.rpc
        async def quote(is_valid: bool) -> str:
            if region in self.broken or not is_valid:
                raise ValueError(region)
            async with connection:
                await trio.sleep(0.1 if region in self.slow else 0.002)
            return region

        return [service] if machine else []

    def run(self, scenario: Callable[[Cluster], Awaitable[None]]) -> None:
        async def prepared(cluster: Cluster) -> None:
            for machine, region in enumerate(self.regions):
                one_way = ROUND_TRIPS[region] * 1_000_000 // 2  # In nanoseconds.
                cluster.rules.distances["n0", f"n{machine}"] = one_way
                cluster.rules.distances[f"n{machine}", "n0"] = one_way
            await cluster.ready(60.0)
            count = len(self.regions) - 1
            await cluster.wait_until(
                lambda: len(cluster[0].discovery.instances("rate")) == count, 60
            )
            await cluster.wait_until(lambda: has_measured_distances(cluster), 120)
            assert await offer(cluster, 2) == {"eu": 40}
            await scenario(cluster)

        zones = [f"{region}/a" for region in self.regions]
        settings = microos.Settings.wan()
        run_cluster(prepared, len(zones), settings=settings, zones=zones, services=self.services)


def has_measured_distances(cluster: Cluster) -> bool:
    ranking = cluster[0].router.explain("rate.quote")
    return sum("ms away" in reason for each in ranking for reason in each.reasons) == 3


async def offer(cluster: Cluster, seconds: int, rate: int = 20, bad: int = 0) -> Counter[str]:
    """Count the regions that serve some calls, of which the first `bad` in ten have bad input."""
    outcomes: Counter[str] = Counter()

    async def call(is_valid: bool) -> None:
        try:
            outcomes[await cluster[0].call(QUOTE, is_valid, timeout=2.0)] += 1
        except MicroosError:
            outcomes["failed"] += 1

    async with trio.open_nursery() as nursery:
        for number in range(seconds * rate):
            nursery.start_soon(call, number % 10 >= bad)
            await cluster.sleep(1 / rate)
    return outcomes


def test_calls_go_to_the_nearest_region_that_is_alive_and_return() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.stop(4)
        assert await offer(cluster, 3) == {"us": 60}
        ranking = cluster[0].router.explain("rate.quote")
        assert [each.zone for each in ranking] == ["us/a", "asia/a", "africa/a"]

        await cluster.stop(1)
        assert await offer(cluster, 3) == {"asia": 60}

        cluster.start(4)
        await offer(cluster, 20)
        assert await offer(cluster, 2) == {"eu": 40}

    Regions().run(scenario)


@pytest.mark.parametrize("at_home", [1, 3])
def test_a_broken_region_fails_under_two_percent_of_a_minutes_calls(at_home: int) -> None:
    regions = Regions(at_home)

    async def scenario(cluster: Cluster) -> None:
        regions.broken = {"eu"}
        outcomes = await offer(cluster, 60)
        assert outcomes.keys() == {"us", "failed"}
        assert outcomes["failed"] < 0.02 * outcomes.total()
        assert cluster[0].router.explain("rate.quote")[0].zone == "us/a"

        regions.broken = {"eu", "us"}
        outcomes = await offer(cluster, 10)
        assert outcomes.keys() == {"asia", "failed"}
        assert outcomes["failed"] < 15

        regions.broken = set()
        await offer(cluster, 30)
        assert await offer(cluster, 2) == {"eu": 40}

    regions.run(scenario)


def test_the_excess_of_a_full_region_goes_to_the_nearest_one_with_room() -> None:
    regions = Regions()

    async def scenario(cluster: Cluster) -> None:
        regions.slow = {"eu"}
        await offer(cluster, 8, rate=40)
        outcomes = await offer(cluster, 10, rate=40)
        assert outcomes.keys() == {"eu", "us"}
        assert outcomes["eu"] > 80

        regions.slow = {"eu", "us"}
        await offer(cluster, 8, rate=40)
        outcomes = await offer(cluster, 10, rate=40)
        assert min(outcomes["eu"], outcomes["us"], outcomes["asia"]) > 70
        assert outcomes["failed"] < 20
        assert "africa" not in outcomes

        regions.slow = set()
        await offer(cluster, 3)
        assert await offer(cluster, 2) == {"eu": 40}

    regions.run(scenario)


def test_bad_input_does_not_move_calls_for_long() -> None:
    async def scenario(cluster: Cluster) -> None:
        assert (await offer(cluster, 5, bad=2)).keys() == {"eu", "failed"}

        await offer(cluster, 10, bad=10)
        await offer(cluster, 5)
        assert await offer(cluster, 2) == {"eu": 40}

        await offer(cluster, 10, bad=6)
        assert (await offer(cluster, 10, bad=6)).keys() == {"eu", "failed"}

    Regions().run(scenario)
