"""Diagnoses problems and risks across the cluster, for `microos doctor`.

    members, ring, statistics, probes ─▶ ClusterSnapshot ─▶ rules ─▶ findings, most urgent first

Each rule is a pure function of the snapshot. `RULES` lists them in order of urgency.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Literal

import msgspec
import trio

from microos._admin.findings import DoctorFinding, format_names
from microos._admin.network_findings import (
    diagnose_handshakes,
    diagnose_missing_services,
    diagnose_paths,
)
from microos._base import limits
from microos._base.clock import Clock
from microos._base.types import NodeId, region_of
from microos._cluster.membership.health import health_of
from microos._cluster.membership.ring_membership import RingAdvert, advert_of
from microos._cluster.statistics import NodeStatistics
from microos._telemetry.log_record import LogRecord
from microos.errors import MicroosError
from microos.event._delegated import GroupInfo
from microos.event._log import DISK_RESERVE, DISK_RESERVE_FRACTION
from microos.gossip.members import GossipMember, MemberState, listed_members
from microos.kv._durable import DurableUsage
from microos.kv._losses import DataLoss
from microos.log._recent import LogLine
from microos.monitor._monitor import ResourceUsage, ServiceHealth
from microos.monitor._reachability import ReachabilityReport
from microos.raft.sessions import CLUSTER_VERSION
from microos.ring.ring import SLOTS

if TYPE_CHECKING:
    from microos._node.node import Node

LAG_THRESHOLD = 1000
"""The lag, in events, above which a consumer group is reported as falling behind."""

OPEN_FILES_THRESHOLD = 0.8
"""The fraction of its file descriptor limit that a node may use before `doctor` warns."""

MEMORY_THRESHOLD = 0.9
"""The fraction of its memory limit or quota that the KV store may use before `doctor` warns."""

RECENT_WINDOW = 600.0
"""How far back to look for logged problems and service restarts, in seconds."""

DATA_LOSS_WINDOW = 24 * 3600.0
"""How far back to look for losses of in-memory data, in seconds."""

RESTART_THRESHOLD = 5
"""A service is in a crash loop if it has started at least this many times within `RECENT_WINDOW`,
and more than twice per instance.
"""

REPORTED_EVENTS = {
    "links.files_exhausted": RECENT_WINDOW,
    "node.loop_blocked": RECENT_WINDOW,
    "node.threads_stuck": RECENT_WINDOW,
    "auth.no_token": 15.0,  # It is logged again on every retry.
}
"""Log events that indicate problems which don't show up in a node's statistics, and the seconds for
which each is reported.
"""

PROBE_WAIT_FACTOR = 3
"""How much longer to wait for a node's probe results than for its statistics."""

STARTUP_GRACE = 10.0
"""Seconds for which a new client may be unready or unresponsive without being reported."""

CLOCK_SKEW_MAX = 0.5
"""The maximum clock skew between nodes that doesn't trigger a warning, in seconds."""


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


class ClusterSnapshot(msgspec.Struct, frozen=True):
    """The state of the cluster, as seen by the node that runs the diagnosis."""

    own: NodeStatistics
    """The local node's statistics."""
    nodes: tuple[NodeSnapshot, ...]
    under_replicated: int = 0
    """The number of slots that may be under-replicated."""
    is_paused: bool = False
    """Whether automatic replacement is paused because too many replica owners failed at once."""
    services: tuple[ServiceHealth, ...] = ()
    groups: tuple[GroupInfo, ...] = ()
    events_error: str = ""
    """The error that prevented reading the consumer groups, if any."""
    has_tokens: bool = False
    """Whether the cluster requires a join token to admit new machines."""
    memory: float = 0.0
    """The fraction of its memory limit that the local KV store uses."""
    logged: tuple[LogLine, ...] = ()
    """Each node's most recent log line for each of `REPORTED_EVENTS`."""
    starts: dict[str, int] = {}
    """The number of instances of each service that started within `RECENT_WINDOW`."""
    durable: DurableUsage = DurableUsage()
    loss: DataLoss | None = None
    """The last loss of in-memory data, if it was recent."""
    reachability: dict[str, ReachabilityReport] = {}
    """The probe results of each node that reported them in time, keyed by node name."""

    @property
    def join_command(self) -> str:
        """The command that adds a node to this cluster."""
        if self.has_tokens:
            return (
                "`microos-node --join-token TOKEN --data-dir DIR`, with a new token from "
                "`microos cluster token`"
            )
        return f"`microos-node --join {self.own.address} --data-dir DIR`"

    def inspection(self, node: NodeSnapshot) -> str:
        """Return how to inspect a node. With join tokens, it rejects commands over TCP."""
        if self.has_tokens:
            return f"check the log of the process at {node.address}"
        return f"run `microos status --node {node.address}`"


