"""The way from a `Node` to its kernel and its internal parts, for the layers above it.

The admin operations use this, and the command line imports those, so it must not import trio.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from microos._node.features import Features
    from microos._node.node import Node


def features_of(node: Node) -> Features:
    """Return what a node consists of. The parts belong to the node's thread."""
    return node._features


def set_admin_state(node: Node, state: object) -> None:
    """Keep an object of the administration's, whose type this layer can't know, with a node."""
    node._admin_state = state


def admin_state_of(node: Node) -> object:
    return node._admin_state


def record_exit(node: Node, error: BaseException | None) -> None:
    """Let the node tell the cluster which exception, if any, ended the `open` block."""
    node._features.kernel.members.health.record_exit(error)


async def wait_running(node: Node) -> None:
    """Wait until a node is ready, and the cluster follows its schedules.

    `Node.wait_ready` can't wait for the latter, because during a rolling deployment, the previous
    version's schedules stay in force until that version has stopped.
    """
    from microos.task._schedules.ticker import wait_in_force  # It imports trio.

    await node.wait_ready()
    await wait_in_force(node._features.task_inspector, node._features.host.schedules())
