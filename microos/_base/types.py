"""Types shared by all modules: IDs, counters, addresses and the random number source.

The IDs and counters are distinct types so that mypy catches mix-ups.

A Raft log index is only unique within a cluster epoch, because recovering or restoring a cluster
starts a new log. `pack_position` combines the epoch and the index into a single integer that fits
in a signed 64-bit column.

    bit  63 | 62 ........ 38 | 37 ................. 0
          0 | cluster epoch  | index in the Raft log

Threads: any.
"""

import ipaddress
import re
from collections.abc import MutableSequence, Sequence
from contextlib import suppress
from typing import Any, NewType, Protocol

import msgspec

from microos._base.addresses.urls import redact_url
from microos._base.failures.excerpts import quoted

NodeId = NewType("NodeId", str)
"""Identifies a data directory for as long as it exists: 128 random bits as 32 hex digits."""

BootId = NewType("BootId", int)
"""Identifies one run of a process: 64 random bits, never 0."""

Term = NewType("Term", int)
Index = NewType("Index", int)
Incarnation = NewType("Incarnation", int)
"""A counter that a member increments to refute a suspicion about itself."""

Version = NewType("Version", int)
"""The version of a key, which increases with every write."""

Revision = NewType("Revision", int)
"""The log position of a change: the packed cluster epoch and index."""

SessionId = NewType("SessionId", int)
"""The packed log position of the entry that opened the session."""

FencingToken = NewType("FencingToken", int)
"""Identifies one grant of a lock. Tokens increase monotonically over the life of a cluster."""

DEFAULT_CLUSTER = "local"

DEFAULT_NODE = "127.0.0.1:7946"
"""The address that clients and the command line connect to by default."""

INDEX_BITS = 38

LEAP = 1 << 32
"""The maximum plausible gap between two nodes' counters, even after a long disconnection."""

LEAP_INTERVAL = 1.0
"""The minimum number of seconds between catch-up steps toward a counter more than `LEAP` ahead."""


def pack_position(epoch: int, index: int) -> int:
    """Combine a cluster epoch and a Raft index into a number that is unique in the cluster.

    Args:
        epoch: How many times the cluster has been created, recovered or restored. It starts at 1
            and is below 2**25.
        index: The Raft index, below 2**38. Entries start at 1, and 0 means no entry.
    """
    assert 0 < epoch < 1 << 25
    assert 0 <= index < 1 << INDEX_BITS
    return epoch << INDEX_BITS | index


def is_leap(number: int, known: int, by: int = LEAP) -> bool:
    """Return whether a received counter is too far ahead to have come from a correct node.

    Nodes adopt the highest counter value that they observe. Without this check, a faulty node could
    raise a counter to the maximum encodable value, after which no node could increment it.

    Args:
        number: A counter or timestamp received from a peer.
        known: The local value.
        by: The largest plausible difference.
    """
    return number - known > by


def unpack_position(number: int) -> tuple[int, int]:
    """Split a packed position into its cluster epoch and index."""
    return number >> INDEX_BITS, number & (1 << INDEX_BITS) - 1


def region_of(zone: str) -> str:
    """Return the region of a zone: `eu` for `eu/a`. A zone without a slash is its own region."""
    return zone.partition("/")[0]


def is_in_region(zone: str, own: str) -> bool:
    """Return whether `zone` is in the same region as `own`, or `own` doesn't name a region."""
    return "/" not in own or region_of(zone) == region_of(own)


class Address(msgspec.Struct, frozen=True, array_like=True, order=True, gc=False):
    """The address on which a node listens, for both datagrams and streams.

    Example:
        >>> str(microos.discovery.Address("::1", 7946))
        '[::1]:7946'
    """

    host: str
    """An IP address or host name, without brackets."""
    port: int
    """The port number, which is the same for TCP and UDP."""

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_address(text: str) -> Address:
    """Parse `host:port` or `[ipv6]:port`.

    Raises:
        ValueError: If the string is malformed or the port is not between 0 and 65535.
    """
    # A name that can never resolve, such as a list or a URL, would pass for an outage.
    match = re.fullmatch(r"(\[)?([\w.:%-]+)(?(1)\]):([0-9]{1,5})", text)
    if match and int(match[3]) <= 65535:
        with suppress(ValueError):
            if ":" in match[2]:
                ipaddress.IPv6Address(match[2])
            return Address(match[2], int(match[3]))
    hint = ", which contains a space; separate addresses with commas" if " " in text else ""
    raise ValueError(f"expected HOST:PORT, got {redact_url(text)!r}{hint}")


class PortRange(msgspec.Struct, frozen=True):
    """A host and its consecutive ports, as in the `bind` and `advertise` settings.

    The host may be empty, and port 0 stands for any port.
    """

    host: str
    first: int = 0
    last: int = 0

    @property
    def ports(self) -> range:
        return range(self.first, self.last + 1)

    def __str__(self) -> str:
        start = str(Address(self.host, self.first))
        return start if self.first == self.last else f"{start}-{self.last}"


def parse_port_range(text: str) -> PortRange:
    """Parse `HOST:PORT` or `HOST:FIRST-LAST`. Either the host or the ports may be omitted.

    Raises:
        ValueError: If the string is malformed, or the range is empty or includes port 0.
    """
    match = re.fullmatch(r"(\[[^\[\]]+\]|[^:\[\]]*)(?::([0-9]{1,5})(?:-([0-9]{1,5}))?)?", text)
    if match is None:
        with suppress(ValueError):  # An IPv6 address needs no brackets if it has no port.
            return PortRange(str(ipaddress.IPv6Address(text)))
    else:
        host, first_text, last_text = match.groups()
        first = int(first_text or 0)
        last = int(last_text or first)
        is_any_port = first == last == 0
        if is_any_port or 0 < first <= last <= 65535:
            return PortRange(host.strip("[]"), first, last)
    raise ValueError(f"expected HOST:PORT or HOST:FIRST-LAST, got {quoted(text)}")


class RandomSource(Protocol):
    """The subset of `random.Random` that a core receives as its only source of randomness."""

    def random(self) -> float: ...
    def getrandbits(self, bits: int, /) -> int: ...
    def randrange(self, stop: int, /) -> int: ...
    def choice[T](self, seq: Sequence[T], /) -> T: ...
    def sample[T](self, population: Sequence[T], k: int) -> list[T]: ...
    def shuffle(self, x: MutableSequence[Any]) -> None: ...


def is_ip_address(address: str) -> bool:
    """Return whether the host in `host:port` is an IP address rather than a name."""
    try:
        ipaddress.ip_address(parse_address(address).host)
    except ValueError:
        return False
    return True


def is_loopback(address: str) -> bool:
    """Return whether `host:port` is `localhost` or a loopback IP address, without a DNS lookup."""
    try:
        return is_loopback_host(parse_address(address).host)
    except ValueError:
        return False


def is_loopback_host(host: str) -> bool:
    """Return whether a host is `localhost` or a loopback IP address, without a DNS lookup."""
    try:
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def is_remote_ip(host: str) -> bool:
    """Return whether a host is an IP address, rather than a name, and isn't on loopback."""
    try:
        return not ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def is_secure_url(url: str) -> bool:
    """Return whether a URL uses HTTPS, or HTTP on loopback, and has no credentials or fragment."""
    match = re.fullmatch(r'(https?)://([\w.-]+|\[[\w:.]+\])(:\d+)?([/?][!"$-~]*)?', url, re.ASCII)
    if match is None:
        return False
    scheme, host = match.group(1, 2)
    return scheme == "https" or is_loopback(f"{host}:80")
