"""The backend for `django.tasks`, and for its backport `django_tasks`.

Django identifies a task by its import path. Each queue is one microos task, which takes that path
as an argument, so that priorities apply to the whole queue, as Django defines them. Importing a
module runs it, so a stored path leads only to modules that the worker has imported by itself.

    send_mail.enqueue("ann")  ─▶  django.mysite.default(QueuedCall("mail.tasks.send_mail", ["ann"]))
"""

import os
import re
import sys
from collections.abc import Callable, Mapping
from dataclasses import replace
from datetime import UTC, datetime
from functools import cache, partial
from importlib import import_module
from inspect import getattr_static, iscoroutinefunction
from traceback import format_exception
from typing import Any, Self
from uuid import uuid4

import django
import msgspec
from asgiref.sync import sync_to_async
from django.apps import apps
from django.conf import settings
from django.core import checks
from django.utils import timezone

from microos._base.failures.exceptions import mark_as_request_error
from microos._base.python.extras import missing_extra
from microos._base.python.signatures import signature_of
from microos._base.telemetry.identity import identity
from microos._base.values import copy_data
from microos._endpoints.remote import DECLARATION
from microos._kernel.execution.current_node import deferred_node
from microos._node.node import current_node
from microos.errors import ConflictError, RejectedError, SettingsError
from microos.integrations._frameworks import logger, process_node
from microos.integrations.django import _project, _testing
from microos.integrations.django._outbox import project_outbox
from microos.integrations.django._transactions import on_commit_of_all, open_transactions
from microos.service._service import Service
from microos.task._functions.current import current_task
from microos.task._functions.function import (
    TaskOptions,
    add_task_module,
    fingerprint_of,
    is_attempt_strict,
    task_modules,
)
from microos.task._records.record import TaskDetails, service_of
from microos.task._requests import wrapping_stub

if django.VERSION >= (6, 0):
    from django.tasks import base, signals
    from django.tasks.backends.base import BaseTaskBackend
    from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
    from django.utils.json import normalize_json as as_json
else:
    try:
        from django_tasks import base, signals
        from django_tasks.backends.base import BaseTaskBackend
        from django_tasks.exceptions import InvalidTaskError as InvalidTask
        from django_tasks.exceptions import TaskResultDoesNotExist
        from django_tasks.utils import normalize_json as as_json
    except ImportError as error:
        raise ImportError(missing_extra("django.tasks on Django 5", "django-tasks")) from error

OPTIONS = (*TaskOptions.__annotations__, "raises")
"""The parameters of `Service.task` that a backend's `OPTIONS` can set, in either case."""

STATUSES = {
    "running": "RUNNING",
    "succeeded": "SUCCESSFUL",
    "failed": "FAILED",
    "cancelled": "FAILED",
}
"""Django's status for each state of a task. Those that are missing count as `READY`."""

_known_functions: dict[str, Callable[..., Any]] = {}
"""The functions of the tasks that this process has imported, by path."""


class QueuedCall(msgspec.Struct):
    """What is stored of a Django task."""

    path: str
    args: list[Any]
    kwargs: dict[str, Any]
    backend: str
    queue_name: str
    priority: int
    run_after: datetime | None
    enqueued_at: datetime

    def load(self) -> Any:
        """Return the Django task, with the options that it was enqueued with."""
        return replace(
            _declared_task(self.path),
            backend=self.backend,
            queue_name=self.queue_name,
            priority=self.priority,
            run_after=self.run_after,
        )

    def result(self, task: Any, id: str) -> Any:
        """Return the `TaskResult` of a task that hasn't started."""
        return base.TaskResult(
            task=task,
            id=id,
            status=base.TaskResultStatus.READY,
            enqueued_at=self.enqueued_at,
            started_at=None,
            finished_at=None,
            last_attempted_at=None,
            args=self.args,
            kwargs=self.kwargs,
            backend=self.backend,
            errors=[],
            worker_ids=[],
        )


