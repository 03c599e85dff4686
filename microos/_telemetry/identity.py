"""The service and the node that run in this process, for its log lines and exported metrics."""

from __future__ import annotations

identity: dict[str, str] = {}
"""`service.name`, `service.version` and `service.node.name`, as Elastic Common Schema names them.
Empty until a node opens. Several nodes: those of the first."""


def identify(node: str, service: tuple[str, str] | None) -> None:
    """Set the name of the node, and the name and the version of its first service."""
    identity.clear()
    if service is not None:
        identity["service.name"], identity["service.version"] = service
    identity["service.node.name"] = node
