"""Operations that show the state of the cluster and remove a node from it."""

from collections.abc import AsyncIterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Literal

import msgspec
from msgspec import Struct

import microos.monitor
import microos.router
from microos._admin.console_logins import console_of
from microos._admin.output import Output, TextTable, project, properties, table
from microos._admin.registry import AdminCaller, Arguments, operation
from microos._base.security.scopes import ADMIN_READ
from microos._base.types import is_loopback, parse_address
from microos._kernel.observability.statistics import NodeStatistics
from microos._node.internals import features_of
from microos.errors import NoQuorumError, RejectedError, ShutdownError, UnavailableError
from microos.gossip.members import GossipMember, MemberState, listed_members
from microos.monitor._findings import LEVELS

if TYPE_CHECKING:
    from microos._node.node import Node

DOCTOR_WAIT = 1.0
"""Seconds that `doctor` waits for the statistics of the other nodes."""


class MemberStatus(Struct):
    name: str
    address: str
    state: str
    ready: bool | None
    """None if the member is down or hasn't reported its readiness yet."""
    seconds: float
    incarnation: int
    score: int
    node: str
    labels: dict[str, str]
    last_seen: float | None
    role: str
    """`daemon`, `agent`, `worker`, `runner`, `task` or `script`, or empty if it is unknown."""


class NodeStatus(NodeStatistics, frozen=True, kw_only=True):
    """A node's statistics, including those of its outgoing calls and its local KV store."""

    readiness: str
    calls: dict[str, int]
    endpoints: "tuple[microos.router.EndpointStatistics, ...]"
    store: dict[str, int]
    """Local KV store statistics. Empty until the node has started."""


class NodeLeft(Struct):
    node: str


class ConsoleAccess(Struct):
    address: str
    token: str
    """The node's read-only token."""
    code: str = ""
    """The owner's one-time code, which only the server at `address` accepts."""


@operation(
    "members",
    scope="microos:node:read",
    anonymous=True,
    show=table("name address state ready seconds last_seen role node labels"),
)
async def members(node: Node, *, all: bool = False, caller: AdminCaller) -> list[MemberStatus]:
    """List the cluster's members and their states.

    The list shows the cluster as seen by the node that you are connected to. SECONDS is the time
    since a member's state last changed, and LAST_SEEN is the number of seconds since the last
    contact with that member. A node that restarted without its data directory is listed only once.
    ROLE is `daemon`, `agent`, `worker`, `runner`, `task` (a child that runs tasks) or `script`.

    Args:
        all: Include nodes that have been replaced by a newer node with the same name.

    Example:
        microos members --json
    """
    from microos._kernel.membership.health import health_of

    everyone = node.members()
    # Gossip's times are on the monotonic clock, whereas heartbeats and outages have Unix times.
    now = caller.clock.now()
    wall_time = caller.clock.wall()
    heartbeats = node.discovery.heartbeats(limit=len(everyone))
    last_seen = {each.node: _seconds_between(each.time, wall_time) for each in heartbeats}

    rows: dict[str, MemberStatus] = {}
    listed = everyone if all else listed_members(everyone)
    for member in listed:
        rows[member.node_id] = project(
            MemberStatus,
            member,
            node=member.node_id,
            address=str(member.address),
            state=member.state.name.lower(),
            ready=_readiness_of(member),
            seconds=_seconds_between(member.since, now),
            last_seen=last_seen.get(member.node_id),
            role=health_of(member).process,
        )

    # Gossip may have forgotten a voter that is down, or when it went down, but the monitor hasn't.
    for outage in node.monitor.outages():
        if outage.kind != "node":
            continue
        if outage.node_id not in rows:
            rows[outage.node_id] = _forgotten_member(outage)
        rows[outage.node_id].seconds = _seconds_between(outage.since, wall_time)
    return list(rows.values())


def _seconds_between(start: float, end: float) -> float:
    return round(max(0.0, end - start), 3)


