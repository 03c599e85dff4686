"""Lifespan hooks, which set up a service's resources before it is announced and release them last.

    node joins ─▶ hooks start ─▶ services are announced … drain ─▶ hooks finish ─▶ node leaves
                  in order                                         in reverse order

A hook runs from start to finish in one task or thread, so it can keep a task group or a
thread-bound connection open across its `yield`. `_node/lifespans.py` drives the hooks.
"""

from collections.abc import Callable
from typing import Any, Generic, TypeVar

from microos._portal.proxy import handle_of
from microos.service._current import hosting_node

T_co = TypeVar("T_co", covariant=True)


class Resource(Generic[T_co]):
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
        self._values: dict[object, T_co] = {}
        """The yielded values, keyed by node."""

    def get(self, node: object = None) -> T_co:
        """Return the value that the hook yielded. This method is thread-safe and does no I/O.

        Args:
            node: The node whose value to return. Defaults to the node that is running the current
                handler or, outside a handler, to the only open node that hosts the service.

        Raises:
            RuntimeError: If the hook hasn't yielded yet or has finished, or if `node` is needed to
                choose between several nodes.
        """
        owner = handle_of(hosting_node() if node is None else node)
        values = self._values.copy()  # The nodes' threads add and remove values.
        if owner in values:
            return values[owner]
        if owner is None and len(values) == 1:
            return values.popitem()[1]
        if owner is None and values:
            raise RuntimeError(
                f"several nodes in this process provide the resource {self._name}; call get() "
                "from a handler, or pass the node as in get(node)"
            )
        raise RuntimeError(
            f"the resource {self._name} is not available; it exists only while a node is open with "
            f"the service {self._service!r}, and a hook can only use the hooks declared before it"
        )

    def __repr__(self) -> str:
        return f"<Resource {self._name}>"
