"""Self-preservation: keep dead members listed when this node may be the partitioned one.

If more than half of the known members vanish within one suspicion timeout, a network failure is
more likely than so many simultaneous crashes, so those members' instances remain listed as
`unreachable`:

    missing    suspects, and members declared dead without proof within the longest timeout
    stale      more than half of the known members are missing
    retained   the missing members, if there are at least 2 and the view is stale

Missing members are also retained until every suspicion is resolved, because during a partition some
members are declared dead before others are even suspected. Once half of the members are reachable
again, those still missing are retained for one more suspicion timeout, since they are likely to
return soon as well. In any case, a member is removed an hour after it was declared dead, so that a
permanently lost zone isn't listed forever (Netflix/eureka#941).

A dead member that refused a connection never counts as missing, because a refused connection proves
that its process has exited.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf

from microos._base.types import NodeId
from microos.gossip.members import GossipMember, MemberState, listed_members
from microos.gossip.suspicion import SUSPICION_CEILING_FACTOR, min_timeout
from microos.settings import GossipSettings

MISSING_MIN = 2
"""Self-preservation requires this many missing members, because single crashes are common."""

RETENTION_MAX = 3600.0
"""The maximum time for which a dead member's instances stay listed, in seconds."""


class SelfPreservation:
    """Tracks which members this node considers missing."""

    def __init__(self, settings: GossipSettings) -> None:
        self._settings = settings
        self._missing: dict[NodeId, None] = {}
        """Dead members that continue to count as missing, regardless of how long ago they died."""
        self._until = -inf
        """The time until which missing members are retained, or `inf` while `is_stale` is true."""
        self.is_stale = False
        """Whether most of the known members are missing."""

    def update(self, members: Sequence[GossipMember], now: float) -> Mapping[NodeId, float]:
        """Return the dead members to retain, mapped to the time at which each one expires."""
        known = [member for member in listed_members(members) if not member.is_client]
        alive = sum(member.state is MemberState.ALIVE for member in known)
        suspects = sum(member.state is MemberState.SUSPECT for member in known)
        window = SUSPICION_CEILING_FACTOR * min_timeout(len(known), self._settings)
        died = {
            member.node_id: member.since
            for member in known
            if member.state is MemberState.DEAD
            and not member.is_refused
            and (member.node_id in self._missing or now - member.since < window)
        }
        missing = len(died) + suspects
        self.is_stale = missing > alive
        if self.is_stale and missing >= MISSING_MIN:
            self._until = inf
        elif self._until == inf:
            self._until = now + window
        self._missing = dict.fromkeys(died) if self.is_stale or now < self._until else {}
        until = inf if suspects and missing >= MISSING_MIN else self._until
        ends = {node_id: min(until, since + RETENTION_MAX) for node_id, since in died.items()}
        return {node_id: end for node_id, end in ends.items() if now < end}
