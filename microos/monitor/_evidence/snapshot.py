"""Collects the state of the cluster that the health rules examine.

    local replicas of the member table, the ring and the log ─┐
    every node's report and recent calls ─────────────────────┼─▶ ClusterSnapshot
    consumer groups, tasks, durable buckets ──────────────────┘

All remote reads run concurrently under one deadline, so a hung node or a lost quorum delays a
snapshot by that much and no more. Whatever couldn't be read is recorded, never left out silently.
"""

import shlex
from collections.abc import Awaitable, Callable, Sequence
from math import inf
from typing import Any, Literal

import msgspec
import trio

from microos._base import limits
from microos._base.timing.clock import Clock
from microos._base.types import NodeId
from microos._kernel.kernel import Kernel
from microos._kernel.membership.health import CpuSupply, health_of
from microos._kernel.membership.ring_membership import RingAdvert, advert_of, may_hold_log
from microos._kernel.observability.statistics import NodeStatistics
from microos._peering.peerings import Peerings
from microos._peering.status import PeeringStatus
from microos.config._config import Config
from microos.discovery._discovery import Discovery
from microos.discovery._eligibility import Eligibility, Standing
from microos.discovery._instance import Instance
from microos.errors import MicroosError
from microos.event._groups.info import GroupInfo
from microos.event._log.kept import Share
from microos.event._parts import EventParts
from microos.gossip.members import GossipMember, MemberState, listed_members
from microos.kv._buckets import Buckets
from microos.kv._durable.store import DurableUsage
from microos.kv._kv import Kv
from microos.kv._memory.losses import DataLoss
from microos.metrics._history import History
from microos.monitor._checks import CheckResult
from microos.monitor._evidence.crashes import MemberCrashes
from microos.monitor._evidence.recent_calls import RecentCalls, recent_calls
from microos.monitor._evidence.reports import HealthReports, ServiceHealth
from microos.monitor._evidence.symptoms import Symptoms, read_symptoms
from microos.monitor._evidence.usage import ResourceUsage, UsageAndSymptoms
from microos.monitor._inventory.state_machine import Inventory, Outage, ReplacedHistory
from microos.monitor._network.reachability import ReachabilityReport
from microos.ring.ring import SLOTS, Ring
from microos.router._routes import rolled_back
from microos.router._splits.rollback import Rollback
from microos.settings import MonitorSettings, SyncSettings
from microos.sync._ages import LeaseAges
from microos.sync._messages import LockUsage
from microos.sync._sync import Sync
from microos.task._client.inspector import TaskInspector, TaskReading

RECENT_WINDOW = 600.0
"""How far back to look for crashed instances, in seconds."""

DATA_LOSS_WINDOW = 24 * 3600.0
"""For how many seconds a loss of keys or events is reported, not counting downtime."""

DEADLINE_MARGIN = 0.05
"""Seconds added to the timeout of a snapshot's queries, so that they can return partial results."""

STARTUP_GRACE = 10.0
"""Seconds for which a new client or peering may be unready without being reported."""


