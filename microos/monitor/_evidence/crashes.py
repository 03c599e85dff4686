"""Notices the daemons and agents that return after a crash.

A supervisor restarts them too quickly for `node_down`. The crashes of other processes are in the
history of their services.
"""

from collections import deque

from microos._base.types import NodeId
from microos._kernel.kernel import Kernel
from microos._kernel.membership.health import health_of
from microos.gossip.members import GossipMember, MemberState

CRASHES_MAX = 256
"""The number of crashes that are remembered, for all members together."""


class MemberCrashes:
    """The crashes that this node has seen. Only a member with a data directory can return."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._members: dict[NodeId, GossipMember] = {}
        self._crashes: deque[tuple[NodeId, float]] = deque(maxlen=CRASHES_MAX)
        kernel.members.on_change(self._members_changed)

    def _members_changed(self) -> None:
        members = {each.node_id: each for each in self._kernel.members.all() if not each.is_client}
        for node_id, new in members.items():
            old = self._members.get(node_id, new)
            has_restarted = old.boot not in (0, new.boot)  # 0 stands for an unknown process.
            if has_restarted and not _has_stopped_cleanly(old):
                self._crashes.appendleft((node_id, self._kernel.runtime.clock.wall()))
        self._members = members

    def since(self, start: float) -> dict[str, list[float]]:
        """Return the Unix times at which each member came back, by name and newest first."""
        crashes: dict[str, list[float]] = {}
        for node_id, time in self._crashes:
            if time >= start and node_id in self._members:
                crashes.setdefault(self._members[node_id].name, []).append(time)
        return crashes


def _has_stopped_cleanly(member: GossipMember) -> bool:
    health = health_of(member)
    was_stopping = member.state is MemberState.LEFT or health.phase == "draining"
    return was_stopping and not health.has_failed
