"""Runs the group that matches a node's role, and publishes it as `log.group`.

A client only ever streams the replicated state, through a `ClientGroup`. A node that may hold the
log changes roles over time, which `member_role.py` adds to this class.
"""

from typing import TYPE_CHECKING

import msgspec
import trio

from microos._base.concurrency.callbacks import do_nothing
from microos._base.telemetry.log_record import log_event
from microos._base.types import NodeId
from microos._kernel.consensus.client.group import ClientGroup
from microos._kernel.consensus.current_group import CurrentGroup
from microos._kernel.consensus.feed.last_known import ASK_INTERVAL, find_newest_copy
from microos._kernel.consensus.log import ReplicatedLog
from microos._kernel.consensus.parts import GroupParts
from microos._kernel.formation.join import cluster_tag
from microos._kernel.formation.readiness import NodeReadiness
from microos._kernel.local.files import OpenLog, replay
from microos._kernel.net.links import DIAL_TIMEOUT
from microos._kernel.net.wire import Channel
from microos._kernel.observability.diagnostics import ClusterEstablished, NodeReady
from microos.gossip.members import MemberState, SavedMember
from microos.raft.composite import SYSTEM, CompositeStateMachine

if TYPE_CHECKING:
    from microos._kernel.consensus.member.group import MemberGroup

FORMER_DIALS_MAX = 16
"""How many peers of its previous run a node dials for their table, if it knows no other."""

CATALOG_POLL_INTERVAL = 0.01
"""Seconds between checks for a complete service catalog."""


Replayed = tuple[OpenLog, CompositeStateMachine]
"""A Raft log, and the state machines with all of its committed entries applied."""


