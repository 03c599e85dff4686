"""Decides who may use the HTTP API: accounts, and programs on this machine with the node's token.

A request with the access token of an account may come from anywhere. It needs the scope of the
admin operation that it runs (`HttpCaller` in `_endpoint.py`). The token of the node can only read:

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

from microos._base.types import parse_address
from microos.errors import UnauthorizedError

FORWARDED = (b"forwarded", b"via", b"x-real-ip")
"""Headers that only proxies add, with all that begin with `x-forwarded-`."""


def authenticate(scope: Mapping[str, Any], find: Callable[[], Any]) -> str:
    """Return the verified token of the request's account, or "" if it has the token of the node.

    Args:
        scope: The ASGI scope of the request.
        find: Returns a node of `microos.blocking`.

    Raises:
        UnauthorizedError: If the request has neither, or comes from a source that isn't allowed.
    """
    kind, token = _credentials_of(scope)
    is_account = kind == "bearer" and b"." in token
    if fault := _fault_of_page(scope) if is_account else _fault_of_source(scope):
        raise UnauthorizedError(fault)
    node = find()
    if is_account:
        node.auth.verify(token.decode("latin-1"))
        return token.decode("latin-1")
    if not node.http_token or not compare_digest(token, node.http_token.encode()):
        raise UnauthorizedError(
            "the API needs the token of the node; open the URL that `microos console` prints",
            reason="unauthenticated",
        )
    return ""


def check_scope(account_token: str, scope: str) -> None:
    """Raise UnauthorizedError if a request without an account needs more than a read scope."""
    if not account_token and not scope.endswith(":read"):
        raise UnauthorizedError(
            "the token of the node can only read; send that of an account with the scope "
            f"{scope!r} as `Authorization: Bearer TOKEN` (`microos account create NAME --scope "
            f"{scope}`, `microos token issue NAME`)"
        )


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
