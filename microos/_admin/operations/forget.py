"""Operations that remove a service or a node that is listed as down and won't return."""

from __future__ import annotations

from typing import TYPE_CHECKING

from microos._admin.output import Acknowledged
from microos._admin.parameters import MemberName, ServiceName
from microos._admin.registry import GROUPS, operation

if TYPE_CHECKING:
    from microos._node.node import Node

GROUPS["forget"] = """Stop listing a retired service or node as down.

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
    remembers it again.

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
    nodes have taken over its vote and its replicas. It doesn't revoke the node, which can still
    rejoin.

    Example:
        microos forget node n3
    """
    await node.monitor.forget_node(member, timeout=timeout)
    return Acknowledged()
