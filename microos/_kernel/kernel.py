"""Assembles a node from its parts and starts it.

Features such as `config` and `kv` never touch sockets or protocol cores. They use these parts:

    tasks       background tasks                 members         the member table and announcements
    telemetry   events, metrics, spans           state_machines  replicated state
    calls       RPC in both directions           log             commands, read barriers, sessions
    access      the authorization policy         ring            key ownership
    denials     the requests that were denied    paths           data paths outside this thread
    readiness   why the node isn't ready         shutdown        draining and handovers
    engines     pings of external engines        broadcaster     requests to every node
    any_member  requests to whichever responds

Each part receives its dependencies as arguments and subscribes to their change notifications.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import msgspec
import trio

from microos._base import limits
from microos._base.security.authorizer import Authorizer
from microos._base.telemetry.log_record import log_event
from microos._base.types import NodeId
from microos._base.values import Codec
from microos._kernel.calls.access_control import AccessControl
from microos._kernel.calls.broadcast import Broadcaster
from microos._kernel.consensus.ask_member.failover import AnyMember
from microos._kernel.consensus.current_group import CurrentGroup
from microos._kernel.consensus.feed.last_known import is_copy
from microos._kernel.consensus.log import ReplicatedLog
from microos._kernel.consensus.parts import GroupParts
from microos._kernel.consensus.quorum_check import QuorumCheck
from microos._kernel.consensus.reencryption import Reencryption
from microos._kernel.consensus.retention import ClockReading, ExpiringStateMachine, RetentionTimer
from microos._kernel.consensus.state_machines import StateMachineRegistry
from microos._kernel.consensus.wall_clocks import VoterWallClocks
from microos._kernel.formation.epochs import EpochMonitor
from microos._kernel.formation.join import ClusterFinder
from microos._kernel.formation.readiness import NodeReadiness
from microos._kernel.local.free_memory import keep_releasing_free_memory
from microos._kernel.local.local_node import LocalNode
from microos._kernel.local.tasks import NodeTasks
from microos._kernel.membership.starvation import StarvationDetector
from microos._kernel.net.diagnostics import LinkLost
from microos._kernel.observability.denials import DenialLog
from microos._kernel.observability.engines import EngineMonitor
from microos._kernel.observability.statistics import (
    NodeStatistics,
    QueueStatistics,
    RaftStatus,
    link_queues,
    names_of,
    voters_may_fail,
)
from microos._kernel.observability.telemetry import NodeTelemetry
from microos._kernel.ownership.lookup import RingOwnership
from microos._kernel.roles.raft_role import RaftRole
from microos._kernel.shutdown.sequence import ShutdownSequence
from microos._kernel.transport.node_transport import NodeTransport
from microos._kernel.writes.backpressure import Backpressure
from microos._kernel.writes.queue import WriteQueue
from microos._kernel.writes.window import LOG_BASELINE_MAX
from microos.gossip.members import MemberState, listed_members
from microos.raft.configuration import voters as all_voters
from microos.raft.diagnostics import BecameLeader
from microos.raft.sessions import CLUSTER_VERSION


class Kernel:
    """Owns the components of a node. Features register with them before `start` is called."""

    def __init__(self, local: LocalNode) -> None:
        self.local = local
        self.runtime = local.runtime
        self.settings = local.settings
        self.node_id = local.node_id
        self.name = local.name

        self.http_address = ""
        """The HOST:PORT that `--http` listens on, which several workers may share."""

        # The basics, which nearly every other part uses.
        self.tasks = NodeTasks(self.runtime)
        self.telemetry = NodeTelemetry(local, self.tasks)
        self.state_machines = StateMachineRegistry(self.telemetry)
        self.engines = EngineMonitor(local, self.tasks, self.telemetry)
        self.backpressure = Backpressure(
            self.runtime.clock, self.tasks.portal, self.runtime.random("backpressure")
        )
        if self.runtime.pid:  # A simulated node has no heap of its own.
            self.tasks.on_start(partial(keep_releasing_free_memory, self.runtime.clock))

        # Who may connect, and what they may do.
        self.denials = DenialLog(self.runtime, self.telemetry)
        self.keyring = local.keyring
        """The keyring that encrypts stored values, or None if this node has no secret."""
        self.access = self._create_authorizer()
        self.access_control = AccessControl(self.access)
        self.declare_type: Callable[[str, str, Codec[Any]], None] = lambda *_: None
        """Features call this with the kind, the name and the codec of whatever the application
        opens, so that operators don't see the secrets of its type. Threads: any.
        """

        # The network.
        self.transport = NodeTransport(local, self.tasks, self.telemetry)
        self.calls = self.transport.calls
        self.paths = self.transport.paths
        self.members = self.transport.members
        self.members.on_change(self.access.forget_admitted)
        self.broadcaster = Broadcaster(
            self.runtime.clock, self.calls, self.members, self.access, self.access_control
        )
        self.finder = ClusterFinder(local, self.transport, self.members)
        self.starvation = StarvationDetector(
            self.runtime, self.telemetry, self.members, self.transport.links
        )
        self.tasks.on_start(self.starvation.run)

        # The Raft log, and what is built on it.
        #
        # `current` holds the Raft group, which the role replaces as this node joins or leaves it.
        current = CurrentGroup()
        self.readiness = NodeReadiness(local, self.telemetry, self.members, current, self.finder)
        self.log = ReplicatedLog(
            local=local,
            telemetry=self.telemetry,
            members=self.members,
            state_machines=self.state_machines,
            paths=self.paths,
            current=current,
            explain=self.readiness.reason,
        )
        self.log_writes = WriteQueue(
            "consensus",
            self.calls.scheduler,
            self.tasks.portal,
            self.paths,
            self.backpressure,
            large_max=limits.LOG_WRITE_WINDOW,
            baseline_max=LOG_BASELINE_MAX * self.transport.links.timeouts.latency_factor,
            is_reachable=lambda: self.log.has_leader,
        )
        self.telemetry.add_queues(self.log_writes.statistics)
        self.log.on_committed = self.log_writes.report_progress
        self.any_member = AnyMember(
            local, self.calls, self.members, self.log, self.readiness.reason
        )
        self.ring = RingOwnership(local, self.telemetry, self.calls, self.members, self.log)
        self.state_machines.register(self.ring.state_machine, self.ring.report_event)

        self.reencryption = Reencryption(self.runtime.clock, self.tasks, self.log, self.keyring)
        # A new leader may use a different primary secret, which requires re-encryption.
        self.telemetry.subscribe(BecameLeader, self.reencryption.start)

        self.quorum_check = QuorumCheck(local, self.calls, self.members, self.log)
        self.tasks.on_start(self.quorum_check.run)
        self.shutdown = ShutdownSequence(
            local, self.telemetry, self.transport, self.members, self.log, self.quorum_check
        )

        # This node's role in the Raft group.
        parts = self._parts = GroupParts(
            local=local,
            starvation=self.starvation,
            tasks=self.tasks,
            telemetry=self.telemetry,
            transport=self.transport,
            members=self.members,
            state_machines=self.state_machines,
        )
        self.wall_clocks = VoterWallClocks(parts, self.log)
        self.epochs = EpochMonitor(parts, self.log, self.finder)
        if local.never_holds_log:
            self._role = RaftRole(parts, current, self.log, self.readiness)
        else:
            self._role = self._create_member_role(parts, current)

    def _create_authorizer(self) -> Authorizer:
        local = self.local
        # Rules can't be enforced without a cluster secret, so there is then nothing to wait for.
        is_encrypted = self.keyring is not None
        return Authorizer(
            local.service,
            # Config reads are authorized in the caller's thread.
            self.tasks.portal.marshal(self.denials.report),
            is_known=not is_encrypted,
            has_account=bool(self.settings.auth.client_id),
            cluster=lambda: f"{self.settings.cluster}:{local.cluster_id.hex()}",
        )

    def _create_member_role(self, parts: GroupParts, current: CurrentGroup) -> RaftRole:
        # The code that holds a Raft log takes more than 1 MB, which clients needn't load.
        from microos._kernel.consensus.member.leader_watch import LeaderWatch
        from microos._kernel.roles.member_role import MemberRole

        watch = LeaderWatch(self.local, self.tasks, self.transport.links, self.members, self.log)
        self.telemetry.subscribe(LinkLost, watch.link_lost)
        return MemberRole(
            parts,
            current,
            self.log,
            self.ring,
            self.finder,
            self.epochs,
            self.readiness,
            self.shutdown,
        )

    def add_retention_timer(
        self, state_machine: ExpiringStateMachine, command: Callable[[ClockReading], msgspec.Struct]
    ) -> RetentionTimer:
        """Have the leader remove a state machine's records when they are due, with `command`."""
        timer = RetentionTimer(self._parts, self.log, self.wall_clocks, state_machine, command)
        self.shutdown.on_leave(timer.commit_last_reading)
        return timer

    async def start(self, nursery: trio.Nursery) -> None:
        """Start all of the node's tasks in `nursery`."""
        local = self.local
        members = self.members
        self.tasks.attach(nursery)

        # No other node hears from this one until its engines and its log have proved usable.
        await self.engines.verify()
        recovered = None
        if local.recovered_log is not None:
            recovered = await self._role.replay(local.recovered_log)
            _, replayed = recovered
            if is_copy(replayed, self.node_id):
                self.access.is_known = True
                self.readiness.has_own_copy = True
        log_event(
            self.telemetry.emit,
            "info",
            "node.opened",
            node=self.node_id,
            name=self.name,
            address=str(local.address),
        )

        # Gossip buffers these announcements, so they are in place before it sends anything.
        members.adverts.begin(has_saved_keys=local.has_saved_keys)
        if self.settings.raft.observer:
            members.adverts.set_has_log(False)
        members.health.begin()

        # From here on, the node is on the network.
        self.finder.seeds.start(nursery)
        nursery.start_soon(self.calls.run)
        nursery.start_soon(self.transport.links.run, *local.listeners)
        nursery.start_soon(members.gossip.run)
        nursery.start_soon(self._role.run, recovered)
        nursery.start_soon(self.log.fail_commands_on_exit)
        nursery.start_soon(self.readiness.log_waiting)
        nursery.start_soon(self.readiness.expect_state)
        nursery.start_soon(self.readiness.poll_conditions)
        self.tasks.start_registered()

        # Yield to the new tasks, so that the KV store and local services are ready when this method
        # returns. Once isn't enough: this task would be in the same batch as the new ones, and trio
        # may run it before them.
        for _ in range(2):
            await trio.lowlevel.checkpoint()

    def close(self) -> None:
        """Close the sockets and the span recorder, once all of the node's tasks have exited."""
        self.log.is_closed = True
        self.paths.close()
        self.telemetry.recorder.close()
        for listener in self.local.listeners:
            listener.close()
        self.local.udp.close()

    def statistics(self) -> NodeStatistics:
        """Collect the statistics of all parts."""
        log = self.log
        members = self.members.all()
        members_by_state = Counter(member.state for member in listed_members(members))
        counters = self.runtime.counters + self.transport.links.counters

        # If the other voters haven't restarted yet, their names are only available from the
        # persisted member list.
        names = {former.node_id: former.name for former in self.members.former} | names_of(members)

        def name_of(node_id: NodeId) -> str:
            return names.get(node_id, node_id)

        if log.group is not None:
            status = log.group.status()
            session_count = len(log.group.state_machines.sessions())
        else:  # This node hasn't joined a cluster yet.
            status = RaftStatus(role="", term=0, commit_index=0, applied_index=0, last_index=0)
            session_count = 0

        return NodeStatistics(
            node=self.node_id,
            name=self.name,
            address=str(self.local.address),
            cluster=self.local.cluster_id.hex(),
            ready=self.readiness.is_ready,
            reason=self.readiness.reason(),
            role=status.role,
            leader=name_of(log.leader) if log.leader else "",
            raft_term=status.term,
            raft_commit_index=status.commit_index,
            raft_applied_index=status.applied_index,
            raft_last_index=status.last_index,
            voters=tuple(map(name_of, all_voters(log.configuration))),
            voters_may_fail=voters_may_fail(log.configuration, self.members.adverts.group()),
            learners=tuple(map(name_of, log.configuration.learners)),
            cluster_version=log.cluster_version,
            version_held_by=log.members_below_version(CLUSTER_VERSION),
            members_alive=members_by_state[MemberState.ALIVE],
            members_suspect=members_by_state[MemberState.SUSPECT],
            members_dead=members_by_state[MemberState.DEAD],
            members_left=members_by_state[MemberState.LEFT],
            sessions=session_count,
            health_score=self.members.gossip.core.score,
            storage=self.readiness.storage,
            queues=tuple(self._queues()),
            counters=dict(sorted(counters.items())),
            other_clusters=self.transport.other_clusters(),
        )

    def _queues(self) -> Iterator[QueueStatistics]:
        yield from self.telemetry.queues()
        yield from self.members.gossip.queues()
        yield from link_queues(self.transport.links.send_queues(), self.members.all())
        yield from self.calls.queues([path.calls for path in list(self.paths.open)])
        if self.finder.bootstrapper is not None:
            yield from self.finder.bootstrapper.queues()
        if self.log.group is not None:
            yield from self.log.group.queues()
