"""Coalesces a node's concurrent read-modify-write updates of a key into a few reads and writes.

    update ─▶ per-key queue ─▶ read ─▶ change, change, change, … ─▶ write ─▶ results

An update is a function that computes a key's new value from its current value. A queue reads the
value once, applies its functions in sequence, and stores the final result with a compare-and-set.
Its updates therefore never conflict with each other, and 200 concurrent updates cost a few writes
instead of thousands of retries.

A queue belongs to the event loop in which its updates run: the application's for an asyncio caller
on a data path, and otherwise the node's. The caller that creates the queue serves the first batch
itself, so an update that has no company needs no task, unless its function runs in another thread.
On a thread's data path, which only serves microos's own functions, an update never has company.

Another queue can still change the value between the read and the write. In that case the functions
are applied again after a backoff with full jitter, as in Brooker, "Exponential Backoff And Jitter"
(AWS, 2015).

Source: Hendler, Incze, Shavit, Tzafrir, "Flat Combining and the Synchronization-Parallelism
Tradeoff" (SPAA 2010).

Threads: one at a time, in the event loop or thread that makes the update.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterator
from contextlib import contextmanager
from contextvars import Context, copy_context
from functools import partial
from math import inf
from typing import NoReturn, Protocol, cast

import msgspec

from microos._base import limits
from microos._base.concurrency.callbacks import do_nothing
from microos._base.failures.exceptions import copy_error
from microos._base.timing.alarm import TimerAlarm
from microos._base.timing.backoff import Backoff
from microos._base.types import RandomSource
from microos._kernel.calls.capacity import WeightedSemaphore
from microos._kernel.execution.handle import current_front_end, run_inline
from microos._kernel.execution.scheduler import Cancellable, Scheduler, TaskScheduler, Waiter
from microos._kernel.observability.statistics import QueueStatistics
from microos.errors import (
    ConflictError,
    NoQuorumError,
    RejectedError,
    UnavailableError,
    UncertainError,
)

CONFLICT_BACKOFF = Backoff(0.002, 0.2)

APPLY_MAX = 0.01
"""The time budget in seconds for applying updates before writing the result and yielding."""

GRACE = 0.01
"""Seconds of grace after an update's deadline, so that a read or write can report its own error."""


class UpdateTarget[S](Protocol):
    """Reads and writes one key. The state must be immutable."""

    async def read(self, deadline: float) -> S:
        """Return the state, which may be stale if `write` and `confirm` detect that."""

    async def write(self, before: S, after: S, deadline: float) -> None:
        """Replace the state with `after`.

        Raises:
            ConflictError: If the state is no longer `before`.
        """

    async def confirm(self, before: S, deadline: float) -> None:
        """Verify the result of `read` when there is nothing to write, unless it is never stale.

        Raises:
            ConflictError: If the state is no longer `before`.
        """

    async def release(self) -> None:
        """Finish the update that `read` started, without writing anything."""


class _PendingUpdate[S](msgspec.Struct, eq=False):
    change: Callable[[S], S]
    run: Callable[[Callable[[], S]], Awaitable[S]]
    """The executor that runs `change` in the appropriate thread."""
    timeout: float
    deadline: float
    done: Waiter[None]
    context: Context = msgspec.field(default_factory=copy_context)
    """The caller's context variables, captured because `change` may run in a different task."""
    error: Exception | None = None
    is_alone: bool = False
    """Whether the update must be written in a batch of its own."""
    is_applied: bool = False
    """Whether the result may have been written."""
    is_abandoned: bool = False
    """Whether the caller has stopped waiting."""

    def finish(self, error: Exception | None) -> None:
        """Wake the caller, unless it already has an outcome."""
        if not self.done.is_settled:
            self.error = error
            self.done.settle(None)


