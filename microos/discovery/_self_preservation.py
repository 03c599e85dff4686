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

from collections import Counter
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
        self._missing: set[NodeId] = set()
        """Dead members that continue to count as missing, regardless of how long ago they died."""
        self._is_partitioned = False
        """Whether the view is stale, and at least `MISSING_MIN` members are missing."""
        self._grace_ends_at = -inf
        """The time until which missing members are retained after the latest partition's end."""
        self.is_stale = False
        """Whether most of the known members are missing."""

    def update(self, members: Sequence[GossipMember], now: float) -> Mapping[NodeId, float]:
        """Update `is_stale`, and return the dead members to retain, each with its expiry time."""
        known = [member for member in listed_members(members) if not member.is_client]
        # The longest that a suspicion can last. Deaths within it may have a common cause.
        # It depends on the cluster's size just before those deaths, and not on older tombstones.
        live_count = sum(member.state <= MemberState.SUSPECT for member in known)
        recent_deaths = self._unproven_deaths(known, now, self._longest_suspicion(live_count))
        window = self._longest_suspicion(live_count + len(recent_deaths))
        deaths = self._unproven_deaths(known, now, window)
        states = Counter(member.state for member in known)
        missing_count = len(deaths) + states[MemberState.SUSPECT]
        has_several_missing = missing_count >= MISSING_MIN
        self.is_stale = missing_count > states[MemberState.ALIVE]

        was_partitioned = self._is_partitioned
        self._is_partitioned = self.is_stale and has_several_missing
        if was_partitioned and not self._is_partitioned:
            # Contact has just been restored, so give the remaining members time to return as well.
            self._grace_ends_at = now + window

        # Remember who is missing. Otherwise, the deaths would age out of the window, and a long
        # partition would end up looking like a small, healthy cluster.
        if self.is_stale or now < self._grace_ends_at:
            self._missing = set(deaths)
        else:
            self._missing = set()

        # While there are suspects, these deaths may yet turn out to be part of a partition.
        is_undecided = states[MemberState.SUSPECT] > 0 and has_several_missing
        if self._is_partitioned or is_undecided:
            return _retained(deaths, now, until=inf)  # Only `RETENTION_MAX` limits this.
        return _retained(deaths, now, until=self._grace_ends_at)

    def _longest_suspicion(self, member_count: int) -> float:
        return SUSPICION_CEILING_FACTOR * min_timeout(member_count, self._settings)

    def _unproven_deaths(
        self, members: Sequence[GossipMember], now: float, window: float
    ) -> dict[NodeId, float]:
        """Return the dead members that count as missing, mapped to the time of their death."""
        deaths = {}
        for member in members:
            # A refused connection proves that the process has exited.
            if member.state is not MemberState.DEAD or member.is_refused:
                continue
            if member.node_id in self._missing or now - member.since < window:
                deaths[member.node_id] = member.since
        return deaths


def _retained(deaths: Mapping[NodeId, float], now: float, until: float) -> dict[NodeId, float]:
    """Return the dead members whose retention hasn't expired yet, each with its expiry time."""
    retained = {}
    for node_id, died_at in deaths.items():
        expires_at = min(until, died_at + RETENTION_MAX)
        if now < expires_at:
            retained[node_id] = expires_at
    return retained
