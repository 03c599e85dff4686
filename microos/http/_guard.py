"""Decides who may use the HTTP API: accounts, and programs on this machine with the node's token.

A request with the access token of an account may come from anywhere. It needs the scope of the
command of `microos` that does the same (`COMMANDS`). The token of the node can only read:

    attack                                            stopped by
    another machine connects                          the addresses of the connection
    a proxy on this machine forwards a request        the headers that it adds; the token
    a website resolves its own name to 127.0.0.1      `Host` (DNS rebinding)
    a website calls http://127.0.0.1 from a browser   `Origin`; the token
    a program on this machine connects                the token
    a website sends a request that changes something  `Origin`; browsers never add the token of an
                                                      account by themselves

No header can widen the access. The token travels in `Authorization`, which servers do not log, and
never in a URL's path or query. `Basic` is accepted as well, because browsers and curl make it from
the URL that `microos console --api` prints. Browsers then send it to this port only, unlike a
cookie.
"""

from __future__ import annotations

import ipaddress
from base64 import b64decode
from binascii import Error
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from hmac import compare_digest
from typing import Any

from microos._admin.http_actions import ACTIONS
from microos._admin.registry import operations
from microos._base.types import parse_address
from microos._security.access import Actor
from microos.errors import UnauthorizedError

COMMANDS = {
    "": "status",
    "access": "audit",
    "changes": "status",
    "cluster": "status",
    "config": "config.history",
    "databases": "db.search",
    "events": "event.search",
    "locks": "locks",
    "logs": "logs",
    "metrics": "history",
    "nodes": "members",
    "openapi.json": "services",
    "overview": "history",
    "raft": "status",
    "ring": "ring",
    "service-map": "history",
    "services": "services",
    "store": "kv.get",
    "streams": "event.search",
    "traces": "traces",
}
"""The command that shows the same, by the first part of a path."""

CHANGES = {("POST", "events"): "event.publish"} | {
    (method, path.split("/")[1]): action.command for (method, path), action in ACTIONS.items()
}
"""The command that does the same as a request with another method than GET."""

FORWARDED = (b"forwarded", b"via", b"x-real-ip")
"""Headers that only proxies add, with all that begin with `x-forwarded-`."""


def actor_of(scope: Mapping[str, Any], find: Callable[[], Any]) -> Actor:
    """Return the account for which a request runs. Call it in a thread.

    Args:
        scope: Of the ASGI request.
        find: Returns a node of `microos.blocking`.

    Raises:
        UnauthorizedError: The request is not allowed.
    """
    kind, token = _credentials_of(scope)
    path = scope["path"].removeprefix(scope["root_path"])
    command = command_of(scope.get("method", ""), path)
    needed = operations()[command].scope
    if kind == "bearer" and b"." in token:
        fault = _fault_of_page(scope)
        if fault:
            raise UnauthorizedError(fault)
        # The trace of a call names the account.
        changes = path if needed.endswith(":write") and command != "call" else ""
        admit = find()._auth.admit
        return Actor(admit(token.decode("latin-1"), command, needed, changes=changes))
    fault = _fault_of_source(scope)
    if fault:
        raise UnauthorizedError(fault)
    node = find()
    if not node.http_token or not compare_digest(token, node.http_token.encode()):
        raise UnauthorizedError(
            "the API needs the token of the node; open the URL that `microos console` prints",
            reason="unauthenticated",
        )
    if not needed.endswith(":read"):
        raise UnauthorizedError(
            "the token of the node can only read; send that of an account with the scope "
            f"{needed!r} as `Authorization: Bearer TOKEN` (`microos account create NAME --scope "
            f"{needed}`, `microos token issue NAME`)"
        )
    return Actor(None)


def command_of(method: str, path: str) -> str:
    """Return the command of `microos` that does what a request asks for."""
    part = "".join(path.split("/")[1:2])
    found = CHANGES.get((method, part)) or COMMANDS.get(part)
    return found or "status"  # Other paths do not exist.


def _fault_of_page(scope: Mapping[str, Any]) -> str:
    """Return why a page in a browser may not change anything; empty if it may.

    Browsers name the website of a page in `Origin`. Without a permission, which no answer contains,
    they do not let pages of other websites send `X-Microos-Console`.
    """
    headers = dict(scope["headers"])
    origin = headers.get(b"origin")
    if origin is None or scope.get("method") in ("GET", "HEAD"):
        return ""
    if origin.partition(b"://")[2] != headers.get(b"host") or b"x-microos-console" not in headers:
        return (
            "only the console of this node may change something from a browser; a proxy must "
            "pass on the header `Host`"
        )
    return ""


def _fault_of_source(scope: Mapping[str, Any]) -> str:
    """Return why a request is not directly from a program on this machine; empty if it is."""
    headers: Sequence[tuple[bytes, bytes]] = scope["headers"]
    ends = (scope.get("client"), scope.get("server"))
    if not all(end and _is_loopback(end[0]) for end in ends):
        return "the API answers on loopback only; use http://127.0.0.1, or forward a port with ssh"
    if any(name in FORWARDED or name.startswith(b"x-forwarded-") for name, _ in headers):
        return "the API does not answer through a proxy; connect to the node directly"
    hosts = [value.decode("latin-1") for name, value in headers if name == b"host"]
    if len(hosts) != 1 or not _is_loopback_name(hosts[0]):
        return "the API answers only to the names 127.0.0.1, [::1] and localhost; use one of them"
    own = f"{scope['scheme']}://{hosts[0]}"
    if any(name == b"origin" and value.decode("latin-1") != own for name, value in headers):
        return "the API does not answer to other websites; open the URL of `microos console`"
    return ""


def _credentials_of(scope: Mapping[str, Any]) -> tuple[str, bytes]:
    """Return scheme and token of the header `Authorization`; both empty if there is none."""
    given = [value for name, value in scope["headers"] if name == b"authorization"]
    if len(given) == 1:
        scheme, _, token = given[0].partition(b" ")
        if scheme.lower() == b"bearer":
            return "bearer", token
        if scheme.lower() == b"basic":
            with suppress(Error):
                return "basic", b64decode(token, validate=True).partition(b":")[2]
    return "", b""


def _is_loopback(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return False
    # A socket for IPv4 and IPv6 shows 127.0.0.1 as ::ffff:127.0.0.1.
    return bool((getattr(address, "ipv4_mapped", None) or address).is_loopback)


def _is_loopback_name(host: str) -> bool:
    """Return whether the value of `Host` names this machine. The port may be missing."""
    try:
        name = parse_address(host if host.rpartition("]")[2].count(":") else f"{host}:80").host
    except ValueError:
        return False
    return name.lower() == "localhost" or _is_loopback(name)
