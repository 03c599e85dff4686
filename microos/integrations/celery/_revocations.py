"""Carries out `revoke`. One commit keeps the tasks from starting (`task/_queue/revoked_ids.py`).

The state `REVOKED` is stored only after that commit, and after any termination. So a sender that
dies halfway leaves it on no task that will start, and on none that has yet to be terminated.
"""

from collections.abc import Iterable
from contextlib import suppress

from celery import states

from microos._base import limits
from microos.errors import LimitError, RejectedError
from microos.integrations.celery._cluster import bridged_apps, with_node
from microos.integrations.celery._routing import SERVICE, id_stem
from microos.task._celery.revoker import revoker_of
from microos.task._queue.revoked_ids import digest_of

WAITING_STATES = (states.PENDING, states.RETRY)


def remember(ids: Iterable[str]) -> None:
    digests = list(map(digest_of, ids))
    with_node(lambda node: revoker_of(node).revoke(digests))


def revoke(ids: list[str], *, terminate: bool) -> None:
    """Keep tasks from starting, even those that haven't been sent yet, like the rest of a chain.

    We don't simply cancel a message, because Celery has more to do for it: it sends `task_revoked`,
    and fails the task's chord. So each message still goes to a child, which sees the revocation.
    """
    remember(ids)
    has_checked_all = _terminate(set(ids)) if terminate else True
    for id in ids:
        # The message may wait for a long time, and a task that hasn't been sent may never be.
        for app in bridged_apps():
            if app.conf.result_backend and app.backend.get_state(id) in WAITING_STATES:
                app.backend.mark_as_revoked(id, "revoked")
        with suppress(RejectedError):  # It has no message under that ID.
            _bring_forward(id)
    if not has_checked_all:
        raise LimitError(
            f"the tasks are revoked, but only the newest {limits.TASKS_LISTED_MAX} that are "
            "running could be checked for termination; use `microos task cancel` for the others"
        )


def _bring_forward(id: str) -> None:
    with_node(lambda node: node.tasks.get(id).reschedule())


def _terminate(ids: set[str]) -> bool:
    """Stop the children that run these tasks. Return False if there were too many to check."""
    limit = limits.TASKS_LISTED_MAX
    running = with_node(lambda node: node.tasks.search(state="running", limit=limit))
    stems = set(map(id_stem, ids))
    for task in running:
        has_id = task.id in ids or task.id.rpartition(":")[0] in stems
        if has_id and task.name.startswith(f"{SERVICE}."):
            _stop(task.id, task.name)
    return len(running) < limit


def _stop(id: str, function: str) -> None:
    with_node(lambda node: revoker_of(node).terminate(id, function))
