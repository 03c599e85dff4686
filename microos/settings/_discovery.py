"""Settings for registered HTTP services."""

import ipaddress
from collections.abc import Iterator

from microos._base.failures.excerpts import quoted
from microos._base.python.fields import Section
from microos.settings._types import Location, Seconds


class DiscoverySettings(Section, frozen=True, kw_only=True):
    """Registered HTTP services. Use the same values on every node.

    Example:
        >>> settings = microos.Settings.lan(discovery={"allowed_networks": ["10.0.2.0/24"]})
        >>> settings.discovery.allowed_networks
        ('10.0.2.0/24',)
    """

    allowed_networks: tuple[Location, ...] = ()
    """The IP addresses or CIDR networks in which an instance must lie, unless an administrator
    registered it. By default, only administrators can register instances.
    """

    deregister_after: Seconds = 21_600.0
    """Seconds after which an instance that stays critical is removed. For one with a health check,
    they only count while another checked instance of its service passes. An instance whose
    whole region is unreachable gets up to two more days.
    """


def validate_discovery(discovery: DiscoverySettings) -> Iterator[str]:
    """Yield an error for each malformed network."""
    for network in discovery.allowed_networks:
        try:
            ipaddress.ip_network(network)
        except ValueError:
            yield (
                "discovery.allowed_networks: expected an IP address or a network such as "
                f"10.0.2.0/24, got {quoted(network)}"
            )
