"""The answers of the HTTP API, and how errors become statuses.

    {"error": {"kind": "rejected", "type": "ConflictError", "message": "...", "details": []}}

| kind | the request | status |
|---|---|---|
| `unavailable` | was not executed; try again | 503; 429: too many requests; 404: no such service |
| `uncertain` | may have been executed | 504; 500: the node itself failed |
| `rejected` | was refused; trying again does not help | 401, 403, 404, 409, 412, 413, 422 |
| `remote` | started a handler, which failed | 502 |

`details` names the fields that are not valid.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil
from typing import Any, Literal

import msgspec
from msgspec import UNSET, UnsetType

from microos.errors import (
    ConflictError,
    LeaseLostError,
    LimitError,
    MicroosError,
    OverloadedError,
    ProtocolError,
    RejectedError,
    RemoteError,
    UnauthorizedError,
    UnavailableError,
    UncertainError,
)

HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}
"""Of all answers of the API. No other website may embed them."""

REFUSALS = (MicroosError, RuntimeError, ValueError)
"""Errors of requests. `RuntimeError`: no node is open. `ValueError`: an argument is not valid."""

Kind = Literal["unavailable", "uncertain", "rejected", "remote"]

KINDS: tuple[tuple[type[Exception], Kind, int], ...] = (
    (UnauthorizedError, "rejected", 403),
    (ConflictError, "rejected", 409),
    (LimitError, "rejected", 413),
    (RejectedError, "rejected", 422),
    (ValueError, "rejected", 422),
    (RemoteError, "remote", 502),
    (ProtocolError, "remote", 502),
    (LeaseLostError, "remote", 502),
    (UncertainError, "uncertain", 504),
    (OverloadedError, "unavailable", 429),
    (UnavailableError, "unavailable", 503),
    (MicroosError, "uncertain", 500),
    (Exception, "unavailable", 503),
)
"""Kind and status of the errors. The first class that fits counts."""

STATUSES = {
    "unauthenticated": 401,
    "no_token": 401,
    "unknown_endpoint": 404,
    "unknown_service": 404,
}
"""By reason."""


class Meta(msgspec.Struct):
    """The node that has answered, and the nodes that it has asked."""

    coordinator: str
    """The node that has answered."""
    time: int
    """In milliseconds since 1970."""
    duration_ms: float
    nodes: int | UnsetType = UNSET
    """All nodes of the cluster. Only answers that show data have the following fields."""
    responded: int | UnsetType = UNSET
    missing: list[dict[str, str]] | UnsetType = UNSET
    """The nodes that did not answer, with the reasons."""
    replica: dict[str, int] | UnsetType = UNSET
    """The state of this node's copy of the log, if no other node was asked."""


class Detail(msgspec.Struct, frozen=True):
    """A field of the request that is not valid."""

    path: str
    message: str


class Error(msgspec.Struct, frozen=True):
    """Why a request has failed."""

    kind: Kind
    """Says whether the client can try again."""
    type: str
    message: str
    details: Sequence[Detail]
    """The fields that are not valid."""


class Answer(msgspec.Struct, frozen=True):
    """The answer to a request."""

    status: int
    headers: dict[str, str]
    body: bytes = b""


def as_json(content: Any, status: int = 200, **headers: str) -> Answer:
    """Return an answer of the API."""
    headers = {"Content-Type": "application/json", **HEADERS, **headers}
    return Answer(status, headers, msgspec.json.encode(content))


def failure(error: Exception) -> Answer:
    """Return the answer for an error."""
    kind, status = next((k, s) for of, k, s in KINDS if isinstance(error, of))
    shown, facts = type(error), error.facts if isinstance(error, MicroosError) else {}
    if not isinstance(error, MicroosError):
        shown = RejectedError if kind == "rejected" else UnavailableError
    headers, wait = {}, facts.get("retry_after")
    if kind == "unavailable" and isinstance(wait, int | float):
        headers["Retry-After"] = str(ceil(wait))
    details: Any = facts.get("details", ())
    if isinstance(error, RejectedError | UnavailableError):
        status = STATUSES.get(str(error.reason), status)
    found = Error(kind, shown.__name__, str(error), details)
    return as_json({"error": found}, status, **headers)
