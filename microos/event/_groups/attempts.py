"""Runs a durable handler on the events that a consumer's core delivers.

    core ── deliveries ─▶ `AttemptRunner` ── one batch ─▶ the handler's event loop
         ◀─ outcomes ───                 ◀─ one batch ──

An `async def` handler's attempts run in the application's loop. A `def` handler's attempts run in
the node's loop, where each one waits for a thread of its own. Either way, the node's thread
enforces the timeouts, so that it notices a blocked loop. A failed attempt is only reported once its
handler has fully exited, so that it can't overlap with a retry here or on the partition's next
owner.

Threads: node only.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NoReturn, Protocol

import msgspec
import trio

from microos._base.concurrency.task_pool import TaskPool
from microos._base.encoding.codec import encode
from microos._base.failures.exceptions import (
    mark_as_request_error,
)
from microos._base.ordered_set import OrderedSet
from microos._base.telemetry.log_record import safe_str
from microos._base.telemetry.span import EVENT_ID
from microos._base.values.secrets import without_marker
from microos._kernel.calls.incoming import NO_METADATA, IncomingCall
from microos._kernel.consensus.sessions.session import NodeSession
from microos._kernel.execution.batches import BatchJob, BatchRunnerFactory
from microos._kernel.kernel import Kernel
from microos.errors import MicroosError, RejectedError, UnavailableError, root_cause
from microos.event._groups.delivery import EventDelivery
from microos.event._log.kept import group_tag
from microos.event._messages.transient import MessageSubscriber
from microos.event._record import (
    EventRecord,
    StoredEvent,
    build_event,
    effective_id,
    has_json,
    packed_value,
)
from microos.event._topic import DurableSubscription
from microos.rpc.messages import GROUP_SHIFT, JSON
from microos.settings._shutdown import grace_period_of

CLEANUP_TIMEOUT = 5.0
"""Seconds that a consumer waits for its cancelled handlers to exit, in case their cleanup hangs."""

_raw_json = msgspec.json.Decoder(msgspec.Raw).decode
"""Checks the syntax of a JSON document, and wraps it for embedding in another."""

_MESSAGEPACK = 0
"""The RPC flags for a body in the default encoding."""


class EventPusher(Protocol):
    """Takes the place of a handler, and passes events on to a service without a node.

    It authorizes each event for its recipient, so the rights of this node don't apply.
    """

    timeout: float
    value_type: Any
    batch_runner: BatchRunnerFactory

    async def push(self, stored: StoredEvent, span_fields: Mapping[str, Any]) -> bool:
        """Return True to acknowledge an event, or False if nobody could be reached.

        Raises:
            MicroosError: If the attempt has failed.
        """


class Attempt(BatchJob):
    """One run of the handler on one event. Threads: any."""

    has_succeeded = False
    error: Exception | None = None
    """What the handler raised, with the message that a caller would receive."""
    has_timed_out = False
    refused_topic = ""
    """The topic that a full share stopped for the handler or its callee, if that ended it."""
    is_withdrawn = False
    """Whether the attempt was cancelled before it reached the handler, so that it doesn't count."""

    def __init__(
        self, runner: AttemptRunner, delivery: EventDelivery, record: EventRecord, deadline: float
    ) -> None:
        super().__init__()
        self._runner = runner
        self.stored = delivery.stored
        self.number = delivery.attempt
        self.record = record
        self.deadline = deadline
        """When the attempt times out. It moves back when the attempt's turn comes."""

    async def run(self) -> None:
        runner = self._runner
        # A process that resumes after a long pause can get here before the cancellation does.
        if runner.session.peek_lost():
            return
        # The handlers that ran earlier in the batch mustn't use up this one's time.
        subscriber = runner.subscriber
        self.deadline = runner.now() + subscriber.timeout
        try:
            if isinstance(subscriber, MessageSubscriber):
                await subscriber.handler(self._incoming_call(subscriber))
                self.has_succeeded = True
            else:
                self._on_start()
                self.has_succeeded = await subscriber.push(self.stored, self._span_fields())
                self.is_withdrawn = not self.has_succeeded
        except MicroosError as error:
            self.refused_topic = str(root_cause(error).facts.get("refused_topic", ""))
            # The node's thread keeps this for a while. It gets a bare copy, or it would be the last
            # to let go of the handler's exception, and would run the application's finalizers.
            self.error = _bare_copy(error)
        except Exception as error:
            self.error = error

    def _span_fields(self) -> dict[str, Any]:
        return {
            EVENT_ID: effective_id(self.record, self.stored.position),
            "topic": self.record.topic,
            "group": self._runner.declared.group,
            "attempt": self.number,
        }

    def _incoming_call(self, subscriber: MessageSubscriber) -> IncomingCall:
        """Present the event as a call from this node to the handler's endpoint."""
        runner = self._runner
        record = self.record
        arguments, flags = self._encode_arguments(subscriber)
        return IncomingCall(
            endpoint=runner.declared.name,
            body=arguments,
            caller=runner.node_id,
            deadline=self.deadline,
            attempt=self.number,
            metadata=NO_METADATA,
            flags=flags | runner.group_flags,
            span=record.span,
            is_own=True,
            waits_until=self.deadline,
            on_start=self._on_start,
            span_fields=self._span_fields(),
        )

    def _encode_arguments(self, subscriber: MessageSubscriber) -> tuple[bytes, int]:
        """Return the encoded arguments and the RPC flags for the call to the handler.

        Raises:
            RejectedError: If the event's value can't be decoded.
        """
        record = self.record
        is_json = has_json(record)
        try:
            # Leave JSON undecoded, because decoding depends on the handler's parameter type. For
            # example, `bytes` are base64-encoded.
            if is_json:
                value = _raw_json(record.data)
            else:
                value = msgspec.Raw(without_marker(packed_value(record, subscriber.value_type)))
        except (ValueError, RecursionError) as error:
            self._fail_undecodable(error)

        arguments: tuple[object, ...]
        if subscriber.takes_topic:
            arguments = (value, record.topic)
        elif subscriber.takes_event:
            # The `Event` is built without its value, which is already the first argument.
            arguments = (value, build_event(record, self.stored.position, None, self.number))
        else:
            arguments = (value,)

        if is_json:
            return msgspec.json.encode(arguments), JSON
        return encode(arguments), _MESSAGEPACK

    def _fail_undecodable(self, error: Exception) -> NoReturn:
        """Fail this attempt as if the handler had started and rejected the event."""
        # An attempt that never starts doesn't count toward the retry limit, so the event would be
        # redelivered forever.
        self._on_start()
        endpoint = self._runner.declared.name
        reason = f"{endpoint} failed to decode the event: {error}"
        raise RejectedError(reason, endpoint=endpoint) from error

    def _on_start(self) -> None:
        if not self._leave_queue():
            error = UnavailableError("the attempt was cancelled before the handler started")
            raise mark_as_request_error(error)

    def withdraw(self) -> bool:
        """Keep the handler from starting, or return False if it has started."""
        if self._leave_queue():
            self.is_withdrawn = True
        return self.is_withdrawn

    def _leave_queue(self) -> bool:
        # The handler's thread and the node's thread race to get here. `remove` is atomic, so
        # exactly one of them succeeds.
        try:
            self._runner.queued.remove(self.stored.position)
        except KeyError:
            return False
        return True


