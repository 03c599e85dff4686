"""Connect the store's core to the node: requests over calls, time, members, the ring.

    bucket ─▶ StoreCore ─▶ kernel.calls.post ─▶ ... ─▶ kernel.calls.serve_inline ─▶ StoreCore.serve
      ▲                 │ done
      └── rescheduled ──┘

All requests that operations send to one node in one turn of the loop travel as one call, `RingRequestBatch`.
So under load tens of requests share the cost of a call. A single request is sent at once.

Requests of other nodes are answered by the task that reads their link, because they are bounded
and never wait. Only conditional writes and polls for changes are answered later.

Each kind of request has an endpoint, and thus a call budget, of its own (`ENDPOINTS`).

The simulator's fast layer runs this driver on its event heap (`tests/sim/store_driver.py`).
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
    # A relayed write waits for requests to replicas, so the two must not compete for slots.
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
"""The requests that don't go to `ENDPOINT`."""

REPORT_INTERVAL_MIN = 0.25
"""Least time between two reports to the leader [s]."""

REPORT_REPEAT_INTERVAL = 1.0
"""Time after which a report is repeated while slots are joint: the leader may be new [s]."""

PROGRESS_INTERVAL = 1.0
"""Least seconds between two announcements of how far this node has filled its replicas."""


class StoreDriver:
    """The store of one node.

    Args:
        participates: Whether this node is to own keys.
    """

    def __init__(self, kernel: Kernel, settings: KvSettings, *, participates: bool) -> None:
        self._kernel = kernel
        self._settings = settings
        self._participates = participates
        self._clock = kernel.runtime.clock
        self._core: StoreCore | None = None
        self._has_stopped = False
        self._waiting: dict[int, trio.lowlevel.Task | None] = {}
        """By operation: the task that waits for it; None while that is not parked yet."""
        self._results: dict[int, object] = {}
        """Of completed operations, until their tasks run."""
        self._later: dict[int, DeferredResponder] = {}
        self._handle = 0
        self._pumping = False
        self._reported: tuple[int, int] = (0, 0)
        """Ring revision and number of whole copies in the last report to the leader."""
        self._reported_at = -inf
        self._report_at = inf
        self._in_sync_epoch = 0
        """The newest ring epoch in which all copies here were whole, as announced to all."""
        self._has_draining_owner = False
        self._progress = (0, False)
        """The fill progress as last announced."""
        self._progress_due = -inf
        self._moved = trio.Event()
        self._operations_started = trio.Event()
        """Operations have begun whose requests are still to be sent."""
        self._alarm = Alarm(self._clock, self._deadline, self._wake)
        runtime = kernel.runtime
        self.updates: UpdateCombiner[bytes | None] = UpdateCombiner(
            "kv.updates", runtime.clock, runtime.random("kv.updates"), kernel.tasks.spawn
        )
        self._capacity = WeightedSemaphore("kv.operations", self._clock, limits.KV_OPERATIONS_MAX)
        self._backlog: dict[NodeId, int] = {}
        """By node: bytes of the requests that it has not responded to yet."""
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
            "Duration of reads and writes of the store.",
        )
        kernel.machines.on_cluster_replaced(self._reset)
        kernel.telemetry.add_queues(self._queues)
        kernel.telemetry.add_queues(self.updates.queues)

    # Life.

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
        """Forget the ring of a cluster that is gone, and fail the operations on it."""
        if self._core is None:
            return
        for number in list(self._waiting):
            self._finish(
                number,
                UncertainError(
                    "another cluster has replaced the one that this was sent to; try again",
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
        """Wait until `is_ready`; without a bound."""
        while not self.is_ready:
            if self._moved.is_set():
                self._moved = trio.Event()  # One event for all waiting tasks.
            await self._moved.wait()

    @property
    def is_ready(self) -> bool:
        """Whether this process is in the ring, and no slot of the ring lacks a copy.

        Unlike the node's readiness (`_handover.py`), this describes the whole ring and doesn't
        latch. A node that owns no keys only waits for the ring to exist.
        """
        if not self._participates:
            return self._kernel.ring.current()[0].number > 0
        return self._core is not None and self._core.ring.number > 0 and not self.under_replicated

    def _handover_backlog(self) -> HandoverBacklog | None:
        self.core.anti_entropy.shorten_grace(self._clock.now())
        self._alarm.moved()
        return handover_backlog(self._kernel, self.core)

    def _announce_progress(self, core: StoreCore) -> None:
        """Show draining owners that their data is moving, even while no slot is complete."""
        progress = (core.anti_entropy.entries_filled, core.anti_entropy.is_full)
        if progress != self._progress and self._clock.now() >= self._progress_due:
            self._progress, self._progress_due = progress, self._clock.now() + PROGRESS_INTERVAL
            self._kernel.members.adverts.set_fill_progress(*progress)

    # Members and the ring.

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
        """Run one operation of the core; return its result.

        Args:
            name: Of its span.
            begin: Begins it, given the core and the time; returns its number.
            deadline: Until when it waits if too many operations are in flight.
            size: Bytes that it writes.

        Raises:
            MicroosError: The operation has failed.
        """
        waiting, units = self._waiting, 1 + size // limits.KV_OPERATION_BYTES
        with self._kernel.telemetry.recorder.span("store", name, durations=self.durations):
            await self._capacity.acquire(deadline, units)
            try:
                core = self._running_core()
                # Hot path: the task is parked and rescheduled, without an event or a channel.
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
            # The core would still store the value, and acknowledge a write that nobody can read.
            raise NoQuorumError(
                "the node has stopped; use the store inside `async with microos.open(...)`",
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
        """Begin operations in the same turn, so that they share requests. Arguments as for `run`.

        Returns:
            The result or the MicroosError of each, in order.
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
        """Wait for the end of an operation."""
        waiting = self._waiting

        def abort(_: object) -> trio.lowlevel.Abort:
            del waiting[number]
            core.cancel(number, self._clock.now())
            self._pump(core)
            return trio.lowlevel.Abort.SUCCEEDED

        waiting[number] = trio.lowlevel.current_task()
        await trio.lowlevel.wait_task_rescheduled(abort)

    async def wait_for_newer(self, slot: int, name: bytes, known: bytes) -> bytes:
        """Wait until an owner has a newer entry of a key; return the head of the newest known one.

        Args:
            known: The head of the newest entry known so far. It is returned if the key must be read
                again for another reason, such as new access rules.
        """
        self._running_core()
        with self._kernel.access_control.until_rules_change():
            return await self._watches.wait_for_newer(slot, name, known)
        return known

    async def sleep(self, seconds: float) -> None:
        await self._clock.sleep_until(self._clock.now() + seconds)

    def _request(self, body: bytes, sender: NodeId, later: DeferredResponder) -> bytes | None:
        """Answer a request of another node.

        Raises:
            RemoteProtocolError: The body is not a request.
        """
        core = self._core
        request = decode_request(body)
        if core is None:
            raise RemoteProtocolError("expected a node that has started, found one that has not")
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
        """Answer in order, as many as fit a page; the sender repeats the others one by one."""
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

    # Turns of the core.

    def _pump(self, core: StoreCore) -> None:
        """Carry out the core's effects until there are none."""
        if self._pumping:
            return
        self._pumping = True
        try:
            while core.has_effects:
                effects = core.take()
                # First, and unable to raise: nothing else would wake these tasks.
                for number, result in effects.done:
                    self._finish(number, result)
                try:
                    self._perform(core, effects)
                except Exception as error:
                    # A node whose answer was not sent gives up at its deadline.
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
        """Let the task that waits for an operation continue."""
        if number in self._waiting:
            self._results[number] = result
            task = self._waiting.pop(number)
            if task is not None:
                trio.lowlevel.reschedule(task)

    def _perform(self, core: StoreCore, effects: StoreEffects) -> None:
        """Send requests and answers."""
        self._send_all(core, effects.requests)
        for handle, response in effects.responses:
            self._later.pop(handle)(encode(response))

    async def _flush_new_operations(self) -> None:
        """Send the requests of all operations that began in this turn of the loop."""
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
                    self._send(core, send)  # Its answer did not fit into the page.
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
        """Send a request. An exception counts as silence: background work has no other deadline."""
        backlog, size = self._backlog, 0

        def ended(outcome: Outcome) -> None:
            nonlocal size
            left, size = backlog.pop(node_id, 0) - size, 0
            if left:
                backlog[node_id] = left
            done(outcome)

        endpoint = ENDPOINTS.get(type(request), ENDPOINT)
        if endpoint == ENDPOINT and backlog.get(node_id, 0) >= limits.KV_BACKLOG_BYTES:
            done(OverloadedError("the replica is too far behind"))
            return
        try:
            body = encode(request)
            size = len(body)
            backlog[node_id] = backlog.get(node_id, 0) + size
            self._kernel.calls.post(node_id, endpoint, body, deadline, ended)
        except Exception as error:
            self._kernel.telemetry.internal_error("kv", error)
            ended(UncertainError("sending failed, so the request may have left"))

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
        """Tell the leader which copies are whole; repeat it while any are reported."""
        revision, ready = core.report()
        self._reported = (revision, len(ready))
        self._reported_at = now
        self._report_at = now + REPORT_REPEAT_INTERVAL if ready else inf
        if ready:
            self._kernel.ring.report(InSyncReport(core.me, revision, slot_set(ready)))

    # State.

    @property
    def core(self) -> StoreCore:
        """The core. A node that owns no keys starts it here.

        Raises:
            NoQuorumError: The node has not started yet.
        """
        if self._core is None:
            if self._participates or not self._kernel.tasks.has_started:
                raise NoQuorumError("the node has not started yet", reason="replicas")
            # A node that owns no keys needs the core only once it uses the store.
            self._start()
            self._kernel.tasks.spawn(self._run)
        assert self._core is not None
        return self._core

    @property
    def under_replicated(self) -> int:
        """How many slots of the whole ring may lack a copy; all until this process is in the ring.

        The ring may be whole without it and yet have a single copy of each key.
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
    """Return the answers to the first of `count` requests; none if they did not arrive."""
    if isinstance(outcome, MicroosError):
        return ()
    try:
        responses = decode_response_batch(outcome.body).responses
    except RemoteProtocolError:
        return ()
    return responses if len(responses) <= count else ()
