"""Identifies the clients of unauthenticated endpoints, and limits what those clients can learn."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from math import inf
from typing import Any

import msgspec

from microos._security.web_request import RequestSender, is_trusted_proxy
from microos._telemetry.log_record import record_of, safe_str
from microos.log._output import log_node_event

LOG_INTERVAL = 60.0
"""Seconds between log records of one kind, because anyone can provoke them."""

_logged_at: dict[type, float] = {}


class ForwardingIgnored(msgspec.Struct, frozen=True):
    """A request had forwarding headers, but didn't come from a trusted proxy."""

    _logged_as = ("warning", "untrusted_proxy")

    address: str


class ErrorHidden(msgspec.Struct, frozen=True):
    """An unauthenticated request failed, and its client wasn't told why."""

    _logged_as = ("warning", "request_failed")

    reason: str


def log_sparingly(event: msgspec.Struct) -> None:
    """Log a diagnostic event, unless one of its kind was logged within `LOG_INTERVAL`."""
    now, record = time.monotonic(), record_of("http", event)
    if record is not None and now - _logged_at.get(type(event), -inf) >= LOG_INTERVAL:
        _logged_at[type(event)] = now
        log_node_event(record)


def hide_error(error: Exception) -> str:
    """Log an error, which may contain addresses or paths, and return a message for strangers."""
    log_sparingly(ErrorHidden(safe_str(error)))
    return "the node cannot handle this request at the moment; its log says why"


def forwarded_scope(scope: Mapping[str, Any], trusted_proxies: Sequence[str]) -> dict[str, Any]:
    """Return an ASGI scope with the client and scheme that the trusted proxies report."""
    sender = RequestSender.of(scope)
    if sender.is_unknown_proxy(trusted_proxies):
        log_sparingly(ForwardingIgnored(sender.peer))
    if not is_trusted_proxy(sender.peer, trusted_proxies):
        return dict(scope)
    protocols = b",".join(value for name, value in scope["headers"] if name == b"x-forwarded-proto")
    scheme = "https" if protocols.partition(b",")[0].strip() == b"https" else scope["scheme"]
    return {**scope, "client": (sender.client(trusted_proxies), 0), "scheme": scheme}