class MicroosTaskBackend(BaseTaskBackend):  # type: ignore[misc]
    """A backend for `django.tasks` that stores tasks durably, and runs them in the cluster.

    It supports priorities, `run_after`, results and `async def` tasks. A `def` task runs in a child
    process. As with Django's other backends, a task that raises an exception isn't retried, but one
    whose worker stops or crashes is.

    While the cluster is unavailable, methods raise `microos.UnavailableError` or
    `microos.UncertainError` within 5 seconds, since Django defines no error for that.

    Args:
        alias: The backend's name in `TASKS`.
        params: Its entry there. `OPTIONS` takes the options of `Service.task`, such as `ATTEMPTS`
            (1 by default) or `TIMEOUT` (600 seconds), which apply to each queue. A task that
            has failed is kept until you retry or delete it, unless `RAISES` lists its exception's
            class or a base class.

    Example:
        >>> TASKS = {"default": {"BACKEND": "microos.integrations.django.MicroosTaskBackend"}}
    """

    supports_defer: bool = True
    """Tells Django that `run_after` works."""
    supports_async_task: bool = True
    """Tells Django that `async def` tasks work."""
    supports_get_result: bool = True
    """Tells Django that any process can retrieve a result, for `task.result_ttl` seconds."""
    supports_priority: bool = True
    """Tells Django that the tasks of a queue start in the order of their priorities."""

    def validate_task(self, task: Any) -> None:
        """Raise `InvalidTask` if this backend can't run `task`. Django calls this in `@task`."""
        super().validate_task(task)
        _known_functions[task.module_path] = task.func
        add_task_module(task.func.__module__)

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Store a task, and return its `TaskResult`.

        With `MICROOS["OUTBOX"]`, the task is part of the current transaction, if there is one.
        """
        function, call = self._as_microos_call(task, args, kwargs)
        due = None if call.run_after is None else call.run_after.timestamp()
        options: dict[str, Any] = {"priority": call.priority, "at": due}
        if outbox := project_outbox():
            id = outbox.enqueue(function, (call,), options, has_no_secrets=True)
        elif _project.outbox_alias() and open_transactions() and not _testing.has_transaction():
            # A `TransactionTestCase` has no outbox, but should see what a rollback does to a task.
            id = uuid4().hex
            tasks = process_node().tasks.with_options(id=id, **options)
            on_commit_of_all(partial(tasks.enqueue, function, call))
        else:
            id = process_node().tasks.with_options(**options).enqueue(function, call).id
        result = call.result(task, id)
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    async def aenqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Return the result of `enqueue`, without blocking the event loop."""
        # Other tasks may change the arguments before the thread gets to them.
        return await super().aenqueue(task, *copy_data((args, kwargs)))

    def _as_microos_call(self, task: Any, args: Any, kwargs: Any) -> tuple[Any, QueuedCall]:
        """Return the microos task of a call's queue, and its argument. `on_failure` uses it too."""
        self.validate_task(task)
        # The worker only receives the path, so that has to lead back to this function.
        if _declared_task(task.module_path).func is not task.func:
            raise InvalidTask(f"{task.module_path} is another task; give each its own name")
        if _project.startup_modules and task.func.__module__ not in _project.startup_modules:
            _warn_of_late_import(task.func.__module__)

        call = QueuedCall(
            path=task.module_path,
            args=as_json(args),
            kwargs=as_json(kwargs),
            backend=self.alias,
            queue_name=task.queue_name,
            priority=int(task.priority),
            run_after=task.run_after,
            enqueued_at=timezone.now(),
        )
        # Without `QUEUES`, any queue name is allowed. Workers can't know those in advance, so all
        # of them share the default queue's task.
        queue_name = call.queue_name if self.queues else base.DEFAULT_TASK_QUEUE_NAME
        name = _function_name(self.alias, queue_name, is_async=iscoroutinefunction(task.func))
        return wrapping_stub(f"{_project.service_name()}.{name}", call.path), call

    def get_result(self, result_id: str) -> Any:
        """Return a task's current `TaskResult`, or raise `TaskResultDoesNotExist`."""
        project_outbox()  # The task may still be there, and a node only looks in an open one.
        tasks = process_node().tasks
        try:
            handle = tasks.get(str(result_id))
            details = handle.details()
            (stored,) = details.arguments.values()
            call = msgspec.convert(stored, QueuedCall)
        except (ValueError, ConflictError) as error:  # It can't be the ID of a Django task.
            raise TaskResultDoesNotExist(result_id) from error
        except RejectedError as error:
            if error.reason != "unknown_task":
                raise
            raise TaskResultDoesNotExist(result_id) from error
        if service_of(details.status.name) != _project.service_name():
            raise TaskResultDoesNotExist(result_id)  # Its argument merely looks like ours.

        if _already_imported(call.path) is None:
            _project.import_project()  # A shell or a script hasn't done so yet.
        result = call.result(call.load(), handle.id)
        _set(result, **_progress(details), errors=_errors(details))
        return result

    def check(self, **kwargs: Any) -> list[Any]:
        """Return the problems with this backend's settings, for Django's system check."""
        where = f"TASKS[{self.alias!r}]"
        if not apps.is_installed(_project.APP):
            hint = f'Add "{_project.APP}" to INSTALLED_APPS.'
            return [checks.Error("no process would run the tasks", hint, where, "microos.E005")]
        return []


