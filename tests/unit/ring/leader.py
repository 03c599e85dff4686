"""A planner with its log, for the tests of what a leader does to the ring."""

from typing import Literal

from microos._base.types import BootId, Incarnation, NodeId, Revision
from microos.ring.diagnostics import PlannerDiagnostic
from microos.ring.epochs import (
    RingCommand,
    RingCommandResult,
    RingState,
    RingTransition,
)
from microos.ring.planner import (
    RingCommandFinished,
    RingPlanner,
)
from microos.ring.reports import InSyncReport, RingMemberTable, RingMemberView
from microos.ring.ring import SLOTS, ReplicaOwner, slot_set
from microos.settings import RingSettings
from tests.unit.ring.log import Log

SETTINGS = RingSettings(batch_window=1.0, batch_window_max=2.0, replace_after=10.0)
State = Literal["alive", "suspect", "dead", "left"]


class Leader:
    """A planner, the log for its commands, and its member table. Time passes only in `run`."""

    def __init__(self, names: str = "", settings: RingSettings = SETTINGS) -> None:
        self.log = Log()
        self.settings = settings
        self.planner = RingPlanner(settings)
        self.now = 100.0
        self.views: dict[str, RingMemberView] = {}
        self.score = 0
        self.commands: list[tuple[float, RingCommand]] = []
        self.diagnostics: list[PlannerDiagnostic] = []
        self.is_responding = True
        for name in names:
            self.see(name)

    @property
    def state(self) -> RingState:
        return self.log.state

    def see(
        self,
        name: str,
        state: State = "alive",
        boot: int = 1,
        *,
        participate: bool = True,
        weight: int = 1,
        zone: str = "",
        incarnation: int | None = None,
    ) -> None:
        view = self.views.get(name)
        since = view.since if view and (view.state, view.boot) == (state, boot) else self.now
        self.views[name] = RingMemberView(
            NodeId(name),
            BootId(boot),
            Incarnation(boot if incarnation is None else incarnation),
            state,
            since,
            participate,
            weight,
            zone,
        )
        self.publish_members()

    def publish_members(self) -> None:
        views = tuple(self.views.values())
        self.planner.receive(RingMemberTable(views, self.score), self.now)
        self.step()

    def report(
        self, of: ReplicaOwner, slots: bytes | None = None, revision: int | None = None
    ) -> None:
        if slots is None:
            mine = [slot for slot in range(SLOTS) if of in self.state.next[slot]]
            slots = slot_set(mine)
        known = Revision(self.state.revision if revision is None else revision)
        self.planner.receive(InSyncReport(of, known, slots), self.now)
        self.step()

    def report_all(self) -> None:
        for of in self.state.owners():
            view = self.views.get(of.node_id)
            if view and view.boot == of.boot and view.state in ("alive", "suspect"):
                self.report(of)

    def apply(self, command: RingCommand) -> RingTransition:
        applied = self.log.do(command)
        self.planner.receive(self.state, self.now)
        return applied

    def step(self) -> None:
        self.planner.wake(self.now)
        self.planner.check()
        effects = self.planner.take()
        self.diagnostics += effects.diagnostics
        if effects.command is not None:
            self.commands.append((self.now, effects.command))
            if self.is_responding:
                result = self.apply(effects.command).result
                self.planner.receive(
                    RingCommandFinished(isinstance(result, RingCommandResult)), self.now
                )
                self.step()

    def run(self, seconds: float) -> list[RingCommand]:
        """Let time pass; return the commands submitted meanwhile."""
        before, end = len(self.commands), self.now + seconds
        while self.planner.deadline <= end:
            assert self.planner.deadline >= self.now
            self.now = self.planner.deadline
            self.step()
        self.now = end
        return [command for _, command in self.commands[before:]]

    def members(self) -> str:
        return "".join(
            f"{member.node_id}{member.boot if member.boot > 1 else ''}"
            for member in self.state.members
        )


def ring_of(names: str) -> Leader:
    """Return a leader whose first epoch is an hour old."""
    leader = Leader(names)
    leader.run(10.0)
    assert leader.members() == names
    leader.run(3600.0)
    leader.commands.clear()
    return leader
