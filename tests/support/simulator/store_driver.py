"""The KV store of one process in the `cores` layer, and the leader's ring proposals.

This runs `kv/_memory/driver.py` and the proposer in `_kernel/ownership/state_machine.py` on the
event heap.

    log ─▶ SharingStateMachine ─▶ RingChanged ─▶ StoreCore ─ requests ─▶ Calls ─▶ another StoreCore
    views (late, wrong) ─▶ MembersUp ─────────┘ └ report ─▶ leader: Planner ─▶ command ─▶ log
"""

from collections.abc import Callable
from math import inf
from typing import cast

import msgspec

from microos._base.encoding.codec import encode
from microos._base.telemetry.metric_registry import Registry
from microos._base.types import NodeId
from microos._kernel.calls.driver import CallDriver
from microos._kernel.calls.peer import DeferredResponder
from microos._kernel.kernel import Kernel
from microos._kernel.ownership.state_machine import NUMBER, REPORT, OwnershipProposer
from microos.kv._memory.driver import StoreDriver
from microos.ring.core import StoreCore
from microos.ring.epochs import RingCommand, RingCommandResult
from microos.ring.messages import AnyRingResponse, ReplicaCode, RingRequest
from microos.ring.planner import RingPlanner
from microos.ring.reports import InSyncReport, RingMemberTable, RingMemberView
from microos.ring.ring import ReplicaOwner
from microos.settings import KvSettings, RingSettings
from microos.testing._sim.simulation import SECOND
from tests.support.simulator.heap_clock import HeapAlarm
from tests.support.simulator.member import Member
from tests.support.simulator.rings import Rings, SharingStateMachine
from tests.support.simulator.workloads.cores_config import Agent

POLL_INTERVAL = SECOND // 4
PLAN_INTERVAL = SECOND // 20
"""Nanoseconds between runs of the planner on the leader."""

Views = Callable[[], tuple[RingMemberView, ...]]


class _HeapKernel:
    """The part of `Kernel` that the store uses."""

    def __init__(
        self,
        member: Member,
        calls: CallDriver,
        views: Views,
        set_in_sync_epoch: Callable[[int], None],
    ) -> None:
        host = member.host
        self.runtime = host.runtime
        self.owner = ReplicaOwner(host.id, host.boot_id)
        self.calls = calls
        # This object stands in for all other parts of the kernel.
        self.members = self.adverts = self.ring = self.state_machines = self.paths = self
        self.open = ()
        self.tasks = self.portal = self.telemetry = self.readiness = self.shutdown = self
        self.views = views
        self.returning = dict
        self.metrics = Registry()
        # Operations are started with `post`, which records no spans and never waits for room.
        self.recorder = self.backpressure = None
        self.set_in_sync_epoch = set_in_sync_epoch
        self.spawn = self.on_change = self.on_start = self.on_stop = _ignore
        self.add_condition = self.add_handover = self.set_fill_progress = _ignore
        self.add_queues = self.on_timeline_replaced = self.on_kill_expected = _ignore
        self.all = tuple  # Without member names, errors show node IDs.
        self._member = member

    def report(self, report: InSyncReport) -> None:
        leader = self._member.leader
        if leader is not None:
            self.calls.post(leader, REPORT, encode(report), self.runtime.clock.now() + 1.0, _ignore)

    def internal_error(self, source: str, error: Exception) -> None:
        raise error


