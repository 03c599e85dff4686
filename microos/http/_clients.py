"""Identifies the clients of unauthenticated endpoints, and limits what those clients can learn.

    client ──▶ proxy ──▶ proxy ──▶ node            X-Forwarded-For: forged, client, first proxy

Each proxy appends its peer's address to `X-Forwarded-For`, and everything to the left of that may
be forged. The client is therefore the rightmost address that isn't in `http.trusted_proxies`.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from ipaddress import ip_network
from math import inf
from typing import Any

import msgspec

from microos._base.networks import parse_ip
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


def peer_of(scope: Mapping[str, Any]) -> str:
    """Return the address that the ASGI server reports for a request's sender."""
    client, server = scope.get("client"), scope.get("server")
    if client and client[0]:
        return str(client[0])
    # A TCP client can hide its address by resetting the connection early, which mustn't make it a
    # local proxy.
    return "unknown" if server and server[1] is not None else "127.0.0.1"


def forwarded_scope(scope: Mapping[str, Any], trusted_proxies: Sequence[str]) -> dict[str, Any]:
    """Return an ASGI scope with the client and scheme that the trusted proxies report.

    The ASGI server may already have replaced the peer with an address from the header, as uvicorn
    does for proxies on loopback. That address is then the client, unless it is a trusted proxy too.
    """
    networks = [ip_network(proxy) for proxy in trusted_proxies]

    def is_trusted(host: str) -> bool:
        address = parse_ip(host)
        return address is not None and any(address in network for network in networks)

    def values(header: bytes) -> list[str]:
        joined = b",".join(value for name, value in scope["headers"] if name == header)
        return [value.strip() for value in joined.decode("latin-1").split(",")]

    client = peer_of(scope)
    hops = [_without_port(hop) for hop in values(b"x-forwarded-for")]
    if not is_trusted(client):
        if client not in hops:
            log_sparingly(ForwardingIgnored(client))
        return dict(scope)
    while hops and is_trusted(client) and parse_ip(hops[-1]):
        client = hops.pop()
    scheme = "https" if values(b"x-forwarded-proto")[0] == "https" else scope["scheme"]
    return {**scope, "client": (client, 0), "scheme": scheme}


def _without_port(hop: str) -> str:
    if hop.startswith("["):
        return hop[1:].partition("]")[0]
    return hop.partition(":")[0] if hop.count(":") == 1 else hop
