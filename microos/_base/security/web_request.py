"""Tracks the web request that the running code serves, so that login limits know its client.

The framework integrations record the request, and `node.auth` reads it if the application doesn't
pass an `address`. Nothing is parsed until then, because few requests are logins.

    client ──▶ proxy ──▶ proxy ──▶ node            X-Forwarded-For: forged, client, first proxy

Each proxy appends its peer's address to `X-Forwarded-For`, and everything to the left of that may
be forged. The client is therefore the rightmost address that isn't in `http.trusted_proxies`.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from ipaddress import ip_network
from typing import Any, NamedTuple

from microos._base.addresses.networks import parse_ip

WebRequest = Mapping[str, Any]
"""An ASGI scope or a WSGI environment."""

INTERNAL_NETWORKS = tuple(
    ip_network(each)
    for each in (
        "10.0.0.0/8",
        "100.64.0.0/10",
        "127.0.0.0/8",
        "172.16.0.0/12",
        "192.168.0.0/16",
        "::1",
        "fc00::/7",
    )
)
"""Where a deployment's own proxies are (RFC 1918, RFC 6598 and RFC 4193)."""

HOPS_MAX = 32
"""The number of addresses at the end of `X-Forwarded-For` that are considered."""

current_request: ContextVar[WebRequest | None] = ContextVar("microos_request", default=None)


def current_sender() -> RequestSender | None:
    """Return the sender of the web request that the running code serves, if there is one."""
    request = current_request.get()
    return None if request is None else RequestSender.of(request)


@contextmanager
def serving_request(request: WebRequest) -> Iterator[None]:
    """Make `request` the current request inside a `with` block."""
    token = current_request.set(request)
    try:
        yield
    finally:
        current_request.reset(token)


class RequestSender(NamedTuple):
    """Who sent a request, according to its connection and its headers."""

    peer: str
    """The address that the web server reports."""
    hops: tuple[str, ...]
    """The addresses in `X-Forwarded-For`."""

    @classmethod
    def of(cls, request: WebRequest) -> RequestSender:
        if "REQUEST_METHOD" in request:
            # WSGI servers report no address for a Unix socket.
            peer = request.get("REMOTE_ADDR") or "127.0.0.1"
            header = request.get("HTTP_X_FORWARDED_FOR", "")
        else:
            peer = peer_of(request)
            values = [value for name, value in request["headers"] if name == b"x-forwarded-for"]
            header = b",".join(values).decode("latin-1")
        hops = header.rsplit(",", HOPS_MAX)[-HOPS_MAX:] if header else []
        return cls(peer, tuple(_without_port(hop.strip()) for hop in hops))

    def client(self, trusted_proxies: Sequence[str]) -> str:
        """Return the client's address, as far as the trusted proxies vouch for it.

        The web server may already have replaced the peer with an address from the header, as
        uvicorn does for proxies on loopback. That address is then the client, unless it is a
        trusted proxy too.
        """
        client = self.peer
        for hop in reversed(self.hops):
            if not (is_trusted_proxy(client, trusted_proxies) and parse_ip(hop)):
                break
            client = hop
        return client

    def is_unknown_proxy(self, trusted_proxies: Sequence[str]) -> bool:
        """Return whether the peer claims to forward the request, but isn't trusted to."""
        is_forwarded = bool(self.hops) and self.peer not in self.hops
        return is_forwarded and not is_trusted_proxy(self.peer, trusted_proxies)

    def hides_client(self, trusted_proxies: Sequence[str]) -> bool:
        """Return whether `client` can only name a proxy, whose address all its users share.

        A public address that claims to be a proxy doesn't count, because anyone could then escape
        the limits of their own address by sending the header.
        """
        if is_trusted_proxy(self.client(trusted_proxies), trusted_proxies):
            return True
        address = parse_ip(self.peer)
        is_internal = address is not None and any(address in each for each in INTERNAL_NETWORKS)
        return is_internal and self.is_unknown_proxy(trusted_proxies)


def is_trusted_proxy(host: str, trusted_proxies: Sequence[str]) -> bool:
    address = parse_ip(host)
    return address is not None and any(address in ip_network(each) for each in trusted_proxies)


def peer_of(scope: WebRequest) -> str:
    """Return the address that the ASGI server reports for a request's sender."""
    client = scope.get("client")  # ASGI defines both `client` and `server` as (host, port).
    if client and client[0]:
        return str(client[0])
    # A TCP client can hide its address by resetting the connection early, which mustn't make it a
    # local proxy.
    server = scope.get("server")
    is_tcp = server and server[1] is not None
    return "unknown" if is_tcp else "127.0.0.1"


def _without_port(hop: str) -> str:
    if hop.startswith("["):
        return hop[1:].partition("]")[0]
    return hop.partition(":")[0] if hop.count(":") == 1 else hop