class HeapStoreDriver(StoreDriver):
    """The KV store driver of one process.

    Args:
        views: Returns this process's view of the members.
        report_in_sync: Announces that all local replicas are in sync as of a ring epoch.
    """

    def __init__(
        self,
        member: Member,
        calls: CallDriver,
        state_machine: SharingStateMachine,
        rings: Rings,
        settings: KvSettings,
        *,
        views: Views,
        report_in_sync: Callable[[int], None],
    ) -> None:
        host = member.host
        kernel = _HeapKernel(member, calls, views, report_in_sync)
        super().__init__(cast(Kernel, kernel), settings, participates=True)
        self._alarm = HeapAlarm(host.clock, self._deadline, self._wake)
        self.proposer: OwnershipProposer | None = None
        self._host = host
        self._sim = host.sim
        self._state_machine = state_machine
        self._rings = rings
        self._views = views
        self._seen: tuple[RingMemberView, ...] = ()
        self._turn_ns = host.cluster.config.turn_ns
        self._turns = host.random("turns")
        self._callbacks: dict[int, Callable[[object], None]] = {}
        """The completion callback of each operation in flight."""
        calls.serve_inline(REPORT, self._take_report)
        state_machine.on_change = lambda _: self._ring_changed()
        self._start()
        self._watch(self.core)
        self._poll_members()

    def _watch(self, core: StoreCore) -> None:
        """Check that requests addressed to an earlier boot of this node are never served."""
        serve = core.serve

        def watched(
            request: RingRequest, sender: NodeId, now: float, handle: int, timeout_ms: float = inf
        ) -> AnyRingResponse | None:
            response = serve(request, sender, now, handle, timeout_ms)
            if request.boot != core.me.boot and not (
                response and response.code & ReplicaCode.WRONG_BOOT
            ):
                self._sim.fail("safety", "kv.boot", f"{core.me} served {request}")
            return response

        core.serve = watched  # type: ignore[method-assign]

    def _poll_members(self) -> None:
        """Poll for membership changes, so that they are noticed with a delay."""
        views = self._views()
        if views != self._seen:
            self._seen = views
            self._members_changed()
        self._later_on(POLL_INTERVAL, self._poll_members)

    def _ring_changed(self) -> None:
        if self._state_machine.state.revision:
            self.core.receive(self._state_machine.moved, self.scheduler.now())
            self._pump(self.core)

    def post(
        self, begin: Callable[[StoreCore, float], int], done: Callable[[object], None]
    ) -> None:
        """Start an operation on the core, and call `done` with its result.

        Raises:
            OverloadedError: If too many operations are in flight.
        """
        self._callbacks[begin(self.core, self.scheduler.now())] = done
        if self._turn_ns:
            # Mimic a real node, which flushes requests at the end of each event loop turn.
            delay = 1 + self._turns.randrange(self._turn_ns)
            self._later_on(delay, lambda: self._pump(self.core))
        else:
            self._pump(self.core)

    def _finish(self, number: int, result: object) -> None:
        self._callbacks.pop(number)(result)

    def _pump(self, core: StoreCore) -> None:
        super()._pump(core)
        if self._sim.executed & 127 == 0 and not self._pumping:
            core.check()

    def _take_report(self, body: bytes, sender: NodeId, later: DeferredResponder) -> bytes:
        return b"\xc0" if self.proposer is None else self.proposer.reported(body, sender, later)

    def _later_on(self, delay: int, fn: Callable[[], None]) -> None:
        gate = self._host.gate
        self._sim.after(delay, lambda: gate(fn))


class HeapProposer(OwnershipProposer):
    """Proposes ring changes for one node, running the planner at a fixed interval.

    Args:
        views: Returns this process's view of the members.
    """

    def __init__(
        self, agent: Agent, state_machine: SharingStateMachine, settings: RingSettings, views: Views
    ) -> None:
        super().__init__(
            clock=agent.host.clock,
            settings=settings,
            state=lambda: state_machine.state,
            member_table=self._members,
            leads=lambda: agent.term_led() is not None,
            submit=self._execute,
            observe=lambda note: agent.host.note("ring", note),
        )
        self._agent = agent
        self._views = views
        agent.member.nursery.start_soon(self.run)

    async def _execute(self, command: RingCommand) -> RingCommandResult:
        return SharingStateMachine.unwrap(await self._agent.submit(NUMBER, encode(command)))

    def _members(self) -> RingMemberTable:
        inside = self._agent.member.state_machines.configuration.members()
        views = (msgspec.structs.replace(v, participate=v.node_id in inside) for v in self._views())
        return RingMemberTable(tuple(views), 0)

    async def run(self) -> None:
        while True:
            if not self.leads():
                self._planner = None
            elif self._planner is None:
                self._planner = RingPlanner(self.settings)
            if self._planner is None or not await self._submit_next_command(self._planner):
                await self._agent.host.wait(PLAN_INTERVAL)


def _ignore(*_: object) -> None:
    """Do nothing: the simulator does not run this part of the node."""
