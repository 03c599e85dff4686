"""Parsing of database URLs that can list several servers.

    cassandra+tls://USER:PASSWORD@10.0.0.5,10.0.0.6:9042/NAME

Everything except the scheme and the first host is optional.
"""

from __future__ import annotations

from typing import NamedTuple
from urllib.parse import unquote, urlsplit


class ServerAddress(NamedTuple):
    """The components of a database URL."""

    is_encrypted: bool
    servers: tuple[tuple[str, int], ...]
    """The host and port of each server."""
    credentials: tuple[str, str] | None
    """The user name and password, if the URL includes them."""
    name: str


def parse_address(url: str, port: int, encrypted: str) -> ServerAddress:
    """Split a database URL into its components.

    Args:
        port: The default port.
        encrypted: The scheme that selects TLS, such as `cassandra+tls`.

    Raises:
        ValueError: If the URL is invalid. The message omits the URL, which may contain a password.
    """
    parts = urlsplit(url)
    user, at, hosts = parts.netloc.rpartition("@")
    name, _, password = user.partition(":")
    try:
        found = [urlsplit(f"//{host}") for host in hosts.split(",")]
        servers = tuple((each.hostname or "", each.port or port) for each in found)
    except ValueError:
        servers = (("", port),)
    plain = encrypted.partition("+")[0]
    is_known = parts.scheme in (encrypted, plain) and not parts.query and not parts.fragment
    if not is_known or not all(host for host, _ in servers):
        raise ValueError(
            f"invalid database URL: expected {plain}://USER:PASSWORD@HOST:PORT,HOST:PORT/NAME, or "
            f"{encrypted}://… for TLS; percent-encode any special characters in the password"
        )
    credentials = (unquote(name), unquote(password)) if at else None
    path = unquote(parts.path.strip("/"))
    return ServerAddress(parts.scheme == encrypted, servers, credentials, path)
