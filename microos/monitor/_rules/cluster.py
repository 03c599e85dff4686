"""The health rules for the cluster itself: its quorum, its nodes and its storage."""

from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime
from statistics import median_low
from typing import NamedTuple

from microos._base import limits
from microos._base.telemetry.log_record import LogRecord
from microos._base.types import is_loopback_host, region_of
from microos.event._log.local import disk_reserve
from microos.monitor._evidence.snapshot import ClusterSnapshot, NodeSnapshot
from microos.monitor._findings import LISTED_NAMES_MAX, UNKNOWN_TIME, Finding, Level, format_names
from microos.monitor._rules.task import QUOTA_CRITICAL
from microos.raft.sessions import CLUSTER_VERSION
from microos.ring.ring import SLOTS

OPEN_FILES_THRESHOLD = 0.8
"""The fraction of its file descriptor limit that a node may use without a warning."""

MEMORY_THRESHOLD = 0.9
"""The fraction of its memory limit or quota that the KV store may use without a warning."""

DISK_STALL = 5.0
"""Seconds after which a write that hasn't completed counts as a stalled disk."""

DEATH_WINDOW = 60.0
"""Seconds for which the death of a node is reported if the cluster doesn't depend on that node."""

CLOCK_SKEW_MAX = 0.5
"""The maximum clock skew between nodes that doesn't trigger a warning, in seconds."""


