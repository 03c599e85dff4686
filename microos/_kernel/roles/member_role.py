"""Moves a member between its roles in the Raft group.

    find or bootstrap a cluster ─▶ holds the log ◀──────▶ observer
                                   `MemberGroup`          `ClientGroup`
                                     └─▶ next cluster epoch (`formation/epochs.py`)

The leader chooses the nodes that hold the log (`raft/autopilot.py`): the voters, plus up to
`raft.learners` others. A node that has lost contact with the leader, or isn't in the group yet,
asks a member whether the group has room for another log replica. If the group is full, the node
becomes an observer. When an observer later appears in the Raft configuration, it creates a log and
rejoins the group.

A member whose log belongs to a replaced timeline (`raft/lineage.py`) takes the same detour, because
Raft would never overwrite entries that the member considers committed.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf
from typing import Literal

import trio

from microos._base.encoding.codec import Decoder, encode
from microos._base.telemetry.log_record import log_event
from microos._base.timing.clock import next_second
from microos._base.types import Index, NodeId
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.consensus.client.group import ClientGroup
from microos._kernel.consensus.current_group import CurrentGroup
from microos._kernel.consensus.disk.disk_retry import retry_while_full
from microos._kernel.consensus.feed.last_known import ASK_INTERVAL, find_newest_copy, is_copy
from microos._kernel.consensus.feed.protocol import (
    FREE_SPACE,
    IS_REPLACED,
    FeedRequest,
    FeedSnapshotChunk,
    position_of,
)
from microos._kernel.consensus.feed.streamer import StateStreamer
from microos._kernel.consensus.log import ReplicatedLog
from microos._kernel.consensus.member.group import MemberGroup
from microos._kernel.consensus.parts import GroupParts
from microos._kernel.consensus.sessions.driver import SUBMIT
from microos._kernel.formation.epochs import EpochMonitor
from microos._kernel.formation.join import ClusterFinder, announce_cluster
from microos._kernel.formation.readiness import NodeReadiness
from microos._kernel.local.files import NodeFiles, OpenLog
from microos._kernel.observability.diagnostics import ClusterEstablished, DiskFull, DiskWritable
from microos._kernel.ownership.lookup import RingOwnership
from microos._kernel.roles.raft_role import RaftRole, Replayed
from microos._kernel.shutdown.sequence import ShutdownSequence
from microos._kernel.storage.files import wrap_os_errors
from microos.errors import MicroosError, StorageError
from microos.raft.autopilot import log_holders
from microos.raft.composite import CompositeStateMachine, StateMachineRestored
from microos.raft.configuration import voters as all_voters
from microos.raft.entry import InitialCluster
from microos.raft.restore import UploadEnded, UploadStateMachine

HAS_VACANCY = "microos.place"
"""The endpoint that reports whether the Raft group includes the caller or has a vacancy."""

VACANCY_TIMEOUT = 2.0
"""Seconds to wait for a response from `HAS_VACANCY` or `IS_REPLACED`."""

CATCH_UP_TIMEOUT = 10.0
"""Seconds without progress after which a restarted member uses its own copy, despite a quorum."""

_decode_bool: Decoder[bool] = Decoder(bool)


class MemberRole(RaftRole):
    """The role of a node that holds the log, or observes until the group has room for it."""

    def __init__(
        self,
        parts: GroupParts,
        current: CurrentGroup,
        log: ReplicatedLog,
        ring: RingOwnership,
        finder: ClusterFinder,
        epochs: EpochMonitor,
        readiness: NodeReadiness,
        shutdown: ShutdownSequence,
    ) -> None:
        super().__init__(parts, current, log, readiness)
        self._calls = parts.transport.calls
        self._random = parts.local.runtime.random("place")
        self._ring = ring
        self._finder = finder
        self._epochs = epochs

        # Clients and observers follow this node until it begins to shut down.
        self._streamer = StateStreamer(
            parts, log, finder.in_later_epoch, readiness.has_state.is_set
        )
        shutdown.on_stop(lambda deadline: self._streamer.end())

        self._calls.serve(SUBMIT, self._submit_for_another, while_draining=True)
        self._calls.serve(HAS_VACANCY, self._has_vacancy, while_draining=True)

        # A backup passes through the log on its way to being restored.
        parts.state_machines.register(UploadStateMachine(), self._erase_upload, members_only=True)
        self._calls.serve(FREE_SPACE, self._free_space)

    async def run(self, recovered: Replayed | None) -> None:
        """Find or bootstrap a cluster if necessary, and participate until the storage fails."""
        if recovered is None:
            cluster = await self._finder.run(self._readiness.report_disk)
            recovered = await self._open(lambda: self._local.files.join(cluster))
        while recovered is not None:
            recovered = await self._hold_log(*recovered)
        log_event(
            self._telemetry.emit, "error", "node.storage_failed", reason=self._readiness.reason()
        )
        self._readiness.fail(self._readiness.reason())

    async def _open(self, open_log: Callable[[], Awaitable[OpenLog]]) -> Replayed:
        log = await retry_while_full(self._clock, open_log, self._readiness.report_disk)
        return await self.replay(log)

    # Running with a log replica.

    async def _hold_log(
        self, log: OpenLog, state_machines: CompositeStateMachine
    ) -> Replayed | None:
        """Participate in the Raft group for one cluster epoch.

        Returns:
            The log to continue with, either in the next epoch or after a period as an observer, or
            None if the storage has failed.
        """
        group = self._enter_group(log, state_machines)
        observe_from = await self._run_group(group)

        # A new epoch takes precedence over becoming an observer.
        open_next = self._epochs.open_next
        if open_next is not None:
            await self._end_epoch(group)
            return await self._open(open_next)
        if observe_from is not None:
            return await self._observe(group, observe_from)
        return None  # The storage has failed.

    async def _run_group(self, group: MemberGroup) -> FeedRequest | None:
        """Run a member's tasks until the epoch ends, the storage fails, or this node must leave.

        Returns:
            This node's position in the log if it must become an observer, and otherwise None.
        """
        observe_from: FeedRequest | None = None

        async def leave_if_no_vacancy() -> None:
            nonlocal observe_from
            observe_from = await self._wait_until_no_vacancy(group)
            nursery.cancel_scope.cancel()

        async def leave_if_timeline_replaced() -> None:
            nonlocal observe_from
            observe_from = await self._wait_until_timeline_replaced(group)
            nursery.cancel_scope.cancel()

        async def start_from_last_known() -> None:
            nonlocal observe_from
            if await self._choose_last_known(group) == "observe":
                observe_from = position_of(self._local.cluster_id, group.state_machines)
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            self._epochs.begin(nursery.cancel_scope)  # The end of the epoch cancels this block.
            nursery.start_soon(leave_if_no_vacancy)
            nursery.start_soon(leave_if_timeline_replaced)
            nursery.start_soon(start_from_last_known)
            nursery.start_soon(self._ring.proposer.run)
            nursery.start_soon(self._become_ready, group)
            nursery.start_soon(self._epochs.follow, group)
            await group.run()  # This only returns if the storage fails.
            nursery.cancel_scope.cancel()
        return observe_from

    async def _end_epoch(self, group: MemberGroup) -> None:
        # Wake blocked tasks, so that they wait for the next epoch instead.
        self._log.caught_up.set()
        self._use(None)
        self._current.joined = trio.Event()
        self._current.caught_up = trio.Event()
        await self._streamer.end()
        group.sessions.end()  # Sessions don't carry over to the next epoch.
        await group.consensus.end()

    def _enter_group(self, log: OpenLog, state_machines: CompositeStateMachine) -> MemberGroup:
        """Make this node a member that runs on `log`, and tell the cluster and the features."""
        parts = self._parts
        caught_up = self._log.caught_up
        previous = self._log.group
        if isinstance(previous, ClientGroup):
            # This node has been an observer, and its sessions carry over. The old group ends only
            # after the switch, so that the tasks that it wakes find the new one.
            self._announce_log()
            group = self._use(MemberGroup(parts, log, state_machines, caught_up, previous.sessions))
            previous.end()
        else:
            # This node has just started, or has entered a new epoch.
            identity = self._local.files.identity
            self._telemetry.emit("node", ClusterEstablished(identity.cluster.hex(), identity.epoch))
            self._announce_log()
            group = self._use(MemberGroup(parts, log, state_machines, caught_up))

        # Replaying the log emitted no events, so the features must reread their state.
        registry = parts.state_machines
        for state_machine in registry.all:
            registry.dispatch(state_machine.number, StateMachineRestored(state_machines.applied))
        self._log.joined.set()
        return group

    def _announce_log(self) -> None:
        """Gossip that this node has a log replica, and of which cluster and epoch."""
        identity = self._local.files.identity
        self._members.gossip.update(announce_cluster(identity.cluster, identity.epoch))
        self._members.adverts.set_has_log(True)

    async def _choose_last_known(self, group: MemberGroup) -> Literal["stay", "observe"]:
        """Return "stay" once we catch up or settle for our own copy, or "observe" to fetch one.

        Only an observer can load another's copy. In a member, the next leader would replay the log
        over it, and the services would see the config's whole history.
        """
        started = self._clock.now()
        node_id = self._local.node_id
        progress: tuple[int, int] | None = None
        progressed_at = -inf
        while True:
            await self._clock.sleep(ASK_INTERVAL)
            if self._readiness.has_state.is_set():
                return "stay"
            newest = await find_newest_copy(self._parts)
            waited = self._clock.now() - started

            has_quorum = group.leader is not None or (newest is not None and not newest.is_stale)
            position = (group.state_machines.applied, group.snapshots.received)
            if has_quorum and position != progress:
                progress = position
                progressed_at = self._clock.now()
            if self._clock.now() < progressed_at + CATCH_UP_TIMEOUT:
                continue  # Prefer catching up, as the config may have changed while we were down.

            # A node that the group may need for an election must keep its log.
            is_outside_group = (
                newest is not None
                and newest.epoch == group.state_machines.log_epoch
                and newest.index > group.consensus.raft.log.last_index
                and node_id not in newest.group
            )
            if is_outside_group and not has_quorum:
                # Keep the log at first, in case the group is merely electing a leader.
                if waited > 2 * self._local.settings.raft.election_timeout_max:
                    return "observe"
            elif waited < self._readiness.quorum_patience:
                continue  # The majority may be well, and our own network late or slow.
            elif is_copy(group.state_machines, node_id):  # It reaches at least to our joining.
                self._readiness.report_state()  # The next iteration returns "stay".

    async def _wait_until_no_vacancy(self, group: MemberGroup) -> FeedRequest:
        """Poll once per second until the group has no vacancy, and return this node's position."""
        while True:
            await self._clock.sleep_until(next_second(self._clock.now()))
            configuration = group.state_machines.configuration
            if group.consensus.has_active_leader and self._local.node_id in configuration.members():
                continue
            candidates = self._members.with_log()
            # Prefer querying a voter, so that a faulty non-voter can't evict other nodes from the
            # Raft group.
            voters = [node_id for node_id in candidates if node_id in all_voters(configuration)]
            if not candidates:
                continue
            member = self._random.choice(voters or candidates)
            deadline = self._clock.now() + VACANCY_TIMEOUT
            with suppress(MicroosError):
                reply = await self._calls.attempt(member, HAS_VACANCY, b"", deadline)
                if not _decode_bool(reply.body):
                    return position_of(self._local.cluster_id, group.state_machines)

    async def _wait_until_timeline_replaced(self, group: MemberGroup) -> FeedRequest:
        """Poll once per second until a new leader confirms that it lacks this node's timeline.

        Returns:
            A position that the leader's timeline doesn't include.
        """
        # `verified` is the latest position that no leader has disputed, so it dates from before the
        # new leader's time. Asking about the current position instead could miss a replacement: if
        # terms and indexes happen to match, Raft appends the new leader's entries to our abandoned
        # ones, and the leader recognizes every position after that as its own.
        verified = position_of(self._local.cluster_id, group.state_machines)
        while True:
            await self._clock.sleep_until(next_second(self._clock.now()))
            members = self._members.all()
            leader = next((each for each in members if each.node_id == group.leader), None)
            if leader is None:
                continue

            # Read the position before asking, because entries may be applied during the call.
            current = position_of(self._local.cluster_id, group.state_machines)
            # The period's boot ID identifies the process that was the leader at that position.
            period = verified.leader_period
            is_new_leader = period is not None and period.boot != leader.boot
            if not is_new_leader or group.leads():
                verified = current  # There is no other leader who could dispute it.
                continue

            try:
                is_replaced = await self._leader_lacks(verified, leader.node_id)
            except MicroosError:
                continue  # Ask about the same position again.
            if is_replaced:
                return verified
            verified = current

    async def _leader_lacks(self, position: FeedRequest, leader_id: NodeId) -> bool:
        """Ask the leader whether its timeline lacks `position`."""
        deadline = self._clock.now() + VACANCY_TIMEOUT
        reply = await self._calls.attempt(leader_id, IS_REPLACED, encode(position), deadline)
        return _decode_bool(reply.body)

    async def _free_space(self, call: IncomingCall) -> bytes:
        with wrap_os_errors("the data directory"):
            free, _size = await self._local.runtime.disk.space()
        return encode(float(free))

    def _erase_upload(self, event: object) -> None:
        # In a quiet cluster, the log's files would keep a backup that was never restored for years.
        if isinstance(event, UploadEnded) and (group := self._log.member_group) is not None:
            group.consensus.erase_applied()

    async def _has_vacancy(self, call: IncomingCall) -> bytes:
        group = await self._log.wait_member(call.deadline)
        # A partitioned member may have a stale configuration.
        await group.barrier(call.deadline)
        configuration = group.state_machines.configuration
        if call.caller in configuration.members():
            return encode(True)
        replicas = log_holders(configuration, self._members.adverts.group())
        return encode(len(replicas) < self._local.settings.raft.log_replicas)

    async def _submit_for_another(self, call: IncomingCall) -> bytes:
        """Commit a command for a node whose own disk is full or stalled."""
        group = await self._log.wait_member(call.deadline)
        command = group.decode_forwarded(call.body, call.caller)
        return await group.consensus.requests.submit(command, call.deadline)

    # Running without a log replica.

    async def _observe(self, former: MemberGroup, position: FeedRequest) -> Replayed | None:
        """Run as an observer until added to the Raft group, then return as `_hold_log` does.

        Args:
            former: The group that this node is leaving.
            position: A position in this node's log, by which its first stream checks its timeline.
        """
        creator = _LogCreator(self._local.files, self._readiness)

        # Become an observer. The old group ends only after the switch, so that the requests that it
        # fails can be retried through the new one.
        self._members.adverts.set_has_log(False)
        await self._streamer.end()
        group = self._use(
            ClientGroup(self._parts, sessions=former.sessions, begin_log=creator.attempt)
        )
        group.continue_from(position)
        group.state_machines.last_restore = former.state_machines.last_restore  # It has the epoch.
        await former.consensus.end()
        self._discard_members_only_state()

        await self._follow(group)  # This returns once `creator` is finished.
        if creator.log is None:
            return None  # The storage has failed.
        return await self.replay(creator.log)

    def _discard_members_only_state(self) -> None:
        """Free the state that an observer isn't sent, and whose copy would only go stale."""
        registry = self._parts.state_machines
        for state_machine in registry.all:
            if state_machine.number in registry.members_only:
                state_machine.restore(b"")  # An empty snapshot resets the state machine.
                registry.dispatch(state_machine.number, StateMachineRestored(Index(0)))


class _LogCreator:
    """Creates the log of an observer that has been added to the Raft group."""

    def __init__(self, files: NodeFiles, readiness: NodeReadiness) -> None:
        self._files = files
        self._readiness = readiness
        self.log: OpenLog | None = None
        """The new log, or None unless an attempt has succeeded."""

    async def attempt(self, last: FeedSnapshotChunk, state: list[bytes]) -> bool:
        """Try to create the log from a full snapshot, of which `last` is the last chunk.

        Returns:
            Whether this was the final attempt. Only a full disk is worth another one.
        """
        readiness = self._readiness
        cluster = InitialCluster(last.cluster, last.epoch)
        assert last.mark is not None
        try:
            self.log = await self._files.begin_log(cluster, last.mark, state)
        except StorageError as error:
            if error.reason != "full":
                readiness.disk_problem = str(error)
                return True
            if not readiness.disk_problem:
                readiness.report_disk(DiskFull(str(error)))
            return False
        if readiness.disk_problem:
            readiness.report_disk(DiskWritable())
        return True
