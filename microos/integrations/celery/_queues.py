"""Measures and purges Celery's queues, which exist only as the names of functions.

A message with an ETA is in Celery's queue only until a worker takes it, and waits for its time in
that worker's memory. So it counts, and is purged, only while it has no worker, due or not.
"""

from collections.abc import Iterator
from functools import cached_property
from typing import Any

from microos.integrations.celery._cluster import with_node
from microos.integrations.celery._routing import function_name
from microos.task._celery.survey import MessageBacklog, surveyor_of
from microos.task._records.record import WAITING


def length_of(queue: str) -> int:
    return sum(each.count for each in with_node(lambda node: _backlogs(node, queue)))


def purge(queue: str) -> int:
    """Delete the tasks that wait in a queue, and return how many there were."""

    def delete(node: Any) -> int:
        surveyor = surveyor_of(node)
        kinds = [each.kind for each in _backlogs(node, queue)]
        return sum(surveyor.delete(surveyor.select(kinds, state), state) for state in WAITING)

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


def _backlogs(node: Any, queue: str) -> list[MessageBacklog]:
    """Return the messages that a broker would hold in a queue."""
    surveyor = surveyor_of(node)
    backlogs = []
    for each in surveyor.survey().backlogs:
        function, named_queue, task, has_eta = each.kind
        is_ours = named_queue == queue if named_queue else function == function_name(task, queue)
        if is_ours and not (has_eta and each.worker):
            backlogs.append(each)
    surveyor.require_readable(sorted({each.kind.function for each in backlogs}))
    return backlogs
