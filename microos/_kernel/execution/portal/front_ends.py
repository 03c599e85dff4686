"""The ways in which one node and its application reach each other.

Threads: any.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from microos._kernel.execution.handle import Handle
from microos._kernel.execution.portal.portal import Portal
from microos._kernel.execution.portal.proxy import Adapter, SameLoopAdapter, handle_of
from microos._kernel.execution.portal.threads import BlockingFrontEnd

AdapterFactory = Callable[[Portal, BlockingFrontEnd], Adapter]
"""Creates the adapter that runs the application's callbacks."""


def same_loop_adapter(portal: Portal, threads: BlockingFrontEnd) -> Adapter:
    """The `AdapterFactory` of a trio application."""
    return SameLoopAdapter()


@dataclass(frozen=True)
class FrontEnds:
    """A node's front ends, and the node as each of them presents it."""

    portal: Portal
    application: Adapter
    """The front end with which the node was opened. It runs `async def` functions."""
    threads: BlockingFrontEnd
    """The blocking front end, which runs `def` functions however the node was opened."""
    node_for_application: Any
    node_for_threads: Any
    follows_caller: bool
    """Whether `current_node()` chooses between those two by the calling thread."""


class NodeHandle(Handle):
    """The base class of `Node`, through which lower layers find a node's front ends."""

    def __init__(self, portal: Portal, application: Adapter, threads: BlockingFrontEnd) -> None:
        self._front_ends = FrontEnds(
            portal,
            application,
            threads,
            node_for_application=application.wrap(self),
            node_for_threads=threads.wrap(self),
            follows_caller=getattr(application, "follows_caller", False),
        )


def front_ends_of(node: Any) -> FrontEnds:
    """Return the front ends of a node, or of the node behind a proxy."""
    handle: NodeHandle = handle_of(node)
    return handle._front_ends
