"""The suspicion timeout: how long a suspect may refute before it is declared dead.

A failed probe proves little, because the prober itself may be slow. So a suspect gets time
to refute, and the time shrinks as *other* members confirm the suspicion. With a single
accuser the timeout is `ceiling`; with `wanted` confirmations it is `base`.

    timeout
    ceiling ┤●
            │  ●
            │      ●
    base    ┤            ●───────
            └┬──┬───┬────┬──────▶ confirmations
             0  1   2    wanted

A refused connection proves more: the host is up and the process is gone. One such
accusation reduces the timeout to `base`. With `refusals_wanted` of them, from distinct
accusers, the suspect is declared dead after `refused_wait` without a refutation.

Source: Dadgar, Phillips, Currey, "Lifeguard: Local Health Awareness for More
Accurate Failure Detection" (arXiv:1707.00788), LHA-Suspicion.
"""

from __future__ import annotations

import math

import msgspec

from microos._base.types import Incarnation, NodeId
from microos.settings import GossipSettings

SUSPICION_CEILING_FACTOR = 6.0
"""The maximum suspicion timeout as a multiple of the minimum (β in Lifeguard)."""

CONFIRMATIONS = 3
"""Independent confirmations that reduce the timeout to its minimum (K in Lifeguard)."""


def min_timeout(count: int, settings: GossipSettings) -> float:
    """Return the minimum suspicion timeout in a cluster of `count` members [s]."""
    spread = max(1.0, math.log10(max(1, count)))
    return settings.suspicion_factor * spread * settings.probe_interval


def expected_confirmations(count: int) -> int:
    """Return the number of confirmations for the minimum timeout; 0 in a small cluster."""
    return CONFIRMATIONS if count - 2 >= CONFIRMATIONS else 0


def timeout(confirmations: int, *, wanted: int, base: float, ceiling: float) -> float:
    """Return the total timeout of a suspect with `confirmations` [s].

    Args:
        confirmations: Distinct accusers beyond the first. Range 0..wanted.
        wanted: Confirmations at which the timeout reaches `base`. 0 if the cluster is too
            small for confirmations; then the timeout is `base` from the start.
        base: The minimum timeout [s].
        ceiling: The maximum timeout [s]. At least `base`.
    """
    assert 0 <= confirmations <= wanted
    assert 0.0 < base <= ceiling

    if wanted == 0:
        return base

    share = math.log(confirmations + 1) / math.log(wanted + 1)
    return max(base, ceiling - share * (ceiling - base))


class Suspicion(msgspec.Struct):
    """The suspicion of one member, from the first accusation to refutation or death."""

    incarnation: Incarnation
    """The accused incarnation. A refutation has a higher one."""

    since: float
    """When the first accusation arrived, on the caller's clock [s]."""

    wanted: int
    base: float
    ceiling: float

    accusers: set[NodeId] = msgspec.field(default_factory=set)
    """All accusers, including the first."""

    refused: set[NodeId] = msgspec.field(default_factory=set)
    """Accusers whose connection was refused."""

    refused_since: float = math.inf
    """When the first refused connection was reported [s]."""

    refusals_wanted: int = 2
    refused_wait: float = 0.2

    responded: bool = False
    """Whether the suspect answered this node. Then refusals no longer shorten the timeout."""

    def confirm(self, accuser: NodeId) -> bool:
        """Add an accuser; return whether the accusation is worth gossiping."""
        if accuser in self.accusers or self.confirmations == self.wanted:
            return False
        self.accusers.add(accuser)
        return True

    def refuse(self, accuser: NodeId, now: float) -> bool:
        """Add a refused connection; return whether the accusation is worth gossiping."""
        if accuser in self.refused or len(self.refused) == self.refusals_wanted:
            return False
        self.refused.add(accuser)
        self.refused_since = min(self.refused_since, now)
        return True

    def shift(self, gap: float) -> None:
        """Postpone the deadline by the length of a stall of this node [s]."""
        self.since += gap
        self.refused_since += gap

    @property
    def confirmations(self) -> int:
        return max(0, len(self.accusers) - 1)

    @property
    def proven(self) -> bool:
        """Whether refusals alone prove the death once `refused_wait` has passed."""
        return not self.responded and len(self.refused) >= self.refusals_wanted

    @property
    def deadline(self) -> float:
        """When the member is declared dead unless it refutes [s].

        Confirmations and refusals shorten the timeout, which is counted from `since`. So a
        burst of them may put the deadline in the past. An Ack cancels the effect of refusals.
        """
        wait = timeout(self.confirmations, wanted=self.wanted, base=self.base, ceiling=self.ceiling)
        if self.refused and not self.responded:
            wait = self.base
        if self.proven:
            return min(self.since + wait, self.refused_since + self.refused_wait)
        return self.since + wait
