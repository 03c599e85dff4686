"""Tracks the node that the running code belongs to.

    current_node()  1. the node whose handler or web request is running (a context variable)
                    2. the only open node in this process
                    3. the only `blocking.lazy` node, which is opened on demand
                    4. RuntimeError

A context variable isn't enough by itself, because ASGI servers run the lifespan handler and the
request handlers as sibling tasks, so a request may not see a value that the lifespan handler has
set (Kludex/uvicorn#1151). `nodes` therefore keeps a process-wide registry of open nodes, which only
`current_node` reads.

Threads: any.
"""

import os
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any
from weakref import WeakKeyDictionary

from microos._base.ordered_set import OrderedSet

hosting_node: ContextVar[Any] = ContextVar("current_node", default=None)
"""The node that is running the current handler, hook or web request, or None."""

nodes: OrderedSet[Any] = OrderedSet()
"""The open nodes, oldest first. Typed as `Any` because `Node` is defined in a higher layer."""

os.register_at_fork(after_in_child=nodes.clear)

lazy_nodes: WeakKeyDictionary[Any, Callable[[Any], Any]] = WeakKeyDictionary()
"""Maps each `blocking.lazy` node to the function that opens it."""

lazy_substitutes: dict[str, Callable[[], Any]] = {}
"""In a task's child process, returns the node that stands in for a lazy one, by service name.

Opening the application's own node there would turn the child into another worker.
"""

deferred_node: list[Callable[[], Any]] = []
"""In a task's child process that has started without its node, the function that opens it.

It returns the node if the caller belongs to a task, in place of `hosting_node`, and otherwise None.
"""

os.register_at_fork(after_in_child=deferred_node.clear)


def current_node() -> Any:
    """Return the node that is running the current handler, or else the process's only open node.

    If no node is open and exactly one was created with `blocking.lazy`, that node is opened.

    Raises:
        RuntimeError: If called outside a handler while no node, or more than one, is open.
    """
    node = hosting_node.get()
    if node is None and deferred_node:
        node = deferred_node[0]()
    if node is not None:
        return node
    if not nodes:
        lazy = list(lazy_nodes.items())
        if len(lazy) == 1:
            [(node, open_now)] = lazy
            return open_now(node)
        raise RuntimeError(
            "no node is open in this process; open one with microos.open, microos.aio.open or "
            "microos.blocking.open, or create exactly one with microos.blocking.lazy"
        )
    if len(nodes) > 1:
        raise RuntimeError("multiple nodes are open in this process; pass the node explicitly")
    return next(iter(nodes))


class using_node:
    """Makes `node` the current node inside a `with` block, unless it is None."""

    def __init__(self, node: Any) -> None:
        self._node = node

    def __enter__(self) -> None:
        self._previous = hosting_node.get()
        if self._node is not None:
            hosting_node.set(self._node)

    def __exit__(self, *_: object) -> None:
        # Test fixtures may end a lifespan in another context, where a token would be invalid.
        hosting_node.set(self._previous)


def register_node(node: Any) -> None:
    nodes.add(node)


def unregister_node(node: Any) -> None:
    """Remove `node` from the registry of open nodes, if present."""
    nodes.discard(node)
