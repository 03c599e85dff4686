"""Operations that show the state of the cluster and remove a node from it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Literal

import msgspec
from msgspec import Struct

from microos._admin.output import Output, TextTable, project, properties, table
from microos._admin.registry import AdminCaller, Arguments, operation
from microos._cluster.statistics import NodeStatistics
from microos._security.access import ADMIN_READ
from microos.errors import NoQuorumError, RejectedError, ShutdownError

if TYPE_CHECKING:
    from microos._admin.doctor import DoctorFinding
    from microos._node.node import Node
    from microos.router._statistics import EndpointStatistics

DOCTOR_WAIT = 1.0
"""Seconds that `doctor` waits for the statistics of the other nodes."""


class MemberStatus(Struct):
    name: str
    address: str
    state: str
    ready: bool | None
    """None if the member is down or hasn't announced its readiness yet."""
    seconds: float
    incarnation: int
    score: int
    node: str
    labels: dict[str, str]
    last_seen: float | None


class NodeStatus(NodeStatistics, frozen=True, kw_only=True):
    """The statistics of a node, of the calls that it has made, and of its store."""

    readiness_probe: str
    calls: dict[str, int]
    endpoints: tuple[EndpointStatistics, ...]
    store: dict[str, int]
    """Empty until the node has started."""


class NodeLeft(Struct):
    node: str


class ConsoleAccess(Struct):
    address: str
    token: str


@operation(
    "members",
    scope="node:read",
    anonymous=True,
    show=table("name address state ready seconds last_seen node labels"),
)
async def members(node: Node, *, all: bool = False, caller: AdminCaller) -> list[MemberStatus]:
    """List the members of the cluster and their state, as the node sees them.

    A node that restarted without its data directory is listed once. SECONDS tells how long ago the
    state changed, HEARD how long ago the node last heard from the member.

    Args:
        all: Include nodes that were replaced by a newer node of the same name.

    Example:
        microos members --json
    """
    from microos._cluster.membership.health import health_of
    from microos.gossip.members import MemberState, listed_members

    known, now, wall = node.members(), caller.clock.now(), caller.clock.wall()
    heartbeats = node.discovery.heartbeats(limit=len(known))
    last_seen = {each.node: round(max(0.0, wall - each.time), 3) for each in heartbeats}
    rows = []
    for member in known if all else listed_members(known):
        health, is_alive = health_of(member), member.state <= MemberState.SUSPECT
        row = project(
            MemberStatus,
            member,
            address=str(member.address),
            state=member.state.name.lower(),
            ready=health.phase == "ready" if is_alive and health.since else None,
            seconds=round(max(0.0, now - member.since), 3),
            last_seen=last_seen.get(member.node_id),
        )
        rows.append(row)
    return rows


def _show_status(status: Any, _: Arguments) -> Output:
    yield properties({key: status[key] for key in status if key not in ("queues", "endpoints")})
    if status["endpoints"]:
        yield TextTable(status["endpoints"], "endpoint calls success error retries")
    yield TextTable(status["queues"], "name size bound policy drops")


@operation("status", scope="node:read", anonymous=True, show=_show_status)
async def status(node: Node) -> NodeStatus:
    """Show the state of the node: readiness, leader, log, calls, store and queues.

    `ready` means that the node has joined and caught up with the log. `readiness_probe` is
    "passing", or the reason why `/health/ready` fails, such as data that is still on its way.

    `voters_may_fail` is the number of voters that can still fail before config and locks stop
    working. `calls` and the table of endpoints count the calls that this node has made.

    Example:
        microos status --node 127.0.0.1:7947
    """
    endpoints, store = node.router.statistics().endpoints, {}
    with suppress(NoQuorumError):
        store = msgspec.structs.asdict(node.kv.statistics())
    counters = ("calls", "success", "error", "retries")
    return project(
        NodeStatus,
        node.statistics(),
        readiness_probe=node.monitor._readiness().reason or "passing",
        calls={name: sum(getattr(each, name) for each in endpoints) for name in counters},
        endpoints=endpoints,
        store=store,
    )


