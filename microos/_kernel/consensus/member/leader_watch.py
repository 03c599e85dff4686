"""Starts an election early when the leader's process is known to have exited.

A lost link is inconclusive, but a refused connection or a new boot ID at the same address proves
that the process has exited. In that case, a voter can campaign without waiting for its election
timeout to expire.
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from microos._kernel.consensus.log import ReplicatedLog
from microos._kernel.local.local_node import LocalNode
from microos._kernel.local.tasks import NodeTasks
from microos._kernel.membership.directory import MemberDirectory
from microos._kernel.net.diagnostics import LinkLost
from microos._kernel.net.links import LinkManager
from microos.raft.configuration import voters as all_voters

if TYPE_CHECKING:
    from microos._kernel.consensus.member.driver import RaftDriver

REDIAL_TIMEOUT = 0.2
"""Seconds allowed for the dial that checks whether the leader's process still exists."""


@dataclass(eq=False, repr=False)
class LeaderWatch:
    """Redials the leader after its link has broken."""

    _local: LocalNode
    _tasks: NodeTasks
    _links: LinkManager
    _members: MemberDirectory
    _log: ReplicatedLog

    def link_lost(self, lost: LinkLost) -> None:
        group = self._log.member_group
        if not self._local.settings.raft.evidence or self._members.is_departing:
            return
        if group is not None and group.leader == lost.node_id and not lost.clean:
            self._tasks.spawn(lambda: self._redial(group.consensus, lost))

    async def _redial(self, consensus: RaftDriver, lost: LinkLost) -> None:
        address = self._members.address_book.address_of(lost.node_id)
        if address is None:
            return
        result = await self._links.dial(address, lost.node_id, REDIAL_TIMEOUT)
        # A different node ID at the leader's address doesn't prove that the leader has exited,
        # because addresses can be reassigned or translated by NAT.
        has_restarted = result.node_id == lost.node_id and result.boot != lost.boot
        if result.outcome == "refused" or has_restarted:
            others = [v for v in all_voters(self._log.configuration) if v != lost.node_id]
            if self._local.node_id in others:
                consensus.process_exited(lost.node_id, others.index(self._local.node_id))
