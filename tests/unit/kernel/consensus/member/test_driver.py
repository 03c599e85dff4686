"""The consensus driver: messages between Raft members, and handling of disk failures."""

from math import inf
from unittest.mock import MagicMock

import pytest
import trio

import microos
from microos._base.encoding.codec import encode
from microos._base.types import NodeId
from microos._kernel.consensus.member.driver import RaftDriver
from microos._kernel.consensus.member.group import MemberGroup
from microos._kernel.consensus.member.requests import PendingCommands, RaftRequests
from microos._kernel.consensus.member.uncommitted import UncommittedCommands
from microos.errors import NoQuorumError
from microos.raft.election import ElectionRole
from microos.raft.entry import LogCommand
from microos.raft.messages import AppendRequest, Message
from microos.settings._settings import tune
from microos.testing._sim.simulation import SECOND
from tests.support.scenarios.clients import following
from tests.support.simulator.disk_faults import set_disk_fault
from tests.support.simulator.scenario import Cluster, run_cluster


@pytest.mark.sim
@pytest.mark.slow
def test_the_next_command_carries_the_commit_index_to_followers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    without_entries: list[NodeId] = []
    dispatch = RaftDriver._dispatch

    def record(self: RaftDriver, node_id: NodeId, message: Message) -> None:
        if isinstance(message, AppendRequest) and not message.entries:
            without_entries.append(node_id)
        dispatch(self, node_id, message)

    monkeypatch.setattr(RaftDriver, "_dispatch", record)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(5.0)
        leader, follower = (cluster[(cluster.leader() + step) % 3] for step in (0, 1))
        for number in range(3):  # A random slow fsync would leave time for announcements.
            cluster.disk(number, sync=0.0002)
        without_entries.clear()
        for count in range(50):
            await leader.config.set("counter", count)
            async with leader.sync.lock("ledger"):
                pass
        assert len(without_entries) < 20

        await leader.config.set("counter", "last")
        await cluster.wait_until(
            lambda: follower.config.get("counter") == "last",
            0.02,
            "the follower learns it immediately",
        )

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_pending_reads_fail_when_the_members_disk_fails() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        cluster.partition([0], [1, 2])
        rejections: list[str] = []

        async def read() -> None:
            with pytest.raises(NoQuorumError) as rejected:
                await cluster[0].config.read_latest("orders", timeout=60.0)
            rejections.append(str(rejected.value))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            await cluster.sleep(1.0)
            assert rejections == []
            group = cluster[0]._kernel.log.group
            assert isinstance(group, MemberGroup)
            group.consensus._end(OSError("disk"))
            with trio.fail_after(0.1):
                await read()
        assert len(rejections) == 2

    run_cluster(scenario, 3)


