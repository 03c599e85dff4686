"""The simulated front end of a process: how it runs event handlers and leader tasks.

| front end | behavior |
|---|---|
| trio | The code runs in the node's own tasks. |
| threads | The code runs in a separate task that ignores cancellation, like a thread. |
| asyncio | Likewise, but it can be cancelled. While its loop hangs, nothing starts or resumes. |

The node reaches it through the same `Adapter` interface as the real front ends.
"""

from collections.abc import Awaitable, Callable
from functools import cached_property
from typing import Any, Literal

import trio

from microos._base.timing.clock import Clock
from microos._kernel.execution.portal.activity import current_activity
from microos._kernel.execution.portal.portal import Portal
from microos._kernel.execution.portal.proxy import Adapter, SameLoopAdapter
from microos._kernel.execution.portal.threads import BlockingFrontEnd
from microos.testing._sim.process import SimulatedProcess

FrontEnd = Literal["trio", "threads", "asyncio"]


class SimulatedApplication(SameLoopAdapter):
    """Runs lease-holding code the way the given front end would."""

    def __init__(self, clock: Clock, front_end: FrontEnd = "trio") -> None:
        self._clock = clock
        self.front_end = front_end
        self.hung_since: float | None = None
        """When the event loop stopped running callbacks, by the process's clock."""
        self._callbacks: list[Callable[[], object]] = []
        self._portal: Portal

    def attach(self, portal: Portal, threads: BlockingFrontEnd) -> Adapter:
        """Become the adapter of a node. Pass this method to `open_in_runtime`."""
        self._portal = portal
        return self

    def hang(self) -> None:
        """Block the event loop until `resume` is called. Only asyncio has a separate loop."""
        if self.front_end == "asyncio" and self.hung_since is None:
            self.hung_since = self._clock.now()

    def resume(self) -> None:
        self.hung_since = None
        callbacks, self._callbacks = self._callbacks, []
        for callback in callbacks:
            callback()

    async def sleep(self, seconds: float) -> None:
        """Sleep in application code, which can't resume while its event loop hangs."""
        await self._clock.sleep_until(self._clock.now() + seconds)
        await self._wait_for_turn()

    async def _wait_for_turn(self) -> None:
        if self.hung_since is not None:
            resumed = trio.Event()
            self.ping(resumed.set)
            await resumed.wait()

    def ping(self, respond: Callable[[], None]) -> None:
        if self.hung_since is None:
            respond()
        else:
            self._callbacks.append(respond)

    def adapt(
        self, function: Callable[..., Any], *, is_handler: bool = True, has_streams: bool = False
    ) -> Callable[..., Awaitable[Any]]:
        if self.front_end == "trio":
            return super().adapt(function)

        async def run(*arguments: Any) -> Any:
            activity = current_activity.get()
            if activity is None:
                return await function(*arguments)
            scope, ended = trio.CancelScope(), trio.Event()
            value, error = None, None

            async def job() -> None:
                nonlocal value, error
                try:
                    with scope:
                        await self._wait_for_turn()
                        await trio.lowlevel.checkpoint_if_cancelled()
                        value = await function(*arguments)
                except Exception as raised:
                    error = raised
                activity.end(job)
                ended.set()

            activity.submit(job)
            self._portal.spawn(job)
            try:
                await ended.wait()
            except trio.Cancelled:
                if self.front_end == "asyncio":
                    self.ping(scope.cancel)
                raise
            if error is not None:
                raise error
            return value

        return run


class ApplicationProcess(SimulatedProcess):
    """A process whose application code runs in a simulated front end."""

    @cached_property
    def application(self) -> SimulatedApplication:
        return SimulatedApplication(self.clock)