def enqueue_on_commit(task: Any, args: Any, kwargs: Any) -> None:
    """Enqueue a task of any backend on commit, with a checked copy of its arguments."""
    enqueue = partial(task.enqueue, *as_json(args), **as_json(kwargs))
    if isinstance(task.get_backend(), MicroosTaskBackend) and project_outbox():
        enqueue()
    else:
        on_commit_of_all(enqueue)


@cache  # Once is enough.
def _warn_of_late_import(module_name: str) -> None:
    logger.warning(
        "workers don't import %s when they start, so its tasks will wait unless one happens to "
        "have imported it; import it in the `tasks` module of an installed app",
        module_name,
    )


def _declared_task(path: str) -> Any:
    """Return the task at an import path. Whoever can enqueue must not be able to run other code."""
    task = _already_imported(path)
    if task is None:
        raise InvalidTask(
            f"the task {path} is not declared in this process; define it in the `tasks` module of "
            "an installed app, or import it there"
        )
    # Django's class and that of the backport share no base class.
    if not (hasattr(type(task), "get_backend") and hasattr(type(task), "module_path")):
        raise InvalidTask(f"{path} is not a task; decorate the function with @task")
    return task


def _already_imported(path: str) -> Any:
    """Return the object at an import path, or None if getting it would take running any code."""
    module_name, _, name = path.rpartition(".")
    module = sys.modules.get(module_name)
    # A module's `__getattr__` may import whatever it is asked for.
    return None if module is None else getattr_static(module, name, None)


def _set(result: Any, **fields: Any) -> None:
    for name, value in fields.items():
        object.__setattr__(result, name, value)  # This is how Django's own backends update one.


def _progress(details: TaskDetails) -> dict[str, Any]:
    """Return the fields of a `TaskResult` that describe a task's attempts."""
    status = details.status
    workers = [attempt.worker for attempt in details.history]
    if status.state == "running":
        workers.append(status.worker)
    first_start = details.history[0].started if details.history else status.started
    return {
        "status": base.TaskResultStatus(STATUSES.get(status.state, "READY")),
        "started_at": _as_datetime(first_start),
        "last_attempted_at": _as_datetime(status.started),
        "finished_at": _as_datetime(status.finished),
        "worker_ids": workers,
        "_return_value": details.result,
    }


def _as_datetime(unix_time: float) -> datetime | None:
    if not unix_time:
        return None
    return datetime.fromtimestamp(unix_time, UTC if settings.USE_TZ else None)


def _errors(details: TaskDetails) -> list[Any]:
    """Return a `TaskError` for each attempt that has failed, and for any other reason to fail."""
    texts = [attempt.error for attempt in details.history if attempt.outcome == "failed"]
    last_outcome = details.history[-1].outcome if details.history else ""
    has_failed = STATUSES.get(details.status.state) == "FAILED"
    if has_failed and last_outcome != "failed":  # It was cancelled, for example.
        texts.append(details.status.error or f"the task was {details.status.state}")
    errors = []
    for number, text in enumerate(texts, 1):
        path = _exception_path(text, details.traceback)
        # Only the latest traceback is stored.
        has_traceback = path is not None and number == len(texts)
        # Django imports this path, which an exception's message can forge.
        if path is None or not _is_exception_class(_already_imported(path)):
            path = "microos.errors.RemoteError"
        errors.append(
            base.TaskError(
                exception_class_path=path,
                traceback=details.traceback if has_traceback else text,
            )
        )
    return errors


