"""The simulated network: latency, loss, duplication, bit errors, cut and clogged links.

What happens to the n-th packet on a link depends only on (seed, link, n) and on whether the link is
cut or clogged at that time. All delays are integer nanoseconds.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import permutations
from typing import Literal, get_args

import msgspec
import xxhash

from microos._base.types import region_of
from microos.testing._sim.memory_network import MemoryNetwork
from microos.testing._sim.simulation import (
    MILLISECOND,
    SECOND,
    Simulation,
    exponential,
    uniform,
)

PPM = 1_000_000
LOW_48_BITS = (1 << 48) - 1
RARE_ONE_IN = 1000
RARE_FACTOR = 100
DELAY_MAX = 10 * SECOND

COPIES, FLIP, LOSS, LATENCY, CHUNK, BIAS = range(6)
"""Salts, which make the random decisions about one packet independent of each other."""

FLIP_POSITION = FLIP + 16
SEGMENT = 32
"""Added to a salt for stream segments, which are numbered separately from datagrams."""

LinkFault = Literal["drop", "outbound", "inbound", "reset"]
"""How a link fails; see `Cluster.break_link`."""

BREAKAGES: tuple[LinkFault, ...] = get_args(LinkFault)


class FaultProfile(msgspec.Struct):
    """The latency, loss, duplication and corruption that apply to all links."""

    latency_min_ns: int = MILLISECOND // 5
    latency_mean_ns: int = MILLISECOND
    """The mean of the exponentially distributed latency that is added to `latency_min_ns`."""
    loss_ppm: int = 0
    duplication_ppm: int = 0
    corruption_ppm: int = 0
    rare: bool = True
    """Whether one packet in 1,000 has 100 times the usual latency."""
    bias: bool = True
    """Whether each link scales its latency by a constant factor between 1 and 2."""
    in_order: bool = False
    """Whether each link delivers packets in order, like TCP."""


class _Link:
    __slots__ = ("arrives", "bias", "datagrams", "id", "segments")

    def __init__(self, id: int, bias: int) -> None:
        self.id = id
        self.bias = bias
        self.datagrams = 0
        self.segments = 0
        self.arrives = 0
        """The simulated time at which the last in-order datagram arrives."""


class SimulatedNetwork:
    """Decides when and whether packets arrive.

    This class implements `NetworkModel` from `memory_network.py`, and also delivers the messages of
    the `cores` simulation.
    """

    def __init__(self, sim: Simulation, fault_profile: FaultProfile) -> None:
        self.sim = sim
        self.fault_profile = fault_profile
        self.horizon = 0
        """The simulated time at which faults stop.

        Packets sent before this time are never delayed beyond it.
        """
        self.distances: dict[tuple[str, str], int] = {}
        """The extra latency of each link, in nanoseconds."""
        self._cuts: dict[tuple[str, str], int] = {}
        self._clogs: dict[tuple[str, str], int] = {}
        self._links: dict[tuple[str, str], _Link] = {}

    def separate(self, zones: Mapping[str, str], distance: int) -> None:
        """Add `distance` nanoseconds of latency between regions, given each node's zone."""
        regions = {name: region_of(zone) for name, zone in zones.items()}
        pairs = permutations(regions, 2)
        self.distances = {(a, b): distance for a, b in pairs if regions[a] != regions[b]}

    # Fault injection. Link outages are reference-counted, because several faults may affect the
    # same link.

    def cut(self, sender: str, receiver: str) -> None:
        """Drop everything sent from `sender` to `receiver`."""
        key = (sender, receiver)
        self._cuts[key] = self._cuts.get(key, 0) + 1

    def restore(self, sender: str, receiver: str) -> None:
        """Undo one call to `cut`, unless `clear_faults` has already restored the link."""
        key = (sender, receiver)
        remaining = self._cuts.get(key, 1) - 1
        if remaining:
            self._cuts[key] = remaining
        else:
            self._cuts.pop(key, None)

    def break_link(self, hub: MemoryNetwork, a: str, b: str, how: LinkFault) -> Callable[[], None]:
        """Break a link as `Cluster.break_link` describes, and return a function that repairs it."""
        pairs = {"outbound": [(a, b)], "inbound": [(b, a)]}.get(how, [(a, b), (b, a)])
        for pair in pairs:
            self.cut(*pair)
        if how == "reset":
            hub.reject(a, b)

        def repair() -> None:
            for pair in pairs:
                self.restore(*pair)
                hub.rejected.discard(pair)

        return repair

    def is_cut(self, sender: str, receiver: str) -> bool:
        return (sender, receiver) in self._cuts

    def clog(self, sender: str, receiver: str, until: int) -> None:
        """Hold everything sent from `sender` to `receiver` until the simulated time `until`."""
        key = (sender, receiver)
        self._clogs[key] = max(until, self._clogs.get(key, 0))

    def clear_faults(self, fault_profile: FaultProfile) -> None:
        """Remove all cuts and clogs, and use `fault_profile` from now on."""
        self._cuts.clear()
        self._clogs.clear()
        self.fault_profile = fault_profile

    # The `NetworkModel` interface.

    def after(self, delay: int, fn: Callable[[], None]) -> None:
        self.sim.after(delay, fn)

    def datagram(self, sender: str, receiver: str, data: bytes) -> Sequence[tuple[int, bytes]]:
        """Return the delay and the data of each copy that arrives: none, one or two of them."""
        # A datagram's fate is a hash of its number on the link. Even one on a cut link takes a
        # number, so that a cut doesn't change the fate of those that follow.
        link = self._link(sender, receiver)
        number = link.datagrams
        link.datagrams = number + 1
        if self._cuts and (sender, receiver) in self._cuts:
            return ()

        fault_profile = self.fault_profile
        chance = self.sim.chance
        # Rates are in parts per million. Testing for 0 first saves computing the hash.
        loss = fault_profile.loss_ppm
        if loss and chance(link.id, number, LOSS) % PPM < loss:
            return ()
        corruption = fault_profile.corruption_ppm
        if corruption and chance(link.id, number, FLIP) % PPM < corruption:
            data = _flip_bit(data, chance(link.id, number, FLIP_POSITION))

        # A datagram's delay is drawn with an even number, and its duplicate's with the odd one.
        delay = self._delay(link, sender, receiver, 2 * number)
        if fault_profile.in_order:  # It must not overtake its predecessor.
            link.arrives = max(self.sim.now + delay, link.arrives)
            delay = link.arrives - self.sim.now
        duplication = fault_profile.duplication_ppm
        if duplication and chance(link.id, number, COPIES) % PPM < duplication:
            duplicate_delay = self._delay(link, sender, receiver, 2 * number + 1)
            return (delay, data), (duplicate_delay, data)
        return ((delay, data),)

    def segment(self, sender: str, receiver: str) -> int | None:
        link = self._link(sender, receiver)
        number = link.segments
        link.segments = number + 1
        if self._cuts and (sender, receiver) in self._cuts:
            return None
        delay = self._delay(link, sender, receiver, 2 * number, SEGMENT)
        loss = self.fault_profile.loss_ppm
        if loss and self.sim.chance(link.id, number, LOSS + SEGMENT) % PPM < loss:
            delay += 200 * MILLISECOND  # TCP retransmits the lost segment.
        return delay

    def chunk(self, sender: str, receiver: str, size: int) -> int:
        link = self._link(receiver, sender)
        number = link.segments
        link.segments = number + 1
        bits = self.sim.chance(link.id, number, CHUNK)
        if bits & 3 or size == 1:  # Three reads in four return all that is available.
            return size
        return uniform(bits, 1, size + 1)

    def delivered(self, kind: str, sender: str, receiver: str, data: bytes) -> None:
        self.sim.trace(kind, sender, receiver, data)

    def _link(self, sender: str, receiver: str) -> _Link:
        link = self._links.get((sender, receiver))
        if link is None:
            id = xxhash.xxh3_64_intdigest(f"{sender}>{receiver}".encode())
            bias = self.sim.chance(id, 0, BIAS) % PPM
            link = self._links[sender, receiver] = _Link(id, bias)
        return link

    def _delay(self, link: _Link, sender: str, receiver: str, number: int, salt: int = 0) -> int:
        fault_profile = self.fault_profile
        bits = self.sim.chance(link.id, number, LATENCY + salt)
        delay = fault_profile.latency_min_ns + exponential(bits, fault_profile.latency_mean_ns)
        if fault_profile.bias:
            delay += delay * link.bias // PPM
        # `exponential` only reads the top bits, so the low ones are an independent draw.
        if fault_profile.rare and (bits & LOW_48_BITS) % RARE_ONE_IN == 0:
            delay *= RARE_FACTOR
        if self.distances:
            delay += self.distances.get((sender, receiver), 0)
        delay = min(delay, DELAY_MAX)
        if self.sim.now < self.horizon:
            delay = min(delay, self.horizon - self.sim.now)
        if self._clogs:
            held = self._clogs.get((sender, receiver), 0) - self.sim.now
            if held > 0:
                delay += held
        return delay


def _flip_bit(data: bytes, bits: int) -> bytes:
    if not data:
        return data
    place = bits % (8 * len(data))
    changed = bytearray(data)
    changed[place // 8] ^= 1 << place % 8
    return bytes(changed)
