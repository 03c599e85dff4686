"""Drives the store core on a node, connecting it to RPC, the clock, membership and the ring.

    bucket ─▶ StoreCore ─▶ kernel.calls.post ─▶ ... ─▶ kernel.calls.serve_inline ─▶ StoreCore.serve
      ▲                 │ done
      └── rescheduled ──┘

Requests sent to the same node during one event loop iteration are combined into a single
`RingRequestBatch`, so under load the cost of one RPC is amortized over dozens of requests. When
there is only one request, it is sent immediately. Handling an incoming request takes a bounded
amount of work and never blocks, so requests are served inline by the connection's reader task.
Responses are deferred only for conditional writes and long polls.

Each category of request has its own endpoint, and therefore its own concurrency limit
(`ENDPOINTS`).

The simulator's `cores` layer runs this driver on its event heap (`tests/sim/store_driver.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf

import trio

from microos._base import limits
from microos._base.alarm import Alarm
from microos._base.codec import encode
from microos._base.types import NodeId
from microos._cluster.calls.capacity import WeightedSemaphore
from microos._cluster.calls.driver import BATCH_THRESHOLD
from microos._cluster.calls.outgoing import Outcome
from microos._cluster.calls.peer import DeferredResponder
from microos._cluster.combiner import UpdateCombiner
from microos._cluster.kernel import Kernel
from microos._cluster.shutdown.handover import HandoverBacklog
from microos._cluster.statistics import QueueStatistics, names_of
from microos._telemetry.durations import SpanDurations
from microos.errors import (
    MicroosError,
    NoQuorumError,
    OverloadedError,
    RemoteProtocolError,
    UnavailableError,
    UncertainError,
)
from microos.kv._handover import draining_owners, handover_backlog, missing_replicas
from microos.kv._watches import KeyWatches
from microos.ring.core import (
    LiveMembersChanged,
    RingChanged,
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
    RingResponseBatch,
    SingleKeyRequest,
    StoreTombstonesRequest,
    WatchKeysRequest,
    decode_request,
    decode_response,
    decode_response_batch,
)
from microos.ring.planner import InSyncReport
from microos.ring.ring import SLOTS, slot_set
from microos.settings import KvSettings

ENDPOINT = "microos.kv"

ENDPOINTS: dict[type, str] = {
    # Relayed writes use a separate endpoint, because they wait on replica requests and could
    # deadlock if both shared a concurrency limit.
    CoordinateRequest: "microos.kv.relay",
    ForwardToCoordinator: "microos.kv.forward",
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

REPORT_INTERVAL_MIN = 0.25
"""Minimum seconds between in-sync reports to the Raft leader."""

REPORT_REPEAT_INTERVAL = 1.0
"""Seconds after which an in-sync report is resent, in case the Raft leader has changed."""

PROGRESS_INTERVAL = 1.0
"""Minimum seconds between announcements of this node's progress in filling its replicas."""


