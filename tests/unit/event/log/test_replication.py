"""Retained events survive every way of replacing nodes, although snapshots only name them."""

from collections.abc import Iterable
from typing import Any

import pytest
import trio

from microos._base import limits
from microos.errors import NoQuorumError
from microos.event._log import state_machine as event_state_machine
from microos.settings import Settings
from microos.settings._settings import tune
from tests.support.log_events import logged_fields
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

# Without the ring, nothing but the events can delay a shutdown or readiness.
SETTINGS = tune(
    Settings.local(ring={"participate": False}),
    raft={"snapshot_after_entries": 10, "trailing_bytes": 0},
)
COUNT = 60
IN_MEMORY: dict[str, Any] = {"data_dir": None, "kv": {"require_data_dir": False}}
DIRECTORIES = pytest.mark.parametrize("disk", [{}, IN_MEMORY], ids=["disk", "memory"])


@pytest.fixture(autouse=True)
def one_chunk_per_event(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_state_machine, "CHUNK_BYTES", 1)


async def start(cluster: Cluster, numbers: Iterable[int], **changes: Any) -> None:
    numbers = list(numbers)
    for number in numbers:
        cluster.start(number, **changes)
    for number in numbers:
        await cluster.machines[number].opened.wait()
        await cluster[number]._kernel.readiness.wait_ready(30.0)


async def stop_together(cluster: Cluster, numbers: Iterable[int]) -> None:
    async with trio.open_nursery() as nursery:
        for number in numbers:
            nursery.start_soon(cluster.stop, number)


async def publish(cluster: Cluster) -> None:
    for number in range(COUNT):
        await cluster[0].events.topic("order.placed", int).publish(number)


async def events(cluster: Cluster, number: int) -> list[int]:
    return [event.value for event in await cluster[number].events.search("order.*", limit=1000)]


@pytest.mark.guarantee("durable-events", "Storage")
@pytest.mark.guarantee("events-and-votes", "Events")
@DIRECTORIES
def test_a_ready_node_holds_all_events(disk: dict[str, Any]) -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster, [0], **disk)
        await publish(cluster)
        cluster.set_fault_profile(latency=0.05)
        await start(cluster, [1], **disk)
        await cluster[1].wait_ready(60.0)
        cluster.crash(0)

        assert await events(cluster, 1) == list(range(COUNT))
        await cluster[1].wait_ready(0.0)

    run_cluster(scenario, 2, seeds=1, first=0, settings=SETTINGS)


@pytest.mark.guarantee("events-and-votes", "Events")
def test_a_stopping_node_waits_for_every_replica_and_not_only_the_first() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster, [0])
        await publish(cluster)
        await start(cluster, [1])
        await cluster[1].wait_ready(60.0)
        cluster.set_fault_profile(latency=0.1)
        await start(cluster, [2])

        await cluster.stop(0)

        cluster.crash(1)
        assert await events(cluster, 2) == list(range(COUNT))

    run_cluster(scenario, 3, seeds=1, first=0, settings=SETTINGS)


@DIRECTORIES
@pytest.mark.parametrize("learners", [10, 1], ids=["learners", "observers"])
@pytest.mark.seeds(1)
def test_old_nodes_that_stop_together_hand_over_events_and_votes(
    disk: dict[str, Any], learners: int, seed: int
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster, range(4), **disk)
        await publish(cluster)
        await cluster[0].config.set("limit", 1)
        cluster.set_fault_profile(latency=0.02)
        await start(cluster, range(4, 7), **disk)

        await stop_together(cluster, range(4))

        assert not logged_fields(cluster, "node.handover_incomplete")
        assert await cluster[4].config.set("limit", 2, timeout=20.0) == 2
        cluster.partition([4], [5], [6])
        assert await events(cluster, 5) == list(range(COUNT))

    settings = SETTINGS.replace(raft={"voters": 3, "learners": learners})
    run_cluster(scenario, 7, seed=seed, first=0, settings=settings)


@pytest.mark.guarantee("durable-events", "Storage")
@pytest.mark.guarantee("events-and-votes", "Events")
def test_a_node_without_a_data_directory_takes_the_newest_events(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "EVENTS_IN_MEMORY", 500)

    async def scenario(cluster: Cluster) -> None:
        await start(cluster, [0], **IN_MEMORY)
        await publish(cluster)
        retained = await events(cluster, 0)
        assert 2 < len(retained) < COUNT
        await start(cluster, [1], **IN_MEMORY)

        await cluster.stop(0)

        await cluster[1].wait_ready(1.0)
        assert await events(cluster, 1) == retained
        assert not logged_fields(cluster, "node.in_memory_data_dropped")
        await cluster[1].config.set("limit", 1)
        await cluster.stop(1)
        dropped = [
            diagnostic["feature"]
            for diagnostic in logged_fields(cluster, "node.in_memory_data_dropped")
        ]
        assert dropped == ["config", "events"]

    cluster = run_cluster(scenario, 2, seeds=1, first=0, settings=SETTINGS)
    assert not logged_fields(cluster, "event.events_unavailable") + logged_fields(
        cluster, "node.handover_incomplete"
    )


@pytest.mark.guarantee("events-and-votes", "Events")
def test_events_that_no_live_node_holds_are_reported_and_fetched_later() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster, [0])
        await publish(cluster)
        cluster.set_fault_profile(latency=0.1)
        await start(cluster, [1])
        cluster.crash(0)

        await cluster[1].wait_ready(30.0)
        assert len(logged_fields(cluster, "event.events_unavailable")) == 1

        cluster.set_fault_profile()
        cluster.restart(0)
        await cluster.ready()
        await cluster.sleep(30.0)
        cluster.crash(0)
        assert await events(cluster, 1) == list(range(COUNT))

    run_cluster(scenario, 2, seeds=1, first=0, settings=SETTINGS)


@pytest.mark.guarantee("events-and-votes", "Events")
def test_a_recipient_with_a_full_disk_is_not_ready_and_fails_the_handover() -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster, [0])
        await publish(cluster)
        cluster.set_fault_profile(latency=0.1)
        await start(cluster, [1])
        cluster.disk(1, full=True)
        with pytest.raises(NoQuorumError, match="retained events are missing"):
            await cluster[1].wait_ready(5.0)

        await cluster.stop(0)

        assert "MiB of retained events" in str(cluster[0]._kernel.shutdown.error)

    run_cluster(scenario, 2, seeds=1, first=0, settings=SETTINGS)
