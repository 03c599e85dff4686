"""Lifespan hooks, which set up a service's resources before it is announced and release them last.

    node joins ─▶ hooks start ─▶ services are announced … drain ─▶ hooks finish ─▶ node leaves
                  in order                                         in reverse order

A hook runs from start to finish in one task or thread, so it can keep a task group or a
thread-bound connection open across its `yield`.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from inspect import isasyncgenfunction
from traceback import format_exception
from typing import Any

import trio

from microos._base import limits
from microos._base.failures.exceptions import unwrap_group
from microos._base.telemetry.log_record import log_event, safe_str
from microos._kernel.execution.current_node import hosting_node
from microos._kernel.execution.portal.proxy import handle_of
from microos._kernel.kernel import Kernel
from microos.service._current import Resource
from microos.service._handler_runner import HandlerRunner

SHUTDOWN_TIMEOUT_MIN = 5.0
"""Seconds that each hook gets to finish, even if the drain has used up the grace period."""


async def stop_after_failure(kernel: Kernel) -> None:
    """Stop an open node because of a failed hook, and finish the hooks that have started."""
    await kernel.shutdown.stop()
    # A web server would take this for an ordinary shutdown, and keep a worker that has no node.
    kernel.readiness.fail("a lifespan hook has raised an exception")


class Lifespans:
    """Starts a node's hooks, and finishes them once it has drained.

    Args:
        application: The runner for `async def` hooks.
        threads: The runner for `def` hooks.
    """

    def __init__(
        self,
        kernel: Kernel,
        resources: Sequence[Resource[Any]],
        application: HandlerRunner,
        threads: HandlerRunner,
    ) -> None:
        self._kernel = kernel
        self._hooks: list[_RunningHook] = []
        for resource in resources:
            runner = application if isasyncgenfunction(resource._function) else threads
            self._hooks.append(_RunningHook(kernel, resource, runner))
        self._started: list[_RunningHook] = []
        kernel.shutdown.on_drained(self._finish)

    async def start(self) -> None:
        """Run each hook up to its `yield`, or raise the exception of the first one that fails."""
        for hook in self._hooks:
            # The hook is listed first, so that `_finish` also cancels one that is still starting.
            self._started.append(hook)
            await hook.start()

    async def _finish(self, deadline: float) -> None:
        clock = self._kernel.runtime.clock
        for hook in self._started[::-1]:
            await hook.finish(max(deadline, clock.now() + SHUTDOWN_TIMEOUT_MIN))


class _RunningHook:
    """One hook on one node."""

    def __init__(self, kernel: Kernel, resource: Resource[Any], runner: HandlerRunner) -> None:
        self._kernel = kernel
        self._resource = resource
        self._node = runner.node
        self._scope = trio.CancelScope()
        self._settled = trio.Event()
        """Set once the hook has either yielded or ended."""
        self._resumed = trio.Event()
        """Set to let the hook continue after its `yield`."""
        self._ended = trio.Event()
        self._has_yielded = False
        self._error: Exception | None = None
        self._run = self._adapt(resource._function, runner)

    def _adapt(
        self, function: Callable[[], Any], runner: HandlerRunner
    ) -> Callable[[], Awaitable[None]]:
        """Return a function that runs the whole hook in one of the application's tasks or threads.

        At its `yield`, the hook calls back into the node's thread and waits there, in `_hold`.
        """
        hold = runner.adapter.callback(self._hold)

        async def run_async() -> None:
            async with asynccontextmanager(function)() as value:
                await hold(value)

        def run_sync() -> None:
            with contextmanager(function)() as value:
                hold(value)

        run = run_async if isasyncgenfunction(function) else run_sync
        run.__qualname__ = function.__qualname__  # For the adapter's error message.
        return runner.adapter.adapt(runner.decorated(run), is_handler=False)

    async def start(self) -> None:
        self._kernel.tasks.spawn(self._supervise)
        await self._settled.wait()
        if self._error is not None:
            raise self._error

    async def finish(self, deadline: float) -> None:
        """Resume the hook after its `yield`, or cancel it if it hasn't got that far."""
        self._resumed.set()
        if not self._has_yielded:
            self._scope.cancel()
        with self._kernel.runtime.clock.timeout_at(deadline):
            await self._ended.wait()
        if not self._ended.is_set():
            self._scope.cancel()
            self._report("it did not finish in time; increase shutdown.grace_period", "")

    async def _hold(self, value: object) -> None:
        self._resource._values[handle_of(self._node)] = value
        self._has_yielded = True
        self._settled.set()
        await self._resumed.wait()

    async def _supervise(self) -> None:
        """Run the hook to its end, and stop the node if it fails while its resource is in use."""
        hosting_node.set(self._node)
        try:
            with self._scope:
                await self._run()
        except Exception as error:
            self._error = error
            with suppress(AttributeError):  # The exception may be a frozen dataclass.
                error.add_note(f"in the lifespan hook {self._resource._name}")
        finally:
            # However the hook has ended, its resource is gone, and neither `start` nor `finish` may
            # keep waiting for it.
            self._resource._values.pop(handle_of(self._node), None)
            self._settled.set()
            self._ended.set()

        # An error from before the `yield` is raised by `start`, which is still waiting.
        if self._error is not None and self._has_yielded:
            await self._fail_after_yield(self._error)

    async def _fail_after_yield(self, error: Exception) -> None:
        """Log the hook's error. Unless the node is stopping anyway, stop it and raise the error."""
        cause = unwrap_group(error)
        self._report(
            f"{type(cause).__name__}: {safe_str(cause)}"[: limits.HANDLER_ERROR_LENGTH],
            "".join(format_exception(error))[-limits.TRACEBACK_LENGTH :],
        )
        if not self._kernel.shutdown.leases.stopping.is_reached:
            # A background task of the hook has crashed, and the handlers have lost their resource.
            await stop_after_failure(self._kernel)
            raise error

    def _report(self, reason: str, traceback: str) -> None:
        log_event(
            self._kernel.runtime.observe,
            "error",
            "service.lifespan_failed",
            hook=self._resource._name,
            reason=reason,
            traceback=traceback,
        )