class StoreDriver:
    """Runs one node's `StoreCore`.

    Args:
        participates: Whether this node should own keys.
    """

    def __init__(self, kernel: Kernel, settings: KvSettings, *, participates: bool) -> None:
        self._kernel = kernel
        self._settings = settings
        self._participates = participates
        self._clock = kernel.runtime.clock
        self._core: StoreCore | None = None
        self._has_stopped = False
        self._waiting: dict[int, trio.lowlevel.Task | None] = {}
        """The task waiting for each operation, or None if that task hasn't been suspended yet."""
        self._results: dict[int, object] = {}
        """The results of completed operations whose tasks haven't resumed yet."""
        self._later: dict[int, DeferredResponder] = {}
        self._handle = 0
        self._pumping = False
        self._reported: tuple[int, int] = (0, 0)
        """The ring revision and the number of in-sync replicas last reported to the leader."""
        self._reported_at = -inf
        self._report_at = inf
        self._in_sync_epoch = 0
        """The latest ring epoch in which this node has advertised that it is fully in sync."""
        self._has_draining_owner = False
        self._progress = (0, False)
        """The last announced progress: entries copied, and whether memory is exhausted."""
        self._progress_due = -inf
        self._moved = trio.Event()
        self._operations_started = trio.Event()
        """Set when new operations have requests waiting to be sent."""
        self._alarm = Alarm(self._clock, self._deadline, self._wake)
        runtime = kernel.runtime
        self.updates: UpdateCombiner[bytes | None] = UpdateCombiner(
            "kv.updates", runtime.clock, runtime.random("kv.updates"), kernel.tasks.spawn
        )
        self._capacity = WeightedSemaphore("kv.operations", self._clock, limits.KV_OPERATIONS_MAX)
        self._backlog: dict[NodeId, int] = {}
        """The total size in bytes of the in-flight requests to each node."""
        self._watches = KeyWatches(self._clock, lambda: self.core, self._post)
        for endpoint in dict.fromkeys((ENDPOINT, *ENDPOINTS.values())):
            kernel.calls.serve_inline(endpoint, self._request)
        kernel.members.on_change(self._members_changed)
        kernel.ring.on_change(self._ring_changed)
        if participates:
            kernel.tasks.on_start(self._run)
            kernel.readiness.add_condition(lambda: missing_replicas(kernel, self.core))
            kernel.shutdown.add_handover("kv", self._handover_backlog)
        self.durations = SpanDurations(
            kernel.telemetry.metrics,
            "microos_kv_duration_seconds",
            "Duration of key-value store operations.",
        )
        kernel.machines.on_cluster_replaced(self._reset)
        kernel.telemetry.add_queues(self._queues)
        kernel.telemetry.add_queues(self.updates.queues)

    # Lifecycle.

    async def _run(self) -> None:
        if self._core is None:
            self._start()
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._alarm.run)
                nursery.start_soon(self._flush_new_operations)
        finally:
            self._has_stopped = True
            self._watches.close()

    def _reset(self) -> None:
        """Reset the store after the cluster has been replaced, failing all running operations."""
        if self._core is None:
            return
        for number in list(self._waiting):
            self._finish(
                number,
                UncertainError(
                    "the node switched to a different cluster while the operation was in flight; "
                    "retry the operation",
                    reason="connection_lost",
                ),
            )
        self._start()

    def _start(self) -> None:
        last = 0 if self._core is None else self._core.last_operation
        self._core = StoreCore(
            self._kernel.ring.owner,
            self._settings,
            random=self._kernel.runtime.random("kv"),
            now=self._clock.now(),
            wall=self._clock.wall(),
            last_operation=last,
            name_of=lambda node: names_of(self._kernel.members.all()).get(node) or node,
        )
        self._members_changed()
        self._ring_changed()

    async def wait_ready(self) -> None:
        """Wait, without a timeout, until `is_ready` is true."""
        while not self.is_ready:
            if self._moved.is_set():
                self._moved = trio.Event()  # All waiting tasks share one event.
            await self._moved.wait()

    @property
    def is_ready(self) -> bool:
        """Whether this process is in the ring and every slot is fully replicated.

        Unlike the node's readiness (`_handover.py`), this property reflects the state of the whole
        ring and can revert to false. On a node that owns no keys, it is true as soon as the ring
        exists.
        """
        if not self._participates:
            return self._kernel.ring.current()[0].number > 0
        return self._core is not None and self._core.ring.number > 0 and not self.under_replicated

    def _handover_backlog(self) -> HandoverBacklog | None:
        self.core.anti_entropy.shorten_grace(self._clock.now())
        self._alarm.moved()
        return handover_backlog(self._kernel, self.core)

    def _announce_progress(self, core: StoreCore) -> None:
        """Announce fill progress, so that draining nodes see it even before a slot is complete."""
        progress = (core.anti_entropy.entries_filled, core.anti_entropy.is_full)
        if progress != self._progress and self._clock.now() >= self._progress_due:
            self._progress, self._progress_due = progress, self._clock.now() + PROGRESS_INTERVAL
            self._kernel.members.adverts.set_fill_progress(*progress)

    # Membership and ring changes.

    def _members_changed(self) -> None:
        core = self._core
        if core is not None:
            views = self._kernel.members.adverts.views()
            core.receive(LiveMembersChanged.from_views(views), self._clock.now())
            self._has_draining_owner = bool(draining_owners(core.ring, views))
            self._watches.reroute()
            self._pump(core)

    def _ring_changed(self) -> None:
        self._moved.set()
        core = self._core
        if core is not None:
            core.receive(RingChanged(self._kernel.ring.current()[0]), self._clock.now())
            core.anti_entropy.exchange_clocks()
            self._watches.reroute()
            self._pump(core)

    # Operations.

    def deadline_after(self, seconds: float) -> float:
        return self._clock.now() + seconds

    async def run(
        self, name: str, begin: Callable[[StoreCore, float], int], deadline: float, size: int = 0
    ) -> object:
        """Run one core operation and return its result.

        Args:
            name: The name of the operation's span.
            begin: Starts the operation, given the core and the current time, and returns its
                number.
            deadline: When to stop queueing if too many operations are in flight.
            size: The number of bytes that the operation writes.

        Raises:
            MicroosError: If the operation fails.
        """
        waiting, units = self._waiting, 1 + size // limits.KV_OPERATION_BYTES
        with self._kernel.telemetry.recorder.span("store", name, durations=self.durations):
            await self._capacity.acquire(deadline, units)
            try:
                core = self._running_core()
                # Park and reschedule the task directly, which is cheaper than an event or a
                # channel.
                number = begin(core, self._clock.now())
                waiting[number] = None
                if len(waiting) < BATCH_THRESHOLD or core.has_results:
                    self._pump(core)
                else:
                    self._operations_started.set()
                if number in waiting:
                    await self._park(core, number)
                    result = self._results.pop(number)
                else:
                    result = self._results.pop(number)
                    await trio.lowlevel.checkpoint()
            finally:
                self._capacity.release(units)
            if isinstance(result, MicroosError):
                raise result
        return result

    def _running_core(self) -> StoreCore:
        if self._has_stopped:
            # A stopped core would still store and acknowledge a write that could never be read.
            raise NoQuorumError(
                "the node has stopped; the key-value store is only available inside `async with "
                "microos.open(...)`",
                reason="stopped",
            )
        return self.core

    async def run_all(
        self,
        name: str,
        begin: Sequence[Callable[[StoreCore, float], int]],
        deadline: float,
        size: int = 0,
    ) -> list[object]:
        """Like `run`, but start several operations together so that their requests are batched.

        Returns:
            Each operation's result or `MicroosError`, in order.
        """
        waiting, units = self._waiting, len(begin) + size // limits.KV_OPERATION_BYTES
        begun: list[int | MicroosError] = []
        with self._kernel.telemetry.recorder.span("store", name, durations=self.durations):
            try:
                await self._capacity.acquire(deadline, units)
            except OverloadedError as error:
                return [error] * len(begin)
            try:
                core = self._running_core()
                for begin_one in begin:
                    try:
                        number = begin_one(core, self._clock.now())
                    except MicroosError as error:
                        begun.append(error)
                    else:
                        begun.append(number)
                        waiting[number] = None
                self._pump(core)
                for each in begun:
                    if each in waiting:
                        await self._park(core, each)
                await trio.lowlevel.checkpoint()
                return [self._results[each] if isinstance(each, int) else each for each in begun]
            finally:
                self._capacity.release(units)
                for each in begun:
                    if isinstance(each, int):
                        if waiting.pop(each, self) is None:
                            core.cancel(each, self._clock.now())
                        self._results.pop(each, None)

    async def _park(self, core: StoreCore, number: int) -> None:
        """Suspend the current task until an operation completes."""
        waiting = self._waiting

        def abort(_: object) -> trio.lowlevel.Abort:
            del waiting[number]
            core.cancel(number, self._clock.now())
            self._pump(core)
            return trio.lowlevel.Abort.SUCCEEDED

        waiting[number] = trio.lowlevel.current_task()
        await trio.lowlevel.wait_task_rescheduled(abort)

    async def wait_for_newer(self, slot: int, name: bytes, known: bytes) -> bytes:
        """Wait until an owner has a newer entry for a key, and return the newest known header.

        Args:
            known: The header of the newest entry seen so far. It is returned unchanged if the key
                must be reread for another reason, such as a policy change.
        """
        self._running_core()
        with self._kernel.access_control.until_rules_change():
            return await self._watches.wait_for_newer(slot, name, known)
        return known

    async def sleep(self, seconds: float) -> None:
        await self._clock.sleep_until(self._clock.now() + seconds)

    def _request(self, body: bytes, sender: NodeId, later: DeferredResponder) -> bytes | None:
        """Serve a request from another node.

        Raises:
            RemoteProtocolError: If the body is not a valid request.
        """
        core = self._core
        request = decode_request(body)
        if core is None:
            raise RemoteProtocolError(
                "received a key-value store request before the node had started"
            )
        if isinstance(request, RingRequestBatch):
            responses = self._serve_batch(core, request, sender)
            if core.has_effects:
                self._pump(core)
            return encode(responses)
        self._handle += 1
        response = core.serve(request, sender, self._clock.now(), self._handle)
        if response is None:
            self._later[self._handle] = later
        if core.has_effects:
            self._pump(core)
        return None if response is None else encode(response)

    def _serve_batch(
        self, core: StoreCore, many: RingRequestBatch, sender: NodeId
    ) -> RingResponseBatch:
        """Serve as many requests as fit in one response page. The sender retries the rest."""
        now, size = self._clock.now(), 0
        responses: list[ReplicaResponse] = []
        for request in many.requests:
            response = core.serve(request, sender, now, 0)
            assert isinstance(response, ReplicaResponse)
            size += len(response.entry or b"")
            if responses and size > limits.KV_PAGE_BYTES:
                break
            responses.append(response)
        return RingResponseBatch(tuple(responses))

    # Running the core.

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
                    self._kernel.telemetry.internal_error("kv", error)
        finally:
            self._pumping = False
        self._moved.set()
        revision, ready = core.report()
        if (revision, len(ready)) != self._reported:
            self._report_at = min(self._report_at, self._reported_at + REPORT_INTERVAL_MIN)
        in_sync = core.in_sync_epoch
        if in_sync > self._in_sync_epoch:
            self._in_sync_epoch = in_sync
            self._kernel.members.adverts.set_in_sync_epoch(in_sync)
        if self._has_draining_owner or core.anti_entropy.is_full != self._progress[1]:
            self._announce_progress(core)
        self._alarm.moved()

    def _finish(self, number: int, result: object) -> None:
        """Resume the task that is waiting for an operation."""
        if number in self._waiting:
            self._results[number] = result
            task = self._waiting.pop(number)
            if task is not None:
                trio.lowlevel.reschedule(task)

    def _perform(self, core: StoreCore, effects: StoreEffects) -> None:
        """Send the core's requests and responses."""
        self._send_all(core, effects.requests)
        for handle, response in effects.responses:
            self._later.pop(handle)(encode(response))

    async def _flush_new_operations(self) -> None:
        """Send the requests of all operations started in this event loop iteration."""
        while True:
            await self._operations_started.wait()
            self._operations_started = trio.Event()
            self._pump(self.core)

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
            now, receive = self._clock.now(), core.receive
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
            now = self._clock.now()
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
            self._kernel.calls.post(node_id, endpoint, body, deadline, ended)
        except Exception as error:
            self._kernel.telemetry.internal_error("kv", error)
            ended(UncertainError("send failed, but the request may already have been transmitted"))

    def _deadline(self) -> float:
        return min(self._core.deadline, self._report_at) if self._core is not None else inf

    def _wake(self) -> None:
        core, now = self._core, self._clock.now()
        if core is not None:
            if now >= self._report_at:
                self._report(core, now)
            core.wake(now)
            self._pump(core)

    def _report(self, core: StoreCore, now: float) -> None:
        """Report in-sync replicas to the Raft leader, and schedule the report to be resent."""
        revision, ready = core.report()
        self._reported = (revision, len(ready))
        self._reported_at = now
        self._report_at = now + REPORT_REPEAT_INTERVAL if ready else inf
        if ready:
            self._kernel.ring.report(InSyncReport(core.me, revision, slot_set(ready)))

    # State.

    @property
    def core(self) -> StoreCore:
        """The store core. A node that owns no keys starts it lazily, on first use.

        Raises:
            NoQuorumError: If the node hasn't started yet.
        """
        if self._core is None:
            if self._participates or not self._kernel.tasks.has_started:
                raise NoQuorumError("the node has not started yet", reason="replicas")
            self._start()
            self._kernel.tasks.spawn(self._run)
        assert self._core is not None
        return self._core

    @property
    def under_replicated(self) -> int:
        """The number of slots that may lack a replica.

        Until this node has joined the ring, all slots are reported as under-replicated, because a
        ring with fewer members could be fully in sync and still have just one replica of each key.
        """
        core = self.core
        if self._participates and all(member.owner != core.me for member in core.ring.members):
            return SLOTS
        return core.under_replicated

    def _queues(self) -> tuple[QueueStatistics, ...]:
        return (self._capacity.statistics(),)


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
