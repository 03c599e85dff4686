"""The replicated ring, and the leader's proposals for it."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from microos._base.encoding.codec import encode
from microos._base.timing.clock import SystemClock
from microos._base.types import BootId, Incarnation, Index, NodeId, SessionId, Term, pack_position
from microos._kernel.ownership.state_machine import (
    OwnershipProposer,
    OwnershipStateMachine,
)
from microos.errors import MicroosError, NoQuorumError, RemoteProtocolError, UncertainError
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import CommandRejected
from microos.ring.diagnostics import PlannerDiagnostic, RingEpochProposed, RingRemovalsHeld
from microos.ring.epochs import (
    PauseRing,
    ResumeRing,
    RingCommand,
    RingCommandResult,
    RingState,
    SettleSlots,
)
from microos.ring.reports import InSyncReport, RingMemberTable, RingMemberView
from microos.ring.ring import SLOTS, Ring, slot_set
from microos.settings import RingSettings
from tests.unit.ring.log import owner, proposal

SESSION = SessionId(7)


class Log:
    """Applies each command to several replicas of the state machine."""

    def __init__(self, *state_machines: OwnershipStateMachine, epoch: int = 1) -> None:
        self.state_machines = state_machines
        self.epoch = epoch
        self.index = 0
        self.events: list[object] = []

    def apply(self, command: bytes) -> bytes:
        self.index += 1
        stamp = CommandStamp(self.epoch, Index(self.index), Term(1), 10 * self.index)
        outcomes = [
            state_machine.apply(SESSION, command, stamp) for state_machine in self.state_machines
        ]
        for state_machine in self.state_machines:
            state_machine.check()
        assert all(outcome == outcomes[0] for outcome in outcomes)
        self.events += outcomes[0].events
        return outcomes[0].result

    def do(self, command: RingCommand) -> RingCommandResult | CommandRejected:
        return OwnershipStateMachine.decode_result(self.apply(encode(command)))


# State machine.


def test_revisions_contain_the_epoch_of_the_cluster() -> None:
    state_machine = OwnershipStateMachine()

    done = Log(state_machine, epoch=3).do(proposal(1, "abc"))

    revision = pack_position(3, 1)
    assert done == RingCommandResult(state_machine.state.revision, 1, SLOTS)
    assert state_machine.ring.revision == state_machine.ring.positions[5] == revision
    assert state_machine.number == 5


def test_each_change_publishes_one_new_snapshot() -> None:
    told: list[Ring] = []
    log = Log(OwnershipStateMachine(told.append))

    log.do(proposal(1, "abc"))
    log.do(proposal(1, "abc"))
    log.do(ResumeRing())
    log.do(PauseRing("operator"))

    assert [ring.paused for ring in told] == ["", "operator"]
    assert told[-1] is log.state_machines[0].ring
    assert isinstance(log.events[0], RingEpochProposed)


@pytest.mark.parametrize("command", [b"", b"\xc1", b"\x93\x01\x01\x01", encode([9, 1])])
def test_every_member_rejects_a_malformed_command_in_the_same_way(command: bytes) -> None:
    log = Log(OwnershipStateMachine(), OwnershipStateMachine())

    rejected = OwnershipStateMachine.decode_result(log.apply(command))

    assert isinstance(rejected, CommandRejected) and rejected.reason == "bad_request"
    assert log.state_machines[0].snapshot() == b""


def test_a_rejected_command_returns_a_result() -> None:
    rejected = Log(OwnershipStateMachine()).do(proposal(9, "abc"))

    assert isinstance(rejected, CommandRejected)
    assert (rejected.error, rejected.reason) == ("ConflictError", "version")


def test_a_restored_state_behaves_like_the_original() -> None:
    state_machine, restored = OwnershipStateMachine(), OwnershipStateMachine()
    log = Log(state_machine)
    for names in ("abcd", "abc2d", "abd"):
        log.do(proposal(state_machine.state.number + 1, names))
    log.do(SettleSlots(slot_set(range(0, SLOTS, 2)), state_machine.state.revision))

    restored.restore(state_machine.snapshot())

    restored.check()
    assert (restored.state, restored.snapshot()) == (state_machine.state, state_machine.snapshot())
    both = Log(state_machine, restored)
    both.index = log.index
    both.do(proposal(4, "abde"))
    assert restored.snapshot() == state_machine.snapshot()


def test_the_snapshot_of_the_empty_state_is_empty() -> None:
    told: list[Ring] = []
    state_machine = OwnershipStateMachine(told.append)
    assert state_machine.snapshot() == b""
    Log(state_machine).do(proposal(1, "abc"))

    state_machine.restore(b"")

    assert (state_machine.state, state_machine.snapshot()) == (RingState(), b"")
    assert told[-1] == Ring()


@pytest.mark.parametrize("data", [b"\x90", b"xy"])
def test_restoring_malformed_bytes_is_rejected_and_changes_nothing(data: bytes) -> None:
    state_machine = OwnershipStateMachine()
    Log(state_machine).do(proposal(1, "abc"))
    before = state_machine.state

    with pytest.raises(RemoteProtocolError):
        state_machine.restore(data)

    assert state_machine.state is before


def test_different_states_have_different_snapshots() -> None:
    state_machine = OwnershipStateMachine()
    log = Log(state_machine)
    snapshot = [state_machine.snapshot()]
    for command in (proposal(1, "abc"), PauseRing("x"), ResumeRing(), proposal(2, "abd")):
        log.do(command)
        snapshot.append(state_machine.snapshot())

    assert len({*snapshot}) == len(snapshot)


def test_the_ring_ignores_ended_sessions() -> None:
    state_machine = OwnershipStateMachine()
    Log(state_machine).do(proposal(1, "abc"))
    stamp = CommandStamp(1, Index(2), Term(1), 10**12)

    assert state_machine.on_sessions_ended((SESSION,), stamp) == ()


# Proposer.


class Group:
    """A Raft group with one log, and its leader's view of the members."""

    def __init__(self) -> None:
        self.state_machine = OwnershipStateMachine()
        self.log = Log(self.state_machine)
        self.stuck: RingState | None = None
        """The state applied here, if it lags behind the log."""
        self.leading = True
        self.views: dict[str, RingMemberView] = {}
        self.failures: list[MicroosError] = []
        self.submitted: list[bytes] = []
        self.looks = 0
        self.diagnostics: list[PlannerDiagnostic] = []
        self.proposer = OwnershipProposer(
            clock=SystemClock(),
            settings=RingSettings(),
            state=lambda: self.stuck or self.state_machine.state,
            member_table=self.member_table,
            leads=lambda: self.leading,
            submit=self.submit,
            observe=self.diagnostics.append,
        )

    def see(self, names: str, state: str = "alive") -> None:
        for name in names:
            self.views[name] = RingMemberView(
                NodeId(name),
                BootId(1),
                Incarnation(1),
                state,  # type: ignore[arg-type]
                trio.current_time(),
            )
        self.proposer.notify()

    def member_table(self) -> RingMemberTable:
        self.looks += 1
        return RingMemberTable(tuple(self.views.values()), 0)

    async def submit(self, command: RingCommand) -> RingCommandResult:
        self.submitted.append(encode(command))
        await trio.sleep(0.05)
        if self.failures:
            raise self.failures.pop(0)
        return OwnershipStateMachine.unwrap(self.log.apply(encode(command)))

    def members(self) -> str:
        return "".join(member.node_id for member in self.state_machine.state.members)

    def report_all(self) -> None:
        for name in self.views:
            everything = slot_set(range(SLOTS))
            self.proposer.report(
                InSyncReport(owner(name), self.state_machine.state.revision, everything)
            )


