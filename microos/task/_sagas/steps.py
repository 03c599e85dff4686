"""Runs an attempt's steps and registers its compensations, for `CurrentTask`.

    look for a stored result ─▶ run the function ─▶ encode its result ─▶ commit until it is decided

The assignment brings what earlier attempts have stored, so skipping a step needs no I/O. A child
process commits through its own node, because the fencing number is all that it takes
(`task/_queue/sagas.py`). A rejection takes the same route as a result (`rejections.py`).
"""

import inspect
import sys
import threading
import weakref
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from hashlib import blake2b
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, TypeVar, cast, get_args, get_origin

import trio

from microos._base import limits
from microos._base.encoding.codec import encode, type_name
from microos._base.failures.exceptions import RESULT_MISMATCH, leaves_of
from microos._base.failures.excerpts import quoted
from microos._base.python.arguments import require_str
from microos._base.python.signatures import signature_of
from microos._base.telemetry.recorded_span import RecordedSpan, current_span
from microos._base.values import Codec, InvalidValueError, hints_of, storage_codec_of
from microos._base.values.secrets import add_marker, without_marker
from microos._endpoints.remote import DECLARATION, CrossingTaskError, contract_of, reject_coroutine
from microos._kernel.execution.current_node import hosting_node, using_node
from microos._kernel.execution.handle import current_deadline, in_caller, in_node
from microos._kernel.execution.portal.activity import current_activity
from microos._kernel.execution.portal.proxy import FrontEnd, SameLoopAdapter
from microos._kernel.execution.portal.threads import is_thread_abandoned
from microos.errors import (
    LeaseLostError,
    LimitError,
    MicroosError,
    RejectedError,
    UnavailableError,
    UncertainError,
)
from microos.task._client.arguments import encode_task_call
from microos.task._client.assignments import Assignment
from microos.task._client.store import TaskStore
from microos.task._client.submission import new_id, room_error
from microos.task._functions.current import FunctionCall, RunningAttempt, running_attempt
from microos.task._records.commands import AddCompensation, RecordStep, TaskVerdicts
from microos.task._sagas.rejections import AttemptRejections, holds_rejection, is_rejection

if TYPE_CHECKING:
    from microos._kernel.execution.portal.executor_jobs import ExecutorJobs

TIMEOUT = 5.0
RETRY_DELAY = 0.5
STRAGGLER_POLL_INTERVAL = 0.02

_current_step: ContextVar[str | None] = ContextVar("microos_step", default=None)


