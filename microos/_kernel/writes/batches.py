"""Commits a node's concurrent requests to a state machine as one command.

    submit ─▶ queue ─▶ the items of all waiting requests ─▶ one command ─▶ each request's result

Most of the overhead is incurred per log entry, so a batch costs little more than a single request.
Sharing a command must not change the outcome of a request, which leads to three rules:

- The items of one request stay together, in order, in the same command.
- If a command is rejected, its requests are retried one by one, so that only the culprit fails.
- A command has one session, so requests in different sessions never share it.

A request that has no company is committed by its caller. Those that arrive in the meantime queue up
behind it, and one task commits them, a batch at a time. The application's event loop has queues of
its own, so its requests never cross to the node's thread. Concurrent threads share the node's,
because a log entry for each of their requests would halve the throughput of a threaded server.

Threads: any. Each event loop has queues of its own, so nothing takes a lock.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextvars import Context
from functools import partial
from math import inf
from typing import cast

import msgspec

from microos._base import limits
from microos._base.concurrency.callbacks import do_nothing
from microos._base.failures.exceptions import copy_error
from microos._base.ordered_set import OrderedSet
from microos._base.timing.alarm import TimerAlarm
from microos._base.timing.clock import Clock
from microos._kernel.calls.data_path import DataPath
from microos._kernel.consensus.sessions.session import NodeSession
from microos._kernel.execution.handle import current_front_end, in_caller
from microos._kernel.execution.scheduler import Cancellable, TaskScheduler, Waiter
from microos._kernel.observability.statistics import QueueStatistics
from microos._kernel.observability.telemetry import NodeTelemetry
from microos._kernel.transport.node_transport import NodeTransport
from microos.errors import (
    MicroosError,
    NoQuorumError,
    RejectedError,
    UnavailableError,
    UncertainError,
)

type CommitBatch[T, R] = Callable[
    [list[Sequence[T]], float, NodeSession | None], Awaitable[Sequence[R]]
]
"""Commits one command, given each request's items, a timeout in seconds and the session.

It returns one result for each request. It runs in the caller's thread, so it must keep to the rules
for `in_caller` coroutines.
"""

GRACE = 0.01
"""Seconds of grace after a request's deadline, so that its command can report its own error."""


def in_batches[T](
    items: Iterable[T], records_of: Callable[[T], Sequence[bytes]]
) -> Iterator[list[T]]:
    """Split `items` into batches whose records fit into one command."""
    batch: list[T] = []
    batch_records = 0
    batch_bytes = 0
    for item in items:
        records = records_of(item)
        item_bytes = sum(map(len, records))
        batch_records += len(records)
        batch_bytes += item_bytes
        is_over = batch_records > limits.EVENT_BATCH_SIZE or batch_bytes > limits.EVENT_BATCH_BYTES
        if batch and is_over:
            # An item is never split, so this one starts the next batch.
            yield batch
            batch = []
            batch_records = len(records)
            batch_bytes = item_bytes
        batch.append(item)
    if batch:
        yield batch


class _BatchedRequest[T, R](msgspec.Struct, eq=False):
    """The items and the outcome of one call to `BatchWriter.submit`."""

    items: Sequence[T]
    encoded: Sequence[bytes]
    deadline: float
    outcome: R | Exception | None = None
    has_timed_out: bool = False
    """Whether the request ran out of time while it was still queued."""


