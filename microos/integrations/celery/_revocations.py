"""Which tasks are revoked."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from celery import states

from microos._base import limits
from microos._endpoints.remote import remote
from microos.errors import LimitError, RejectedError
from microos.integrations.celery._cluster import RETENTION, bridged_apps, with_node
from microos.integrations.celery._routing import SERVICE

WAITING_STATES = (states.PENDING, states.RETRY)


def _revocations(node: Any) -> Any:
    return node.kv.bucket("celery.revoked", bool, ttl=RETENTION)


def revocation_of(id: str) -> bool | None:
    """Return whether a revoked task was to be terminated, or None if it hasn't been revoked."""
    terminate: bool | None = with_node(lambda node: _revocations(node).get(id))
    return terminate


def revoke(ids: list[str], *, terminate: bool) -> None:
    """Keep tasks from starting, even those that haven't been sent yet, like the rest of a chain.

    We don't simply cancel a message, because Celery has more to do for it: it sends `task_revoked`,
    and fails the task's chord. So each message still goes to a child, which sees the revocation.
    """
    with_node(lambda node: _revocations(node).put_many(dict.fromkeys(ids, terminate)))
    for id in ids:
        # The message may wait for a long time, and a task that hasn't been sent may never be.
        for app in bridged_apps():
            if app.conf.result_backend and app.backend.get_state(id) in WAITING_STATES:
                app.backend.mark_as_revoked(id, "revoked")
        with suppress(RejectedError):  # It has no message under that ID.
            _bring_forward(id)
    if terminate:
        _terminate(set(ids))


def _bring_forward(id: str) -> None:
    with_node(lambda node: node.tasks.get(id).reschedule())


def _terminate(ids: set[str]) -> None:
    """Stop the children that run these tasks, and let another child announce that."""
    limit = limits.TASKS_LISTED_MAX
    running = with_node(lambda node: node.tasks.search(state="running", limit=limit))
    for task in running:
        has_id = task.id in ids or task.id.rpartition(":")[0] in ids
        if has_id and task.name.startswith(f"{SERVICE}."):
            _restart(task.id, remote(task.name, returns=Any))
    if len(running) == limit:
        raise LimitError(
            f"the tasks are revoked, but only the newest {limit} that are running could be checked "
            "for termination; use `microos task cancel` for any that goes on"
        )


def _restart(id: str, function: Any) -> None:
    if with_node(lambda node: node.tasks.get(id, function).cancel()):
        with_node(lambda node: node.tasks.get(id, function).retry())
