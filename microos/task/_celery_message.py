"""Reads the Celery message that a task of the bridge has as its arguments.

The message is an envelope, which is JSON text, and a body, which may be a pickle. We only ever
decode the envelope, and do so without Celery, which the command line and an agent needn't have.
"""

import json
from contextlib import suppress
from typing import Any, NamedTuple

from microos._base.security.access import CELERY_PREFIX
from microos._base.values.secrets import MASK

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