class UpdateCombiner[S]:
    """Queues and batches one feature's updates in this process.

    Threads: any. Each event loop has queues of its own, so it needs no lock.

    Args:
        name: The queue's name in the node's statistics.
    """

    def __init__(self, name: str, random: RandomSource) -> None:
        self._name = name
        self._random = random
        self._queues: dict[tuple[Scheduler, Hashable], _UpdateQueue[S]] = {}
        """The busy queues, by event loop and key. Only its own loop uses a queue."""
        self._capacities: dict[Scheduler, WeightedSemaphore] = {}

    async def update(
        self,
        scheduler: Scheduler,
        key: Hashable,
        target: UpdateTarget[S],
        change: Callable[[S], S],
        timeout: float,
        *,
        run: Callable[[Callable[[], S]], Awaitable[S]] = run_inline,
    ) -> None:
        """Apply `change` to the state of a key, so that it takes effect exactly once.

        Args:
            scheduler: The running event loop, or a thread's data path. A thread can't give up while
                it runs `change`, so only use its path for a function that never blocks.
            key: Updates with equal keys share a queue.
            change: Computes the new state. It may be called several times, but only the last result
                is stored. If it raises, the exception propagates to the caller and the state is
                left unchanged.
            timeout: The overall timeout, in seconds.
            run: Runs `change` in the application's thread, if the update has left that thread
                (`handle.Executor`).

        Raises:
            OverloadedError: If the queue remained full until the deadline.
            UnavailableError: If the deadline expired before anything was written.
            UncertainError: If the write wasn't acknowledged in time. It may have taken effect.
        """
        front_end = current_front_end.get()
        if front_end is not None:
            # This is still the application's thread, so `change` needn't be sent back to it.
            run = run_inline

        deadline = scheduler.now() + timeout
        update = _PendingUpdate(change, run, timeout, deadline, scheduler.waiter())
        if front_end is not None and front_end.is_blocking:
            # A thread's data path runs one operation at a time, so there is nothing to queue.
            await _Batcher(scheduler, target, self._random, _reraise).serve_alone(update)
        else:
            # Only a thread's scheduler is unable to run tasks.
            await self._wait_in_queue(cast(TaskScheduler, scheduler), key, target, update)

        # The outcome is left in `update`. If there is none yet, the deadline has ended the wait.
        try:
            if not update.done.is_settled:
                raise _deadline_error(update)
            if update.error is not None:
                raise update.error
        finally:
            update.error = None  # Its traceback leads back to the update.

    async def _wait_in_queue(
        self,
        scheduler: TaskScheduler,
        key: Hashable,
        target: UpdateTarget[S],
        update: _PendingUpdate[S],
    ) -> None:
        """Return once the update is done, or its deadline has passed."""
        deadline = update.deadline
        capacity = self._capacity_of(scheduler)
        await capacity.acquire(deadline)

        queue_key = scheduler, key
        queue = self._queues.get(queue_key)
        if queue is None:
            on_idle = partial(self._queues.pop, queue_key)
            queue = _UpdateQueue(scheduler, target, self._random, on_idle)
            self._queues[queue_key] = queue
        try:
            # A read or write in progress also times out at `deadline`. Wait slightly longer, so
            # that the caller gets its error, which is more specific than a plain timeout.
            with _timeout_with_catch_up(scheduler, deadline + GRACE):
                await queue.submit(update)
        finally:
            capacity.release()
            queue.abandon(update)  # If the update is still queued, it must never be written.

    def _capacity_of(self, scheduler: Scheduler) -> WeightedSemaphore:
        capacity = self._capacities.get(scheduler)
        if capacity is None:
            capacity = WeightedSemaphore(
                self._name, scheduler, limits.UPDATES_MAX, scheduler.waiter
            )
            self._capacities[scheduler] = capacity
        return capacity

    def queues(self) -> tuple[QueueStatistics, ...]:
        loops = [capacity.statistics() for capacity in list(self._capacities.values())]
        size = sum(each.size for each in loops)
        drops = sum(each.drops for each in loops)
        return (QueueStatistics(self._name, size, limits.UPDATES_MAX, "wait", drops),)


