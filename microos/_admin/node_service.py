"""The service `microos`, which every node has: ask any node about itself.

statistics = microos.remote("microos.statistics", returns=dict[str, Any])

await node.call(statistics, node="shop-2")
"""

from typing import TYPE_CHECKING, Any

from microos._cluster.statistics import NodeStatistics
from microos.service._service import Service

if TYPE_CHECKING:
    from microos._node.node import Node


class NodeService(Service):
    """The only service with a reserved name."""

    _is_reserved = True
    _passes_errors_through = True


def node_service(node: "Node") -> Service:
    """Return the service of a node."""
    # Its endpoints are internal, because their schemas would make the record of every node longer
    # than `limits.BRIEF_MAX`. All nodes would then have to ask each other for their records.
    service = NodeService("microos")

    @service.rpc(idempotent=True, internal=True, public=True)
    async def health() -> str:
        """Return why the node is not ready; empty if it is."""
        return node.statistics().reason

    @service.rpc(idempotent=True, internal=True)
    async def statistics() -> NodeStatistics:
        """Return the state of the node, its counters and its queues."""
        return node.statistics()

    @service.rpc(idempotent=True, internal=True)
    async def describe() -> dict[str, dict[str, Any]]:
        """Return the JSON schemas of all listed endpoints that the node knows, by service."""
        discovery = node.discovery
        return {
            name: {
                endpoint: discovery.schema(name, endpoint) for endpoint in discovery.endpoints(name)
            }
            for name in discovery.services()
        }

    return service
