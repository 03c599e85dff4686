"""Data paths for threads, which run an operation by polling the path's sockets until it is done.

    thread ─ borrow ─▶ run, poll … poll ─ return ─▶ pool ◀─ finishes what is left ─ node's thread

An operation can return while some of its work remains, such as the third replica's acknowledgment
or a read repair. The path's next borrower finishes that work, or else the node's thread does.

A signal handler can raise an exception at any point in the main thread. A path that was interrupted
in this way is discarded, so that no other operation depends on its state.
"""

from __future__ import annotations

import os
import select
import threading
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from heapq import heappop, heappush
from itertools import count
from typing import Any, NoReturn, Protocol, TypeVar
from weakref import finalize

import trio

from microos._base import limits
from microos._base.clock import Clock
from microos._base.handle import in_node
from microos._base.scheduler import Scheduler, Waiter
from microos._cluster.data_path.calls import DataPath
from microos._cluster.data_path.foreign import ForeignScheduler
from microos._portal.portal import CANCELLED, Portal, interruption_error
from microos._portal.threads import current_job
from microos.errors import MicroosError

T = TypeVar("T")

UPKEEP_INTERVAL = 0.05
"""Seconds between the node's visits to paths that have work left."""

POLL_MAX = 60.0
"""The longest wait in `poll`, in seconds. Distant deadlines would overflow its argument."""


class BlockingWaiter(Waiter[T]):
    """A `Waiter` that runs its scheduler until it is settled, so its coroutine never suspends."""

    def __init__(self, scheduler: BlockingScheduler) -> None:
        self._scheduler = scheduler

    async def wait(self, cancel: Callable[[], object]) -> T:
        try:
            while not self.is_settled:
                self._scheduler.run_once(POLL_MAX)
        except BaseException:
            cancel()
            raise
        if isinstance(self.result, MicroosError):
            raise self.result
        return self.result


