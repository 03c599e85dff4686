"""Applies a Celery application's settings to a worker, and names those that can't work.

No setting is ignored silently. One that changes whether a task runs, or what it returns, stops the
worker, and any other causes a warning. Either way, one message lists them all, so that nobody has
to restart a worker to learn of the next. `_known_settings.py` has the tables.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from celery import Task, signals
from celery.app import backends, defaults
from celery.backends.rpc import RPCBackend
from celery.exceptions import ImproperlyConfigured
from celery.utils.nodenames import default_nodename, worker_direct
from kombu import Queue
from kombu.utils.imports import symbol_by_name

from microos.errors import SettingsError
from microos.integrations.celery import _known_settings as known
from microos.integrations.celery._beat import ignored_schedules
from microos.integrations.celery._cluster import URL, is_our_url, require_plain_url
from microos.integrations.celery._routing import configured_queues
from microos.settings import Settings, TaskSettings

UNSENT_SIGNALS = (
    "worker_before_create_process",
    *("task_unknown", "task_rejected"),
    "beat_embedded_init",
)
"""The signals of what doesn't exist here: Celery's pool, its consumer, and `worker --beat`."""

POOL_SETTINGS = {
    "processes": "worker_concurrency",
    "max_tasks_per_child": "worker_max_tasks_per_child",
    "max_memory_per_child": "worker_max_memory_per_child",
}
"""Celery's settings for its pool, by their counterparts in `TaskSettings`."""


def with_pool_settings(app: Any, settings: Settings) -> Settings:
    """Apply Celery's settings for its pool, unless their counterparts have been set."""
    changes: dict[str, Any] = {**_unapplied_pool_settings(app, settings)}
    if only := settings.task.only:  # Celery's worker serves its own queue in addition to `-Q`.
        changes["only"] = [*only, *direct_queues(app).difference(only)]
    return settings.replace(task=changes) if changes else settings


def _unapplied_pool_settings(app: Any, settings: Settings) -> dict[str, int]:
    conf = app.conf
    concurrency = 1 if conf.worker_pool == "solo" else conf.worker_concurrency
    kibibytes = conf.worker_max_memory_per_child
    wanted = {
        "processes": concurrency if str(concurrency).isdigit() else None,  # It can be "auto".
        "max_tasks_per_child": conf.worker_max_tasks_per_child,
        "max_memory_per_child": kibibytes and int(kibibytes) * 1024,
    }
    unset = TaskSettings()
    return {
        name: int(value)
        for name, value in wanted.items()
        if value and getattr(settings.task, name) == getattr(unset, name) != int(value)
    }


def direct_queues(app: Any) -> set[str]:
    """Return the queue that `worker_direct` gives this machine's workers, if that is set."""
    return {worker_direct(default_nodename(None)).name} if app.conf.worker_direct else set()


# What stops a worker.


def rejected_settings(app: Any) -> Iterator[str]:
    """Name what would change whether a task runs, or what it returns, if we ignored it."""
    conf = app.conf
    if not is_our_url(conf.broker_write_url):
        yield f'broker_url: tasks go to another broker; set it to "{URL}"'
    elif conf.broker_transport not in (None, "", "microos"):
        yield "broker_transport: it overrides the URL, so tasks go to another broker; remove it"
    else:
        try:
            app.connection_for_write().transport  # noqa: B018 - This checks the rest of the URL.
        except SettingsError as error:
            yield from error.errors

    try:
        if is_our_url(conf.result_backend):
            require_plain_url("result_backend", conf.result_backend)
        elif _sends_results(app) and not all(task.ignore_result for task in _own_tasks(app)):
            yield (
                "result_backend: rpc:// needs a broker for its replies, so every task would fail "
                f'after it has run; set it to "{URL}"'
            )
    except SettingsError as error:
        yield from error.errors

    if conf.task_protocol != 2:
        yield f"task_protocol: {URL} only supports version 2; remove this setting"

    for queue in _declared_queues(app):
        for name in _arguments_of(queue):
            if reason := known.REJECTED_QUEUE_ARGUMENTS.get(name):
                yield f"{name} of the queue {queue.name!r}: {reason}, and remove this argument"

    for task in _own_tasks(app):
        has_own_start = type(task).start_strategy is not Task.start_strategy
        if has_own_start or symbol_by_name(task.Strategy) is not symbol_by_name(Task.Strategy):
            yield (
                f"the Strategy of {task.name}: only Celery's worker can run it; make this an "
                "ordinary task, or move it to an application with another broker"
            )


def _sends_results(app: Any) -> bool:
    """Return whether the result backend uses the broker. Creating it might open a connection."""
    try:
        backend, _ = backends.by_url(app.backend_cls or app.conf.result_backend, app.loader)
    except (ImportError, ImproperlyConfigured) as error:
        raise SettingsError([f"result_backend: it can't be loaded: {error}"]) from error
    return isinstance(backend, type) and issubclass(backend, RPCBackend)


# What causes a warning.


