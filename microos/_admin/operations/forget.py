"""Operations that accept a loss: of a service, a node, events or part of the cluster's history."""

from typing import TYPE_CHECKING, Any

from msgspec import Struct

from microos._admin.output import Acknowledged, Output
from microos._admin.parameters import MemberName, ServiceName
from microos._admin.registry import GROUPS, Arguments, operation
from microos._base.security.scopes import ADMIN
from microos._node.internals import features_of
from microos.errors import RejectedError

if TYPE_CHECKING:
    from microos._node.node import Node

GROUPS["forget"] = """Stop reporting a retired service or node, or lost data.

The cluster remembers every service and voter that it has seen, and reports those that are missing.
"""


@operation(
    "forget.service",
    scope="microos:monitor:write",
    http="DELETE /services/{name}",
    show="service {name} is no longer listed",
)
async def service(node: Node, name: ServiceName, *, timeout: float) -> Acknowledged:
    """Stop listing a service that has no instances.

    The command fails while the service is running. If the service ever returns, the cluster
    remembers it again. If a peering imports the service, its calls go to the other cluster from now
    on.

    Example:
        microos forget service legacy-billing
    """
    await node.monitor.forget_service(name, timeout=timeout)
    return Acknowledged()


@operation(
    "forget.node",
    scope="microos:monitor:write",
    http="DELETE /nodes/{member}",
    show="node {member} is no longer listed as down",
)
async def forget_node(node: Node, member: MemberName, *, timeout: float) -> Acknowledged:
    """Stop listing a node that won't return.

    MEMBER is the node's name or ID. The command fails while the node is running, and until other
    nodes have taken over its vote and its replicas. A forgotten node can still rejoin.

    Example:
        microos forget node n3
    """
    await node.monitor.forget_node(member, timeout=timeout)
    return Acknowledged()


@operation(
    "forget.history",
    scope="microos:monitor:write",
    show="a replaced history is no longer reported",
)
async def history(node: Node, *, timeout: float) -> Acknowledged:
    """Acknowledge that the cluster's history was replaced.

    After a recovery, or after the voters' disks were rolled back, `microos doctor` reports
    `history_replaced` until you run this command. It changes no data.

    Example:
        microos forget history
    """
    await features_of(node).inventory.forget_history(timeout)
    return Acknowledged()


class ForgottenEvents(Struct):
    lost: list[str]
    """The topics and the period of each file."""


def _show_lost(result: Any, _: Arguments) -> Output:
    for each in result["lost"]:
        yield f"gave up {each}"
    if not result["lost"]:
        yield "no events are known to be missing"


@operation(
    "forget.events",
    scope=ADMIN,
    confirm="events that no running node can read will be given up, even on nodes that return",
    show=_show_lost,
)
async def events(node: Node, *, timeout: float) -> ForgottenEvents:
    """Give up the events that no node can read.

    Subscriptions and consumer groups wait at such events, and `microos doctor` reports
    `events_unavailable`. This command lets them continue, and prints what is lost. First start
    every node that may still have a copy. What is left of the files is kept as `forgotten-*`.

    Example:
        microos forget events
    """
    features = features_of(node)
    log = features.event_parts.log
    if log is None or not features.kernel.log.is_local:
        raise RejectedError(
            f"node {node.name!r} stores no events; use a voter (`microos status` lists them)"
        )
    return ForgottenEvents(await log.discard_unavailable(timeout))
