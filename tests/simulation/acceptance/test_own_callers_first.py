"""A provider's own callers come first, and its importers get the capacity that is left."""

import random
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
import trio

import microos
from microos import testing

pytestmark = pytest.mark.sim

PARTS = 10


@dataclass(frozen=True)
class Shape:
    """A load on `work`, whose handlers queue for a connection pool. Rates are per second."""

    own_rate: float = 12
    imported_rate: float = 100
    served_min: float = 6
    """The rate at which the importers must be served, which includes the slow start."""
    connections: int = 2
    duration: Callable[[random.Random], float] = lambda chance: 0.1
    own_timeout: float = 1.0
    imported_timeout: float = 1.0
    imported_factor: float = 1.0
    """How many times as long the importers' calls take."""
    spike_at: float = 0.0
    """The seconds by which the importers start after the provider's own callers."""
    own_endpoint: str = "work.do"
    imported_endpoint: str = "work.do"
    burst: int = 1
    """The number of calls that an importer sends at once."""
    instances: int = 1
    importers: int = 1
    shed_load: bool = True
    seconds: int = 20


SHAPES = {
    "spike": Shape(),
    "without shedding": Shape(shed_load=False),
    "patient importer": Shape(imported_timeout=30),
    "impatient importer": Shape(imported_timeout=0.15, served_min=0),
    "bursts": Shape(burst=200, imported_timeout=10, served_min=3),
    "rare own calls": Shape(own_rate=1, imported_timeout=30, served_min=16),
    "busy provider": Shape(own_rate=15, served_min=3),
    "several instances": Shape(36, 150, served_min=18, instances=3, importers=2),
    "slow handlers": Shape(2, 30, 0.5, 8, lambda chance: 2.0, own_timeout=5, imported_timeout=30),
    "varying handlers": Shape(duration=lambda chance: chance.expovariate(20), served_min=20),
    "cache": Shape(60, 300, 60, duration=lambda chance: 0.1 if chance.random() < 0.1 else 0.001),
    "another endpoint": Shape(imported_endpoint="work.report", imported_timeout=30),
    "many endpoints": Shape(own_endpoint="work.part*", imported_endpoint="work.part*"),
    "heavier calls": Shape(
        served_min=0.8, imported_factor=5, imported_timeout=5, spike_at=3, seconds=60
    ),
    "through a handler": Shape(imported_endpoint="front.do", imported_timeout=30),
    "rate limit": Shape(5, 100, 20, own_endpoint="work.limited", imported_endpoint="work.limited"),
    "rate limit by key": Shape(
        5, 100, 20, own_endpoint="front.limit", imported_endpoint="front.limit"
    ),
    # With a connection for each call, nothing queues. Calls are only lost until that is known.
    "room for all": Shape(5, 50, 35, 1000, lambda chance: 0.5),
    "room for bursts": Shape(5, 50, 38, 1000, burst=50),
    "room despite noise": Shape(10, 50, 35, 1000, lambda chance: chance.uniform(0.1, 0.6)),
    "room despite slow calls": Shape(
        1,
        5,
        3.3,
        1000,
        lambda chance: chance.uniform(0.2, 3),
        own_timeout=5,
        imported_timeout=5,
        seconds=120,
    ),
    "room despite outliers": Shape(
        1, 10, 7, 1000, lambda chance: 2 if chance.random() < 0.05 else 0.05, 5, 5
    ),
    "only caller": Shape(0, 50, 50, 1000, lambda chance: 0.8, burst=200),
    "only caller, too busy": Shape(0, 100, served_min=17),
}


def services(shape: Shape, chance: random.Random) -> tuple[microos.Service, microos.Service]:
    work, front = microos.Service("work", shed_load=shape.shed_load), microos.Service("front")
    pools: dict[str, trio.Semaphore] = defaultdict(lambda: trio.Semaphore(shape.connections))

    @work.rpc
    async def do() -> None:
        is_imported = microos.current_call().caller.startswith("peering")
        async with pools[microos.current_node().name]:
            await trio.sleep(shape.duration(chance) * (shape.imported_factor if is_imported else 1))

    for name in ("report", *[f"part{number}" for number in range(PARTS)]):

        async def alias() -> None:
            await do()

        alias.__name__ = name
        work.rpc(alias)

    @work.rpc(rate=30, burst=10)
    async def limited() -> None: ...

    @work.rpc(rate=30, burst=10, rate_key="@service")
    async def limited_by_key() -> None: ...

    @front.rpc
    async def limit() -> None:
        await microos.current_node().call(limited_by_key)

    async def relay() -> None:
        await microos.current_node().call(do)

    relay.__name__ = "do"
    front.rpc(relay)
    return work, front


