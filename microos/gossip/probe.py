"""Probe scheduling and timeouts.

A node sends one direct probe per protocol period, cycling through its two successors in the ring
(its *monitored* members) and the next member in shuffled round-robin order. Every member is
therefore probed regularly by its two predecessors, which bounds the time between probes regardless
of the shuffle order (2.5 T instead of 4.2 T at the 99th percentile).

    Ping ──── t·(score+1) ────▶ PingReq to 3, TCP fallback ──────▶ verdict
         └──────────────── clamp(2t, T/2, T)·(score+1) ─────────────────┘

    T: probe interval, t: ack timeout

Source: SWIM (DSN 2002), §3.1 and §4.3; Lifeguard (arXiv:1707.00788), LHA-Probe.
"""

from collections import deque
from collections.abc import Callable
from enum import IntEnum

import msgspec

from microos._base.ordered_set import OrderedSet
from microos._base.types import Address, BootId, NodeId, RandomSource
from microos.gossip.messages import Route
from microos.settings import GossipSettings

SAMPLES_MAX = 32
SAMPLES_MIN = 3
"""Minimum number of RTT samples required for an adaptive timeout.

With fewer samples, `probe_timeout_max` is used.
"""


class RoundTrips:
    """Recent round-trip times to one peer process."""

    def __init__(self) -> None:
        self._samples: deque[float] = deque(maxlen=SAMPLES_MAX)
        self.recent_min: float | None = None
        """The lowest of the last 32 round-trip times. It is stored, so any thread may read it."""

    def add(self, rtt: float) -> None:
        """Record a round-trip time, in seconds."""
        self._samples.append(max(0.0, rtt))
        self.recent_min = min(self._samples)

    @property
    def recent_max(self) -> float | None:
        """The highest of the last 32 round-trip times, or None if there are fewer than three."""
        return max(self._samples) if len(self._samples) >= SAMPLES_MIN else None


def ack_timeout(high: float | None, lag: float, settings: GossipSettings) -> float:
    """Return the ack timeout in seconds, before it is scaled by the health score.

    Args:
        high: The highest recent round-trip time to the target, or None if it is unknown.
        lag: Recent lag of this node's event loop, which delays reading the ack.
        settings: Supplies the bounds of the timeout.
    """
    longest = settings.probe_timeout_max
    if high is None or lag > settings.probe_timeout_min:
        return longest
    return min(max(3.0 * high, settings.probe_timeout_min), longest)


def verdict_after(wait: float, settings: GossipSettings) -> float:
    """Return the total probe timeout for the ack timeout `wait`, before health scaling."""
    interval = settings.probe_interval
    return min(max(2.0 * wait, interval / 2.0), interval)


class ProbePurpose(IntEnum):
    """Why a member is being probed.

    A pending probe can be upgraded to a purpose with a higher value.
    """

    PERIODIC = 0
    VERIFY = 1
    """Another node suspects the target, and this node is responsible for verifying that."""
    URGENT = 2
    """A lost link or a refused connection suggests that the target is dead."""
    CONFIRM = 3
    """A peer's table lists the target as dead, so it is declared dead if this probe fails."""


class PendingProbe(msgspec.Struct):
    """A probe that has neither been acknowledged nor timed out yet."""

    seq: int
    node_id: NodeId
    boot: BootId
    address: Address
    purpose: ProbePurpose
    verdict_at: float
    asked: OrderedSet[BootId] = msgspec.field(default_factory=OrderedSet)
    """The *helpers*: members that were asked to probe the target."""
    nacks: OrderedSet[BootId] = msgspec.field(default_factory=OrderedSet)
    """Helpers that responded with a nack."""
    uses_udp: bool = True
    """False between a leaf and another node, where the link isn't just a fallback."""
    responded_over_tcp: bool = False
    """Whether the target responded over TCP. The probe then goes on, to see if UDP works too."""

    @property
    def silent_helpers(self) -> list[BootId]:
        """The helpers that haven't sent a nack."""
        return [boot for boot in self.asked if boot not in self.nacks]


class IndirectProbe(msgspec.Struct):
    """An indirect probe that this node is making on behalf of another."""

    seq: int
    """The sequence number of the requester's own probe."""
    requester: Route
    target: BootId


class ProbeSchedule:
    """Chooses the probe target for each protocol period."""

    def __init__(self, random: RandomSource) -> None:
        self._random = random
        self._rotation: list[NodeId] = []
        self._position = 0
        self._turn = 0

    def added(self, node_id: NodeId) -> None:
        """Insert a new member at a random position in the rotation."""
        position = self._random.randrange(len(self._rotation) + 1)
        self._rotation.insert(position, node_id)
        if position < self._position:
            self._position += 1

    def removed(self, node_id: NodeId) -> None:
        """Take a member that has died or left out of the rotation.

        Waiting for the next round won't do, because a leaf never starts one.
        """
        if node_id in self._rotation:
            position = self._rotation.index(node_id)
            del self._rotation[position]
            if position < self._position:
                self._position -= 1

    def next(
        self, monitored: list[NodeId], size: int, usable: Callable[[NodeId], bool]
    ) -> NodeId | None:
        """Return the member to probe in this period, or None if the round is over.

        Args:
            monitored: This node's two successors in the ring.
            size: The number of live members, including this node.
            usable: A predicate for whether a member may be probed now.
        """
        turn = self._turn
        self._turn = (turn + 1) % 3
        # In a cluster of up to three members, every peer is monitored, so round-robin probing is
        # sufficient.
        if size > 3 and turn < len(monitored) and usable(monitored[turn]):
            return monitored[turn]
        return self._round_robin(usable)

    def refill(self, nodes: list[NodeId]) -> None:
        """Start a new round over `nodes`, in random order."""
        self._rotation = nodes
        self._random.shuffle(self._rotation)
        self._position = 0

    @property
    def is_over(self) -> bool:
        """Whether every member has been visited in this round, so that `refill` is needed."""
        return self._position >= len(self._rotation)

    def _round_robin(self, usable: Callable[[NodeId], bool]) -> NodeId | None:
        while self._position < len(self._rotation):
            node_id = self._rotation[self._position]
            self._position += 1
            if usable(node_id):
                return node_id
        return None
