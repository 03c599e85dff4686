"""Operations that show the role, load and replication lag of every node."""

from collections import Counter
from typing import TYPE_CHECKING, Literal

from msgspec import Struct

import microos.monitor
from microos._admin.cluster_view import ClusterView, Period, failing_checks, milliseconds
from microos._admin.registry import AdminCaller, http_operation
from microos._node.internals import features_of

if TYPE_CHECKING:
    from microos._node.node import Node
    from microos.gossip.members import GossipMember
    from microos.ring.ring import Ring

RaftRoleName = Literal["leader", "follower", "learner", "observer"]


class NodeDetail(Struct):
    """A member, or a voter that is down (state `dead` or `stopped`)."""

    name: str
    id: str
    address: str
    state: str
    since: int | None = None
    """When the node entered a state other than `alive`, in Unix milliseconds."""
    zone: str = ""
    incarnation: int = 0
    services: list[str] = []
    raft_role: RaftRoleName | None = None
    slots: int = 0
    cpu: float | None = None
    """The node's CPU usage as a fraction of one core, or null if it isn't known."""
    version: str | None = None
    """The node's microos version.

    This field and the next two are null until the node has reported its statistics.
    """
    memory_bytes: int | None = None
    uptime_s: float | None = None
    checks: "list[microos.monitor.CheckResult]" = []
    """The health checks that are failing, with their output."""


@http_operation("dashboard.nodes", "GET /nodes", scope="microos:node:read", resource="members")
async def list_nodes(node: Node, span: Period = 900, *, caller: AdminCaller) -> list[NodeDetail]:
    """Return the role, services and resource usage of every node."""
    cluster = await ClusterView.with_traffic(caller, span)

    # Collect what the ring and the health checks know about each node.
    ring, _ = features_of(node).kernel.ring.current()
    zones = {member.node_id: member.zone for member in ring.members}
    slot_counts = _count_slots(ring)
    checks = await failing_checks(caller)

    rows: dict[str, NodeDetail] = {}
    for member in cluster.members:
        row = _describe_member(cluster, member)
        row.zone = zones.get(member.node_id, "")
        row.slots = slot_counts[member.node_id]
        row.checks = [check for check in checks if check.node == member.name]
        rows[member.node_id] = row
    _add_outages(node, rows)
    return list(rows.values())


def _count_slots(ring: Ring) -> Counter[str]:
    """Return the number of slots that each node replicates, by node ID."""
    counts: Counter[str] = Counter()
    for owner, slots in ring.holdings.items():
        counts[owner.node_id] += len(slots)
    return counts


def _describe_member(cluster: ClusterView, member: GossipMember) -> NodeDetail:
    """Return what gossip, Raft and the member's own reports say about it."""
    name = member.name
    state = cluster.states[name]
    row = NodeDetail(
        name=name,
        id=member.node_id,
        address=str(member.address),
        state=state,
        incarnation=member.incarnation,
        services=[f"{each.service} {each.version}".strip() for each in cluster.served[name]],
        raft_role=_role(cluster, name),
    )

    # The remaining fields stay null unless they apply, or the member has reported them.
    if state != "alive":
        row.since = cluster.since(member)
    cpu_history = cluster.traffic.cpu.get(name)
    if cpu_history:
        row.cpu = cpu_history[-1]
    report = cluster.last_reports.get(name)
    if report is not None:
        row.version = report.version
        row.memory_bytes = report.memory
        row.uptime_s = report.uptime
    return row


def _add_outages(node: Node, rows: dict[str, NodeDetail]) -> None:
    """Add the nodes that are down but no longer members, and say when each outage began."""
    stopped_ids = {each.node for each in node.monitor.nodes() if each.state == "left"}
    for outage in node.monitor.outages():
        if outage.kind != "node":
            continue
        if outage.node_id not in rows:
            state = "stopped" if outage.node_id in stopped_ids else "dead"
            rows[outage.node_id] = NodeDetail(outage.name, outage.node_id, outage.address, state)
        rows[outage.node_id].since = milliseconds(outage.since)


def _role(cluster: ClusterView, name: str) -> RaftRoleName:
    if name == cluster.statistics.leader:
        return "leader"
    if name in cluster.statistics.voters:
        return "follower"
    return "learner" if name in cluster.statistics.learners else "observer"


class RaftMemberLag(Struct):
    node: str
    role: RaftRoleName
    lag: int | None
    """The number of Raft log entries the node has yet to apply, or null if it didn't respond."""


class RaftGroupLag(Struct):
    term: int
    index: int
    members: list[RaftMemberLag]


@http_operation("dashboard.raft", "GET /raft", scope="microos:node:read", resource="status")
async def raft_group(node: Node, span: Period = 900, *, caller: AdminCaller) -> RaftGroupLag:
    """Return the voters and learners of the Raft group, with their replication lag."""
    cluster = await ClusterView.with_traffic(caller, span)
    status = cluster.statistics
    reports = cluster.traffic.reports.nodes
    # Cached reports may be slightly stale, so measure replication lag against the highest reported
    # index rather than this node's current index.
    newest = max((report.applied for report in reports.values()), default=0)
    lags = {name: newest - report.applied for name, report in reports.items()}
    names = (*sorted(status.voters), *sorted(status.learners))
    members = [RaftMemberLag(name, _role(cluster, name), lags.get(name)) for name in names]
    return RaftGroupLag(status.raft_term, status.raft_commit_index, members)