class BatchWriter[T, R]:
    """Queues one feature's requests on this node, and commits them in batches.

    Args:
        name: The queue's name in the node's statistics.
        linger: The minimum number of seconds between batches, like `linger.ms` in a Kafka producer.
            A caller that has no company doesn't wait.
    """

    def __init__(
        self,
        clock: Clock,
        transport: NodeTransport,
        telemetry: NodeTelemetry,
        name: str,
        commit: CommitBatch[T, R],
        *,
        linger: float = 0.0,
    ) -> None:
        self._transport = transport
        self._clock = clock
        self._name = name
        self._commit = commit
        self._linger = linger
        self._requests: OrderedSet[_BatchedRequest[T, R]] = OrderedSet()
        """The `submit` calls in progress, in all threads."""
        self._queues: dict[object, _RequestQueue[T, R]] = {}
        """The busy queues, by event loop and session. Only its own loop uses a queue."""
        self._timeouts = 0
        telemetry.add_queues(self._statistics)

    @in_caller
    async def submit(
        self,
        items: Sequence[T],
        encoded: Sequence[bytes],
        timeout: float,
        session: NodeSession | None = None,
    ) -> R:
        """Commit items that fit into one command. Raises as `kernel.log.execute` does.

        Args:
            encoded: The items as they appear in the command, which determines the size of a batch.
        """
        request: _BatchedRequest[T, R] = _BatchedRequest(
            items, encoded, self._clock.now() + timeout
        )
        target = _BatchTarget(self._clock.now, self._commit, session)

        front_end = current_front_end.get()
        try:
            self._requests.add(request)
            is_thread = front_end is not None and front_end.is_blocking
            is_only_request = len(self._requests) == 1
            if is_thread and is_only_request:
                # A lone thread has nobody to share a command with, so it needs no queue.
                await target.commit([request])
            else:
                # Join a queue, which needs an event loop. An async caller uses its own loop, and a
                # thread's request moves to the node's.
                await self._transport.paths.run(self._submit_on, target, request, needs_loop=True)
        finally:
            # `discard` is a Python call, which Ctrl-C could interrupt before it has done anything.
            self._requests.pop(request, None)

        # Both branches leave their result or error in the request, instead of returning it.
        if isinstance(request.outcome, Exception):
            try:
                raise request.outcome
            finally:
                request.outcome = copy_error(request.outcome)  # Its traceback leads to the request.
        assert request.outcome is not None
        return request.outcome

    async def _submit_on(
        self, path: DataPath | None, target: _BatchTarget[T, R], request: _BatchedRequest[T, R]
    ) -> None:
        """Commit a request from within an event loop, and set its outcome."""
        # Without a data path, this is the node's own event loop.
        calls = self._transport.calls if path is None else path.calls
        scheduler = cast(TaskScheduler, calls.scheduler)
        key = scheduler, target.session

        # If a queue is open, whoever opened it sees to it that this request is committed.
        queue = self._queues.get(key)
        if queue is not None:
            await queue.wait(request)
            if request.has_timed_out:
                self._timeouts += 1
            return

        # This request is the first. It opens a queue, in which later ones wait for it.
        on_idle = partial(self._queues.pop, key)
        queue = _RequestQueue(scheduler, target, self._linger, on_idle)
        self._queues[key] = queue
        try:
            if not self._linger:
                await _yield_once(scheduler)  # Let the rest of a burst arrive.
            if queue.is_empty:
                await target.commit([request])
                return
            # Others have arrived, so join their batch. Awaiting it here would hang, because nothing
            # is committed before `queue.start`.
            committed = queue.wait(request, is_first=True)
        finally:
            # Even if this caller is cancelled, those behind it must be served.
            queue.start()
        await committed

    def _statistics(self) -> tuple[QueueStatistics, ...]:
        size = len(self._requests)
        return (QueueStatistics(self._name, size, limits.UPDATES_MAX, "wait", self._timeouts),)


class _BatchTarget[T, R](msgspec.Struct):
    """Commits the requests that have a session in common."""

    now: Callable[[], float]
    commit_batch: CommitBatch[T, R]
    session: NodeSession | None

    async def commit(self, requests: list[_BatchedRequest[T, R]]) -> None:
        """Commit requests that fit into one command, and set their outcomes."""
        items = [request.items for request in requests]
        # The command lasts as long as its most patient request. The queue expires the others.
        timeout = max([request.deadline for request in requests]) - self.now()
        try:
            results = await self.commit_batch(items, timeout, self.session)
        except Exception as error:
            if len(requests) == 1:
                requests[0].outcome = error
            elif isinstance(error, RejectedError):
                # Nothing was applied, so retry each request alone, and only the culprit will fail.
                for request in requests:
                    await self.commit([request])
            else:
                # A retry could apply the requests twice, so they all fail. Each needs its own copy,
                # because raising an exception changes its traceback.
                for request in requests:
                    request.outcome = copy_error(error)
        else:
            for request, result in zip(requests, results, strict=True):
                request.outcome = result


