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
from microos.integrations.celery._stored import stored_message, stored_messages
from microos.task._record import WAITING
from microos.task._survey import FunctionBacklog, Survey, surveyor_of

_DIGEST = re.compile(r"-[0-9a-f]{12}$")


def survey(node: Any) -> Survey:
    found: Survey = surveyor_of(node).survey(f"{SERVICE}.")
    return found


def length_of(queue: str) -> int:
    return sum(
        count
        for backlog in with_node(lambda node: _backlogs(node, queue)).values()
        for state, count in backlog.counts.items()
        if not (state == "scheduled" and backlog.worker)
    )


def purge(queue: str) -> int:
    """Delete the tasks that wait in a queue, and return how many there were."""

    # The queues `a.b` and `a_b` share their functions, and a task whose ETA has come is queued like
    # any other. A length can overlook that, but a purge is final, so we read every message.
    def delete(node: Any) -> int:
        surveyor, backlogs = surveyor_of(node), _backlogs(node, queue)
        count = 0
        for state in WAITING:
            names = [name for name, each in backlogs.items() if state in each.counts]
            tasks = surveyor.select(names, state)
            unwanted = [
                (id, name)
                for (id, name), message in zip(tasks, stored_messages(node, tasks), strict=True)
                if message
                and _waits_in(queue, name, message[0], has_worker=bool(backlogs[name].worker))
            ]
            count += surveyor.delete(unwanted, state)
        return count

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


def _backlogs(node: Any, queue: str) -> dict[str, FunctionBacklog]:
    """Return the backlogs of a queue's functions."""
    backlogs = survey(node).backlogs
    backlogs = {name: each for name, each in backlogs.items() if _serves(node, queue, name, each)}
    surveyor_of(node).require_readable(list(backlogs))
    return backlogs


def _serves(node: Any, queue: str, function: str, backlog: FunctionBacklog) -> bool:
    if not _DIGEST.search(function):  # These branches only save reading a message.
        if "@" not in function:
            return queue == DEFAULT_QUEUE
        if queue != DEFAULT_QUEUE and not function.endswith(f"@{as_word(queue)}"):
            return False
    # The `@` may belong to the task's name, and `usable_name` may have shortened the function's.
    for state in backlog.counts:
        for task in node.tasks.search(function, state=state, limit=10):
            if message := stored_message(node, task.id, function):
                return function_name(message[0]["headers"].get("task", ""), queue) == function
    return False


def _waits_in(queue: str, function: str, envelope: dict[str, Any], *, has_worker: bool) -> bool:
    """Return whether a message would be in this queue of a broker."""
    headers = envelope["headers"]
    return (
        function_name(headers.get("task", ""), queue) == function
        and envelope.get("queue", queue) == queue  # Those of format 6 and earlier don't name it.
        and not (has_worker and headers.get("eta"))
    )
