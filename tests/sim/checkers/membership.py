"""Invariant `gossip.forgotten`: members remember dead members.

When a dead member returns, the others report it as `MemberRefuted` or `MemberRestarted`. They may report
`MemberJoined` only after half of the time for which dead members are remembered. If a member is forgotten
too early, old updates bring it back again and again. Also, no member tries to reconnect to it after
a partition has healed.
"""

from __future__ import annotations

from microos._base.types import NodeId
from microos.gossip.diagnostics import (
    MemberDied,
    MemberJoined,
    MemberLeft,
    MemberRefuted,
    MemberRestarted,
)
from microos.testing._sim.simulation import SECOND, Simulation


class MembershipChecker:
    """Checks the membership notes of one world.

    Args:
        lifetime: How long a dead member is remembered [s].
    """

    def __init__(self, sim: Simulation, lifetime: float) -> None:
        self._sim = sim
        self._lifetime = int(lifetime * SECOND)
        self._dead: dict[tuple[str, int, NodeId], int] = {}
        """(observer, its boot, dead member): the time of `MemberDied` [ns]."""

    def noted(self, name: str, boot: int, note: object) -> None:
        """Check a note of the process `name`."""
        match note:
            case MemberDied(node):
                self._dead[name, boot, node] = self._sim.now
            case MemberRefuted(node) | MemberRestarted(node) | MemberLeft(node):
                self._dead.pop((name, boot, node), None)
            case MemberJoined(node):
                since = self._dead.pop((name, boot, node), None)
                # Half, because clocks drift and the update about the death may have been delayed.
                if since is not None and self._sim.now - since < self._lifetime // 2:
                    self._sim.fail(
                        "safety",
                        "gossip.forgotten",
                        f"{name} reported {node} dead, and now as a new member",
                    )
