"""Status and logs report the root cause when a node can't participate or can't write.

Also covers clusters and processes that could be mistaken for each other.
"""

import copy
from functools import partial

import pytest
import trio

from microos._admin.attach import attach_admin
from microos._base.telemetry.log_record import record_of
from microos._base.types import Address
from microos._kernel.net.diagnostics import DuplicateNodeId
from microos._kernel.observability.diagnostics import DiskFull, DiskWritable, NodeReady
from microos._node.startup.build import open_in_runtime
from microos.errors import NoQuorumError, StorageError
from microos.ring.diagnostics import ReplicasLost
from microos.testing._sim.machine import PORT
from microos.testing._sim.process import SimulatedProcess
from tests.support.log_events import is_logged
from tests.support.simulator.scenario import Cluster, run_cluster
from tests.unit.kernel.load import disturb

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def logged(cluster: Cluster, number: int, since: float = 0.0) -> list[str]:
    """Return the reasons that a node has logged for not being ready."""
    return [
        diagnostic.what.fields["reason"]
        for diagnostic in cluster.notes
        if diagnostic.node == number
        and diagnostic.at >= since
        and is_logged(diagnostic.what, "node.not_ready")
    ]


async def opened(cluster: Cluster, *numbers: int) -> None:
    for number in numbers:
        await cluster.machines[number].opened.wait()


# Loss of quorum.


