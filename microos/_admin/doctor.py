"""Finds problems and risks in the whole cluster, for `microos doctor`.

    members, ring, figures of all nodes ─▶ Picture ─▶ rules ─▶ findings, most urgent first

Each rule is a pure function of the picture. The rules are listed in the order of their urgency.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Literal

import msgspec

from microos._base import limits
from microos._base.clock import Clock
from microos._base.types import NodeId, region_of
from microos._cluster.membership.ring_membership import RingAdvert, advert_of
from microos._cluster.statistics import NodeStatistics
from microos._telemetry.log_record import LogRecord
from microos.errors import MicroosError
from microos.event._events import GroupInfo
from microos.event._log import DISK_RESERVE, DISK_RESERVE_FRACTION
from microos.gossip.members import MemberState, listed_members
from microos.kv._durable import DurableUsage
from microos.kv._losses import DataLoss
from microos.log._recent import Line
from microos.monitor._monitor import ServiceHealth, Usage
from microos.raft.sessions import CLUSTER_VERSION
from microos.ring.ring import SLOTS

if TYPE_CHECKING:
    from microos._node.node import Node

LAG_THRESHOLD = 1000
"""A group of subscribers with more events to handle is too slow."""

OPEN_FILES_THRESHOLD = 0.8
"""More open files, as a share of the limit, are a risk."""

LISTED_NAMES_MAX = 5
"""Names in a list. The others are counted."""

MEMORY_THRESHOLD = 0.9
"""A store that uses more of its memory is nearly full."""

RECENT_WINDOW = 600.0
"""How long logged problems and restarts of services are reported [s]."""

DATA_LOSS_WINDOW = 24 * 3600.0
"""Seconds for which a loss of in-memory data is reported."""

RESTART_THRESHOLD = 5
"""A service that has started so often in this time, and twice as often as it has instances,
restarts again and again."""

REPORTED_EVENTS = ("links.files_exhausted", "node.loop_blocked", "node.threads_stuck")
"""Log lines about problems that the figures of the nodes do not show."""

CLOCK_SKEW_MAX = 0.5
"""Seconds by which the wall clock of a node may differ from the others without a warning."""

Level = Literal["critical", "warning"]


class DoctorFinding(msgspec.Struct, frozen=True):
    """Something that needs an operator."""

    level: Level
    """`critical`: something does not work, or one more failure can stop changes or lose data."""
    problem: str
    advice: str
    """The remedy. It nearly always contains a command."""


class NodeSnapshot(msgspec.Struct, frozen=True):
    """One member."""

    name: str
    address: str
    state: Literal["alive", "suspect", "dead"]
    advert: RingAdvert
    """Its announcement: zone, data directory, whether it can write."""
    owns_keys: bool = False
    """Whether keys of the store wait for it: it owns them, and is not declared gone."""
    usage: Usage | None = None
    """None: it did not answer."""
    ahead: float = 0.0
    """How far its wall clock is ahead of that of the asked node, at least [s]."""


class ClusterSnapshot(msgspec.Struct, frozen=True):
    """The cluster as one node sees it."""

    own: NodeStatistics
    """Of the asked node."""
    nodes: tuple[NodeSnapshot, ...]
    lacking: int = 0
    """Slots of the store that may lack a copy."""
    is_paused: bool = False
    """Whether too many owners of keys have died at once, so that none is replaced."""
    services: tuple[ServiceHealth, ...] = ()
    groups: tuple[GroupInfo, ...] = ()
    events_fault: str = ""
    """Why the groups are unknown."""
    has_tokens: bool = False
    """Whether machines join with tokens."""
    memory: float = 0.0
    """The share of its memory that the store of the asked node uses."""
    logged: tuple[Line, ...] = ()
    """The newest line of each node about each of `REPORTED_EVENTS`."""
    starts: dict[str, int] = {}
    """How often instances of a service have started lately."""
    durable: DurableUsage = DurableUsage()
    loss: DataLoss | None = None
    """The last loss of in-memory data, if it was recent."""

    @property
    def start(self) -> str:
        """The command that starts another node of the cluster."""
        if self.has_tokens:
            return (
                "`microos-node --join-token TOKEN --data-dir DIR`, with a new token of "
                "`microos cluster token`"
            )
        return f"`microos-node --join {self.own.address} --data-dir DIR`"


async def take_snapshot(node: Node, clock: Clock, timeout: float) -> ClusterSnapshot:
    """Ask all nodes for their figures.

    Args:
        timeout: Nodes that answer later count as silent [s].
    """
    began = clock.wall()
    usages = {usage.node: usage for usage in (await node.monitor.statistics(timeout=timeout)).nodes}
    ended = clock.wall()
    lacking, is_paused, fault, memory = 0, False, "", 0.0
    owners: set[NodeId] = set()
    groups: tuple[GroupInfo, ...] = ()
    try:
        ring, store = node.kv._ring(), node.kv.statistics()
        lacking, memory = store.under_replicated, store.bytes_kept / store.bytes_max
        is_paused = bool(ring.paused)
        owners = {owner.node_id for owner in ring.holdings if owner not in ring.decommissioned}
        groups = tuple(await node.event.groups())
    except MicroosError as error:
        fault = str(error)
    durable, loss = DurableUsage(), node.kv.last_loss()
    if node.statistics().leader:
        with suppress(MicroosError):  # Other rules report why no majority responds.
            durable = await node.kv.durable_usage(timeout=timeout)
    nodes = []
    for member in listed_members(node.members()):
        if member.state is not MemberState.LEFT:
            usage = usages.get(member.name)
            # The node has read its clock between these two times.
            ahead = usage.time - min(max(usage.time, began), ended) if usage and usage.time else 0.0
            nodes.append(
                NodeSnapshot(
                    member.name,
                    str(member.address),
                    ("alive", "suspect", "dead")[member.state],
                    advert_of(member),
                    member.node_id in owners,
                    usage,
                    ahead,
                )
            )
    since = began - RECENT_WINDOW
    lines = (await node.logs.read(level="warning", limit=1000, timeout=timeout)).lines
    logged = {(line.node, line.text): line for line in lines if line.time > since}
    changes = node.discovery.history("", after=since, limit=limits.INSTANCE_CHANGES_MAX, offset=0)
    starts = Counter(change.service for change in changes if change.kind == "created")
    # After a recovery, a node knows lost owners only by their ids.
    unknown = owners - {member.node_id for member in node.members()}
    lost = RingAdvert(participate=True, durable=True)
    nodes += [NodeSnapshot(owner, "", "dead", lost, True) for owner in sorted(unknown)]
    return ClusterSnapshot(
        node.statistics(),
        tuple(nodes),
        lacking,
        is_paused,
        node.monitor.services(),
        groups,
        fault,
        bool(node.auth.cluster.machines()),
        memory,
        tuple(line for (_, event), line in logged.items() if event in REPORTED_EVENTS),
        dict(starts),
        durable,
        loss if loss is not None and began - loss.time < DATA_LOSS_WINDOW else None,
    )


def diagnose(snapshot: ClusterSnapshot) -> list[DoctorFinding]:
    """Return what needs an operator, most urgent first."""
    found = [finding for rule in RULES for finding in rule(snapshot)]
    return sorted(found, key=lambda finding: finding.level != "critical")


_critical = partial(DoctorFinding, "critical")
_warning = partial(DoctorFinding, "warning")


def _check_leader(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    own = snapshot.own
    living = {node.name: node for node in snapshot.nodes if node.state != "dead"}
    down = [name for name in own.voters if name not in living]
    voters = [living[name] for name in own.voters if name in living]
    remedies = [f"start {_format_names(down)}"] if down else []
    remedies += [_disk_remedy(node) for node in voters if not node.advert.writable]
    advice = " and ".join(remedies) or "start the voters that are down"
    if not own.leader:
        yield _critical(
            f"{own.name} knows no leader, so it cannot change config, locks and events: "
            f"{own.reason}",
            f"{advice}; if more than half of the voters are lost for good, run "
            "`microos-node recover --data-dir DIR` on the others"
            if any(node.advert.has_log for node in living.values())
            else f"{advice}; if all nodes with a copy of the log are lost for good, run `microos "
            "backup --stale FILE` before you stop another node, because only running nodes have "
            "the config",
        )
    elif len(own.voters) > 2 and not own.voters_may_fail:
        yield _critical(
            f"one more failure among the voters {_format_names(own.voters)} stops config, locks and events"
            + (f", because {_format_names(down)} cannot be reached" if down else ""),
            f"{advice}, and stop no other one",
        )


def _check_dead_nodes(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    """A dead node that has been replaced needs no operator."""
    group = {*snapshot.own.voters, *snapshot.own.learners}
    has_observers = any(
        not node.advert.has_log and node.state == "alive" for node in snapshot.nodes
    )
    for node in snapshot.nodes:
        if node.state == "dead" and node.owns_keys:
            yield _critical(
                f"{node.name} is dead and has copies of keys",
                f"start it again; if it is lost, run `microos ring force-remove {node.name} --yes`",
            )
        elif node.state == "dead" and node.name in group:
            yield _critical(
                f"{node.name} is dead and belongs to the Raft group",
                "start it again, or wait until an observer takes its place (`raft.dead_after`)"
                if has_observers
                else f"start it again, or start a new node that takes its place: {snapshot.start}",
            )


def _check_replication(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    if snapshot.is_paused:
        yield _critical(
            "too many owners of keys have died at once, so none of them is replaced",
            "start the dead nodes again, or run `microos ring force-remove NAME --yes` for each lost one",
        )
    elif snapshot.lacking:
        yield _critical(
            f"{snapshot.lacking} of {SLOTS} slots of the store may lack a copy",
            "stop no other node until `microos ring show` shows 0 `under_replicated`",
        )


def _check_memory(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    if snapshot.memory > MEMORY_THRESHOLD:
        yield _warning(
            f"the store is nearly full: {snapshot.own.name} uses {snapshot.memory:.0%} of its memory",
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
            f"in-memory data was lost, detected at {_format_utc(snapshot.loss.time)}: all replicas of "
            f"{snapshot.loss.slots} of the {SLOTS} slots had stopped",
            "write the missing keys again; keep data that must survive in a bucket with "
            "`durable=True`, and restart nodes one at a time, waiting until each is ready",
        )


def _check_unresponsive(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    for node in snapshot.nodes:
        if node.state != "dead" and node.usage is None:
            yield _critical(
                f"{node.name} does not answer",
                f"run `microos status --node {node.address}`; if that fails, restart the node",
            )
        # Without a leader, all nodes give the same reason.
        elif node.usage and node.usage.reason and node.advert.writable and snapshot.own.leader:
            yield _critical(
                f"{node.name} cannot serve: {node.usage.reason}",
                f"run `microos status --node {node.address}`",
            )


def _check_disks(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    for node in snapshot.nodes:
        free, needed = _disk_usage(node)
        if node.state != "dead" and not node.advert.writable:
            why = f": {node.usage.reason}" if node.usage and node.usage.reason else ""
            yield _critical(f"{node.name} cannot write to its disk{why}", _disk_remedy(node))
        elif free < 2 * needed:
            yield DoctorFinding(
                "critical" if free < needed else "warning",
                f"the disk of {node.name} is nearly full: {free / limits.MIB:.0f} MiB are free",
                f"{_disk_remedy(node)}, or keep fewer events: `microos event retention --size 500MB`",
            )


def _disk_usage(node: NodeSnapshot) -> tuple[float, float]:
    """Return the free space on the disk of a node, and how much the cluster needs [bytes]."""
    if node.usage is None:
        return 0.0, 0.0
    return node.usage.disk_free, min(DISK_RESERVE, node.usage.disk_size * DISK_RESERVE_FRACTION)


def _disk_remedy(node: NodeSnapshot) -> str:
    free, needed = _disk_usage(node)
    if node.advert.writable or free <= needed:
        return f"free disk space on {node.name}"
    return f"repair the disk of {node.name} and restart the node"


def _check_services(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    for service in snapshot.services:
        if service.critical:
            yield _critical(
                f"the service {service.service} is critical on {_pluralize(service.critical, 'node')}",
                f"run `microos health {service.service}`",
            )


def _check_restarts(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    present = {
        each.service: each.passing + each.warning + each.critical for each in snapshot.services
    }
    for service, count in snapshot.starts.items():
        if count >= RESTART_THRESHOLD and count > 2 * present.get(service, 0):
            yield _warning(
                f"{service} has started {count} times in the last {RECENT_WINDOW / 60:.0f} minutes",
                f"see why its processes end; `microos services {service} --history` names them",
            )


def _check_logged_events(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    for line in snapshot.logged:
        yield _warning(
            f"{line.node} has logged: {LogRecord(line.level, line.text, line.fields)}",
            "run `microos logs --level warning` for more",
        )


def _check_voters(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    voters = [node for node in snapshot.nodes if node.name in snapshot.own.voters]
    if snapshot.own.leader and len(snapshot.own.voters) < 3:
        yield _warning(
            f"one failure can stop config and locks: only {_format_names(snapshot.own.voters)} can vote",
            f"start nodes until there are three: {snapshot.start}",
        )
    if names := [node.name for node in voters if not node.advert.durable]:
        # Durable buckets get here through a restore, or when the nodes with a directory leave.
        buckets = "durable buckets, " if snapshot.durable.keys else ""
        yield DoctorFinding(
            "critical" if buckets and snapshot.durable.requires_data_dir else "warning",
            f"these voters have no data directory: {_format_names(names)}; {buckets}config, locks and "
            "events are lost if most voters stop",
            f"start nodes with a data directory, which take over the votes: {snapshot.start}",
        )
    zones = [node.advert.zone for node in voters]
    regions = [region_of(zone) for zone in zones if "/" in zone]
    if len({region_of(node.advert.zone) for node in snapshot.nodes}) == 1:
        regions = []  # The cluster is not meant to survive the loss of its only region.
    for kind, places in (("region", regions), ("zone", zones)):
        for place, count in Counter(filter(None, places)).most_common(1):
            if len(voters) > 2 and 2 * count > len(voters):
                yield _warning(
                    f"{kind} {place} has {count} of {len(voters)} voters, so its failure stops "
                    "config, locks and events",
                    f"start nodes in at least three {kind}s; one small node in the third is "
                    f"enough: `MICROOS_RING__ZONE=OTHER {snapshot.start[1:]}",
                )
                return  # Nodes in other regions are in other zones, too.


def _check_other_clusters(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    for node in snapshot.own.other_clusters:
        yield _warning(
            f"{node} has the same label and secret, but belongs to another cluster",
            "keep one of the clusters: stop the nodes of the other one, empty their data "
            f"directories, and start them with `microos-node --join {snapshot.own.address}`",
        )


def _check_clocks(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    clocks = {node.name: node.ahead for node in snapshot.nodes if node.usage}
    usual = sorted(clocks.values())[(len(clocks) - 1) // 2] if clocks else 0.0  # The median.
    for name, ahead in clocks.items():
        if abs(ahead - usual) > CLOCK_SKEW_MAX:
            direction = "ahead of" if ahead > usual else "behind"
            yield _warning(
                f"the clock of {name} is {abs(ahead - usual):.1f} s {direction} the others",
                f"synchronize it: run `timedatectl set-ntp true` on the machine of {name}",
            )


def _check_links(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    addresses = {node.name: node.address for node in snapshot.nodes}
    pairs = {
        tuple(sorted((node.name, other)))
        for node in snapshot.nodes
        if node.usage
        for other in node.usage.unheard
    }
    for one, other in sorted(pairs):
        yield _warning(
            f"the connection between {one} and {other} fails, but others reach both",
            f"check the firewall between {addresses[one]} and {addresses.get(other, other)}, for "
            "TCP and UDP",
        )


def _check_versions(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    own = snapshot.own
    versions = {node.usage.version for node in snapshot.nodes if node.usage}
    # The version of a node that has not been heard is unknown. `_check_dead_nodes` reports it.
    heard = {node.name for node in snapshot.nodes if node.state != "dead"}
    held_by = [name for name in own.version_held_by if name in heard]
    # A replaced node shares its successor's name, and its version may be unknown, but it can't
    # hold back a cluster that is already at the latest level.
    if held_by and own.cluster_version < CLUSTER_VERSION:
        yield _warning(
            f"new features are refused, because {_format_names(held_by)} run an older version of microos",
            "upgrade these nodes, one after the other",
        )
    elif len(versions) > 1:
        yield _warning(
            f"nodes run different versions of microos: {_format_names(sorted(versions))}",
            "upgrade all nodes to the newest one, one after the other",
        )


def _check_open_files(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    for node in snapshot.nodes:
        if node.usage and node.usage.open_files > OPEN_FILES_THRESHOLD * node.usage.files_max > 0:
            yield _warning(
                f"{node.name} has opened {node.usage.open_files} of at most {node.usage.files_max} "
                "files",
                "restart it with a higher limit: `ulimit -n 65536`, or `LimitNOFILE` in systemd",
            )


def _check_consumer_groups(snapshot: ClusterSnapshot) -> Iterator[DoctorFinding]:
    if snapshot.events_fault and snapshot.own.ready:
        yield _warning(
            f"durable events cannot be read: {snapshot.events_fault}",
            "check the server in the setting `event.backend`",
        )
    for group in snapshot.groups:
        if group.lag and not group.consumers:
            yield _warning(
                f"the group {group.name} has no members, and {_pluralize(group.lag, 'event')} wait",
                f"start its service, or run `microos event delete-group {group.name}`",
            )
        elif group.lag > LAG_THRESHOLD:
            yield _warning(
                f"the group {group.name} is {group.lag} events behind",
                "start more instances of its service",
            )
        if group.failing:
            yield _warning(
                f"the group {group.name} fails to handle {_pluralize(group.failing, 'event')}",
                "run `microos logs --level warning` for the reason",
            )


RULES: tuple[Callable[[ClusterSnapshot], Iterator[DoctorFinding]], ...] = (
    *(
        _check_leader,
        _check_dead_nodes,
        _check_replication,
        _check_unresponsive,
        _check_disks,
        _check_memory,
        _check_services,
        _check_restarts,
    ),
    *(_check_data_loss, _check_durable_quota),
    *(
        _check_voters,
        _check_other_clusters,
        _check_clocks,
        _check_links,
        _check_versions,
        _check_open_files,
        _check_logged_events,
        _check_consumer_groups,
    ),
)


def _format_names(names: Iterable[str]) -> str:
    """Return names as a text, the first ones if there are many."""
    found = list(names)
    more = [f"{len(found) - LISTED_NAMES_MAX} others"] if len(found) > LISTED_NAMES_MAX else []
    return ", ".join([*found[:LISTED_NAMES_MAX], *more])


def _format_utc(unix_time: float) -> str:
    from datetime import UTC, datetime

    return f"{datetime.fromtimestamp(unix_time, UTC):%Y-%m-%d %H:%M:%S} UTC"


def _pluralize(number: int, what: str) -> str:
    return f"{number} {what}{'s' * (number != 1)}"