def _readiness_of(member: GossipMember) -> bool | None:
    from microos._kernel.membership.health import health_of

    health = health_of(member)
    is_down = member.state > MemberState.SUSPECT
    if is_down or not health.since:
        return None
    return health.phase == "ready"


def _forgotten_member(outage: microos.monitor.Outage) -> MemberStatus:
    return MemberStatus(
        name=outage.name,
        address=outage.address,
        state="dead",
        ready=None,
        seconds=0,
        incarnation=0,
        score=0,
        node=outage.node_id,
        labels={},
        last_seen=None,
        role="",
    )


def _show_status(status: Any, _: Arguments) -> Output:
    yield properties({key: status[key] for key in status if key not in ("queues", "endpoints")})
    if status["endpoints"]:
        yield TextTable(status["endpoints"], "endpoint calls success error retries")
    yield TextTable(status["queues"], "name size bound policy drops")


@operation("status", scope="microos:node:read", anonymous=True, show=_show_status)
async def status(node: Node) -> NodeStatus:
    """Show a node's readiness, Raft state and statistics.

    `ready` means that the node has joined the cluster and caught up with the Raft log.
    `readiness` is either "passing" or the reason why `/health/ready` fails, such as an
    unfinished data transfer.

    `voters_may_fail` is the number of additional voters that can fail before the cluster loses its
    quorum and can no longer change config or grant locks. `calls` and the endpoint table count this
    node's outgoing calls.

    Example:
        microos status --node 127.0.0.1:7947
    """
    endpoints = node.router.statistics().endpoints
    store = {}
    with suppress(NoQuorumError):
        store = msgspec.structs.asdict(node.kv.statistics())
    counters = ("calls", "success", "error", "retries")
    return project(
        NodeStatus,
        node.statistics(),
        readiness=features_of(node).health_reports.readiness().reason or "passing",
        calls={name: sum(getattr(each, name) for each in endpoints) for name in counters},
        endpoints=endpoints,
        store=store,
    )


def _show_findings(findings: Any, _: Arguments) -> Output:
    if all(each["level"] == "info" for each in findings):
        yield "no problems found"
    for each in findings:
        yield f"{each['level']}: {each['problem']}"
        yield f"  {each['advice']}"


@operation("doctor", scope="microos:node:read", anonymous=True, show=_show_findings)
async def doctor(
    node: Node, *, level: Literal["info", "warning", "critical"] = "info", caller: AdminCaller
) -> "list[microos.monitor.Finding]":
    """Diagnose problems in the cluster and suggest remedies.

    The command checks every node and lists the most urgent problems first. A problem is `critical`
    if something is already broken, or if one more failure could block writes or lose data. The exit
    code is 1 if any problem is found. An `info` line, such as the one about a single voter, isn't a
    problem.

    Each node also opens test connections to the instances that it calls and to other members. A
    failure is reported with the pair of nodes, the port and the likely cause: a firewall, NAT, the
    MTU, blocked UDP or a wrong secret.

    Args:
        level: The minimum severity to report.

    Examples:
        microos doctor
        microos doctor --level critical --json
    """
    # With the network test, this can take four times its timeout, and we need time to respond.
    timeout = min(caller.timeout / 4.5, DOCTOR_WAIT)
    findings = await node.monitor.findings(test_network=True, timeout=timeout)
    # `LEVELS` starts with the most severe level.
    return [each for each in findings if LEVELS.index(each.level) <= LEVELS.index(level)]


# The returned token grants cluster-wide read access, so `microos:node:read` isn't sufficient.
@operation("console", scope=ADMIN_READ)
async def console(
    node: Node, *, url: str | None = None, api: bool = False, caller: AdminCaller
) -> ConsoleAccess:
    """Print the URL of the web console.

    If you run this on the node's machine as its user, the URL lets you make changes. It works once,
    within two minutes. A node that has no HTTP server starts one on 127.0.0.1 for the console.

    In other cases, and with --api or --url, the URL includes a read-only token, which is the same
    on every node and is accepted only from the node's own machine. Any node's console shows the
    whole cluster.

    Examples:
        microos console
        curl "$(microos console --api)overview"
        microos console --url http://127.0.0.1:8000/microos
    """
    kernel = features_of(node).kernel
    if url or not caller.is_owner:
        return ConsoleAccess(kernel.http_address or console_of(node).address, node.http_token)
    # An enforced policy requires an account even of the owner.
    if api or caller.access.mode == "enforce":
        if _is_reachable_over_loopback(kernel.http_address):
            return ConsoleAccess(kernel.http_address, node.http_token)
        return ConsoleAccess(_own_console_address(node), node.http_token)
    address = _own_console_address(node)
    return ConsoleAccess(address, node.http_token, console_of(node).logins.issue_code())


