"""`TaskHandle`, through which an application follows and changes one task.

An error from `result` says whether the task may have run. Only `RejectedError` denies that, so an
outage or a rejection of just the last attempt is reported as `UncertainError` or `RemoteError`.
"""

from math import inf
from typing import (
    Any,
    NoReturn,
)

from microos._base.encoding.codec import Decoder
from microos._base.python.arguments import require_seconds
from microos._base.values import UNTYPED
from microos._base.values.secrets import (
    MASK,
    MASK_ALL,
    SecretDigests,
    has_marker,
    mask,
    split_marker,
    without_marker,
)
from microos._base.values.times import Duration, Instant
from microos._endpoints.endpoint import TypedContract
from microos._kernel.execution.handle import Handle, in_caller, in_node
from microos.errors import (
    ConflictError,
    MicroosError,
    RejectedError,
    RemoteError,
    RemoteProtocolError,
    UnavailableError,
    UncertainError,
    root_cause,
)
from microos.router._calls.error_classes import restore
from microos.rpc.failure import frame_to_error, shown_fields
from microos.rpc.messages import FailureFrame
from microos.task._client.outboxes import OUTBOX_BACKOFF, superseding
from microos.task._client.results import TaskOutcome, TaskResults, outcome_of
from microos.task._client.store import FoundTask, TaskLookup, TaskStore
from microos.task._client.submission import due_time, quota_error
from microos.task._functions.current import running_attempt
from microos.task._records.celery_message import CeleryMessage, celery_message
from microos.task._records.commands import ChangeTask, RescheduleTask, TaskAction
from microos.task._records.record import (
    CANCELLED_DEPENDENCY,
    DECLARED_ERROR,
    FINISHED,
    StoredStep,
    TaskAttempt,
    TaskDetails,
    TaskRecord,
    TaskReference,
    TaskStatus,
    TaskStep,
    id_of,
    task_key,
)
from microos.task._records.untyped import arguments_by_name, decode_untyped
from microos.task._sagas.rejections import describe_rejection, holds_rejection

TIMEOUT = 5.0
"""The default timeout for reads and writes, in seconds."""

RESPONSE_GRACE = 1.0
"""Seconds beyond its timeout for which `result` waits for a member to report the task's state."""

RELAY_GRACE = 1.0
"""Seconds for which a lookup waits for an outbox's relay, since the queue knows more than a row."""

_decode_failure: Decoder[FailureFrame] = Decoder(FailureFrame)


