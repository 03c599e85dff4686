"""Data paths for threads, which run an operation by polling the path's sockets until it is done.

    thread ─ borrow ─▶ run, poll … poll ─ return ─▶ pool ◀─ finishes what is left ─ node's thread

An operation can return while some of its work remains, such as the third replica's acknowledgment
or a read repair. The path's next borrower finishes that work, or else the node's thread does.

A signal handler can raise an exception at any point in the main thread. A path that was interrupted
in this way is discarded, so that no other operation depends on its state.

Threads: any. A path is only run by the thread that has claimed it, which takes one atomic step. The
pool is replaced under `shared_state.lock`, and read without it.
"""

from collections.abc import Callable, Coroutine
from typing import Any, Protocol
from weakref import ref

from trio.lowlevel import in_trio_run

from microos._base import limits
from microos._base.concurrency import shared_state
from microos._base.concurrency.callbacks import do_nothing
from microos._base.ordered_set import OrderedSet
from microos._base.timing.clock import Clock
from microos._kernel.execution.blocking_scheduler import BlockingScheduler
from microos._kernel.execution.handle import in_node
from microos._kernel.execution.portal.portal import CANCELLED, Portal, interruption_error
from microos._kernel.execution.portal.threads import current_job
from microos._kernel.execution.scheduler import Scheduler
from microos.errors import MicroosError

UPKEEP_INTERVAL = 0.05
"""Seconds between the node's visits to paths that have work left."""


class _AbandonedError(BaseException):
    """Unwinds an operation whose handler has been cancelled, bypassing all retries."""


class ScheduledPath(Protocol):
    """What this package needs to know about a data path."""

    scheduler: Scheduler

    @property
    def has_outgoing_calls(self) -> bool: ...

    def close_sockets(self) -> None: ...

    def close(self) -> None: ...


class PathRegistry(Protocol):
    """The part of `DataPaths` that the pool uses."""

    open: OrderedSet[Any]
    on_error: Callable[..., None]

    def can_grow(self) -> bool: ...

    def open_path(
        self, scheduler: Scheduler, on_error: Callable[[str, Exception], None]
    ) -> ScheduledPath: ...


class PooledPath:
    """A data path that belongs to one holder at a time."""

    def __init__(self, paths: PathRegistry, scheduler: BlockingScheduler) -> None:
        self.scheduler = scheduler
        # The error may come from a signal handler, so it must reach the application.
        self.path = paths.open_path(scheduler, _reraise)
        self.loans = 0
        """How many times the path has been taken from the pool."""
        self.loans_at_last_upkeep = 0
        """The value of `loans` when `ThreadPaths._upkeep` last looked at the path."""
        self.lent_at = scheduler.now()
        """When the latest operation on the path started."""
        self._claims: dict[None, ref[object]] = {}
        """The holder. Unlike a lock, this reveals a holder that vanished without releasing it."""

    def claim(self, holder: object) -> bool:
        """Atomically make `holder` the holder, unless there is one."""
        claim = ref(holder, do_nothing)  # With a callback, each reference is a new object.
        return self._claims.setdefault(None, claim) is claim

    def release(self) -> None:
        self._claims.clear()

    @property
    def has_work(self) -> bool:
        """Whether someone still has to run the path."""
        return self.scheduler.has_work or self.path.has_outgoing_calls

    @property
    def is_orphaned(self) -> bool:
        """Whether an exception from a signal handler prevented the path's return."""
        claim = self._claims.get(None)
        return claim is not None and claim() is None


