"""Runs a node in a dedicated thread, for applications that don't use trio.

Threads: node only.
"""

import os
import random
import threading
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any

import trio

from microos._base.process.platform import MONOTONIC_CLOCK, missing_selector
from microos._base.timing.clock import next_second
from microos._kernel.execution.portal.activity import Activity
from microos._kernel.execution.portal.proxy import OnEntered, run_block
from microos.errors import SettingsError

POLL_INTERVAL = 0.1
"""Seconds between checks of whether the main thread has exited, once it is about to."""

IDLE_INTERVAL = 4.0
"""Seconds between the other checks, for a node that opened too late to be told of the exit."""


def check_system() -> None:
    """Check that a node can run in this process. Threads: any.

    Raises:
        SettingsError: If a library such as gevent has monkey-patched away trio's I/O selector.
    """
    if selector := missing_selector():
        raise SettingsError(
            [
                f"microos requires {selector}, which was removed by gevent or eventlet "
                "monkey-patching; use threaded workers (gunicorn -k gthread) or an asyncio server"
            ]
        )


class UnfreezableClock(trio.abc.Clock):
    """Like trio's default clock, but it keeps running while an application's test freezes time.

    freezegun replaces `perf_counter` in every module and for every thread. With trio's own clock,
    none of the node's timers would fire, so the test would wait for the node forever.

    Threads: any.
    """

    def __init__(self) -> None:
        # As in trio, a random origin exposes code that compares the times of different nodes.
        self._origin = random.SystemRandom().uniform(10_000, 200_000)

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return self._origin + time.clock_gettime(MONOTONIC_CLOCK)

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return deadline - self.current_time()


class NodeThread:
    """A thread that runs its own trio event loop and keeps the node's context manager open.

    This is not a daemon thread, so when the application exits, the process keeps running until the
    node has shut down.
    """

    def __init__(
        self,
        manager: AbstractAsyncContextManager[Any],
        entered: OnEntered,
        done: Callable[[], None],
    ) -> None:
        self._manager = manager
        self._entered = entered
        self._done = done
        self._scope = trio.CancelScope()
        self._token: trio.lowlevel.TrioToken | None = None
        self._has_begun = threading.Event()
        self._error: BaseException | None = None
        # By default, it would be a daemon thread if the opener is one, as in granian's requests.
        self._thread = threading.Thread(target=self._run, name="microos", daemon=False)
        self._thread.start()

    def _run(self) -> None:
        try:
            trio.run(self._main, clock=UnfreezableClock())
        except BaseException as error:
            self._error = error
        finally:
            self._has_begun.set()
            self._done()

    async def _main(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self._has_begun.set()

        def enter(value: Any, end: Callable[[], None]) -> None:
            trio.lowlevel.spawn_system_task(_stop_with_main_thread, end)
            self._entered(value, end)

        with self._scope:
            await run_block(self._manager, enter, Activity())

    def cancel(self) -> None:
        """Cancel the node's context manager. Threads: application only."""
        self._has_begun.wait()
        if self._token is not None:
            with suppress(trio.RunFinishedError):  # The node's event loop has already exited.
                self._token.run_sync_soon(self._scope.cancel)

    def result(self) -> None:
        """Join the thread, and re-raise its exception if it failed. Threads: application only."""
        self._thread.join()
        if self._error is not None:
            raise self._error


async def _stop_with_main_thread(end: Callable[[], None]) -> None:
    """Shut down once the main thread has exited, even if the application left the node open."""
    exiting = trio.Event()
    _exit_events[exiting] = trio.lowlevel.current_trio_token()
    try:
        while threading.main_thread().is_alive():
            if exiting.is_set():
                await trio.sleep(POLL_INTERVAL)  # Other exit hooks may still be using the node.
            else:
                with trio.move_on_at(next_second(trio.current_time() + IDLE_INTERVAL)):
                    await exiting.wait()
    finally:
        _exit_events.pop(exiting, None)
    end()


def _announce_exit() -> None:
    """Threads: any."""
    for exiting, token in _exit_events.copy().items():
        with suppress(trio.RunFinishedError):
            token.run_sync_soon(exiting.set)


_exit_events: dict[trio.Event, trio.lowlevel.TrioToken] = {}
"""For each node's thread, an event to set when the interpreter begins to exit."""

os.register_at_fork(after_in_child=_exit_events.clear)
with suppress(RuntimeError):  # The interpreter is exiting already.
    # The hooks of `atexit` would only run after the node's thread has ended.
    threading._register_atexit(_announce_exit)  # type: ignore[attr-defined]
