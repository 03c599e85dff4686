"""Types shared by all modules: ids, counters, addresses and the random generator interface.

The ids and counters are distinct types, so that mypy finds a mix-up.

An index in the Raft log is unique only together with the cluster epoch. A cluster that is
recovered or restored starts a new log. `pack_position` combines both numbers into one integer that fits a
signed 64-bit column.

    bit  63 | 62 ........ 38 | 37 ................. 0
          0 | cluster epoch  | index in the Raft log
"""

import ipaddress
from collections.abc import MutableSequence, Sequence
from typing import Any, NewType, Protocol, TypeVar

import msgspec

NodeId = NewType("NodeId", str)
"""Identifies a data directory from its creation on: 128 random bits as 32 hex digits."""

BootId = NewType("BootId", int)
"""Identifies one start of a process: 64 random bits, never 0."""

Term = NewType("Term", int)
Index = NewType("Index", int)
Incarnation = NewType("Incarnation", int)
"""A counter that a member increments to refute a suspicion about itself."""

Version = NewType("Version", int)
"""The version of a key, which increases with every write."""

Revision = NewType("Revision", int)
"""The log position of a change: packed (cluster epoch, index)."""

SessionId = NewType("SessionId", int)
"""Packed (cluster epoch, index) of the log entry that opened the session."""

FencingToken = NewType("FencingToken", int)
"""Each grant of any lock has its own token. Tokens only increase, for the lifetime of a cluster."""

DEFAULT_NODE = "127.0.0.1:7946"
"""The node that clients and the command line use by default."""

INDEX_BITS = 38

LEAP = 1 << 32
"""No counter of a correct node is ahead of another node's by more, however long that was away."""

LEAP_INTERVAL = 1.0
"""Shortest time between two steps towards a counter that is further ahead [s]."""

T = TypeVar("T")


def pack_position(epoch: int, index: int) -> int:
    """Return cluster epoch and Raft index as one number that is unique in the cluster.

    Args:
        epoch: Counts how often the cluster was created, recovered or restored. Range
            1..2**25 - 1.
        index: Raft index, from 1; 0 means no entry. Range 0..2**38 - 1.
    """
    assert 0 < epoch < 1 << 25
    assert 0 <= index < 1 << INDEX_BITS
    return epoch << INDEX_BITS | index


def is_leap(number: int, known: int, by: int = LEAP) -> bool:
    """Return whether a received number is too far above the known one to come from a correct node.

    Every node takes over the highest number. If one node could raise it to the largest that
    messages can carry, no node could increase it again.

    Args:
        number: A counter or a time from the wire.
        known: This node's own value of it.
        by: The largest possible difference.
    """
    return number - known > by


def unpack_position(number: int) -> tuple[int, int]:
    """Return (cluster epoch, index) of a number returned by `pack_position`."""
    return number >> INDEX_BITS, number & (1 << INDEX_BITS) - 1


def region_of(zone: str) -> str:
    """Return the region of a zone: `eu` for `eu/a`. A zone without a slash is its own region."""
    return zone.partition("/")[0]


def is_in_region(zone: str, own: str) -> bool:
    """Return whether a zone is in the region of `own`. If `own` names no region, all zones are."""
    return "/" not in own or region_of(zone) == region_of(own)


class Address(msgspec.Struct, frozen=True, array_like=True, order=True, gc=False):
    """The address on which a node listens, for both datagrams and streams."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_address(text: str) -> Address:
    """Return the address written as `host:port` or `[ipv6]:port`.

    Raises:
        ValueError: The text has another form, or the port is not in 0..65535.
    """
    host, colon, port = text.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if not colon or not host or not port.isascii() or not port.isdigit() or int(port) > 65535:
        raise ValueError(f"expected HOST:PORT, got {text!r}")
    return Address(host, int(port))


class RandomSource(Protocol):
    """The random generator that a core receives and its only source of randomness.

    `random.Random` implements it.
    """

    def random(self) -> float: ...
    def getrandbits(self, bits: int, /) -> int: ...
    def randrange(self, stop: int, /) -> int: ...
    def choice(self, seq: Sequence[T], /) -> T: ...
    def sample(self, population: Sequence[T], k: int) -> list[T]: ...
    def shuffle(self, x: MutableSequence[Any]) -> None: ...


def is_loopback(address: str) -> bool:
    """Return whether HOST:PORT is a loopback address. The only such name is localhost."""
    try:
        host = parse_address(address).host
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
