"""Decides which dead members stay in the view, because this node may be the one that is cut off.

If more than half of the known members vanish within one suspicion timeout, a network failure is
more likely than so many crashes. Their instances then stay listed as `unreachable`:

    missing    suspects, and members that died without proof within the longest suspicion timeout
    stale      more than half of the known members are missing
    kept       the missing members, if at least 2 are missing and the view is stale

The missing members are also kept until all suspects are decided, because the first ones die before
the others are suspected. They are kept for one more suspicion timeout after half of the members are
back, because the others often follow. An hour after its death each member is removed, so a lost
zone does not stay listed forever (Netflix/eureka#941).

A refused connection proves that the process itself has ended. Such a member is never missing.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf

from microos._base.types import NodeId
from microos.gossip.members import GossipMember, MemberState, listed_members
from microos.gossip.suspicion import SUSPICION_CEILING_FACTOR, min_timeout
from microos.settings import GossipSettings

MISSING_MIN = 2
"""A single missing member is removed, because single crashes are common."""

RETENTION_MAX = 3600.0
"""Longest time that a dead member is kept [s]."""


class SelfPreservation:
    """The missing members, as one node sees them."""

    def __init__(self, settings: GossipSettings) -> None:
        self._settings = settings
        self._missing: dict[NodeId, None] = {}
        """Dead members that stay missing, however long ago they died."""
        self._until = -inf
        """When missing members are no longer kept [s]. inf: as long as the view is stale."""
        self.is_stale = False
        """Whether most of the known members are missing."""

    def update(self, members: Sequence[GossipMember], now: float) -> Mapping[NodeId, float]:
        """Return the dead members to keep, each with the time when that ends [s]."""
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