class TaskHandle[R](Handle):
    """A reference to an enqueued task, as returned by `Tasks.enqueue` and `Tasks.get`.

    Don't instantiate this class yourself.

    A handle holds no resources, and dropping it doesn't affect the task. Cancelling `status`,
    `details` or `result` has no side effects, whereas the other methods may still take effect.

    Example:
        >>> mailer = microos.Service("mailer")
        >>> @mailer.task
        ... async def remind(order_id: str) -> None: ...
        >>> handle = await node.tasks.enqueue(remind, "o-1", id="remind-o-1", delay=3600)
        >>> await node.tasks.get("remind-o-1").cancel()
        True
        >>> (await handle.status()).state
        'cancelled'
    """

    id: str
    """The ID of the task, which `Tasks.get` accepts on any node."""
    created: bool
    """Whether the `enqueue` call that returned this handle stored a new task or replaced one. It is
    False if a task with the same ID already existed, and for a handle from `Tasks.get`.
    """

    def __init__(
        self, store: TaskStore, results: TaskResults, id: str, contract: TypedContract | None
    ) -> None:
        self.id = id
        self.created = False
        self._store = store
        self._results = results
        self._clock = store.kernel.runtime.clock
        self._contract = contract
        self._reference = TaskReference(id, None if contract is None else contract.name)
        self._is_known = False
        """Whether the task has been seen to exist, so that it may have run even if it is gone."""
        self._has_been_queued = False
        """Whether it has been seen in the queue. Only this node's own rows then concern us."""
        self._is_original = False
        """Whether this handle's `enqueue` generated the ID, and the handle hasn't freed it."""

    def __repr__(self) -> str:
        return f"<TaskHandle {self.id}>"

    async def status(self, *, timeout: float = TIMEOUT) -> TaskStatus:
        """Return the task's current state.

        Args:
            timeout: Seconds to wait for a response. Defaults to 5.

        Raises:
            RejectedError: With reason `unknown_task`, if there is no such task or it has expired.
            UnauthorizedError: If the access policy denies `task.read/NAME`.
            NoQuorumError: If no member responds in time.
            UnavailableError: If the task may be in an outbox whose database is down.
        """
        require_seconds("timeout", timeout)
        return (await self._find(self._clock.now() + timeout)).status

    async def details(self, *, timeout: float = TIMEOUT) -> TaskDetails:
        """Return the task's status, arguments, result, attempts, steps and compensations.

        Secrets in the arguments and results, such as a `SecretStr`, are replaced by asterisks. A
        Celery task's arguments are `args` and `kwargs`, as its `argsrepr` and `kwargsrepr` say.

        Args:
            timeout: Seconds to wait for a response. Defaults to 5.

        Raises:
            RejectedError, UnauthorizedError, NoQuorumError, UnavailableError: As for `status`.
        """
        require_seconds("timeout", timeout)
        found = await self._find(self._clock.now() + timeout, wants_record=True)
        task = found.record
        assert task is not None
        return TaskDetails(
            status=found.status,
            arguments=_shown_arguments(task, takes_secrets=found.takes_secrets),
            result=_shown_result(task.data) if task.state == "succeeded" else None,
            traceback=task.traceback,
            history=[TaskAttempt(*each) for each in task.history],
            after=[id_of(key) for key in task.after],
            expires=task.expires or 0.0,
            trace=task.span[:16].hex(),
            error_fields=_shown_error_fields(task.data) if task.state == "failed" else {},
            steps=[_shown_step(each) for each in task.steps],
            compensations=list(found.compensations),
        )

    @in_caller
    async def result(self, *, timeout: float = inf) -> R:
        """Wait for the task to finish, and return its result or raise its error.

        Only `RejectedError` means that the task had no effect.

        Args:
            timeout: Seconds to wait. By default there is no limit. Looking up the state of a task
                that hasn't finished by then can take up to one more second.

        Raises:
            UncertainError: If the task hasn't finished in time, which doesn't cancel it, or its
                outcome can't be found out.
            RemoteError: If the task has run, but has no result. The reason is `handler` for an
                exception, and otherwise `timeout`, `crashed`, `interrupted`, `cancelled`,
                `expired`, or `dropped` if the result was too large or had to make room.
            RejectedError: If the function raised one on its only attempt, or if the task never
                started. The reason is then `cancelled`, `expired`, `dependency`, `bad_request` if
                the function's signature has changed, or `unknown_task` as for `status`.
            UnauthorizedError: If the access policy denies `task.read/NAME`.
            RuntimeError: If a `def` task would wait, which could deadlock its worker.
        """
        require_seconds("timeout", timeout)
        running = running_attempt.get()
        is_blocking_task = running is not None and running.is_blocking
        if is_blocking_task and timeout > 0:
            outcome = await in_node(self._require_finished())
        else:
            outcome = await in_node(self._wait(timeout))
        if outcome.state == "succeeded" and outcome.data:
            # Decoding can run application code, so it happens here rather than in the node's
            # thread.
            result: R = (self._contract or UNTYPED).decode(without_marker(outcome.data))
            return result
        if outcome.state == "failed" and outcome.data:
            _raise_stored_error(self.id, outcome, self._contract)
        _raise_for(self.id, outcome)

    async def cancel(self, *, timeout: float = TIMEOUT) -> bool:
        """Cancel the task, whether it is waiting or running.

        Its compensations then run. If it has none, its ID can be enqueued again.

        A running attempt stops moments later: a child process is killed, and an `async def`
        function is cancelled. A thread can't be stopped, but its node operations start to fail.

        Args:
            timeout: Seconds to wait for the cancellation to be committed. Defaults to 5.

        Returns:
            True if the task is now cancelled, and False if it has succeeded or failed.

        Raises:
            UnauthorizedError: If the access policy denies `task.write/NAME`.
            NoQuorumError, UncertainError: As for `Tasks.enqueue`. It is safe to call this again.
            RejectedError: As for `status`, if the handle came from `Tasks.get`.
            UnavailableError: As for `status`.
            ConflictError: If the task is a compensation that is still blocked.
        """
        return await self._change("cancel", timeout)

    async def retry(self, *, timeout: float = TIMEOUT) -> bool:
        """Enqueue a failed or cancelled task again, with its stored steps and fresh budgets.

        A step whose rejection has ended the task runs again.

        Args:
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Returns:
            False if there was nothing to do, because the task is in another state, or was
            finished and its arguments had to make room.

        Raises:
            LimitError: If the function's backlog has used up its share of `task.quota`.
            ConflictError: If the task has compensations, which have undone its steps.
            UnauthorizedError, NoQuorumError, UncertainError, RejectedError: As for `cancel`.
        """
        return await self._change("retry", timeout)

    async def delete(self, *, timeout: float = TIMEOUT) -> bool:
        """Cancel the task if it is unfinished, and forget it, so that its ID is free again.

        Its compensations still run, unless it has succeeded.

        Args:
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Returns:
            False if there was no such task.

        Raises:
            ConflictError: If the task is a compensation that hasn't finished.
            UnauthorizedError, NoQuorumError, UncertainError, RejectedError: As for `cancel`.
        """
        return await self._change("delete", timeout)

    async def reschedule(
        self, *, delay: Duration | None = None, at: Instant | None = None, timeout: float = TIMEOUT
    ) -> bool:
        """Postpone a waiting task, or bring it forward.

        Args:
            delay: How long from now to hold the task back, in seconds or as a `timedelta`. By
                default it runs as soon as possible.
            at: When to run the task, as Unix time or an aware `datetime`, instead of `delay`.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Returns:
            False if it is too late, because the task is running or has finished.

        Raises:
            UnauthorizedError, NoQuorumError, UncertainError, RejectedError: As for `cancel`.
            TypeError, ValueError: If `delay` or `at` is invalid.
        """
        due = due_time(self._clock, delay, at) or None
        request = RescheduleTask(self.id, await self._writable_name(timeout), due)
        return await self._submit("reschedule", request, timeout)

    async def _celery_message(self) -> CeleryMessage | None:
        task = (await self._find(self._clock.now() + TIMEOUT, wants_record=True)).record
        assert task is not None
        return celery_message(task.name, arguments_by_name(without_marker(task.payload)))

    @property
    def _may_be_in_outbox(self) -> bool:
        return bool(self._store.outboxes) and not self._has_been_queued

    async def _is_expected(self, deadline: float) -> bool:
        """Return whether a row from this node may supersede the task that the queue knows."""
        outboxes = self._store.outboxes
        if not outboxes.may_expect(self.id):
            return False
        return bool(await outboxes.expected([self._reference], deadline))

    async def _change(self, action: TaskAction, timeout: float) -> bool:
        # The change may free the ID, after which this handle must find whichever task has it.
        self._is_original = False
        request = ChangeTask(self.id, await self._writable_name(timeout), action)
        return await self._submit(action, request, timeout)

    async def _submit(
        self, action: str, request: ChangeTask | RescheduleTask, timeout: float
    ) -> bool:
        deadline = self._clock.now() + timeout
        outboxes = self._store.outboxes
        task = TaskReference(self.id, request.name)

        # The queue goes first, so that its tasks don't depend on the database. But if this node has
        # added a row, the queue may only have an older task, which the change mustn't hit.
        result = None
        needs_outbox = await self._is_expected(deadline)
        if not needs_outbox:
            result = await self._store.submit([request], timeout)
            if "ignored" in result.verdicts and self._may_be_in_outbox:
                # Either the task is in the wrong state, or it wasn't in the queue. In that case,
                # it is still in the outbox, or has arrived just now, so we submit again anyway.
                key = task_key(request.name, self.id)
                needs_outbox = not await self._store.known([key], deadline)
                result = None
        if needs_outbox and action == "retry":
            _, is_in_outbox = await self._look_up(deadline)
            if is_in_outbox:
                return False  # It hasn't even started.
        elif needs_outbox and action == "reschedule":
            await outboxes.relay([task], deadline)
        elif needs_outbox:
            result = await outboxes.relay([task], deadline, cancel=request)
        if result is None:
            result = await self._store.submit([request], max(0.0, deadline - self._clock.now()))

        if "forbidden" in result.verdicts:
            raise _forbidden_error(action, self.id)
        if result.lacks_room:
            raise quota_error(f"cannot retry task {self.id!r}", result.largest)
        return "done" in result.verdicts

    async def _writable_name(self, timeout: float) -> str:
        require_seconds("timeout", timeout)
        name = self._reference.name
        if name is None:
            found, _ = await self._look_up(self._clock.now() + timeout)
            name = self._require(found).status.name
        self._store.kernel.access.require("task.write", name)
        return name

    async def _require_finished(self) -> TaskOutcome:
        # A task that the caller has just created is rejected even if it happens to be quick, so
        # that the mistake shows in every test.
        if not self.created:
            found, _ = await self._find_outcome(self._clock.now() + TIMEOUT)
            if found.record is not None and found.record.state in FINISHED:
                return outcome_of(found.record)
        raise RuntimeError(
            f"a `def` task can't wait for task {self.id!r}, because that task may need the "
            "capacity that this one occupies; enqueue the rest of the work as a task of its own, "
            "with after=[handle]"
        )

    async def _wait(self, timeout: float) -> TaskOutcome:
        """Wait for the task's outcome, or raise `UncertainError` if it doesn't finish in time."""
        deadline = self._clock.now() + timeout
        # The long poll only knows the queue, where an older task may have our ID.
        name = None if self._store.outboxes.may_expect(self.id) else self._reference.name
        retries = 0
        while True:
            # Usually, a shared long poll delivers the outcome. It needs the function's name, which
            # a handle that has only an ID learns from the lookup below.
            outcome = None
            if name is not None and self._clock.now() < deadline:
                self._store.kernel.access.require("task.read", name)
                with self._clock.timeout_at(deadline):
                    outcome = await self._results.wait(name, self.id, is_original=self._is_original)
            if outcome is not None:
                return outcome

            # The poll was skipped, timed out or couldn't tell, so look the task up. This may
            # outlast the deadline, so that even a timeout of 0 finds the outcome or the state.
            lookup_deadline = max(deadline, self._clock.now()) + RESPONSE_GRACE
            found, is_in_outbox = await self._find_outcome(lookup_deadline)
            if found.record is not None and found.status.state in FINISHED:
                return outcome_of(found.record)
            if self._clock.now() >= deadline:
                raise _unfinished_error(self.id, found.status, timeout)

            # The task is unfinished and there is time left, so go back to the long poll, unless
            # that can't see it yet.
            name = None if is_in_outbox else found.status.name
            if is_in_outbox:
                retry_at = self._clock.now() + OUTBOX_BACKOFF.delay(retries)
                await self._clock.sleep_until(min(retry_at, deadline))
                retries = min(retries + 1, 10)

    async def _find_outcome(self, deadline: float) -> tuple[FoundTask, bool]:
        """Like `_look_up`, but never raise an error that would deny that the task has run."""
        try:
            found, is_in_outbox = await self._look_up(deadline, wants_record=True)
            return self._require(found), is_in_outbox
        except (UnavailableError, RejectedError) as error:
            has_vanished = error.reason == "unknown_task" and self._is_known
            if isinstance(error, RejectedError) and not has_vanished:
                raise
            message = f"the outcome of task {self.id!r} is unknown: {error}"
            raise UncertainError(message) from error

    async def _find(self, deadline: float, *, wants_record: bool = False) -> FoundTask:
        now = self._clock.now()
        wait_until = now + min(RELAY_GRACE, (deadline - now) / 2)
        found, _ = await self._look_up(deadline, wants_record=wants_record, wait_until=wait_until)
        return self._require(found)

    async def _look_up(
        self, deadline: float, *, wants_record: bool = False, wait_until: float = -inf
    ) -> tuple[FoundTask | None, bool]:
        """Return the task, if there is one, and whether it is still in an outbox.

        Args:
            wait_until: Until when to wait for a task that is about to leave the outbox.
        """
        lookup = TaskLookup(self._reference, wants_record)
        if not await self._is_expected(deadline):
            found = await self._store.find(lookup, deadline)
            if (found is not None and not found.is_id_free) or not self._may_be_in_outbox:
                self._has_been_queued |= found is not None
                return found, False

        # Read the table before the queue. In the other order, a row that the relay moves in between
        # would be found in neither.
        while True:
            rows = await self._store.outboxes.not_received(self._reference, deadline)
            found = await self._store.find(lookup, deadline)
            state = None if found is None or found.is_id_free else found.status.state
            row = superseding(rows, state)
            if row is None:
                self._has_been_queued |= found is not None
                return found, False
            retry_at = self._clock.now() + OUTBOX_BACKOFF.delay(1)
            if row.is_parked or retry_at >= wait_until:
                break
            await self._clock.sleep_until(retry_at)

        self._store.kernel.access.require("task.read", row.request.name)
        task = row.as_record()
        takes_secrets = wants_record and await self._store.takes_secrets(task.name, deadline)
        return FoundTask(task.status(self.id), task, takes_secrets), True

    def _require(self, found: FoundTask | None) -> FoundTask:
        if found is None:
            raise RejectedError(
                f"there is no task with the ID {self.id!r}; it was never enqueued, was deleted, "
                "finished more than `task.result_ttl` ago, or is waiting in an outbox that this "
                "process hasn't opened",
                reason="unknown_task",
            )
        self._is_known = True
        return found


