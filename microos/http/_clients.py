"""Identifies the clients of unauthenticated endpoints, and limits what those clients can learn."""

import time
from collections.abc import Mapping, Sequence
from math import inf
from typing import Any

from microos._base.security.web_request import RequestSender, is_trusted_proxy
from microos._base.telemetry.log_record import LogRecord, log_event, safe_str
from microos.log._output import log_node_event

LOG_INTERVAL = 60.0
"""Seconds between log records of one kind, because anyone can provoke them."""

_logged_at: dict[str, float] = {}


def log_sparingly(source: str, record: LogRecord) -> None:
    """Log a record, unless the same event was logged within `LOG_INTERVAL`."""
    now = time.monotonic()
    if now - _logged_at.get(record.event, -inf) >= LOG_INTERVAL:
        _logged_at[record.event] = now
        log_node_event(record)


def hide_error(error: Exception) -> str:
    """Log an error, which may contain addresses or paths, and return a message for strangers."""
    log_event(log_sparingly, "warning", "http.request_failed", reason=safe_str(error))
    return "the node cannot handle this request at the moment; its log says why"


def forwarded_scope(scope: Mapping[str, Any], trusted_proxies: Sequence[str]) -> dict[str, Any]:
    """Return an ASGI scope with the client and scheme that the trusted proxies report."""
    sender = RequestSender.of(scope)
    if sender.is_unknown_proxy(trusted_proxies):
        log_event(log_sparingly, "warning", "http.untrusted_proxy", address=sender.peer)
    if not is_trusted_proxy(sender.peer, trusted_proxies):
        return dict(scope)
    protocols = b",".join(value for name, value in scope["headers"] if name == b"x-forwarded-proto")
    scheme = "https" if protocols.partition(b",")[0].strip() == b"https" else scope["scheme"]
    return {**scope, "client": (sender.client(trusted_proxies), 0), "scheme": scheme}