def _show_findings(findings: Any, _: Arguments) -> Output:
    lines = [f"{each['level']}: {each['problem']}\n  {each['advice']}" for each in findings]
    return lines or ["nothing is wrong"]


@operation("doctor", scope="node:read", anonymous=True, show=_show_findings)
async def doctor(
    node: Node, *, level: Literal["warning", "critical"] = "warning", caller: AdminCaller
) -> list[DoctorFinding]:
    """Print what is wrong or at risk in the whole cluster, most urgent first, and what helps.

    The node asks all others. `critical` means that something does not work, or that one more
    failure can stop changes or lose data. The exit code is 0 if nothing is wrong, else 1.

    Args:
        level: The lowest level.

    Examples:
        microos doctor
        microos doctor --level critical --json
    """
    from microos._admin.doctor import diagnose, take_snapshot

    snapshot = await take_snapshot(node, caller.clock, min(caller.timeout / 2, DOCTOR_WAIT))
    return [each for each in diagnose(snapshot) if level in ("warning", each.level)]


# The node's token shows the whole cluster, so `node:read` isn't enough.
@operation("console", scope=ADMIN_READ)
async def console(node: Node) -> ConsoleAccess:
    """Print the URL of the web console, with the token that it requires.

    The console shows the whole cluster. With this token, it answers only on the machine of the
    node, and changes nothing. The token is the same on all nodes of the cluster.

    Examples:
        microos console
        curl "$(microos console --api)overview"
        microos console --url http://127.0.0.1:8000/microos
    """
    return ConsoleAccess(node._http_address, node.http_token)


# This is a stream so that heartbeats keep the client waiting for as long as the handover takes.
@operation(
    "leave",
    scope="node:write",
    before_join=True,
    mutates=False,
    confirm="the node at {node} will permanently leave the cluster",
    show="{node} has left the cluster",
)
async def leave(node: Node, *, caller: AdminCaller) -> AsyncIterator[NodeLeft]:
    """Remove the node from the cluster for good. Its `microos-node` process then exits.

    The node first hands over its data and gives up its vote. Use this to make a cluster smaller,
    one node at a time. To restart a node, send SIGTERM instead: it then keeps its vote until
    `raft.dead_after`. The command waits for as long as the handover takes, and fails if it was
    incomplete.

    The command is refused while the cluster needs the node for a majority of the voters, or
    because keys of the store lack a copy.

    Example:
        microos leave --node 10.0.0.7:7946
    """
    import trio

    _check_may_leave(node)
    # The node must finish leaving even if the client disconnects. Its process exits once the
    # departure is confirmed, so the response must be sent first.
    with trio.CancelScope(shield=True):
        try:
            await node.leave()
        except ShutdownError:
            caller.after_response = node._confirm_left
            raise
    caller.after_response = node._confirm_left
    yield NodeLeft(node.name)


def _check_may_leave(node: Node) -> None:
    """Refuse a departure that would cost the cluster its majority or the last copy of a key.

    Raises:
        RejectedError: The node is needed for now. Nothing was changed.
    """
    now = node.statistics()
    # One of two voters can leave: the other one is a majority of one.
    if now.name in now.voters and len(now.voters) > 2 and not now.voters_may_fail:
        raise RejectedError(
            f"node {now.name!r} cannot leave now: too many of the {len(now.voters)} voters are "
            "down, so config and locks would stop for good; restart these nodes, or wait until "
            "`microos status` shows a `voters_may_fail` of at least 1",
            reason="needed",
        )
    if now.members_alive < 2 or not now.ready:
        return
    store = node.kv.statistics()
    if store.slots and store.under_replicated:
        raise RejectedError(
            f"node {now.name!r} cannot leave now: it may have the last copy of some keys, because "
            f"{store.under_replicated} slots of the store lack a copy; wait until `microos ring "
            "show` shows 0 `under_replicated`, or give up dead nodes with `microos ring force-remove`",
            reason="needed",
        )
