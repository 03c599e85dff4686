"""Replacing nodes loses no keys, and a handover that can't finish is reported."""

from typing import Any

import pytest
import trio

from microos.errors import LimitError, NoQuorumError, UncertainError
from microos.settings import Settings
from microos.settings._settings import tune
from tests.support.log_events import logged_fields
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow, pytest.mark.system]

SLOW = tune(Settings.lan(), kv={"transfer_rate": 64 * 1024}, trace={"rate": 0})
VALUE = b"x" * 32 * 1024
"""At the rate of `SLOW`, two such values move per second."""


async def start(cluster: Cluster, *numbers: int, **changes: Any) -> None:
    for number in numbers:
        cluster.start(number, **changes)
    for number in numbers:
        await cluster.machines[number].opened.wait()


async def fill(cluster: Cluster, count: int, value: bytes = VALUE) -> dict[str, bytes]:
    """Write `count` keys once the running nodes are ready, and return them."""
    await cluster.ready()
    for node in cluster.nodes:
        await node.wait_ready(60.0)
    values = {f"key {number}": value for number in range(count)}
    await cluster.nodes[0].kv.bucket("things", bytes).put_many(values)
    return values


async def stop_together(cluster: Cluster, *numbers: int) -> None:
    async with trio.open_nursery() as nursery:
        for number in numbers:
            nursery.start_soon(cluster.stop, number)


async def read(cluster: Cluster, values: dict[str, bytes]) -> dict[str, bytes]:
    return await cluster.nodes[-1].kv.bucket("things", bytes).get_many(list(values), timeout=30.0)


@pytest.mark.guarantee("shutdown-and-readiness", "Handover")
@pytest.mark.parametrize("in_memory", [True, False])
def test_old_nodes_that_stop_together_wait_for_new_ones_that_are_not_ready(in_memory: bool) -> None:
    """The transfer outlasts `stall_timeout` several times, and no slot completes for most of it."""

    async def scenario(cluster: Cluster) -> None:
        changes: dict[str, Any] = {"data_dir": None} if in_memory else {}
        await start(cluster, 0, 1, 2, **changes)
        values = await fill(cluster, 40)
        await start(cluster, 3, 4, 5, **changes)
        await cluster.wait_until(lambda: all(len(n.members()) == 6 for n in cluster.nodes), 10.0)

        await stop_together(cluster, 0, 1, 2)

        assert await read(cluster, values) == values

    settings = SLOW.replace(shutdown={"stall_timeout": 6.0})
    cluster = run_cluster(scenario, 6, first=0, settings=settings)

    assert (
        max(diagnostic["seconds"] for diagnostic in logged_fields(cluster, "node.draining")) > 15.0
    )
    assert not logged_fields(cluster, "node.handover_incomplete") + logged_fields(
        cluster, "node.in_memory_data_dropped"
    )


def test_small_slots_move_concurrently() -> None:
    async def scenario(cluster: Cluster) -> None:
        values = await fill(cluster, 3000, b"x")
        cluster.set_fault_profile(latency=0.01)
        await start(cluster, 1)
        await cluster.wait_until(
            lambda: len(cluster[1]._kernel.ring.current()[0].members) == 2, 30.0
        )

        # This takes 1.5 to 2.6 s depending on the seed, and 17 s with four transfers at a time.
        await cluster[1].wait_ready(3.5)

        assert cluster[1].kv.statistics().entries == len(values)

    run_cluster(scenario, 2, first=1, seeds=1, settings=Settings.lan(trace={"rate": 0}))


@pytest.mark.guarantee("shutdown-and-readiness", "Readiness")
def test_readiness_waits_for_the_replicas_and_then_latches() -> None:
    async def scenario(cluster: Cluster) -> None:
        values = await fill(cluster, 20)
        await start(cluster, 1)
        await start(cluster, 2, client=True)
        await cluster[2].wait_ready(4.0)
        with pytest.raises(NoQuorumError, match="slots are not in sync yet"):
            await cluster[1].wait_ready(4.0)
        assert cluster[1].statistics().ready, "joining must not depend on readiness"

        await cluster.wait_until(
            lambda: not cluster[1]._features.health_reports.readiness().reason, 30.0
        )
        assert cluster[1].kv.statistics().entries == len(values)

        cluster.crash(0)
        for _ in range(20):
            await cluster.sleep(1.0)
            assert not cluster[1]._features.health_reports.readiness().reason
            await cluster[1].wait_ready(0.0)

    run_cluster(scenario, 3, first=1, seeds=1, settings=SLOW)


@pytest.mark.guarantee("shutdown-and-readiness", "Readiness")
def test_a_node_that_starts_after_a_crash_waits_until_the_lost_replicas_are_replaced() -> None:
    async def scenario(cluster: Cluster) -> None:
        await fill(cluster, 4)
        crashed = cluster[3]._kernel.node_id
        cluster.crash(3)
        await start(cluster, 4)

        await cluster[4].wait_ready(120.0)

        assert all(
            owner.node_id != crashed for owner in cluster[4]._kernel.ring.current()[0].holdings
        )

    run_cluster(scenario, 5, first=4, settings=SLOW)


