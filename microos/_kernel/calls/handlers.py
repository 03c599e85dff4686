"""Runs the handlers of incoming calls in worker tasks, and tracks how many are running.

Threads: one at a time, like the `CallDriver` that owns the supervisor.
"""

from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from math import inf

from microos._base import limits
from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.concurrency.task_pool import JobRunner
from microos._base.ordered_set import OrderedSet
from microos._base.overload.shedding import Admission, LoadShedder
from microos._base.overload.socket_wait import admit_after_wait
from microos._kernel.calls.call_streams import CallStreams
from microos._kernel.calls.incoming import NO_METADATA, Handler, IncomingCall
from microos._kernel.calls.peer import FROM_HANDLER, CallPeer
from microos._kernel.calls.priority import CallPriority, Turn, no_room
from microos._kernel.calls.streams import ItemSender
from microos._kernel.execution.handle import call_depth
from microos._kernel.execution.portal.threads import after_abandoned
from microos._kernel.execution.scheduler import Cancellable, Scheduler
from microos.errors import MicroosError, RemoteError, UnavailableError
from microos.rpc.effects import CallArrived
from microos.rpc.messages import (
    COMMAND,
    DEPTH_BITS,
    DEPTH_SHIFT,
    DRAINING,
    FOR_PEERING,
    STREAMS,
    HandlerResponse,
    LoadReport,
)

HandlerResult = bytes | HandlerResponse | MicroosError

_NO_CALL = 0
"""The call ID of a handler that doesn't belong to a call. Real IDs start at 1."""

_WITHOUT_DEPTH = ~DEPTH_BITS
"""Masks the nesting depth out of a call's flags."""


