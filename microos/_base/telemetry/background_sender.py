"""Delivers telemetry from a background thread, so a slow destination can't block the caller.

    put ─▶ bounded queue ─▶ thread ─▶ send

Invariants:
- `put` never blocks and takes no lock, so it is safe in signal handlers and during a fork.
- Every item is either sent or counted in `dropped`, unless the process exits first.
- Only the first in a series of consecutive failures is reported.
- At exit, all senders share a single `FLUSH_TIMEOUT` deadline for draining their queues.
"""

import atexit
import os
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from enum import Enum
from queue import SimpleQueue
from typing import Any
from weakref import WeakSet

from microos._base.timing.backoff import Backoff
from microos.errors import UnavailableError

FLUSH_TIMEOUT = 2.0
"""Seconds that `flush` waits at most, so that a hung destination can't block process exit."""

LINGER = 0.02
"""Seconds to wait for more items before sending.

Waking the thread for every log line would be more expensive than writing the line.
"""

RETRY_BACKOFF = Backoff(1.0, 60.0)


def untraced() -> AbstractContextManager[object]:
    """Hide an exporter's requests from OpenTelemetry, whose spans would cause further exports."""
    instrumentation = sys.modules.get("opentelemetry.instrumentation.utils")
    return getattr(instrumentation, "suppress_instrumentation", nullcontext)()


class _SenderWakeup(Enum):
    STOP = 0


class BackgroundSender[T]:
    """A daemon thread that passes queued items to `send`, in order.

    Args:
        name: The name of the thread.
        send: Delivers one item, and signals failure by raising any exception.
        on_failure: Called from the sender thread with the exception when a delivery fails. It isn't
            called again until a delivery has succeeded.
        capacity: The queue length at which new items are dropped.
        retries: Whether to send an item again, with backoff, for as long as `send` raises
            `UnavailableError`, so that the queue buffers items during an outage. Any other
            exception drops the item.
        after_fork: Called in a forked child, before the sender is restarted with an empty queue. If
            None, the sender is not restarted in child processes.
    """

    def __init__(
        self,
        name: str,
        send: Callable[[T], None],
        on_failure: Callable[[Exception], None],
        *,
        capacity: int = 0,
        retries: bool = False,
        after_fork: Callable[[], None] | None = None,
    ) -> None:
        self._name = name
        self._send = send
        self._on_failure = on_failure
        self.capacity = capacity
        self._retries = retries
        self._after_fork = after_fork
        self._start()
        _senders.add(self)

    def _start(self) -> None:
        self._queue: SimpleQueue[T | _SenderWakeup | threading.Event] = SimpleQueue()
        self._stopping = threading.Event()
        self._consecutive_failures = 0
        # Use separate counters, because they are updated from different threads.
        self._overflowed = 0
        self._undelivered = 0
        self._has_given_up = False
        """Whether the destination was still down after `stop` was called."""
        self.has_exited = False
        """Whether the thread has exited, after which only `send_now` delivers items."""
        self._thread = threading.Thread(target=self._run, name=self._name, daemon=True)
        self._thread.start()

    @property
    def queued(self) -> int:
        """The number of items that are waiting to be sent."""
        return self._queue.qsize()

    @property
    def dropped(self) -> int:
        """The number of items that were lost to a full queue or a failing destination."""
        return self._overflowed + self._undelivered

    def put(self, item: T, is_urgent: bool = False) -> None:
        """Queue an item, or drop it if the queue is full.

        Urgent items are accepted until the queue reaches twice its normal capacity.
        """
        capacity = 2 * self.capacity if is_urgent else self.capacity
        if self._queue.qsize() < capacity:
            self._queue.put(item)
        else:
            self._overflowed += 1

    def send_now(self, item: T) -> None:
        """Try once to deliver `item` from the calling thread, bypassing the queue."""
        if self._attempt(item) is not None:
            self._undelivered += 1

    def stop(self) -> None:
        """Tell the thread to exit once the queue is empty, without waiting for it."""
        if not self._stopping.is_set():
            self._stopping.set()
            self._queue.put(_SenderWakeup.STOP)

    def restart(self) -> None:
        """Start a new thread with new counters, if the last one has exited."""
        if self.has_exited:
            self._start()

    def _items(self) -> Iterator[T]:
        is_stopped = False
        while not (is_stopped and self._queue.empty()):
            item = self._queue.get()
            if item is _SenderWakeup.STOP:
                is_stopped = True
            elif isinstance(item, threading.Event):  # A marker that `drain` is waiting on.
                item.set()
            else:
                if self._queue.empty():
                    time.sleep(LINGER)
                yield item

    def _run(self) -> None:
        for item in self._items():
            if not self._deliver(item):
                self._undelivered += 1
        self.has_exited = True

    def _deliver(self, item: T) -> bool:
        """Send an item, and return whether it was delivered."""
        if self._has_given_up:  # The process is exiting, and mustn't wait for each item's timeout.
            return False
        is_last_chance = False
        while (error := self._attempt(item)) is not None:
            if not (self._retries and isinstance(error, UnavailableError)):
                return False
            if is_last_chance:
                self._has_given_up = True
                return False
            # `stop` cuts this wait short, in which case we make one more attempt.
            delay = RETRY_BACKOFF.delay(self._consecutive_failures - 1)
            is_last_chance = self._stopping.wait(delay)
        return True

    def _attempt(self, item: T) -> Exception | None:
        """Deliver an item, and return the exception if that fails."""
        try:
            self._send(item)
        except Exception as error:  # Destinations run third-party code, which can raise anything.
            self._consecutive_failures += 1
            if self._consecutive_failures == 1:
                self._on_failure(error)
            return error
        self._consecutive_failures = 0
        return None