def _own_console_address(node: Node) -> str:
    """Return the address of a server on loopback that only this node runs, starting one if needed.

    A port that workers share won't do, because only this node knows its codes and sessions.
    """
    console = console_of(node)
    if not _is_reachable_over_loopback(console.address):
        try:
            console.address = console.start_server()
        except OSError as error:
            raise UnavailableError(f"cannot listen on 127.0.0.1 for HTTP: {error}") from error
    return console.address


def _is_reachable_over_loopback(address: str) -> bool:
    if not address:
        return False
    return is_loopback(address) or parse_address(address).host in ("0.0.0.0", "::")


# This is a streaming operation, so that heartbeats prevent a client timeout during a long handover.
@operation(
    "leave",
    scope="microos:node:write",
    before_join=True,
    mutates=False,
    confirm="the node at {node} will permanently leave the cluster",
    show="{node} has left the cluster",
)
async def leave(node: Node, *, caller: AdminCaller) -> AsyncIterator[NodeLeft]:
    """Decommission a node, removing it from the cluster.

    The node hands over its data and steps down as a voter, and then its `microos-node` process
    exits. Use this command to scale in, one node at a time. To stop a node temporarily, send
    SIGTERM instead; the node then remains a voter until `raft.dead_after` has elapsed.

    The command waits for as long as the handover takes, and fails if the handover doesn't complete.
    The request is rejected if removing the node would break the quorum, or if the KV store is
    under-replicated.

    Example:
        microos leave --node 10.0.0.7:7946
    """
    import trio

    _check_may_leave(node)
    # The process exits once the departure is confirmed, so the response must be sent first.
    confirm_departure = features_of(node).kernel.shutdown.leave_confirmed.set
    # Shield against cancellation, because the node must finish leaving even if the client
    # disconnects.
    with trio.CancelScope(shield=True):
        try:
            await node.leave()
        except ShutdownError:  # The handover is incomplete, but the node has stopped all the same.
            caller.after_response = confirm_departure
            raise
    caller.after_response = confirm_departure
    yield NodeLeft(node.name)


def _check_may_leave(node: Node) -> None:
    """Check that this node can leave without breaking the quorum or losing a key's last replica.

    Raises:
        RejectedError: If it isn't safe for the node to leave yet.
    """
    status = node.statistics()
    is_voter = status.name in status.voters
    # Two voters can't tolerate a failure either. But one of them may still leave, because the other
    # then forms a majority on its own.
    needs_every_live_voter = len(status.voters) > 2 and status.voters_may_fail == 0
    if is_voter and needs_every_live_voter:
        raise RejectedError(
            f"node {status.name!r} cannot leave now: too many of the {len(status.voters)} voters "
            "are down, so the cluster would permanently lose its quorum; restart those nodes, or "
            "wait until `microos status` shows a `voters_may_fail` of at least 1",
            reason="needed",
        )

    can_replicate = status.ready and status.members_alive >= 2
    if not can_replicate:
        return  # There is no point in making the node wait for replication.
    store = node.kv.statistics()
    owns_slots = store.slots > 0
    if owns_slots and store.under_replicated > 0:
        raise RejectedError(
            f"node {status.name!r} cannot leave now: it may hold the last replica of some keys, "
            f"because {store.under_replicated} slots are under-replicated; wait until `microos "
            "ring show` reports 0 `under_replicated`, or remove dead nodes with `microos ring "
            "force-remove`",
            reason="needed",
        )