class _RequestQueue[T, R]:
    """The requests that are waiting behind a command in flight. Threads: one at a time.

    Args:
        on_idle: Called once the queue has become empty, after which it must not be used.
    """

    def __init__(
        self,
        scheduler: TaskScheduler,
        target: _BatchTarget[T, R],
        linger: float,
        on_idle: Callable[[], object],
    ) -> None:
        self._scheduler = scheduler
        self._target = target
        self._linger = linger
        self._on_idle = on_idle
        self._is_closed = False
        self._waiting: dict[_BatchedRequest[T, R], Waiter[None]] = {}
        self._sent: dict[_BatchedRequest[T, R], Waiter[None]] = {}
        """The requests of the command in flight whose callers are still waiting."""
        self._sending: Cancellable | None = None
        self._alarm: TimerAlarm | None = None

    @property
    def is_empty(self) -> bool:
        return not self._waiting

    def wait(self, request: _BatchedRequest[T, R], *, is_first: bool = False) -> Awaitable[None]:
        """Add a request to the next batch, and return an awaitable for its outcome to be set."""
        scheduler = self._scheduler
        if self._alarm is None:
            self._alarm = TimerAlarm(
                scheduler, self._next_deadline, self._expire, scheduler.catch_up_max
            )
        self._alarm.check_by(request.deadline + GRACE)
        waiter = scheduler.waiter()
        if is_first:
            self._waiting = {request: waiter, **self._waiting}
        else:
            self._waiting[request] = waiter
        return waiter.wait(partial(self._remove, request))

    def start(self) -> None:
        """Commit the waiting requests in a background task, or close the queue if it is empty."""
        if not self._waiting:
            self._close()
            return
        # A batch serves many callers, so it must not inherit the first one's trace.
        context = Context()
        context.run(current_front_end.set, current_front_end.get())
        context.run(self._scheduler.spawn, self._run, self._close)

    async def _run(self) -> None:
        """Commit the waiting requests, one batch at a time, until there are none left."""
        while self._waiting:
            started = self._scheduler.now()
            # Take as many of the oldest requests as fit into one command.
            batch = next(in_batches(self._waiting, lambda request: request.encoded))
            await self._commit(batch)
            await self._let_next_batch_fill(len(batch), started)

        # Close now rather than when the task has exited, or a request that joined in between would
        # be left behind.
        self._close()

    async def _commit(self, batch: list[_BatchedRequest[T, R]]) -> None:
        """Commit some of the waiting requests, and wake the callers that haven't given up."""
        self._sent = {request: self._waiting.pop(request) for request in batch}

        # The scope has no deadline. It only lets `_remove` cancel the command.
        with self._scheduler.timeout_at(inf) as scope:
            self._sending = scope
            await self._target.commit(batch)
        self._sending = None

        for waiter in self._sent.values():
            waiter.settle(None)
        self._sent = {}

    async def _let_next_batch_fill(self, last_size: int, last_started: float) -> None:
        """Pause after a batch, if that is likely to make the next one larger."""
        backlog = len(self._waiting)
        if backlog or last_size > 1:
            # Yield, so that the callers' follow-up requests can join the next batch. Once isn't
            # enough, because this task may be scheduled before the callers that it woke.
            await self._scheduler.checkpoint()
            await self._scheduler.checkpoint()

        # Lingering helps if requests trickle in independently. If most callers came straight back,
        # or the batch is already full, it would only slow them.
        follow_ups = len(self._waiting) - backlog
        most_came_back = follow_ups >= last_size / 2
        is_partly_filled = 0 < backlog < limits.EVENT_BATCH_SIZE
        if self._linger and is_partly_filled and not most_came_back:
            await self._scheduler.sleep_until(last_started + self._linger)

    def _remove(self, request: _BatchedRequest[T, R]) -> None:
        """Forget a request, and cancel its command if nobody else is waiting for it."""
        self._waiting.pop(request, None)
        was_sent = self._sent.pop(request, None) is not None
        if was_sent and not self._sent and self._sending is not None:
            self._sending.cancel()

    def _next_deadline(self) -> float:
        requests = (*self._sent, *self._waiting)
        return min((request.deadline for request in requests), default=inf) + GRACE

    def _expire(self) -> None:
        now = self._scheduler.now()
        for request in (*self._sent, *self._waiting):
            if request.deadline + GRACE <= now:
                request.has_timed_out = request in self._waiting
                self._fail(
                    request,
                    UnavailableError(
                        "the request timed out waiting for earlier ones; nothing was written, so "
                        "it is safe to retry"
                    ),
                )

    def _fail(self, request: _BatchedRequest[T, R], if_unsent: MicroosError) -> None:
        """Wake a request's caller with `if_unsent`, or with an uncertain outcome if it was sent."""
        waiter = self._waiting.get(request)
        if waiter is not None:
            request.outcome = if_unsent
        else:
            waiter = self._sent[request]
            if request.outcome is None:
                request.outcome = UncertainError(
                    "the request was sent but not acknowledged in time; it may still take effect"
                )
        self._remove(request)
        waiter.settle(None)

    def _close(self) -> None:
        """Give up the queue. It only has requests left if its task was cancelled."""
        if self._is_closed:
            return
        self._is_closed = True
        self._sending = None
        self._on_idle()
        if self._alarm is not None:
            self._alarm.stop()
            self._alarm = None  # It refers back to this queue.
        for request in (*self._sent, *self._waiting):
            stopped = NoQuorumError(
                "the request was not sent: the node has stopped; open a new node", reason="stopped"
            )
            self._fail(request, stopped)


async def _yield_once(scheduler: TaskScheduler) -> None:
    """Let the other runnable tasks take a step. `checkpoint` would also poll the sockets."""
    waiter = scheduler.waiter()
    waiter.settle(None)
    await waiter.wait(do_nothing)
