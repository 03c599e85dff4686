"""The node lifecycle: restarts, snapshots, disk failures, foreign clusters and leaving."""

from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import pytest
import trio
from msgspec.structs import replace

from microos._admin.attach import attach_admin
from microos._base.encoding.codec import encode
from microos._base.types import Address
from microos._kernel.consensus.member.driver import RaftDriver
from microos._kernel.consensus.member.group import MemberGroup
from microos._kernel.consensus.member.requests import PendingCommands
from microos._kernel.consensus.sessions.driver import SUBMIT
from microos._kernel.net.diagnostics import ForeignTraffic
from microos._node.startup.build import open_in_runtime
from microos.config._config import ConfigItem
from microos.config._messages import PutDocument
from microos.config._state_machine import ConfigStateMachine
from microos.errors import LeaseLostError, LimitError, MicroosError, UnavailableError
from microos.gossip import members
from microos.gossip.diagnostics import MemberDied
from microos.raft.diagnostics import SnapshotRestored
from microos.raft.entry import LogCommand
from microos.ring.diagnostics import RingEpochProposed
from microos.settings import RaftSettings, Settings
from microos.settings._settings import tune
from microos.testing._sim.machine import PORT
from microos.testing._sim.process import SimulatedProcess
from tests.support.log_events import is_logged
from tests.support.simulator.disk_faults import corrupt
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = [pytest.mark.sim, pytest.mark.slow]


def settings_with(**raft: float) -> Settings:
    local = Settings.local()
    changed: RaftSettings = replace(local.raft, **raft)
    return replace(local, raft=changed)


SHORT_LOG = {"snapshot_after_entries": 20, "trailing_bytes": 500}


class Steps(trio.abc.Instrument):
    """Counts the scheduling steps of all tasks."""

    count = 0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.count += 1


def test_other_tasks_run_while_a_node_applies_a_long_log(monkeypatch: pytest.MonkeyPatch) -> None:
    steps, turns, turn = Steps(), Counter[tuple[RaftDriver, int]](), RaftDriver.turn

    def counted(consensus: RaftDriver) -> None:
        turns[consensus, steps.count] += 1
        turn(consensus)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.partition([2], [0, 1])
        for _ in range(50):
            await cluster[0].config.set("document", "x" * 500)
        trio.lowlevel.add_instrument(steps)
        monkeypatch.setattr(RaftDriver, "turn", counted)
        cluster.heal()
        await cluster.wait_until(lambda: cluster[2].config.read("document").version == 50, 30.0)

    run_cluster(scenario, 3, settings=settings_with(apply_bytes_max=1000))
    assert max(turns.values()) == 1


# Snapshots.


def test_a_new_node_becomes_ready_even_if_no_entry_follows_its_snapshot() -> None:
    """The snapshot already contains the node's addition to the group."""
    settings = tune(
        Settings.local(),
        raft={"snapshot_after_entries": 1, "trailing_bytes": 0},
        ring={"participate": False},
    )

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.start(3)
        await cluster.ready()

    run_cluster(scenario, 4, first=3, settings=settings)