class PeriodicSender(BackgroundSender[None]):
    """A `BackgroundSender` that calls `send` every `interval` seconds and when it is stopped."""

    def __init__(
        self,
        name: str,
        send: Callable[[], None],
        on_failure: Callable[[Exception], None],
        *,
        interval: float,
        after_fork: Callable[[], None],
    ) -> None:
        self._interval = interval
        super().__init__(name, lambda _: send(), on_failure, after_fork=after_fork)

    def _items(self) -> Iterator[None]:
        while not self._stopping.wait(self._interval):
            yield None
        yield None


_senders: WeakSet[BackgroundSender[Any]] = WeakSet()


def drain(senders: Iterable[BackgroundSender[Any]]) -> None:
    """Wait up to `FLUSH_TIMEOUT` for queued items to be sent, without stopping the senders."""
    deadline = time.monotonic() + FLUSH_TIMEOUT
    for sender in senders:
        if not sender._stopping.is_set():
            reached = threading.Event()
            sender._queue.put(reached)
            reached.wait(max(0.0, deadline - time.monotonic()))


def flush(senders: Iterable[BackgroundSender[Any]] = _senders) -> None:
    """Stop the senders (by default, all), and wait up to `FLUSH_TIMEOUT` for them to finish."""
    running = [sender for sender in list(senders) if sender in _senders]
    for sender in running:
        sender.stop()
    deadline = time.monotonic() + FLUSH_TIMEOUT
    for sender in running:
        sender._thread.join(max(0.0, deadline - time.monotonic()))
        if not sender.has_exited:
            _senders.discard(sender)  # Its thread is stuck, so skip it in later flushes.


def _restart_in_child() -> None:
    for sender in list(_senders):
        if sender._after_fork is None:
            _senders.remove(sender)
            continue
        sender._after_fork()
        if sender._stopping.is_set():
            sender.has_exited = True
        else:
            sender._start()
    if multiprocessing := sys.modules.get("multiprocessing.util"):
        # `multiprocessing` children exit without running `atexit` handlers.
        multiprocessing.register_after_fork(
            flush, lambda _: multiprocessing.Finalize(None, flush, exitpriority=0)
        )


atexit.register(flush)
os.register_at_fork(after_in_child=_restart_in_child)
