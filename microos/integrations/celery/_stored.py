"""Reads a message back from the cluster, and keeps its hidden arguments out of what we store.

A sender hides arguments with `argsrepr` and `kwargsrepr`, which are all that `microos task show`
displays of a message. Celery itself reveals them in two places, which we would store and show too:
in the headers of a retry, and in the error that follows the last one.
"""

from base64 import b64decode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from typing import Any

from celery import current_task
from celery.exceptions import MaxRetriesExceededError

from microos._endpoints.remote import remote
from microos.errors import RejectedError
from microos.task._handle import read_celery_message

READERS = 16
"""How many messages we read at once."""

PAGE_SIZE = 256
"""How many messages we read ahead of the caller. Each may have a megabyte."""


def stored_message(node: Any, id: str, function: str) -> tuple[dict[str, Any], bytes] | None:
    """Return the envelope and the body of a task, or None if it is gone or we may not read it."""
    with suppress(RejectedError):
        if message := read_celery_message(node.tasks.get(id, remote(function, returns=Any))):
            envelope, body = message
            return envelope, b64decode(body) if isinstance(body, str) else body
    return None


def stored_messages(
    node: Any, tasks: list[tuple[str, str]]
) -> Iterator[tuple[dict[str, Any], bytes] | None]:
    """Yield the `stored_message` for each ID and function."""
    context = copy_context()

    def read(task: tuple[str, str]) -> tuple[dict[str, Any], bytes] | None:
        return context.copy().run(stored_message, node, *task)

    with ThreadPoolExecutor(READERS) as executor:
        for start in range(0, len(tasks), PAGE_SIZE):
            yield from executor.map(read, tasks[start : start + PAGE_SIZE])


def keep_hidden_in_retry(headers: dict[str, Any]) -> None:
    """If the running task is sending its retry, show the same arguments as its own message does."""
    if not (headers.get("retries") and current_task and current_task.request.id == headers["id"]):
        return
    request = current_task.request
    # A retry with other arguments, or with a description of its own, keeps what it has.
    default = current_task.app.amqp.as_task_v2(
        request.id, current_task.name, tuple(request.args or ()), request.kwargs
    )
    for name in ("argsrepr", "kwargsrepr"):
        if headers.get(name) == default.headers[name] and request.get(name) is not None:
            headers[name] = request.get(name)


def remove_arguments(error: BaseException) -> None:
    """Cut the arguments from Celery's error for too many retries, if it has led to `error`.

    A task may catch that error and raise another, whose traceback then includes it.
    """
    pending: list[BaseException | None] = [error]
    seen = set()
    while pending:
        each = pending.pop()
        if each is None or id(each) in seen:
            continue
        seen.add(id(each))
        pending += [each.__cause__, each.__context__]
        if isinstance(each, MaxRetriesExceededError):
            each.args = (str(each).partition(" args:")[0],)