@dataclass(eq=False, repr=False)
class HandlerSupervisor:
    """Starts and tracks a node's handlers.

    Args:
        pump_soon: Sends the responses that a peer's connection has queued.
        nobody: A placeholder peer for handlers that don't belong to a call.
    """

    _scheduler: Scheduler
    _streams: CallStreams
    _pump_soon: Callable[[CallPeer], None]
    _on_error: Callable[[str, Exception], None]
    _nobody: CallPeer

    def __post_init__(self) -> None:
        self._running: defaultdict[str, int] = defaultdict(int)
        """The number of running handlers of each service."""
        self._running_elsewhere: dict[str, int] = {}
        """The same for the node's other supervisor, which runs in another thread."""
        self.workers: JobRunner | None = None
        """The worker pool, or None if the node isn't running."""
        self.shedders: dict[str, LoadShedder] = {}
        """The load shedder of each endpoint that has one."""
        self._peering_shedders: dict[str, LoadShedder] = {}
        """Those for other clusters' calls, whose deadlines mustn't get our own calls shed."""
        self.prioritized: set[str] = set()
        """The endpoints at which the calls of other clusters yield to our own."""
        self._priority = CallPriority()
        self.count_shed: Callable[[str], None] = lambda endpoint: None
        """Adds a call that has been shed to the metrics."""
        self.undrained: OrderedSet[str] = OrderedSet()
        """The endpoints that continue to be served during shutdown."""
        self.scopes: dict[Cancellable, bool] = {}
        """The cancel scope of each running handler, and whether shutdown waits for it."""
        self.draining = False
        self.progressed = ResettableEvent()
        """Set to prompt `CallDriver.drain` to recheck whether draining is complete."""
        self.rejected_count = 0

    def run_in(self, workers: JobRunner) -> None:
        """Start accepting calls, and run their handlers in `workers`."""
        self.workers = workers

    def pair_with(self, other: HandlerSupervisor) -> None:
        """Make both supervisors include each other's handlers in their counts and load reports."""
        self._running_elsewhere = other._running
        other._running_elsewhere = self._running
        self._priority = other._priority

    def accept(self, peer: CallPeer, call: CallArrived, handler: Handler) -> None:
        """Start the handler of a call, or reject the call if the node is stopping or full."""
        if (self.draining and call.endpoint not in self.undrained) or self.workers is None:
            load = LoadReport(in_flight=self.running, service_us=0, flags=DRAINING)
            peer.connection.fail(call.id, self.rejection(call.endpoint), load)
            return

        # Shed the call here, before it has cost a task, a span or the decoding of its arguments.
        endpoint = call.endpoint
        scheduler = self._scheduler
        now = scheduler.now()
        budget = call.deadline - now
        is_own = not call.flags & FOR_PEERING
        admission = None
        if (shedder := self.shedders.get(endpoint)) is not None:
            if not is_own:
                if endpoint not in self._peering_shedders:
                    self._peering_shedders[endpoint] = LoadShedder(endpoint)
                shedder = self._peering_shedders[endpoint]
            admission = admit_after_wait(shedder, now, budget, call.waited)
            if admission is None:
                if is_own:
                    self._priority.shed_own()
                self.count_shed(endpoint)
                load = LoadReport(in_flight=shedder.running, service_us=0)
                peer.connection.fail(call.id, shedder.rejection(), load)
                return

        turn = None
        if endpoint in self.prioritized:
            if is_own:
                usual = 0.0 if shedder is None else shedder.usual_latency
                turn = self._priority.start_own(
                    endpoint, scheduler, now, budget, call.waited, usual
                )
            else:
                depth = (call.flags & DEPTH_BITS) >> DEPTH_SHIFT
                turn = self._priority.start_other(endpoint, scheduler, now, call.waited, depth)

        peer.scopes[call.id] = None
        if call.flags & STREAMS:
            # Register the stream now, because the first pull request follows immediately.
            peer.streams[FROM_HANDLER, call.id] = ItemSender(call.endpoint, self._scheduler)
        self.workers.start(self._handle, peer, call, handler, admission, turn)

    def start(self, endpoint: str, handler: Handler) -> None:
        """Run a handler outside any call, and discard its result.

        Raises:
            UnavailableError: If the node is shutting down.
        """
        if self.draining or self.workers is None:
            raise self.rejection(endpoint)
        call = CallArrived(_NO_CALL, endpoint, body=b"", deadline=inf, attempt=1, metadata=None)
        self.workers.start(self._handle, self._nobody, call, handler, None, None)

    @property
    def running(self) -> int:
        """The number of running handlers. Threads: any."""
        return sum(self.running_by_service().values())

    def running_by_service(self) -> dict[str, int]:
        """Return the number of running handlers per service, omitting idle services.

        Threads: any.
        """
        # Copy the counts first, because another thread may add a service at any time.
        return dict(Counter(dict(self._running)) + Counter(dict(self._running_elsewhere)))

    async def _handle(
        self,
        scope: Cancellable,
        peer: CallPeer,
        call: CallArrived,
        handler: Handler,
        admission: Admission | None,
        turn: Turn | None,
    ) -> None:
        """Run one handler, and send its result or exception to the caller."""
        started = self._scheduler.now()
        has_streams = call.flags & STREAMS
        is_call = call.id != _NO_CALL  # A handler from `start` has no caller, and always runs.
        if is_call and not self._try_to_begin(scope, peer, call, started):
            if admission is not None:
                admission.end(started, is_finished=False)
            if turn is not None:
                turn.end()
            return

        service = call.endpoint.rpartition(".")[0]
        self._running[service] += 1
        delays_shutdown = call.endpoint not in self.undrained
        self.scopes[scope] = delays_shutdown

        result: HandlerResult | None = None  # It stays None if the handler is cancelled.
        try:
            if turn is not None and not turn.has_started:
                # Load reports must leave out the wait. Our own calls don't share it, and would all
                # go to the instance with the shortest line, however long its real queue is.
                self._running[service] -= 1
                try:
                    has_room = await turn.wait(call.deadline)
                finally:
                    self._running[service] += 1
                if not has_room:
                    if admission is not None:
                        admission.discard()
                    self.count_shed(call.endpoint)
                    raise no_room(call.endpoint)
                started = self._scheduler.now()
            streams = self._streams.of_handler(peer, call.id) if has_streams else None
            # A call normally comes from the peer's service, but an admin command comes from no
            # service.
            source = "" if call.flags & COMMAND else peer.service
            # The arguments are positional because this runs for every call.
            incoming = IncomingCall(
                call.endpoint,
                call.body,
                peer.node_id,
                call.deadline,
                call.attempt,
                call.metadata or NO_METADATA,
                call.flags & _WITHOUT_DEPTH,
                call.span,
                streams,
                source,
                call.token,
                admission,
            )
            result = await handler(incoming)
        except MicroosError as error:
            result = error
        except Exception as error:
            result = self.remote_error(call.endpoint, error)
        finally:
            self._running[service] -= 1
            if admission is not None:
                admission.end(self._scheduler.now(), result is not None)
            if turn is not None and result is not None:
                turn.end(is_finished=True)
            elif turn is not None:  # A `def` handler keeps running after it has been cancelled.
                after_abandoned(turn.end)
            if has_streams:
                peer.streams.pop((FROM_HANDLER, call.id), None)
                peer.readers.pop(call.id, None)

            # The driver removes this entry if the caller cancels, times out or disconnects.
            is_caller_waiting = peer.scopes.pop(call.id, None) is not None
            try:
                if is_caller_waiting and result is not None:
                    running = self._running[service] + self._running_elsewhere.get(service, 0)
                    self._respond(peer, call.id, result, running, started)
            finally:
                # A shutdown waits for this entry to disappear. If we removed it before responding,
                # the node's thread could go on to close the connection, and lose the response.
                del self.scopes[scope]
                del result  # An error's traceback leads back to this frame.
                if self.draining:
                    self.progressed.set()

    def _try_to_begin(
        self, scope: Cancellable, peer: CallPeer, call: CallArrived, now: float
    ) -> bool:
        """Tie an accepted call to the current task, or return False if its handler mustn't run."""
        # The call may have been cancelled since `accept`. Check its deadline as well, because after
        # the process has stalled, this task can run before the deadline's timer does.
        if call.id not in peer.scopes or now >= call.deadline:
            peer.streams.pop((FROM_HANDLER, call.id), None)
            return False
        is_congested = peer.connection.is_blocked and peer.connection.is_congested(call.id)
        if is_congested and not call.flags & STREAMS:
            # Another response would only add to the backlog. The driver delivers the call again
            # once the caller has caught up.
            del peer.scopes[call.id]
            peer.deferred[call.id] = call
            return False
        peer.scopes[call.id] = scope
        # The handler's own calls use the next lane, so they never wait for this call's permit.
        depth = ((call.flags & DEPTH_BITS) >> DEPTH_SHIFT) + 1
        call_depth.set(depth if depth < limits.RPC_DEPTHS else limits.RPC_DEPTHS - 1)
        return True

    def _respond(
        self, peer: CallPeer, id: int, result: HandlerResult, running: int, started: float
    ) -> None:
        service_us = int((self._scheduler.now() - started) * 1e6)
        flags = DRAINING if self.draining else 0
        load = LoadReport(running, service_us, flags=flags)
        if isinstance(result, bytes):
            peer.connection.respond(id, result, load)
        elif isinstance(result, HandlerResponse):
            peer.connection.respond(id, result.body, load, result.metadata)
        else:
            peer.connection.fail(id, result, load)
        self._pump_soon(peer)

    def rejection(self, endpoint: str) -> UnavailableError:
        """Count a call that was rejected during shutdown, and return the error for it."""
        self.rejected_count += 1
        return UnavailableError(
            f"{endpoint} was not started: the node is shutting down; retry on another instance",
            reason="draining",
        )

    def remote_error(self, endpoint: str, error: Exception) -> MicroosError:
        """Report an unexpected exception from a handler, and return the error for its caller."""
        self._on_error("calls", error)
        return RemoteError(f"{endpoint}: the handler raised {type(error).__name__}")
