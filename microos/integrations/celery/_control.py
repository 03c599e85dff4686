"""Celery's remote commands, which their sender carries out instead of broadcasting them."""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import Any

from celery.utils.functional import maybe_list
from kombu import serialization
from kombu.utils.encoding import ensure_bytes

from microos._endpoints.remote import remote
from microos.errors import MicroosError
from microos.integrations.celery._cluster import URL, with_node
from microos.integrations.celery._revocations import revoke
from microos.integrations.celery._routing import SERVICE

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
        revoke(ids, terminate=bool(arguments.get("terminate")))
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
