"""Findings, service health and metrics tell the truth about peerings and imported services."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest
import trio

import microos
from microos import testing
from microos.monitor import Finding
from microos.testing import Clusters

pytestmark = [pytest.mark.sim, pytest.mark.slow]

rate = microos.Service("rate", version="1")
shop = microos.Service("shop")


@rate.rpc(idempotent=True)
async def quote() -> str:
    return microos.current_node().cluster


@shop.rpc
async def price() -> str:
    return await microos.current_node().call(quote, timeout=1.0)


def simulate(seed: int, layouts: Any) -> Callable[[Callable[[Clusters], Awaitable[None]]], None]:
    """Return a decorator that runs a scenario at once."""
    decorate = testing.clusters(layouts, seed=seed, backend="trio")
    return lambda scenario: decorate(scenario)()


async def problems(world: Clusters) -> dict[tuple[str, str, str], Finding]:
    findings = await world["eu"][0].monitor.findings(test_network=True)
    findings = [each for each in findings if each.level != "info"]
    return {(each.check, each.subject, each.level): each for each in findings}


def health(world: Clusters) -> dict[str, str]:
    return {each.service: each.health for each in world["eu"][0].monitor.services()}


async def gauges(world: Clusters) -> dict[str, object]:
    families = await world["eu"][0]._kernel.telemetry.cluster_collectors["peerings"](1.0)
    return {family.name: sample.value for family in families for sample in family.samples}


def test_a_peering_that_is_down_leaves_our_own_service_healthy(seed: int) -> None:
    @simulate(seed, {"eu": (3, rate), "us": (1, rate)})
    async def scenario(world: Clusters) -> None:
        world.set_round_trip("eu", "us", 0.1)
        await world.peer("eu", "us", services=["rate"], topics=["order.*"])
        await world["eu"][0].routes.split("rate", {"1": 1.0})
        await trio.sleep(15)
        assert await problems(world) == {}
        assert await gauges(world) == {
            "microos_peering_up": 1,
            "microos_peering_latency_seconds": pytest.approx(0.1, abs=0.02),
            "microos_peering_lag_seconds": 0,
        }

        world.cut_off("us")
        await trio.sleep(90)
        assert [*await problems(world)] == [("peering", "us", "warning")]
        assert health(world) == {"rate": "passing"}
        assert await gauges(world) == {
            "microos_peering_up": 0,
            "microos_peering_lag_seconds": pytest.approx(90, abs=15),
        }

        world.heal()
        await trio.sleep(40)
        assert await problems(world) == {}


def test_failover_does_not_hide_that_our_own_service_is_down(seed: int) -> None:
    @simulate(seed, {"eu": (1,), "us": (1, rate)})
    async def scenario(world: Clusters) -> None:
        eu = world["eu"][0]
        eu.discovery.announce("rate", port=8000)
        await world.peer("eu", "us", failover=["rate"])
        await trio.sleep(1)
        eu.discovery.withdraw("rate")
        await trio.sleep(15)

        assert health(world) == {"rate": "critical"}
        ((key, finding),) = (await problems(world)).items()
        assert key == ("service_down", "rate", "critical")
        assert finding.problem.endswith("its calls can fail over to cluster us")
        assert await eu.call(quote) == "us"
        await trio.sleep(5)
        assert (await problems(world)).keys() == {key, ("peering", "us", "warning")}

        await eu.monitor.forget_service("rate")
        await trio.sleep(30)
        assert health(world) == {"rate": "passing"}
        assert await problems(world) == {}


def test_an_imported_service_has_its_own_health_and_goes_with_its_peering(seed: int) -> None:
    @simulate(seed, {"eu": (1,), "us": (1, rate), "ap": (1, rate)})
    async def scenario(world: Clusters) -> None:
        await world.peer("eu", "us", services=["rate"])
        await world.peer("eu", "ap", services=["rate"])
        world.cut_off("ap")
        await trio.sleep(15)
        assert health(world) == {"rate": "passing"}
        assert (await world["eu"][0].monitor.checks(service="rate")).checks == []
        assert [*await problems(world)] == [("peering", "ap", "warning")]

        world["us"][0].discovery.withdraw("rate")
        await world["eu"].ask(0, "peering.remove", name="ap")
        await trio.sleep(5)
        assert health(world) == {"rate": "critical"}
        found = await problems(world)
        assert [*found] == [("peering", "us", "critical")]
        assert "no healthy instance of rate" in found["peering", "us", "critical"].problem

        await world["eu"].ask(0, "peering.remove", name="us")
        await trio.sleep(15)
        assert health(world) == {}
        assert await problems(world) == {}


def test_a_peering_that_is_down_replaces_the_error_rates_that_it_causes(seed: int) -> None:
    @simulate(seed, {"eu": (1, shop), "us": (1, rate)})
    async def scenario(world: Clusters) -> None:
        async def keep_calling() -> None:
            while True:
                with suppress(microos.MicroosError):
                    await world["eu"][0].call(price)
                await trio.sleep(0.2)

        await world.peer("eu", "us", services=["rate"])
        world["eu"].start_soon(keep_calling)
        world.cut_off("us")
        await trio.sleep(40)
        ((key, finding),) = (await problems(world)).items()
        assert key == ("peering", "us", "critical")
        assert finding.problem.startswith("peering us is down: ")
        assert finding.problem.endswith("this caused errors in shop")

        world.heal()
        await trio.sleep(4)
        assert await problems(world) == {}


def test_all_problems_with_events_share_one_finding(seed: int) -> None:
    @simulate(seed, {"eu": (1,), "us": (1,)})
    async def scenario(world: Clusters) -> None:
        await world.peer("eu", "us", topics=["order.placed"])
        events = world["us"][0].events
        await events.retention(seconds=10)
        await events.topic("order.placed", int).publish(0)
        await trio.sleep(1)

        await world["us"].ask(0, "peering.export", name="eu", topics=["other"])
        for number in range(1, 25):
            await events.topic("order.placed", int).publish(number)
            await trio.sleep(2)
        (finding,) = (await problems(world)).values()
        assert finding.problem.startswith("peering us is degraded: ")
        assert "it is lagging" in finding.problem

        await world["us"].ask(0, "peering.export", name="eu", topics=["order.placed"])
        await trio.sleep(10)
        (finding,) = (await problems(world)).values()
        assert finding.problem.startswith("peering us may have lost events")

        world["eu"].shift_wall_clock(0, 24 * 3600)
        assert ("peering", "us", "warning") not in await problems(world)


def test_a_peering_has_time_to_connect_after_a_restart(seed: int) -> None:
    @simulate(seed, {"eu": (1,), "us": (1, rate)})
    async def scenario(world: Clusters) -> None:
        await world.peer("eu", "us", services=["rate"])
        world.cut_off("us")
        await world["eu"].stop(0)
        await world["eu"].open(0)
        await world["eu"].ready()
        assert await problems(world) == {}

        await trio.sleep(10)
        assert [*await problems(world)] == [("peering", "us", "critical")]
