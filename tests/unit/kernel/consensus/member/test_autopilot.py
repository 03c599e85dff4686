"""When the autopilot runs, and what it sees."""

from types import SimpleNamespace
from typing import Literal, cast

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from microos._base.timing.clock import SystemClock
from microos._base.types import NodeId
from microos._kernel.consensus.member.autopilot import AutopilotDriver
from microos._kernel.consensus.member.driver import RaftDriver
from microos.raft.entry import Configuration, ConfigurationChange
from microos.raft.health import MemberHealth
from microos.raft.sessions import CLUSTER_VERSION
from microos.settings import Settings

A, B, C, D = (NodeId(letter * 32) for letter in "abcd")
RAFT = replace(Settings.local().raft, dead_after=3.0)
E = RAFT.election_timeout_max


ALIVE = MemberHealth("alive", 0.0)


class Group:
    """A fake Raft group in which all followers respond except the silent ones."""

    def __init__(self) -> None:
        self.requests = self.inbox = self
        self.leading = True
        self.cluster_version = CLUSTER_VERSION
        self.configuration = Configuration(voters=(A, B, C))
        self.silent: dict[NodeId, float] = {}
        self.changes: list[ConfigurationChange] = []
        self.transfers: list[NodeId] = []
        self.looks = 0
        self.leader = A

    def leads(self) -> bool:
        return self.leading

    def change(self, change: ConfigurationChange) -> None:
        self.changes.append(change)

    def transfer(self, to: NodeId) -> None:
        self.transfers.append(to)

    def last_contact(self, node_id: NodeId) -> float | None:
        return self.silent.get(node_id, trio.current_time())

    @property
    def raft(self) -> SimpleNamespace:
        followers = [node for node in self.configuration.members() if node != A]
        progress = dict.fromkeys(followers, SimpleNamespace(match=9))
        return SimpleNamespace(
            commit=9,
            applied=9,
            own_term_committed=True,
            configuration=self.configuration,
            leadership=SimpleNamespace(
                pending_change_index=0,
                transferee=None,
                replication=SimpleNamespace(progress=progress),
            ),
        )


def autopilot(group: Group, members: dict[NodeId, MemberHealth]) -> AutopilotDriver:
    def look_at_members() -> dict[NodeId, MemberHealth]:
        group.looks += 1  # The autopilot does this once in each run.
        return members

    return AutopilotDriver(
        clock=SystemClock(),
        settings=RAFT,
        node_id=A,
        consensus=cast(RaftDriver, group),
        members=look_at_members,
        count_leaders=lambda: 1,
    )


async def run_for(autopilot: AutopilotDriver, seconds: float) -> None:
    with trio.move_on_after(seconds):
        await autopilot.run()


async def test_the_autopilot_runs_only_on_the_leader_at_each_timeout_and_change(
    autojump_clock: trio.testing.MockClock,
) -> None:
    group = Group()
    group.leading = False
    careful = autopilot(group, dict.fromkeys((A, B, C), ALIVE))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(careful.run)
        await trio.sleep(10 * E)
        assert group.looks == 0

        group.leading = True
        careful.notify()
        await trio.sleep(9.5 * E)
        assert group.looks == 10
        careful.notify()
        await trio.testing.wait_all_tasks_blocked()
        assert group.looks == 11
        nursery.cancel_scope.cancel()
    assert not group.changes


@pytest.mark.parametrize("state", ["left", "dead", "stopped"])
async def test_a_voter_that_left_is_replaced_immediately_and_a_dead_one_after_dead_after(
    state: Literal["left", "dead", "stopped"], autojump_clock: trio.testing.MockClock
) -> None:
    group = Group()
    group.configuration = Configuration(voters=(A, B, C), learners=(D,))
    now = trio.current_time()
    group.silent[C] = now
    careful = autopilot(group, {A: ALIVE, B: ALIVE, C: MemberHealth(state, now), D: ALIVE})

    await run_for(careful, RAFT.dead_after - E)
    early = list(group.changes)
    await run_for(careful, 2 * E)

    expected = ConfigurationChange(add_voters=(D,), remove=(C,))
    assert early[:1] == ([expected] if state == "left" else [])
    assert expected in group.changes


async def test_no_change_is_proposed_without_a_responsive_majority(
    autojump_clock: trio.testing.MockClock,
) -> None:
    group = Group()
    group.configuration = Configuration(voters=(A, B, C), learners=(D,))
    group.silent = {B: trio.current_time(), C: trio.current_time()}
    members = {A: ALIVE, B: ALIVE, C: MemberHealth("left", 0.0), D: ALIVE}
    await trio.sleep(2 * E)

    await run_for(autopilot(group, members), 10 * RAFT.dead_after)

    assert group.changes == []