async def take_snapshot(node: Node, clock: Clock, timeout: float) -> ClusterSnapshot:
    """Collect the state of all nodes.

    Args:
        timeout: Seconds after which a node is considered unresponsive. Probing the network takes
            up to `PROBE_WAIT_FACTOR` times as long again.
    """
    started_at, settled = clock.wall(), _settled_nodes(node, clock)
    statistics = await node.monitor.statistics(timeout=timeout)
    usages, ended = {usage.node: usage for usage in statistics.nodes}, clock.wall()
    reachability: dict[str, ReachabilityReport] = {}
    probed = trio.Event()

    async def probe() -> None:
        wait = PROBE_WAIT_FACTOR * timeout
        with suppress(MicroosError):  # `_check_network` reports the missing results.
            reachability.update(await node.monitor._probe_network(statistics.missing, wait))
        probed.set()

    node._kernel.tasks.spawn(probe)
    under_replicated, is_paused, last_error, memory = 0, False, "", 0.0
    owners: set[NodeId] = set()
    groups: tuple[GroupInfo, ...] = ()
    try:
        ring, store = node.kv._ring(), node.kv.statistics()
        under_replicated, memory = store.under_replicated, store.bytes_kept / store.bytes_max
        is_paused = bool(ring.paused)
        owners = {owner.node_id for owner in ring.holdings if owner not in ring.decommissioned}
        # Hiding the groups whose topics the caller can't read would give a false all-clear.
        is_untrusted = node._kernel.local.is_untrusted
        groups = tuple(await (node.event.groups() if is_untrusted else node.event._all_groups()))
    except MicroosError as error:
        last_error = str(error)
    durable, loss = DurableUsage(), node.kv.last_loss()
    if node.statistics().leader:
        with suppress(MicroosError):  # Quorum loss is reported by other checks.
            durable = await node.kv.durable_usage(timeout=timeout)
    since = started_at - RECENT_WINDOW
    lines = (await node.logs.read(level="warning", limit=1000, timeout=timeout)).lines
    changes = node.discovery.history("", after=since, limit=limits.INSTANCE_CHANGES_MAX, offset=0)
    starts = Counter(change.service for change in changes if change.kind == "created")
    await probed.wait()
    # Nodes that joined or left in the meantime would otherwise look unready or unresponsive.
    settled &= _settled_nodes(node, clock)
    nodes = []
    for member in listed_members(node.members()):
        if member.node_id in settled:
            usage = usages.get(member.name)
            # The remote node read its clock at some point between `began` and `ended`.
            ahead = (
                usage.time - min(max(usage.time, started_at), ended)
                if usage and usage.time
                else 0.0
            )
            nodes.append(
                NodeSnapshot(
                    member.name,
                    str(member.address),
                    ("alive", "suspect", "dead")[member.state],
                    advert_of(member),
                    member.node_id in owners,
                    usage,
                    ahead,
                    not member.is_leaf,
                )
            )
    # After disaster recovery, the lost replica owners are missing from the member list, so only
    # their node IDs are known.
    unknown = owners - {member.node_id for member in node.members()}
    lost = RingAdvert(participate=True, durable=True)
    nodes += [NodeSnapshot(owner, "", "dead", lost, True) for owner in sorted(unknown)]
    return ClusterSnapshot(
        node.statistics(),
        tuple(nodes),
        under_replicated,
        is_paused,
        node.monitor.services(),
        groups,
        last_error,
        bool(node.auth.cluster.machines()),
        memory,
        reported_lines(lines, started_at),
        dict(starts),
        durable,
        loss if loss is not None and started_at - loss.time < DATA_LOSS_WINDOW else None,
        reachability,
    )


def _settled_nodes(node: Node, clock: Clock) -> set[NodeId]:
    """Return the IDs of the nodes that have neither left nor are being deployed."""
    present = (member for member in node.members() if member.state is not MemberState.LEFT)
    return {member.node_id for member in present if not _is_being_deployed(member, clock)}


def _is_being_deployed(member: GossipMember, clock: Clock) -> bool:
    """Return whether a client is starting or stopping, as one always is in a rolling deployment."""
    health = health_of(member)
    # `member.since` alone isn't enough, because it is reset whenever a suspicion is refuted.
    age = max(clock.now() - member.since, clock.wall() - (health.since or inf))
    is_new = health.phase == "starting" and age < STARTUP_GRACE
    return member.is_client and (is_new or health.phase == "draining")


