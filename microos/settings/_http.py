"""Settings for the HTTP application."""

import ipaddress
from collections.abc import Iterator

from microos._base.failures.excerpts import quoted
from microos._base.python.fields import Section
from microos.settings._types import Location, Seconds


class HttpSettings(Section, frozen=True, kw_only=True):
    """How HTTP requests reach `microos-node --http`, `create_app` and your web application.

    Example:
        >>> settings = microos.Settings.lan(http={"trusted_proxies": ["10.0.1.0/24"]})
        >>> settings.http.trusted_proxies
        ('10.0.1.0/24',)
    """

    trusted_proxies: tuple[Location, ...] = ("127.0.0.1", "::1")
    """The IP addresses or CIDR networks of your reverse proxies and load balancers. Login limits
    use the client address that these proxies append to `X-Forwarded-For`; that header and
    `X-Forwarded-Proto` are ignored from anyone else. A Unix socket counts as 127.0.0.1.
    """

    shed_load: bool = True
    """Whether an overloaded server responds with 503 to the requests that would be late. This
    applies to FastAPI, Starlette, Django, Flask and the HTTP API. To exempt a single route, use
    `microos.http.shedding_exempt`.
    """

    latency_budget: Seconds = 5.0
    """The seconds for which visitors are assumed to wait for a response. Load shedding aims to stay
    well within it. It isn't a timeout, so a request that takes longer is never cancelled.
    """

    trust_request_start: bool = False
    """Whether to believe `X-Request-Start`, the time at which a proxy received the request. Load
    shedding needs it to see the listen queue of a Unix socket. Only set this if every request
    passes through a proxy that overwrites the header.
    """


def validate_http(http: HttpSettings) -> Iterator[str]:
    """Yield an error for each malformed proxy address."""
    for proxy in http.trusted_proxies:
        try:
            ipaddress.ip_network(proxy)
        except ValueError:
            yield (
                "http.trusted_proxies: expected an IP address or a network such as 10.0.1.0/24, "
                f"got {quoted(proxy)}"
            )
