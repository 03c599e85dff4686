"""Chooses the member to try next, for requests that any node with a log can serve."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

from microos._base.clock import Clock
from microos._base.types import NodeId, RandomSource


class MemberChooser:
    """Spreads requests over members at random, and avoids those that have failed recently.

    Args:
        avoid_for: Seconds after which a failure is forgotten.
    """

    def __init__(self, clock: Clock, random: RandomSource, avoid_for: float) -> None:
        self._clock = clock
        self._random = random
        self._avoid_for = avoid_for
        self._failed_at: dict[NodeId, float] = {}

    def report_failure(self, member: NodeId) -> None:
        self._failed_at[member] = self._clock.now()

    def is_avoided(self, member: NodeId) -> bool:
        return self._failed_at.get(member, -inf) > self._clock.now() - self._avoid_for

    def choose(self, members: Sequence[NodeId]) -> NodeId | None:
        """Return a member that hasn't failed recently, or else the one that failed longest ago."""
        failed = self._failed_at = {
            n: at for n, at in self._failed_at.items() if self.is_avoided(n)
        }
        if others := [member for member in members if member not in failed]:
            return self._random.choice(others)
        return min(members, key=failed.__getitem__, default=None)