@pytest.mark.guarantee("peering", "Own callers first")
@pytest.mark.slow
@pytest.mark.parametrize("name", SHAPES)
def test_importers_get_only_the_spare_capacity(name: str, seed: int) -> None:
    shape = SHAPES[name]
    chance = random.Random(seed)
    importers = ["eu", "asia"][: shape.importers]
    layouts: Any = dict.fromkeys(importers, (1,))
    layouts["us"] = (shape.instances, *services(shape, chance))
    outcomes: dict[str, Counter[bool]] = defaultdict(Counter)

    @testing.clusters(layouts, seed=seed, backend="trio")
    async def scenario(world: testing.Clusters) -> None:
        for importer in importers:
            world.set_round_trip(importer, "us", 0.04)
            await world.peer(importer, "us", services=["work", "front"])

        async def call(cluster: str, endpoint: str, timeout: float) -> None:
            node = chance.choice(world[cluster].nodes)
            if endpoint.endswith("*"):
                endpoint = endpoint.replace("*", str(chance.randrange(PARTS)))
            try:
                await node.call(microos.remote(endpoint, returns=None), timeout=timeout)
                outcomes[cluster][True] += 1
            except microos.MicroosError:
                outcomes[cluster][False] += 1

        async def load(rate: float, burst: int, *arguments: Any) -> None:
            for _ in range(int(shape.seconds * rate / burst)):
                for _ in range(burst):
                    nursery.start_soon(call, *arguments)
                await trio.sleep(chance.expovariate(rate) if burst == 1 else burst / rate)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(load, shape.own_rate, 1, "us", shape.own_endpoint, shape.own_timeout)
            await trio.sleep(shape.spike_at)
            for importer in importers:
                arguments = importer, shape.imported_endpoint, shape.imported_timeout
                nursery.start_soon(load, shape.imported_rate, shape.burst, *arguments)

    scenario()

    assert outcomes["us"][False] <= 0.02 * outcomes["us"].total()
    served = [outcomes[importer][True] for importer in importers]
    assert sum(served) >= shape.served_min * shape.seconds
    assert min(served) >= sum(served) / 4


@pytest.mark.guarantee("peering", "Own callers first")
def test_an_importer_cannot_open_circuits_behind_an_exported_handler(seed: int) -> None:
    front, work = microos.Service("front"), microos.Service("work")

    @work.rpc
    async def do(seconds: float) -> None:
        await trio.sleep(seconds)

    @front.rpc
    async def relay(seconds: float) -> None:
        await microos.current_node().call(do, seconds, timeout=1.0)

    @testing.clusters({"eu": (1,), "us": (1, front, work)}, seed=seed, backend="trio")
    async def scenario(world: testing.Clusters) -> None:
        await world.peer("eu", "us", services=["front"])

        async def time_out() -> None:
            with pytest.raises(microos.MicroosError):
                await world["eu"][0].call(relay, 60.0)

        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(time_out)
        await world["us"][0].call(relay, 0.0)

    scenario()


@pytest.mark.slow
def test_one_own_call_that_hangs_does_not_shut_importers_out(seed: int) -> None:
    work = microos.Service("work")

    @work.rpc
    async def do(seconds: float) -> None:
        await trio.sleep(seconds)

    @testing.clusters({"eu": (1,), "us": (1, work)}, seed=seed, backend="trio")
    async def scenario(world: testing.Clusters) -> None:
        await world.peer("eu", "us", services=["work"])
        eu, us = world["eu"][0], world["us"][0]

        async def hang() -> None:
            with pytest.raises(microos.UncertainError):
                await us.call(do, 100.0, timeout=30.0)

        async with trio.open_nursery() as nursery:
            for second in range(40):
                await us.call(do, 0.01)
                await eu.call(do, 0.01)
                if second == 5:
                    nursery.start_soon(hang)
                await trio.sleep(1)

    scenario()
