"""Groups IP addresses for rate and connection limits, so that one host counts as one client."""

from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network


def parse_ip(text: str) -> IPv4Address | IPv6Address | None:
    """Return an IP address, or None if the string isn't one."""
    try:
        ip = ip_address(text)
    except ValueError:
        return None
    # A dual-stack socket reports 10.0.0.1 as ::ffff:10.0.0.1.
    return getattr(ip, "ipv4_mapped", None) or ip


def client_of(address: str) -> str:
    """Identify a client by its IPv4 address or IPv6 /64 prefix. Other strings are unchanged."""
    return _prefix(address, 32, 64)


def network_of(address: str) -> str:
    """Identify a site by its IPv4 /24 or IPv6 /48 prefix. Other strings are unchanged."""
    return _prefix(address, 24, 48)


def _prefix(address: str, ipv4_length: int, ipv6_length: int) -> str:
    ip = parse_ip(address)
    if ip is None:
        return address
    length = ipv4_length if ip.version == 4 else ipv6_length
    return str(ip_network((ip.packed, length), strict=False)).removesuffix("/32")
