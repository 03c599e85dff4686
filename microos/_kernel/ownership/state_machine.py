"""The state machine that assigns ring slots to nodes, and the leader's task that updates it.

    log ──▶ OwnershipStateMachine ──▶ Ring: an immutable snapshot for lookups
                  │
                  ▼ state
    OwnershipProposer ── RingPlanner (a core) ──▶ submit ──▶ log
                  ▲
                  └ member table, owners' reports

`ring/epochs.py` applies the commands, and `ring/planner.py` decides which command to issue next.
This module connects both of them to the Raft log, the clock and the leader election.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import msgspec

from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.encoding.codec import Decoder
from microos._base.failures.exceptions import error_from_name
from microos._base.timing.clock import Clock, next_second
from microos._base.types import NodeId, Revision, SessionId, pack_position
from microos._kernel.calls.peer import DeferredResponder
from microos.errors import MicroosError
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import TypedStateMachine
from microos.ring.diagnostics import PlannerDiagnostic
from microos.ring.epochs import (
    RingCommand,
    RingCommandRejected,
    RingCommandResult,
    RingState,
    RingTransition,
    apply,
    decode_state,
    encode_state,
)
from microos.ring.placement import PlacementCache
from microos.ring.planner import RingCommandFinished, RingPlanner
from microos.ring.reports import InSyncReport, RingMemberTable
from microos.ring.ring import Ring
from microos.settings import RingSettings

NUMBER = 5

REPORT = "microos.ring.report"
"""The leader's endpoint for owners' `InSyncReport` messages."""

decode_report: Decoder[InSyncReport] = Decoder(InSyncReport)


class OwnershipStateMachine(TypedStateMachine[RingCommand, RingCommandResult, msgspec.Raw]):
    """The state machine that records the owners of each ring slot."""

    number = NUMBER
    name = "ring"

    def __init__(self, on_change: Callable[[Ring], None] = lambda ring: None) -> None:
        """Create an empty ring.

        Args:
            on_change: Called with each new snapshot, in the turn that applies the command.
        """
        self._on_change = on_change
        self._scores = PlacementCache()
        self.state = RingState()
        """The complete, immutable state."""
        self.ring = Ring()
        """An immutable snapshot for lookups, as applied by this member."""
        self._encoded = b""

    def execute(
        self, command: RingCommand, session: SessionId, stamp: CommandStamp, events: list[object]
    ) -> RingCommandResult:
        """Apply one command. Cost: 5 to 20 ms for `ProposeRingEpoch`, 2 ms for others."""
        revision = Revision(pack_position(stamp.epoch, stamp.index))
        applied = self._apply(self.state, command, revision)
        if applied.state is not self.state:
            self._set_state(applied.state)
        if isinstance(applied.result, RingCommandRejected):
            raise error_from_name(
                applied.result.error, applied.result.message, applied.result.reason
            )
        events += applied.diagnostics
        return applied.result

    def _apply(self, state: RingState, command: RingCommand, revision: Revision) -> RingTransition:
        return apply(state, command, revision, self._scores)

    # Snapshots and invariants.

    def dump(self) -> msgspec.Raw:
        return msgspec.Raw(self._encoded)  # The ring core handles its own encoding and validation.

    def load(self, state: msgspec.Raw) -> None:
        self._set_state(decode_state(bytes(state)) if state else RingState())

    def _set_state(self, state: RingState) -> None:
        self.state = state
        self.ring = state.ring(self.ring)
        self._encoded = _encoded(state)
        self._on_change(self.ring)

    def check(self) -> None:
        """Assert all invariants. Cost: O(slots), plus computing one placement table."""
        self.state.check()
        self.ring.check()
        assert self.ring == self.state.ring()
        assert self._encoded == _encoded(self.state)


def _encoded(state: RingState) -> bytes:
    return encode_state(state) if state.revision else b""


@dataclass(eq=False, repr=False, kw_only=True)
class OwnershipProposer:
    """Submits the planner's commands while this node is the Raft leader.

    Args:
        state: Returns the ring state, as applied on this node.
        member_table: Returns the member table and this node's own health score.
        leads: Returns whether this node is the leader.
        submit: Commits a command and returns its result. It raises the same exceptions as
            `kernel.log.execute`.
        observe: Called with each of the planner's diagnostic events.
    """

    clock: Clock
    settings: RingSettings
    state: Callable[[], RingState]
    member_table: Callable[[], RingMemberTable]
    leads: Callable[[], bool]
    submit: Callable[[RingCommand], Awaitable[RingCommandResult]]
    observe: Callable[[PlannerDiagnostic], None]

    def __post_init__(self) -> None:
        self._planner: RingPlanner | None = None
        self._notified = ResettableEvent()

    def notify(self) -> None:
        """Run the planner now, because the leader, the members or the ring has changed."""
        self._notified.set()

    def report(self, report: InSyncReport) -> None:
        """Process an owner's replica status report. This is a no-op except on the leader.

        Owners resend their reports while any of their slots is changing owners, so a newly elected
        leader also receives the reports.
        """
        if self._planner is not None:
            self._planner.receive(report, self.clock.now())
            self.notify()

    def reported(self, body: bytes, sender: NodeId, responder: DeferredResponder) -> bytes:
        """Serve a call to `REPORT`.

        Raises:
            RemoteProtocolError: If the body isn't a report.
        """
        report = decode_report(body)
        if report.owner.node_id == sender:
            self.report(report)
        return b"\xc0"  # None, in MessagePack.

    async def run(self) -> None:
        """Run the planner on the leader after each change, and at least once per second."""
        while True:
            self._notified.clear()
            if not self.leads():
                self._planner = None
                await self._notified.wait()
                continue
            if self._planner is None:
                self._planner = RingPlanner(self.settings)
            has_submitted = await self._submit_next_command(self._planner)
            if not has_submitted:
                wake_at = min(self._planner.deadline, next_second(self.clock.now()))
                with self.clock.timeout_at(wake_at):
                    await self._notified.wait()

    async def _submit_next_command(self, planner: RingPlanner) -> bool:
        """Submit the planner's next command, and return whether there was one."""
        # Give the planner the current ring and members, and let it decide.
        now = self.clock.now()
        planner.receive(self.state(), now)
        planner.receive(self.member_table(), now)
        planner.wake(now)
        effects = planner.take()
        for diagnostic in effects.diagnostics:
            self.observe(diagnostic)
        if effects.command is None:
            return False

        try:
            await self.submit(effects.command)
        except MicroosError:
            # If the command was committed anyway, the planner will see that in the ring's state.
            is_accepted = False
        else:
            is_accepted = True

        # Tell the planner how its command has ended, and what the ring looks like now.
        now = self.clock.now()
        planner.receive(self.state(), now)
        planner.receive(RingCommandFinished(is_accepted), now)
        return True
