"""Collects the state of the cluster that the health rules examine.

    local replicas of the member table, the ring and the log ─┐
    every node's report and recent calls ─────────────────────┼─▶ ClusterSnapshot
    consumer groups, tasks, durable buckets ──────────────────┘

All remote reads run concurrently under one deadline, so a hung node or a lost quorum delays a
snapshot by that much and no more. Whatever couldn't be read is recorded, never left out silently.
"""

from __future__ import annotations

import shlex
from collections.abc import Awaitable, Callable
from math import inf
from typing import Any, Literal

import msgspec
import trio

from microos._base import limits
from microos._base.clock import Clock
from microos._base.types import NodeId, is_untrusted
from microos._cluster.kernel import Kernel
from microos._cluster.membership.health import health_of
from microos._cluster.membership.ring_membership import RingAdvert, advert_of, may_hold_log
from microos._cluster.statistics import NodeStatistics
from microos.auth._auth import Auth
from microos.discovery._discovery import Discovery
from microos.errors import MicroosError
from microos.event._delegated import GroupInfo
from microos.event._parts import EventParts
from microos.gossip.members import GossipMember, MemberState, listed_members
from microos.kv._buckets import Buckets
from microos.kv._durable import DurableUsage
from microos.kv._kv import Kv
from microos.kv._losses import DataLoss
from microos.metrics._history import History
from microos.monitor._checks import CheckResult
from microos.monitor._inventory import Inventory, Outage
from microos.monitor._reachability import ReachabilityReport
from microos.monitor._recent_calls import RecentCalls, recent_calls
from microos.monitor._reports import HealthReports, ServiceHealth
from microos.monitor._symptoms import Symptoms, read_symptoms
from microos.monitor._usage import ResourceUsage, UsageAndSymptoms
from microos.settings import MonitorSettings, SyncSettings
from microos.sync._ages import LeaseAges
from microos.sync._lock import Sync
from microos.sync._messages import LockUsage
from microos.task._inspector import TaskInspector, TaskReading

RECENT_WINDOW = 600.0
"""How far back to look for crashed instances, in seconds."""

DATA_LOSS_WINDOW = 24 * 3600.0
"""How far back to look for losses of in-memory data, in seconds."""

DEADLINE_MARGIN = 0.05
"""Seconds added to the timeout of a snapshot's queries, so that they can return partial results."""

STARTUP_GRACE = 10.0
"""Seconds for which a new client may be unready or unresponsive without being reported."""


