"""Parsing of database URLs that can list several servers.

    cassandra+tls://USER:PASSWORD@10.0.0.5,10.0.0.6:9042/NAME

Everything except the scheme and the first host is optional.
"""

from typing import NamedTuple
from urllib.parse import unquote, urlsplit

from microos._base.addresses.urls import split_url


class ServerAddress(NamedTuple):
    """The components of a database URL."""

    is_encrypted: bool
    servers: tuple[tuple[str, int], ...]
    """The host and port of each server."""
    credentials: tuple[str, str] | None
    """The user name and password, if the URL includes them."""
    name: str


def parse_address(url: str, default_port: int, tls_scheme: str) -> ServerAddress:
    """Split a database URL into its components.

    Args:
        default_port: The port of the servers for which the URL gives none.
        tls_scheme: The scheme that selects TLS, such as `cassandra+tls`.

    Raises:
        ValueError: If the URL is invalid. The message omits the URL, which may contain a password.
    """
    parts = split_url(url)
    # `urlsplit` understands only a single host, so we take the authority apart ourselves.
    user_info, at_sign, hosts = parts.netloc.rpartition("@")
    servers = _parse_servers(hosts, default_port)

    plain_scheme = tls_scheme.partition("+")[0]
    has_known_scheme = parts.scheme in (tls_scheme, plain_scheme)
    if not has_known_scheme or parts.query or parts.fragment or servers is None:
        raise ValueError(
            f"invalid database URL: expected {plain_scheme}://USER:PASSWORD@HOST:PORT,HOST:PORT/"
            f"NAME, or {tls_scheme}://… for TLS; percent-encode any special characters in the "
            "password"
        )

    credentials = None
    if at_sign:
        user, _, password = user_info.partition(":")
        credentials = (unquote(user), unquote(password))
    return ServerAddress(
        is_encrypted=parts.scheme == tls_scheme,
        servers=servers,
        credentials=credentials,
        name=unquote(parts.path.strip("/")),
    )


def _parse_servers(hosts: str, default_port: int) -> tuple[tuple[str, int], ...] | None:
    """Parse `HOST:PORT,HOST:PORT`, or return None if any part of it is malformed."""
    servers = []
    for host in hosts.split(","):
        try:
            parts = urlsplit(f"//{host}")
            port = parts.port or default_port
        except ValueError:
            # Don't propagate this error. It quotes the port, which may be part of a password that
            # wasn't escaped.
            return None
        if not parts.hostname:
            return None
        servers.append((parts.hostname, port))
    return tuple(servers)
