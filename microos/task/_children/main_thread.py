"""Runs a child's tasks in its main thread, the only one that signals can interrupt."""

import os
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any

import trio

from microos._base.process import forks
from microos._kernel.execution.portal.threads import run_in_thread
from microos.task._children.keeper import INTERRUPT_SIGNAL

_Outcome = tuple[Any, BaseException | None]


class MainThread:
    """Takes functions from the node's thread. Create it in the main thread."""

    def __init__(self, working_directory: str) -> None:
        self._working_directory = working_directory
        self._jobs: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._is_in_task = False
        self._is_interrupted = False
        signal.signal(INTERRUPT_SIGNAL, self._interrupt)

    def serve_during(self, run_node: Callable[[], None]) -> None:
        """Call `run_node` in another thread, and run tasks in this one until that has returned."""
        outcomes: SimpleQueue[_Outcome] = SimpleQueue()

        def run() -> None:
            outcomes.put(_capture(run_node))
            self._jobs.put(None)

        context = copy_context()
        threading.Thread(target=context.run, args=(run,), name="microos", daemon=True).start()
        while job := self._jobs.get():
            job()
            del job  # An idle child shouldn't hold on to the last task's arguments.
        _unwrap(*outcomes.get())

    async def call(self, function: Callable[[], Any]) -> Any:
        """Run a task's function in the main thread."""
        return await run_in_thread(partial(self._run_task, function), self._dispatch)

    async def _dispatch(self, function: Callable[[], Any]) -> Any:
        await trio.lowlevel.checkpoint_if_cancelled()
        event_loop = trio.lowlevel.current_trio_token()
        outcomes: list[_Outcome] = []
        has_ended = trio.Event()

        def job() -> None:
            outcomes.append(_capture(function))
            with suppress(trio.RunFinishedError):
                event_loop.run_sync_soon(has_ended.set)

        self._jobs.put(partial(copy_context().run, job))
        await has_ended.wait()
        return _unwrap(*outcomes.pop())

    def _run_task(self, function: Callable[[], Any]) -> Any:
        """Call a task's function. Exit if we return in a fork, or if an interrupt has ended it."""
        process = forks.process
        value, error = _capture(partial(self._call_interruptibly, function))
        if forks.process != process:  # The task has forked, and only its parent has a node.
            forks.exit_child(error)
        if self._is_interrupted and error is not None:
            # The task has cleaned up. The pool knows why it ended, so there is nothing to report.
            flush_output()
            os._exit(1)
        try:
            return _unwrap(value, error)
        finally:
            del error  # Its traceback leads back to this frame.

    def _call_interruptibly(self, function: Callable[[], Any]) -> Any:
        """Undo what earlier tasks did to the process, and let `_interrupt` raise in `function`."""
        signal.signal(INTERRUPT_SIGNAL, self._interrupt)  # An earlier task may have replaced it.
        with suppress(OSError):  # The directory may have been deleted.
            os.chdir(self._working_directory)
        try:
            self._is_in_task = True
            if self._is_interrupted:  # The signal arrived before the task did.
                self._interrupt()
            return function()
        finally:
            self._is_in_task = False
            signal.alarm(0)  # A forgotten alarm would hit the next task.

    def _interrupt(self, *_: object) -> None:
        self._is_interrupted = True
        if self._is_in_task:
            # Neither `except Exception` nor an event loop swallows this class.
            raise SystemExit("the task was cancelled, has timed out, or its worker is stopping")


def _capture(function: Callable[[], Any]) -> _Outcome:
    try:
        return function(), None
    except BaseException as error:
        return None, error


def _unwrap(value: Any, error: BaseException | None) -> Any:
    if error is None:
        return value
    try:
        raise error
    finally:
        del error  # Its traceback leads back to this frame.


def flush_output() -> None:
    """Write what has been printed, which a kill would lose and a fork would duplicate."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):
            stream.flush()
