"""Enqueues a task or publishes an event once other connections can see the rows that it needs."""

from collections.abc import Mapping
from copy import deepcopy
from functools import partial
from typing import Any

from microos._kernel.execution.portal.front_ends import front_ends_of
from microos.db._outbox.session import topic_handle
from microos.event._topic_handle import checked_record
from microos.integrations._frameworks import process_node
from microos.integrations.django._outbox import opened_node, project_outbox
from microos.integrations.django._transactions import on_commit_of_all
from microos.task._requests import check_call


def enqueue_on_commit(task: Any, /, *arguments: Any, **keywords: Any) -> None:
    """Enqueue a task when the current transaction commits, or at once if there is none.

    If the transaction or its savepoint is rolled back, the task is dropped. With several databases,
    all of the open transactions must commit. The arguments are checked and copied now, so a mistake
    in them still rolls the transaction back.

    With `MICROOS["OUTBOX"]`, the task is stored in the transaction itself, so no crash loses it.
    Otherwise, the database and the queue don't commit together: if the cluster is unavailable,
    leaving the `atomic` block raises the error of `Tasks.enqueue`, although it has committed.

    Args:
        task: A function declared with `Service.task`, or a task of `django.tasks`.
        arguments: The task's positional arguments.
        keywords: Its keyword arguments and, for a function, the options of `Tasks.enqueue`.

    Raises:
        TypeError: If `task` is not a task, or can't take these arguments.
        RejectedError: If an argument doesn't match its annotation.
        LimitError: If the arguments are too large.
        ImproperlyConfigured: If the outbox's migration hasn't been applied.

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
        from microos.integrations.django import _task_backend  # It may need an extra.

        _task_backend.enqueue_on_commit(task, arguments, keywords)
    elif outbox := project_outbox():
        outbox.enqueue(task, arguments, keywords)
    else:
        check_call(task, arguments, keywords)
        on_commit_of_all(partial(_enqueue, task, deepcopy(arguments), _copy_keywords(keywords)))


def publish_on_commit(
    topic: Any,
    value: Any,
    *,
    key: str = "",
    metadata: Mapping[str, str] | None = None,
    content_type: str = "",
) -> None:
    """Publish an event when the current transaction commits, or at once if there is none.

    Rollbacks, several databases and `MICROOS["OUTBOX"]` have the same effects as for
    `enqueue_on_commit`. The value is checked and copied now.

    Args:
        topic: A topic name, or the result of `node.events.topic`, whose type validates `value`.
        value: The payload, at most 1 MiB when encoded.
        key: The partition key, as for `Topic.publish`. By default the event has none.
        metadata: Up to 28 headers, as a mapping from strings to strings.
        content_type: The media type of `value`, if you have already encoded it.

    Raises:
        TypeError: If `value` is not of the topic's type, or can't be encoded.
        ValueError: If the topic is a pattern or a platform topic.
        LimitError: If the event is too large.
        UnauthorizedError: If the caller isn't allowed to publish to the topic.
        ImproperlyConfigured: If the outbox's migration hasn't been applied.

    Example:
        >>> from django.db import transaction
        >>> from microos.integrations.django import publish_on_commit
        >>> def place(order):
        ...     with transaction.atomic():
        ...         order.save()
        ...         publish_on_commit("order.placed", order.pk, key=str(order.pk))
    """
    metadata = dict(metadata or {})
    if outbox := project_outbox():
        outbox.publish(topic, value, key, metadata, content_type)
        return

    node = opened_node()
    handle = topic_handle(node.events, topic)
    checked_record(handle, value, key, "", metadata, content_type)
    # The caller's handle may belong to the asyncio API, which a callback can't await.
    blocking_topic = front_ends_of(node).threads.wrap(handle)
    options = {"key": key, "metadata": metadata, "content_type": content_type}
    on_commit_of_all(partial(blocking_topic.publish, deepcopy(value), **options))


def _copy_keywords(keywords: dict[str, Any]) -> dict[str, Any]:
    # The option `after` holds task handles, which belong to the node and can't be copied.
    return {name: each if name == "after" else deepcopy(each) for name, each in keywords.items()}


def _enqueue(task: Any, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> None:
    process_node().tasks.enqueue(task, *arguments, **keywords)
