"""Measures and purges Celery's queues, which exist only as the names of functions.

A message with an ETA is in Celery's queue only until a worker takes it, and waits for its time in
that worker's memory. So our scheduled tasks count, and are purged, only while they have no worker.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cached_property
from typing import Any

from microos.integrations.celery._cluster import with_node
from microos.integrations.celery._routing import DEFAULT_QUEUE, SERVICE, as_word, function_name
from microos.integrations.celery._stored import stored_message
from microos.task._record import TaskState
from microos.task._survey import FunctionBacklog, Survey, surveyor_of

_DIGEST = re.compile(r"-[0-9a-f]{12}$")


def survey(node: Any) -> Survey:
    found: Survey = surveyor_of(node).survey(f"{SERVICE}.")
    return found


def length_of(queue: str) -> int:
    return sum(with_node(lambda node: _waiting(node, queue)).values())


def purge(queue: str) -> int:
    """Delete the tasks that wait in a queue, and return how many there were."""

    def delete(node: Any) -> int:
        waiting = _waiting(node, queue)
        return sum(node.tasks.delete_all(name, state=state) for name, state in waiting)

    return with_node(delete)


class DeclaredQueue:
    """What `queue_declare` returns: a name, a length and a number of consumers.

    A sender declares its queue as it publishes, and ignores this. So we only ask the cluster for
    the length if somebody reads it.
    """

    consumer_count = 0  # As with Redis.

    def __init__(self, queue: str) -> None:
        self.queue = queue

    @cached_property
    def message_count(self) -> int:
        return length_of(self.queue)

    def __iter__(self) -> Iterator[Any]:
        return iter((self.queue, self.message_count, self.consumer_count))

    def __getitem__(self, index: int) -> Any:
        return self.queue if index == 0 else tuple(self)[index]


def _waiting(node: Any, queue: str) -> dict[tuple[str, TaskState], int]:
    """Count a queue's tasks, by function and state."""
    backlogs = survey(node).backlogs
    names = [name for name, each in backlogs.items() if _is_in(node, queue, name, each)]
    surveyor_of(node).require_readable(names)
    return {
        (name, state): count
        for name in names
        for state, count in backlogs[name].counts.items()
        if state != "running" and not (state == "scheduled" and backlogs[name].worker)
    }


def _is_in(node: Any, queue: str, function: str, backlog: FunctionBacklog) -> bool:
    if not _DIGEST.search(function):
        if queue == DEFAULT_QUEUE:
            return "@" not in function
        return function.endswith(f"@{as_word(queue)}")
    # The name may have been shortened (`usable_name`), so we compute it again from a message.
    for state in backlog.counts:
        for task in node.tasks.search(function, state=state, limit=10):
            if message := stored_message(node, task.id, function):
                return function_name(message[0]["headers"]["task"], queue) == function
    return False