def read_celery_message(blocking_handle: Any) -> CeleryMessage | None:
    """Return the whole message that `details` only describes. Raises as that method does."""
    message: CeleryMessage | None = blocking_handle._celery_message()
    return message


def _forbidden_error(action: str, id: str) -> ConflictError:
    """Return the error for an action that `forbids` in `_queue/sagas.py` has ruled out."""
    if action == "retry":
        problem = "its compensations undo its steps; enqueue a new task, with another ID"
    elif action == "delete":
        problem = "it is a compensation that hasn't finished; to give it up, cancel it first"
    else:
        problem = "it is a compensation whose turn hasn't come; wait until it has been released"
    return ConflictError(f"cannot {action} task {id!r}, because {problem}", reason="compensation")


def _unfinished_error(id: str, status: TaskStatus, timeout: float) -> UncertainError:
    """Return the error for a task that hasn't finished after waiting for `timeout` seconds."""
    advice = f": {status.error}" if status.error else "; wait for its result again"
    return UncertainError(
        f"task {id!r} ({status.name}) is still {status.state} after {timeout:g} s{advice}",
        state=status.state,
    )


def _raise_stored_error(id: str, outcome: TaskOutcome, contract: TypedContract | None) -> NoReturn:
    """Raise the error of a failed task's last attempt."""
    stored = _decode_error(outcome.data)
    if contract is None:
        failure = restore(stored)
    else:
        failure = restore(stored, contract.raises, is_stub=contract.is_stub)
    # These two classes promise the caller that nothing has happened. That is only certain if the
    # task was rejected on its first attempt, so in any other case they are wrapped.
    promises_no_effect = isinstance(stored, RejectedError | UnavailableError)
    had_no_effect = outcome.attempts == 1 and isinstance(stored, RejectedError)
    if promises_no_effect and not had_no_effect:
        message = f"task {id!r} failed after {outcome.attempts} attempts: {failure}"
        raise RemoteError(message) from failure
    try:
        raise failure from failure.__cause__
    finally:
        del stored, failure  # The traceback leads back to this frame, and to the caller's.


