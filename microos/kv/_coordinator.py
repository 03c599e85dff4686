"""Runs store operations: starts them on a `StoreCore`, sends its requests and wakes the callers.

    bucket ─▶ StoreCore ─▶ calls.post ─▶ ... ─▶ the replicas (`_driver.py`)
      ▲           │ done
      └─ waiter ──┘

The node has one coordinator, and so does each of the application's data paths. Requests sent to the
same node during one event loop iteration are combined into a single `RingRequestBatch`, so under
load the cost of one RPC is amortized over dozens of requests. When there is only one request, it is
sent immediately.

Each category of request has its own endpoint, and therefore its own concurrency limit
(`ENDPOINTS`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from microos._base import limits
from microos._base.callbacks import do_nothing
from microos._base.codec import encode
from microos._base.types import NodeId
from microos._cluster.calls.capacity import WeightedSemaphore
from microos._cluster.calls.driver import BATCH_THRESHOLD, CallDriver
from microos._cluster.calls.outgoing import Outcome
from microos._execution.scheduler import Waiter
from microos._security.access import on_behalf_of
from microos._telemetry.durations import SpanDurations
from microos._telemetry.span_recorder import SpanRecorder
from microos.errors import (
    MicroosError,
    NoQuorumError,
    OverloadedError,
    RemoteProtocolError,
    UnavailableError,
    UncertainError,
)
from microos.ring.core import (
    RingRequestFailed,
    RingResponseReceived,
    SendRingRequest,
    StoreCore,
    StoreEffects,
)
from microos.ring.fast_path import page_ranges
from microos.ring.messages import (
    CompareDigestsRequest,
    CoordinateRequest,
    DelegateRequest,
    FetchKeysRequest,
    ForwardToCoordinator,
    KeyWriteRequest,
    ListSlotRequest,
    PaxosAccept,
    PollKeysRequest,
    PurgeTombstonesRequest,
    ReplicaResponse,
    RingRequest,
    RingRequestBatch,
    SingleKeyRequest,
    StoreTombstonesRequest,
    WatchKeysRequest,
    decode_response,
    decode_response_batch,
)

ENDPOINT = "microos.kv"

ENDPOINTS: dict[type, str] = {
    # Relayed writes use a separate endpoint, because they wait on replica requests and could
    # deadlock if both shared a concurrency limit.
    CoordinateRequest: "microos.kv.relay",
    ForwardToCoordinator: "microos.kv.forward",
    DelegateRequest: "microos.kv.delegate",
    **dict.fromkeys((WatchKeysRequest, PollKeysRequest), "microos.kv.watch"),
    **dict.fromkeys(
        (
            CompareDigestsRequest,
            ListSlotRequest,
            FetchKeysRequest,
            StoreTombstonesRequest,
            PurgeTombstonesRequest,
        ),
        "microos.kv.repair",
    ),
}
"""The endpoints for request types that don't use `ENDPOINT`."""

