"""Lets the leader reconfigure the Raft group as nodes join, leave or fail.

`raft/autopilot.py` computes the next change as a pure function of the leader's view. This module
calls that function periodically and proposes the resulting change.
"""

from collections.abc import Callable
from dataclasses import dataclass

from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.encoding.codec import encode
from microos._base.timing.clock import Clock
from microos._base.types import NodeId
from microos._kernel.consensus.member.driver import RaftDriver
from microos.raft.autopilot import (
    AutopilotInput,
    LeadershipTransfer,
    ReplicationStatus,
    common_cluster_version,
    next_action,
)
from microos.raft.composite import SYSTEM
from microos.raft.entry import NO_SESSION, ConfigurationChange, LogCommand
from microos.raft.health import MemberHealth
from microos.raft.sessions import RaiseClusterVersion
from microos.settings import RaftSettings


@dataclass(eq=False, repr=False, kw_only=True)
class AutopilotDriver:
    """Runs the autopilot while this node is the leader."""

    clock: Clock
    settings: RaftSettings
    node_id: NodeId
    consensus: RaftDriver
    members: Callable[[], dict[NodeId, MemberHealth]]
    count_leaders: Callable[[], int]

    def __post_init__(self) -> None:
        self._notified = ResettableEvent()
        self._healthy_since: float | None = None
        """Since when a majority of the voters has been responding, or None if it isn't."""
        self._transfers_while_low = 0

    def notify(self) -> None:
        """Run the autopilot now, because the leader or a member has changed."""
        self._notified.set()

    async def run(self) -> None:
        """Run the autopilot periodically on the leader, and more often during a reconfiguration."""
        while True:
            self._notified.clear()
            if self._transfers_while_low and not self._is_low_on_space():
                self._transfers_while_low = 0
            if not self.consensus.requests.leads():
                self._healthy_since = None
                await self._notified.wait()
                continue
            settings = self.settings
            is_changing = self._propose_change()
            interval = settings.heartbeat_interval if is_changing else settings.election_timeout_max
            with self.clock.timeout(interval):
                await self._notified.wait()

    def _propose_change(self) -> bool:
        """Propose the next configuration change, if any. Return True if a change is in progress."""
        now = self.clock.now()
        progress = self._follower_progress(now)
        self._update_healthy_since(progress, now)
        view = self._view(progress, now)

        change = next_action(view)
        match change:
            case ConfigurationChange():
                self.consensus.change(change)
            case LeadershipTransfer(to):
                self.consensus.transfer(to)
                if self._is_low_on_space():
                    self._transfers_while_low += 1
            case None:
                self._propose_cluster_version(view)
        return view.pending or change is not None

    def _is_low_on_space(self) -> bool:
        own = self.members().get(self.node_id)
        return own is not None and own.is_low_on_space

    def _propose_cluster_version(self, view: AutopilotInput) -> None:
        """Propose the highest cluster version that all members support, if that is an increase."""
        if view.pending or not view.own_term_committed:
            return  # The applied configuration may not be the one that counts.
        cluster_version = common_cluster_version(view.configuration, view.members)
        if cluster_version > self.consensus.cluster_version:
            body = encode(RaiseClusterVersion(cluster_version))
            self.consensus.requests.propose_as_leader(
                LogCommand(SYSTEM, session=NO_SESSION, sequence=0, acknowledged=0, body=body)
            )

    def _follower_progress(self, now: float) -> dict[NodeId, ReplicationStatus]:
        """Return the status of each follower that this node has ever heard from."""
        leadership = self.consensus.raft.leadership
        assert leadership is not None

        progress: dict[NodeId, ReplicationStatus] = {}
        for node_id, follower in leadership.replication.progress.items():
            last_contact = self.consensus.inbox.last_contact(node_id)
            if last_contact is not None:
                is_active = now - last_contact < self.settings.election_timeout_max
                progress[node_id] = ReplicationStatus(
                    match=follower.match, recent_active=is_active, last_contact=last_contact
                )
        return progress

    def _update_healthy_since(self, progress: dict[NodeId, ReplicationStatus], now: float) -> None:
        """Note since when a majority responds. Losing it, however briefly, restarts that period."""
        voters = self.consensus.raft.configuration.voters
        active = {node_id for node_id, status in progress.items() if status.recent_active}
        active.add(self.node_id)
        has_majority = 2 * len(active.intersection(voters)) > len(voters)
        if not has_majority:
            self._healthy_since = None
        elif self._healthy_since is None:
            self._healthy_since = now

    def _view(self, progress: dict[NodeId, ReplicationStatus], now: float) -> AutopilotInput:
        """Collect what the autopilot needs to know."""
        raft = self.consensus.raft
        leadership = raft.leadership
        assert leadership is not None

        is_transferring = leadership.transferee is not None
        is_reconfiguring = raft.applied < leadership.pending_change_index
        # While no majority responds, the group has been healthy for zero seconds.
        healthy_since = now if self._healthy_since is None else self._healthy_since
        return AutopilotInput(
            now=now,
            me=self.node_id,
            configuration=raft.configuration,
            members=self.members(),
            progress=progress,
            commit=raft.commit,
            own_term_committed=raft.own_term_committed,
            pending=is_transferring or is_reconfiguring,
            healthy_since=healthy_since,
            dead_after=self.settings.dead_after,
            desired=self.settings.voters,
            log_replicas=self.settings.log_replicas,
            leaders=self.count_leaders(),
            transfers_while_low=self._transfers_while_low,
        )