def reported_lines(lines: Iterable[LogLine], now: float) -> tuple[LogLine, ...]:
    """Return each node's latest line for each of `REPORTED_EVENTS`, unless it is too old."""
    recent = (line for line in lines if line.time > now - REPORTED_EVENTS.get(line.text, -inf))
    return tuple({(line.node, line.text): line for line in recent}.values())


def diagnose(snapshot: ClusterSnapshot) -> list[DoctorFinding]:
    """Return the problems in a snapshot, most urgent first."""
    findings = [finding for rule in RULES for finding in rule(snapshot)]
    return sorted(findings, key=lambda finding: finding.level != "critical")


_critical = partial(DoctorFinding, "critical")
_warning = partial(DoctorFinding, "warning")


def _check_leader(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    own = snapshot.own
    alive = {node.name: node for node in snapshot.nodes if node.state != "dead"}
    down = [name for name in own.voters if name not in alive]
    voters = [alive[name] for name in own.voters if name in alive]
    remedies = [f"start {format_names(down)}"] if down else []
    remedies += [_disk_remedy(node) for node in voters if not node.advert.writable]
    advice = " and ".join(remedies) or "start the voters that are down"
    if not own.leader:
        yield _critical(
            f"{own.name} has no leader, so config changes, locks and events are unavailable: "
            f"{own.reason}",
            f"{advice}; if a majority of the voters is permanently lost, run `microos-node "
            "recover --data-dir DIR` on a surviving node"
            if any(node.advert.has_log for node in alive.values())
            else (
                f"{advice}; if every replica of the Raft log is permanently lost, run `microos "
                "backup --stale FILE` before you stop any other node, because the config now "
                "exists only on the running nodes"
            ),
        )
    elif len(own.voters) > 2 and not own.voters_may_fail:
        yield _critical(
            f"one more failure among the voters {format_names(own.voters)} would make config "
            "changes, locks and events unavailable"
            + (f", because {format_names(down)} cannot be reached" if down else ""),
            f"{advice}, and don't stop any other voter",
        )


def _check_dead_nodes(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    """Report the dead nodes that haven't been replaced yet."""
    group = {*snapshot.own.voters, *snapshot.own.learners}
    has_observers = any(
        not node.advert.has_log and node.state == "alive" for node in snapshot.nodes
    )
    for node in snapshot.nodes:
        if node.state == "dead" and node.owns_keys:
            yield _critical(
                f"{node.name} is dead but still owns replicas",
                "restart it or, if it is permanently lost, run "
                f"`microos ring force-remove {node.name}`",
            )
        elif node.state == "dead" and node.name in group:
            yield _critical(
                f"{node.name} is dead but is still a member of the Raft group",
                "restart it, or wait for an observer to replace it (`raft.dead_after`)"
                if has_observers
                else f"restart it, or start a new node to replace it: {snapshot.join_command}",
            )


def _check_replication(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    if snapshot.is_paused:
        yield _critical(
            "automatic replacement is paused, because too many replica owners failed at the same "
            "time",
            "restart the dead nodes, or run `microos ring force-remove NAME` for each permanently "
            "lost node",
        )
    elif snapshot.under_replicated:
        yield _critical(
            f"{snapshot.under_replicated} of {SLOTS} slots in the KV store may be under-replicated",
            "don't stop any other node until `microos ring show` reports 0 `under_replicated`",
        )


def _check_memory(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    if snapshot.memory > MEMORY_THRESHOLD:
        yield _warning(
            f"the KV store is nearly full: {snapshot.own.name} is at {snapshot.memory:.0%} of its "
            "memory limit",
            "delete keys, raise `kv.memory` on all nodes, or start more nodes",
        )


def _check_durable_quota(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    used, quota = snapshot.durable.size, snapshot.durable.quota
    if used > MEMORY_THRESHOLD * quota > 0:
        yield _warning(
            f"the durable buckets use {used / quota:.0%} of their quota of "
            f"{quota / limits.MIB:.3g} MiB",
            "delete keys, or raise `kv.durable_quota` on the voters",
        )


def _check_data_loss(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    if snapshot.loss is not None:
        yield _warning(
            f"in-memory data was lost, detected at {_format_utc(snapshot.loss.time)}: all "
            f"replicas of {snapshot.loss.slots} of the {SLOTS} slots had stopped",
            "rewrite the missing keys; to prevent this, store important data in a bucket with "
            "`durable=True`, and restart nodes one at a time, waiting until each is ready",
        )


def _check_unresponsive(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    for node in snapshot.nodes:
        is_relayed = not node.is_dialable and node.name in snapshot.reachability
        if node.state != "dead" and node.usage is None and not is_relayed:
            yield _critical(
                f"{node.name} is not responding",
                f"{snapshot.inspection(node)}; if it is stuck, restart the node",
            )
        # Without a Raft leader, every node fails its readiness check, and `_check_leader` already
        # reports the root cause.
        elif node.usage and node.usage.reason and node.advert.writable and snapshot.own.leader:
            yield _critical(
                f"{node.name} is not ready: {node.usage.reason}",
                snapshot.inspection(node),
            )


def _check_disks(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    for node in snapshot.nodes:
        free, needed = _disk_usage(node)
        if node.state != "dead" and not node.advert.writable:
            detail = f": {node.usage.reason}" if node.usage and node.usage.reason else ""
            yield _critical(f"{node.name} cannot write to its disk{detail}", _disk_remedy(node))
        elif free < 2 * needed:
            yield DoctorFinding(
                "critical" if free < needed else "warning",
                f"the disk on {node.name} is nearly full: {free / limits.MIB:.0f} MiB free",
                f"{_disk_remedy(node)}, or retain fewer events: `microos event retention --size "
                "500MB`",
            )


def _disk_usage(node: NodeSnapshot) -> tuple[float, float]:
    """Return the free space on a node's disk and the required reserve, both in bytes."""
    if node.usage is None:
        return 0.0, 0.0
    return node.usage.disk_free, min(DISK_RESERVE, node.usage.disk_size * DISK_RESERVE_FRACTION)


def _disk_remedy(node: NodeSnapshot) -> str:
    free, needed = _disk_usage(node)
    if node.advert.writable or free <= needed:
        return f"free disk space on {node.name}"
    return f"repair the disk on {node.name} and restart the node"


def _check_services(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    for service in snapshot.services:
        if service.critical:
            yield _critical(
                f"service {service.service} is critical on {_pluralize(service.critical, 'node')}",
                f"run `microos health {service.service}`",
            )


def _check_restarts(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    running = {
        each.service: each.passing + each.warning + each.critical for each in snapshot.services
    }
    for service, count in snapshot.starts.items():
        if count >= RESTART_THRESHOLD and count > 2 * running.get(service, 0):
            yield _warning(
                f"{service} has started {count} times in the last {RECENT_WINDOW / 60:.0f} minutes",
                "investigate why its processes are exiting; "
                f"`microos services {service} --history` lists the recent restarts",
            )


def _check_logged_events(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    for line in snapshot.logged:
        yield _warning(
            f"{line.node} logged: {LogRecord(line.level, line.text, line.fields)}",
            "run `microos logs --level warning` for details",
        )


def _check_voters(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    voters = [node for node in snapshot.nodes if node.name in snapshot.own.voters]
    if snapshot.own.leader and len(snapshot.own.voters) < 3:
        yield _warning(
            "a single failure would make config changes and locks unavailable: only "
            f"{format_names(snapshot.own.voters)} can vote",
            f"start nodes until there are three voters: {snapshot.join_command}",
        )
    if names := [node.name for node in voters if not node.advert.durable]:
        # Durable buckets can end up on diskless voters after a restore, or after all nodes with a
        # data directory have left the cluster.
        buckets = "durable buckets, " if snapshot.durable.keys else ""
        yield DoctorFinding(
            "critical" if buckets and snapshot.durable.requires_data_dir else "warning",
            f"these voters have no data directory: {format_names(names)}; {buckets}config, locks "
            "and events will be lost if a majority of the voters stops",
            "start nodes with a data directory, which will replace them as voters: "
            f"{snapshot.join_command}",
        )
    zones = [node.advert.zone for node in voters]
    regions = [region_of(zone) for zone in zones if "/" in zone]
    if len({region_of(node.advert.zone) for node in snapshot.nodes}) == 1:
        regions = []  # A single-region cluster isn't expected to survive a regional outage.
    for kind, places in (("region", regions), ("zone", zones)):
        for place, count in Counter(filter(None, places)).most_common(1):
            if len(voters) > 2 and 2 * count > len(voters):
                yield _warning(
                    f"{kind} {place} has {count} of {len(voters)} voters, so losing it would make "
                    "config changes, locks and events unavailable",
                    f"start nodes in at least three {kind}s; a single small node in the third "
                    f"{kind} is enough: `MICROOS_RING__ZONE=OTHER {snapshot.join_command[1:]}",
                )
                return  # Spreading voters across regions also spreads them across zones.


def _check_other_clusters(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    for node in snapshot.own.other_clusters:
        yield _warning(
            f"{node} uses the same cluster label and secret but belongs to a different cluster",
            "choose one cluster to keep; stop the other cluster's nodes, empty their data "
            f"directories, and start them with `microos-node --join {snapshot.own.address}`",
        )


def _check_clocks(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    clocks = {node.name: node.ahead for node in snapshot.nodes if node.usage}
    median = sorted(clocks.values())[(len(clocks) - 1) // 2] if clocks else 0.0
    for name, ahead in clocks.items():
        if abs(ahead - median) > CLOCK_SKEW_MAX:
            direction = "ahead of" if ahead > median else "behind"
            yield _warning(
                f"the clock on {name} is {abs(ahead - median):.1f} s {direction} the other nodes",
                f"enable NTP: run `timedatectl set-ntp true` on the host running {name}",
            )


def _check_network(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    reports = snapshot.reachability
    yield from diagnose_paths(reports)
    yield from diagnose_handshakes(reports, {node.name: node.address for node in snapshot.nodes})
    yield from diagnose_missing_services(reports)
    # `_check_unresponsive` reports the nodes that didn't respond at all.
    if untested := [n.name for n in snapshot.nodes if n.usage and n.name not in reports]:
        yield _warning(
            f"the network paths from {format_names(untested)} were not tested, because no probe "
            "results arrived in time",
            "run `microos doctor` again, with a `--timeout` of at least 5 s",
        )


def _check_versions(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    own = snapshot.own
    versions = {node.usage.version for node in snapshot.nodes if node.usage}
    # A dead node's version may be unknown, and `_check_dead_nodes` already reports the node.
    reachable = {node.name for node in snapshot.nodes if node.state != "dead"}
    held_by = [name for name in own.version_held_by if name in reachable]
    # A replaced node shares its successor's name, and its version may be unknown. Ignore it if the
    # cluster version is already the latest, since there is no upgrade to block.
    if held_by and own.cluster_version < CLUSTER_VERSION:
        yield _warning(
            "new features are disabled, because an older version of microos is running on "
            f"{format_names(held_by)}",
            "upgrade those nodes, one at a time",
        )
    elif len(versions) > 1:
        yield _warning(
            f"nodes are running different versions of microos: {format_names(sorted(versions))}",
            "upgrade all nodes to the latest version, one at a time",
        )


def _check_open_files(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    for node in snapshot.nodes:
        if node.usage and node.usage.open_files > OPEN_FILES_THRESHOLD * node.usage.files_max > 0:
            yield _warning(
                f"{node.name} has {node.usage.open_files} open files, close to its limit of "
                f"{node.usage.files_max}",
                "restart it with a higher limit: `ulimit -n 65536`, or `LimitNOFILE` in systemd",
            )


def _check_consumer_groups(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    if snapshot.events_error and snapshot.own.ready:
        yield _warning(
            f"durable events cannot be read: {snapshot.events_error}",
            "check the server configured in the `event.backend` setting",
        )
    for group in snapshot.groups:
        if group.lag and not group.consumers:
            yield _warning(
                f"consumer group {group.name} has no consumers and a lag of "
                f"{_pluralize(group.lag, 'event')}",
                f"start the consuming service, or run `microos event delete-group {group.name}`",
            )
        elif group.lag > LAG_THRESHOLD:
            yield _warning(
                f"consumer group {group.name} has a lag of {group.lag} events",
                "start more instances of the consuming service",
            )
        if group.failing:
            yield _warning(
                f"consumer group {group.name} is failing to handle "
                f"{_pluralize(group.failing, 'event')}",
                "run `microos logs --level warning` to see the errors",
            )


RULES: tuple[Callable[[ClusterSnapshot], Iterator[DoctorFinding]], ...] = (
    _check_leader,
    _check_dead_nodes,
    _check_replication,
    _check_network,
    _check_unresponsive,
    _check_disks,
    _check_memory,
    _check_services,
    _check_restarts,
    _check_data_loss,
    _check_durable_quota,
    _check_voters,
    _check_other_clusters,
    _check_clocks,
    _check_versions,
    _check_open_files,
    _check_logged_events,
    _check_consumer_groups,
)


def _format_utc(unix_time: float) -> str:
    from datetime import UTC, datetime

    return f"{datetime.fromtimestamp(unix_time, UTC):%Y-%m-%d %H:%M:%S} UTC"


def _pluralize(number: int, what: str) -> str:
    return f"{number} {what}{'s' * (number != 1)}"
