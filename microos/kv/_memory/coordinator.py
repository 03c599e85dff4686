"""Runs store operations: starts them on a `StoreCore`, sends its requests and wakes the callers.

    bucket ─▶ StoreCore ─▶ the store channel ─▶ ... ─▶ the replicas (`driver.py`)
      ▲           │ done
      └─ waiter ──┘

The node has one coordinator, and so does each of the application's data paths. Under load, the
operations of one event loop iteration start together, so that their requests share frames. When
there are only a few, each one is sent immediately.

Threads: one at a time. The node's thread has one coordinator, and so does each data path.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

from microos._base import limits
from microos._base.concurrency.callbacks import do_nothing
from microos._base.telemetry.durations import SpanDurations
from microos._base.telemetry.span_recorder import SpanRecorder
from microos._kernel.calls.capacity import WeightedSemaphore
from microos._kernel.calls.driver import BATCH_THRESHOLD, CallDriver
from microos._kernel.calls.store_connection import RequestOutcome
from microos._kernel.execution.scheduler import Waiter
from microos.errors import (
    MicroosError,
    NoQuorumError,
    OverloadedError,
    RemoteProtocolError,
    UncertainError,
)
from microos.kv._memory.mirror import KeyMirror
from microos.ring.core import StoreCore
from microos.ring.effects import StoreEffects

TIMELINE_REPLACED = (
    "the cluster's history was replaced while the operation was in flight; retry the operation"
)

BeginOperation = Callable[[StoreCore, float], int]
"""Starts an operation, given the core and the current time, and returns its number."""


class StoreCoordinator:
    """Runs operations in one event loop or thread. Subclasses provide the core and its timer.

    Args:
        durations: Receives the duration of each operation.
        on_error: Called when an internal error causes a message to be dropped.
    """

    def __init__(
        self,
        calls: CallDriver,
        recorder: SpanRecorder,
        durations: SpanDurations,
        on_error: Callable[[str, Exception], None],
    ) -> None:
        self.scheduler = scheduler = calls.scheduler
        self.recorder = recorder
        self.durations = durations
        self._on_error = on_error
        self._channel = calls.store
        self._core: StoreCore | None = None
        """The current core, or None until the subclass has created one."""
        self.mirror: KeyMirror | None = None
        """The copy of the core's replicas in the data directory, if it has both."""
        self._waiting: dict[int, Waiter[object]] = {}
        """The callers of the running operations, by operation number."""
        self._pumping = False
        """Whether `_pump` is running, which keeps an effect from entering it again."""
        self._is_flush_scheduled = False
        self.capacity = WeightedSemaphore(
            "kv.operations", scheduler, limits.KV_OPERATIONS_MAX, scheduler.waiter
        )
        """Limits the operations in flight. A large write counts as several."""

    def _running_core(self) -> StoreCore:
        """Return the core on which to start an operation.

        Raises:
            NoQuorumError: If the node isn't running.
        """
        raise NotImplementedError

    def _advance_clock(self, core: StoreCore, stamp: int) -> None:
        """Adopt a timestamp from another core of this process."""
        with suppress(RemoteProtocolError):  # The clock still advances as far as it may.
            core.stamps.observe(stamp, self.scheduler.now())

    def _after_effects(self, core: StoreCore) -> None:
        """Update the core's timer, and anything else that depends on its state."""
        raise NotImplementedError

    # Operations.

    async def run(self, name: str, begin: BeginOperation, deadline: float, size: int = 0) -> object:
        """Run one core operation and return its result.

        Args:
            name: The name of the operation's span.
            deadline: When to stop queueing if too many operations are in flight.
            size: The number of bytes that the operation writes.

        Raises:
            MicroosError: If the operation fails.
        """
        units = 1 + size // limits.KV_OPERATION_BYTES
        with self.recorder.span("store", name, durations=self.durations):
            # There usually is room, in which case this saves an `await`.
            if not self.capacity.try_acquire(units):
                await self.capacity.acquire(deadline, units)
            try:
                return await self._start_operation(begin)
            finally:
                self.capacity.release(units)

    def _start_operation(self, begin: BeginOperation) -> Awaitable[object]:
        """Start an operation for which there is capacity, and return its awaitable result."""
        core = self._running_core()
        number = begin(core, self.scheduler.now())
        waiter = self._waiting[number] = self.scheduler.waiter()

        # The load is `capacity.used` rather than `len(_waiting)`, because only the former
        # includes the callers that are about to resume, and that will probably start their
        # next operations.
        is_under_load = self.capacity.used >= BATCH_THRESHOLD
        if is_under_load and not core.has_results:
            # Send at the end of this loop iteration, so that operations share frames.
            if not self._is_flush_scheduled:
                self._is_flush_scheduled = True
                self.scheduler.call_soon(self._flush)
        else:
            # Waiting would gain little, or would hold up a result that is already known.
            self._pump(core)
        return waiter.wait(partial(self._cancel, core, number))

    async def run_all(
        self, name: str, starters: Sequence[BeginOperation], deadline: float, size: int = 0
    ) -> list[object]:
        """Like `run`, but start several operations together so that their requests are batched.

        Returns:
            Each operation's result or `MicroosError`, in order.
        """
        units = len(starters) + size // limits.KV_OPERATION_BYTES
        with self.recorder.span("store", name, durations=self.durations):
            try:
                await self.capacity.acquire(deadline, units)
            except OverloadedError as error:
                return [error] * len(starters)
            try:
                return await self._run_together(starters)
            finally:
                self.capacity.release(units)

    async def _run_together(self, starters: Sequence[BeginOperation]) -> list[object]:
        """Start operations for which there is capacity, and wait for all of their results."""
        waiters: list[Waiter[object]] = [self.scheduler.waiter() for _ in starters]
        operation_numbers: list[int] = []
        core = self._running_core()
        try:
            # Start all operations before sending anything, so that their requests share frames. One
            # that fails to start has the error as its result, and doesn't affect the others.
            for begin, waiter in zip(starters, waiters, strict=True):
                try:
                    number = begin(core, self.scheduler.now())
                except MicroosError as error:
                    waiter.settle(error)
                else:
                    operation_numbers.append(number)
                    self._waiting[number] = waiter
            self._pump(core)

            results: list[object] = []
            for waiter in waiters:
                # The last one is always awaited, which makes this a checkpoint.
                if waiter.is_settled and waiter is not waiters[-1]:
                    results.append(waiter.result)
                    continue
                try:
                    results.append(await waiter.wait(do_nothing))
                except MicroosError as error:
                    results.append(error.with_traceback(None))  # Avoids a reference cycle.
            return results
        finally:
            # This has no effect on the operations that have finished.
            for number in operation_numbers:
                self._cancel(core, number)

    def _cancel(self, core: StoreCore, number: int) -> None:
        if self._waiting.pop(number, None) is not None:
            core.cancel(number, self.scheduler.now())
            self._pump(core)

    def _finish(self, number: int, result: object) -> None:
        """Resume the task that is waiting for an operation."""
        waiter = self._waiting.pop(number, None)
        if waiter is not None:
            waiter.settle(result)

    def _fail_all(self, message: str) -> None:
        """Fail all running operations, whose outcomes will never be known."""
        for number in list(self._waiting):
            self._finish(number, UncertainError(message, reason="connection_lost"))

    # Running the core.

    def _flush(self) -> None:
        """Send the requests of all operations started in this event loop iteration."""
        self._is_flush_scheduled = False
        if self._core is not None:
            self._pump(self._core)

    def _pump(self, core: StoreCore) -> None:
        """Perform the core's effects until none are left."""
        if self._pumping:
            return  # An effect has led back here. The outer loop will pick up whatever it added.
        self._pumping = True
        try:
            while core.has_effects:
                effects = core.take()
                if self.mirror is not None:
                    self.mirror.publish()  # Any effect may reveal a change.
                # Deliver results first, outside the `try` block, so that an exception can't leave
                # waiting tasks blocked forever.
                for number, result in effects.done:
                    self._finish(number, result)
                try:
                    self._perform(core, effects)
                except Exception as error:
                    # Carrying on is safe: if a message was dropped, its request will time out.
                    self._on_error("kv", error)
        finally:
            self._pumping = False
        self._after_effects(core)

    def _perform(self, core: StoreCore, effects: StoreEffects) -> None:
        if effects.requests:
            self._channel.send(effects.requests, partial(self._request_ended, core))

    def _request_ended(self, core: StoreCore, outcome: RequestOutcome) -> None:
        core.receive(outcome, self.scheduler.now())
        self._pump(core)


def stopped_error() -> NoQuorumError:
    return NoQuorumError(
        "the node has stopped; the key-value store is only available inside `async with "
        "microos.open(...)`",
        reason="stopped",
    )