class _Batcher[S]:
    """Applies and writes the unfinished updates of one key, a batch at a time.

    Args:
        handler_failure: Converts a `BaseException` from an update's function into the error for its
            caller, or re-raises it.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        target: UpdateTarget[S],
        random: RandomSource,
        handler_failure: Callable[[BaseException], Exception],
    ) -> None:
        self._scheduler = scheduler
        self._target = target
        self._random = random
        self._handler_failure = handler_failure
        self._waiting: deque[_PendingUpdate[S]] = deque()
        self._batch: list[_PendingUpdate[S]] = []
        """The updates of the current attempt."""

    async def serve_alone(self, update: _PendingUpdate[S]) -> None:
        """Attempt a thread's update until it is done, or its deadline has passed."""
        scheduler = self._scheduler
        self._waiting.append(update)
        conflicts = 0
        while self._take_batch():
            has_conflict = await self._attempt()
            if not has_conflict:
                return
            delay = CONFLICT_BACKOFF.jittered_delay(conflicts, self._random)
            if scheduler.now() + delay >= update.deadline:
                return
            await scheduler.sleep(delay)
            conflicts += 1

    def _take_batch(self) -> bool:
        """Move the next updates from the queue to the batch, and return whether there are any."""
        waiting = self._waiting
        batch = self._batch = []
        while waiting:
            if waiting[0].is_abandoned:
                waiting.popleft()
            elif batch and (batch[0].is_alone or waiting[0].is_alone):
                break
            else:
                batch.append(waiting.popleft())
        return bool(batch)

    async def _attempt(self) -> bool:
        """Finish or requeue the batch's updates, and return whether there was a conflict."""
        try:
            await self._commit()
        except ConflictError:
            self._requeue()
            return True
        except Exception as error:
            if isinstance(error, RejectedError) and len(self._batch) > 1:
                # Retry the updates individually, so that an error such as an oversized result only
                # affects the caller that caused it.
                self._requeue(alone=True)
                return False
            # Raising an exception changes its traceback, so the callers must not share one.
            for index, update in enumerate(self._batch):
                update.finish(copy_error(error) if index else error)
        return False

    async def _commit(self) -> None:
        """Apply the batch, write the result, and wake the callers."""
        target = self._target
        batch = self._batch
        deadline = max([update.deadline for update in batch])
        before = await target.read(deadline)
        after = await self._apply(before)
        is_changed = any(update.is_applied for update in batch)
        if is_changed:
            await target.write(before, after, deadline)
        else:
            await target.confirm(before, deadline)
        # Defer exceptions until now, because an exception may have been caused by a stale read, or
        # by earlier, uncommitted updates in the batch.
        for update in batch:
            update.finish(update.error)
        if not is_changed:
            await target.release()

    async def _apply(self, before: S) -> S:
        """Run the batch's functions in order, and return the resulting state.

        An update that fails keeps its error for later, and leaves the state as it was. Those that
        haven't run after `APPLY_MAX` seconds are requeued.
        """
        now = self._scheduler.now
        budget_ends = now() + APPLY_MAX
        after = before
        for index, update in enumerate(self._batch):
            # The first update always runs, to ensure progress.
            if index > 0 and now() > budget_ends:
                self._requeue(start=index)
                break
            if update.is_abandoned:
                continue
            try:
                # Call the function in its caller's context, and in the thread that it belongs to.
                compute = partial(update.context.run, update.change, after)
                changed = await update.run(compute)
            except Exception as error:
                update.error = error
            except BaseException as error:
                # A function's `CancelledError` or `SystemExit` must not end the others' updates.
                update.error = self._handler_failure(error)
            else:
                # The caller may have given up while its function ran, and has then been told that
                # nothing was written. There must be no `await` between this check and `is_applied`,
                # which makes a caller that gives up later raise `UncertainError` instead.
                if update.is_abandoned or now() >= update.deadline:
                    update.error = not_written_error(update.timeout)
                else:
                    after = changed
                    update.is_applied = True
        return after

    def _requeue(self, *, start: int = 0, alone: bool = False) -> None:
        """Return the batch's unwritten updates, from `start` on, to the head of the queue."""
        unwritten = self._batch[start:]
        del self._batch[start:]
        for update in unwritten:
            update.error = None
            update.is_applied = False
            update.is_alone = alone
        self._waiting.extendleft(reversed(unwritten))


