"""Threads that run functions which block.

    run ─▶ waiting ─▶ thread ─┬─▶ pipe ─▶ the first task that waits
              ▲               └─▶ trio ─▶ the other tasks
              └─ next function ┘

`trio.to_thread` takes longer than a read of SQLite. Here, a thread passes on the result and takes
the next function. The pipe saves a turn of the event loop, so a single request is faster.
"""

from __future__ import annotations

import os
import threading
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

import trio

from microos._base.callbacks import do_nothing
from microos._cluster.statistics import QueueStatistics
from microos.errors import OverloadedError

R = TypeVar("R")


class _DatabaseJob:
    """A function, and its result or its exception once it is done."""

    __slots__ = ("error", "function", "has_ended", "noticed", "result")

    def __init__(self, function: Callable[[], Any]) -> None:
        self.function = function
        self.has_ended = False
        self.noticed = trio.Event()
        """Set in the event loop after the end, unless the pipe reports it."""
        self.result: Any = None
        self.error: Exception | None = None


class DatabaseThreadPool:
    """Runs functions in a limited number of threads."""

    def __init__(self, threads: int) -> None:
        self._threads = threads
        self._running = 0
        """Number of threads."""
        self._waiting: deque[_DatabaseJob] = deque()
        self._abandoned = 0
        """Functions whose callers timed out or were cancelled before they started."""
        self._changing = threading.Lock()
        """Held to add a function, and to end a thread because there is none."""
        self._first: _DatabaseJob | None = None
        """The one whose end the pipe reports."""
        self._output, self._input = os.pipe()
        for end in (self._output, self._input):
            weakref.finalize(self, os.close, end)

    @property
    def waiting(self) -> int:
        """Number of functions that have not begun."""
        return len(self._waiting)

    def statistics(self, name: str) -> QueueStatistics:
        """Return the functions that run or wait, as a queue with this name."""
        size = self._running + self.waiting
        return QueueStatistics(name, size, self._threads, "wait", self._abandoned)

    async def run(self, function: Callable[[], R]) -> R:
        """Run a function in a thread; return its result.

        If the caller is cancelled, the function either does not begin, or runs to its end.
        """
        job = _DatabaseJob(function)
        if self._first is None:
            self._first = job
        with self._changing:
            self._waiting.append(job)
            needs_thread = self._running < self._threads
            self._running += needs_thread
        try:
            if needs_thread:
                self._start_thread()
            if self._first is job:
                await self._wait_first(job)
            else:
                await job.noticed.wait()
        finally:
            if self._first is job:
                self._first = None
            if not job.has_ended:
                with suppress(ValueError):  # It has begun.
                    self._waiting.remove(job)
                    self._abandoned += 1
        if job.error is not None:
            raise job.error
        result: R = job.result
        return result

    async def _wait_first(self, job: _DatabaseJob) -> None:
        while not job.has_ended:  # The pipe may report an earlier one that was cancelled.
            await trio.lowlevel.wait_readable(self._output)
            os.read(self._output, 100)

    def _start_thread(self) -> None:
        token = trio.lowlevel.current_trio_token()
        try:
            trio.lowlevel.start_thread_soon(lambda: self._run_waiting(token), do_nothing)
        except RuntimeError as error:
            with self._changing:
                self._running -= 1
            raise OverloadedError(
                "this process cannot start another thread for a database; raise its limit of "
                "threads, or try again later"
            ) from error

    def _run_waiting(self, token: trio.lowlevel.TrioToken) -> None:
        """Run functions until none is waiting. Called in a thread."""
        while True:
            with self._changing:
                if not self._waiting:
                    self._running -= 1
                    return
                job = self._waiting.popleft()
            try:
                job.result = job.function()
            except Exception as error:
                job.error = error
            job.has_ended = True
            if job is self._first:
                os.write(self._input, b"\0")
            else:
                with suppress(trio.RunFinishedError):
                    token.run_sync_soon(job.noticed.set)
