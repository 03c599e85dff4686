"""The schedule and the timeouts of probes.

A node sends one direct probe per period. Periods rotate between three targets: the first
monitored member, the second monitored member, and the next member in round-robin order. So
each member is also probed by two fixed nodes. That bounds the time between probes when the
shuffled round-robin order is unlucky (99th percentile: 2.5 T instead of 4.2 T).

    Ping ──── t·(score+1) ────▶ PingReq to 3, and the stream ────▶ verdict
      └──────────────── clamp(2t, T/2, T)·(score+1) ─────────────────┘

    T: probe interval, t: Ack timeout

Source: SWIM (DSN 2002), §3.1 and §4.3; Lifeguard (arXiv:1707.00788), LHA-Probe.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from enum import IntEnum

import msgspec

from microos._base.types import Address, BootId, NodeId, RandomSource
from microos.settings import GossipSettings

SAMPLES_MAX = 32
SAMPLES_MIN = 3
"""With fewer round trips than this, the longest timeout is used."""


class RoundTrips:
    """The latest round-trip times to one process."""

    def __init__(self) -> None:
        self._samples: deque[float] = deque(maxlen=SAMPLES_MAX)

    def add(self, rtt: float) -> None:
        """Record one round-trip time [s]."""
        self._samples.append(max(0.0, rtt))

    @property
    def high(self) -> float | None:
        """The maximum of the last 32 round-trip times [s]; None if fewer than three are known."""
        return max(self._samples) if len(self._samples) >= SAMPLES_MIN else None


def ack_timeout(high: float | None, lag: float, settings: GossipSettings) -> float:
    """Return the Ack timeout at score 0 [s].

    Args:
        high: The maximum recent round-trip time to the target [s]; None: too few are known.
        lag: Recent lag of this node's event loop [s]. A late loop reads Acks late.
        settings: The bounds of the timeout.
    """
    longest = settings.probe_timeout_max
    if high is None or lag > settings.probe_timeout_min:
        return longest
    return min(max(3.0 * high, settings.probe_timeout_min), longest)


def verdict_after(wait: float, settings: GossipSettings) -> float:
    """Return the time from Ping to verdict at score 0 [s], for the Ack timeout `wait`."""
    interval = settings.probe_interval
    return min(max(2.0 * wait, interval / 2.0), interval)


class ProbePurpose(IntEnum):
    """The purpose of a probe. A greater one replaces a smaller one of a probe under way."""

    PERIODIC = 0
    VERIFY = 1
    """Another node accuses the target, and this node is one of its verifiers."""
    URGENT = 2
    """A lost link or a refused connection suggests that the target is dead."""
    CONFIRM = 3
    """Another table lists the target as dead. If it stays silent, it is declared dead at once."""


class PendingProbe(msgspec.Struct):
    """One probe under way."""

    seq: int
    node_id: NodeId
    boot: BootId
    address: Address
    aim: ProbePurpose
    verdict_at: float
    asked: dict[BootId, None] = msgspec.field(default_factory=dict)
    """Relays that were asked to probe the target."""
    nacks: dict[BootId, None] = msgspec.field(default_factory=dict)
    """Relays that reported silence."""
    streamed: bool = False
    """Whether the target answered on a stream."""


class RelayedProbe(msgspec.Struct):
    """A probe made on behalf of another node."""

    seq: int
    """The sequence number of the other node's probe."""
    asker: Address
    target: BootId


class ProbeSchedule:
    """Chooses the target of each period."""

    def __init__(self, random: RandomSource) -> None:
        self._random = random
        self._rotation: list[NodeId] = []
        self._position = 0
        self._turn = 0

    def added(self, node_id: NodeId) -> None:
        """Insert a new member at a random position of the rotation."""
        place = self._random.randrange(len(self._rotation) + 1)
        self._rotation.insert(place, node_id)
        if place < self._position:
            self._position += 1

    def next(
        self, monitored: list[NodeId], size: int, usable: Callable[[NodeId], bool]
    ) -> NodeId | None:
        """Return the member to probe in this period, or None if the round is over.

        Args:
            monitored: This node's two successors in the ring.
            size: Number of living members, including this node.
            usable: Returns whether a member may be probed now.
        """
        slot, self._turn = self._turn, (self._turn + 1) % 3
        # With three members, both others are monitored; the rotation alone covers them.
        if size > 3 and slot < len(monitored) and usable(monitored[slot]):
            return monitored[slot]
        return self._round_robin(usable)

    def refill(self, nodes: list[NodeId]) -> None:
        """Begin a new round over `nodes` in random order."""
        self._rotation = nodes
        self._random.shuffle(self._rotation)
        self._position = 0

    @property
    def is_over(self) -> bool:
        """Whether the round is over and needs a `refill`."""
        return self._position >= len(self._rotation)

    def _round_robin(self, usable: Callable[[NodeId], bool]) -> NodeId | None:
        while self._position < len(self._rotation):
            node_id = self._rotation[self._position]
            self._position += 1
            if usable(node_id):
                return node_id
        return None
