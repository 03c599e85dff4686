"""The suspicion timeout: how long a suspect has to refute before it is declared dead.

A failed probe is weak evidence, because the probing node may itself be slow. The suspect is
therefore given time to refute the suspicion. This timeout decreases as other members confirm the
suspicion, from `ceiling` when there is a single accuser to `base` once the `expected` number of
confirmations have arrived.

    timeout
    ceiling ┤●
            │  ●
            │      ●
    base    ┤            ●───────
            └┬──┬───┬────┬──────▶ confirmations
             0  1   2    expected

A refused connection is stronger evidence, because it shows that the host is up but the process
isn't running. A single report of a refused connection reduces the timeout to `base`. Once
`refused_needed` distinct accusers have reported one, the suspect is declared dead unless it refutes
the suspicion within `refused_wait`.

This module only computes the timeout. `updates.py` starts it, and declares the member dead.

Source: Dadgar, Phillips, Currey, "Lifeguard: Local Health Awareness for More
Accurate Failure Detection" (arXiv:1707.00788), LHA-Suspicion.
"""

import math

import msgspec

from microos._base.types import Incarnation, NodeId
from microos.settings import GossipSettings

SUSPICION_CEILING_FACTOR = 6.0
"""The maximum suspicion timeout as a multiple of the minimum (β in Lifeguard)."""

CONFIRMATIONS = 3
"""Independent confirmations that reduce the timeout to its minimum (K in Lifeguard)."""


def min_timeout(count: int, settings: GossipSettings) -> float:
    """Return the minimum suspicion timeout in seconds for a cluster of `count` members."""
    spread = max(1.0, math.log10(max(1, count)))
    return settings.suspicion_factor * spread * settings.probe_interval


def expected_confirmations(count: int) -> int:
    """Return the confirmations needed to reach the minimum timeout, or 0 in a small cluster."""
    return CONFIRMATIONS if count - 2 >= CONFIRMATIONS else 0


def timeout(confirmations: int, *, expected: int, base: float, ceiling: float) -> float:
    """Return the total suspicion timeout in seconds after this many confirmations.

    Args:
        confirmations: The number of distinct accusers beyond the first, from 0 to `expected`.
        expected: The number of confirmations at which the timeout reaches `base`. If it is 0, the
            timeout is `base` from the start.
        base: The minimum timeout.
        ceiling: The maximum timeout, at least `base`.
    """
    assert 0 <= confirmations <= expected
    assert 0.0 < base <= ceiling

    if expected == 0:
        return base

    fraction = math.log(confirmations + 1) / math.log(expected + 1)
    return max(base, ceiling - fraction * (ceiling - base))


class Suspicion(msgspec.Struct):
    """Tracks a suspect from the first accusation until it refutes or is declared dead."""

    incarnation: Incarnation
    """The incarnation under suspicion. A refutation must carry a higher incarnation."""

    since: float
    """When the first accusation arrived."""

    expected: int
    base: float
    ceiling: float

    accusers: set[NodeId] = msgspec.field(default_factory=set)
    """All accusers, including the first."""

    refused: set[NodeId] = msgspec.field(default_factory=set)
    """Accusers whose connection was refused."""

    refused_since: float = math.inf
    """When the first refused connection was reported."""

    refused_needed: int = 2
    refused_wait: float = 0.2

    responded: bool = False
    """Whether the suspect has responded to this node, which overrides any refused connections."""

    def confirm(self, accuser: NodeId) -> bool:
        """Record an accuser, and return whether its accusation should be rebroadcast."""
        if accuser in self.accusers or self.confirmations == self.expected:
            return False
        self.accusers.add(accuser)
        return True

    def add_refused(self, accuser: NodeId, now: float) -> bool:
        """Record a refused connection, and return whether the report should be rebroadcast."""
        if accuser in self.refused or len(self.refused) == self.refused_needed:
            return False
        self.refused.add(accuser)
        self.refused_since = min(self.refused_since, now)
        return True

    def shift(self, gap: float) -> None:
        """Postpone the deadline by the `gap` seconds for which this node was stalled."""
        self.since += gap
        self.refused_since += gap

    @property
    def confirmations(self) -> int:
        return max(0, len(self.accusers) - 1)

    @property
    def is_confirmed(self) -> bool:
        """Whether enough connections were refused to declare a death after `refused_wait`."""
        return not self.responded and len(self.refused) >= self.refused_needed

    @property
    def deadline(self) -> float:
        """When the member will be declared dead unless it refutes the suspicion.

        The timeout is always measured from `since`, so a burst of confirmations or refused
        connections can move the deadline into the past. An ack from the suspect causes any refused
        connections to be disregarded.
        """
        wait = timeout(
            self.confirmations, expected=self.expected, base=self.base, ceiling=self.ceiling
        )
        if self.refused and not self.responded:
            wait = self.base
        if self.is_confirmed:
            return min(self.since + wait, self.refused_since + self.refused_wait)
        return self.since + wait