@pytest.mark.seeds(1)
def test_a_lagging_node_catches_up_by_a_snapshot_that_wakes_its_watches_and_locks(
    seed: int,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        lagging = (cluster.leader() + 1) % 3
        others = [n for n in range(3) if n != lagging]
        seen: list[ConfigItem] = []
        lost = trio.Event()

        async def watch() -> None:
            async with cluster[lagging].config.watch("counter") as states:
                async for state in states:
                    seen.append(state)

        async def hold() -> None:
            with suppress(LeaseLostError):
                async with cluster[lagging].sync.lock("ledger", ttl=1.0):
                    await trio.sleep_forever()
            lost.set()

        cluster.start_soon(watch)
        cluster.start_soon(hold)
        await cluster.sleep(0.5)
        cluster.partition([lagging], others)
        await cluster.sleep(20.0)  # Wait for connections and in-flight messages to time out.
        async with cluster[others[0]].sync.lock("ledger", ttl=1.0, wait=30.0) as lease:
            assert lost.is_set()
            for value in range(60):
                await cluster[others[0]].config.set("counter", value, timeout=20.0)
            cluster.heal()
            await cluster.wait_until(lambda: seen[-1].version == 60, 20.0, "the watch saw it")
            assert [each.token for each in cluster[lagging].sync.owners()] == [lease.token]

        restored = [n for n in cluster.notes if isinstance(n.what, SnapshotRestored)]
        assert [n.node for n in restored] == [lagging]
        assert len(seen) < 60
        await cluster[lagging].config.set("counter", 60)
        states = {node._kernel.log.digest() for node in cluster.nodes}
        await cluster.sleep(1.0)
        assert len(states) <= 2  # A node may be one entry behind, but none is ahead.

    run_cluster(scenario, 3, seed=seed, settings=settings_with(**SHORT_LOG))


def test_a_node_restarts_from_a_snapshot_and_a_short_log() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for value in range(70):
            await cluster[0].config.set(f"d{value % 7}", {"value": value})
        for number in range(3):
            cluster.crash(number)
        await cluster.sleep(1.0)
        for number in range(3):
            cluster.restart(number)
        await cluster.ready()

        for node in cluster.nodes:
            await node.config.read_latest("d0")
            assert [node.config.get(f"d{k}.value") for k in range(7)] == list(range(63, 70))
            log = node._kernel.local.recovered_log
            assert log is not None
            assert not log.snapshot  # A running node needs no second copy of its state.
        names = cluster.machines[0].memory_disk.seen()
        assert sum(name.startswith("snap-") for name in names) == 1

    run_cluster(scenario, 3, settings=settings_with(**SHORT_LOG))


def test_a_snapshot_is_retried_later_if_the_disk_is_full() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        lagging = (cluster.leader() + 1) % 3
        others = [n for n in range(3) if n != lagging]
        cluster.partition([lagging], others)
        await cluster.sleep(20.0)
        for value in range(60):
            await cluster[others[0]].config.set("counter", value, timeout=20.0)
        cluster.disk(lagging, full=True)
        cluster.heal()
        await cluster.sleep(10.0)
        for value in range(60, 120):
            await cluster[others[0]].config.set("counter", value)
        await cluster.sleep(10.0)
        assert cluster[lagging].statistics().storage in ("ok", "full")

        cluster.disk(lagging, full=False)
        await cluster.wait_until(
            lambda: cluster[lagging].config.get("counter") == 119, 30.0, "caught up"
        )
        await cluster[lagging].config.set("counter", 120)
        assert [n for n in cluster.notes if isinstance(n.what, SnapshotRestored)]

    run_cluster(scenario, 3, settings=settings_with(**SHORT_LOG))


# Disk failures.


def first_log(cluster: Cluster, number: int) -> str:
    return next(
        n for n in sorted(cluster.machines[number].memory_disk.seen()) if n.startswith("wal-")
    )


@pytest.mark.guarantee("config-and-locks", "Disk failures")
def test_a_corrupt_log_is_set_aside_and_the_node_returns_under_a_new_id() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for value in range(30):
            await cluster[0].config.set("counter", value)
        victim = (cluster.leader() + 1) % 3
        before = cluster[victim].id
        cluster.crash(victim)
        memory_disk, name = cluster.machines[victim].memory_disk, first_log(cluster, victim)
        middle = len(memory_disk.seen()[name].rstrip(b"\0")) // 2
        corrupt(memory_disk, name, middle, memory_disk.seen()[name][middle] ^ 0x55)
        cluster.restart(victim)

        back = cluster.machines[victim]
        await cluster.wait_until(lambda: back.node is not None, 5.0, "it opened")
        assert cluster[victim].id != before
        assert "quarantined" in cluster[victim].statistics().reason
        quarantined = [n.what for n in cluster.notes if is_logged(n.what, "node.quarantined")]
        assert len(quarantined) == 1
        assert any(name.startswith("quarantine-1-wal-") for name in memory_disk.seen())
        await cluster.ready(60.0)
        await cluster.wait_until(
            lambda: cluster[victim].name in cluster[victim].statistics().voters, 60.0, "it votes"
        )
        # The joint configuration lists both IDs for a moment.
        await cluster.wait_until(
            lambda: before not in cluster[victim].statistics().voters, 1.0, "its old ID is gone"
        )
        assert sorted(cluster[victim].statistics().voters) == ["n0", "n1", "n2"]
        assert (await cluster[victim].config.read_latest("counter")).value == 29
        assert cluster[victim].statistics().reason == ""

    run_cluster(scenario, 3, settings=settings_with(dead_after=10.0))


def test_a_node_starts_despite_a_corrupt_member_file() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(
            lambda: "members" in cluster.machines[1].memory_disk.durable(), 60.0, "it was written"
        )
        cluster.crash(1)
        memory_disk = cluster.machines[1].memory_disk
        corrupt(memory_disk, "members", 20, memory_disk.seen()["members"][20] ^ 0x55)
        cluster.restart(1)
        await cluster.ready()

        assert cluster[1].statistics().counters["members.file_unreadable"] == 1

    run_cluster(scenario, 3)


@pytest.mark.guarantee("config-and-locks", "Disk failures")
def test_a_full_disk_rejects_writes_keeps_reading_and_recovers() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].config.set("ledger", "before")
        for number in range(3):
            cluster.disk(number, full=True)
        rejected: list[MicroosError] = []
        # The log first uses up its preallocated space.
        ballast = "x" * 900_000
        for value in range(40):
            try:
                await cluster[value % 3].config.set(f"d{value}", ballast, timeout=2.0)
            except MicroosError as error:
                rejected.append(error)
            if len(rejected) == 6:
                break
        said = [error for error in rejected if isinstance(error, LimitError)]
        assert said
        assert "disk" in str(said[-1])
        for node in cluster.nodes:
            assert node.config.get("ledger") == "before"
        full = [n for n in cluster.nodes if n.statistics().storage == "full"]
        assert full
        assert all("full" in n.statistics().reason for n in full)

        for number in range(3):
            cluster.disk(number, full=False)
        await cluster.wait_until(
            lambda: all(n.statistics().storage == "ok" for n in cluster.nodes), 10.0, "room again"
        )
        await cluster[1].config.set("ledger", "after", timeout=20.0)
        for node in cluster.nodes:
            assert (await node.config.read_latest("ledger")).value == "after"
        assert not [n for n in cluster.notes if is_logged(n.what, "node.storage_failed")]

    run_cluster(scenario, 3)


