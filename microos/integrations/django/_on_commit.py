"""Enqueues a task once the rows that it needs are visible to other connections."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from functools import partial
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections

from microos.integrations._frameworks import process_node
from microos.task._tasks import check_call


def enqueue_on_commit(task: Any, /, *arguments: Any, **keywords: Any) -> None:
    """Enqueue a task when the current transaction commits, or at once if there is none.

    If the transaction or its savepoint is rolled back, the task is dropped. With several databases,
    all of the open transactions must commit. The arguments are checked and copied now, so a mistake
    in them still rolls the transaction back.

    The database and the queue don't commit together. If the cluster is unavailable, leaving the
    `atomic` block raises the error of `Tasks.enqueue`, although the transaction has committed.

    Args:
        task: A function declared with `Service.task`, or a task of `django.tasks`.
        arguments: The task's positional arguments.
        keywords: Its keyword arguments and, for a function, the options of `Tasks.enqueue`.

    Raises:
        TypeError: If `task` is not a task, or can't take these arguments.
        RejectedError: If an argument doesn't match its annotation.
        LimitError: If the arguments are too large.

    Example:
        >>> from django.db import transaction
        >>> from microos.integrations.django import enqueue_on_commit
        >>> orders = microos.Service("orders")
        >>> @orders.task
        ... def ship(order_id: int) -> None: ...
        >>> def place(order):
        ...     with transaction.atomic():
        ...         order.save()
        ...         enqueue_on_commit(ship, order.pk, delay=60)
    """
    if hasattr(task, "get_backend"):  # This is a task of `django.tasks`.
        from microos.integrations.django._task_backend import bind_call  # It may need an extra.

        enqueue = bind_call(task, arguments, keywords)
    else:
        check_call(task, arguments, keywords)
        enqueue = partial(_enqueue, task, deepcopy(arguments), _copy_keywords(keywords))
    _on_commit_of_all(enqueue)


def _copy_keywords(keywords: dict[str, Any]) -> dict[str, Any]:
    # The option `after` holds task handles, which belong to the node and can't be copied.
    return {name: each if name == "after" else deepcopy(each) for name, each in keywords.items()}


def _enqueue(task: Any, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> None:
    process_node().tasks.enqueue(task, *arguments, **keywords)


def _on_commit_of_all(function: Callable[[], object]) -> None:
    """Call `function` once the last of this thread's open transactions has committed."""
    # `TestCase` opens a transaction on every database, but a test captures the callbacks of one.
    waiting = {
        connection.alias
        for connection in connections.all(initialized_only=True)
        if any(not block._from_testcase for block in connection.atomic_blocks)
    }
    if not waiting:
        waiting = {DEFAULT_DB_ALIAS}

    def note_commit(alias: str) -> None:
        waiting.discard(alias)
        if not waiting:
            function()

    # Iterate over a copy, because outside of a transaction, `on_commit` calls back immediately.
    for alias in sorted(waiting):
        connections[alias].on_commit(partial(note_commit, alias))
