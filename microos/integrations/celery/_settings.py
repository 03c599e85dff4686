"""Applies a Celery application's settings to a worker, and names those that can't work."""

from __future__ import annotations

from typing import Any

from celery import signals

from microos.errors import SettingsError
from microos.integrations.celery._cluster import URL, logger
from microos.settings import Settings, TaskSettings

UNSENT_SIGNALS = (
    *("celeryd_after_setup", "worker_before_create_process", "worker_ready", "heartbeat_sent"),
    *("worker_shutting_down", "worker_shutdown", "task_unknown", "task_rejected"),
    *("beat_init", "beat_embedded_init"),
)
"""The signals of processes that don't exist here: the worker's main process, and beat."""


def with_pool_settings(app: Any, settings: Settings) -> Settings:
    """Apply Celery's settings for its pool, unless their counterparts have been set."""
    conf = app.conf
    kibibytes = conf.worker_max_memory_per_child
    wanted = {
        "processes": conf.worker_concurrency if str(conf.worker_concurrency).isdigit() else None,
        "max_tasks_per_child": conf.worker_max_tasks_per_child,
        "max_memory_per_child": kibibytes and int(kibibytes) * 1024,
    }
    defaults = TaskSettings()
    changes = {
        name: int(value)
        for name, value in wanted.items()
        if value and getattr(settings.task, name) == getattr(defaults, name)
    }
    return settings.replace(task=changes) if changes else settings


def check_settings(app: Any, settings: Settings) -> None:
    """Name what the application relies on, but only Celery's own worker would do."""
    ignored = [
        f"the receivers of {name}"
        for name in UNSENT_SIGNALS
        if _has_own_receivers(getattr(signals, name, None))
    ]
    if any(app.steps.values()):
        ignored.append("bootsteps")
    if app.conf.worker_pool not in ("prefork", "processes"):
        ignored.append("worker_pool")
    if ignored:
        logger.warning("there is no Celery worker, so %s have no effect", ", ".join(ignored))

    has_limits = any(task.time_limit or task.soft_time_limit for task in app.tasks.values())
    if has_limits and settings.task.executor == "thread":
        logger.warning('time limits have no effect, because task.executor is "thread"')

    if app.conf.task_protocol != 2:
        raise SettingsError([f"task_protocol: {URL} only supports version 2; remove this setting"])


def _has_own_receivers(signal: Any) -> bool:
    """Return whether a signal has receivers other than those of Celery and the bridge."""
    # A signal holds a weak reference to each receiver, unless it was connected with `weak=False`.
    references = [reference for _, reference in getattr(signal, "receivers", ())]
    receivers = [each() if hasattr(each, "__callback__") else each for each in references]
    modules = [getattr(each, "__module__", None) or "" for each in receivers if each is not None]
    return any(not module.startswith(("celery.", "microos.")) for module in modules)
