"""The HTTP API's response envelopes, and the mapping from errors to status codes.

    {"meta": {"coordinator": "a", "nodes": 3, "responded": 2, "missing": [...], ...}, "data": ...}
    {"error": {"kind": "rejected", "type": "ConflictError", "reason": "version", ...}}

| kind | the request | status |
|---|---|---|
| `unavailable` | was not executed; retry it | 503; 429: a limit or quota; 404: no such service |
| `uncertain` | may have been executed | 504; 500: the node itself failed |
| `rejected` | was rejected; a retry won't help | 401, 403, 404, 409, 412, 413, 422 |
| `remote` | started a handler, which failed | 502; 503: one of its dependencies is overloaded |
"""

from collections.abc import Sequence
from math import ceil, inf
from typing import Any, Literal

import msgspec
from msgspec import UNSET, Struct, UnsetType

from microos import errors
from microos._base.encoding.jsonable import to_jsonable
from microos._base.failures.exceptions import is_overload, is_raised_as
from microos._base.failures.excerpts import shortened
from microos._base.overload.shedding import RETRY_AFTER
from microos.rpc.failure import shown_fields

HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}
"""Security headers for every API response, which prevent other websites from embedding it."""

REQUEST_ERRORS = (errors.MicroosError, RuntimeError, ValueError)
"""The exceptions that are converted to error responses.

`RuntimeError` means that no node is open, and `ValueError` means that an argument is invalid.
"""

ErrorKind = Literal["unavailable", "uncertain", "rejected", "remote"]

KINDS: tuple[tuple[type[Exception], ErrorKind, int], ...] = (
    (errors.UnauthorizedError, "rejected", 403),
    (errors.ConflictError, "rejected", 409),
    (errors.LimitError, "rejected", 413),
    (errors.RejectedError, "rejected", 422),
    (ValueError, "rejected", 422),
    (errors.RemoteError, "remote", 502),
    (errors.ProtocolError, "remote", 502),
    (errors.LeaseLostError, "remote", 502),
    (errors.UncertainError, "uncertain", 504),
    (errors.OverloadedError, "unavailable", 429),
    (errors.UnavailableError, "unavailable", 503),
    (errors.MicroosError, "uncertain", 500),
    (Exception, "unavailable", 503),
)
"""The error kind and HTTP status code for each exception class. The first match wins."""

STATUSES = {
    "unauthenticated": 401,
    "no_token": 401,
    "unknown_endpoint": 404,
    "unknown_service": 404,
}
"""Error reasons that override the status code of their class."""


class RawResponse(Struct):
    """A framework-independent HTTP response."""

    status: int
    headers: dict[str, str]
    body: bytes = b""


class MissingNode(Struct):
    node: str
    reason: str
    """Why the node's response is missing: `suspect`, `dead` or `timeout`."""


class ReplicaPosition(Struct):
    index: int
    lag: int


class ResponseMeta(Struct):
    """The node that responded and, for reads, the nodes that it queried."""

    coordinator: str
    time: int
    """Unix time in milliseconds."""
    duration_ms: float
    nodes: int | UnsetType = UNSET
    responded: int | UnsetType = UNSET
    missing: list[MissingNode] | UnsetType = UNSET
    replica: ReplicaPosition | UnsetType = UNSET
    """The position of the coordinator's Raft log replica, if it queried no other node."""


class InvalidField(Struct):
    path: str
    message: str


class RequestFailure(Struct):
    kind: ErrorKind
    """The error category, which determines whether the client can safely retry."""
    type: str
    """The stable name of the exception class, which may be one of the application's."""
    reason: str
    """A machine-readable error code, which a handler that rejects a call can choose."""
    message: str
    details: Sequence[InvalidField]
    fields: dict[str, Any] | UnsetType = UNSET
    """The fields of an error that the application defines, with secrets masked.

    If events have expired, this has the `position` after which to go on reading.
    """


def encode(content: Any) -> bytes:
    """Encode content as JSON, even if it has keys or types that JSON doesn't support."""
    try:
        return msgspec.json.encode(content)
    except TypeError:
        return msgspec.json.encode(to_jsonable(content))


def json_response(
    content: Any, status: int = 200, media_type: str = "application/json"
) -> RawResponse:
    return RawResponse(status, {"Content-Type": media_type, **HEADERS}, encode(content))


def classify(error: Exception) -> tuple[ErrorKind, int]:
    """Return the kind and status code of an error."""
    kind, status = next((kind, status) for of, kind, status in KINDS if is_raised_as(error, of))
    return kind, 503 if is_overload(error) else status


def retry_headers(error: Exception) -> dict[str, str]:
    """Return a `Retry-After` header for overload, or if the error says when to retry."""
    delay = error.facts.get("retry_after") if isinstance(error, errors.UnavailableError) else None
    if delay is None and is_overload(error):
        delay = RETRY_AFTER
    if isinstance(delay, int | float) and 0 <= delay < inf:
        return {"Retry-After": str(ceil(delay))}
    return {}


def _as_microos_error(error: Exception, kind: str) -> errors.MicroosError:
    """Return the error whose class and reason a response names, which is always one of ours."""
    if isinstance(error, errors.MicroosError):
        return error
    if kind == "rejected":
        return errors.RejectedError()
    return errors.UnavailableError()


def _invalid_fields(error: Exception) -> list[InvalidField]:
    """Return the field whose validation has caused an error, or an empty list if there is none."""
    if not isinstance(error.__cause__, msgspec.ValidationError):
        return []
    # msgspec's messages look like "Expected `int`, got `str` - at `$.limit`".
    message, _, path = str(error.__cause__).rpartition(" - at `$")
    if not message:  # The error names no field.
        return []
    return [InvalidField(shortened(path.strip("`.")), shortened(message))]


def error_response(error: Exception) -> RawResponse:
    """Return the JSON response that reports an error, with the status code for its kind."""
    kind, status = classify(error)

    public = _as_microos_error(error, kind)
    reason = str(public.reason)
    # A reason can refine the status, but only for a request that wasn't executed.
    if isinstance(public, errors.RejectedError | errors.UnavailableError):
        status = STATUSES.get(reason, status)

    fields = shown_fields(public)
    # An application's error may have a field named `details`, of any shape and with secrets.
    own_details = public.facts.get("details", ()) if fields is None else ()
    details: Any = _invalid_fields(error) or own_details
    failure = RequestFailure(
        kind=kind,
        type=public.error_name,
        reason=reason,
        message=shortened(str(error)),
        details=details,
    )
    if fields is not None:
        failure.fields = fields
    elif reason == "expired" and "position" in public.facts:
        failure.fields = {"position": public.facts["position"]}
    response = json_response({"error": failure}, status)
    if kind == "unavailable":  # After any other error, a retry could repeat a side effect.
        response.headers.update(retry_headers(error))
    return response