@pytest.mark.seeds(1)
def test_the_missing_voters_are_reported_until_they_return(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        chance = cluster.sim.random("victims")
        departed = chance.sample(range(3), 2)
        (last,) = {0, 1, 2} - {*departed}
        missing = [f"n{number} (10.0.0.{number + 1}:{PORT})" for number in departed]
        for number in departed:
            cluster.crash(number, silent=chance.random() < 0.5)
            await cluster.sleep(chance.random())
        started_at = cluster.now
        await cluster.sleep(30.0)

        reason = cluster[last].statistics().reason
        assert "no quorum: 2 of 3 voters are unavailable" in reason
        assert all(each in reason for each in missing)
        assert logged(cluster, last, started_at) == [reason]
        with pytest.raises(NoQuorumError, match="2 of 3 voters are unavailable"):
            await cluster[last].config.set("orders", 1, timeout=1.0)

        # After a restart, their names are known only from the survivor's files.
        cluster.crash(last)
        cluster.start(last)
        await opened(cluster, last)
        await cluster.sleep(15.0)
        assert all(each in cluster[last].statistics().reason for each in missing)
        assert set(cluster[last].statistics().voters) == {"n0", "n1", "n2"}

        has_disks = seed % 2 == 0
        for number in departed:
            cluster.restart(number, disk=has_disks)
        await opened(cluster, *departed)
        if has_disks:
            await cluster.ready()
            assert [node.statistics().reason for node in cluster.nodes] == [""] * 3
        else:
            await cluster.sleep(30.0)
            reason = cluster[last].statistics().reason
            assert "quorum lost: 2 of 3 voters restarted without their data" in reason
            assert "run `microos-node recover`" in reason
            assert logged(cluster, last)[-1] == reason
            # The others don't bootstrap a second cluster.
            assert len({node.statistics().cluster for node in cluster.nodes}) == 1

    run_cluster(scenario, 3, seed=seed)


def test_nodes_that_all_have_new_addresses_name_the_old_seeds() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number in range(3):
            cluster.crash(number)
        for number, machine in enumerate(cluster.machines):
            cluster.start(number, bind=f"{machine.ip}:{PORT + 1}")
        await opened(cluster, 0, 1, 2)
        started_at = cluster.now
        await cluster.sleep(30.0)
        for number in range(3):
            reason = cluster[number].statistics().reason
            assert f"{', '.join(cluster.seeds)}: connection refused" in reason
            assert "2 of 3 voters are unavailable" in reason
            assert logged(cluster, number, started_at)[-1] == reason

    run_cluster(scenario, 3)


def test_a_starting_node_does_not_log_old_changes_as_new() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.crash(1)
        cluster.start(3)
        await opened(cluster, 3)
        await cluster.ready()
        await cluster.sleep(15.0)
        started_at = cluster.now
        cluster.start(1)  # This node has missed some changes.
        cluster.start(4)  # This one has missed all of them.
        await opened(cluster, 1, 4)
        await cluster.ready()

        for number in (1, 4):
            diagnostics = [
                diagnostic
                for diagnostic in cluster.notes
                if diagnostic.node == number and diagnostic.at >= started_at
            ]
            kinds = [type(diagnostic.what) for diagnostic in diagnostics]
            early = diagnostics[: kinds.index(NodeReady)]
            records = [record_of(diagnostic.source, diagnostic.what) for diagnostic in early]
            assert {record.event for record in records if record is not None} <= {
                "node.opened",
                "node.cluster_established",
                "gossip.joined",
                "gossip.restarted",
                "raft.leader_changed",
                "raft.snapshot_restored",
            }

    run_cluster(scenario, 5, first=3)


# Disks.


@pytest.mark.parametrize("nodes", [1, 2])
def test_replicas_that_a_crash_loses_are_an_error(nodes: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].kv._wait_ready()
        await cluster.sleep(11.0)  # By then, each node has saved the names of the others.
        for number in range(nodes):
            cluster.crash(number)
        for number in range(nodes):
            cluster.restart(number)
            await opened(cluster, number)
        await cluster.ready()
        for node in cluster.nodes:
            await node.kv._wait_ready()

        assert any(isinstance(n.what, ReplicasLost) for n in cluster.notes)

    run_cluster(scenario, nodes, seeds=1)


def test_a_disk_that_is_full_before_bootstrap_is_reported() -> None:
    async def scenario(cluster: Cluster) -> None:
        await opened(cluster, 0)
        victim = cluster.machines[0]
        victim.memory_disk.full = True
        for number in (1, 2):
            cluster.start(number)
        await cluster.sleep(20.0)
        status = cluster[0].statistics()
        assert not status.ready
        assert "the disk is full" in status.reason
        assert status.storage == "full"

        victim.memory_disk.full = False
        await cluster.ready()

        disk = [n.what for n in cluster.notes if isinstance(n.what, DiskFull | DiskWritable)]
        assert [type(each) for each in disk] == [DiskFull, DiskWritable]
        assert cluster[0].statistics().storage == "ok"

    run_cluster(scenario, 3, first=1)


# Clusters and processes that could be mistaken for each other.


@pytest.mark.operations
@pytest.mark.seeds(2)
def test_a_second_cluster_is_reported_by_both_or_not_created(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].config.set("orders", "old")
        disturb(cluster)
        old = cluster[0].statistics().cluster
        await cluster.sleep(11.0)  # By then, each node has saved the names of the others.
        for number in range(3):
            cluster.crash(number)
        # Two of three disks are replaced, and the machine with the third one boots first or last.
        boots_last = seed % 2 == 1
        if boots_last:  # An operator gives up on it.
            cluster.machines[1].changes["bootstrap"] = "solo"
        for number in (1, 2, 0) if boots_last else (0, 1, 2):
            await cluster.sleep(5.0 * boots_last * cluster.sim.random(f"{number}").random())
            if number == 0 and boots_last:
                await cluster.wait_until(lambda: cluster[1].statistics().ready, 30.0)
            cluster.restart(number, disk=number == 0)
        await opened(cluster, 0, 1, 2)
        await cluster.sleep(12.0)

        clusters = [node.statistics().cluster for node in cluster.nodes]
        assert clusters[0] == old
        assert clusters[1] == clusters[2]
        named = [
            (diagnostic.node, {diagnostic.what.fields["ours"], diagnostic.what.fields["theirs"]})
            for diagnostic in cluster.notes
            if is_logged(diagnostic.what, "node.other_cluster")
        ]
        if not boots_last:
            assert clusters[1] == old
            assert not named
            assert "run `microos-node recover`" in cluster[0].statistics().reason
            return
        assert sorted(named) == [(number, {old, clusters[1]}) for number in range(3)]
        assert "belongs to a separately bootstrapped cluster" in cluster[0].statistics().reason
        assert cluster[1].statistics().reason == ""
        assert "n0 (" in cluster[1].statistics().other_clusters[0]
        assert [m.name for m in cluster[0].members()] == ["n0"]
        assert cluster[1].config.paths() == ()

    run_cluster(scenario, 3, seed=seed)


@pytest.mark.operations
@pytest.mark.seeds(1)
def test_the_later_of_two_processes_with_the_same_id_exits(seed: int) -> None:
    said: list[str] = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        # The duplicate is so short-lived that one lost message would hide it.
        disturb(cluster, loss=0.0)
        chance = cluster.sim.random("copy")
        number = chance.randrange(4)
        original, copied = cluster.machines[number], cluster.machines[4]
        copied.memory_disk._names = copy.deepcopy(original.memory_disk._names)
        copied.memory_disk._durable = dict(copied.memory_disk._names)
        copied.machine_clock.wall_offset -= chance.choice([0, 10**12])

        async def live(process: SimulatedProcess) -> None:
            runtime = copied.runtime(process, partial(copied.observe, process.boot))
            try:
                async with open_in_runtime(
                    runtime, copied.settings(), attach_admin=attach_admin, stops_gracefully=True
                ):
                    await trio.sleep_forever()
            except StorageError as error:
                said.append(str(error))

        await cluster.sleep(chance.random())
        cluster.start_soon(partial(copied.begin(cluster.hub).run, live))
        await cluster.wait_until(lambda: bool(said), 10.0, "the duplicate has exited")

        assert f"an older process at {original.ip}:{PORT} uses the same ID" in said[0]
        assert "either data directory may be the copy" in said[0]
        await cluster.ready()
        await cluster[number].config.set("orders", 1)
        conflicts = {n.node: n.what for n in cluster.notes if isinstance(n.what, DuplicateNodeId)}
        assert conflicts == {
            number: DuplicateNodeId(Address(copied.ip, PORT), is_older=False),
            4: DuplicateNodeId(Address(original.ip, PORT), is_older=True),
        }

    run_cluster(scenario, 5, seed=seed, first=4)