HISTORY_REPLACED = (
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
        self._calls = calls
        self._scheduler = scheduler = calls.scheduler
        self.recorder = recorder
        self.durations = durations
        self._on_error = on_error
        self._core: StoreCore | None = None
        self._waiting: dict[int, Waiter[object]] = {}
        self._pumping = False
        self._is_flush_scheduled = False
        self.capacity = WeightedSemaphore(
            "kv.operations", scheduler, limits.KV_OPERATIONS_MAX, scheduler.waiter
        )
        self._backlog: dict[NodeId, int] = {}
        """The total size in bytes of the in-flight requests to each node."""

    def _running_core(self) -> StoreCore:
        """Return the core on which to start an operation.

        Raises:
            NoQuorumError: If the node isn't running.
        """
        raise NotImplementedError

    def _advance_clock(self, core: StoreCore, stamp: int) -> None:
        """Adopt a timestamp from another core of this process."""
        with suppress(RemoteProtocolError):  # The clock still advances as far as it may.
            core.stamps.observe(stamp, self._scheduler.now())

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
        waiting, units = self._waiting, 1 + size // limits.KV_OPERATION_BYTES
        with self.recorder.span("store", name, durations=self.durations):
            if not self.capacity.try_acquire(units):
                await self.capacity.acquire(deadline, units)
            try:
                core = self._running_core()
                number = begin(core, self._scheduler.now())
                waiter = waiting[number] = self._scheduler.waiter()
                if len(waiting) < BATCH_THRESHOLD or core.has_results:
                    self._pump(core)
                elif not self._is_flush_scheduled:
                    self._is_flush_scheduled = True
                    self._scheduler.call_soon(self._flush)
                return await waiter.wait(partial(self._cancel, core, number))
            finally:
                self.capacity.release(units)

    async def run_all(
        self, name: str, begin: Sequence[BeginOperation], deadline: float, size: int = 0
    ) -> list[object]:
        """Like `run`, but start several operations together so that their requests are batched.

        Returns:
            Each operation's result or `MicroosError`, in order.
        """
        units = len(begin) + size // limits.KV_OPERATION_BYTES
        with self.recorder.span("store", name, durations=self.durations):
            try:
                await self.capacity.acquire(deadline, units)
            except OverloadedError as error:
                return [error] * len(begin)
            try:
                return await self.execute(begin)
            finally:
                self.capacity.release(units)

    async def execute(self, begin: Sequence[BeginOperation]) -> list[object]:
        """Like `run_all`, but record no span, and leave it to the caller to limit concurrency."""
        waiters: list[Waiter[object]] = [self._scheduler.waiter() for _ in begin]
        numbers: list[int] = []
        core = self._running_core()
        try:
            for begin_one, waiter in zip(begin, waiters, strict=True):
                try:
                    numbers.append(begin_one(core, self._scheduler.now()))
                    self._waiting[numbers[-1]] = waiter
                except MicroosError as error:
                    waiter.settle(error)
            self._pump(core)
            for waiter in waiters:
                if not waiter.is_settled or waiter is waiters[-1]:
                    with suppress(MicroosError):
                        await waiter.wait(do_nothing)
            return [waiter.result for waiter in waiters]
        finally:
            for number in numbers:
                self._cancel(core, number)

    def _cancel(self, core: StoreCore, number: int) -> None:
        if self._waiting.pop(number, None) is not None:
            core.cancel(number, self._scheduler.now())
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
            return
        self._pumping = True
        try:
            while core.has_effects:
                effects = core.take()
                # Deliver results first, outside the `try` block, so that an exception can't leave
                # waiting tasks blocked forever.
                for number, result in effects.done:
                    self._finish(number, result)
                try:
                    self._perform(core, effects)
                except Exception as error:
                    # If the error causes a response to be dropped, the peer's request will time
                    # out.
                    self._on_error("kv", error)
        finally:
            self._pumping = False
        self._after_effects(core)

    def _perform(self, core: StoreCore, effects: StoreEffects) -> None:
        if effects.requests:
            self._send_all(core, effects.requests)

    def _send_all(self, core: StoreCore, sends: Sequence[SendRingRequest]) -> None:
        by_node: dict[NodeId, list[SendRingRequest]] = {}
        for send in sends:
            if len(sends) > 1 and isinstance(send.request, SingleKeyRequest):
                by_node.setdefault(send.owner.node_id, []).append(send)
            else:
                self._send(core, send)
        for node_id, node_sends in by_node.items():
            for start, end in page_ranges([_size_of(send.request) for send in node_sends]):
                if end - start == 1:
                    self._send(core, node_sends[start])
                else:
                    self._send_many(core, node_id, node_sends[start:end])

    def _send_many(self, core: StoreCore, node_id: NodeId, sends: list[SendRingRequest]) -> None:
        def done(outcome: Outcome) -> None:
            now, receive = self._scheduler.now(), core.receive
            responses = _batch_responses(outcome, len(sends))
            for send, response in zip(sends, responses, strict=False):
                receive(RingResponseReceived(send.token, response), now)
            for send in sends[len(responses) :]:
                if responses:
                    self._send(core, send)  # Resend, because the response didn't fit in the batch.
                else:
                    may_have_arrived = not isinstance(outcome, UnavailableError)
                    receive(RingRequestFailed(send.token, may_have_arrived), now)
            self._pump(core)

        requests = tuple(
            [send.request for send in sends if isinstance(send.request, SingleKeyRequest)]
        )
        assert len(requests) == len(sends)
        deadline = max([send.deadline for send in sends])
        self._post(node_id, RingRequestBatch(requests), deadline, done)

    def _send(self, core: StoreCore, send: SendRingRequest) -> None:
        token = send.token

        def done(outcome: Outcome) -> None:
            now = self._scheduler.now()
            if isinstance(outcome, MicroosError):
                core.receive(
                    RingRequestFailed(token, not isinstance(outcome, UnavailableError)), now
                )
            else:
                try:
                    core.receive(RingResponseReceived(token, decode_response(outcome.body)), now)
                except RemoteProtocolError:
                    core.receive(RingRequestFailed(token, True), now)
            self._pump(core)

        self._post(send.owner.node_id, send.request, send.deadline, done)

    def _post(
        self,
        node_id: NodeId,
        request: RingRequest | RingRequestBatch,
        deadline: float,
        done: Callable[[Outcome], None],
    ) -> None:
        """Send a request. `done` is always called, even if sending raises an exception."""
        backlog, size = self._backlog, 0

        def ended(outcome: Outcome) -> None:
            nonlocal size
            left, size = backlog.pop(node_id, 0) - size, 0
            if left:
                backlog[node_id] = left
            done(outcome)

        endpoint = ENDPOINTS.get(type(request), ENDPOINT)
        if endpoint == ENDPOINT and backlog.get(node_id, 0) >= limits.KV_BACKLOG_BYTES:
            done(OverloadedError("too many in-flight requests to the replica owner"))
            return
        try:
            body = encode(request)
            size = len(body)
            backlog[node_id] = backlog.get(node_id, 0) + size
            if self._calls.request_token is None:
                self._calls.post(node_id, endpoint, body, deadline, ended)
            else:
                # Requests are combined and retried in the context of whichever task happens to run
                # the core, so an untrusted client always sends them with its own token.
                with on_behalf_of(None):
                    self._calls.post(node_id, endpoint, body, deadline, ended, gather=True)
        except Exception as error:
            self._on_error("kv", error)
            ended(UncertainError("send failed, but the request may already have been transmitted"))


def stopped_error() -> NoQuorumError:
    return NoQuorumError(
        "the node has stopped; the key-value store is only available inside `async with "
        "microos.open(...)`",
        reason="stopped",
    )


def _size_of(request: RingRequest) -> int:
    return len(request.entry) if isinstance(request, KeyWriteRequest | PaxosAccept) else 0


def _batch_responses(outcome: Outcome, count: int) -> tuple[ReplicaResponse, ...]:
    """Return a batch's responses, which may be truncated, or an empty tuple if the call failed."""
    if isinstance(outcome, MicroosError):
        return ()
    try:
        responses = decode_response_batch(outcome.body).responses
    except RemoteProtocolError:
        return ()
    return responses if len(responses) <= count else ()
