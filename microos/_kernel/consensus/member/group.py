"""A member's part in the Raft group: consensus, sessions, and the leader's duties.

recovered log ─▶ Raft core ─▶ RaftDriver ◀─▶ SessionManager
                                  ▲
                                  └─ AutopilotDriver (chooses the voters, on the leader)

Threads: node only.
"""

from collections.abc import Iterator
from contextlib import suppress
from math import inf

import trio

from microos._base import limits
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.timing.clock import next_second
from microos._base.types import BootId, Index, NodeId, SessionId
from microos._kernel.calls.capacity import WeightedSemaphore
from microos._kernel.consensus.disk.snapshot_transfer import SnapshotTransfers
from microos._kernel.consensus.disk.storage import RaftStorage, StorageStatus
from microos._kernel.consensus.feed.protocol import CONFIRMATION_AGE, SLOW_LINK
from microos._kernel.consensus.freshness import Freshness
from microos._kernel.consensus.member.autopilot import AutopilotDriver
from microos._kernel.consensus.member.driver import RaftDriver
from microos._kernel.consensus.member.majority import explain_unavailability
from microos._kernel.consensus.parts import GroupParts
from microos._kernel.consensus.sessions.driver import SessionManager
from microos._kernel.local.files import OpenLog
from microos._kernel.local.local_node import LocalNode
from microos._kernel.observability.diagnostics import DiskFull, DiskWritable
from microos._kernel.observability.statistics import QueueStatistics, RaftStatus
from microos.errors import NoQuorumError, RejectedError
from microos.raft.composite import CompositeStateMachine
from microos.raft.core import Raft
from microos.raft.diagnostics import (
    BecameLeader,
    ConfigurationChanged,
    LeaderChanged,
    RaftDiagnostic,
)
from microos.raft.entry import Configuration, LogCommand, decode_command
from microos.raft.lineage import leader_period_at
from microos.raft.sessions import is_reserved

RECHECK_DELAY = 0.05
"""Seconds before a learner asks again for a read index that it couldn't use."""


