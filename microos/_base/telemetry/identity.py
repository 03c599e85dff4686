"""The service and node names that this process attaches to its logs and exported metrics."""

identity: dict[str, str] = {}
"""The Elastic Common Schema fields `service.name`, `service.version` and `service.node.name`.

The dictionary is empty until a node is opened. If the process runs several nodes, the fields
describe the one that was opened first.
"""


def identify(node: str, service: tuple[str, str] | None) -> None:
    """Record the node's name, and the name and version of its first service."""
    identity.clear()
    if service is not None:
        identity["service.name"], identity["service.version"] = service
    identity["service.node.name"] = node
