"""Celery's remote commands, which their sender carries out instead of broadcasting them."""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import Any

from celery import states
from celery.utils.functional import maybe_list
from kombu import serialization
from kombu.utils.encoding import ensure_bytes

from microos._base import limits
from microos._endpoints.remote import remote
from microos.errors import LimitError, MicroosError, RejectedError
from microos.integrations.celery._cluster import RETENTION, URL, bridged_apps, with_node
from microos.integrations.celery._routing import SERVICE

WAITING_STATES = (states.PENDING, states.RETRY)

_ping = remote(f"{SERVICE}.answer_ping", returns=str, idempotent=True)

_thread = threading.local()
"""Holds the replies to a thread's latest command, which Celery collects in the same thread."""


def run_command(message: dict[str, Any]) -> None:
    """Carry out a command, and keep its replies for `take_reply`."""
    content_type, encoding = message["content-type"], message["content-encoding"]
    # This process has only just encoded it, so we accept any serializer.
    command = serialization.loads(message["body"], content_type, encoding, accept=[content_type])
    arguments = command["arguments"]
    if command["method"] == "ping":
        wanted = command["destination"]
        names = [name for name in _ping_workers() if not wanted or name in wanted]
        replies = [{name: {"ok": "pong"}} for name in names]
    elif command["method"] == "revoke":
        ids = [str(id) for id in maybe_list(arguments["task_id"])]
        _revoke(ids, terminate=bool(arguments.get("terminate")))
        replies = [{SERVICE: {"ok": f"tasks {ids} flagged as revoked"}}]
    else:
        raise NotImplementedError(
            f"{URL} doesn't support the remote command {command['method']!r}, only `revoke` and "
            "`ping`; use `microos task`, the console or `node.tasks` instead"
        )

    serializer = serialization.registry.type_to_name[content_type]
    _thread.replies = [
        {
            **message,
            "body": ensure_bytes(serialization.dumps(reply, serializer)[2]),
            "headers": {"ticket": command.get("ticket")},
        }
        for reply in replies
    ]


def take_reply() -> dict[str, Any] | None:
    replies = getattr(_thread, "replies", None)
    return replies.pop() if replies else None


def _ping_workers() -> set[str]:
    """Return the names of the workers that respond. As in Celery, there is one per machine."""

    def ping(node: Any) -> set[str]:
        names = set()
        for instance in node.discovery.instances(SERVICE):
            with suppress(MicroosError):
                names.add(node.with_options(node=instance.node, timeout=1.0).call(_ping))
        return names

    return with_node(ping)


def _revocations(node: Any) -> Any:
    return node.kv.bucket("celery.revoked", bool, ttl=RETENTION)


def revocation_of(id: str) -> bool | None:
    """Return whether a revoked task was to be terminated, or None if it hasn't been revoked."""
    terminate: bool | None = with_node(lambda node: _revocations(node).get(id))
    return terminate


def _revoke(ids: list[str], *, terminate: bool) -> None:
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