class MemberGroup:
    """The Raft group, as seen from a node that stores a replica of the log.

    Args:
        state_machines: The state machines, with all committed entries of `log` applied.
        caught_up: Set once this node has applied the backlog of entries. Events emitted before then
            are stale.
        sessions: The existing sessions to carry over if this node was previously an observer.
    """

    def __init__(
        self,
        parts: GroupParts,
        log: OpenLog,
        state_machines: CompositeStateMachine,
        caught_up: trio.Event,
        sessions: SessionManager | None = None,
    ) -> None:
        local = parts.local
        runtime = local.runtime
        settings = local.settings.raft
        self._parts = parts
        self._caught_up = caught_up
        self._clock = runtime.clock
        self._settings = settings
        self._node = local.node_id
        self.state_machines = state_machines

        self._failover_timeout = parts.transport.links.timeouts.failover
        self.freshness = Freshness(runtime.clock, CONFIRMATION_AGE, self._failover_timeout)
        self._leader_changed = ResettableEvent()

        # The driver and the snapshot transfers need each other. The transfers come first, and their
        # callbacks look the driver up when they are called.
        self.snapshots = SnapshotTransfers(
            clock=runtime.clock,
            random=runtime.random("snapshots"),
            disk=runtime.disk,
            send=parts.transport.links.send,
            on_arrived=lambda snapshot: self.consensus.arrived(snapshot),
            is_leader=lambda node: node == self.leader,
            on_unreadable=lambda mark, error: self.consensus.storage.snapshots.replace(mark, error),
        )
        self._reads = WeightedSemaphore("consensus.reads", runtime.clock, limits.LOG_REQUESTS_MAX)
        """Bounds the number of concurrent read barriers."""

        self.consensus: RaftDriver = self._create_consensus(log)
        self._requests = self.consensus.requests

        if sessions is None:
            self.sessions = SessionManager(parts, self._requests, state_machines)
        else:
            # A former observer keeps its sessions, and so its locks, but they now use this group.
            self.sessions = sessions
            self.sessions.move(self._requests, state_machines)

        self._autopilot = AutopilotDriver(
            clock=runtime.clock,
            settings=settings,
            node_id=local.node_id,
            consensus=self.consensus,
            members=parts.members.adverts.group,
            count_leaders=lambda: len(self.state_machines.leader_periods),
        )

    def _create_consensus(self, log: OpenLog) -> RaftDriver:
        """Restore the Raft core from `log`, and return a driver that runs it."""
        parts = self._parts
        runtime = parts.local.runtime
        settings = self._settings
        raft = _restore_core(parts.local, log, self.state_machines)

        storage = RaftStorage(
            runtime=runtime,
            settings=settings,
            raft=raft,
            wal=log.wal,
            state_machines=self.state_machines,
            on_status=self._storage_changed,
            save_files=parts.state_machines.save_files,
        )

        return RaftDriver(
            runtime=runtime,
            settings=settings,
            raft=raft,
            state_machines=self.state_machines,
            storage=storage,
            send=parts.transport.send_raft,
            send_snapshot=self.snapshots.send,
            on_event=self._on_event,
            on_diagnostic=self._on_diagnostic,
            explain_unavailability=self._explain_unavailability,
        )

    async def run(self) -> None:
        """Participate in the Raft group until cancelled, or until this node's storage fails."""
        async with trio.open_nursery() as nursery:
            # A sole voter becomes leader immediately, so the session manager must be started first.
            await nursery.start(self.sessions.run)
            nursery.start_soon(self._autopilot.run)
            nursery.start_soon(self._keep_confirming)
            await self.consensus.run()
            nursery.cancel_scope.cancel()

    async def _keep_confirming(self) -> None:
        """Confirm that the replica is complete, every second and after each change of leader."""
        while True:
            self._leader_changed.clear()
            started = self._clock.now()
            if self.leader is not None:
                with suppress(NoQuorumError):
                    await self._confirm(started + self._failover_timeout)
            with self._clock.timeout_at(next_second(started)):
                await self._leader_changed.wait()

    async def _confirm(self, deadline: float) -> Index:
        """Request a read index, wait until it has been applied, and return it."""
        started = self._clock.now()
        index = await self._requests.barrier(deadline)
        while not self._has_leaders_entry(index):
            if self._clock.now() + RECHECK_DELAY >= deadline:
                raise NoQuorumError(
                    "the read could not be confirmed: this node's log differs from the leader's, "
                    "as after a rollback of the voters' disks; retry in a few seconds"
                )
            await self._clock.sleep(RECHECK_DELAY)
            index = await self._requests.barrier(deadline)
        self.freshness.confirm(started)
        return index

    def _has_leaders_entry(self, index: Index) -> bool:
        """Return whether this node's entry at a read index came from the leader's process.

        If the voters' disks were rolled back, a learner has long applied any read index that their
        leader returns, but in the abandoned timeline. Until it notices (`roles/`), it must not
        serve reads. The result is also false for a moment if the leader has just changed.
        """
        if self._node not in self.state_machines.configuration.learners:
            return True
        period = leader_period_at(self.state_machines.leader_periods, index)
        if period is None or self.leads():
            return True
        if self.leader is None:
            return False
        return self._parts.transport.links.is_linked(self.leader, BootId(period.boot))

    async def wait_caught_up(self) -> None:
        """Wait until this node is in the Raft group and has applied all earlier commits.

        If this node is a voter that has restarted, it is responding to the leader and counts toward
        the quorum again by the time this method returns.
        """
        while True:
            if self._is_member():
                timeout = 2 * self._settings.election_timeout_max
                try:
                    await self._confirm(self._clock.now() + timeout)
                except NoQuorumError:
                    continue
                # If this node was offline for a long time, the newly applied entries may have
                # removed it from the Raft group.
                if self._is_member():
                    # After a restart, our log only counts as a last known copy if the entry that
                    # added us is known to be committed (`is_copy`).
                    self.consensus.save_commit()
                    return
            else:
                await self.consensus.wait_until(self._is_member)

    def _is_member(self) -> bool:
        return self._node in self.state_machines.configuration.members()

    @property
    def leader(self) -> NodeId | None:
        """The current leader's ID, or None if it is unknown. Threads: any."""
        return self._requests.leader

    @property
    def storage(self) -> StorageStatus:
        """Whether this node's disk is writable, full or failed. Threads: any."""
        return self.consensus.storage.status

    def disk_latency(self, since: float) -> tuple[float, float]:
        """See `RaftStorage.latency`."""
        return self.consensus.storage.latency(since)

    def leads(self) -> bool:
        """Return whether this node is the leader."""
        return self._requests.leads()

    def reason(self) -> str:
        """Return a one-sentence explanation of why a command might not commit."""
        return self._requests.reason()

    def status(self) -> RaftStatus:
        raft = self.consensus.raft
        return RaftStatus(
            raft.role.value, raft.term, raft.commit, raft.applied, raft.log.last_index
        )

    async def barrier(self, deadline: float) -> Index:
        """Wait until this node has applied everything that was committed before the call."""
        await self._reads.acquire(deadline)
        try:
            return await self._confirm(deadline)
        finally:
            self._reads.release()

    def decode_forwarded(self, data: bytes, sender: NodeId) -> LogCommand:
        """Decode a command that another node has forwarded for submission.

        Raises:
            RejectedError: If only the leader may append the command, or if the command uses a
                session that the sender doesn't own. Accepting such a command would leave the
                session unusable.
        """
        if is_reserved(data):
            raise RejectedError("this command is reserved for the leader")
        command = decode_command(data)
        session = self.state_machines.sessions().get(SessionId(command.session))
        if session is not None and session.node_id != sender:
            raise RejectedError("the command belongs to another node's session")
        return command

    def members_changed(self) -> None:
        self._autopilot.notify()

    def queues(self) -> Iterator[QueueStatistics]:
        yield from self.consensus.queues()
        yield self._reads.statistics()
        yield from self.snapshots.queues()

    def _on_event(self, state_machine: int, event: object) -> None:
        registry = self._parts.state_machines
        if state_machine in registry.needed_to_serve:
            self.consensus.save_commit()
        registry.dispatch(state_machine, event)

    def _on_diagnostic(self, diagnostic: RaftDiagnostic) -> None:
        if isinstance(diagnostic, BecameLeader):
            self.sessions.expiry.lead(diagnostic.term)
        if isinstance(diagnostic, BecameLeader | LeaderChanged):
            self.freshness.reset()
            self._leader_changed.set()
            self.sessions.notify()
            self._autopilot.notify()
        # Configuration changes in the backlog are old news.
        if self._caught_up.is_set() or not isinstance(diagnostic, ConfigurationChanged):
            self._parts.telemetry.emit("raft", diagnostic)

    def _storage_changed(self, storage: StorageStatus) -> None:
        parts = self._parts
        parts.members.adverts.set_writable(storage == "ok")
        if storage == "full":
            parts.telemetry.emit("node", DiskFull(self.reason()))
        # Failures are logged where they happen.
        elif storage == "ok":
            parts.telemetry.emit("node", DiskWritable())

    def _explain_unavailability(self, leader: NodeId | None, configuration: Configuration) -> str:
        members = self._parts.members
        raft = self.consensus.raft
        if leader == self._node:
            leader = None  # A leader that can't commit is waiting for the other voters.
        is_behind = self.snapshots.received > 0 or raft.leader_commit > raft.log.last_index
        if leader and is_behind:
            name = members.address_book.name_of(leader)
            return f"this node is catching up with leader {name}; {SLOW_LINK}"
        health = members.adverts.group()
        return explain_unavailability(leader, configuration, members.all(), health, members.former)


def _restore_core(local: LocalNode, log: OpenLog, state_machines: CompositeStateMachine) -> Raft:
    now = local.runtime.clock.now()
    settings = local.settings.raft
    grant_after = -inf
    if log.hard_state.term > 1:
        # A restarted voter must honor any leader lease or vote that it granted before the restart.
        grant_after = now + settings.election_timeout_max / 2
    return Raft(
        local.node_id,
        log.log,
        log.hard_state,
        applied=state_machines.applied,
        settings=settings,
        random=local.runtime.random("raft"),
        now=now,
        boot=local.boot,
        grant_after=grant_after,
    )