class HealthSources(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of a node that a snapshot is read from."""

    kernel: Kernel
    buckets: Buckets
    config: Config
    discovery: Discovery
    eligibility: Eligibility
    events: EventParts
    history: History
    inventory: Inventory
    kv: Kv
    lease_ages: LeaseAges
    member_crashes: MemberCrashes
    peerings: Peerings
    reports: HealthReports
    sync: Sync
    task_inspector: TaskInspector


_STATE_NAMES: dict[MemberState, Literal["alive", "suspect", "dead"]] = {
    MemberState.ALIVE: "alive",
    MemberState.SUSPECT: "suspect",
    MemberState.DEAD: "dead",
}
"""The name of each state that a listed member can have. Members that have left aren't listed."""


class NodeSnapshot(msgspec.Struct, frozen=True):
    """The state of one member."""

    name: str
    address: str
    state: Literal["alive", "suspect", "dead"]
    advert: RingAdvert
    """The zone and storage state that the member advertises."""
    owns_keys: bool = False
    """Whether the member is a replica owner that hasn't been decommissioned."""
    usage: ResourceUsage | None = None
    """The member's resource usage, or None if it didn't respond."""
    ahead: float = 0.0
    """A lower bound on how far the member's wall clock is ahead of the local one, in seconds."""
    is_dialable: bool = True
    """False for a client that serves nothing, which may be behind a firewall or NAT."""
    symptoms: Symptoms = Symptoms()
    node_id: str = ""
    since: float = 0.0
    """When the member entered its `state`, as Unix time."""
    ready_since: float = 0.0
    """When the process became ready, as Unix time, or infinity while it starts or stops."""
    may_hold_log: bool = True
    """False for a client, and for a node with `raft.observer`."""

    @property
    def host(self) -> str:
        """The IP address that identifies the member's machine, or empty if it is unknown."""
        return self.address.rpartition(":")[0].strip("[]")

    @property
    def has_responded(self) -> bool:
        """Whether the member responded to the query for its usage and symptoms."""
        return self.usage is not None


class ClusterSnapshot(msgspec.Struct, frozen=True):
    """The state of the cluster, as seen by the node that runs the diagnosis."""

    own: NodeStatistics
    """The local node's statistics."""
    nodes: tuple[NodeSnapshot, ...]
    under_replicated: int = 0
    """The number of slots that may be under-replicated."""
    is_paused: bool = False
    """Whether automatic replacement is paused because too many replica owners failed together."""
    services: tuple[ServiceHealth, ...] = ()
    groups: tuple[GroupInfo, ...] = ()
    event_shares: dict[str, Share] = {}
    """The groups' shares that are at least half full."""
    tasks: TaskReading = TaskReading(0.0)
    earlier_tasks: TaskReading = TaskReading(0.0)
    """The tasks some seconds ago, to show trends. Its time is 0 if they weren't read."""
    unknown: dict[str, str] = {}
    """The error for each part of the snapshot that couldn't be read, keyed by its description."""
    crashes: dict[str, list[float]] = {}
    """When each service's instances died within `RECENT_WINDOW`, newest first."""
    member_crashes: dict[str, list[float]] = {}
    """The same for each member, by name."""
    calls: RecentCalls = RecentCalls()
    earlier_groups: tuple[float, tuple[GroupInfo, ...]] = 0.0, ()
    """The Unix time and the result of an earlier reading of `groups`, which shows their trend."""
    changing: frozenset[str] = frozenset()
    """The names of the nodes that are starting or stopping, or did so within `STARTUP_GRACE`."""
    durable: DurableUsage = DurableUsage()
    unmoved_buckets: tuple[str, ...] = ()
    """The buckets with keys in the cluster that this node's settings assign to an engine."""
    lost_buckets: tuple[str, ...] = ()
    """The durable buckets whose data isn't on the server in this node's settings."""
    loss: DataLoss | None = None
    """The last loss of in-memory data, if it was recent."""
    loss_window: float = DATA_LOSS_WINDOW
    """The age in seconds up to which a loss is recent, which includes the downtime since."""
    replaced_history: ReplacedHistory | None = None
    reachability: dict[str, ReachabilityReport] = {}
    """The reachability test results of each node that reported them in time, keyed by node name."""
    expected_testers: frozenset[str] = frozenset()
    """The names of the nodes that were up throughout the network test, and should have reported."""
    was_test_delayed: bool = False
    """Whether results of the network test were discarded, because nodes lacked CPU time."""
    shortages: dict[str, CpuSupply] = {}
    """The CPU supply of each node that lacks CPU time, keyed by node name."""
    time: float = 0.0
    """When the snapshot was taken, as Unix time."""
    outages: tuple[Outage, ...] = ()
    seen: dict[tuple[str, str], float] = {}
    """When each recent outage was last reported, as Unix time, keyed by check and subject."""
    checks: tuple[CheckResult, ...] = ()
    """The failing health checks of the nodes that responded."""
    locks: tuple[LockUsage, ...] = ()
    """Empty without a leader, because the leases in the local replica may have expired long ago."""
    standings: tuple[tuple[Instance, Standing], ...] = ()
    """Each reachable instance of this cluster, with its standing."""
    lock_settings: SyncSettings = msgspec.field(default_factory=SyncSettings)
    thresholds: MonitorSettings = MonitorSettings()
    has_secret: bool = False
    """Whether a new node needs the cluster secret."""
    cluster_label: str = "local"
    """The `cluster` setting, which a new node needs. `own.cluster` is the cluster's ID instead."""
    instances: dict[str, tuple[Instance, ...]] = {}
    """This cluster's own instances of each service."""
    imported: tuple[Instance, ...] = ()
    peerings: tuple[PeeringStatus, ...] = ()
    """The peerings that have had `STARTUP_GRACE` to connect."""
    rollbacks: tuple[tuple[Rollback, list[Instance]], ...] = ()
    """Each rollback that is in force, with the instances that still run its version."""

    def clusters_serving(self, service: str) -> list[str]:
        """Return the names of the peerings that have a usable instance of a service."""
        usable = (each for each in self.imported if each.health != "critical")
        return sorted({each.cluster for each in usable if each.service == service})

    @property
    def unserved_imports(self) -> dict[str, str]:
        """The imported services that no cluster can serve, each with one of its peerings."""
        return {
            service: peering.name
            for peering in self.peerings
            for service in peering.services
            if not (self.instances.get(service) or self.clusters_serving(service))
        }

    @property
    def ambiguous_services(self) -> set[str]:
        """The services whose calls are being refused, because several peerings import them."""
        return {service for node in self.nodes for service in node.symptoms.ambiguous_services}

    @property
    def join_command(self) -> str:
        """The command that adds a node to this cluster."""
        label = shlex.quote(self.cluster_label)
        command = f"`microos-node --join {self.own.address} --cluster {label} --data-dir DIR`"
        if self.has_secret:
            return f"{command}, with the cluster secret in MICROOS_SECRET"
        return command


class _RingStatus(msgspec.Struct, frozen=True):
    """What the local node knows about replication. The defaults apply if that can't be read."""

    owners: frozenset[NodeId] = frozenset()
    """The replica owners that haven't been decommissioned."""
    under_replicated: int = 0
    is_paused: bool = False


async def take_snapshot(
    node: HealthSources, timeout: float, earlier: ClusterSnapshot | None
) -> ClusterSnapshot:
    """Collect the state of all nodes, without testing the network.

    Args:
        timeout: Seconds after which a node is considered unresponsive.
        earlier: A snapshot from some seconds ago, if there is one.
    """
    return await _SnapshotReader(node, timeout, earlier).read()


class _SnapshotReader:
    """Takes one snapshot. Each read stores its results immediately, so a timeout spares them."""

    def __init__(
        self, node: HealthSources, timeout: float, earlier: ClusterSnapshot | None
    ) -> None:
        self._node = node
        self._kernel = node.kernel
        self._clock = node.kernel.runtime.clock
        self._timeout = timeout
        self._earlier = earlier
        self._started_at = self._clock.wall()
        self._responded_at = self._started_at
        self._loss_window = DATA_LOSS_WINDOW
        self._deadline = self._clock.now() + timeout + DEADLINE_MARGIN
        self._reports: dict[str, UsageAndSymptoms] = {}
        self._fields: dict[str, Any] = {}
        """The fields of `ClusterSnapshot` that have been read. The rest keep their defaults."""
        self._unknown: dict[str, str] = {}

    async def read(self) -> ClusterSnapshot:
        settled = _settled_nodes(self._kernel)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._try_reading, "the nodes", self._read_nodes)
            nursery.start_soon(self._try_reading, "recent calls", self._read_calls)
            nursery.start_soon(self._try_reading, "the consumer groups", self._read_groups)
            nursery.start_soon(self._try_reading, "the tasks", self._read_tasks)
            nursery.start_soon(self._try_reading, "the durable buckets", self._read_durable)
            nursery.start_soon(self._try_reading, "the health checks", self._read_checks)
            nursery.start_soon(self._try_reading, "the peerings", self._read_peerings)
        # Nodes that joined or left in the meantime would otherwise look unready or unresponsive.
        settled &= _settled_nodes(self._kernel)
        return self._assemble(settled)

    # Remote reads.

    async def _try_reading(self, subject: str, reader: Callable[[], Awaitable[None]]) -> None:
        # A timeout leaves the block without an exception, so it is recorded in advance.
        self._unknown[subject] = f"no response within {self._timeout:g} s"
        try:
            with self._clock.timeout_at(self._deadline):
                await reader()
                del self._unknown[subject]
        except MicroosError as error:
            self._unknown[subject] = str(error)

    async def _read_nodes(self) -> None:
        responses, _ = await self._node.reports.symptoms_query.collect(b"", self._timeout)
        self._reports.update(responses)
        self._responded_at = self._clock.wall()

    async def _read_calls(self) -> None:
        history = await self._node.history.read(timeout=self._timeout)
        with trio.CancelScope(shield=True):  # A hung node may have used up the time.
            self._fields["calls"] = await self._kernel.runtime.work(lambda: recent_calls(history))

    async def _read_groups(self) -> None:
        status = await self._node.events.store.status()
        self._fields["event_shares"] = status.shares
        # Nobody has seen the finding while the cluster was down, as it may be over a weekend.
        for ended_at, seconds in status.downtimes:
            if ended_at > self._started_at - self._loss_window:
                self._loss_window += seconds
        # Hiding the groups whose topics the caller can't read would give a false all-clear.
        groups = tuple(await self._node.events.all_groups())
        self._fields["groups"] = groups
        if self._earlier is not None:
            self._fields["earlier_groups"] = self._earlier.time, self._earlier.groups
        elif any(group.lag and self._is_overdue(group.oldest) for group in groups):
            self._fields["earlier_groups"] = self._clock.wall(), groups
            await self._wait_for_trend()
            self._fields["groups"] = tuple(await self._node.events.all_groups())

    async def _read_tasks(self) -> None:
        if not self._kernel.log.has_leader:
            return
        tasks = await self._node.task_inspector.summarize_all(self._timeout)
        self._fields["tasks"] = tasks
        if self._earlier is not None:
            self._fields["earlier_tasks"] = self._earlier.tasks
        elif any(each.queued and self._is_overdue(each.queued_since) for each in tasks.counts):
            self._fields["earlier_tasks"] = tasks
            await self._wait_for_trend()
            self._fields["tasks"] = await self._node.task_inspector.summarize_all(self._timeout)

    def _is_overdue(self, waiting_since: float) -> bool:
        return waiting_since < self._started_at - self._kernel.settings.monitor.consumer_delay

    async def _wait_for_trend(self) -> None:
        """Pause before a second reading, because one alone can't show that a backlog shrinks."""
        await self._clock.sleep(self._timeout / 2)

    async def _read_durable(self) -> None:
        if self._kernel.log.has_leader:
            usage = await self._node.kv.durable_usage(timeout=self._timeout)
            self._fields["durable"] = usage
            buckets = self._node.buckets
            self._fields["unmoved_buckets"] = tuple(filter(buckets.is_external, usage.buckets))
            self._fields["unmoved_buckets"] += (*await buckets.unmoved_in_memory(self._timeout),)
            self._fields["lost_buckets"] = await buckets.lost(self._timeout / 2)

    async def _read_checks(self) -> None:
        failing = await self._node.reports.failing_checks(self._timeout)
        self._fields["checks"] = tuple(failing.checks)

    async def _read_peerings(self) -> None:
        statuses = await self._node.peerings.statuses(self._timeout)
        self._fields["peerings"] = tuple([each for each in statuses if each.age >= STARTUP_GRACE])

    # Local state.

    def _assemble(self, settled: set[NodeId]) -> ClusterSnapshot:
        """Add this node's own knowledge to the remote reads. Only `settled` members are listed."""
        node = self._node
        kernel = self._kernel
        members = kernel.members.all()
        try:
            ring = self._ring_status()
        except MicroosError as error:
            self._unknown["the KV store"] = str(error)
            ring = _RingStatus()
        outages = node.inventory.outages()

        listed = [
            self._describe_member(member, ring.owners)
            for member in listed_members(members)
            if member.node_id in settled
        ]
        # The ring may still depend on owners that gossip has forgotten. They are listed as dead.
        forgotten_owners = ring.owners - {member.node_id for member in members}
        lost = _describe_lost_owners(forgotten_owners, outages)

        return ClusterSnapshot(
            own=kernel.statistics(),
            nodes=(*listed, *lost),
            under_replicated=ring.under_replicated,
            is_paused=ring.is_paused,
            time=self._clock.wall(),
            # A stale replica may still show leases that expired long ago.
            locks=() if kernel.log.is_stale else tuple(node.lease_ages.usage()),
            standings=self._standings(),
            lock_settings=kernel.settings.sync,
            thresholds=kernel.settings.monitor,
            services=node.reports.services(),
            instances={name: self._own_instances(name) for name in node.discovery.services()},
            imported=tuple([each for each in node.discovery.all_instances() if each.cluster]),
            rollbacks=tuple(rolled_back(node.config, node.discovery)),
            has_secret=kernel.settings.secret is not None,
            cluster_label=kernel.settings.cluster,
            crashes=self._recent_crashes(),
            member_crashes=node.member_crashes.since(self._started_at - RECENT_WINDOW),
            changing=frozenset(each.name for each in members if _is_changing(each, self._clock)),
            loss=self._recent_loss(),
            loss_window=self._loss_window,
            replaced_history=node.inventory.state_machine.replaced,
            unknown=dict(sorted(self._unknown.items())),
            outages=outages,
            **self._fields,
        )

    def _own_instances(self, service: str) -> tuple[Instance, ...]:
        return tuple([each for each in self._node.discovery.instances(service) if not each.cluster])

    def _standings(self) -> tuple[tuple[Instance, Standing], ...]:
        listed = self._node.discovery.all_instances()
        instances = [each for each in listed if each.reachable and not each.cluster]
        return tuple([(each, self._node.eligibility.standing_of(each)) for each in instances])

    def _ring_status(self) -> _RingStatus:
        ring, _ = self._kernel.ring.current()
        store = self._node.kv.statistics()
        owners = [owner.node_id for owner in ring.holdings if owner not in ring.decommissioned]
        is_incomplete = _is_ring_incomplete(ring, self._kernel.members.all())
        return _RingStatus(
            owners=frozenset(owners),
            under_replicated=SLOTS if is_incomplete else store.under_replicated,
            is_paused=bool(ring.paused),
        )

    def _describe_member(self, member: GossipMember, owners: frozenset[NodeId]) -> NodeSnapshot:
        """Combine what gossip knows about a member with its report, in this node's Unix time."""
        usage, symptoms = self._report_of(member)
        seconds_ahead = self._clock_offset(usage)

        health = health_of(member)
        if health.phase == "ready":
            # The member gossips this time by its own clock, so convert it to ours.
            ready_since = health.since - seconds_ahead
        else:
            ready_since = inf  # It is starting or stopping.

        # `member.since`, in contrast, is a reading of our own monotonic clock.
        monotonic_to_unix = self._clock.wall() - self._clock.now()
        return NodeSnapshot(
            name=member.name,
            address=str(member.address),
            state=_STATE_NAMES[member.state],
            advert=advert_of(member),
            owns_keys=member.node_id in owners,
            usage=usage,
            ahead=seconds_ahead,
            is_dialable=not member.is_leaf,
            symptoms=symptoms,
            node_id=member.node_id,
            since=monotonic_to_unix + member.since,
            ready_since=ready_since,
            may_hold_log=may_hold_log(member),
        )

    def _report_of(self, member: GossipMember) -> tuple[ResourceUsage | None, Symptoms]:
        """Return a member's usage and symptoms. A malformed report counts as no response."""
        if member.name in self._reports:
            usage, encoded = self._reports[member.name]
            symptoms = read_symptoms(encoded)
            if symptoms is not None:
                return usage, symptoms
        return None, Symptoms()

    def _clock_offset(self, usage: ResourceUsage | None) -> float:
        """Return by how many seconds a member's clock is certainly ahead, or negative if behind.

        The member read its clock at some point during our query, so a reading within that interval
        proves nothing. Otherwise, network latency would look like clock skew.
        """
        if usage is None or not usage.time:
            return 0.0
        nearest_plausible = min(max(usage.time, self._started_at), self._responded_at)
        return usage.time - nearest_plausible

    def _recent_crashes(self) -> dict[str, list[float]]:
        since = self._started_at - RECENT_WINDOW
        changes = self._node.discovery.history("", after=since, limit=limits.INSTANCE_CHANGES_MAX)
        crashes: dict[str, list[float]] = {}
        for change in changes:
            if change.crashed:
                crashes.setdefault(change.service, []).append(change.time)
        return crashes

    def _recent_loss(self) -> DataLoss | None:
        loss = self._node.kv.last_loss()
        if loss is not None and self._started_at - loss.time < self._loss_window:
            return loss
        return None


