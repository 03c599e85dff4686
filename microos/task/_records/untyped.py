"""Decodes a task's stored values where their declared types aren't known."""

from typing import Any

import msgspec

from microos._base.values import UNTYPED
from microos.errors import RemoteProtocolError
from microos.task._records.record import has_json_arguments


def decode_untyped(data: bytes, *, is_json: bool = False) -> Any:
    """Decode a stored value for display. A malformed one must not hide the other details."""
    try:
        if is_json:
            return msgspec.json.decode(data)
        return UNTYPED.decode(data) if data else None
    except RemoteProtocolError, ValueError, RecursionError:
        return "(cannot be decoded)"


def arguments_by_name(data: bytes) -> dict[str | int, Any]:
    """Return the arguments in a request body (see `SentArguments`) by name, or else by position."""
    body = decode_untyped(data, is_json=has_json_arguments(data)) or []
    sent: dict[str, Any] = body if isinstance(body, dict) else {"p": body}
    try:
        names = [name for name in sent.get("n", "").split(",") if name]
        arguments: dict[str | int, Any] = {}
        for position, value in enumerate(sent.get("p", ())):
            label = names[position] if position < len(names) else position
            arguments[label] = value
        return {**arguments, **sent.get("k", {})}
    except TypeError, AttributeError:  # The body is malformed, so show it as it is.
        return {0: body}
