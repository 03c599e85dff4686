"""Operations that show the role, load and replication lag of every node."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Literal

from msgspec import Struct

import microos.monitor
from microos._admin.cluster_view import ClusterView, Period, failing_checks, milliseconds
from microos._admin.registry import AdminCaller, http_operation
from microos._base.types import NodeId, registered_id
from microos._node.internals import features_of

if TYPE_CHECKING:
    from microos._node.node import Node
    from microos.auth._cluster import AdmittedMachine

RaftRoleName = Literal["leader", "follower", "learner", "observer"]


class NodeDetail(Struct):
    """A member, a voter that is down (state `dead` or `stopped`), or a `revoked` machine."""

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
    rights: str = ""
    """The permissions in the node's certificate, if the cluster uses join tokens."""
    cpu: float | None = None
    """The node's CPU usage as a fraction of one core, or null if it isn't known."""
    version: str | None = None
    """The node's microos version.

    This field and the next two are null until the node has reported its statistics.
    """
    memory_bytes: int | None = None
    uptime_s: float | None = None
    checks: list[microos.monitor.CheckResult] = []
    """The health checks that are failing, with their output."""


@http_operation(
    "dashboard.nodes",
    "GET /nodes",
    scope="microos:node:read",
    resource="members",
    includes=("cluster.list",),
)
async def list_nodes(node: Node, span: Period = 900, *, caller: AdminCaller) -> list[NodeDetail]:
    """Return the role, services and resource usage of every node."""
    cluster = await ClusterView.with_traffic(caller, span)
    ring = features_of(node).kernel.ring.current()[0]
    zones = {member.node_id: member.zone for member in ring.members}
    slots: Counter[str] = Counter()
    for owner, held in ring.holdings.items():
        slots[owner.node_id] += len(held)
    machines = node.auth.cluster.machines()
    rights = {machine.node: _rights(machine) for machine in machines}
    revoked = {
        each.node: NodeDetail(
            each.name, each.node, each.address, "revoked", milliseconds(each.revoked_at)
        )
        for each in machines
        if each.revoked_at is not None
    }
    checks, rows = await failing_checks(caller), {}
    for member in (each for each in cluster.members if each.node_id not in revoked):
        name, state = member.name, cluster.states[member.name]
        report, cpu = cluster.last_reports.get(name), cluster.traffic.cpu.get(name)
        row = NodeDetail(
            name,
            member.node_id,
            str(member.address),
            state,
            since=None if state == "alive" else cluster.since(member),
            zone=zones.get(member.node_id, ""),
            incarnation=member.incarnation,
            services=[f"{each.service} {each.version}".strip() for each in cluster.served[name]],
            raft_role=_role(cluster, name),
            slots=slots[member.node_id],
            rights=rights.get(registered_id(member.node_id), ""),
            cpu=cpu[-1] if cpu else None,
            checks=[each for each in checks if each.node == name],
        )
        if report is not None:
            row.version, row.memory_bytes, row.uptime_s = (
                report.version,
                report.memory,
                report.uptime,
            )
        rows[member.node_id] = row
    stopped = {each.node for each in node.monitor.nodes() if each.state == "left"}
    for each in node.monitor.outages():
        if each.kind == "node":
            state = "stopped" if each.node_id in stopped else "dead"
            row = NodeDetail(each.name, each.node_id, each.address, state)
            rows.setdefault(NodeId(each.node_id), row).since = milliseconds(each.since)
    return [*rows.values(), *revoked.values()]


def _rights(machine: AdmittedMachine) -> str:
    services = ", ".join(machine.services) or "all services"
    return f"{'untrusted client that ' * machine.is_client}may register {services}"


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
    status, reports = cluster.statistics, cluster.traffic.reports.nodes
    # Cached reports may be slightly stale, so measure replication lag against the highest reported
    # index rather than this node's current index.
    newest = max((report.applied for report in reports.values()), default=0)
    lags = {name: newest - report.applied for name, report in reports.items()}
    names = (*sorted(status.voters), *sorted(status.learners))
    members = [RaftMemberLag(name, _role(cluster, name), lags.get(name)) for name in names]
    return RaftGroupLag(status.raft_term, status.raft_commit_index, members)