class RaftRole:
    """The role of a node that never holds the log, and what all roles have in common."""

    def __init__(
        self, parts: GroupParts, current: CurrentGroup, log: ReplicatedLog, readiness: NodeReadiness
    ) -> None:
        self._parts = parts
        self._local = parts.local
        self._clock = parts.local.runtime.clock
        self._members = parts.members
        self._telemetry = parts.telemetry
        self._current = current
        self._log = log
        self._readiness = readiness
        parts.state_machines.handlers[SYSTEM] = self._session_event
        parts.members.on_change(self._members_changed)

    async def replay(self, log: OpenLog) -> Replayed:
        return log, await replay(log, self._parts.state_machines.all)

    async def run(self, recovered: Replayed | None) -> None:
        """Follow the members until cancelled, whether or not a log was recovered."""
        await self._follow(self._use(ClientGroup(self._parts, on_cluster=self._pin_cluster)))

    def _use[G: MemberGroup | ClientGroup | None](self, group: G) -> G:
        """Route log requests and incoming Raft frames to `group`."""
        if group is not None and self._log.group is not None:
            group.freshness.confirmed_at = self._log.group.freshness.confirmed_at
        self._current.group = group
        receivers = self._parts.transport.receivers
        receivers.clear()
        links = self._parts.transport.links
        links.after_frames = do_nothing
        if group is not None:
            receivers[Channel.SESSION] = group.sessions.receive
        if (member := self._log.member_group) is not None:
            receivers[Channel.RAFT] = member.consensus.receive
            receivers[Channel.SNAPSHOT] = member.snapshots.receive
            links.after_frames = member.consensus.end_of_frames
        return group

    async def _follow(self, group: ClientGroup) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._become_ready, group)
            nursery.start_soon(self._fetch_last_known, group)
            await group.run()
            nursery.cancel_scope.cancel()

    async def _fetch_last_known(self, group: ClientGroup) -> None:
        """Start from a member's last known copy, if no member can confirm its state."""
        trust_starting_at = self._clock.now() + self._readiness.starting_member_patience
        while True:
            await self._clock.sleep(ASK_INTERVAL)
            if self._readiness.has_state.is_set():
                return
            newest = await find_newest_copy(self._parts)
            if newest is None or not newest.is_stale:
                continue  # A member that isn't stale has a quorum, and will stream its state.
            if newest.is_starting and self._clock.now() < trust_starting_at:
                continue  # It may be our machine's agent, which has yet to reach the majority.
            if await group.load_last_known(newest.member):
                self._readiness.report_state()

    def _pin_cluster(self, cluster: bytes) -> None:
        """Accept only members of one cluster, or of any cluster if the ID is empty."""
        files = self._local.files
        if not cluster and not self._local.settings.client:
            return  # An observer stores KV data, which must not leak into another cluster.
        if cluster and cluster != files.identity.cluster:
            self._telemetry.emit("node", ClusterEstablished(cluster.hex()))
        files.identity = msgspec.structs.replace(files.identity, cluster=cluster)
        self._members.gossip.update(
            lambda gossip, now: gossip.set_cluster(cluster_tag(cluster), now)
        )

    async def _become_ready(self, group: MemberGroup | ClientGroup) -> None:
        if self._log.caught_up.is_set():  # This is a role change rather than startup.
            return
        await group.wait_caught_up()
        await self._wait_for_table(group)
        await self._wait_for_records()
        self._readiness.report_state()
        self._log.joined.set()
        self._log.caught_up.set()
        self._members.health.enter("ready")
        self._members.flush()
        self._telemetry.emit("node", NodeReady())

    async def _wait_for_table(self, group: MemberGroup | ClientGroup) -> None:
        """Wait until a member has told us of all the others, or has failed to in time.

        Catching up doesn't imply that. A large table takes several pages, and the leader may reach
        a restarted member before that member has reached any seed.
        """
        gossip = self._members.gossip
        if gossip.core.has_received_table:
            return
        candidates = [group.leader, *self._members.with_log()]
        others = [each for each in candidates if each and each != self._local.node_id]
        sources = others or await self._reach_former_members()
        if not sources:
            return
        gossip.update(lambda core, now: core.request_table(sources[0]))
        timeout = self._local.settings.gossip.exchange_timeout
        with self._clock.timeout(timeout):
            while not gossip.core.has_received_table:
                await self._clock.sleep(CATALOG_POLL_INTERVAL)
        if not gossip.core.has_received_table:
            self._warn_of_missing("member table", sources[:1])

    async def _reach_former_members(self) -> list[NodeId]:
        """Dial some peers of our previous run, and return those that respond.

        A sole voter catches up without anyone's help, while its clients may still be serving.
        """
        links = self._parts.transport.links
        timeout = DIAL_TIMEOUT * links.timeouts.latency_factor
        reached: list[NodeId] = []

        async def dial(member: SavedMember) -> None:
            result = await links.dial(member.address, member.node_id, timeout)
            if result.outcome == "ok":
                reached.append(member.node_id)

        former = [each for each in self._members.former if each.state is not MemberState.DEAD]
        async with trio.open_nursery() as nursery:
            for member in former[:FORMER_DIALS_MAX]:
                nursery.start_soon(dial, member)
        return reached

    async def _wait_for_records(self) -> None:
        """Wait for the members' service records, for as long as they keep arriving.

        Those announced from now on don't count, because a large cluster always has some under way.
        """
        core = self._members.gossip.core
        timeout = self._local.settings.gossip.exchange_timeout
        awaited = core.missing_records
        give_up_at = self._clock.now() + timeout
        while awaited and self._clock.now() < give_up_at:
            await self._clock.sleep(CATALOG_POLL_INTERVAL)
            still_missing = awaited & core.missing_records
            if still_missing != awaited:
                give_up_at = self._clock.now() + timeout
            awaited = still_missing
        if awaited:
            self._warn_of_missing("service records", sorted(awaited))

    def _warn_of_missing(self, missing: str, members: list[NodeId]) -> None:
        # One slow member mustn't keep this node from starting, and gossip fills the gap later.
        emit = self._telemetry.emit
        log_event(emit, "warning", "node.catalog_incomplete", missing=missing, members=members)

    def _members_changed(self) -> None:
        if self._log.group is not None:
            self._log.group.members_changed()

    def _session_event(self, event: object) -> None:
        assert self._log.group is not None
        self._log.group.sessions.on_event(event)
