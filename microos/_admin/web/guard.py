"""Authenticates HTTP API requests with an account's token, the node's or the owner's.

A request with an account's access token is accepted from any address, provided that the token has
the scope required by the admin operation (see `HttpCaller` in `endpoint.py`). The node token
grants read-only access and is accepted only from the local machine. So is the session of the node's
owner (`_admin/console_logins.py`), which may also make changes.

    attack                                            stopped by
    another machine connects                          the connection's addresses
    a local proxy forwards a request                  the headers that it adds; the token
    a website resolves its own name to 127.0.0.1      `Host` (DNS rebinding)
    a website calls http://127.0.0.1 from a browser   `Origin`; the token
    another local process connects                    the token
    a website sends a mutating request (CSRF)         `Origin`; browsers never attach a token
                                                      that can write automatically

No header can grant additional access. The token is sent in the `Authorization` header, which
servers don't log, and never in a URL's path or query. `Basic` authentication is also accepted,
because browsers and curl use it to send the credentials embedded in the URL that `microos console
--api` prints. Browsers restrict those credentials to the URL's port, whereas a cookie would be sent
to every port on the host. Traefik's path also takes an account's secret (`http/_application.py`).
"""

from base64 import b64decode
from collections.abc import Callable, Mapping
from contextlib import suppress
from hmac import compare_digest
from typing import Any, NamedTuple

from microos._admin.console_logins import SESSION_PREFIX, console_of
from microos._admin.web.responses import RawResponse, json_response
from microos._base.addresses.networks import client_of, parse_ip
from microos._base.security.authentication import Identity
from microos._base.security.web_request import RequestSender, peer_of
from microos._base.telemetry.log_record import LogRecord, log_event
from microos._base.types import parse_address
from microos._kernel.execution.portal.proxy import handle_of
from microos._node.internals import features_of
from microos._node.node import Node
from microos.errors import UnauthorizedError
from microos.log._output import log_node_event

OWNER = "owner"
"""The `token` of the owner's session. An access token always contains dots."""

NO_ACCOUNT = ""
"""The `token` that stands for the node token, which belongs to no account."""

FORWARDED = (b"forwarded", b"via", b"x-real-ip")
"""Headers that reveal a proxy, in addition to any that start with `x-forwarded-`."""


class ApiCredential(NamedTuple):
    """What a request has proved about its sender."""

    token: str
    """A verified access token, or else `OWNER` or `NO_ACCOUNT`."""
    identity: Identity | None = None

    @property
    def caller(self) -> str:
        """Whose share of the API's pools the request uses (`shares.py`)."""
        if self.identity is not None:
            return account_caller(self.identity.name)
        return "the node's owner" if self.token == OWNER else "the node's token"


def account_caller(name: str) -> str:
    return f"the account {name!r}"


def presumed_caller(scope: Mapping[str, Any], node: Any) -> str:
    """Return whose share a request uses until it is authenticated. This never blocks.

    That is its address, unless we have verified its token before. Otherwise, a flood through a
    proxy would use up the share of everyone behind it.

    Args:
        node: The `microos.blocking` node, or None if it isn't open.
    """
    address = peer_of(scope)
    if isinstance(handle := handle_of(node), Node):
        kernel = features_of(handle).kernel
        _, token = _credentials_of(scope)
        if identity := kernel.access.authority.cached_identity(token.decode("latin-1")):
            return account_caller(identity.name)
        address = RequestSender.of(scope).client(kernel.settings.http.trusted_proxies)
    return address_caller(address)


def address_caller(address: str) -> str:
    return f"the address {client_of(address)}"


def authenticate(scope: Mapping[str, Any], get_node: Callable[[], Any]) -> ApiCredential:
    """Verify a request's token, and return whose it is.

    Args:
        scope: The request's ASGI scope.
        get_node: A function that returns the `microos.blocking` node.

    Raises:
        UnauthorizedError: If the request has no valid token, or comes from a source that isn't
            allowed.
    """
    scheme, token = _credentials_of(scope)
    is_access_token = scheme == "bearer" and b"." in token  # No other kind of token has dots.
    if is_access_token:
        _reject_cross_site_write(scope)
        access_token = token.decode("latin-1")
        return ApiCredential(access_token, get_node().auth.verify(access_token))

    # The two other kinds of token are only valid on this machine.
    _require_local_client(scope)
    node = get_node()
    is_session_token = scheme == "bearer" and token.startswith(SESSION_PREFIX.encode())
    if is_session_token:
        _reject_cross_site_write(scope)  # Unlike the node's token, a session can make changes.

    if is_session_token and _is_open_session(node, token):
        return ApiCredential(OWNER)
    if _is_node_token(node, token):
        return ApiCredential(NO_ACCOUNT)
    raise UnauthorizedError(
        "the API requires the node's token or an access token; open the URL printed by "
        "`microos console`, or send an access token as `Authorization: Bearer TOKEN`",
        reason="unauthenticated",
    )


def _is_open_session(node: Any, token: bytes) -> bool:
    logins = console_of(handle_of_node(node)).logins
    return logins.is_session(token.decode("latin-1"))


def _is_node_token(node: Any, token: bytes) -> bool:
    if not node.http_token:
        return False  # Otherwise, a request without a token would match.
    return compare_digest(token, node.http_token.encode())


