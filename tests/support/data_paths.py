"""Access to the internals of a node's data paths, for tests that otherwise use the public API."""

from collections.abc import Callable
from typing import Any

from microos._kernel.execution.portal.proxy import handle_of
from microos._kernel.net.data_connection import DataConnection


def data_connections(node: Any) -> list[DataConnection]:
    """Return the data connections that a node has dialed."""
    opened = list(handle_of(node)._kernel.transport.links.data._open)
    return [connection for connection in opened if not connection.inbound]


def in_node_thread(node: Any, function: Callable[[], object]) -> None:
    """Schedule a function in a node's thread."""
    handle_of(node)._front_ends.portal.post(function)
