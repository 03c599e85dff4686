"""Data paths for threads, which run an operation by polling the path's sockets until it is done.

    thread ─ borrow ─▶ run, poll … poll ─ return ─▶ pool ◀─ finishes what is left ─ node's thread

An operation can return while some of its work remains, such as the third replica's acknowledgment
or a read repair. The path's next borrower finishes that work, or else the node's thread does.

A signal handler can raise an exception at any point in the main thread. A path that was interrupted
in this way is discarded, so that no other operation depends on its state.
"""

from __future__ import annotations

import select
import socket
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from heapq import heappop, heappush
from itertools import count
from typing import Any, NoReturn, Protocol, TypeVar
from weakref import ref

import trio

from microos._base import limits, shared_state
from microos._base.callbacks import do_nothing
from microos._base.clock import Clock
from microos._base.forks import close_in_children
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
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()
        for end in (self._wakeup_reader, self._wakeup_writer):
            close_in_children(end, socket.socket.close)
        self._is_woken = False
        self.watch(self._wakeup_reader.fileno(), self._on_wakeup, None)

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
            with suppress(OSError):  # The scheduler has just been closed.
                self._wakeup_writer.send(b"\0")
        self._on_work()

    def close(self) -> None:
        """Call the scheduled functions now and in the future, because no thread will poll again."""
        self.is_closed = True
        self._wakeup_reader.close()
        self._wakeup_writer.close()
        with suppress(IndexError):
            while True:
                self._soon.popleft()()

    def _on_wakeup(self) -> None:
        self._wakeup_reader.recv(64)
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
        on_readable: Callable[[], object] | None,
        on_writable: Callable[[], None] | None,
    ) -> None:
        self._writers.pop(descriptor, None)
        if on_readable is None:
            if self._readers.pop(descriptor, None) is not None:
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
    can_grow: Callable[[], bool]

    def open_path(
        self, scheduler: Scheduler, on_error: Callable[[str, Exception], None]
    ) -> DataPath: ...


class PooledPath:
    """A data path that belongs to one holder at a time."""

    def __init__(self, paths: PathRegistry, scheduler: BlockingScheduler) -> None:
        self.scheduler = scheduler
        # The error may come from a signal handler, so it must reach the application.
        self.path = paths.open_path(scheduler, _reraise)
        self.loans = 0
        self.loans_at_last_visit = 0
        self._claims: dict[None, ref[object]] = {}
        """The holder. Unlike a lock, this reveals a holder that vanished without releasing it."""

    def claim(self, holder: object) -> bool:
        """Atomically make `holder` the holder, unless there is one."""
        claim = ref(holder, do_nothing)  # With a callback, each reference is a new object.
        return self._claims.setdefault(None, claim) is claim

    def release(self) -> None:
        self._claims.clear()

    @property
    def is_orphaned(self) -> bool:
        """Whether an exception from a signal handler prevented the path's return."""
        claim = self._claims.get(None)
        return claim is not None and claim() is None


class PathLoan:
    """One operation's use of a path, which the node's thread can cancel."""

    scheduler: BlockingScheduler | None = None

    def cancel(self) -> None:
        if (scheduler := self.scheduler) is not None:
            scheduler.call_threadsafe(self._interrupt)

    cancel_here = cancel

    def _interrupt(self) -> None:
        if self.scheduler is not None:
            raise _AbandonedError


class ThreadPaths:
    """A bounded pool of data paths. If all of them are in use, the node's thread takes over."""

    def __init__(self, paths: PathRegistry, portal: Portal, clock: Clock) -> None:
        self._paths = paths
        self._portal = portal
        self._clock = clock
        self._pool: list[PooledPath] = []
        self._is_upkeep_scheduled = False
        self._is_closed = False

    async def run(
        self, operation: Callable[..., Coroutine[Any, Any, T]], arguments: tuple[Any, ...]
    ) -> T:
        """Run `operation(path, *arguments)` to completion in the calling thread."""
        job, loan = current_job.get(), PathLoan()
        # The portal knows how to handle these unusual callers.
        needs_portal = (
            trio.lowlevel.in_trio_run()
            or shared_state.is_held()
            or (job is not None and job.is_abandoned)
        )
        pooled = None if needs_portal else self._borrow(loan)
        if pooled is None:
            return await in_node(operation(None, *arguments))
        is_intact = False
        try:
            if pooled.loans == pooled.loans_at_last_visit + 1:
                pooled.scheduler.run_once(0.0)  # Notice connections that closed while it was idle.
            if job is not None:
                loan.scheduler = pooled.scheduler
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
            if job is not None:
                loan.scheduler = None
                job.requests.pop(loan, None)
            self._give_back(pooled, is_intact)
        return result

    def _borrow(self, loan: PathLoan) -> PooledPath | None:
        for pooled in self._pool:
            if pooled.claim(loan):
                pooled.loans += 1
                return pooled
        self._schedule_upkeep()  # Some of the paths may be orphaned.
        with shared_state.lock:
            if len(self._pool) >= limits.THREAD_PATHS_MAX or not self._paths.can_grow():
                return None
            scheduler = BlockingScheduler(self._portal, self._clock, self._schedule_upkeep)
            pooled = PooledPath(self._paths, scheduler)
            pooled.claim(loan)
            self._pool = [*self._pool, pooled]
        return pooled

    def _give_back(self, pooled: PooledPath, is_intact: bool) -> None:
        if not is_intact or self._is_closed:
            self._discard(pooled)
            return
        pooled.release()
        if self._is_closed:
            self.close()  # The node stopped just before the path was released.
        elif not self._is_upkeep_scheduled:
            self._schedule_upkeep()

    def _discard(self, pooled: PooledPath) -> None:
        """Close a claimed path, without releasing it."""
        pooled.path.close()
        pooled.scheduler.close()
        self._paths.open.pop(pooled.path, None)
        with shared_state.lock:
            self._pool = [each for each in self._pool if each is not pooled]

    def _schedule_upkeep(self) -> None:
        if not self._is_upkeep_scheduled:
            try:
                self._is_upkeep_scheduled = True
                self._portal.post(self._start_upkeep_timer)
            except BaseException:
                self._is_upkeep_scheduled = False
                raise

    def _start_upkeep_timer(self) -> None:
        if not self._is_closed:
            self._clock.call_at(self._clock.now() + UPKEEP_INTERVAL, self._upkeep)

    def _upkeep(self) -> None:
        """Run the idle paths in the node's thread, and come back while any has work left."""
        self._is_upkeep_scheduled = False
        has_work = False
        for pooled in self._pool:
            if pooled.loans != pooled.loans_at_last_visit:
                # The path is in frequent use. Taking it now could make a thread open another one.
                pooled.loans_at_last_visit, has_work = pooled.loans, True
            elif pooled.is_orphaned:
                self._discard(pooled)
            elif pooled.claim(self):
                try:
                    pooled.scheduler.run_once(0.0)
                except Exception as error:
                    self._paths.on_error("calls", error)
                    self._discard(pooled)
                    continue
                has_work |= pooled.scheduler.has_work or pooled.path.calls.has_outgoing_calls
                pooled.release()
        if has_work:
            self._schedule_upkeep()

    def close(self) -> None:
        """Close the idle paths. The others are closed when they are returned."""
        self._is_closed = True
        for pooled in self._pool:
            if pooled.is_orphaned or pooled.claim(self):
                self._discard(pooled)
            else:  # It may never be returned.
                pooled.path.calls.close_sockets()


def _reraise(source: str, error: Exception) -> None:
    raise error
