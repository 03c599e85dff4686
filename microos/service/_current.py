"""Tracks the call and the resources that belong to the running code.

Threads: any. Its state is in context variables.
"""

from collections.abc import Callable, Mapping
from math import inf
from typing import Any

import msgspec

from microos._base.security.actors import _acting, acting_as, end_acting
from microos._base.security.authentication import Identity
from microos._kernel.execution.current_node import hosting_node
from microos._kernel.execution.handle import HandlerDeadline, current_deadline
from microos._kernel.execution.portal.proxy import handle_of
from microos._kernel.execution.portal.threads import after_abandoned


class Call(msgspec.Struct, frozen=True):
    """The context of the incoming call that a handler is serving, as returned by `current_call`.

    Example:
        >>> orders = microos.Service("orders")
        >>> @orders.rpc
        ... async def describe() -> str:
        ...     call = microos.current_call()
        ...     return f"{call.endpoint}, attempt {call.attempt}"
        >>> await node.call(describe)
        'orders.describe, attempt 1'
    """

    caller: str
    """The name of the calling service, or an empty string if the caller isn't a service. The name
    is derived from the connection, so it can't be overridden through metadata. For another
    cluster, it is `peering NAME`, with the name of the export. No service has a space in its name.
    """

    deadline: float
    """The time at which the call times out, in seconds on this node's monotonic clock, or `inf`."""

    metadata: Mapping[str, str]
    """The metadata set by the caller's middleware. Its keys are case-insensitive."""

    attempt: int
    """The attempt number, which starts at 1 and increases with each retry or hedge."""

    endpoint: str
    """The endpoint name, as `service.function`."""

    reply_metadata: dict[str, str] = {}
    """Metadata to send back with the response, where the caller's middleware can read it."""

    identity: Identity | None = None
    """The account on whose behalf the call is made, or None if the call carries no valid token.

    A call from another cluster has none.
    """

    node: str = ""
    """The ID of the calling node, taken from the connection."""


class Resource[T]:
    """The value that a `Service.lifespan` hook yields, such as a connection pool.

    Don't instantiate this class; `Service.lifespan` returns it. Every node that hosts the service
    runs the hook itself, and so has a value of its own.

    Example:
        >>> stock = microos.Service("stock")
        >>> @stock.lifespan
        ... async def shelves():
        ...     yield {"book": 5}
        >>> async with microos.aio.open(stock) as node:
        ...     shelves.get(node)
        {'book': 5}
    """

    def __init__(self, service: str, function: Callable[[], Any]) -> None:
        self._service = service
        self._function = function
        self._name = f"{service}.{function.__name__}"
        self._values: dict[object, T] = {}
        """The yielded values, keyed by node."""

    def get(self, node: object = None) -> T:
        """Return the value that the hook yielded. This method is thread-safe and does no I/O.

        Args:
            node: The node whose value to return. Defaults to the node that is running the current
                handler or, outside a handler, to the only open node that hosts the service.

        Raises:
            RuntimeError: If the hook hasn't yielded yet or has finished, or if `node` is needed to
                choose between several nodes.
        """
        owner = handle_of(hosting_node.get() if node is None else node)
        values = self._values.copy()  # The nodes' threads add and remove values.
        if owner in values:
            return values[owner]
        if owner is None and len(values) == 1:
            (value,) = values.values()
            return value
        if owner is None and values:
            raise RuntimeError(
                f"several nodes in this process provide the resource {self._name}; call get() "
                "from a handler, or pass the node as in get(node)"
            )
        raise RuntimeError(
            f"the resource {self._name} is not available; it exists only while a node is open with "
            f"the service {self._service!r}, and a hook can only use the hooks declared before "
            "it; hooks also wait for the cluster's config, so outside a handler, call "
            "`node.wait_ready()` first"
        )

    def __repr__(self) -> str:
        return f"<Resource {self._name}>"


def current_call() -> Call:
    """Return the `Call` that the running handler is serving.

    Raises:
        RuntimeError: If called outside a handler, or from a task whose handler has returned.
    """
    context = current_deadline.get()
    call = context.call if isinstance(context, call_context) else None
    if call is None:
        raise RuntimeError(
            "there is no current call outside a handler; pass the required values as arguments "
            "instead"
        )
    return call


class call_context(HandlerDeadline):
    """Sets the current node and call, so that the call's deadline propagates to nested calls.

    The context variables are set on construction and restored when the block exits. Exiting also
    invalidates the call and its identity, so that neither can be used by background tasks that
    outlive the handler. This context manager wraps every handler invocation, so for speed it is
    implemented as a class rather than as a generator.
    """

    __slots__ = ("_acting", "_deadline_token", "_node_token", "_user_token", "call")

    def __init__(
        self,
        node: Any,
        call: Call,
        now: Callable[[], float],
        inherited_flags: int = 0,
        waits_until: float = -inf,
    ) -> None:
        self.call: Call | None = call
        self._node_token = hosting_node.set(node)
        self.deadline = call.deadline
        self.inherited_flags = inherited_flags
        self.waits_until = waits_until
        self.now = now
        self._deadline_token = current_deadline.set(self)
        self._acting = None if call.identity is None else acting_as(call.identity)
        self._user_token = _acting.set(self._acting)

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.deadline = inf
        self.waits_until = -inf
        if kind is None:
            self._end()
        else:
            after_abandoned(self._end)  # Synchronous handlers keep running after cancellation.
        _acting.reset(self._user_token)
        current_deadline.reset(self._deadline_token)
        hosting_node.reset(self._node_token)

    def is_running(self) -> bool:
        return self.call is not None

    def _end(self) -> None:
        self.call = None
        self.inherited_flags = 0
        if self._acting is not None:
            end_acting(self._acting)