@pytest.mark.slow
def test_a_confirmed_read_fails_if_the_disk_fails_before_the_member_has_caught_up() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        await cluster.sleep(5.0)
        leader, follower = cluster.leader(), (cluster.leader() + 1) % 3
        set_disk_fault(cluster.machines[follower], "stall", True)
        await cluster[leader].config.set("orders", 1)
        group = cluster[follower]._kernel.log.group
        assert isinstance(group, MemberGroup)
        cluster.sim.after(SECOND // 10, lambda: group.consensus._end(OSError("disk")))

        with pytest.raises(NoQuorumError):
            await cluster[follower].config.read_latest("orders", timeout=60.0)

    run_cluster(scenario, 3)


def test_a_turn_reads_its_messages_before_it_checks_the_timers() -> None:
    """Otherwise a node that was paused would suspect a leader whose heartbeats are waiting."""
    driver = MagicMock(_delayed_until=inf)
    driver._clock.now.return_value = 1.0

    RaftDriver.turn(driver)

    steps = [name for name, _, _ in driver.mock_calls]
    assert steps.index("inbox.drain") < steps.index("raft.wake")


def test_a_pending_command_is_resent_as_soon_as_there_is_a_new_leader() -> None:
    raft = MagicMock(election_timeout=1.0)
    other = MagicMock()
    requests = RaftRequests(
        other, other, raft, UncommittedCommands(raft), other, other, other, other
    )
    requests.add(PendingCommands([LogCommand(1, 1, 1, 0, b"")], inf, other))
    requests.propose(0.0)
    requests.propose(0.1)
    assert raft.propose.call_count == 1

    requests.retry_now()
    requests.propose(0.2)

    assert raft.propose.call_count == 2


@pytest.mark.sim
@pytest.mark.slow
@pytest.mark.seeds(1)
@pytest.mark.parametrize("writers", ["followers", "clients"])
def test_repeated_commands_do_not_keep_a_slow_leader_from_catching_up(
    writers: str, seed: int
) -> None:
    async def write(node: microos.Node, name: str) -> None:
        await node.config.set(name, 1, timeout=600.0)

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        for number in range(3, 7):
            await following(cluster, number)
        leader = cluster.leader()
        numbers = (
            [*range(3, 7)] if writers == "clients" else [(leader + 1) % 3, (leader + 2) % 3] * 2
        )
        for number in range(7):
            await write(cluster[number], "session")
        for number in range(3):
            cluster.disk(number, sync=0.05)  # With these settings, 20 commands per second.

        async with trio.open_nursery() as nursery:
            for count in range(300):
                nursery.start_soon(write, cluster[leader], f"burst{count}")
            for _ in range(30):
                for number in numbers:
                    nursery.start_soon(write, cluster[number], "steady")
                await cluster.sleep(1.5)

            await cluster[leader].config.set("last", 1, timeout=1.0)

    settings = tune(microos.Settings.lan(), raft={"append_entries_max": 1, "inflight_max": 1})
    run_cluster(scenario, 7, seed=seed, first=3, settings=settings)


def test_only_a_leaders_own_uncommitted_entries_make_a_command_a_repetition() -> None:
    log = [(1, b"inherited"), (2, b"committed"), (2, b"waiting")]
    raft = MagicMock(role=ElectionRole.LEADER, term=2, commit=0)
    raft.log.last_index = 3
    raft.log.slice = lambda low, high: [
        MagicMock(index=index, term=term, data=data)
        for index, (term, data) in enumerate(log[low - 1 : high], low)
    ]
    drop = UncommittedCommands(raft).drop_repetitions
    commands = [b"inherited", b"committed", b"waiting", b"new"]

    assert drop(commands) == [b"inherited", b"new"]
    raft.commit = 2
    assert drop(commands) == [b"inherited", b"committed", b"new"]
    raft.role = ElectionRole.FOLLOWER
    assert drop(commands) == commands
    raft.role, raft.term, log[2] = ElectionRole.LEADER, 4, (3, b"another leader's")
    assert drop(commands) == commands


def test_a_repeated_command_waits_for_its_original_until_the_leader_changes() -> None:
    command = LogCommand(1, 1, 1, 0, b"")
    raft = MagicMock(role=ElectionRole.LEADER, term=2, commit=0, election_timeout=1.0)
    raft.log.slice.return_value = [MagicMock(index=1, term=2, data=encode(command))]
    clock, done, other = MagicMock(), MagicMock(), MagicMock()
    requests = RaftRequests(clock, other, raft, UncommittedCommands(raft), *[other] * 4)
    requests.add(PendingCommands([command], inf, done))

    requests.propose(0.0)
    raft.propose.assert_not_called()

    raft.role = ElectionRole.FOLLOWER
    requests.retry_now()
    requests.propose(0.1)
    raft.propose.assert_called_once_with([encode(command)], 0.1)

    clock.now.return_value = 0.2
    requests.record_result((command.session, command.sequence), b"result")
    requests.complete_commands()
    done.assert_called_once_with([b"result"])


def test_an_overtaken_command_is_resent_but_not_one_that_stands_in_line() -> None:
    raft = MagicMock(election_timeout=1.0)
    clock = MagicMock()
    other = MagicMock()
    requests = RaftRequests(
        clock, other, raft, UncommittedCommands(raft), other, other, other, other
    )
    overtaken, committed, in_line = (LogCommand(1, 1, number, 0, b"") for number in (1, 2, 3))
    for now, command in [(0.0, overtaken), (0.1, committed), (0.2, in_line)]:
        requests.add(PendingCommands([command], inf, other))
        requests.propose(now)

    clock.now.return_value = 0.9
    requests.record_result((committed.session, committed.sequence), b"")
    requests.complete_commands()

    requests.propose(1.5)
    raft.propose.assert_called_with([encode(overtaken)], 1.5)
    requests.propose(2.0)  # The line has stopped moving.
    raft.propose.assert_called_with([encode(in_line)], 2.0)
