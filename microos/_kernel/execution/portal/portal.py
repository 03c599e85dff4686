"""Runs coroutines in the node's thread on behalf of the application's threads.

    application ── inbox, pipe ─▶ node's thread: worker tasks ── done() ─▶ application

Waking the node's thread costs several times as much as running a request. To amortize this cost
under load, the thread drains the whole inbox each time it wakes up. Calls and store operations
normally bypass the portal (`_kernel/execution/data_paths.py`).

The portal doesn't limit the number of requests in flight. Every request has an application task or
thread waiting for its result. Some requests, such as watches, block indefinitely, so a limit here
could cause a deadlock by holding back the very requests that would let them complete. Limits are
instead enforced inside the node, where each request's deadline is known.

Threads: any. Nothing takes a lock: the inbox is a deque, and a request's result is only read after
`done` has been called.
"""

import os
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import finalize

import trio

from microos._base import limits
from microos._base.concurrency.callbacks import in_context
from microos._base.concurrency.task_pool import TaskPool
from microos._base.ordered_set import OrderedSet
from microos._base.process import forks
from microos._kernel.execution.handle import context_for_node
from microos._kernel.execution.portal.activity import drop_foreign_activity
from microos.errors import MicroosError, NoQuorumError, UncertainError

# The states of a request. One that is interrupted by the node's shutdown remains `RUNNING`.
NEW = "new"
RUNNING = "running"
ENDED = "ended"
REJECTED = "rejected"
CANCELLED = "cancelled"


class PortalRequest:
    """A coroutine that has been submitted to the node's thread.

    Args:
        done: Called on completion, usually in the node's thread.
        blocks_thread: Whether the caller's thread waits for that.
    """

    __slots__ = (
        "_context",
        "_coroutine",
        "_done",
        "_error",
        "_portal",
        "_scope",
        "_state",
        "_value",
    )

    def __init__(
        self,
        portal: Portal,
        coroutine: Coroutine[Any, Any, Any],
        done: Callable[[], object],
        *,
        blocks_thread: bool,
    ) -> None:
        self._portal = portal
        self._coroutine = coroutine
        self._done = done
        # Inherit the caller's context variables, including the current handler's deadline.
        self._context = context_for_node(blocks_thread=blocks_thread)
        self._scope: trio.CancelScope | None = None
        """The cancel scope of the worker task that is running the request."""
        self._value: Any = None
        self._error: Exception | None = None
        self._state = NEW

    async def run(self, scope: trio.CancelScope) -> None:
        """Run the coroutine in the current task, which `scope` can cancel. Threads: node only."""
        if self._state is not NEW:
            return
        self._state = RUNNING
        self._scope = scope
        drop_foreign_activity(self._context)
        try:
            self._value = await in_context(self._context, self._coroutine)
            self._state = ENDED
        except Exception as error:
            self._error = error
            self._state = ENDED
        finally:
            self._scope = None
            self._finish()

    def reject(self) -> None:
        """Fail the request without running it, because the node has stopped."""
        if self._state is not NEW:
            return
        self._state = REJECTED
        self._coroutine.close()
        self._finish()

    def _finish(self) -> None:
        self._portal.requests.discard(self)
        self._done()

    def cancel(self) -> None:
        """Cancel the request."""
        self._portal.post(self._cancel)

    def cancel_here(self) -> None:
        """Like `cancel`, but take effect immediately if this is the node's thread."""
        if self._portal.is_in_node_thread():
            self._cancel()
        else:  # Another node is cancelling its handler, and its thread can't touch our scope.
            self.cancel()

    def _cancel(self) -> None:
        """Threads: node only."""
        if self._scope is not None:
            self._state = CANCELLED  # Overwritten if the coroutine completes anyway.
            self._scope.cancel()
        elif self._state is NEW:
            self._state = CANCELLED
            self._coroutine.close()
            self._finish()

    @property
    def was_cancelled(self) -> bool:
        """Whether the request was cancelled before it produced a result."""
        return self._state is CANCELLED

    def result(self) -> Any:
        """Return the coroutine's result, or raise its exception. Call this only once.

        Raises:
            NoQuorumError: If the node had already stopped.
            UncertainError: If the request was cancelled, or the node stopped while it was running.
        """
        if self._state is not ENDED:
            raise interruption_error(self._state)
        if self._error is not None:
            try:
                raise self._error
            finally:
                self._error = None  # Its traceback leads back to us, and to the caller's variables.
        return self._value


def interruption_error(state: str) -> MicroosError:
    """Return the error for a request that ended in `state` without a result."""
    if state is REJECTED:
        return NoQuorumError(
            "the node has stopped, so the operation was not executed; open a new node",
            reason="stopped",
        )
    if state is CANCELLED:
        return UncertainError(
            "the operation was cancelled because the current handler's caller is no longer "
            "waiting for a response; it may still have taken effect",
            reason="deadline",
        )
    return UncertainError(
        "the node stopped before the operation finished; it may have taken effect",
        reason="connection_lost",
    )


Item = PortalRequest | Callable[[], object]