class BlockingScheduler(ForeignScheduler):
    """A `Scheduler` and `Selector` that only runs while a thread calls `run_once`.

    Args:
        on_work: Called whenever the node's thread schedules a function.
    """

    is_closed = False

    def __init__(self, portal: Portal, clock: Clock, on_work: Callable[[], None]) -> None:
        super().__init__(portal, clock)
        self._on_work = on_work
        self.waiter = partial(BlockingWaiter, self)
        self._soon: deque[Callable[[], object]] = deque()
        self.call_soon = self._soon.append
        self._timers: list[list[Any]] = []
        """A heap of [time, sequence number, function]. A cancelled timer's function is None."""
        self._sequence = count()
        # Unlike epoll, `poll` has no kernel object that a forked child would share.
        self._poll = select.poll()
        self._readers: dict[int, Callable[[], object]] = {}
        self._writers: dict[int, Callable[[], object]] = {}
        reader, self._wakeup = os.pipe()
        finalize(self, os.close, reader)
        finalize(self, os.close, self._wakeup)
        self._is_woken = False
        self.watch(reader, partial(self._on_wakeup, reader), None)

    @property
    def has_work(self) -> bool:
        """Whether there are functions to call or bytes to write."""
        return bool(self._soon or self._writers)

    def call_threadsafe(self, function: Callable[[], object]) -> None:
        self._soon.append(function)
        if self.is_closed:
            self.close()
            return
        if not self._is_woken:
            self._is_woken = True
            os.write(self._wakeup, b"\0")
        self._on_work()

    def close(self) -> None:
        """Call the scheduled functions now and in the future, because no thread will poll again."""
        self.is_closed = True
        with suppress(IndexError):
            while True:
                self._soon.popleft()()

    def _on_wakeup(self, reader: int) -> None:
        os.read(reader, 64)
        self._is_woken = False

    def call_at(self, at: float, fn: Callable[[], None]) -> Callable[[], None]:
        timer = [at, next(self._sequence), fn]
        heappush(self._timers, timer)
        return partial(timer.__setitem__, 2, None)

    def timeout_at(self, at: float) -> NoReturn:
        raise AssertionError("operations with timeouts must pass needs_loop=True")

    def watch(
        self,
        descriptor: int,
        on_readable: Callable[[], None] | None,
        on_writable: Callable[[], None] | None,
    ) -> None:
        self._writers.pop(descriptor, None)
        if on_readable is None:
            del self._readers[descriptor]
            self._poll.unregister(descriptor)
            return
        self._readers[descriptor] = on_readable
        if on_writable is not None:
            self._writers[descriptor] = on_writable
        self._poll.register(descriptor, select.POLLIN | (select.POLLOUT if on_writable else 0))

    def run_once(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for an event, and run the callbacks that are due."""
        timers, soon = self._timers, self._soon
        if soon:
            timeout = 0.0
        elif timers:
            timeout = max(0.0, min(timeout, timers[0][0] - self.now()))
        for descriptor, events in self._poll.poll(timeout * 1000.0):
            if events & select.POLLOUT and descriptor in self._writers:
                self._writers[descriptor]()
            if events != select.POLLOUT and descriptor in self._readers:
                self._readers[descriptor]()
        while soon:
            soon.popleft()()
        while timers and (timers[0][2] is None or timers[0][0] <= self.now()):
            if (function := heappop(timers)[2]) is not None:
                function()


class _AbandonedError(BaseException):
    """Unwinds an operation whose handler has been cancelled, bypassing all retries."""


class PathRegistry(Protocol):
    """The part of `DataPaths` that the pool uses."""

    open: dict[DataPath, None]
    on_error: Callable[..., None]

    def open_path(
        self, scheduler: Scheduler, on_error: Callable[[str, Exception], None]
    ) -> DataPath: ...


class PooledPath:
    """A data path that belongs to whichever thread holds its lock."""

    def __init__(self, paths: PathRegistry, scheduler: BlockingScheduler) -> None:
        self.scheduler = scheduler
        # The error may come from a signal handler, so it must reach the application.
        self.path = paths.open_path(scheduler, _reraise)
        self.lock = threading.Lock()
        self.loans = 0
        self.loans_at_last_visit = 0


class PathLoan:
    """Lets the node's thread cancel an operation that a handler's thread is running."""

    def __init__(self, pooled: PooledPath) -> None:
        self._scheduler = pooled.scheduler
        self.is_active = True

    def cancel(self) -> None:
        self._scheduler.call_threadsafe(self._interrupt)

    cancel_here = cancel

    def _interrupt(self) -> None:
        if self.is_active:
            raise _AbandonedError


class ThreadPaths:
    """A bounded pool of data paths. If all of them are in use, the node's thread takes over."""

    def __init__(self, paths: PathRegistry, portal: Portal, clock: Clock) -> None:
        self._paths = paths
        self._portal = portal
        self._clock = clock
        self._pool: list[PooledPath] = []
        self._is_growing = threading.Lock()
        self._is_upkeep_scheduled = False
        self._is_closed = False

    async def run(
        self, operation: Callable[..., Coroutine[Any, Any, T]], arguments: tuple[Any, ...]
    ) -> T:
        """Run `operation(path, *arguments)` to completion in the calling thread."""
        job = current_job.get()
        # The portal reports these two errors.
        is_usable = not (trio.lowlevel.in_trio_run() or (job is not None and job.is_abandoned))
        pooled = self._borrow() if is_usable else None
        if pooled is None:
            return await in_node(operation(None, *arguments))
        is_intact, loan = False, None
        try:
            if job is not None:
                loan = PathLoan(pooled)
                job.begin(loan)
            result = await operation(pooled.path, *arguments)
            is_intact = True
        except MicroosError:
            is_intact = True
            raise
        except _AbandonedError:
            is_intact = True
            raise interruption_error(CANCELLED) from None
        finally:
            if job is not None and loan is not None:
                loan.is_active = False
                job.requests.pop(loan, None)
            self._give_back(pooled, is_intact)
        return result

    def _borrow(self) -> PooledPath | None:
        for pooled in self._pool:
            if pooled.lock.acquire(False):
                pooled.loans += 1
                return pooled
        if len(self._pool) >= limits.THREAD_PATHS_MAX or not self._is_growing.acquire(False):
            return None
        try:
            scheduler = BlockingScheduler(self._portal, self._clock, self._schedule_upkeep)
            pooled = PooledPath(self._paths, scheduler)
            pooled.lock.acquire()
            self._pool.append(pooled)
        except OSError:
            return None  # The process has run out of file descriptors.
        finally:
            self._is_growing.release()
        return pooled

    def _give_back(self, pooled: PooledPath, is_intact: bool) -> None:
        if not is_intact or self._is_closed:
            self._discard(pooled)
            return
        pooled.lock.release()
        if self._is_closed:
            self.close()  # The node stopped just before the lock was released.
        elif not self._is_upkeep_scheduled:
            self._schedule_upkeep()

    def _discard(self, pooled: PooledPath) -> None:
        """Close a path whose lock is held, and never release that lock."""
        self._pool.remove(pooled)
        del self._paths.open[pooled.path]
        pooled.path.close()
        pooled.scheduler.close()

    def _schedule_upkeep(self) -> None:
        if not self._is_upkeep_scheduled:
            self._is_upkeep_scheduled = True
            self._portal.post(self._start_upkeep_timer)

    def _start_upkeep_timer(self) -> None:
        if not self._is_closed:
            self._clock.call_at(self._clock.now() + UPKEEP_INTERVAL, self._upkeep)

    def _upkeep(self) -> None:
        """Run the idle paths in the node's thread, and come back while any has work left."""
        self._is_upkeep_scheduled = False
        has_work = False
        for pooled in list(self._pool):
            if pooled.loans != pooled.loans_at_last_visit:
                # The path is in frequent use. Taking it now could make a thread open another one.
                pooled.loans_at_last_visit, has_work = pooled.loans, True
            elif pooled.lock.acquire(False):
                try:
                    pooled.scheduler.run_once(0.0)
                except Exception as error:
                    self._paths.on_error("calls", error)
                    self._discard(pooled)
                    continue
                has_work |= pooled.scheduler.has_work or pooled.path.calls.has_outgoing_calls
                pooled.lock.release()
        if has_work:
            self._is_upkeep_scheduled = True
            self._start_upkeep_timer()

    def close(self) -> None:
        """Close the idle paths. The others are closed when they are returned."""
        self._is_closed = True
        for pooled in list(self._pool):
            if pooled.lock.acquire(False):
                self._discard(pooled)
            else:  # An exception from a signal handler may have prevented the path's return.
                pooled.path.calls.close_sockets()


def _reraise(source: str, error: Exception) -> None:
    raise error
