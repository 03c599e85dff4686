"""The calls' socket on links that are thin or lose connections, and without its library."""

import sys
from collections import Counter
from typing import Any

import pytest
import trio

import microos
from microos import testing
from microos._base.limits import KIB, MIB
from microos.testing import Clusters
from microos.testing._sim.memory_network import Bottleneck

pytestmark = pytest.mark.sim

rate = microos.Service("rate")
received: Counter[int] = Counter()


@rate.rpc(timeout=120.0)
async def transfer(data: bytes, size: int) -> bytes:
    received[len(data)] += 1
    return bytes(size)


def limit_bandwidth(world: Clusters, into: str, rate: int) -> None:
    hub = world["eu"]._hub
    hub.bottlenecks[into] = Bottleneck(hub.rules, rate)


@pytest.mark.repetitive
@pytest.mark.parametrize(("sent", "returned"), [(8 * MIB, 0), (0, 8 * MIB)], ids=["up", "down"])
def test_a_large_call_on_a_thin_link_leaves_the_peering_up(
    sent: int, returned: int, seed: int
) -> None:
    @testing.clusters({"eu": (1,), "us": (1, rate)}, seed=seed, backend="trio")
    async def scenario(world: Clusters) -> None:
        eu = world["eu"]
        world.set_round_trip("eu", "us", 0.15)
        await world.peer("eu", "us", services=["rate"])
        limit_bandwidth(world, "us-n0" if sent else "eu-n0", 200 * KIB)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(eu[0].call, transfer, bytes(sent), returned)
            while nursery.child_tasks:
                await eu[0].call(transfer, b"", 0, timeout=7.0)  # It waits for 1 MiB at most.
        assert not eu.logged("peering.failing")

    scenario()


@pytest.mark.slow
@pytest.mark.parametrize("is_acknowledged", [False, True])
@pytest.mark.parametrize("link", [("eu-n0", "us-n0"), ("us-n0", "eu-n0")], ids=["up", "down"])
def test_a_silently_dropped_socket_is_replaced(
    link: tuple[str, str], is_acknowledged: bool, seed: int
) -> None:
    @testing.clusters({"eu": (1,), "us": (1, rate)}, seed=seed, backend="trio")
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        await world.peer("eu", "us", services=["rate"])
        eu._hub.drop_connections(*link, acknowledged=is_acknowledged)
        await trio.sleep(4.5)

        await eu[0].call(transfer, b"", 0, timeout=0.5)
        await trio.sleep(40)
        assert len(us._hub._hosts["us-n0"].streams) == 1

    scenario()


def test_a_call_that_was_not_written_completely_is_unavailable(seed: int) -> None:
    @testing.clusters({"eu": (1,), "us": (1, rate)}, seed=seed, backend="trio")
    async def scenario(world: Clusters) -> None:
        eu = world["eu"]
        await world.peer("eu", "us", services=["rate"])
        limit_bandwidth(world, "us-n0", 200 * KIB)

        async def cut() -> None:
            await trio.sleep(2)
            eu._hub.reject("eu-n0", "us-n0")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(cut)
            with pytest.raises(microos.UnavailableError):
                await eu[0].call(transfer, bytes(5 * MIB), 0)
        assert not received[5 * MIB]

    scenario()


@pytest.mark.slow
def test_large_calls_that_are_cancelled_halfway_leave_room_for_others(seed: int) -> None:
    @testing.clusters({"eu": (1,), "us": (1, rate)}, seed=seed, backend="trio")
    async def scenario(world: Clusters) -> None:
        eu = world["eu"]
        world.set_round_trip("eu", "us", 0.15)
        await world.peer("eu", "us", services=["rate"])

        async def call(sent: int, returned: int, patience: float) -> None:
            with trio.move_on_after(patience):
                assert len(await eu[0].call(transfer, bytes(sent), returned)) == returned

        async with trio.open_nursery() as nursery:
            for number in range(12):
                patience = 0.1 * number if number % 3 else 100.0
                nursery.start_soon(call, 2 * MIB - number, 0, patience)
                nursery.start_soon(call, 0, 2 * MIB - number, patience)
        assert not eu.logged("peering.failing")

    scenario()


def test_a_reset_fails_only_the_calls_in_flight(seed: int) -> None:
    @testing.clusters({"eu": (1,), "us": (1, rate)}, seed=seed, backend="trio")
    async def scenario(world: Clusters) -> None:
        eu = world["eu"]
        world.set_round_trip("eu", "us", 0.15)
        await world.peer("eu", "us", services=["rate"])

        async def lose_call() -> None:
            with pytest.raises(microos.UncertainError):
                await eu[0].call(transfer, b"", 0)

        async with trio.open_nursery() as nursery:
            for _ in range(32):
                nursery.start_soon(lose_call)
            await trio.sleep(0.1)
            eu._hub.reject("eu-n0", "us-n0")
        async with trio.open_nursery() as nursery:
            for _ in range(32):
                nursery.start_soon(eu[0].call, transfer, b"", 0)
            await trio.sleep(0.5)  # A proxy takes this long to restart.
            eu._hub.rejected.clear()

    scenario()


def test_an_importer_without_the_library_names_the_extra_and_copies_events(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    @testing.clusters({"eu": (1,), "us": (1, rate)}, seed=seed, backend="trio")
    async def scenario(world: Clusters) -> None:
        eu, us = world["eu"], world["us"]
        shared: Any = {"services": ["rate"], "topics": ["order.*"]}
        await world.peer("eu", "us", **shared)
        eu.crash(0)
        monkeypatch.setitem(sys.modules, "microos._peering.websocket", None)
        eu.restart(0)
        await eu.ready()
        await us[0].events.topic("order.placed", int).publish(1)
        await trio.sleep(10)

        (status,) = await eu.ask(0, "peering.list")
        assert status["state"] == "down"
        assert "'eu-n0' requires the `http` extra" in status["problem"]
        assert {each.health for each in eu[0].discovery.instances("rate")} == {"critical"}
        assert len(await eu[0].events.search("order.placed")) == 1
        with pytest.raises(microos.RejectedError, match="requires the `http` extra"):
            await world.peer("eu", "us", **shared)

        await world.peer("eu", "us", topics=["order.*"])
        await trio.sleep(3)
        assert (await eu.ask(0, "peering.list"))[0]["state"] == "connected"

    scenario()
