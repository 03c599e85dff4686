"""Addresses and HTTP health checks for external services that don't use microos."""

from collections.abc import Callable
from urllib.error import HTTPError
from urllib.parse import urlsplit
from urllib.request import ProxyHandler, build_opener

from microos._base.types import Address
from microos._base.url_request import request_for
from microos._base.urls import redact_url

TIMEOUT = 2.0
"""The socket timeout for a health check, in seconds."""

PORTS = {"http": 80, "https": 443}


def parse_address(service: str, url: str) -> Address:
    """Return the host and port of a URL.

    Raises:
        ValueError: If `url` isn't an HTTP or HTTPS URL, or may contain credentials.
    """
    try:
        parts = urlsplit(url)
        port = parts.port or PORTS[parts.scheme]
        host = parts.hostname
    except (ValueError, KeyError):  # The URL is malformed, or its scheme has no default port.
        host = None
    if not host:
        raise ValueError(
            f"service {service!r} requires an HTTP URL such as http://10.0.0.9:8080, got "
            f"{redact_url(url)!r}"
        )
    if "@" in parts.netloc or parts.query:
        raise ValueError(
            f"the URL of service {service!r} is published to every node, so it must not contain "
            "credentials or a query; send them with each request instead"
        )
    return Address(host, port)


def health_check(url: str) -> Callable[[], None]:
    """Return a health check that raises unless a GET request to `url` succeeds."""
    # Bypass any configured proxy, which is meant for internet traffic.
    opener = build_opener(ProxyHandler({}))
    redacted = redact_url(url)

    def http() -> None:
        try:
            opener.open(request_for(url, {}), timeout=TIMEOUT).close()
        except HTTPError as error:
            error.close()
            raise ConnectionError(f"{redacted} responded with status {error.code}") from error
        except OSError as error:
            raise ConnectionError(f"{redacted}: {getattr(error, 'reason', error)}") from error

    return http
