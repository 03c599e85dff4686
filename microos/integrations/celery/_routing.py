"""Which microos function runs a Celery task that has been sent to a queue.

    shop.tasks.ship in the queue "celery"  ─▶  celery.shop.tasks.ship
    shop.tasks.ship in the queue "bulk"    ─▶  celery.shop.tasks.ship@bulk

Each task is a function of its own, so that it has its own name in the console, and its own rate
limit. Everything before the last dot is a service's name, so each module of tasks is a service.

The name depends on nothing but the message, because a sender needn't share the worker's settings.
Any task can be sent to any queue, so a worker declares every combination of the two.
"""

import re
from collections.abc import Mapping
from contextlib import suppress
from hashlib import sha256
from typing import Any

from celery.exceptions import NotRegistered

from microos._base import limits
from microos.task._records.record import check_task_name

SERVICE = "celery"

DEFAULT_QUEUE = "celery"

SUFFIX_LENGTH = 12


def function_name(task: str, queue: str) -> str:
    name = f"{SERVICE}.{task.removeprefix('celery.')}"  # Celery's built-in tasks have this prefix.
    if queue != DEFAULT_QUEUE:
        name = f"{name}@{as_word(queue)}"
    return usable_name(name, SERVICE)


def id_with_suffix(id: str, digits: str) -> str:
    """Return an ID for a further message of a Celery task, such as its retry."""
    return f"{id_stem(id)}:{digits[:SUFFIX_LENGTH]}"


def id_stem(id: str) -> str:
    """Return a Celery task's ID or, if that leaves no room for a suffix, a shorter unique one."""
    room = limits.TASK_ID_LENGTH - SUFFIX_LENGTH - 1
    if len(id) <= room:
        return id
    digest = sha256(id.encode(errors="surrogatepass")).hexdigest()[:32]
    return id[: room - len(digest)] + digest


def require_own_task(app: Any, task: Any, envelope: dict[str, Any]) -> None:
    """Raise `NotRegistered` unless a message is for `task`, whose function it is stored under.

    The policy has only seen the function, but Celery runs the task that the header names. Comparing
    their `function_name` isn't enough, because `a` and `celery.a` have the same one.
    """
    named = envelope["headers"]["task"]
    # An application may register a task under a former name too.
    if getattr(app.tasks.get(named), "name", None) != task.name:
        raise NotRegistered(f"{named} (its message is stored as {task.name}, so it wasn't run)")


def usable_name(name: str, service: str) -> str:
    """Return a function's name or, if microos would reject it, a similar one in `service`."""
    with suppress(ValueError):
        check_task_name(name)
        if len(name) <= limits.NAME_LENGTH:
            return name
    similar = re.sub(r"[^\w@-]", "_", name.removeprefix(f"{service}."))[-90:]
    digest = sha256(name.encode(errors="surrogatepass")).hexdigest()[:12]
    return f"{service}.{similar}-{digest}"


def as_word(text: str) -> str:
    """Replace the dots, which would make the text before them part of a service's name."""
    return text.replace(".", "_")


def configured_queues(app: Any) -> set[str]:
    """Return the queues that an application's settings and tasks name."""
    conf = app.conf
    options = [entry.get("options") or {} for entry in conf.beat_schedule.values()]
    options += [{"queue": getattr(task, "queue", None)} for task in app.tasks.values()]
    # A router may be a function, so ask for each task's route instead of reading the settings.
    for name, task in app.tasks.items():
        try:
            options.append(app.amqp.router.route({}, name, (), {}, task))
        except Exception:  # It needs real arguments. The sender warns of its queues.
            continue
    if isinstance(conf.task_routes, Mapping):  # These may be for tasks that are sent by name.
        options += [each for each in conf.task_routes.values() if isinstance(each, Mapping)]

    queues = [conf.task_default_queue, *(conf.task_queues or ())]
    queues += [each.get("queue") for each in options]
    return {getattr(queue, "name", queue) for queue in queues if queue}
