"""Stopping is quick when there is nothing to save, and scaling in never fails silently."""

from collections.abc import Iterable
from typing import Any

import pytest
import trio

from microos.errors import MicroosError
from microos.service._service import Service
from microos.settings import Settings
from tests.support.log_events import logged_fields
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

LAN = Settings.lan(trace={"sample": 1.0})
CLIENT = {"client": True}
KINDS: dict[str, dict[str, Any]] = {
    "d": {},
    "m": {"data_dir": None, "kv": {"require_data_dir": False}},
    "c": CLIENT,
}
"""Members with a data directory, members in memory, and clients."""


shop = Service("shop")


@shop.rpc
async def price() -> int:
    return 1


@shop.on("order.placed", group="shop", durable=True)
async def confirm(order: int) -> None:
    pass


@shop.leader_task
async def clean_up() -> None:
    await trio.sleep_forever()


async def start(cluster: Cluster, kinds: str, first: int = 0) -> None:
    for number, kind in enumerate(kinds, first):
        cluster.start(number, **KINDS[kind])
    for number in range(first, first + len(kinds)):
        await cluster.machines[number].opened.wait()
        await cluster[number].wait_ready(30.0)


async def stop_together(cluster: Cluster, numbers: Iterable[int], stagger: float = 0.0) -> None:
    async with trio.open_nursery() as nursery:
        for number in numbers:
            nursery.start_soon(cluster.stop, number)
            await cluster.sleep(stagger)


@pytest.mark.guarantee("when-there-is-nothing-to-save", "Quick exits")
@pytest.mark.parametrize("end", ["killed", "stopped", "silent", "mostly silent"])
@pytest.mark.parametrize("delay", [0.0, 3.0, 8.0])
@pytest.mark.seeds(1)
def test_a_client_whose_cluster_is_down_closes_within_a_second(
    end: str, delay: float, seed: int
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster, "dddc")
        client = cluster[3]
        await client.metrics.cluster("microos_events")
        async with client.sync.lock("outer"), client.sync.lock("inner"):
            await client.events.topic("order.placed").publish(1)
            await client.kv.bucket("carts", int).put("ann", 1)
            if end == "stopped":
                await stop_together(cluster, range(3))
            else:
                for number in range(2 if end == "mostly silent" else 3):
                    cluster.crash(number, silent=end != "killed")
            await cluster.sleep(delay)
            await client.call(price)  # The client has to send this call's trace to the members.
            began = cluster.now
        await cluster.stop(3)

        assert cluster.now - began < 1.0

    def client_only(number: int) -> list[Service]:
        return [shop] if number == 3 else []

    settings = LAN.replace(sync={"ttl": 30.0})
    run_cluster(
        scenario,
        4,
        seed=seed,
        first=0,
        settings=settings,
        services=client_only,
    )


@pytest.mark.guarantee("when-there-is-nothing-to-save", "Quick exits")
def test_a_client_still_releases_its_lock_during_an_election() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster, "dddc")
        async with cluster[3].sync.lock("ledger", ttl=60.0):
            cluster.crash(cluster.leader(), silent=True)
        await cluster.stop(3)

        async with cluster.nodes[0].sync.lock("ledger", wait=5.0):
            pass

    run_cluster(scenario, 4, first=0, settings=LAN)


@pytest.mark.guarantee("when-there-is-nothing-to-save", "Quick exits")
@pytest.mark.parametrize("kinds", ["dc", "mm", "ddd", "mmm", "mmmcc", "dddmmc"])
@pytest.mark.parametrize("stagger", [0.0, 0.05])
@pytest.mark.seeds(1)
def test_idle_processes_that_stop_together_exit_within_two_seconds(
    kinds: str, stagger: float, seed: int
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster, kinds)
        await cluster[0].events.topic("order.placed").publish(1)
        await cluster[0].kv.bucket("carts", int).put("ann", 1)
        await cluster.sleep(1.0)
        order = list(range(len(kinds)))
        cluster.sim.random("order").shuffle(order)
        began = cluster.now

        await stop_together(cluster, order, stagger)

        assert cluster.now - began < 2.0

    cluster = run_cluster(
        scenario,
        len(kinds),
        seed=seed,
        seeds=min(3, len(kinds.rstrip("c"))),
        first=0,
        settings=LAN,
        services=lambda number: [shop],
        platform_events=True,
    )
    assert not logged_fields(cluster, "node.handover_incomplete") + logged_fields(
        cluster, "node.majority_stopped"
    )


@pytest.mark.guarantee("events-and-votes", "Votes")
@pytest.mark.parametrize("kinds", ["ddd", "mmm"])
@pytest.mark.parametrize("together", [False, True])
@pytest.mark.parametrize("ring", [False, True])
@pytest.mark.seeds(1)
def test_scaling_in_keeps_config_available_or_names_the_remedy(
    kinds: str, together: bool, ring: bool, seed: int
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster, kinds)
        if together:
            await stop_together(cluster, [1, 2])
        else:
            await cluster.stop(2)
            assert not logged_fields(cluster, "node.majority_stopped")
            await cluster.stop(1)

        warnings = logged_fields(cluster, "node.majority_stopped")
        if kinds == "mmm":
            await cluster[0].config.set("limit", 1)
            assert not warnings
        else:
            assert "microos leave" in warnings[0]["advice"]
            await cluster.sleep(2.0)
            with pytest.raises(MicroosError, match="microos leave"):
                await cluster[0].config.set("limit", 1)
        assert not logged_fields(cluster, "node.handover_incomplete")

    run_cluster(scenario, 3, seed=seed, first=0, settings=LAN.replace(ring={"participate": ring}))


@pytest.mark.guarantee("events-and-votes", "Votes")
@pytest.mark.parametrize("old", ["dd", "mm", "ddd", "mmm"])
@pytest.mark.parametrize("overlap", [0.0, 4.0], ids=["learners", "voters"])
@pytest.mark.seeds(1)
def test_votes_move_to_new_nodes_when_all_old_ones_stop_at_the_same_moment(
    old: str, overlap: float, seed: int
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster, old)
        await cluster[0].config.set("limit", 1)
        await start(cluster, old[0] * 3, first=len(old))
        await cluster.sleep(overlap)

        await stop_together(cluster, range(len(old)))

        assert await cluster[len(old)].config.set("limit", 2) == 2
        assert not logged_fields(cluster, "node.handover_incomplete") + logged_fields(
            cluster, "node.majority_stopped"
        )

    # Without a ring to hand over, the nodes depart before gossip has told them about each other.
    settings = LAN.replace(ring={"participate": False}, raft={"dead_after": 10.0})
    run_cluster(scenario, len(old) + 3, seed=seed, seeds=len(old), first=0, settings=settings)


@pytest.mark.guarantee("events-and-votes", "Votes")
@pytest.mark.system
@pytest.mark.parametrize("returns", [True, False])
@pytest.mark.seeds(1)
def test_old_voters_wait_for_successors_that_fall_silent(returns: bool, seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster, "ddd")
        await cluster[0].config.set("limit", 1)
        await start(cluster, "ddd", first=3)
        for number in range(3, 6):
            cluster.pause(number, 20.0 if returns else 200.0)

        await stop_together(cluster, range(3))

        if returns:
            await cluster.sleep(20.0)
            assert await cluster[3].config.set("limit", 2) == 2
        assert bool(logged_fields(cluster, "node.handover_incomplete")) != returns

    settings = LAN.replace(ring={"participate": False})
    run_cluster(scenario, 6, seed=seed, seeds=3, first=0, settings=settings)
