"""The way from a `Node` to its kernel and its internal parts, for the layers above it.

The admin operations use this, and the command line imports those, so it must not import trio.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from microos._node.features import Features
    from microos._node.node import Node


def features_of(node: Node) -> Features:
    """Return what a node consists of. The parts belong to the node's thread."""
    return node._features


def record_exit(node: Node, error: BaseException | None) -> None:
    """Let the node tell the cluster which exception, if any, ended the `open` block."""
    node._features.kernel.members.health.record_exit(error)