class HealthSources(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of a node that a snapshot is read from."""

    kernel: Kernel
    auth: Auth
    buckets: Buckets
    discovery: Discovery
    events: EventParts
    history: History
    inventory: Inventory
    kv: Kv
    lease_ages: LeaseAges
    reports: HealthReports
    sync: Sync
    task_inspector: TaskInspector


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
    """False for a client, and for a worker that shares another one's data directory."""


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
    tasks: TaskReading = TaskReading(0.0)
    earlier_tasks: TaskReading = TaskReading(0.0)
    """The tasks some seconds ago, to show trends. Its time is 0 if they weren't read."""
    unknown: dict[str, str] = {}
    """The error for each part of the snapshot that couldn't be read, keyed by its description."""
    has_tokens: bool = False
    """Whether the cluster requires a join token to admit new machines."""
    crashes: dict[str, list[float]] = {}
    """When each service's instances died within `RECENT_WINDOW`, newest first."""
    calls: RecentCalls = RecentCalls()
    earlier_groups: tuple[float, tuple[GroupInfo, ...]] = 0.0, ()
    """The Unix time and the result of an earlier reading of `groups`, which shows their trend."""
    changing: frozenset[str] = frozenset()
    """The names of the nodes that are starting or stopping, or did so within `STARTUP_GRACE`."""
    durable: DurableUsage = DurableUsage()
    unmoved_buckets: tuple[str, ...] = ()
    """The buckets in `durable` that this node's settings assign to an external engine."""
    loss: DataLoss | None = None
    """The last loss of in-memory data, if it was recent."""
    reachability: dict[str, ReachabilityReport] = {}
    """The reachability test results of each node that reported them in time, keyed by node name."""
    asked_to_test: frozenset[str] = frozenset()
    """The names of the nodes that were asked for test results."""
    time: float = 0.0
    """When the snapshot was taken, as Unix time."""
    outages: tuple[Outage, ...] = ()
    seen: dict[tuple[str, str], float] = {}
    """When each recent outage was last reported, as Unix time, keyed by check and subject."""
    checks: tuple[CheckResult, ...] = ()
    """The failing health checks of the nodes that responded."""
    locks: tuple[LockUsage, ...] = ()
    """Empty without a leader, because the leases in the local replica may have expired long ago."""
    lock_settings: SyncSettings = msgspec.field(default_factory=SyncSettings)
    thresholds: MonitorSettings = MonitorSettings()
    has_secret: bool = False
    """Whether a new node needs the cluster secret."""
    cluster_label: str = "local"
    """The `cluster` setting, which a new node needs. `own.cluster` is the cluster's ID instead."""

    @property
    def join_command(self) -> str:
        """The command that adds a node to this cluster."""
        if self.has_tokens:
            return (
                "`MICROOS_JOIN_TOKEN=TOKEN microos-node --data-dir DIR`, with a new token from "
                "`microos cluster token`"
            )
        label = shlex.quote(self.cluster_label)
        command = f"`microos-node --join {self.own.address} --cluster {label} --data-dir DIR`"
        if self.has_secret:
            return f"{command}, with the cluster secret in MICROOS_SECRET"
        return command

    def inspection(self, node: NodeSnapshot) -> str:
        """Return how to inspect a node. With join tokens, it rejects commands over TCP."""
        if self.has_tokens:
            return f"check the log of the process at {node.address}"
        return f"run `microos status --node {node.address}`"


async def take_snapshot(
    node: HealthSources, timeout: float, earlier: ClusterSnapshot | None
) -> ClusterSnapshot:
    """Collect the state of all nodes, without testing the network.

    Args:
        timeout: Seconds after which a node is considered unresponsive.
        earlier: A snapshot from some seconds ago, if there is one.
    """
    kernel = node.kernel
    clock = kernel.runtime.clock
    started_at, settled = clock.wall(), _settled_nodes(kernel)
    deadline = clock.now() + timeout + DEADLINE_MARGIN
    fields: dict[str, Any] = {}
    unknown: dict[str, str] = {}
    reports: dict[str, UsageAndSymptoms] = {}
    ended = started_at

    async def read_nodes() -> None:
        nonlocal ended
        responses, _ = await node.reports.symptoms_query.collect(b"", timeout)
        reports.update(responses)
        ended = clock.wall()

    async def read_calls() -> None:
        history = await node.history.read(timeout=timeout)
        with trio.CancelScope(shield=True):  # A hung node may have used up the time.
            fields["calls"] = await kernel.runtime.work(lambda: recent_calls(history))

    async def current_groups() -> tuple[GroupInfo, ...]:
        # Hiding the groups whose topics the caller can't read would give a false all-clear.
        groups = fields["groups"] = tuple(await node.events.all_groups())
        return groups

    async def read_groups() -> None:
        groups = await current_groups()
        overdue = started_at - kernel.settings.monitor.consumer_delay
        if earlier is not None:
            fields["earlier_groups"] = earlier.time, earlier.groups
        elif any(group.lag and group.oldest < overdue for group in groups):
            fields["earlier_groups"] = clock.wall(), groups
            await clock.sleep_until(clock.now() + timeout / 2)
            await current_groups()

    async def read_tasks() -> None:
        if not kernel.log.has_leader:
            return
        tasks = fields["tasks"] = await node.task_inspector.summarize_all(timeout)
        overdue = started_at - kernel.settings.monitor.consumer_delay
        if earlier is not None:
            fields["earlier_tasks"] = earlier.tasks
        elif any(each.queued and each.queued_since < overdue for each in tasks.counts):
            fields["earlier_tasks"] = tasks
            await clock.sleep_until(clock.now() + timeout / 2)
            fields["tasks"] = await node.task_inspector.summarize_all(timeout)

    async def read_durable() -> None:
        if kernel.log.has_leader:
            usage = fields["durable"] = await node.kv.durable_usage(timeout=timeout)
            fields["unmoved_buckets"] = tuple(filter(node.buckets.is_external, usage.buckets))

    async def read_checks() -> None:
        fields["checks"] = tuple((await node.reports.failing_checks(timeout)).checks)

    async def read(what: str, reader: Callable[[], Awaitable[None]]) -> None:
        unknown[what] = f"no response within {timeout:g} s"
        try:
            with clock.timeout_at(deadline):
                await reader()
                del unknown[what]
        except MicroosError as error:
            unknown[what] = str(error)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(read, "the nodes", read_nodes)
        nursery.start_soon(read, "recent calls", read_calls)
        nursery.start_soon(read, "the consumer groups", read_groups)
        nursery.start_soon(read, "the tasks", read_tasks)
        nursery.start_soon(read, "the durable buckets", read_durable)
        nursery.start_soon(read, "the health checks", read_checks)

    owners: set[NodeId] = set()
    try:
        ring, _ = node.kernel.ring.current()
        store = node.kv.statistics()
        fields["under_replicated"], fields["is_paused"] = store.under_replicated, bool(ring.paused)
        owners = {owner.node_id for owner in ring.holdings if owner not in ring.decommissioned}
    except MicroosError as error:
        unknown["the KV store"] = str(error)
    # Nodes that joined or left in the meantime would otherwise look unready or unresponsive.
    settled &= _settled_nodes(kernel)
    booted = clock.wall() - clock.now()
    nodes = [
        _node_snapshot(member, reports.get(member.name), owners, (started_at, ended), booted)
        for member in listed_members(kernel.members.all())
        if member.node_id in settled
    ]
    # After disaster recovery, the lost replica owners are missing from the member list, so only
    # the inventory may still know their names.
    outages = node.inventory.outages()
    names = {outage.node_id: outage.name for outage in outages}
    lost = RingAdvert(participate=True, durable=True)
    unlisted = owners - {member.node_id for member in kernel.members.all()}
    nodes += [
        NodeSnapshot(names.get(owner, owner), "", "dead", lost, True, node_id=owner)
        for owner in sorted(unlisted)
    ]
    since, loss = started_at - RECENT_WINDOW, node.kv.last_loss()
    crashes: dict[str, list[float]] = {}
    for change in node.discovery.history("", after=since, limit=limits.INSTANCE_CHANGES_MAX):
        if change.crashed:
            crashes.setdefault(change.service, []).append(change.time)
    return ClusterSnapshot(
        kernel.statistics(),
        tuple(nodes),
        time=clock.wall(),
        locks=() if kernel.log.is_stale else tuple(node.lease_ages.usage()),
        lock_settings=kernel.settings.sync,
        thresholds=kernel.settings.monitor,
        services=node.reports.services(),
        has_tokens=bool(node.auth.cluster.machines()),
        has_secret=kernel.settings.secret is not None,
        cluster_label=kernel.settings.cluster,
        crashes=crashes,
        changing=frozenset(m.name for m in kernel.members.all() if _is_changing(m, clock)),
        loss=loss if loss is not None and started_at - loss.time < DATA_LOSS_WINDOW else None,
        unknown=dict(sorted(unknown.items())),
        outages=outages,
        **fields,
    )


def _node_snapshot(
    member: GossipMember,
    report: UsageAndSymptoms | None,
    owners: set[NodeId],
    asked: tuple[float, float],
    booted: float,
) -> NodeSnapshot:
    """Return the state of a member.

    Args:
        asked: The two Unix times between which the member read its clock.
        booted: The Unix time at which the local monotonic clock read 0.
    """
    symptoms = report and read_symptoms(report[1], is_trusted=not is_untrusted(member.node_id))
    usage = report[0] if report and symptoms else None
    ahead = usage.time - min(max(usage.time, asked[0]), asked[1]) if usage and usage.time else 0.0
    health = health_of(member)
    return NodeSnapshot(
        member.name,
        str(member.address),
        ("alive", "suspect", "dead")[member.state],
        advert_of(member),
        member.node_id in owners,
        usage,
        ahead,
        not member.is_leaf,
        symptoms or Symptoms(),
        member.node_id,
        booted + member.since,
        health.since - ahead if health.phase == "ready" else inf,
        may_hold_log(member),
    )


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
