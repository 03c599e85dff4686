"""Selects a member for requests that any replica of the Raft log can serve."""

from collections.abc import Sequence
from math import inf

from microos._base.timing.clock import Clock
from microos._base.types import NodeId, RandomSource


class MemberChooser:
    """Distributes requests randomly across members, avoiding those that have failed recently.

    Args:
        avoid_for: Seconds for which a member is avoided after a failure.
    """

    def __init__(self, clock: Clock, random: RandomSource, avoid_for: float) -> None:
        self._clock = clock
        self._random = random
        self._avoid_for = avoid_for
        self._failed_at: dict[NodeId, float] = {}

    def report_failure(self, member: NodeId) -> None:
        self._failed_at[member] = self._clock.now()

    def forget_failures(self) -> None:
        self._failed_at.clear()

    def is_avoided(self, member: NodeId) -> bool:
        return self._failed_at.get(member, -inf) > self._clock.now() - self._avoid_for

    def choose(self, members: Sequence[NodeId], preferred: NodeId | None = None) -> NodeId | None:
        """Return a healthy member or, if all have failed, the least recently failed one."""
        self._failed_at = {
            member: at for member, at in self._failed_at.items() if self.is_avoided(member)
        }
        healthy = [member for member in members if member not in self._failed_at]
        if preferred in healthy:
            return preferred
        if healthy:
            return self._random.choice(healthy)
        return min(members, key=self._failed_at.__getitem__, default=None)