@pytest.mark.guarantee("config-and-locks", "Disk failures")
@pytest.mark.parametrize("leads", [True, False])
def test_a_member_whose_disk_fails_rejects_writes_and_resumes_by_itself(leads: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        victim = cluster.leader() if leads else (cluster.leader() + 1) % 3
        other = (victim + 1) % 3

        cluster.disk(victim, broken=True)
        await cluster[other].config.set("ledger", 1, timeout=20.0)
        await cluster.sleep(10.0)

        (diagnostic,) = [n for n in cluster.notes if is_logged(n.what, "node.storage_failed")]
        assert diagnostic.node == victim
        found = cluster[victim].statistics()
        assert (found.storage, found.ready) == ("failed", False)
        with pytest.raises(UnavailableError, match="input/output error") as rejected:
            await cluster[victim].config.set("ledger", 2, timeout=2.0)
        assert rejected.value.reason == "storage"
        await cluster[other].config.set("ledger", 3, timeout=20.0)

        cluster.disk(victim, broken=False)
        await cluster.wait_until(lambda: cluster[victim].statistics().ready, 2.0, "it resumes")
        assert (await cluster[victim].config.read_latest("ledger")).value == 3
        await cluster[victim].config.set("ledger", 4)

    run_cluster(scenario, 3)


# Foreign clusters.


def test_a_node_with_another_label_never_joins_and_both_sides_count_it() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.start(3, cluster="elsewhere", bootstrap="join")
        await cluster.sleep(30.0)

        assert all(len(cluster[number].members()) == 3 for number in range(3))
        assert [m.name for m in cluster[3].members()] == ["n3"]
        assert cluster[3].statistics().counters["links.wrong_cluster"] > 0
        seeds = [cluster[number].statistics().counters for number in range(3)]
        assert sum(counters["links.wrong_cluster"] for counters in seeds) > 0
        # Every attempt is counted, but only one per minute is reported.
        reported = [n for n in cluster.notes if isinstance(n.what, ForeignTraffic) and n.node < 3]
        assert 0 < len(reported) <= 3

    run_cluster(scenario, 4, first=3)


def test_two_clusters_bootstrapped_separately_never_merge() -> None:
    async def scenario(cluster: Cluster) -> None:
        addresses = cluster.seeds
        for number in range(6):
            seeds = addresses[:3] if number < 3 else addresses[3:]
            cluster.start(number, seeds=seeds)
        sides = [range(3), range(3, 6)]
        await cluster.wait_until(
            lambda: len(cluster.nodes) == 6 and all(n.statistics().ready for n in cluster.nodes),
            20.0,
            "two clusters",
        )
        await cluster[0].config.set("side", "first")
        await cluster[3].config.set("side", "second")

        # One node of each side has a seed on the other side.
        for number in (2, 5):
            cluster.crash(number)
            cluster.start(number, seeds=addresses)
        await cluster.sleep(20.0)

        for side, value in zip(sides, ("first", "second"), strict=True):
            for number in side:
                names = sorted(m.name for m in cluster[number].members())
                assert names == [f"n{other}" for other in side]
                assert (await cluster[number].config.read_latest("side")).value == value
        assert len({node.statistics().cluster for node in cluster.nodes}) == 2
        assert all(cluster[n].statistics().counters["links.rejected"] > 0 for n in (2, 5))

    run_cluster(scenario, 6, seeds=6, first=0)


# Leaving.


@pytest.mark.seeds(1)
def test_leaving_nodes_are_never_declared_dead_and_the_last_one_keeps_working(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].config.set("ledger", 0)
        stays = seed % 3
        for count, number in enumerate(n for n in range(3) if n != stays):
            started_at = cluster.now
            await cluster.leave(number)
            assert cluster.now - started_at < 5.0
            await cluster[stays].config.set("ledger", count + 1, timeout=20.0)

        await cluster.wait_until(
            lambda: cluster[stays].statistics().voters == (f"n{stays}",), 20.0, "it votes alone"
        )
        await cluster[stays].config.set("ledger", 3)
        states = {m.name: m.state for m in cluster[stays].members()}
        assert states.pop(f"n{stays}") == members.MemberState.ALIVE
        assert set(states.values()) == {members.MemberState.LEFT}
        assert not [n for n in cluster.notes if isinstance(n.what, MemberDied)]

    run_cluster(scenario, 3, seed=seed)


@pytest.mark.parametrize("way", [Cluster.leave, Cluster.stop])
@pytest.mark.seeds(1)
def test_nodes_that_leave_together_do_not_wait_for_each_other(
    seed: int, way: Callable[[Cluster, int], Awaitable[None]]
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for node in cluster.nodes:
            await node.kv._wait_ready()
        await cluster[0].kv.bucket("things", int).put("k", 1)
        started_at = cluster.now
        async with trio.open_nursery() as nursery:
            for number in range(3):
                nursery.start_soon(way, cluster, number)
        assert cluster.now - started_at < 3.0

    run_cluster(scenario, 3, seed=seed)


@pytest.mark.seeds(1)
def test_a_node_that_stops_hands_its_keys_to_one_that_has_just_joined(seed: int) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster[0].kv._wait_ready()
        for number in range(20):
            await cluster[0].kv.bucket("carts", int).put(str(number), number)
        cluster.start(1)
        await cluster.wait_until(
            lambda: cluster[0].statistics().members_alive == 2, 10.0, "the second node joined"
        )
        await cluster.sleep(0.5 * (seed % 8))
        await cluster.stop(0)

        carts = cluster[1].kv.bucket("carts", int)
        assert [await carts.get(str(number)) for number in range(20)] == list(range(20))

    run_cluster(scenario, 2, seed=seed, first=1, seeds=1)


def test_a_voter_that_leaves_is_replaced_immediately() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: len(cluster[0].statistics().voters) == 3, 30.0)
        for _ in range(2):
            leaver = cluster.leader()
            await cluster.leave(leaver)
            rest = [n for n in range(5) if cluster.machines[n].running]

            def replaced(rest: list[int] = rest, leaver: int = leaver) -> bool:
                voters = cluster[rest[0]].statistics().voters
                return len(voters) == 3 and f"n{leaver}" not in voters

            await cluster.wait_until(
                replaced, 10 * cluster.bounds.E, "the departed voter is replaced"
            )
        crashed = cluster.leader()
        cluster.crash(crashed)
        survivor = next(n for n in rest if n != crashed)
        await cluster[survivor].config.set("ledger", 1, timeout=20.0)

    run_cluster(scenario, 5, settings=settings_with(voters=3))


@pytest.mark.parametrize("fails", [False, True], ids=["cancelled", "failed"])
def test_exiting_the_block_leaves_the_cluster_unless_a_node_task_has_failed(
    fails: bool,
) -> None:
    took: list[float] = []

    async def bug() -> None:
        raise ZeroDivisionError("a bug in a task of the node")

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        machine = cluster.machines[3]

        async def live(process: SimulatedProcess) -> None:
            runtime = machine.runtime(process, lambda source, diagnostic: None)
            with trio.CancelScope() as scope:
                try:
                    async with open_in_runtime(
                        runtime,
                        machine.settings(),
                        attach_admin=attach_admin,
                        stops_gracefully=True,
                    ) as node:
                        await node.wait_ready(30.0)
                        took.append(cluster.now)
                        if fails:
                            node._kernel.tasks.spawn(bug)
                        else:
                            scope.cancel()
                        await trio.sleep_forever()
                except ZeroDivisionError:
                    assert fails
                finally:
                    took.append(cluster.now)

        cluster.start_soon(partial(machine.begin(cluster.hub).run, live))
        await cluster.wait_until(lambda: len(took) == 2, 60.0, "the block has ended")
        state = members.MemberState.DEAD if fails else members.MemberState.LEFT
        await cluster.wait_until(
            lambda: all(
                [m.state for m in node.members() if m.name == "n3"] == [state]
                for node in cluster.nodes
            ),
            30.0,
            f"the others hold it to be {state.name}",
        )

    run_cluster(scenario, 4, first=3)

    assert took[1] - took[0] < (0.001 if fails else 5.0)


# Starts and restarts.


@pytest.mark.guarantee("config-and-locks", "Crashes")
def test_a_full_restart_keeps_the_config_and_fencing_tokens_keep_increasing() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        tokens: list[int] = []

        async def hold(number: int) -> None:
            with suppress(LeaseLostError, MicroosError):
                async with cluster[number].sync.lock("ledger", ttl=1.0, wait=60.0) as lease:
                    tokens.append(lease.token)
                    await cluster[number].config.set("holder", len(tokens))
                    await trio.sleep_forever()

        for life in range(4):
            cluster.start_soon(partial(hold, life % 3))
            await cluster.wait_until(lambda: len(tokens) == life + 1, 30.0, "it has the lock")  # noqa: B023
            await cluster.sleep(0.5)
            for number in range(3):
                cluster.crash(number, silent=bool(life % 2))
            await cluster.sleep(0.2)
            for number in range(3):
                cluster.restart(number)
            await cluster.ready()
            assert (await cluster[0].config.read_latest("holder")).value == life + 1

        assert tokens == sorted(set(tokens))

    run_cluster(scenario, 3)


def test_a_restarted_node_replays_the_log_before_it_opens_and_reports_no_old_events() -> None:
    def proposed(cluster: Cluster) -> list[object]:
        diagnostics = [diagnostic for diagnostic in cluster.notes if diagnostic.node == 0]
        return [
            diagnostic.what
            for diagnostic in diagnostics
            if isinstance(diagnostic.what, RingEpochProposed)
        ]

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.wait_until(lambda: bool(proposed(cluster)), 30.0, "the ring has members")
        # The commit index reaches the disk with the next entries.
        for name in ("first", "second", "third"):
            await cluster[0].config.set(name, 1)
        await cluster.sleep(1.0)
        for number in range(3):
            cluster.crash(number)
        before = proposed(cluster)
        cluster.restart(0)
        await cluster.wait_until(lambda: len(cluster.nodes) == 1, 5.0, "it opened")

        assert cluster[0].config.get("first") == 1
        assert proposed(cluster) == before

    run_cluster(scenario, 3)


def test_a_duplicate_session_command_from_a_member_is_rejected() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        leader = cluster.leader()
        faulty = cluster[(leader + 1) % 3]._kernel
        session = await faulty.log.session(10.0, timeout=5.0)
        body = encode(PutDocument("default", "name", encode(1)))
        command = encode(LogCommand(ConfigStateMachine.number, session.id, 1000, 0, body))
        outcomes: list[str] = []

        async def send() -> None:
            deadline = faulty.runtime.clock.now() + 2.0
            try:
                await faulty.calls.attempt(
                    cluster[leader]._kernel.node_id, SUBMIT, command, deadline
                )
                outcomes.append("done")
            except MicroosError as error:
                outcomes.append(type(error).__name__)

        for number in range(3):
            cluster.disk(number, sync=0.1)  # The first is still pending when the others arrive.
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(send)

        assert sorted(outcomes) == ["RejectedError", "RejectedError", "done"]
        assert "internal_errors" not in cluster[leader].statistics().counters

    run_cluster(scenario, 3)


def test_a_completed_command_does_not_wake_the_node_again() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        node = cluster[0]._kernel
        group = node.log.group
        assert isinstance(group, MemberGroup)
        clock = node.runtime.clock
        outcomes: list[object] = []
        deadline = clock.now() + 0.5
        command = LogCommand(0, 0, 1, 0, b"")
        group.consensus.requests.add(PendingCommands([command], deadline, outcomes.append))
        await cluster.wait_until(lambda: bool(outcomes), 0.4)
        assert group.consensus.requests.next_retry(deadline + 1.0) == deadline + 1.0

    run_cluster(scenario, nodes=1)


def test_a_port_in_use_raises_an_error_that_names_the_remedy() -> None:
    said: list[UnavailableError] = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.wait_until(lambda: len(cluster.nodes) == 3, 1.0)
        host = cluster.outside_host("squatter")
        await host.listen(Address("10.0.0.4", PORT))

        async def start() -> None:
            machine = cluster.machines[3]
            try:
                await machine.live(machine.begin(cluster.hub))
            except UnavailableError as error:
                said.append(error)

        cluster.start_soon(start)
        await cluster.wait_until(lambda: bool(said), 1.0, "the command is rejected")

    run_cluster(scenario, 4, first=3)

    assert said[0].reason == "bind"
    assert f"10.0.0.4:{PORT}" in str(said[0])
    assert "a different port" in str(said[0])


def test_a_node_without_reachable_seeds_keeps_trying_and_reports_it() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.wait_until(lambda: len(cluster.nodes) == 1, 1.0)
        await cluster.sleep(120.0)
        alone = cluster[0].statistics()
        assert not alone.ready
        assert "no cluster found yet" in alone.reason
        assert all(seed in alone.reason for seed in cluster.seeds[1:])

        cluster.start(1)
        cluster.start(2)
        await cluster.ready()
        assert cluster[0].statistics().reason == ""

    run_cluster(scenario, 3, first=1)


def test_no_cluster_is_bootstrapped_before_all_seed_names_resolve() -> None:
    seeds = tuple(f"host{number}:{PORT}" for number in range(3))

    async def scenario(cluster: Cluster) -> None:
        cluster.hub.names["host0"] = ("10.0.0.1",)
        cluster.hub.names["host1"] = ("10.0.0.2",)
        for number in range(3):
            cluster.start(number, seeds=seeds)
        await cluster.sleep(30.0)
        assert not any(node.statistics().ready for node in cluster.nodes)

        cluster.hub.names["host2"] = ("10.0.0.3",)
        await cluster.ready(30.0)
        assert len({node.statistics().cluster for node in cluster.nodes}) == 1

    run_cluster(scenario, 3, first=0)


def test_a_single_name_as_seed_bootstraps_no_cluster() -> None:
    async def scenario(cluster: Cluster) -> None:
        # The same name resolves to another machine on each node.
        cluster.hub.names["nodes"] = ("10.0.0.1",)
        cluster.start(0, seeds=(f"nodes:{PORT}",))
        cluster.start(1, seeds=(f"nodes:{PORT}",))
        await cluster.sleep(30.0)
        assert not any(node.statistics().ready for node in cluster.nodes)
        assert all(
            "when the only seed is a DNS name" in n.statistics().reason for n in cluster.nodes
        )

        cluster.start(2, seeds=(f"nodes:{PORT}",), bootstrap="solo")

        await cluster.ready(60.0)
        assert len({node.statistics().cluster for node in cluster.nodes}) == 1

    run_cluster(scenario, 3, first=0)


def test_a_seed_that_moves_is_found_by_its_name() -> None:
    async def scenario(cluster: Cluster) -> None:
        cluster.hub.names["seed"] = ("10.0.0.9",)
        cluster.start(0, seeds=(f"seed:{PORT}",), bootstrap="join")
        cluster.start(1, seeds=(), bootstrap="solo")
        await cluster.sleep(10.0)
        assert f"10.0.0.9:{PORT}" in cluster[0].statistics().reason

        cluster.hub.names["seed"] = ("10.0.0.2",)

        await cluster.ready(20.0)
        assert not cluster[0]._kernel.members.gossip.core.seeds_missing()

    run_cluster(scenario, 2, first=0)


def test_a_lease_is_lost_at_its_deadline_even_if_elections_are_slow() -> None:
    late: list[float] = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready(120.0)
        owner = (cluster.leader() + 1) % 3
        # The node opens its long session first and waits for it.
        await cluster[owner].config.set("ledger", 1, timeout=60.0)
        await cluster.sleep(30.0)
        ends: list[float] = []

        async def hold() -> None:
            with suppress(LeaseLostError):
                async with cluster[owner].sync.lock("ledger", ttl=12.0):
                    session = next(s for s in sessions.values() if s.ttl == 12.0)
                    try:
                        while True:
                            ends[:] = [session.deadline]
                            await cluster.sleep(0.1)
                    finally:
                        late.append(cluster.machines[owner].machine_clock.now() - ends[0])

        group = cluster[owner]._kernel.log.group
        assert group is not None
        sessions = group.sessions._own
        cluster.start_soon(hold)
        await cluster.sleep(5.0)
        cluster.partition([owner], [n for n in range(3) if n != owner])
        await cluster.wait_until(lambda: bool(late), 60.0, "it was lost")

    run_cluster(scenario, 3, settings=Settings.wan())

    assert 0.0 <= late[0] < 0.001


def test_call_errors_contain_node_names() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        there, here = cluster[1]._kernel.node_id, cluster[0]._kernel
        cluster.crash(1)
        await cluster.sleep(0.1)
        with pytest.raises(UnavailableError, match="not connected to n1 "):
            await here.calls.attempt(there, "shop.price", b"", here.runtime.clock.now() + 1.0)

    run_cluster(scenario, 3)
