"""Where a service's functions run: in the application's event loop, or in worker threads.

Threads: any. A runner never changes, and frameworks add their decorators before a node opens.
"""

from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from microos._kernel.execution.portal.proxy import Adapter
from microos.task._functions.context import TaskContext, in_task_context

Function = Callable[..., Awaitable[Any]]

handler_decorators: list[Callable[[Callable[..., Any]], Callable[..., Any]]] = []
"""Decorators that a framework applies to every handler, task and hook of this process's nodes.

Unlike middleware, they run in the function's own thread, where Django keeps its connections.
"""


def _exit_as_failure(error: BaseException) -> SystemExit:
    if isinstance(error, SystemExit):  # A handler must not terminate the process.
        return error
    try:
        raise error
    finally:
        del error  # Its traceback leads back to this frame.


class HandlerRunner(NamedTuple):
    """The context for running handlers in either the event loop or a worker thread."""

    adapter: Adapter
    node: Any
    """The object that `current_node()` returns inside the handlers, if it exists yet."""
    to_failure: Callable[[BaseException], Exception | SystemExit] = _exit_as_failure
    """Converts a handler's `BaseException` into the failure to report, or re-raises it."""
    find_task_context: Callable[[], TaskContext | None] | None = None
    """Set if this runs a `def` task."""

    @property
    def is_builtin(self) -> bool:
        """Whether this runs microos's own services, which have no `current_node()`."""
        return self.node is None and self.find_task_context is None

    def decorated(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Apply the `handler_decorators`, unless the function belongs to a built-in service."""
        if not self.is_builtin:
            for decorate in handler_decorators:
                function = decorate(function)
        if self.find_task_context is not None:
            function = in_task_context(function, self.find_task_context)
        return function