def _check_leader(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report that this node knows of no Raft leader, and how to get one back."""
    own = snapshot.own
    if own.leader:
        return

    down = _voters_down(snapshot)
    is_majority_alive = 2 * len(down) < len(own.voters)
    if is_majority_alive:
        since = UNKNOWN_TIME  # Something else is to blame, such as a partition.
    else:
        since = _last_death(down, snapshot)
    if own.cluster or own.voters:
        advice = f"{_voter_remedy(snapshot)}; {_last_resort(snapshot)}"
    else:
        advice = "this node has never been in a cluster; start its seeds, and check its settings"
    yield Finding(
        "no_leader",
        "critical",
        kind="cluster",
        subject="",
        problem=(
            f"{own.name} has no leader, so config changes, locks and events are unavailable: "
            f"{own.reason}"
        ),
        advice=advice,
        since=since,
    )


def _last_resort(snapshot: ClusterSnapshot) -> str:
    """Return what to do if the voters can't be brought back."""
    has_log_survived = any(node.advert.has_log for node in snapshot.nodes if node.state != "dead")
    if has_log_survived:
        return (
            "if a majority of the voters is permanently lost, run `microos-node recover "
            "--data-dir DIR` on a surviving node"
        )
    return (
        "if every replica of the Raft log is permanently lost, run `microos backup --stale "
        "FILE` before you stop any other node, because the config now exists only on the "
        "running nodes"
    )


def _check_quorum_at_risk(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report that the cluster still has a quorum, but can't afford to lose another voter."""
    own = snapshot.own
    behind = _voters_behind(snapshot)
    if not own.leader or own.voters_may_fail > len(behind):
        return
    if len(own.voters) <= 2:
        return  # So few voters never tolerate a failure, which `_check_voter_count` reports.

    problem = (
        f"one more failure among the voters {format_names(own.voters)} would make config "
        "changes, locks and events unavailable"
    )
    down = _voters_down(snapshot)
    if down:
        problem += f", because {format_names(down)} cannot be reached"
    elif behind:
        problem += f", because the log isn't up to date on {format_names(behind)}"
    advice = f"{_voter_remedy(snapshot)}, and don't stop any other voter"
    since = _last_death(down, snapshot)
    yield Finding(
        "quorum_at_risk",
        "critical",
        kind="cluster",
        subject="",
        problem=problem,
        advice=advice,
        since=since,
    )


def _voters_down(snapshot: ClusterSnapshot) -> list[str]:
    alive = {node.name for node in snapshot.nodes if node.state != "dead"}
    return [name for name in snapshot.own.voters if name not in alive]


def _voters_behind(snapshot: ClusterSnapshot) -> list[str]:
    """Return the voters that `voters_may_fail` counts on, although they haven't caught up."""
    if not snapshot.own.leader:
        return []  # Every replica is stale then.
    able = [node for node in snapshot.nodes if node.state == "alive" and node.advert.writable]
    stale = {node.name for node in able if node.symptoms.is_stale}
    return [name for name in snapshot.own.voters if name in stale]


def _last_death(names: list[str], snapshot: ClusterSnapshot) -> float:
    return max((node.since for node in snapshot.nodes if node.name in names), default=UNKNOWN_TIME)


def _voter_remedy(snapshot: ClusterSnapshot) -> str:
    """Return how to bring back the voters that are down, can't write or have fallen behind."""
    remedies = []
    if down := _voters_down(snapshot):
        remedies.append(f"start {format_names(down)}")
    alive = {node.name: node for node in snapshot.nodes if node.state != "dead"}
    voters = [alive[name] for name in snapshot.own.voters if name in alive]
    remedies += [_disk_remedy(voter) for voter in voters if not voter.advert.writable]
    if behind := _voters_behind(snapshot):
        remedies.append(f"wait for {format_names(behind)} to catch up")
    return " and ".join(remedies) or "start the voters that are down"


def _check_dead_nodes(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report the dead nodes that haven't been replaced yet."""
    raft_group = {*snapshot.own.voters, *snapshot.own.learners}
    for node in snapshot.nodes:
        if node.state != "dead":
            continue
        level: Level
        if node.owns_keys:
            # An owner without an address isn't in the member list, so only its ID identifies it.
            identifier = node.name if node.address else node.node_id
            level = "critical"
            problem = f"{node.name} is dead but still owns replicas"
            advice = (
                "restart it or, if it is permanently lost, run "
                f"`microos ring force-remove {identifier}`"
            )
        elif node.name in raft_group:
            level = "critical"
            problem = f"{node.name} is dead but is still a member of the Raft group"
            advice = _raft_member_remedy(snapshot)
        elif snapshot.time - node.since < DEATH_WINDOW:
            level = "warning"
            problem = f"{node.name} is dead"
            advice = "it stopped without leaving the cluster; check its log and its host"
        else:
            continue  # The cluster doesn't depend on it, and its death is no longer news.
        yield Finding(
            "node_down",
            level,
            kind="node",
            subject=node.name,
            problem=problem,
            advice=advice,
            since=node.since,
        )


def _raft_member_remedy(snapshot: ClusterSnapshot) -> str:
    """Return what to do about a dead member of the Raft group."""
    # An observer could hold a replica of the log but doesn't yet, so it can replace a dead member.
    has_observers = any(
        node.may_hold_log and not node.advert.has_log and node.state == "alive"
        for node in snapshot.nodes
    )
    if has_observers:
        return "restart it, or wait for an observer to replace it (`raft.dead_after`)"
    return f"restart it, or start a new node to replace it: {snapshot.join_command}"


def _check_missing_voters(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report the voters that have stopped, have been replaced, or are unknown to gossip."""
    # A voter that gossip lists as dead may have a `node_down` finding already.
    already_reported = {finding.subject for finding in _check_dead_nodes(snapshot)}
    overdue = [each for each in snapshot.outages if each.kind == "node" and each.is_overdue]
    for outage in overdue:
        name = outage.name
        if name in already_reported:
            continue
        # A voter is listed under its ID if this node doesn't know its name.
        still_votes = name in snapshot.own.voters or outage.node_id in snapshot.own.voters
        level: Level
        if still_votes:
            level = "critical"
            problem = f"voter {name} is down"
            advice = f"restart it, or start a new node to replace it: {snapshot.join_command}"
        else:
            level = "warning"
            problem = f"{name} is down, and has lost its vote"
            advice = f"restart it or, if it won't return, run `microos forget node {name}`"
        yield Finding(
            "node_down",
            level,
            kind="node",
            subject=name,
            problem=problem,
            advice=advice,
            since=outage.since,
        )


def _check_replication(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report slots that lack replicas, or instead the pause that keeps them from being repaired."""
    if snapshot.is_paused:
        yield Finding(
            "replacement_paused",
            "critical",
            kind="cluster",
            subject="",
            problem=(
                "automatic replacement is paused, because too many replica owners failed at the "
                "same time"
            ),
            advice=(
                "restart the dead nodes, or run `microos ring force-remove NAME` for each "
                "permanently lost node"
            ),
        )
    elif snapshot.under_replicated and snapshot.own.voters:  # Else there is no cluster yet.
        yield Finding(
            "under_replicated",
            "critical",
            kind="cluster",
            subject="",
            problem=(
                f"{snapshot.under_replicated} of {SLOTS} slots in the KV store may be "
                "under-replicated"
            ),
            advice=(
                "don't stop any other node until `microos ring show` reports 0 `under_replicated`"
            ),
        )


def _check_memory(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for node in snapshot.nodes:
        used = node.symptoms.store_memory
        if used > MEMORY_THRESHOLD:
            yield Finding(
                "store_memory",
                "warning",
                kind="node",
                subject=node.name,
                problem=(
                    f"the KV store is nearly full: {node.name} is at {used:.0%} of its memory limit"
                ),
                advice="delete keys, raise `kv.memory` on all nodes, or start more nodes",
            )


def _check_durable_quota(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    used = snapshot.durable.size
    quota = snapshot.durable.quota
    if quota > 0 and used > MEMORY_THRESHOLD * quota:
        yield Finding(
            "durable_quota",
            "critical" if used > QUOTA_CRITICAL * quota else "warning",
            kind="cluster",
            subject="",
            problem=(
                f"the durable buckets use {used / quota:.0%} of their quota of "
                f"{quota / limits.MIB:.3g} MiB"
            ),
            advice=(
                "delete keys, raise `kv.durable_quota` on the voters, or move a bucket to "
                "PostgreSQL"
            ),
        )


def _check_history(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    replaced = snapshot.replaced_history
    if replaced is not None and not replaced.is_acknowledged:
        yield Finding(
            "history_replaced",
            "warning",
            kind="cluster",
            subject="",
            problem=(
                "the cluster's history was replaced, so committed writes may be lost: at "
                f"{_format_utc(replaced.time)}, {replaced.reason}"
            ),
            advice=(
                "repeat the missing changes or restore a backup, and then run "
                "`microos forget history`"
            ),
            since=replaced.time,
        )


def _check_data_loss(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    if snapshot.loss is not None:
        yield Finding(
            "data_loss",
            "warning",
            kind="cluster",
            subject="",
            problem=(
                f"in-memory data was lost, detected at {_format_utc(snapshot.loss.time)}: all "
                f"replicas of {snapshot.loss.slots} of the {SLOTS} slots had stopped"
            ),
            advice=(
                "rewrite the missing keys; to prevent this, store important data in a bucket with "
                "`durable=True`, and restart nodes one at a time, waiting until each is ready"
            ),
            since=snapshot.loss.time,
        )


def _should_have_responded(node: NodeSnapshot, snapshot: ClusterSnapshot) -> bool:
    """Return whether it is a sign of trouble if the node didn't respond to our query."""
    if node.state == "dead":
        return False
    if node.is_dialable:
        return True
    # A client behind NAT may never have received our query. Its silence only counts if it also
    # ignored the network test, which the other members forward to it.
    return node.name in snapshot.expected_testers and node.name not in snapshot.reachability


def _unexplained_unreadiness(node: NodeSnapshot, snapshot: ClusterSnapshot) -> str:
    """Return why a node says that it isn't ready, or "" if there is nothing to report."""
    if node.usage is None:
        return ""
    if not node.advert.writable or not snapshot.own.leader:
        return ""  # `_check_disks` or `_check_leader` reports the root cause.
    return node.usage.reason or node.symptoms.missing_config


def _check_unresponsive(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report the live nodes that didn't respond, or that responded but aren't ready."""
    for node in snapshot.nodes:
        if not node.has_responded and _should_have_responded(node, snapshot):
            yield Finding(
                "node_unresponsive",
                "critical",
                kind="node",
                subject=node.name,
                problem=f"{node.name} is not responding",
                advice=(
                    f"run `microos status --node {node.address}`; if it is stuck, restart the node"
                ),
            )
        elif reason := _unexplained_unreadiness(node, snapshot):
            yield Finding(
                "node_not_ready",
                "critical",
                kind="node",
                subject=node.name,
                problem=f"{node.name} is not ready: {reason}",
                advice=f"run `microos status --node {node.address}`",
            )


def _check_disks(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report the disks that can't be written to, and those that are running out of space."""
    for node in snapshot.nodes:
        if node.state != "dead" and not node.advert.writable:
            detail = f": {node.usage.reason}" if node.usage and node.usage.reason else ""
            yield Finding(
                "disk_failed",
                "critical",
                kind="node",
                subject=node.name,
                problem=f"{node.name} cannot write to its disk{detail}",
                advice=_disk_remedy(node),
            )
        elif node.has_responded:
            yield from _check_free_space(node)


def _check_free_space(node: NodeSnapshot) -> Iterator[Finding]:
    """Report a disk whose free space is below its reserve, or is getting close to it."""
    free, reserve = _disk_usage(node)
    if free < 2 * reserve:  # A node without a disk reports a size of 0, and so has no reserve.
        yield Finding(
            "disk_full",
            "critical" if free < reserve else "warning",
            kind="node",
            subject=node.name,
            problem=f"the disk on {node.name} is nearly full: {free / limits.MIB:.0f} MiB free",
            advice=(
                f"{_disk_remedy(node)}, or retain fewer events: "
                "`microos event retention --size 500MB`"
            ),
        )


def _check_disk_latency(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report the disks on which a write is stuck, or on which completed writes were slow."""
    threshold = snapshot.thresholds.slow_disk
    for node in snapshot.nodes:
        latency = node.symptoms.sync_latency
        pending_seconds = node.symptoms.sync_pending
        level: Level
        if pending_seconds > max(DISK_STALL, threshold):
            level = "critical"
            symptom = f"has stalled: a write has been running for {pending_seconds:.0f} s"
            since = snapshot.time - pending_seconds
        elif latency > threshold:
            level = "warning"
            symptom = f"is slow: an fsync takes {1000 * latency:.0f} ms"
            since = UNKNOWN_TIME
        else:
            continue
        yield Finding(
            "slow_disk",
            level,
            kind="node",
            subject=node.name,
            problem=f"the disk on {node.name} {symptom}",
            advice=(
                "config changes, locks and events wait for the voters' disks; stop whatever "
                "competes for this one, or move the data directory to an SSD"
            ),
            since=since,
        )


def _disk_usage(node: NodeSnapshot) -> tuple[float, float]:
    """Return the free space on a node's disk and the required reserve, both in bytes."""
    if node.usage is None:
        return 0.0, 0.0
    return node.usage.disk_free, disk_reserve(node.usage.disk_size)


def _disk_remedy(node: NodeSnapshot) -> str:
    free, needed = _disk_usage(node)
    if node.advert.writable or free <= needed:
        return f"free disk space on {node.name}"
    return (
        f"repair the disk on {node.name}, or free inodes if `df -i` shows none; "
        "the node then resumes by itself"
    )


def _check_config(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    nodes = [node for node in snapshot.nodes if node.symptoms.invalid_config]
    if nodes:
        paths = {path for node in nodes for path in node.symptoms.invalid_config}
        yield Finding(
            "invalid_config",
            "warning",
            kind="cluster",
            subject="",
            problem=(
                f"the config at {format_names(sorted(paths))} is invalid on "
                f"{format_names(node.name for node in nodes)}; a process keeps its last valid "
                "value only until it restarts"
            ),
            advice="correct the value; `microos config sources PATH` shows where it comes from",
        )


def _check_config_sources(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    reports: dict[str, list[tuple[str, str]]] = {}
    for node in snapshot.nodes:
        for source, problem in node.symptoms.config_sources:
            reports.setdefault(source, []).append((node.name, problem))
    for source, found in sorted(reports.items()):
        nodes = dict.fromkeys(name for name, _ in found)
        problems = list(dict.fromkeys(problem for _, problem in found))
        if len(problems) > LISTED_NAMES_MAX:
            problems[LISTED_NAMES_MAX:] = ["and more"]
        yield Finding(
            "config_source",
            "warning",
            kind="cluster",
            subject=source,
            problem=f"the config source {source} on {format_names(nodes)}: {'; '.join(problems)}",
            advice=(
                "correct or restore it before the next restart, or remove it from `config.files` "
                "or `config.url`; `microos config sources` shows its state"
            ),
        )


def _check_logged_events(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for node in snapshot.nodes:
        for line in node.symptoms.logged:
            yield Finding(
                "logged_problem",
                "warning",
                kind="node",
                subject=node.name,
                problem=f"{node.name} logged: {LogRecord(line.level, line.text, line.fields)}",
                advice="run `microos logs --level warning` for details",
                since=line.time - node.ahead,
            )


def _fragility_level(snapshot: ClusterSnapshot) -> Level:
    # One voter is how an application runs on one machine. Two are a mistake, because they tolerate
    # no failure either, and have twice as many.
    return "info" if len(snapshot.own.voters) == 1 else "warning"


def _check_voter_count(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    if not snapshot.own.leader or len(snapshot.own.voters) >= 3:
        return

    level: Level
    if _is_meant_to_survive_a_failure(snapshot):
        level = "warning"
        advice = (
            "don't stop a voter until more nodes have been promoted, which takes some seconds once "
            "they have caught up; if this lasts, check that three nodes have a data directory, and "
            "that `raft.voters` isn't 1"
        )
    else:
        level = _fragility_level(snapshot)
        advice = (
            "to survive one, run on three machines (see docs/operations/deployment.md), "
            f"or add daemons until there are three voters: {snapshot.join_command}"
        )
    yield Finding(
        "few_voters",
        level,
        kind="cluster",
        subject="",
        problem=(
            "a single failure would make config changes and locks unavailable: only "
            f"{format_names(snapshot.own.voters)} can vote"
        ),
        advice=advice,
    )


def _is_meant_to_survive_a_failure(snapshot: ClusterSnapshot) -> bool:
    """Return whether the nodes that may vote have three machines, or three data directories."""
    candidates = [node for node in snapshot.nodes if node.may_hold_log and node.state != "dead"]
    machines = {node.host for node in candidates}
    durable = [node for node in candidates if node.advert.durable]
    return len(machines) >= 3 or len(durable) >= 3


def _check_diskless_voters(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report the voters that keep the Raft log only in memory."""
    voters = [node for node in snapshot.nodes if node.name in snapshot.own.voters]
    diskless = [node.name for node in voters if not node.advert.durable]
    if not diskless:
        return

    # Durable buckets can end up on diskless voters after a restore, or after all nodes with a
    # data directory have left the cluster.
    has_durable_keys = bool(snapshot.durable.keys)
    if has_durable_keys:
        at_risk = "durable buckets, config, locks, events and tasks"
    else:
        at_risk = "config, locks, events and tasks"

    # A cluster that has turned `requires_data_dir` off has accepted the risk to those buckets.
    endangers_buckets = has_durable_keys and snapshot.durable.requires_data_dir
    is_refusing = snapshot.durable.requires_data_dir and 2 * len(diskless) >= len(voters)
    # A cluster that only makes calls and caches needs no disk, so we wait for a sign that it does.
    is_in_the_way = is_refusing and any(n.symptoms.has_lacked_data_dirs for n in snapshot.nodes)
    problem = f"these voters have no data directory: {format_names(diskless)}; "
    if is_refusing and not endangers_buckets:
        problem += "tasks, durable events, durable keys, config and accounts are rejected"
    else:
        problem += f"{at_risk} will be lost if a majority of the voters stops"
    yield Finding(
        "no_data_directory",
        "critical" if endangers_buckets or is_in_the_way else _fragility_level(snapshot),
        kind="cluster",
        subject="",
        problem=problem,
        advice=(
            "restart them with MICROOS_DATA_DIR or --data-dir, or start nodes with a data "
            f"directory, which will replace them as voters: {snapshot.join_command}"
        ),
    )


class _Place(NamedTuple):
    """A region, a zone or a machine, and the number of voters in it."""

    kind: str
    """`region`, `zone` or `machine`."""
    name: str
    voter_count: int


def _check_voter_placement(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report the region, zone or machine that has a majority of the voters."""
    voters = [node for node in snapshot.nodes if node.name in snapshot.own.voters]
    if len(voters) <= 2:
        return  # No placement would survive a failure, which `_check_voter_count` reports.

    place = _place_with_majority(voters, snapshot)
    if place is None:
        return

    command = snapshot.join_command
    if place.kind != "machine":
        # The command is quoted in backticks. Put the zone's variable after the opening one.
        command = command.replace("`", "`MICROOS_RING__ZONE=OTHER ", 1)
    yield Finding(
        "voter_placement",
        "warning",
        kind="cluster",
        subject="",
        problem=(
            f"{place.kind} {place.name} has {place.voter_count} of {len(voters)} voters, so losing "
            "it would make config changes, locks and events unavailable"
        ),
        advice=(
            f"spread nodes over at least three {place.kind}s; one small node for the third "
            f"{place.kind} is enough: {command}"
        ),
    )


def _place_with_majority(voters: list[NodeSnapshot], snapshot: ClusterSnapshot) -> _Place | None:
    """Return a region, zone or machine that has a majority of the voters, if there is one."""
    # A zone defaults to the node's host. A cluster on loopback isn't meant to outlive its machine.
    zones = [node.advert.zone for node in voters if not is_loopback_host(node.advert.zone)]

    # Only a zone of the form `REGION/ZONE` names a region.
    regions = [region_of(zone) for zone in zones if "/" in zone]
    if len({region_of(node.advert.zone) for node in snapshot.nodes}) == 1:
        regions = []  # A single-region cluster isn't expected to survive a regional outage.

    # Nodes on one machine may have no zone, or even different ones.
    machines = [node.host for node in voters if not is_loopback_host(node.host)]

    # Regions come first, because spreading the voters across them also spreads them across zones.
    for kind, places in (("region", regions), ("zone", zones), ("machine", machines)):
        for place, count in Counter(places).items():
            if place and 2 * count > len(voters):
                return _Place(kind, place, count)
    return None


def _check_other_clusters(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for node in snapshot.own.other_clusters:
        yield Finding(
            "other_cluster",
            "warning",
            kind="cluster",
            subject="",
            problem=(
                f"{node} uses the same cluster label and secret but belongs to a different cluster"
            ),
            advice=(
                "choose one cluster to keep; stop the other cluster's nodes, empty their data "
                f"directories, and start them with {snapshot.join_command}"
            ),
        )


def _check_clocks(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    clocks = {node.name: node.ahead for node in snapshot.nodes if node.usage}
    # The local clock may be the wrong one, so the nodes are compared with their median.
    median = median_low(clocks.values()) if clocks else 0.0
    for name, ahead in clocks.items():
        if abs(ahead - median) > CLOCK_SKEW_MAX:
            direction = "ahead of" if ahead > median else "behind"
            yield Finding(
                "clock_skew",
                "warning",
                kind="node",
                subject=name,
                problem=(
                    f"the clock on {name} is {abs(ahead - median):.1f} s {direction} the other "
                    "nodes"
                ),
                advice=f"enable NTP: run `timedatectl set-ntp true` on the host running {name}",
            )


def _nodes_blocking_features(snapshot: ClusterSnapshot) -> list[str]:
    """Return the names of the live nodes whose old version keeps new features disabled."""
    if snapshot.own.cluster_version >= CLUSTER_VERSION:
        return []  # Every feature that this node knows of is enabled.
    # `version_held_by` also lists members whose version is merely unknown, such as dead ones, which
    # `_check_dead_nodes` reports.
    live_names = {node.name for node in snapshot.nodes if node.state != "dead"}
    return [name for name in snapshot.own.version_held_by if name in live_names]


def _check_versions(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report mixed versions, and name the old nodes if they keep new features disabled."""
    versions = {node.usage.version for node in snapshot.nodes if node.usage}
    if outdated := _nodes_blocking_features(snapshot):
        yield Finding(
            "mixed_versions",
            "warning",
            kind="cluster",
            subject="",
            problem=(
                "new features are disabled, because an older version of microos is running on "
                f"{format_names(outdated)}"
            ),
            advice="upgrade those nodes, one at a time",
        )
    elif len(versions) > 1:
        yield Finding(
            "mixed_versions",
            "warning",
            kind="cluster",
            subject="",
            problem=(
                f"nodes are running different versions of microos: {format_names(sorted(versions))}"
            ),
            advice="upgrade all nodes to the latest version, one at a time",
        )


def _check_open_files(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for node in snapshot.nodes:
        if node.usage is None or node.usage.files_max <= 0:
            continue
        if node.usage.open_files > OPEN_FILES_THRESHOLD * node.usage.files_max:
            yield Finding(
                "open_files",
                "warning",
                kind="node",
                subject=node.name,
                problem=(
                    f"{node.name} has {node.usage.open_files} open files, close to its limit of "
                    f"{node.usage.files_max}"
                ),
                advice=(
                    "restart it with a higher limit: `ulimit -n 65536`, or `LimitNOFILE` in systemd"
                ),
            )


def _check_unknown(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    if snapshot.unknown:
        errors = "; ".join(dict.fromkeys(snapshot.unknown.values()))
        yield Finding(
            "unknown",
            "warning",
            kind="cluster",
            subject="",
            problem=f"the state of {format_names(snapshot.unknown)} is unknown: {errors}",
            advice="resolve the other problems first",
        )


QUORUM_RULES = (
    _check_leader,
    _check_quorum_at_risk,
    _check_dead_nodes,
    _check_missing_voters,
    _check_replication,
)
NODE_RULES = (
    _check_unresponsive,
    _check_disks,
    _check_disk_latency,
    _check_memory,
)
RISK_RULES = (
    _check_history,
    _check_data_loss,
    _check_durable_quota,
    _check_voter_count,
    _check_diskless_voters,
    _check_voter_placement,
    _check_other_clusters,
    _check_clocks,
    _check_versions,
    _check_open_files,
    _check_config,
    _check_config_sources,
    _check_logged_events,
    _check_unknown,
)


def _format_utc(unix_time: float) -> str:
    return f"{datetime.fromtimestamp(unix_time, UTC):%Y-%m-%d %H:%M:%S} UTC"