def ignored_settings(app: Any, settings: Settings) -> Iterator[str]:
    """Name whatever else the application has asked for, and won't get."""
    conf = app.conf
    for name, default in defaults.DEFAULTS.items():
        is_known = name in known.WORKING or name in known.IRRELEVANT
        if not is_known and not name.startswith(known.OTHER_BACKENDS):
            value = conf.get(name, default)
            if value != default and (value or default):  # None is as good as False.
                reason = known.IGNORED.get(name, "this version of microos doesn't know it")
                yield f"{name}: {reason}"

    yield from _ignored_by_worker(app, settings)
    yield from _ignored_by_transport(app)
    yield from ignored_schedules(app)

    if is_our_url(conf.result_backend):
        if conf.get("result_failure_expires") is not None:
            yield "result_failure_expires: failures expire after result_expires, like any result"
        if conf.get("result_chord_expires") is not None:
            yield "result_chord_expires: a chord waits for its parts for at least 30 days"
        for name in conf.result_backend_transport_options or ():
            if name not in (*known.HARMLESS_TRANSPORT_OPTIONS, "global_keyprefix"):
                yield f"{name} in result_backend_transport_options: {URL} has no such option"


def _ignored_by_worker(app: Any, settings: Settings) -> Iterator[str]:
    conf = app.conf
    for name in UNSENT_SIGNALS:
        if _has_own_receivers(getattr(signals, name, None)):
            yield f"the receivers of {name}: this signal is never sent"
    if any(app.steps.values()):
        yield "bootsteps: Celery's worker doesn't run, and so neither do these"
    if conf.worker_pool not in ("prefork", "processes", "solo"):
        yield "worker_pool: microos's `task.executor` chooses between processes and threads"

    if settings.task.executor == "thread":
        unusable = [name for name in POOL_SETTINGS.values() if conf.get(name)]
        has_limits = any(task.time_limit or task.soft_time_limit for task in app.tasks.values())
        if has_limits or conf.task_time_limit or conf.task_soft_time_limit:
            unusable.append("time limits")
        for name in unusable:
            yield f'{name}: there are no child processes, because task.executor is "thread"'
    else:  # A program that calls `celery_services` opens its node with settings of its own.
        for name, value in _unapplied_pool_settings(app, settings).items():
            yield f"{POOL_SETTINGS[name]}: set microos's `task.{name}` to {value} instead"


def _ignored_by_transport(app: Any) -> Iterator[str]:
    conf = app.conf
    if is_our_url(conf.broker_write_url) and not is_our_url(conf.broker_read_url):
        yield f"broker_read_url: this worker only runs the tasks that are sent to {URL}"

    for name, value in (conf.broker_transport_options or {}).items():
        if name in ("global_keyprefix", "queue_name_prefix"):
            reason = "applications that share a cluster share the tasks that have the same name"
        elif name == "queue_order_strategy":
            is_moot = value == "round_robin" or len(configured_queues(app)) == 1
            reason = "" if is_moot else "no queue goes before another; give it workers of its own"
        else:
            reason = "" if name in known.HARMLESS_TRANSPORT_OPTIONS else f"{URL} has no such option"
        if reason:
            yield f"{name} in broker_transport_options: {reason}"

    listed = {*known.HARMLESS_QUEUE_ARGUMENTS, *known.REJECTED_QUEUE_ARGUMENTS}
    for queue in _declared_queues(app):
        for name in [*_arguments_of(queue), *(queue.consumer_arguments or ())]:
            if name not in listed:
                yield f"{name} of the queue {queue.name!r}: only RabbitMQ has this argument"
        for exchange in (queue.exchange, *(binding.exchange for binding in queue.bindings)):
            if exchange is not None and exchange.type not in ("direct", "topic"):
                reason = f"sending to a {exchange.type} exchange raises an error"
                yield f"the queue {queue.name!r}: {reason}; use a direct or a topic exchange"


def _own_tasks(app: Any) -> list[Any]:
    return [task for name, task in sorted(app.tasks.items()) if not name.startswith("celery.")]


def _static_routes(app: Any) -> list[Mapping[str, Any]]:
    """Return the options in `task_routes` and `beat_schedule`, without calling any router."""
    routes = app.conf.task_routes
    tables = routes if isinstance(routes, list | tuple) else [routes]
    options = [each for table in tables if isinstance(table, Mapping) for each in table.values()]
    options += [entry.get("options") for entry in app.conf.beat_schedule.values()]
    return [each for each in options if isinstance(each, Mapping)]


def _declared_queues(app: Any) -> list[Queue]:
    queues = [*app.amqp.queues.values(), *(route.get("queue") for route in _static_routes(app))]
    queues += [getattr(task, "queue", None) for task in app.tasks.values()]
    return list({queue.name: queue for queue in queues if isinstance(queue, Queue)}.values())


def _arguments_of(queue: Queue) -> list[str]:
    """Return the names of a queue's arguments, some of which kombu also accepts as attributes."""
    attributes = ("expires", "message_ttl", "max_length", "max_length_bytes")
    given = [name for name in attributes if getattr(queue, name) is not None]
    return [*(queue.queue_arguments or ()), *(f"x-{name.replace('_', '-')}" for name in given)]


def _has_own_receivers(signal: Any) -> bool:
    """Return whether a signal has receivers other than those of Celery and the bridge."""
    # A signal holds a weak reference to each receiver, unless it was connected with `weak=False`.
    references = [reference for _, reference in getattr(signal, "receivers", ())]
    receivers = [each() if hasattr(each, "__callback__") else each for each in references]
    modules = [getattr(each, "__module__", None) or "" for each in receivers if each is not None]
    return any(not module.startswith(("celery.", "microos.")) for module in modules)
