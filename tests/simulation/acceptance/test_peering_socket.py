"""Calls to another cluster share one connection, which is open when they need it."""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

import microos
from microos import testing
from microos.testing import Clusters

pytestmark = pytest.mark.sim

rate = microos.Service("rate")


@rate.rpc(timeout=20.0)
async def book(seconds: float = 0.0) -> str:
    await trio.sleep(seconds)
    return microos.current_node().name


@asynccontextmanager
async def traffic(node: microos.Node) -> AsyncIterator[Counter[str]]:
    """Keep a dozen calls in flight, which aren't idempotent, and count their outcomes."""
    outcomes: Counter[str] = Counter()
    is_over = False

    async def call() -> None:
        try:
            await node.call(book, 0.5)
            outcomes["served"] += 1
        except microos.MicroosError as error:
            outcomes[repr(error)] += 1

    async def keep_calling() -> None:
        while not is_over:
            nursery.start_soon(call)
            await trio.sleep(0.05)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(keep_calling)
        await trio.sleep(1)
        yield outcomes
        await trio.sleep(2)
        is_over = True


@pytest.mark.slow
@pytest.mark.guarantee("peering", "One round trip")
def test_a_burst_takes_one_round_trip_however_long_the_peering_was_idle(seed: int) -> None:
    @testing.clusters({"eu": (3,), "us": (1, rate)}, seed=seed, backend="trio")
    async def scenario(world: Clusters) -> None:
        eu = world["eu"]
        world.set_round_trip("eu", "us", 0.15)
        await world.peer("eu", "us", services=["rate"])
        for idle in (1.0, 3.0, 100.0):
            await trio.sleep(idle)
            started = eu.now
            async with trio.open_nursery() as nursery:
                for _ in range(32):
                    nursery.start_soon(eu[0].call, book)
            assert eu.now - started < 1.25 * 0.15

    scenario()


@pytest.mark.guarantee("peering", "Deployments")
def test_a_rolling_deployment_of_the_provider_fails_no_call(seed: int) -> None:
    @testing.clusters({"eu": (1,), "us": (3, rate)}, seed=seed, backend="trio")
    async def scenario(world: Clusters) -> None:
        us = world["us"]
        world.set_round_trip("eu", "us", 0.15)
        await world.peer("eu", "us", services=["rate"])
        async with traffic(world["eu"][0]) as outcomes:
            for number in range(3):
                await us.stop(number)
                await us.open(number)
                await us.ready()
        assert list(outcomes) == ["served"]

    scenario()


@pytest.mark.slow
def test_restarting_a_forwarder_or_changing_the_peering_fails_no_call(seed: int) -> None:
    @testing.clusters({"eu": (3,), "us": (1, rate)}, seed=seed, backend="trio")
    async def scenario(world: Clusters) -> None:
        eu = world["eu"]
        world.set_round_trip("eu", "us", 0.15)
        await world.peer("eu", "us", services=["rate"])
        await trio.sleep(2)
        async with traffic(eu[0]) as outcomes:
            await eu.stop(1)
        assert list(outcomes) == ["served"]

        async with trio.open_nursery() as nursery:
            nursery.start_soon(eu[0].call, book, 10.0)
            await trio.sleep(1)
            await world.peer("eu", "us", services=["rate"], topics=["order.*"])

    scenario()


def test_the_export_is_checked_for_each_call_on_an_open_socket(seed: int) -> None:
    @testing.clusters({"eu": (1,), "us": (1, rate)}, seed=seed, backend="trio")
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        await world.peer("eu", "us", services=["rate"])
        await eu[0].call(book)

        await us.ask(0, "peering.export", name="eu", services=["other"])
        with pytest.raises(microos.UnavailableError, match="not exported"):
            await eu[0].call(book)

    scenario()


@pytest.mark.slow
def test_a_call_outlasts_a_short_outage_but_not_a_long_one(seed: int) -> None:
    @testing.clusters({"eu": (1,), "us": (1, rate)}, seed=seed, backend="trio")
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        await world.peer("eu", "us", services=["rate"])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(eu[0].call, book, 10.0)
            await trio.sleep(0.5)
            world.cut_off("us")
            await trio.sleep(6)
            world.heal()

        await trio.sleep(5)
        us.pause(0, 100.0)  # Its kernel still acknowledges what we send.
        with trio.fail_after(40), pytest.raises(microos.UncertainError, match="silent"):
            await eu[0].call(book, timeout=90.0)

    scenario()
