"""The node and the call that the running code belongs to.

    current_node()  1. the node whose handler runs here (a context variable)
                    2. the only open node of this process
                    3. the only node of `blocking.lazy`, which opens now
                    4. RuntimeError

A context variable alone is not enough: ASGI servers run lifespan and requests as
sibling tasks, so a request may not see a value that lifespan has set
(Kludex/uvicorn#1151). Therefore `nodes` lists the open nodes of this process. Only
`current_node` reads it.
"""

import os
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from math import inf
from typing import Any
from weakref import WeakKeyDictionary

import msgspec

from microos._portal.threads import after_abandoned
from microos._security.access import Identity, _acting, acting_as
from microos.router._call import HandlerDeadline, current_deadline

nodes: dict[Any, None] = {}
"""The open nodes, oldest first. `Any`, because `Node` is defined in a higher layer."""

os.register_at_fork(after_in_child=nodes.clear)

lazy_nodes: WeakKeyDictionary[Any, Callable[[Any], Any]] = WeakKeyDictionary()
"""The nodes of `blocking.lazy`, each with the function that opens it."""


class Call(msgspec.Struct, frozen=True):
    """The incoming call that a handler answers."""

    caller: str
    """The calling service, known from the link and never taken from metadata. Empty if the calling
    program has no service."""

    deadline: float
    """When the caller stops waiting, on this node's clock [s]; `inf` if never."""

    metadata: Mapping[str, str]
    """Set by the caller's middleware. Keys compare without case."""

    attempt: int
    """Which attempt of the logical call this is, from 1."""

    endpoint: str
    """`service.function`."""

    reply_metadata: dict[str, str] = {}
    """Sent with the answer, for the caller's middleware. Handlers may fill it."""

    identity: Identity | None = None
    """The account for which the call is made, from its token; None without a valid one."""

    node: str = ""
    """Id of the calling node, known from the link."""


_call: ContextVar["call_context | None"] = ContextVar("current_call", default=None)
_node: ContextVar[Any] = ContextVar("current_node", default=None)


def current_call() -> Call:
    """Return the call that the running handler answers.

    Raises:
        RuntimeError: No handler runs here, or the handler that started this task has returned.
    """
    context = _call.get()
    call = None if context is None else context.call
    if call is None:
        raise RuntimeError(
            "no handler is running here, so there is no current call; "
            "pass what you need of the call as an argument"
        )
    return call


def current_node() -> Any:
    """Return the node whose handler runs here, else the only open node of this process.

    If none is open, this opens the node of `blocking.lazy`, provided that there is exactly one.

    Raises:
        RuntimeError: No handler runs here, and no node or several nodes are open.
    """
    node = _node.get()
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
        raise RuntimeError("several nodes are open in this process; pass the node as an argument")
    return next(iter(nodes))


def register_node(node: Any) -> None:
    """Register `node` as open."""
    nodes[node] = None


def unregister_node(node: Any) -> None:
    """Remove `node` from the open nodes. Harmless if it is not registered."""
    nodes.pop(node, None)


class call_context(HandlerDeadline):
    """Make `node` and `call` the current ones; the call's deadline then limits nested calls.

    They become current when the object is made, and the end of the block restores the previous
    ones. It also ends the call and its identity for tasks that the handler has left running. A
    class is cheaper than a generator here, and every handler runs inside one.
    """

    __slots__ = ("_acting", "_call_token", "_deadline_token", "_node_token", "_user_token", "call")

    def __init__(self, node: Any, call: Call) -> None:
        self.call: Call | None = call
        self._node_token = _node.set(node)
        self._call_token = _call.set(self)
        super().__init__(call.deadline)
        self._deadline_token = current_deadline.set(self)
        self._acting = None if call.identity is None else acting_as(call.identity)
        self._user_token = _acting.set(self._acting)

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.deadline = inf
        if kind is None:
            self._end()
        else:
            after_abandoned(self._end)  # A cancelled `def` handler runs on in its thread.
        _acting.reset(self._user_token)
        current_deadline.reset(self._deadline_token)
        _call.reset(self._call_token)
        _node.reset(self._node_token)

    def _end(self) -> None:
        self.call = None
        if self._acting is not None:
            self._acting._end()