class _UpdateQueue[S](_Batcher[S]):
    """A batcher that the callers in one event loop share, and that outlives any one of them.

    Args:
        on_idle: Called once the queue has become empty, after which it must not be used.
    """

    _scheduler: TaskScheduler

    def __init__(
        self,
        scheduler: TaskScheduler,
        target: UpdateTarget[S],
        random: RandomSource,
        on_idle: Callable[[], object],
    ) -> None:
        super().__init__(scheduler, target, random, scheduler.handler_failure)
        self._on_idle = on_idle
        self._attempt_scope: Cancellable | None = None
        """Cancels the current attempt, if the background task is making it."""
        self._is_started = False
        self._is_closed = False

    async def submit(self, update: _PendingUpdate[S]) -> None:
        """Add an update, and wait until it is done."""
        self._waiting.append(update)
        if not self._is_started:
            self._is_started = True
            # The first caller serves the first batch itself. Whatever happens to it, a task must
            # take over the updates that have been queued in the meantime.
            try:
                # A function in another thread can't be interrupted, so a caller that waited for it
                # here couldn't give up at its deadline.
                if update.run is run_inline:
                    self._take_batch()
                    await self._attempt()
            finally:
                self._continue_in_background()
        if not update.done.is_settled:
            await update.done.wait(do_nothing)

    def abandon(self, update: _PendingUpdate[S]) -> None:
        """Record that a caller has stopped waiting, and cancel a write that nobody waits for.

        The background task's reads are left to finish, because a cancelled read would keep the key
        reserved for a while, at the expense of the updates that are still queued.
        """
        update.is_abandoned = True
        scope = self._attempt_scope
        if scope is None or update.done.is_settled:
            return
        batch = self._batch
        is_writing = bool(batch) and batch[-1].is_applied
        if is_writing and all(each.is_abandoned for each in batch):
            scope.cancel()

    def _continue_in_background(self) -> None:
        self._batch = []
        if self._waiting:
            self._scheduler.spawn(self._serve, self._close)
        else:
            self._close()

    async def _serve(self) -> None:
        """Process batches until the queue is empty."""
        scheduler = self._scheduler
        conflicts = 0
        while self._take_batch():
            has_conflict = False  # It stays false if `abandon` cancels the attempt.
            # The scope has no deadline. It only exists for `abandon` to cancel.
            with scheduler.timeout_at(inf) as scope:
                self._attempt_scope = scope
                has_conflict = await self._attempt()
            self._attempt_scope = None

            if has_conflict:
                # Another queue has changed the key, and `_attempt` has requeued the batch.
                delay = CONFLICT_BACKOFF.jittered_delay(conflicts, self._random)
                await scheduler.sleep(delay)
                conflicts += 1
            else:
                conflicts = 0
                has_company = bool(self._waiting) or len(self._batch) > 1
                if has_company:
                    # Yield, so that the callers' follow-up updates can join the next batch. Once
                    # isn't enough, because this task may run before the callers that it woke.
                    await scheduler.checkpoint()
                    await scheduler.checkpoint()

        # Close now rather than when the task has exited, or an update that joined in between would
        # be left behind.
        self._close()

    def _close(self) -> None:
        """Give up the queue. It only has updates left if its task was cancelled."""
        if self._is_closed:
            return
        self._is_closed = True
        self._attempt_scope = None
        self._on_idle()
        for update in (*self._batch, *self._waiting):
            update.finish(_stopped_error(update))


def _reraise(error: BaseException) -> NoReturn:
    """Let Ctrl-C and the like propagate in a thread, where no other update is at stake."""
    try:
        raise error
    finally:
        del error  # Its traceback leads back to this frame.


@contextmanager
def _timeout_with_catch_up(scheduler: Scheduler, at: float) -> Iterator[None]:
    """Cancel a block at `at`, but let a loop that was blocked until then read its sockets first."""
    if not scheduler.catch_up_max:
        with scheduler.timeout_at(at):
            yield
        return
    with scheduler.timeout_at(inf) as scope:
        alarm = TimerAlarm(scheduler, lambda: at, scope.cancel, scheduler.catch_up_max)
        alarm.check_by(at)
        try:
            yield
        finally:
            alarm.stop()


def _deadline_error[S](update: _PendingUpdate[S]) -> Exception:
    if update.is_applied:
        return UncertainError(
            f"the update was sent but not acknowledged within {update.timeout:g} s; read the value "
            "to check whether the update was applied"
        )
    return not_written_error(update.timeout)


def not_written_error(timeout: float) -> UnavailableError:
    return UnavailableError(
        f"the update timed out after {timeout:g} s waiting for earlier updates, the replicas or "
        "its own function; nothing was written, so it is safe to retry"
    )


def _stopped_error[S](update: _PendingUpdate[S]) -> Exception:
    if update.is_applied:
        return UncertainError(
            "the node stopped before the update was acknowledged; it may have taken effect",
            reason="connection_lost",
        )
    return NoQuorumError(
        "the update was not sent: the node has stopped; open a new node", reason="stopped"
    )