class Portal:
    """The entry point through which other threads submit work to the node's thread.

    A portal must be created in the node's thread. Its worker tasks start when the first request
    arrives.

    Args:
        spawn: Starts a background task in the node, or returns False if the node has stopped.
    """

    def __init__(self, spawn: Callable[[Callable[[], Awaitable[None]]], bool]) -> None:
        self.spawn = spawn
        self._process = forks.process
        self._token = trio.lowlevel.current_trio_token()
        self.requests: OrderedSet[PortalRequest] = OrderedSet()
        """The requests that haven't finished."""
        self._inbox: deque[Item] = deque()
        self._is_woken = False
        self.has_ended = False
        """Whether the node has stopped. If so, new requests are rejected."""
        self._pipe_reader = -1
        self._pipe_writer = -1
        """The pipe that wakes the node's thread. Both ends are -1 until `_run` has started."""
        self._cleanups: OrderedSet[trio.CancelScope] | None = OrderedSet()
        """The cancel scopes of pending `wait_for_cleanup` calls; None after `abandon_cleanups`."""

    def send(
        self,
        coroutine: Coroutine[Any, Any, Any],
        done: Callable[[], object],
        *,
        blocks_thread: bool = False,
    ) -> PortalRequest:
        """Submit a coroutine to the node's thread.

        Args:
            done: Called on completion, usually in the node's thread.
            blocks_thread: Whether the caller's thread waits for that.

        Raises:
            RuntimeError: If the node belongs to another process.
        """
        try:
            self.check_process()
        except RuntimeError:
            coroutine.close()
            raise
        request = PortalRequest(self, coroutine, done, blocks_thread=blocks_thread)
        self.requests.add(request)
        self.post(request)
        return request

    def is_in_node_thread(self) -> bool:
        """Return whether the caller is running in the node's own event loop."""
        return trio.lowlevel.in_trio_run() and trio.lowlevel.current_trio_token() is self._token

    def check_process(self) -> None:
        """Check that the node wasn't inherited through a fork, which doesn't copy its thread.

        Raises:
            RuntimeError: If the node was opened in a parent process.
        """
        if self._process != forks.process:
            raise RuntimeError(
                f"this object belongs to a node in process {self._process}, but is being used in "
                f"{forks.process}; after a fork, recreate buckets, locks and config values from a "
                "node opened in the child process, or use microos.blocking.lazy"
            )

    def post(self, item: Item) -> None:
        """Schedule a request or a function in the node's thread.

        Functions must not raise. If the node has stopped, requests are rejected.
        """
        # Append before reading the flags. The node's thread changes them before it empties the
        # inbox, so either it finds the item or we see the change.
        self._inbox.append(item)
        if self.has_ended:
            self._reject_all()
        elif not self._is_woken:
            try:
                self._is_woken = True
                if self._pipe_writer >= 0:
                    os.write(self._pipe_writer, b"\0")
                else:  # This is the first item, so nothing reads the inbox yet.
                    self._token.run_sync_soon(self._begin)
            except trio.RunFinishedError:
                self.close()
            except BaseException:  # Raised by a signal handler.
                self._is_woken = False  # Otherwise, later requests would never wake the node.
                raise

    def marshal(self, function: Callable[..., object]) -> Callable[..., None]:
        """Return a thread-safe version of a function that must run in the node's thread.

        Other threads only schedule the function, and don't wait for it.
        """

        def call(*arguments: object) -> None:
            if self.is_in_node_thread():
                function(*arguments)
            else:
                self.post(partial(context_for_node().run, function, *arguments))

        return call

    def close(self) -> None:
        """Reject all queued and future requests."""
        self.has_ended = True
        self._reject_all()

    def _reject_all(self) -> None:
        while (item := _pop_first(self._inbox)) is not None:
            if isinstance(item, PortalRequest):
                item.reject()
            else:
                with suppress(trio.RunFinishedError):
                    self._token.run_sync_soon(item)

    def _begin(self) -> None:
        """Threads: node only."""
        if not self.spawn(self._run):
            self.close()

    async def _run(self) -> None:
        """Run requests until cancelled. Threads: node only."""
        self._pipe_reader, self._pipe_writer = os.pipe()
        # Defer closing the pipe until garbage collection. Otherwise, another thread could write to
        # the file descriptor after it had been reused.
        finalize(self, _close, self._pipe_reader, self._pipe_writer)
        os.write(self._pipe_writer, b"\0")  # A request is already waiting.
        try:
            async with trio.open_nursery() as nursery:
                workers = TaskPool(nursery, _raise)
                while True:
                    await trio.lowlevel.wait_readable(self._pipe_reader)
                    self._start_batch(workers)
        finally:
            self.close()
            for request in list(self.requests):
                request.reject()  # The pool may have stopped before starting it.

    async def wait_for_cleanup(self, ended: trio.Event, timeout: float) -> None:
        """Wait for cancelled application code to finish, even if this task is cancelled too.

        Threads: node only.
        """
        cleanups = self._cleanups
        if cleanups is not None:
            with trio.move_on_after(timeout, shield=True) as scope:
                cleanups.add(scope)
                await ended.wait()
            cleanups.remove(scope)

    def abandon_cleanups(self) -> None:
        """Stop waiting for cancelled application code, because the grace period is over.

        Threads: node only.
        """
        for scope in self._cleanups or ():
            scope.cancel()
        self._cleanups = None

    @property
    def waiting(self) -> int:
        """The number of requests and functions that haven't started yet."""
        return len(self._inbox)

    def _start_batch(self, workers: TaskPool) -> None:
        """Threads: node only."""
        os.read(self._pipe_reader, 64)
        # Reset the flag before draining the inbox, so that any item posted from now on triggers
        # another wakeup.
        self._is_woken = False
        for _ in range(limits.PORTAL_BATCH):
            item = _pop_first(self._inbox)
            if item is None:
                return
            if isinstance(item, PortalRequest):
                workers.start(item.run)
            else:
                item()
        # The batch is full. Wake ourselves for the rest, after the node's other tasks have run.
        self._is_woken = True
        os.write(self._pipe_writer, b"\0")


def _raise(error: Exception) -> None:
    raise error


def _pop_first(queue: deque[Any]) -> Any:
    """Pop the first item, or return None if another thread has emptied the queue."""
    try:
        return queue.popleft()
    except IndexError:
        return None


def _close(*descriptors: int) -> None:
    for descriptor in descriptors:
        os.close(descriptor)