def _bare_copy(error: MicroosError) -> MicroosError:
    """Return what decides an event's fate, without the error's causes, frames and fields."""
    kind = RejectedError if isinstance(error, RejectedError) else MicroosError
    return kind(safe_str(error), endpoint=error.facts.get("endpoint"))


class AttemptOutcomes(Protocol):
    """Receives the outcome of each attempt, in the node's thread."""

    def handled(self, events: list[StoredEvent]) -> None: ...

    def failed(self, stored: StoredEvent, error: MicroosError) -> None: ...

    def refused(self, stored: StoredEvent, error: MicroosError, topic: str) -> None:
        """The handler has failed because a full share has stopped a topic."""

    def not_started(self, stored: StoredEvent) -> None:
        """The attempt doesn't count toward the retry limit."""


class AttemptRunner:
    """Runs the attempts of one membership in a group, for as long as `run` is active.

    Args:
        pool: Runs in the same nursery as `run`.
        log_failure: Called with a topic and a reason.
    """

    def __init__(
        self,
        kernel: Kernel,
        declared: DurableSubscription,
        subscriber: MessageSubscriber | EventPusher,
        session: NodeSession,
        pool: TaskPool,
        *,
        outcomes: AttemptOutcomes,
        log_failure: Callable[[str, str], None],
    ) -> None:
        # The attempts use the public attributes, partly from the handler's thread.
        self.declared = declared
        self.subscriber = subscriber
        self.session = session
        self.queued: set[int] = set()
        """The positions of the attempts that haven't reached the handler yet.

        For example, one may be waiting for a thread. The handler's thread removes its position.
        """
        self.group_flags = group_tag(declared.group) << GROUP_SHIFT
        self.node_id = kernel.node_id
        self.now = kernel.runtime.clock.now

        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._leases = kernel.shutdown.leases
        self._pool = pool
        self._outcomes = outcomes
        self._log_failure = log_failure
        self._batch_runner = subscriber.batch_runner(pool, self._on_ended)

        self.unsettled: OrderedSet[Attempt] = OrderedSet()
        """The attempts without a reported outcome. Their handlers may outlive `run`."""
        self._running: OrderedSet[Attempt] = OrderedSet()
        """Those of them that the batch runner hasn't returned yet."""
        self._idle = trio.lowlevel.ParkingLot()
        """Where `run` waits while there is no deadline to enforce."""
        self._is_closing = False
        """Whether `run` has been cancelled, after which no more outcomes are reported."""
        self._all_returned = trio.Event()
        """Set when `_running` becomes empty while closing."""

    def start(self, deliveries: Sequence[tuple[EventDelivery, EventRecord]]) -> None:
        """Start one attempt for each delivery, in a single batch."""
        if not self.unsettled:
            self._leases.hold(self, f"partitions of group {self.declared.group!r}", self.session)
        deadline = self.now() + self.subscriber.timeout
        attempts = [Attempt(self, delivery, record, deadline) for delivery, record in deliveries]
        for attempt in attempts:
            self.queued.add(attempt.stored.position)
            self.unsettled.add(attempt)
            self._running.add(attempt)
        self._batch_runner.start(attempts)
        self._idle.unpark_all()

    def withdraw_queued(self) -> None:
        """Cancel the attempts that haven't reached the handler."""
        for attempt in self._running:
            if attempt.withdraw():
                self._batch_runner.cancel(attempt)

    async def run(self) -> NoReturn:
        """Enforce the timeouts. Cancelling this cancels the handlers."""
        try:
            while True:
                await self._wait_for_deadline()
                self._cancel_overdue()
        finally:
            await self._close()

    async def _wait_for_deadline(self) -> None:
        # All attempts have the same timeout, so one that starts while this sleeps can't be due any
        # earlier. A single timer therefore serves them all, and it never has to be moved.
        while True:
            deadlines = [each.deadline for each in self._running if not each.is_cancelled]
            if deadlines:
                break
            await self._idle.park()
        await self._clock.sleep_until(min(deadlines))

    def _cancel_overdue(self) -> None:
        name = self.declared.name
        now = self.now()
        for attempt in self._running:
            if attempt.deadline > now or attempt.is_cancelled:
                continue
            # An attempt that has finished in time may still be waiting to be returned.
            if not attempt.has_succeeded and attempt.error is None:
                attempt.has_timed_out = True
                if attempt.withdraw():
                    self._log(
                        attempt,
                        f"{name} timed out before it could start (not counted as a delivery "
                        "attempt); check for a blocked event loop or increase rpc.threads",
                    )
                else:
                    self._log(attempt, self._timeout_error())
            self._batch_runner.cancel(attempt)

    def _timeout_error(self) -> MicroosError:
        return UnavailableError(
            f"{self.declared.name} timed out and was cancelled; increase the timeout passed to "
            "`Service.on`"
        )

    async def _close(self) -> None:
        self._is_closing = True
        for attempt in self._running:
            self._batch_runner.cancel(attempt)
        if self._running:
            await self._kernel.tasks.portal.wait_for_cleanup(self._all_returned, CLEANUP_TIMEOUT)
        if self.unsettled:
            self._leases.drop(self)

    def _on_ended(self, attempts: list[Attempt]) -> None:
        for attempt in attempts:
            self._running.remove(attempt)
        if self._is_closing:
            if not self._running:
                self._all_returned.set()
            return
        handled = []
        for attempt in attempts:
            if attempt.has_succeeded and not attempt.has_timed_out:
                self._settle(attempt)
                handled.append(attempt.stored)
            else:
                self._pool.start(self._report_failure, attempt)
        if handled:
            self._outcomes.handled(handled)

    async def _report_failure(self, _: trio.CancelScope, attempt: Attempt) -> None:
        """Report an attempt that didn't succeed, once its handler has exited."""
        # Stop here if the membership's end has cancelled us, because that isn't a failure.
        await trio.lowlevel.checkpoint_if_cancelled()
        error = self._error_to_report(attempt)
        # `_cancel_overdue` has already logged a timeout, and a withdrawn attempt's error only says
        # that it never started.
        if attempt.error is not None and not attempt.has_timed_out and not attempt.is_withdrawn:
            self._log(attempt, error)
        attempt.error = None  # Its traceback leads back to the attempt.

        # A cancelled handler's thread may still be running, and the retry must not overlap with it.
        await attempt.wait_ended()
        if attempt.was_interrupted:
            # The application is probably exiting, in which case the attempt shouldn't count.
            await self._wait_for_shutdown()

        if self._is_closing:
            return  # The membership has ended meanwhile.
        self._settle(attempt)
        # Neither an attempt that never reached the handler nor one that the shutdown may have
        # broken counts toward the retry limit. Only the former can still be withdrawn.
        never_started = attempt.withdraw()
        if never_started or self._leases.stopping.is_reached:
            self._outcomes.not_started(attempt.stored)
        elif attempt.refused_topic and not attempt.has_timed_out:
            self._outcomes.refused(attempt.stored, error, attempt.refused_topic)
        else:
            self._outcomes.failed(attempt.stored, error)

    def _error_to_report(self, attempt: Attempt) -> MicroosError:
        error = attempt.error
        if error is not None and not isinstance(error, MicroosError):
            raise error  # The handler's own exceptions have been converted, so this is a bug.
        if attempt.has_timed_out:
            return self._timeout_error()
        if error is None:
            return UnavailableError(f"{self.declared.name} was cancelled")
        return error

    async def _wait_for_shutdown(self) -> None:
        """Wait until the node begins to stop, but for no longer than its grace period."""
        until = self.now() + grace_period_of(self._kernel.settings.shutdown)
        with self._leases.stopping.cancels():
            await self._clock.sleep_until(until)

    def _settle(self, attempt: Attempt) -> None:
        self.unsettled.remove(attempt)
        if not self.unsettled:
            self._leases.drop(self)

    def _log(self, attempt: Attempt, error: object) -> None:
        # Log the event ID here, because the separately logged traceback doesn't include it.
        id = effective_id(attempt.record, attempt.stored.position)
        self._log_failure(attempt.record.topic, f"event {id}, attempt {attempt.number}: {error}")
