"""Finds out whether a web request has lost a lock, while its status can still be changed.

FastAPI leaves a dependency's `with` block only after it has sent the response. `LeaseLostError`
would then come too late, and the client would take an unprotected write for a success. So the
middleware collects the request's leases, and checks them before it starts a successful response.

A background job inherits the context of the view that starts it, but its locks protect only its own
work, and it learns of their loss by itself. So we go by who enters the block: one of the tasks that
run the request, or the thread in which FastAPI enters a `def` dependency.
"""

import asyncio
import sys
from contextlib import suppress
from types import FrameType
from typing import Any

import trio

from microos._kernel.execution.handle import Handle
from microos._kernel.execution.portal.front_ends import front_ends_of
from microos._kernel.execution.portal.proxy import handle_of
from microos._kernel.kernel import Kernel
from microos.errors import MicroosError
from microos.sync._lease import RequestLeases
from microos.sync._lock import RELEASE_TIMEOUT


class RequestLocks:
    """The locks that protect the work of the request that the current task is beginning."""

    __slots__ = ("_tasks", "leases")

    def __init__(self) -> None:
        self._tasks = [_current_task()]
        self.leases: RequestLeases = {}
        """Those that have yet to be confirmed."""

    def continue_in_current_task(self) -> None:
        """Follow the request into the task in which middleware runs the rest of the application."""
        self._tasks.append(_current_task())

    def leases_for_caller(self) -> RequestLeases | None:
        task = _current_task()
        is_own = _is_entering_dependency() if task is None else task in self._tasks
        return self.leases if is_own else None

    async def confirm(self, node: Any) -> None:
        """Raise `LeaseLostError` if leaving one of the locks' blocks would raise it."""
        check = _LeaseCheck(handle_of(node)._kernel, self.leases)
        await front_ends_of(node).application.wrap(check).run()


def _current_task() -> object:
    """Return the current asyncio or trio task, or None in a thread without an event loop."""
    try:
        return asyncio.current_task()
    except RuntimeError:
        return trio.lowlevel.current_task() if trio.lowlevel.in_trio_task() else None


def _is_entering_dependency() -> bool:
    """Return whether AnyIO has given this thread nothing to do but to enter a context manager.

    Any other job leaves its blocks before it returns, so a loss is raised in that job.
    """
    frame: FrameType = sys._getframe()
    while (caller := frame.f_back) is not None:
        if caller.f_globals.get("__name__", "").startswith("anyio."):
            return frame.f_code.co_name == "__enter__"
        frame = caller
    return False


class _LeaseCheck(Handle):
    """The part of the check that needs the node's thread."""

    def __init__(self, kernel: Kernel, leases: RequestLeases) -> None:
        self._kernel = kernel
        self._leases = leases

    async def run(self) -> None:
        # A forced release may have been committed without this node's having applied it yet. If
        # there is no quorum to ask, each lease's own deadline decides, as it does on exit.
        with suppress(MicroosError):
            await self._kernel.log.barrier(timeout=RELEASE_TIMEOUT)
        for lease, block in list(self._leases.items()):
            # Once the application has left the block, it has been told of the loss.
            if block is None or block.is_running:
                lease.check()
        self._leases.clear()  # The response passes through several layers, and one check is enough.