@pytest.mark.guarantee("shutdown-and-readiness", "Readiness")
@pytest.mark.parametrize(("nodes", "has_replicas"), [(3, True), (4, False)])
def test_probation_does_not_keep_a_restarted_node_out_of_service(
    nodes: int, has_replicas: bool
) -> None:
    async def scenario(cluster: Cluster) -> None:
        values = await fill(cluster, 4)
        last = nodes - 1
        cluster.crash(last)
        await cluster.sleep(3.0)
        cluster.restart(last, disk=False)
        await cluster.machines[last].opened.wait()

        await cluster[last].wait_ready(20.0)

        assert cluster[last].kv.statistics().entries == len(values) * has_replicas

    run_cluster(scenario, nodes, settings=SLOW)


@pytest.mark.guarantee("shutdown-and-readiness", "Readiness")
@pytest.mark.parametrize("dead", [(3, 4), (1, 2, 3, 4)], ids=["minority", "majority"])
def test_slots_that_only_an_operator_can_repair_do_not_block_readiness(dead: list[int]) -> None:
    async def scenario(cluster: Cluster) -> None:
        await start(cluster, 1, 2, 3, 4, data_dir=None)
        await fill(cluster, 4)
        for number in dead:
            cluster.crash(number)
        await start(cluster, 5, data_dir=None)

        await cluster[5].wait_ready(60.0)

        assert cluster[5].kv.statistics().under_replicated

    run_cluster(scenario, 6, first=1, seeds=1, settings=SLOW)


@pytest.mark.guarantee("shutdown-and-readiness", "Readiness")
def test_a_node_without_room_for_its_replicas_is_not_ready_and_takes_nothing_over() -> None:
    async def scenario(cluster: Cluster) -> None:
        await fill(cluster, 64)
        await start(cluster, 1, kv=small.kv)
        with pytest.raises(NoQuorumError, match=r"kv\.memory is too low"):
            await cluster[1].wait_ready(10.0)

        await cluster.stop(0)

    settings = Settings.lan(shutdown={"stall_timeout": 8.0})
    small = settings.replace(kv={"memory": 1024 * 1024})
    cluster = run_cluster(scenario, 2, first=1, seeds=1, settings=settings)

    (incomplete,) = logged_fields(cluster, "node.handover_incomplete")
    assert incomplete["reason"].endswith(
        "no progress for 8 s: the kv.memory limit has been reached on n1"
    )


def test_one_node_without_room_does_not_hold_up_the_others() -> None:
    async def scenario(cluster: Cluster) -> None:
        values = await fill(cluster, 64)
        await start(cluster, 3, kv=Settings.lan(kv={"memory": 1024 * 1024}).kv)
        await cluster.stop(0)
        await start(cluster, 0)
        await cluster[0].wait_ready(30.0)

        assert await read(cluster, values) == values
        assert "kv.memory is too low" in cluster[3]._features.health_reports.readiness().reason

    cluster = run_cluster(scenario, 4, first=3, settings=Settings.lan())

    assert not logged_fields(cluster, "node.handover_incomplete")


@pytest.mark.guarantee("shutdown-and-readiness", "Readiness")
def test_a_store_at_its_memory_limit_survives_a_rolling_restart() -> None:
    async def scenario(cluster: Cluster) -> None:
        values = await fill(cluster, 1)

        async def put_until_full(number: int) -> None:
            # The outcome is uncertain if one replica had room for the write and the others didn't.
            with pytest.raises((LimitError, UncertainError), match="memory"):
                for key in (f"{number}/{count}" for count in range(100)):
                    await cluster[number].kv.bucket("things", bytes).put(key, VALUE)
                    values[key] = VALUE

        async with trio.open_nursery() as nursery:
            for number in range(3):
                nursery.start_soon(put_until_full, number)
        for number in range(3):
            await cluster.stop(number)
            await start(cluster, number)
            await cluster[number].wait_ready(30.0)

        assert await read(cluster, values) == values

    run_cluster(scenario, 3, settings=Settings.lan(kv={"memory": 1024 * 1024}))


@pytest.mark.guarantee("shutdown-and-readiness", "Handover")
def test_a_partition_during_the_handover_is_an_error_and_not_the_end_of_the_cluster() -> None:
    async def scenario(cluster: Cluster) -> None:
        await fill(cluster, 4)
        cluster.partition([0], [1, 2])
        await cluster[0]._kernel.shutdown.stop()

    cluster = run_cluster(scenario, 3, settings=SLOW)

    (incomplete,) = logged_fields(cluster, "node.handover_incomplete")
    assert incomplete["at_risk"] == "4 keys in 1024 slots"
    assert "made no progress for 30 s" in incomplete["reason"]
    assert logged_fields(cluster, "kv.keys_saved")


@pytest.mark.guarantee("shutdown-and-readiness", "Handover")
@pytest.mark.parametrize("together", [True, False])
def test_stopping_the_whole_cluster_saves_the_keys_and_does_not_wait(together: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        await fill(cluster, 4)
        for numbers in [range(5)] if together else [[number] for number in range(5)]:
            began = cluster.now
            await stop_together(cluster, *numbers)
            assert cluster.now - began < 10.0

    cluster = run_cluster(scenario, 5, seeds=5, settings=SLOW)

    assert logged_fields(cluster, "kv.keys_saved")
    assert not logged_fields(cluster, "node.in_memory_data_dropped")
    assert not logged_fields(cluster, "node.handover_incomplete")