class AttemptSteps:
    """The `Steps` of one attempt. Any of the application's threads may use it."""

    def __init__(self, store: TaskStore, assignment: Assignment, attempt: RunningAttempt) -> None:
        self._store = store
        self._front_ends = store.front_ends
        self._clock = store.kernel.runtime.clock
        self._assignment = assignment
        self._attempt = attempt
        self._mutex = threading.Lock()
        self._step_names: set[str] = set()
        """The steps that this attempt is running, or has a result of."""
        self._uncommitted: dict[str, tuple[RecordStep, Any]] = {}
        """An interrupted commit may still arrive, so trying the step again must repeat that one."""
        self._compensation_names: set[str] = set()
        self._running: dict[str, Any] = {}
        """The steps in progress, each with its asyncio task if it has one."""
        self._coroutines: dict[str, Coroutine[Any, Any, Any]] = {}
        """What `step` has returned to async code."""
        self._unawaited: dict[str, weakref.ref[Any]] = {}
        """The coroutines that `on_failure` has returned, until they start."""
        self._executor_jobs: ExecutorJobs | None = None
        self._is_stale = False
        self.lacked_room = False
        """Whether `task.quota` has held up a step or a compensation."""
        self.rejections = AttemptRejections(assignment.steps)
        self._final_errors: list[BaseException] = []
        """Rejections and unusable results. A retry would fail alike, and might repeat an effect."""

    def idempotency_key(self, step: str | None) -> str:
        if step is None:
            step = _current_step.get()
        if step is None:
            raise RuntimeError("outside of a step, `idempotency_key` needs the step's name")
        _check_name(step)
        task = self._assignment
        # `origin` says when the task was enqueued, so a later one with the same ID gets other keys.
        return blake2b(encode((task.name, task.id, task.origin, step)), digest_size=16).hexdigest()

    def step(self, name: str, call: FunctionCall) -> Any:
        _check_name(name)
        reject_coroutine(call.function, "step")
        self._coroutines[name] = coroutine = self._run_step(name, call)
        return _for_caller(coroutine)

    def on_failure(self, name: str, call: FunctionCall) -> Any:
        _check_name(name)
        reject_coroutine(call.function, "on_failure")
        coroutine = self._register(name, call)
        self._unawaited[name] = weakref.ref(coroutine)
        return _for_caller(coroutine)

    def require_complete(self) -> None:
        """Keep a task whose function has returned from succeeding without one of its steps."""
        # An `except Exception` around the steps may have hidden a lost lease or a full quota.
        subject = f"the result of {self._assignment.name}"
        if self._coroutines:  # The task has called `step`.
            self._require_current(subject)
            self._require_room(subject)
        for name, coroutine in self._coroutines.copy().items():
            if inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
                coroutine.close()  # The error makes Python's warning redundant.
                raise RuntimeError(
                    f"step {name!r} of {self._assignment.name} never ran; add the missing `await`"
                )

    def cancel_stragglers(self) -> None:
        """Cancel the steps that are still running. `asyncio.gather` leaves them when one fails."""
        with self._mutex:
            stragglers = [each for each in self._running.values() if each is not None]
        for straggler in stragglers:
            with suppress(RuntimeError):  # Its loop has been closed.
                straggler.get_loop().call_soon_threadsafe(straggler.cancel)

    async def wait_for_stragglers(self) -> None:
        """Wait, in the node's thread, for any step that could act after its compensation."""
        # Polling will do, because hardly any attempt has to wait.
        while self._running or (self._executor_jobs and self._executor_jobs.has_abandoned):
            await self._clock.sleep(STRAGGLER_POLL_INTERVAL)

    def final_error_in(self, error: BaseException) -> BaseException | None:
        """Return the part of an error or a group that rules out another attempt, if any does."""
        return next((each for each in leaves_of(error) if each in self._final_errors), None)

    def close(self, discard: Callable[[BaseException], None]) -> None:
        """Drop the steps' errors and results, now that the attempt has ended.

        Their tracebacks lead back to us, so the variables of the task and its steps would otherwise
        stay until a full garbage collection.
        """
        if self._final_errors or self._uncommitted:
            # As mere arguments, they keep their frames, which Sentry may not have seen yet.
            discard(Exception(self._final_errors, self._uncommitted, self.rejections))
        self._final_errors = []
        self._uncommitted = {}
        self._coroutines.clear()
        self.rejections = AttemptRejections(self._assignment.steps)

    # Steps.

    async def _run_step(self, name: str, call: FunctionCall) -> Any:
        subject = f"step {name!r} of {self._assignment.name}"
        codec = _result_codec(call.function, subject)
        self._require_compensations_awaited()
        with self._claiming(name, subject):
            self.rejections.note_step_start()
            if name in self._assignment.steps:
                data = self._assignment.steps[name]
                outcome = None if holds_rejection(data) else _decode_stored(data, codec, subject)
            else:
                data, outcome = await self._run_and_store(name, call, codec, subject)
        if not holds_rejection(data):
            return outcome

        # The first attempt gets the stored copy too. If it saw a field that can't be stored, it
        # could decide differently than the later ones.
        rejection = self.rejections.decode(name, data)
        self._final_errors += leaves_of(rejection)
        try:
            # If the step has just run, the original has the traceback.
            raise rejection from outcome
        finally:
            del rejection, outcome  # Their tracebacks lead back to this frame.

    async def _run_and_store(
        self, name: str, call: FunctionCall, codec: Codec[Any], subject: str
    ) -> tuple[bytes, Any]:
        """Run a step, and return what has been stored, along with its result or its rejection."""
        try:
            with self._span(name) as span:
                # An interrupted commit may still arrive, so repeat it instead of the function.
                if name not in self._uncommitted:
                    self._uncommitted[name] = await self._produce(name, call, codec, subject)
                # A rejection gets no variable here, because its traceback may lead to this frame.
                request = self._uncommitted[name][0]
                if holds_rejection(request.data):
                    span.set_error(self._uncommitted[name][1])
                await self._through_front_end(self._commit(request, subject))
        except BaseException:
            self._step_names.remove(name)  # The task may try again, as in a loop.
            raise
        return request.data, self._uncommitted.pop(name)[1]

    async def _produce(
        self, name: str, call: FunctionCall, codec: Codec[Any], subject: str
    ) -> tuple[RecordStep, Any]:
        """Run a step's function, and return the request to commit, and the result or rejection."""
        task = self._assignment
        started = self._clock.wall()
        with self._inside(name):
            try:
                value = await self._call(call, subject)
            except Exception as error:
                if is_rejection(error):
                    data = self._encode_rejection(name, error, subject)
                    return RecordStep(task.id, task.name, task.fence, name, started, data), error
                if isinstance(error, MicroosError) and RESULT_MISMATCH in error.facts:
                    self._final_errors.append(error)
                raise
        try:
            data, result = _encode_result(value, codec, subject)
        except Exception as error:
            self._final_errors.append(error)
            raise
        return RecordStep(task.id, task.name, task.fence, name, started, data), result

    def _encode_rejection(self, name: str, rejection: Exception, subject: str) -> bytes:
        data = self.rejections.encode(name, rejection)
        if len(data) > limits.TASK_VALUE_MAX:
            error = _too_large(subject)
            self._final_errors.append(error)
            raise error
        return data

    @contextmanager
    def _claiming(self, name: str, subject: str) -> Iterator[None]:
        """Take a step's name, and count the step as running while inside the block."""
        with self._mutex:
            self._require_current(subject)
            self._require_room(subject)
            _claim_name(
                name, self._step_names, self._assignment.steps, limits.TASK_STEPS_MAX, subject
            )
            # Keep the asyncio task, if there is one, for `cancel_stragglers`.
            self._running[name] = _asyncio_loop() and sys.modules["asyncio"].current_task()
        try:
            yield
        finally:
            with self._mutex:
                del self._running[name]

    def _span(self, name: str) -> RecordedSpan:
        """Start the span of a step, or of registering a compensation."""
        recorder = self._store.kernel.telemetry.recorder
        if current_span() is not None:
            return recorder.span("step", name)
        # A thread pool has dropped the task's span, so join the trace in the way that the task did.
        span = recorder.handler(name, self._assignment.span, metadata={}, durations=None)
        span.kind = "step"
        return span

    @contextmanager
    def _inside(self, name: str) -> Iterator[None]:
        """Set a step's context, because a thread pool doesn't pass on that of the task."""
        step_token = _current_step.set(name)
        attempt_token = running_attempt.set(self._attempt)
        handler_token = current_deadline.set(
            current_deadline.get() or self._attempt.handler_deadline
        )
        try:
            with using_node(hosting_node.get() or self._node()):
                yield
        finally:
            with suppress(ValueError):  # The garbage collector closes it in another context.
                current_deadline.reset(handler_token)
                running_attempt.reset(attempt_token)
                _current_step.reset(step_token)

    async def _call(self, call: FunctionCall, subject: str) -> Any:
        function = call.function
        if hasattr(function, DECLARATION):
            # Calling a handler directly would run another service's code in this process.
            function = partial(self._node().with_options().call, function)
        value = function(*call.arguments, **call.keywords)
        if not inspect.isawaitable(value):
            return value
        if _can_await():
            return await self._watching_threads(value)
        if inspect.iscoroutine(value):
            value.close()
        raise TypeError(f"{subject} must be awaited; make the task `async def`, or the step `def`")

    def _watching_threads(self, step: Awaitable[Any]) -> Awaitable[Any]:
        """Keep track of `asyncio.to_thread`, whose thread runs on if the step is cancelled."""
        activity = current_activity.get()
        if activity is None or _asyncio_loop() is None:
            return step
        if self._executor_jobs is None:
            # This imports asyncio, which the other front ends do without.
            from microos._kernel.execution.portal.executor_jobs import ExecutorJobs

            self._executor_jobs = ExecutorJobs(activity)
        return self._executor_jobs.watch(_awaiting(step))

    # Compensations.

    async def _register(self, name: str, call: FunctionCall) -> None:
        self._unawaited.pop(name, None)
        task = self._assignment
        subject = f"compensation {name!r} of {task.name}"
        try:
            function, arguments = encode_task_call(*_as_microos_call(call))
        except LimitError:
            raise _too_large(subject) from None
        except CrossingTaskError:
            raise  # Its class rules out another attempt.
        except (TypeError, RejectedError) as error:
            raise TypeError(f"{subject}: {error}") from None

        names = self._compensation_names
        with self._mutex:
            self._require_current(subject)
            self._require_room(subject)
            _claim_name(name, names, task.compensations, limits.TASK_COMPENSATIONS_MAX, subject)
        if name in task.compensations:
            return
        try:
            self._store.require_own_service(function)
        except RejectedError as error:
            names.remove(name)
            self._final_errors.append(error)
            raise

        @in_caller
        async def commit() -> None:
            self._store.kernel.access.require("task.write", function)
            id = new_id(self._store.kernel)
            request = AddCompensation(task.id, task.name, task.fence, name, function, id, arguments)
            await self._commit(request, subject)

        try:
            with self._span(f"on_failure {name}"):
                await self._through_front_end(commit())
        except BaseException:
            names.remove(name)
            raise

    def _require_compensations_awaited(self) -> None:
        """Raise if an `on_failure` wasn't awaited, so that no step runs that can't be undone."""
        for name, coroutine in self._unawaited.copy().items():
            # A dead weak reference means that the coroutine was dropped without starting, unless
            # another thread has run it since the copy.
            if coroutine() is None and name in self._unawaited:
                raise RuntimeError(
                    f"compensation {name!r} of {self._assignment.name} was never registered; "
                    "add the missing `await` before `on_failure`"
                )

    # Committing.

    def _require_room(self, subject: str) -> None:
        if not self._assignment.may_run_steps:
            self.lacked_room = True
            raise LimitError(
                f"{subject} has to wait for another attempt, because the rest of `task.quota` is "
                "reserved for the tasks that have already stored steps; let those finish",
                reason="quota",
            )

    def _require_current(self, subject: str) -> None:
        if self._is_stale or self._attempt.has_ended or is_thread_abandoned():
            raise LeaseLostError(
                f"{subject} can't be stored, because attempt {self._assignment.attempt} of task "
                f"{self._assignment.id!r} has ended, been cancelled or lost its lease",
                reason="revoked",
            )

    def _is_in_application_loop(self) -> bool:
        """Unlike `_can_await`, this is false in a loop that a `def` task runs for itself."""
        if _asyncio_loop() is not None:
            return self._front_ends.threads.is_in_event_loop()
        return trio.lowlevel.in_trio_task() and not self._attempt.is_blocking

    def _node(self) -> Any:
        if self._is_in_application_loop():
            return self._front_ends.node_for_application
        return self._front_ends.node_for_threads

    async def _through_front_end(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine that uses the node, from the step's own thread or event loop."""
        if not self._is_in_application_loop():
            # This also serves a loop that a `def` task runs, which nothing else depends on.
            self._front_ends.threads.run(coroutine)
        elif isinstance(self._front_ends.application, SameLoopAdapter):
            await coroutine  # The node runs in this very loop.
        else:
            await cast(FrontEnd, self._front_ends.application).run(coroutine)

    @in_caller
    async def _commit(self, request: RecordStep | AddCompensation, subject: str) -> None:
        result = await self._submit_until_decided(request, subject)
        (verdict,) = result.verdicts
        if result.lacks_room:
            self.lacked_room = True
            name = request.function if isinstance(request, AddCompensation) else request.name
            raise room_error(f"cannot store {subject}", name, verdict, result.largest)
        if verdict == "too_large":
            error = _too_large(subject)
            self._final_errors.append(error)
            raise error
        if verdict == "stale":
            self._is_stale = True
            self._require_current(subject)
        assert verdict in ("done", "ignored")

    async def _submit_until_decided(
        self, request: RecordStep | AddCompensation, subject: str
    ) -> TaskVerdicts:
        """Retry until the log gives a verdict, because giving up would make the step run again."""
        while True:
            with suppress(UnavailableError, UncertainError):
                return await self._store.submit([request], TIMEOUT)
            self._require_current(subject)
            await in_node(self._pause())

    async def _pause(self) -> None:
        await self._clock.sleep(RETRY_DELAY)


def _as_microos_call(call: FunctionCall) -> FunctionCall:
    """Translate the call of a task of `django.tasks`, which runs as an argument of its queue."""
    if not hasattr(call.function, "get_backend"):
        return call
    translate = getattr(call.function.get_backend(), "_as_microos_call", None)
    if translate is None:
        raise TypeError("a task of `django.tasks` must use `MicroosTaskBackend`")
    queue, argument = translate(*call)
    return FunctionCall(queue, (argument,), {})


async def _awaiting(awaitable: Awaitable[Any]) -> Any:
    return await awaitable


def _asyncio_loop() -> Any:
    """Return the asyncio loop that runs the caller, if any, without importing asyncio."""
    asyncio = sys.modules.get("asyncio")
    if asyncio is None or trio.lowlevel.in_trio_task():
        return None
    return asyncio._get_running_loop()


def _can_await() -> bool:
    return trio.lowlevel.in_trio_task() or _asyncio_loop() is not None


def _for_caller(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Return a coroutine to async code, and its result to any other."""
    if _can_await():
        return coroutine
    try:
        coroutine.send(None)  # Outside of an event loop, it blocks instead of suspending.
    except StopIteration as ended:
        return ended.value
    raise AssertionError(f"{coroutine!r} was suspended")


def _check_name(name: str) -> None:
    if callable(name):
        raise TypeError('the name comes before the function, as in step("charge", charge, ...)')
    require_str("name", name)
    if not 0 < len(name) <= limits.TASK_STEP_NAME_LENGTH or not name.isprintable():
        raise ValueError(
            f"the name of a step or a compensation must have 1 to {limits.TASK_STEP_NAME_LENGTH} "
            f"printable characters, got {quoted(name)}"
        )


def _claim_name(
    name: str, claimed: set[str], stored: Collection[str], limit: int, subject: str
) -> None:
    """Add a name to this attempt's `claimed`. Those that earlier ones `stored` share the limit."""
    if name in claimed:
        raise ValueError(
            f"{subject} has a duplicate name; in a loop, add the item's ID, as in f'{name}-{{id}}'"
        )
    if name not in stored and len(claimed.union(stored)) >= limit:
        raise LimitError(
            f"{subject} exceeds the limit of {limit} per task; divide the work among several tasks",
            reason="count",
        )
    claimed.add(name)


def _too_large(subject: str) -> LimitError:
    return LimitError(
        f"{subject} is too large: a task's step results and compensation arguments may take "
        f"{limits.TASK_VALUE_MAX} bytes together; store the data and pass its key instead"
    )


# Results.


def _result_codec(function: Any, subject: str) -> Codec[Any]:
    """Return the codec for a step's result, from its RPC contract or its return annotation."""
    try:
        if not hasattr(function, DECLARATION):
            return storage_codec_of(_return_type(function), "its result")
        contract = contract_of(function)
    except (TypeError, NameError) as error:
        raise TypeError(f"{subject}: {error}") from None
    if contract.yields:
        raise TypeError(f"{subject}: a stream can't be stored; collect its items in a function")
    return contract.result_codec


def _return_type(function: Any) -> Any:
    """Return the type that a callable declares for its result, or `Any`."""
    while isinstance(function, partial):
        function = function.func
    try:
        annotation = signature_of(function).return_annotation
    except ValueError:  # Many built-in functions have no signature.
        return Any
    if annotation is inspect.Signature.empty or isinstance(function, type):
        return Any  # A class's signature is that of `__init__`, which returns None.

    # The arguments aren't stored, so their annotations needn't be resolvable.
    module = getattr(inspect.unwrap(function), "__globals__", {})
    only_result = SimpleNamespace(__annotations__={"return": annotation}, __globals__=module)
    hint = hints_of(only_result)["return"]
    if get_origin(hint) in (Awaitable, Coroutine):
        hint = get_args(hint)[-1]
    return Any if isinstance(hint, TypeVar) else hint


def _encode_result(value: Any, codec: Codec[Any], subject: str) -> tuple[bytes, Any]:
    """Return a result as it is stored, and as every attempt receives it."""
    data = codec.encode(value, f"the result of {subject}", limit=limits.TASK_VALUE_MAX)
    result = codec.decode(data)
    # Comparing the reprs lets a NaN through, which doesn't equal itself.
    if codec.hint is Any and result != value and repr(result) != repr(value):
        raise TypeError(
            f"{subject} returned a {type(value).__name__}, which can't be restored without its "
            "type; pass a function that has a return annotation"
        )
    if secrets := codec.secrets_in(value):
        data = add_marker(data, secrets)
    if len(data) > limits.TASK_VALUE_MAX:
        raise _too_large(subject)
    return data, result


def _decode_stored(data: bytes, codec: Codec[Any], subject: str) -> Any:
    try:
        return codec.decode(without_marker(data))
    except InvalidValueError as error:
        raise TypeError(
            f"the stored result of {subject} is no longer a valid {type_name(codec.hint)}: "
            f"{error}; deploy a type that accepts it, or rename the step to run it again"
        ) from None
