"""Rolling restarts: each node is stopped as soon as the previous one is ready again."""

import pytest
import trio

from microos._base.telemetry.log_record import record_of
from microos.errors import NoQuorumError
from microos.ring.diagnostics import OwnersDecommissioned, ReplicasLost
from microos.settings import Settings
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]

KEYS = [f"key {number}" for number in range(200)]


@pytest.mark.seeds(2)
def test_killing_a_node_after_wait_ready_returned_loses_no_data(seed: int) -> None:
    """Without a disk the node comes back under a new ID while its old ID still owns slots."""

    async def scenario(cluster: Cluster) -> None:
        for machine in cluster.machines:
            await machine.opened.wait()
            await cluster[machine.number].wait_ready()

        async def put(key: str) -> None:
            await cluster[0].kv.bucket("things", str).put(key, key)

        async with trio.open_nursery() as nursery:
            for key in KEYS:
                nursery.start_soon(put, key)

        first = seed % 5
        second = (first + 1 + seed // 5 % 4) % 5
        cluster.crash(first, silent=seed % 2 == 1)
        cluster.restart(first, disk=False)
        await cluster.machines[first].opened.wait()
        await cluster[first].wait_ready()
        cluster.crash(second)

        reader = cluster[first].kv.bucket("things", str)
        assert [await reader.get(key) for key in KEYS] == KEYS

    cluster = run_cluster(scenario, seed=seed)

    assert not any(isinstance(diagnostic.what, ReplicasLost) for diagnostic in cluster.notes)


def test_store_continues_after_two_nodes_restart_without_their_disks() -> None:
    """Their old IDs never return, so the keys that both owned must not wait for them."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number in (3, 4):
            cluster.crash(number)
        for number in (3, 4):
            cluster.restart(number, disk=False)
        for number in (3, 4):
            await cluster.machines[number].opened.wait()
            await cluster[number].wait_ready()

        things = cluster[0].kv.bucket("things", str)
        for key in KEYS:
            await things.put(key, key)

    run_cluster(scenario)


def test_a_restarted_node_is_not_ready_before_it_has_its_replicas() -> None:
    """Until then, the other node has the only replica of every key."""

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        things = cluster[0].kv.bucket("things", str)
        for key in KEYS:
            await things.put(key, key)

        await cluster.stop(0)
        cluster.start(0)
        await cluster.machines[0].opened.wait()

        def is_ready() -> bool:
            try:
                return cluster[0].kv.statistics().under_replicated == 0
            except NoQuorumError:
                return False  # The node has not started yet.

        while not is_ready():
            await cluster.sleep(0.001)
        assert cluster[0].kv.statistics().entries == len(KEYS)

    run_cluster(scenario, nodes=2, seeds=2, settings=Settings.local(trace={"rate": 0}))


def test_the_ring_accepts_a_node_whose_incarnation_went_backwards(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its member file was never written, and its wall clock was set back."""

    async def fail(*arguments: object) -> None:
        raise OSError("input/output error")

    monkeypatch.setattr("microos._kernel.membership.driver.write_small", fail)

    async def scenario(cluster: Cluster) -> None:
        for _ in range(2):
            await cluster.ready()
            for node in cluster.nodes:
                await node.wait_ready(10.0)
            await cluster[0].kv.bucket("hits", int).incr("k")
            for number in range(3):
                cluster.crash(number)
            cluster.shift_wall_clock(1, -3600.0)
            for number in range(3):
                cluster.restart(number)
            for machine in cluster.machines:
                await machine.opened.wait()

    run_cluster(scenario, 3)


@pytest.mark.guarantee("ttls-durability-and-memory", "Data loss reports")
@pytest.mark.parametrize(
    ("durable", "levels"),
    [
        (True, {"ring.owners_decommissioned": "info"}),
        (False, {"ring.owners_decommissioned": "warning", "ring.replicas_lost": "error"}),
    ],
    ids=["disk", "memory"],
)
def test_a_full_restart_is_logged_as_a_loss_only_if_data_was_in_memory(
    durable: bool, levels: dict[str, str]
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].kv._wait_ready()
        await cluster[0].kv.bucket("stock", int, durable=durable).put("book", 1)
        await cluster.sleep(2.0)  # Owners report their data once per second.
        for number in range(3):
            cluster.crash(number)
        for number in range(3):
            cluster.restart(number)
        await cluster.ready()
        for node in cluster.nodes:
            await node.kv._wait_ready()

        diagnostics = [
            n.what for n in cluster.notes if isinstance(n.what, ReplicasLost | OwnersDecommissioned)
        ]
        assert {type(diagnostic) for diagnostic in diagnostics} == {
            ReplicasLost,
            OwnersDecommissioned,
        }
        assert {
            line.event: line.level
            for diagnostic in diagnostics
            if (line := record_of("ring", diagnostic))
        } == levels

    run_cluster(scenario, 3)