def _is_ring_incomplete(ring: Ring, members: Sequence[GossipMember]) -> bool:
    """Return whether the ring has yet to include a machine that every key needs a replica on.

    A ring on one machine is in sync with itself, so it would look healthy just after two more
    machines have joined the cluster.
    """
    included = {member.host for member in ring.members}
    willing = {
        member.address.host
        for member in members
        if member.state is MemberState.ALIVE and advert_of(member).participate
    }
    return len(included) < min(len(willing), limits.RING_REPLICAS)


def _describe_lost_owners(
    owners: frozenset[NodeId], outages: tuple[Outage, ...]
) -> list[NodeSnapshot]:
    """Describe replica owners that are missing from the member list, as after disaster recovery.

    Only the inventory may still know their names.
    """
    names = {outage.node_id: outage.name for outage in outages}
    advert = RingAdvert(participate=True, durable=True)
    return [
        NodeSnapshot(
            names.get(owner, owner),
            address="",
            state="dead",
            advert=advert,
            owns_keys=True,
            node_id=owner,
        )
        for owner in sorted(owners)
    ]


def _settled_nodes(kernel: Kernel) -> set[NodeId]:
    """Return the IDs of the nodes that have neither left nor are being deployed."""
    clock = kernel.runtime.clock
    present = (member for member in kernel.members.all() if member.state is not MemberState.LEFT)
    return {member.node_id for member in present if not _is_being_deployed(member, clock)}


def _is_changing(member: GossipMember, clock: Clock) -> bool:
    """Return whether a node has recently started, become ready, begun to drain or left."""
    if member.state is MemberState.LEFT:
        return clock.now() - member.since < STARTUP_GRACE
    health = health_of(member)
    age = abs(clock.wall() - health.since) if health.since else clock.now() - member.since
    return member.state is MemberState.ALIVE and (health.phase == "draining" or age < STARTUP_GRACE)


def _is_being_deployed(member: GossipMember, clock: Clock) -> bool:
    """Return whether a client is starting or stopping, as one always is in a rolling deployment."""
    health = health_of(member)
    # `member.since` alone isn't enough, because it is reset whenever a suspicion is refuted.
    age = max(clock.now() - member.since, clock.wall() - (health.since or inf))
    is_new = health.phase == "starting" and age < STARTUP_GRACE
    return member.is_client and (is_new or health.phase == "draining")
