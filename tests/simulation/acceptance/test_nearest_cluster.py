"""With failover, calls leave a broken cluster for the nearest one that works, and return."""

from collections import Counter
from collections.abc import Awaitable, Callable

import pytest
import trio

import microos
from microos import testing
from microos.testing import Clusters

pytestmark = [pytest.mark.sim, pytest.mark.slow]


class Rate:
    """A service that runs in `eu`, and in `us` and `asia`, which are 80 and 250 ms away."""

    def __init__(self, *, idempotent: bool = False) -> None:
        self.service = microos.Service("rate")
        self.broken: set[str] = set()
        self.started: Counter[str] = Counter()

        @self.service.rpc(idempotent=idempotent)
        async def quote(seconds: float) -> None:
            cluster = microos.current_node().cluster
            self.started[cluster] += 1
            if cluster in self.broken:
                raise ValueError(cluster)
            await trio.sleep(seconds)

        self.quote = quote

    def run(self, scenario: Callable[[Clusters], Awaitable[None]], seed: int, at_home: int) -> None:
        async def peered(world: Clusters) -> None:
            for provider, round_trip in (("asia", 0.25), ("us", 0.08)):
                world.set_round_trip("eu", provider, round_trip)
                await world.peer("eu", provider, failover=["rate"])
            await scenario(world)

        layouts = {
            "eu": (at_home, self.service),
            "us": (1, self.service),
            "asia": (1, self.service),
        }
        testing.clusters(layouts, seed=seed, backend="trio")(peered)()

    async def offer(self, world: Clusters, seconds: int) -> int:
        """Make 20 calls per second, and return how many have failed."""
        self.started.clear()
        errors = []

        async def call() -> None:
            try:
                await world["eu"][0].call(self.quote, 0.002)
            except microos.MicroosError as error:
                errors.append(error)

        async with trio.open_nursery() as nursery:
            for _ in range(20 * seconds):
                nursery.start_soon(call)
                await trio.sleep(0.05)
        return len(errors)


def test_a_broken_service_fails_under_two_percent_of_a_minutes_calls(seed: int) -> None:
    rate = Rate()

    async def scenario(world: Clusters) -> None:
        await rate.offer(world, 2)
        assert rate.started == {"eu": 40}

        rate.broken = {"eu"}
        assert await rate.offer(world, 60) < 24
        assert rate.started.keys() == {"eu", "us"}

        rate.broken = {"eu", "us"}
        assert await rate.offer(world, 5) < 15

        rate.broken = set()
        await rate.offer(world, 30)
        await rate.offer(world, 2)
        assert rate.started == {"eu": 40}

    rate.run(scenario, seed, at_home=3)


def test_a_slow_call_is_not_hedged_in_another_cluster(seed: int) -> None:
    rate = Rate(idempotent=True)

    async def scenario(world: Clusters) -> None:
        await rate.offer(world, 1)

        await world["eu"][0].call(rate.quote, 3.0)
        await world["eu"][0].call(rate.quote, 0.0, cluster="asia")

        assert rate.started == {"eu": 21, "asia": 1}

    rate.run(scenario, seed, at_home=1)
