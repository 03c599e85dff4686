"""Checks the `gossip.forgotten` invariant: members remember dead members.

When a dead member returns, the others must report `MemberRefuted` or `MemberRestarted`. They may
report `MemberJoined` only once half of the dead member's TTL has passed. A member that is forgotten
too early keeps being resurrected by stale updates, and nobody tries to reconnect to it after a
partition heals.
"""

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
    """Checks the membership events of one run.

    Args:
        ttl: Seconds for which a dead member is remembered.
    """

    def __init__(self, sim: Simulation, ttl: float) -> None:
        self._sim = sim
        self._ttl = int(ttl * SECOND)
        self._dead: dict[tuple[str, int, NodeId], int] = {}
        """Maps (observer, observer's boot, dead member) to when `MemberDied` was emitted."""

    def on_diagnostic(self, name: str, boot: int, note: object) -> None:
        """Check a diagnostic event from the process `name`."""
        match note:
            case MemberDied(node):
                self._dead[name, boot, node] = self._sim.now
            case MemberRefuted(node) | MemberRestarted(node) | MemberLeft(node):
                self._dead.pop((name, boot, node), None)
            case MemberJoined(node):
                since = self._dead.pop((name, boot, node), None)
                # Allow half the TTL, because clocks drift and the update may have been delayed.
                if since is not None and self._sim.now - since < self._ttl // 2:
                    self._sim.fail(
                        "safety",
                        "gossip.forgotten",
                        f"{name} reported {node} dead, and now as a new member",
                    )