def _is_exception_class(value: Any) -> bool:
    # `isinstance` would evaluate Django's lazy objects.
    return issubclass(type(value), type) and issubclass(value, BaseException)


def _exception_path(error: str, traceback: str) -> str | None:
    """Return the import path of the class in an error such as `Declined: no funds`, if known."""
    name = re.escape(error.partition(":")[0])
    paths = re.findall(rf"^[ |]*((?:\w+\.)*{name})(?::|$)", traceback, re.MULTILINE)
    if not paths:
        return None  # The attempt crashed or timed out.
    path: str = paths[-1]
    return path if "." in path else f"builtins.{path}"


# The worker's side.


def _run(call: QueuedCall) -> Any:
    module_name, _, _ = call.path.rpartition(".")
    if module_name in task_modules:
        import_module(module_name)  # A child lacks what its parent imported later, as in a view.
    with _Attempt(call) as attempt:
        return attempt.succeed(attempt.task.call(*attempt.arguments, **call.kwargs))


async def _run_async(call: QueuedCall) -> Any:
    # The receivers of Django's signals may use the database, so they need a thread.
    attempt = _Attempt(call)
    await sync_to_async(attempt.__enter__)()
    try:
        value = attempt.succeed(await attempt.task.acall(*attempt.arguments, **call.kwargs))
    except Exception as error:
        await sync_to_async(attempt.__exit__)(type(error), error, error.__traceback__)
        raise
    await sync_to_async(attempt.__exit__)(None, None, None)
    return value


def _load_or_decline(call: QueuedCall) -> Any:
    """Return a call's Django task, or raise the error that leaves it for another worker."""
    try:
        return call.load()
    except InvalidTask as error:
        # Another version of the code may have this task. If the path exists here but isn't a task,
        # decline only if the queue says that other code may understand it (`Assignment.is_strict`).
        if _already_imported(call.path) is None or is_attempt_strict():
            raise mark_as_request_error(RejectedError(str(error), reason="unknown_task")) from None
        raise


class _Attempt:
    """Keeps the `TaskResult` of a running task, and sends Django's signals about it."""

    def __init__(self, call: QueuedCall) -> None:
        self.task = _load_or_decline(call)
        self._result = call.result(self.task, current_task().id)
        self.arguments = list(call.args)
        if self.task.takes_context:
            self.arguments.insert(0, base.TaskContext(task_result=self._result))

        # A decorator may supply arguments, so the signature behind it is only grounds for doubt.
        accepted = signature_of(self.task.func, follow_wrapped=is_attempt_strict())
        try:
            accepted.bind(*self.arguments, **call.kwargs)
        except TypeError as error:
            raise mark_as_request_error(RejectedError(f"{call.path}(): {error}")) from None

    def __enter__(self) -> Self:
        now = timezone.now()
        # Django counts the attempts by their workers. Asking who made the earlier ones could fail.
        earlier_workers = [""] * (current_task().attempt - 1)
        # A child process shouldn't open its node only to learn a name.
        worker = identity["service.node.name"] if deferred_node else current_node().name
        _set(
            self._result,
            status=base.TaskResultStatus.RUNNING,
            started_at=now,
            last_attempted_at=now,
            worker_ids=[*earlier_workers, worker],
        )
        signals.task_started.send(MicroosTaskBackend, task_result=self._result)
        return self

    def succeed(self, value: Any) -> Any:
        """Record and return the task's return value, which Django requires to be like JSON."""
        value = as_json(value)
        _set(self._result, status=base.TaskResultStatus.SUCCESSFUL, _return_value=value)
        return value

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        _set(self._result, finished_at=timezone.now())
        if error is not None:
            _set(self._result, status=base.TaskResultStatus.FAILED)
            self._result.errors.append(
                base.TaskError(
                    exception_class_path=f"{type(error).__module__}.{type(error).__qualname__}",
                    traceback="".join(format_exception(error)),
                )
            )
        # The task has had its effect, so a faulty receiver mustn't change its outcome.
        signals.task_finished.send_robust(MicroosTaskBackend, task_result=self._result)


