"""The URL of a database that consists of several servers.

    cassandra+tls://USER:PASSWORD@10.0.0.5,10.0.0.6:9042/NAME

All parts but the scheme and one host are optional.
"""

from __future__ import annotations

from typing import NamedTuple
from urllib.parse import unquote, urlsplit


class ServerAddress(NamedTuple):
    """The parts of a URL."""

    is_encrypted: bool
    servers: tuple[tuple[str, int], ...]
    """Hosts and ports."""
    credentials: tuple[str, str] | None
    """User and password."""
    name: str


def parse_address(url: str, port: int, encrypted: str) -> ServerAddress:
    """Return the parts of a URL.

    Args:
        port: Of servers whose port is not given.
        encrypted: The scheme that selects TLS.

    Raises:
        ValueError: The URL is wrong. The message does not contain it, because of its password.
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
            f"expected {plain}://USER:PASSWORD@HOST:PORT,HOST:PORT/NAME, or {encrypted}://… for "
            "TLS, and found another form; write special characters of the password as %XX"
        )
    credentials = (unquote(name), unquote(password)) if at else None
    path = unquote(parts.path.strip("/"))
    return ServerAddress(parts.scheme == encrypted, servers, credentials, path)