def _raise_for(id: str, outcome: TaskOutcome) -> NoReturn:
    """Raise the error for a task that has finished without a result or a stored error."""
    message = {
        "succeeded": f"task {id!r} succeeded, but its result is unavailable",
        "failed": f"task {id!r} failed",
        "cancelled": f"task {id!r} was cancelled",
    }[outcome.state]
    if outcome.error:
        message += f": {outcome.error}"
    # The task's own declared error would have been stored, so this one is a dependency's.
    blames_dependency = outcome.reason in (DECLARED_ERROR, CANCELLED_DEPENDENCY)
    reason = "dependency" if blames_dependency else outcome.reason
    # A task whose record was dropped no longer knows how many attempts it had.
    may_have_run = outcome.attempts > 0 or outcome.reason == "dropped"
    if may_have_run:
        raise RemoteError(message, reason=reason)
    raise RejectedError(message, reason=reason)


def _decode_error(data: bytes) -> MicroosError:
    try:
        return frame_to_error(_decode_failure(data))
    except RemoteProtocolError as error:
        return error


def _shown_arguments(task: TaskRecord, *, takes_secrets: bool) -> dict[str | int, Any]:
    digests, body = split_marker(task.payload)
    arguments = arguments_by_name(body)
    if message := celery_message(task.name, arguments):
        return message.shown_arguments()
    if takes_secrets and not has_marker(task.payload):
        digests = MASK_ALL  # The sender didn't know the types, so any argument may be a secret.
    return {name: _masked(value, digests) for name, value in arguments.items()}


def _shown_error_fields(stored: bytes) -> dict[str, Any]:
    return shown_fields(root_cause(_decode_error(stored))) or {}


def _shown_step(step: StoredStep) -> TaskStep:
    if holds_rejection(step.data):
        error = describe_rejection(step.data)
        return TaskStep(step.name, step.attempt, step.started, step.finished, None, error)
    return TaskStep(step.name, step.attempt, step.started, step.finished, _shown_result(step.data))


def _shown_result(stored: bytes) -> Any:
    digests, data = split_marker(stored)
    return _masked(decode_untyped(data), digests)


def _masked(value: Any, digests: SecretDigests) -> Any:
    try:
        return mask(value, digests)
    except RecursionError:
        return MASK
