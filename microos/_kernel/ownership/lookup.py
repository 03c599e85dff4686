"""The features' interface to the ring: slot ownership lookups and replica status reports."""

from collections.abc import Callable

import msgspec

from microos._base.encoding.codec import encode
from microos._kernel.calls.driver import CallDriver
from microos._kernel.consensus.log import ReplicatedLog
from microos._kernel.local.local_node import LocalNode
from microos._kernel.membership.directory import MemberDirectory
from microos._kernel.observability.telemetry import NodeTelemetry
from microos._kernel.ownership.state_machine import (
    REPORT,
    OwnershipProposer,
    OwnershipStateMachine,
)
from microos.raft.composite import StateMachineRestored
from microos.raft.diagnostics import BecameLeader, LeaderChanged
from microos.ring.diagnostics import OwnersDecommissioned, ReplicasLost
from microos.ring.epochs import RingCommand, RingCommandResult, RingState
from microos.ring.reports import InSyncReport
from microos.ring.ring import ReplicaOwner, Ring

TIMEOUT = 5.0
"""The timeout in seconds for ring commands and for status reports to the leader."""


class RingOwnership:
    """Connects the ring's state machine and proposer (`state_machine.py`) to the kernel."""

    def __init__(
        self,
        local: LocalNode,
        telemetry: NodeTelemetry,
        calls: CallDriver,
        members: MemberDirectory,
        log: ReplicatedLog,
    ) -> None:
        self._runtime = local.runtime
        self._calls = calls
        self._members = members
        self._log = log
        self._change_callbacks: list[Callable[[], None]] = []
        self._data_checks: list[Callable[[tuple[ReplicaOwner, ...]], bool]] = []
        """The functions that features have passed to `add_data_check`."""
        self.owner = ReplicaOwner(local.node_id, local.boot)
        """This process's identity as a replica owner."""

        # Every node applies the ring's commands, but the proposer is only active on the leader.
        self.state_machine = OwnershipStateMachine(self._on_ring_changed)
        self.proposer = OwnershipProposer(
            clock=local.runtime.clock,
            settings=local.settings.ring,
            state=lambda: self.state_machine.state,
            member_table=lambda: members.adverts.table(
                log.configuration.voters, local.files.identity.epoch
            ),
            leads=log.leads,
            submit=self._submit,
            observe=self.report_event,
        )

        # The proposer plans again whenever a report arrives, or the members or the leader change.
        calls.serve_inline(REPORT, self.proposer.reported)
        members.on_change(self.proposer.notify)
        telemetry.subscribe(BecameLeader, lambda diagnostic: self.proposer.notify())
        telemetry.subscribe(LeaderChanged, lambda diagnostic: self.proposer.notify())

    def current(self) -> tuple[Ring, RingState]:
        """Return the ring and its replicated state, as applied on this node."""
        return self.state_machine.ring, self.state_machine.state

    def on_change(self, callback: Callable[[], None]) -> None:
        """Call `callback` whenever the ring changes."""
        self._change_callbacks.append(callback)

    def add_data_check(self, has_data: Callable[[tuple[ReplicaOwner, ...]], bool]) -> None:
        """Let a feature say whether the departure of some owners puts application data at risk.

        Args:
            has_data: Receives the departed owners, and returns whether one of them or a current
                owner has stored application data.
        """
        self._data_checks.append(has_data)

    def report(self, report: InSyncReport) -> None:
        """Report to the leader which replicas on this node are in sync."""
        leader = self._log.leader
        if leader == self.owner.node_id:
            self.proposer.report(report)
        elif leader is not None:
            # Reports are resent periodically, so a failure can be ignored.
            deadline = self._runtime.clock.now() + TIMEOUT
            self._calls.post(leader, REPORT, encode(report), deadline, lambda outcome: None)

    def report_event(self, event: object) -> None:
        """Log an event from the ring's state machine or planner, unless the event is stale."""
        if isinstance(event, ReplicasLost | OwnersDecommissioned):
            has_data = any(check(event.owners) for check in self._data_checks)
            event = msgspec.structs.replace(event, application_data=has_data)
        # Suppress events while replaying old Raft entries, because other nodes have already logged
        # those events.
        if self._log.caught_up.is_set() and not isinstance(event, StateMachineRestored):
            self._runtime.observe("ring", event)

    async def _submit(self, command: RingCommand) -> RingCommandResult:
        return await self._log.execute(OwnershipStateMachine, command, timeout=TIMEOUT)

    def _on_ring_changed(self, ring: Ring) -> None:
        self.proposer.notify()
        self._supersede_predecessor()
        for callback in self._change_callbacks:
            callback()

    def _supersede_predecessor(self) -> None:
        """Raise this process's incarnation number above that of the node's previous process.

        The incarnation number can regress if the member file is lost. After a full cluster restart,
        gossip no longer remembers the old number, so without this step the ring would permanently
        reject this process as outdated.
        """
        newest = self.state_machine.state.newest.get(self.owner.node_id)
        if newest is None:
            return
        incarnation, boot = newest
        if boot != self.owner.boot:
            self._members.gossip.update(lambda gossip, now: gossip.supersede(incarnation, now))