class PathLoan:
    """One operation's use of a path, which the node's thread can cancel."""

    scheduler: BlockingScheduler | None = None
    """The scheduler that `cancel` interrupts. It is only set while a handler's operation runs."""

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

    async def run[T](
        self, operation: Callable[..., Coroutine[Any, Any, T]], arguments: tuple[Any, ...]
    ) -> T:
        """Run `operation(path, *arguments)` to completion in the calling thread.

        If no path can be borrowed, it runs in the node's thread instead, with None as its `path`.
        """
        job = current_job.get()
        loan = PathLoan()
        if in_trio_run() or (job is not None and job.is_abandoned):
            # A trio task must not block, and a cancelled handler must not start an operation.
            # `in_node` raises the right error for both.
            pooled = None
        elif shared_state.is_held():
            # We are a signal handler that has interrupted the holder of the shared lock. `in_node`
            # releases that lock while it waits.
            pooled = None
        else:
            pooled = self._borrow(loan)
        if pooled is None:
            return await in_node(operation(None, *arguments))

        # Only the outcomes that we expect leave the path intact. Any other exception may come from
        # a signal handler, which can strike in the middle of a change to the path's state.
        is_intact = False
        try:
            now = pooled.scheduler.now()
            if now >= pooled.lent_at + UPKEEP_INTERVAL:
                # The path may have been idle for long, so notice any connections that have closed.
                pooled.scheduler.run_once(0.0)
            pooled.lent_at = now
            if job is not None:  # Cancelling the handler must interrupt its operation.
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
                loan.scheduler = None  # A late cancellation must not hit the next borrower.
                job.requests.discard(loan)
            self._give_back(pooled, is_intact)
        return result

    def _borrow(self, loan: PathLoan) -> PooledPath | None:
        """Claim an idle path or a new one, or return None if the pool can't grow."""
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
            # Other threads iterate over the pool without the lock, so we replace the list.
            self._pool = [*self._pool, pooled]
        return pooled

    def _give_back(self, pooled: PooledPath, is_intact: bool) -> None:
        if not is_intact or self._is_closed:
            self._discard(pooled)
            return
        pooled.release()
        if self._is_closed:
            self.close()  # The node stopped just before the path was released.
        elif not self._is_upkeep_scheduled and pooled.has_work:
            # Waking the node's thread costs more than an operation, so it needs a reason.
            self._schedule_upkeep()

    def _discard(self, pooled: PooledPath) -> None:
        """Close a claimed path, without releasing it."""
        pooled.path.close()
        pooled.scheduler.close()
        self._paths.open.discard(pooled.path)
        with shared_state.lock:
            self._pool = [each for each in self._pool if each is not pooled]

    def _schedule_upkeep(self) -> None:
        if not self._is_upkeep_scheduled:
            try:
                self._is_upkeep_scheduled = True
                self._portal.post(self._start_upkeep_timer)
            except BaseException:  # Raised by a signal handler.
                self._is_upkeep_scheduled = False
                raise

    def _start_upkeep_timer(self) -> None:
        """Threads: node only."""
        if not self._is_closed:
            self._clock.call_at(self._clock.now() + UPKEEP_INTERVAL, self._upkeep)

    def _upkeep(self) -> None:
        """Run the idle paths in the node's thread, and come back while any has work left.

        Threads: node only.
        """
        self._is_upkeep_scheduled = False
        has_work = False
        for pooled in self._pool:
            if pooled.is_orphaned:
                self._discard(pooled)
            elif pooled.loans != pooled.loans_at_last_upkeep:
                # The path is in frequent use. Taking it now could make a thread open another one.
                pooled.loans_at_last_upkeep = pooled.loans
                has_work |= pooled.has_work
            elif pooled.claim(self):
                has_work |= self._visit(pooled)
        if has_work:
            self._schedule_upkeep()

    def _visit(self, pooled: PooledPath) -> bool:
        """Run a claimed path without blocking, give it up, and return whether work is left.

        Threads: node only.
        """
        try:
            pooled.scheduler.run_once(0.0)
        except Exception as error:
            self._paths.on_error("calls", error)
            self._discard(pooled)
            return False
        pooled.release()
        return pooled.has_work

    def close(self) -> None:
        """Close the idle paths. The others are closed when they are returned."""
        self._is_closed = True
        for pooled in self._pool:
            if pooled.is_orphaned or pooled.claim(self):
                self._discard(pooled)
            else:  # It may never be returned.
                pooled.path.close_sockets()


def _reraise(source: str, error: Exception) -> None:
    raise error
