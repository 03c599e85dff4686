"""Reads the Celery message that a task of the bridge has as its arguments.

The message is an envelope, which is JSON text, and a body, which may be a pickle. We only ever
decode the envelope, and do so without Celery, which the command line and an agent needn't have.
"""

import json
from contextlib import suppress
from typing import Any, NamedTuple

from microos._base.security.policy import CELERY_PREFIX
from microos._base.values.secrets import MASK, without_marker
from microos.task._records.record import WAITING, TaskRecord
from microos.task._records.untyped import arguments_by_name

CARRIERS = ("chain", "chord", "chord_unlock", "chunks", "group", "map", "starmap")
"""Celery's built-in tasks whose arguments are other tasks, along with what those wanted to hide."""


class CeleryMessage(NamedTuple):
    envelope: dict[str, Any]
    """The `headers`, `properties`, `content-type` and `content-encoding`."""
    body: bytes | str
    """It is in Base64 if the task's arguments were given as JSON."""

    def shown_arguments(self) -> dict[str | int, Any]:
        """Return the arguments as Celery logs them, which a sender can change to hide a secret."""
        headers = self.envelope["headers"]
        is_carrier = headers.get("task") in [CELERY_PREFIX + name for name in CARRIERS]
        shown: dict[str | int, Any] = {}
        for name in ("args", "kwargs"):
            text = headers.get(f"{name}repr")
            # Celery's `saferepr` keeps lone surrogates, which our responses can't encode.
            readable = str(text).encode(errors="backslashreplace").decode()
            shown[name] = MASK if is_carrier or text is None else readable
        return shown


def celery_message(function: str, arguments: dict[str | int, Any]) -> CeleryMessage | None:
    """Return the message in a task's decoded arguments, or None if it has none."""
    if function.startswith(CELERY_PREFIX):
        with suppress(ValueError, TypeError, KeyError, RecursionError):
            envelope = json.loads(arguments.get("envelope") or arguments[0])
            if isinstance(envelope["headers"], dict):
                return CeleryMessage(envelope, arguments.get("body") or arguments.get(1, b""))
    return None


class MessageKind(NamedTuple):
    """What decides whether a broker would hold a waiting message, and in which queue."""

    function: str
    queue: str
    """The function's name doesn't tell `a.b` from `a_b`. This is empty if the envelope doesn't say
    either, which happens in format 6 and earlier if the message went through an exchange.
    """
    task: str
    """Celery's name for the task, which is only set if `queue` isn't."""
    has_eta: bool


def message_kind(task: TaskRecord) -> MessageKind | None:
    """Return the kind of a task's message, or None unless it has one that has yet to start."""
    # A task with a checkpoint has left its queue, and only waits to have its loss settled.
    if not task.name.startswith(CELERY_PREFIX) or task.state not in WAITING or task.checkpoint:
        return None
    message = celery_message(task.name, arguments_by_name(without_marker(task.payload)))
    if message is None:
        return None
    envelope, headers = message.envelope, message.envelope["headers"]
    queue = envelope.get("queue")
    with suppress(KeyError, TypeError):
        route = envelope["properties"]["delivery_info"]
        if not queue and not route["exchange"]:
            queue = route["routing_key"]
    names = (queue, "") if queue else ("", headers.get("task"))
    # A lone surrogate would make the responses that include this impossible to encode.
    queue, name = [str(each).encode(errors="replace").decode() for each in names]
    return MessageKind(task.name, queue, name, bool(headers.get("eta")))
