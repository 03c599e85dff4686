"""Conversion between exceptions and failure frames.

An error from `microos.errors` is re-created on the caller's side with the same class, reason,
message and `facts` dictionary. A `RemoteError` also carries its chain of causes;
application-defined subclasses are handled by `router/_calls/error_classes.py`. Values in `facts`
are converted to strings if the protocol doesn't support their type. Long strings are truncated
rather than rejected, because the caller must always receive an error.

Threads: any.
"""

from contextlib import suppress
from typing import Any

import msgspec
from msgspec.structs import asdict, replace

from microos._base.encoding.codec import DECODE_ERRORS, encode
from microos._base.failures.exceptions import ORIGIN, error_from_name, origin_of, public_error_name
from microos.errors import MicroosError, _causes
from microos.rpc.messages import (
    CAUSES_MAX,
    ERROR_NAME_CHARS,
    FACT_BYTES,
    FACTS_BYTES,
    FACTS_MAX,
    MESSAGE_BYTES,
    ErrorCause,
    ErrorSubclass,
    Fact,
    FailureFrame,
    LoadReport,
)

RETRY_AFTER = "retry_after"
"""The key in `error.facts` for the retry delay, which is sent as its own `FailureFrame` field."""

CAPTURED = "_captured"
"""The name of the attribute that holds an error's `ErrorSubclass` until the error is sent."""

RECEIVED = "_received"
"""The name of the attribute that holds the `ErrorSubclass` with which an error arrived."""

LOAD = "_load"
"""The name of the attribute that holds the `LoadReport` that arrived with an error."""

RETRY_AFTER_MAX = 1e9
CAUSE_MESSAGE_BYTES = MESSAGE_BYTES // 2
INT_MIN = -(1 << 63)
INT_MAX = (1 << 64) - 1
"""The range of MessagePack integers."""


def attach_load(error: MicroosError, load: LoadReport | None) -> None:
    """Record the load report that the callee sent with an error, or that it sent none."""
    vars(error)[LOAD] = load


def load_of(error: BaseException) -> LoadReport | None:
    """Return the load report that the callee sent with an error, if any."""
    return getattr(error, LOAD, None)


def shown_fields(error: MicroosError) -> dict[str, Any] | None:
    """Return the fields of a captured or received application error as plain JSON values.

    Secrets are masked. The result is None for any other error.
    """
    subclass: ErrorSubclass | None = vars(error).get(CAPTURED) or vars(error).get(RECEIVED)
    if subclass is None:
        return None
    fields = {}
    for name, text in (subclass.shown or {}).items():
        with suppress(*DECODE_ERRORS):  # A faulty peer's field must not displace its error.
            fields[name] = msgspec.json.decode(text)
    return fields


def error_to_frame(id: int, error: MicroosError, load: LoadReport | None) -> FailureFrame:
    """Return the frame that reports `error` to the caller of call `id`."""
    _, *chain = _causes(error)
    del chain[CAUSES_MAX - 1 : -1]  # Keep the root cause, which determines retry behavior.
    # The error and its causes get equal shares of the frame. A cause's share includes its message.
    room = FACTS_BYTES // (len(chain) + 1)
    causes = [_pack(cause, room - CAUSE_MESSAGE_BYTES, CAUSE_MESSAGE_BYTES) for cause in chain]
    return FailureFrame(
        id,
        load,
        causes=causes,
        is_from_application=origin_of(error) in ("application", "callee"),
        **asdict(_pack(error, room, MESSAGE_BYTES)),
    )


def frame_to_error(failure: FailureFrame) -> MicroosError:
    """Reconstruct an exception and its chain of causes from a failure frame.

    Unrecognized error classes fall back to `MicroosError`.
    """
    error = outer = _unpack(failure)
    if failure.is_from_application:
        vars(error)[ORIGIN] = "callee"
    for cause in map(_unpack, failure.causes):
        outer.__cause__ = cause
        outer = cause
    return error


def _pack(error: MicroosError, room: int, message_bytes: int) -> ErrorCause:
    """Serialize one error without its causes, limiting `facts` and attributes to `room` bytes."""
    facts = dict(error.facts)
    retry_after = facts.pop(RETRY_AFTER, None)
    if not isinstance(retry_after, int | float) or not 0.0 <= retry_after <= RETRY_AFTER_MAX:
        retry_after = -1.0  # Unspecified.
    sendable = _encodable_facts(facts, room)
    scalars = {name: fact for name, fact in sendable.items() if not isinstance(fact, bytes)}
    blobs = {name: fact for name, fact in sendable.items() if isinstance(fact, bytes)}
    return ErrorCause(
        error=public_error_name(error),
        reason=_truncate(error.reason, ERROR_NAME_CHARS),
        message=_truncate(error, message_bytes),
        retry_after=retry_after,
        facts=scalars or None,
        blobs=blobs or None,
        subclass=_subclass_of(error, room - len(encode(sendable))),
    )


def _unpack(packed: FailureFrame | ErrorCause) -> MicroosError:
    error = error_from_name(packed.error, packed.message, packed.reason)
    error.facts.update(packed.facts or {})
    error.facts.update(packed.blobs or {})
    if packed.retry_after >= 0.0:
        error.facts[RETRY_AFTER] = packed.retry_after
    if packed.subclass is not None and packed.subclass.names:
        vars(error)[RECEIVED] = packed.subclass
    return error


def _subclass_of(error: MicroosError, room: int) -> ErrorSubclass | None:
    """Return an application error's class names and attributes, trimmed to fit `room` bytes."""
    subclass: ErrorSubclass | None = vars(error).get(CAPTURED) or vars(error).get(RECEIVED)
    if subclass is None:
        return None
    fields = dict.fromkeys(subclass.fields, b"")
    room -= len(encode(replace(subclass, fields=fields, shown={})))
    # Add the smallest values first, so that one huge value doesn't displace all the others.
    for name, value in sorted(subclass.fields.items(), key=lambda field: len(field[1])):
        if len(value) + 3 <= room:  # Allow 3 bytes for a larger MessagePack length prefix.
            fields[name] = value
            room -= len(value) + 3
    if room < 0:
        return None
    shown = {}
    for name, text in sorted((subclass.shown or {}).items(), key=lambda field: len(field[1])):
        room -= len(encode({name: text}))
        if room >= 0:
            shown[name] = text
    return replace(subclass, fields=fields, shown=shown)


def _encodable_facts(facts: dict[str, object], room: int) -> dict[str, Fact | bytes]:
    """Return as many entries of `facts` as fit in `room` bytes, preserving their order."""
    sendable: dict[str, Fact | bytes] = {}
    for name, value in facts.items():
        key = _truncate(name, ERROR_NAME_CHARS)
        fact = _to_fact(value)
        size = len(encode(key)) + len(encode(fact))
        if len(sendable) < FACTS_MAX and size <= room:
            sendable[key] = fact
            room -= size
    return sendable


def _to_fact(value: object) -> Fact | bytes:
    match value:
        case bytes():
            return bytes(value[:FACT_BYTES])
        case bool() | None:
            return value
        case float():
            return float(value)
        case int() if INT_MIN <= value <= INT_MAX:
            return int(value)
        case _:
            return _truncate(value, FACT_BYTES)


def _truncate(value: object, size_max: int) -> str:
    """Return `str(value)` truncated to `size_max` bytes of UTF-8, replacing lone surrogates."""
    try:
        text = str(value)
    except Exception:  # An application-defined `__str__` may raise.
        text = type(value).__name__
    return text.encode("utf-8", "replace")[:size_max].decode("utf-8", "ignore")
