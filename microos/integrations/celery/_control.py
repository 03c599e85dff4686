"""Celery's remote commands, which their sender carries out instead of broadcasting them."""

import signal
import threading
import time
from contextlib import suppress
from typing import Any

from celery.platforms import signals
from celery.utils.functional import maybe_list
from kombu import serialization
from kombu.exceptions import OperationalError
from kombu.matcher import match
from kombu.utils.encoding import ensure_bytes

from microos.errors import NoMemberError, UnavailableError, UncertainError
from microos.integrations.celery._cluster import URL, logger, with_node
from microos.integrations.celery._inspect import COMMANDS, inspect
from microos.integrations.celery._probe import with_any_node
from microos.integrations.celery._revocations import revoke
from microos.integrations.celery._routing import SERVICE

REPLY_TIMEOUT_MIN = 1.0
"""Seconds that a worker has to reply. A shorter `timeout` wouldn't allow for connecting to it."""

_thread = threading.local()
"""Holds the replies to a thread's latest command, which Celery collects in the same thread."""


def run_command(message: dict[str, Any]) -> None:
    """Carry out a command, and keep its replies for `take_reply`."""
    content_type, encoding = message["content-type"], message["content-encoding"]
    # This process has only just encoded it, so we accept any serializer.
    command = serialization.loads(message["body"], content_type, encoding, accept=[content_type])
    arguments = command["arguments"]
    if command["method"] in COMMANDS:
        replies = [{name: reply} for name, reply in _inspect(command, message["headers"]).items()]
    elif command["method"] == "revoke":
        ids = [str(id) for id in maybe_list(arguments["task_id"])]
        terminate = bool(arguments.get("terminate"))
        if terminate:
            _warn_of_signal(arguments.get("signal") or signal.SIGTERM)
        revoke(ids, terminate=terminate)
        replies = [{SERVICE: {"ok": f"tasks {ids} flagged as revoked"}}]
    else:
        raise NotImplementedError(
            f"{URL} doesn't support the remote command {command['method']!r}, only `revoke` and "
            f"`inspect`'s {', '.join(COMMANDS)}; use `microos task` or the console instead"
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


def _warn_of_signal(name: str | int) -> None:
    """Warn of a signal that a task could survive on Celery, such as that of the soft time limit."""
    with suppress(AttributeError, TypeError):  # There is no such signal.
        if signals.signum(name) in (signal.SIGTERM, signal.SIGKILL):
            return
    logger.warning(
        "%s can't send a task the signal %r, so `revoke` ends it without letting it clean up; to "
        "let a task end by itself, have it check a flag, as `AbortableTask` does",
        *(URL, name),
    )


def take_reply() -> dict[str, Any] | None:
    replies = getattr(_thread, "replies", None)
    return replies.pop() if replies else None


def _inspect(command: dict[str, Any], headers: dict[str, Any]) -> dict[str, Any]:
    def is_wanted(name: str) -> bool:
        if command["destination"]:
            return name in command["destination"]
        pattern, matcher = command.get("pattern"), command.get("matcher")
        return not (pattern and matcher) or bool(match(name, pattern, matcher))

    timeout = max(REPLY_TIMEOUT_MIN, (headers.get("expires") or 0) - time.time())
    method, arguments = command["method"], command["arguments"]
    try:
        run = with_any_node if method == "ping" else with_node
        return run(lambda node: inspect(node, method, arguments, is_wanted, timeout))
    except (UnavailableError, UncertainError) as error:
        if method == "ping" and isinstance(error, NoMemberError):  # Nothing is running.
            logger.warning("no worker can reply to the ping: %s", error)
            return {}
        # kombu would repeat the command forever, and so hang a status page or a probe.
        raise OperationalError(str(error)) from error