@asynccontextmanager
async def at_work() -> AsyncIterator[Group]:
    group = Group()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(group.proposer.run)
        await trio.testing.wait_all_tasks_blocked()
        yield group
        nursery.cancel_scope.cancel()


async def test_the_leader_proposes_a_ring_of_its_members_and_settles_it(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with at_work() as group:
        group.see("abc")
        await trio.sleep(3.0)
        assert group.members() == "abc"
        group.see("d")
        await trio.sleep(3.0)
        assert group.members() == "abcd" and group.state_machine.state.joint()

        group.report_all()
        await trio.sleep(1.0)

        assert group.state_machine.state.joint() == ()


async def test_a_node_that_does_not_lead_proposes_nothing_and_forgets_its_planner(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with at_work() as group:
        group.see("abcd")
        await trio.sleep(3.0)
        group.see("e")
        await trio.sleep(3.0)
        group.leading = False
        group.proposer.notify()
        await trio.sleep(1.0)
        group.looks = 0
        group.report_all()
        await trio.sleep(600.0)
        assert group.looks == 0

        group.leading = True
        group.proposer.notify()
        await trio.sleep(5.0)
        assert group.state_machine.state.joint()
        group.report_all()
        await trio.sleep(1.0)

        assert group.state_machine.state.joint() == ()


@pytest.mark.parametrize("error", [NoQuorumError("none"), UncertainError("lost")])
async def test_the_planner_runs_again_after_a_failed_command(
    autojump_clock: trio.testing.MockClock, error: MicroosError
) -> None:
    async with at_work() as group:
        group.failures.append(error)
        group.see("abc")

        await trio.sleep(5.0)

        assert len(group.submitted) == 2
        assert group.members() == "abc"


async def test_a_rejected_command_is_retried_only_after_a_delay(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with at_work() as group:
        group.see("abc")
        await trio.sleep(3.0)
        group.submitted.clear()
        group.stuck = group.state_machine.state
        group.log.do(proposal(2, "abcd"))
        group.see("e")

        await trio.sleep(4.0)

        assert 3 <= len(group.submitted) <= 4.0 / 0.25


async def test_a_withheld_removal_is_reported(autojump_clock: trio.testing.MockClock) -> None:
    async with at_work() as group:
        group.see("abcde")
        await trio.sleep(5.0)
        group.see("cde", "dead")

        await trio.sleep(60.0)

        assert group.diagnostics == [RingRemovalsHeld((NodeId("c"), NodeId("d"), NodeId("e")), 2)]
        assert group.state_machine.ring.paused == "removals"


async def test_the_planner_runs_every_second_on_the_leader(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with at_work() as group:
        group.see("abc")
        await trio.sleep(5.0)
        group.looks = 0

        await trio.sleep(10.0)

        assert group.looks == pytest.approx(10.0, abs=1)
