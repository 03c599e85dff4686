"""This node's part in the Raft group: consensus, its sessions, and the leader's duties.

recovered log ─▶ Raft core ─▶ Consensus ◀─▶ Sessions
                                  ▲
                                  └─ AutopilotDriver (on the leader: chooses the voters)
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from math import inf
from typing import NamedTuple

import trio

from microos._base import limits
from microos._base.types import BootId, Index, NodeId
from microos._cluster.calls.capacity import WeightedSemaphore
from microos._cluster.consensus.autopilot import AutopilotDriver
from microos._cluster.consensus.driver import Consensus, Storage
from microos._cluster.consensus.files import OpenLog
from microos._cluster.consensus.sessions import Attempt, Sessions
from microos._cluster.consensus.snapshots import ReceivedSnapshot, Snapshots
from microos._cluster.runtime import Runtime
from microos._cluster.statistics import QueueStatistics
from microos._net.wire import Channel
from microos.errors import NoQuorumError
from microos.raft.autopilot import MemberView
from microos.raft.composite import Machines
from microos.raft.core import Raft
from microos.raft.entry import Configuration
from microos.raft.notes import BecameLeader, LeaderChanged, Note
from microos.settings import RaftSettings


class Standing(NamedTuple):
    """The figures of one node in its group, for its statistics."""

    role: str
    term: int
    commit_index: int
    applied_index: int
    last_index: int


class Group:
    """One node in the Raft group.

    Args:
        machines: The replicated machines, with all committed entries of `log` applied.
        send: Sends a frame to a node.
        send_raft: The same, ahead of all other frames.
        attempt: Calls an endpoint of a node once.
        members: Returns the members, as the choice of voters sees them.
        with_log: Returns the other live nodes that hold the log.
        on_event: Called with (machine, event) for each event of a machine, in log order.
        on_note: Called with each note of the Raft core.
        on_storage: Called when the state of this node's storage changes.
        save_files, why_undecided, on_foreign, lacks_log: See `Consensus`.
        sessions: Those of this node, if it was an observer of the group.
    """

    def __init__(
        self,
        *,
        runtime: Runtime,
        settings: RaftSettings,
        node: NodeId,
        boot: BootId,
        log: OpenLog,
        machines: Machines,
        send: Callable[[NodeId, Channel, bytes], bool],
        send_raft: Callable[[NodeId, Channel, bytes], bool],
        attempt: Attempt,
        members: Callable[[], dict[NodeId, MemberView]],
        with_log: Callable[[], list[NodeId]],
        on_event: Callable[[int, object], None],
        on_note: Callable[[Note], None],
        on_storage: Callable[[Storage], None],
        save_files: Callable[[], Awaitable[None]],
        why_undecided: Callable[[NodeId | None, Configuration], str],
        on_foreign: Callable[[NodeId], None] | None,
        lacks_log: Callable[[NodeId], bool],
        sessions: Sessions | None = None,
    ) -> None:
        now = runtime.clock.now()
        self._clock = runtime.clock
        self._settings = settings
        self._node = node
        self._on_note = on_note
        self.machines = machines
        raft = Raft(
            node,
            log.log,
            log.hard_state,
            applied=machines.applied,
            settings=settings,
            random=runtime.random("raft"),
            now=now,
            # A restarted voter must not break a lease or a vote that it gave before.
            grant_after=now + settings.election_timeout_max / 2
            if log.hard_state.term > 1
            else -inf,
        )
        self.snapshots = Snapshots(
            clock=runtime.clock,
            random=runtime.random("snapshots"),
            disk=runtime.disk,
            send=send,
            on_arrived=self._snapshot_arrived,
            is_leader=lambda node: node == self.consensus.leader,
        )
        self._reads = WeightedSemaphore("consensus.reads", runtime.clock, limits.LOG_REQUESTS_MAX)
        self.consensus = Consensus(
            runtime=runtime,
            settings=settings,
            raft=raft,
            wal=log.wal,
            machines=machines,
            send_snapshot=self.snapshots.send,
            send=send_raft,
            on_event=on_event,
            on_note=self._noted,
            on_storage=on_storage,
            save_files=save_files,
            why_undecided=why_undecided,
            on_foreign=on_foreign,
            lacks_log=lacks_log,
        )
        self.sessions = sessions or Sessions(
            runtime=runtime,
            settings=settings,
            consensus=self.consensus,
            machines=machines,
            node=node,
            boot=boot,
            send=send,
            attempt=attempt,
            with_log=with_log,
        )
        self.sessions.move(self.consensus, machines)
        self._autopilot = AutopilotDriver(
            clock=runtime.clock,
            settings=settings,
            node=node,
            consensus=self.consensus,
            members=members,
        )

    async def run(self) -> None:
        """Take part until cancelled, or until this node's storage has failed."""
        async with trio.open_nursery() as nursery:
            # A single voter leads at once, and then starts tasks of `sessions`.
            await nursery.start(self.sessions.run)
            nursery.start_soon(self._autopilot.run)
            await self.consensus.run()
            nursery.cancel_scope.cancel()

    async def end(self) -> None:
        """Close the log after `run` has ended, because this node leaves the group."""
        await self.consensus.end()

    async def wait_caught_up(self) -> None:
        """Wait until this node is in the group and has applied what was committed before.

        By then a returning voter votes again: it is still a voter, and answers the leader.
        """
        while True:
            if self._is_member():
                timeout = 2 * self._settings.election_timeout_max
                try:
                    await self.consensus.barrier(self._clock.now() + timeout)
                except NoQuorumError:
                    continue
                # Entries applied since then may have removed a node that was away for long.
                if self._is_member():
                    return
            else:
                await self.consensus.wait_progress()

    def _is_member(self) -> bool:
        return self._node in self.machines.configuration.members()

    @property
    def leader(self) -> NodeId | None:
        """The leader that this node follows, if it knows one."""
        return self.consensus.leader

    @property
    def storage(self) -> Storage:
        """Whether the disk of this node accepts writes."""
        return self.consensus.storage

    def leads(self) -> bool:
        """Return whether this node is the leader."""
        return self.consensus.leads()

    def reason(self) -> str:
        """Say in one sentence why nothing can be committed, or that it can."""
        return self.consensus.reason()

    def standing(self) -> Standing:
        """Return the figures of this node for its statistics."""
        raft = self.consensus.raft
        return Standing(raft.role.value, raft.term, raft.commit, raft.applied, raft.log.last_index)

    async def barrier(self, deadline: float) -> Index:
        """Wait until all that was committed before the call is applied here; see `Kernel`."""
        await self._reads.acquire(deadline)
        try:
            return await self.consensus.barrier(deadline)
        finally:
            self._reads.release()

    def members_changed(self) -> None:
        self._autopilot.notify()

    def queues(self) -> Iterator[QueueStatistics]:
        yield from self.consensus.queues()
        yield self._reads.statistics()
        yield from self.snapshots.queues()

    def _snapshot_arrived(self, snapshot: ReceivedSnapshot) -> None:
        self.consensus.arrived(snapshot)

    def _noted(self, note: Note) -> None:
        if isinstance(note, BecameLeader):
            self.sessions.lead(note.term)
        if isinstance(note, BecameLeader | LeaderChanged):
            self.sessions.notify()
            self._autopilot.notify()
        self._on_note(note)
