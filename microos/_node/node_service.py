"""The built-in `microos` service, which exposes a node's health, statistics and schemas.

statistics = microos.remote("microos.statistics", returns=dict[str, Any])
await node.call(statistics, node="shop-2")
"""

from collections.abc import Sequence
from typing import Any

from microos._base.values import UNTYPED
from microos._kernel.kernel import Kernel
from microos._kernel.observability.statistics import NodeStatistics
from microos.discovery._discovery import Discovery
from microos.errors import RejectedError
from microos.service._service import Service


class NodeService(Service):
    """The built-in service, which is the only one allowed to use a reserved name."""

    _is_reserved = True
    _passes_errors_through = True


def node_service(kernel: Kernel, discovery: Discovery, services: Sequence[Service]) -> Service:
    """Return the built-in service for a node that hosts `services`."""
    service = NodeService("microos")

    # Mark the endpoints as internal. Otherwise, their schemas would push every node's service
    # record over `limits.BRIEF_MAX`, forcing all nodes to fetch each other's records.
    @service.rpc(idempotent=True, internal=True, public=True)
    async def health() -> str:
        """Return the reason why the node isn't ready, or an empty string if it is."""
        return kernel.statistics().reason

    @service.rpc(idempotent=True, internal=True)
    async def statistics() -> NodeStatistics:
        """Return the node's state, counters and queue statistics."""
        kernel.access.require_scope("status", "microos:node:read")
        return kernel.statistics()

    @service.rpc(idempotent=True, internal=True)
    async def describe() -> dict[str, dict[str, Any]]:
        """Return the JSON schemas of all listed endpoints in this node's catalog, by service."""
        kernel.access.require_scope("schema", "microos:service:read")
        schemas: dict[str, dict[str, Any]] = {}
        for name in discovery.services():
            endpoints = discovery.endpoints(name)
            schemas[name] = {each: _sendable(discovery.schema(name, each)) for each in endpoints}
        return schemas

    @service.rpc(idempotent=True, internal=True)
    async def contract(name: str) -> str:
        """Return the contract of one of this node's services, as JSON."""
        from microos._contracts.document import format_contract
        from microos.service._contract import describe  # Most nodes are never asked.

        kernel.access.require_scope("contracts", "microos:service:read")
        for each in services:
            if each.name == name:
                return format_contract(describe(each))
        raise RejectedError(f"{name} has no contract, because it isn't declared with a Service")

    return service


def _sendable(schema: dict[str, Any] | None) -> dict[str, Any] | None:
    """Replace a schema that would fail the whole response, such as one with a 100-bit integer."""
    try:
        UNTYPED.encode(schema)
    except (TypeError, ValueError) as error:
        return {"description": f"The schema cannot be sent: {error}"}
    return schema