def log_in_owner(scope: Mapping[str, Any], get_node: Callable[[], Any]) -> RawResponse:
    """Exchange the one-time code in the `Authorization` header for a session token.

    Raises:
        UnauthorizedError: If the code isn't valid, or comes from a source that isn't allowed.
    """
    _require_local_client(scope)
    _reject_cross_site_write(scope)
    _, code = _credentials_of(scope)
    logins = console_of(handle_of_node(get_node())).logins
    token = logins.redeem(code.decode("latin-1"))
    if token is None:
        raise UnauthorizedError(
            "this URL has already been used or has expired; run `microos console` for a new one",
            reason="unauthenticated",
        )
    log_event(_log, "info", "auth.console_opened")
    return json_response({"token": token})


def _log(source: str, record: LogRecord) -> None:
    log_node_event(record)  # The node's own observer may only be called in its thread.


def handle_of_node(proxy: Any) -> Node:
    """Return the node behind a `microos.blocking` node, which is opened if it is lazy."""
    node: Node = handle_of(proxy._opened() if hasattr(proxy, "_opened") else proxy)
    return node


def check_scope(account_token: str, scope: str) -> None:
    """Raise `UnauthorizedError` if the node token is used for anything but a read scope."""
    if not account_token and not scope.endswith(":read"):
        raise UnauthorizedError(
            f"the node's token is read-only; send a token for an account with the scope {scope!r} "
            f"as `Authorization: Bearer TOKEN` (`microos account create NAME --scope {scope}`, "
            "`microos token issue NAME`)"
        )


def _reject_cross_site_write(scope: Mapping[str, Any]) -> None:
    """Raise `UnauthorizedError` if a mutating request may have been forged by a website (CSRF).

    Browsers identify the requesting site in the `Origin` header. A cross-origin request can't
    include the `X-Microos-Console` header without passing a CORS preflight, which this server never
    approves.
    """
    headers = dict(scope["headers"])
    origin = headers.get(b"origin")
    if origin is None or scope.get("method") in ("GET", "HEAD"):
        return
    _, _, origin_host = origin.partition(b"://")
    if origin_host != headers.get(b"host") or b"x-microos-console" not in headers:
        raise UnauthorizedError(
            "write requests from a browser must originate from this node's console; if you use a "
            "reverse proxy, configure it to preserve the `Host` header"
        )


def _require_local_client(scope: Mapping[str, Any]) -> None:
    """Raise `UnauthorizedError` unless a request comes directly from this machine."""
    for address in (scope.get("client"), scope.get("server")):
        # Each is a pair of a host and a port, or None if the server doesn't know it.
        if not (address and _is_loopback(address[0])):
            raise UnauthorizedError(
                "the API is only available on the loopback interface; use http://127.0.0.1 or an "
                "SSH tunnel"
            )

    # A proxy on this machine connects over loopback, wherever its client is.
    for name, _ in scope["headers"]:
        if name in FORWARDED or name.startswith(b"x-forwarded-"):
            raise UnauthorizedError(
                "the API does not accept proxied requests; connect to the node directly"
            )

    # A website's script in a local browser also connects over loopback. If the site has pointed its
    # own name at 127.0.0.1 (DNS rebinding), that name is in `Host`. Otherwise, it is in `Origin`.
    hosts = _header_values(scope, b"host")
    if len(hosts) != 1 or not _is_loopback_name(hosts[0].decode("latin-1")):
        raise UnauthorizedError("invalid `Host` header; expected 127.0.0.1, [::1] or localhost")
    our_origin = scope["scheme"].encode() + b"://" + hosts[0]
    if any(origin != our_origin for origin in _header_values(scope, b"origin")):
        raise UnauthorizedError(
            "the API does not accept cross-origin requests; open the URL printed by "
            "`microos console`"
        )


def _header_values(scope: Mapping[str, Any], header: bytes) -> list[bytes]:
    return [value for name, value in scope["headers"] if name == header]


def _credentials_of(scope: Mapping[str, Any]) -> tuple[str, bytes]:
    """Return the scheme and token from the `Authorization` header, or two empty values."""
    values = _header_values(scope, b"authorization")
    if len(values) == 1:
        scheme, _, token = values[0].partition(b" ")
        if scheme.lower() == b"bearer":
            return "bearer", token
        if login := basic_login(scope):
            return "basic", login[1].encode()
    return "", b""


def basic_login(scope: Mapping[str, Any]) -> tuple[str, str] | None:
    """Return the name and the password of a request with Basic authentication."""
    scheme, _, encoded = b",".join(_header_values(scope, b"authorization")).partition(b" ")
    if scheme.lower() == b"basic":
        with suppress(ValueError):
            name, _, password = b64decode(encoded, validate=True).decode().partition(":")
            return name, password
    return None


def _is_loopback(host: str) -> bool:
    address = parse_ip(host)
    return address is not None and address.is_loopback


def _is_loopback_name(host: str) -> bool:
    """Return whether a `Host` header, with or without a port, refers to the loopback interface."""
    has_port = ":" in host.rpartition("]")[2]  # The colons of an IPv6 address are in brackets.
    address = host if has_port else f"{host}:80"
    try:
        name = parse_address(address).host
    except ValueError:
        return False
    return name.lower() == "localhost" or _is_loopback(name)
