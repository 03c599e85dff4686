"""How the parts of the bridge find the Celery application, and reach the cluster."""

import logging
import time
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from math import inf
from typing import Any

from celery import _state

from microos import blocking
from microos._base.python.internals import read_internal
from microos._base.timing.backoff import Backoff
from microos._hosting.workers.siblings import SERVED
from microos._kernel.execution.current_node import lazy_substitutes
from microos.errors import SettingsError, UnavailableError, UncertainError
from microos.integrations._buckets import run_with_node
from microos.integrations._frameworks import default_to
from microos.settings import Settings
from microos.task._functions.current import running_attempt

URL = "microos://"

RETENTION = 30 * 86400.0
"""Seconds for which we keep the parts of a chord that hasn't finished."""

STARTED = "started"
"""The checkpoint's stage while a task runs. `_callbacks.py` has those of a report."""

CONFIRM_INTERVAL = 2.0
"""Seconds for which a running task trusts its last checkpoint, which is far less than a session."""

RETRY_BACKOFF = Backoff(0.1, 5.0)

logger = logging.getLogger("microos.celery")


def is_our_url(url: object) -> bool:
    return isinstance(url, str) and url.startswith(URL)


def require_plain_url(setting: str, url: str) -> None:
    """Reject an address in the URL. Ignoring it would quietly use another cluster."""
    if url.rstrip("/") not in ("microos:", "microos://localhost"):  # kombu adds the host.
        problem = f'{setting}: expected exactly "{URL}"'
        raise SettingsError([f"{problem}; name the cluster with MICROOS_SEEDS or MICROOS_DATA_DIR"])


def bridged_apps() -> list[Any]:
    """Return this process's Celery applications whose broker is microos."""
    effect = "no Celery application can be found"
    active = read_internal(_state, "_get_active_apps", tuple, project="Celery", effect=effect)
    apps = [app for app in list(active()) if is_our_url(app.conf.broker_write_url)]
    # Celery creates an application named "default" for a thread that asks for the current one.
    # It reads CELERY_BROKER_URL too, but has neither the real one's settings nor its tasks.
    return [app for app in apps if app.main != "default"] or apps


def _node_for_sender() -> Any:
    """Return a node for a process that has none, and that mustn't form a cluster of its own."""
    settings = Settings.load()
    if settings.seeds or settings.data_dir is None:
        return blocking.lazy(client=True)
    # Like a broker, the agent accepts tasks while the workers are stopped. Unlike a broker's
    # address, a mistyped directory accepts them too.
    if not (settings.data_dir / SERVED).exists():
        logger.warning(
            "no worker has used the data directory %s yet, so tasks wait there until one does; if "
            "your workers are running, give this process their MICROOS_DATA_DIR",
            settings.data_dir,
        )
    return blocking.lazy(settings=settings.replace(agent=True))


@dataclass
class FailedSends:
    """What a running task has failed to send.

    A message holds the only copy of the rest of its workflow. Celery reports a next step that it
    can't send as if the task had raised, and the message would then expire with that work undone.
    """

    has_any: bool = False
    chord_problem: str = ""
    """Why the body of the task's chord is still unsent. Celery doesn't hear of this."""


failed_sends: ContextVar[FailedSends | None] = ContextVar("microos_failed_sends", default=None)

confirmed_at: ContextVar[float] = ContextVar("microos_confirmed_at", default=inf)
"""When the running task last stored its checkpoint, or infinity unless it has started."""

is_starting_for_tasks = ContextVar("microos_starting_for_tasks", default=False)
"""Whether a process that only runs tasks is sending `worker_init`, or one of its siblings."""


def with_node[T](operation: Callable[[Any], T]) -> T:
    """Call `operation` with the node. In a task, repeat it for as long as the cluster is away.

    Celery stores a task's result, and sends the next task of its chain, after the function has had
    its effect. An error at that point would fail a task that has succeeded, or leave a chord
    waiting forever. The operation must therefore be safe to repeat.
    """
    if is_starting_for_tasks.get():
        # The task runner has yet to open its node, and a node for senders would take its place in
        # the data directory. So we use the client that it lends to the application's imports.
        return operation(next(iter(lazy_substitutes.values()))())
    default_to(_node_for_sender)
    failures = 0
    while True:
        try:
            _require_current_attempt()
            return run_with_node(operation)
        except (UnavailableError, UncertainError) as error:
            attempt = running_attempt.get()
            if attempt is None or attempt.has_ended:
                raise
            if failures == 0:
                logger.warning("the task %s waits for the cluster: %s", attempt.task.id, error)
        time.sleep(RETRY_BACKOFF.delay(failures))
        failures += 1


def _require_current_attempt() -> None:
    """Raise `LeaseLostError` if the cluster has gone on without the running task.

    A task keeps running while its worker is cut off or hangs, and another worker then reports it as
    lost. If it went on to store a result and send its successors, it would both fail and succeed.
    """
    attempt = running_attempt.get()
    if time.monotonic() - confirmed_at.get() > CONFIRM_INTERVAL and attempt is not None:
        if not attempt.has_ended:  # Our own worker is stopping it, so its result still counts.
            run_with_node(lambda _: attempt.checkpoint(STARTED))
        confirmed_at.set(time.monotonic())