def _function_name(alias: str, queue: str, *, is_async: bool) -> str:
    name = queue if alias == base.DEFAULT_TASK_BACKEND_ALIAS else f"{alias}:{queue}"
    return re.sub(r"[.*]", "_", f"{name}:async" if is_async else name)


def queue_service() -> Service:
    """Return the project's own service, with a `def` and an `async def` task for each queue.

    Raises:
        SettingsError: If a backend's `OPTIONS` are invalid.
    """
    service = Service(_project.service_name())
    for alias in _project.task_backend_aliases():
        try:
            _declare_queues(service, alias, settings.TASKS[alias])
        except (TypeError, ValueError) as error:
            raise SettingsError([f"TASKS[{alias!r}]: {error}"]) from None
    return service


def _declare_queues(service: Service, alias: str, entry: Mapping[str, Any]) -> None:
    options = _task_options(entry.get("OPTIONS", {}))
    expected_errors = _exception_classes(options.pop("raises", ()))
    queues = entry.get("QUEUES") or [base.DEFAULT_TASK_QUEUE_NAME]
    fingerprint = fingerprint_of(_describe_known_tasks())
    for queue in dict.fromkeys(queues):  # A queue may be listed twice.
        for is_async in (False, True):
            name = _function_name(alias, queue, is_async=is_async)
            declare = service.task(name=name, **options)
            runner = declare(_new_runner(name, is_async=is_async))
            endpoint = getattr(runner, DECLARATION)
            endpoint.selectors.add(queue)
            endpoint.expected_errors = expected_errors
            # A runner's own signature is the same in every release.
            endpoint.fingerprint = fingerprint


def _describe_known_tasks() -> bytes:
    """Encode the tasks' signatures for a fingerprint. Defaults are omitted, as their reprs vary."""
    described = []
    for path, function in sorted(_known_functions.items()):
        parameters = signature_of(function).parameters.values()
        shape = [(each.name, each.kind, each.default is each.empty) for each in parameters]
        described.append((path, shape))
    return msgspec.json.encode(described)


def _task_options(given: Mapping[str, Any]) -> dict[str, Any]:
    options: dict[str, Any] = {"attempts": 1}
    if "DJANGO_SETTINGS_MODULE" not in os.environ:
        options["executor"] = "thread"  # A child couldn't repeat `settings.configure`.
    for name, value in given.items():
        if name.lower() not in OPTIONS:
            raise ValueError(f"unknown option {name!r}; choose from {', '.join(OPTIONS).upper()}")
        options[name.lower()] = value
    if options.get("retry_on") and "attempts" not in map(str.lower, given):
        raise ValueError("RETRY_ON has no effect with the default of one attempt; set ATTEMPTS too")
    return options


def _exception_classes(raises: Any) -> tuple[type[Exception], ...]:
    classes = tuple(raises) if isinstance(raises, tuple | list) else (raises,)
    for each in classes:
        if not (isinstance(each, type) and issubclass(each, Exception)):
            raise TypeError(f"RAISES must be an exception class or a list of them, got {each!r}")
    return classes


def _new_runner(name: str, *, is_async: bool) -> Callable[..., Any]:
    """Return a function for one task, since a function can be declared only once."""

    def run(call: QueuedCall) -> Any:
        return _run(call)

    async def run_async(call: QueuedCall) -> Any:
        return await _run_async(call)

    runner = run_async if is_async else run
    runner.__qualname__ = f"runners.{name}"
    setattr(runners, name, runner)
    return runner


class _Runners:
    """Lets a child process import a queue's function, which depends on the project's settings."""

    def __getattr__(self, name: str) -> Any:
        if not name.startswith("__") and not vars(self):
            queue_service()  # This calls `_new_runner`, which sets our attributes.
        return object.__getattribute__(self, name)


runners = _Runners()
