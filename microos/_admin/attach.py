"""Makes a node reachable for operators. Whoever opens the node has this called before it starts."""

from functools import partial

from microos._admin.console_logins import ConsoleLogins, NodeConsole
from microos._admin.control.connections import ControlConnections
from microos._node.internals import features_of, set_admin_state
from microos._node.node import Node


def attach_admin(node: Node) -> None:
    """Have a node serve control connections, and the console once its owner asks for it."""
    kernel = features_of(node).kernel
    control = ControlConnections(node, kernel.runtime.clock, kernel.access)
    kernel.transport.links.serve_control(control.serve)
    kernel.telemetry.add_queues(control.queues)
    logins = ConsoleLogins(kernel.runtime.clock.wall, kernel.runtime.entropy)
    set_admin_state(node, NodeConsole(logins, partial(_start_console_server, node)))


def _start_console_server(node: Node) -> str:
    from microos._admin.console.server import start_console_server  # Few nodes ever need it.

    return start_console_server(node)
