"""Decides how long a node waits for a member's response before it turns to another member.

Failing over gets around a member that has gone silent. But in an overloaded cluster, the next one
is just as slow. Starting over there wastes the work done so far, which makes the following requests
later still. With fixed timeouts, a cluster that once needs more than a second per request would
therefore have to serve each of them two or three times, and would never catch up.

Source: Jacobson, "Congestion Avoidance and Control" (SIGCOMM 1988), section 2.

Threads: any. Each attribute is replaced in one step, and a lost sample does no harm.
"""

from math import inf

from microos._base.timing.clock import Clock
from microos._kernel.membership.health import CpuSupply, health_of
from microos._kernel.membership.ring_membership import advert_of
from microos.gossip.members import GossipMember, MemberState

FACTOR_MAX = 4.0
"""Timeouts grow no further, because a member of a slow cluster can still fail for real."""

ORDINARY_LATENCY = 0.3
"""The ordinary timeouts suffice while responses take this share of an election timeout."""

MEMORY = 10.0
"""Seconds for which slow responses count, unless a quick one follows."""


class Patience:
    """The factor by which the timeouts for failing over are stretched."""

    def __init__(self, clock: Clock, election_timeout: float) -> None:
        self._clock = clock
        self._ordinary_latency = ORDINARY_LATENCY * election_timeout
        self._sampled_at = -inf
        self._latencies = (0.0, 0.0)
        """Those of the last two samples."""
        self._members: tuple[GossipMember, ...] = ()
        self._cpu_supplies: list[CpuSupply] = []
        """The CPU supply that each live member with a Raft log has announced."""
        self._are_most_starved = False

    @property
    def factor(self) -> float:
        """The factor, from 1 to `FACTOR_MAX`, by which recent responses exceed `ORDINARY_LATENCY`.

        The faster of the last two counts, because an election can delay one. If most members lack
        CPU time (`follow_adverts`), we assume the worst.
        """
        is_recent = self._clock.now() <= self._sampled_at + MEMORY
        # Trust quick responses over gossip, which reports a CPU shortage long after it has ended.
        has_recovered = is_recent and max(self._latencies) < self._ordinary_latency / 4
        if self._are_most_starved and not has_recovered:
            return FACTOR_MAX
        slowdown = min(self._latencies) / self._ordinary_latency
        return min(slowdown, FACTOR_MAX) if is_recent and slowdown > 1.0 else 1.0

    def record_response(self, sent_at: float) -> None:
        """Learn from a request that a member has just served."""
        # Samples mustn't overlap, because an election delays everything in flight once.
        if sent_at >= self._sampled_at:
            self._sampled_at = self._clock.now()
            self._latencies = (self._latencies[1], self._sampled_at - sent_at)

    def follow_adverts(self, members: tuple[GossipMember, ...], *, is_host_busy: bool) -> None:
        """Note whether most members with a log lack CPU. Gossip tells us even if none responds.

        Threads: node only.
        """
        if members is not self._members:
            self._members = members
            self._cpu_supplies = [
                health_of(member).cpu
                for member in members
                if member.state <= MemberState.SUSPECT and advert_of(member).has_log
            ]
        starved = self._cpu_supplies.count("starved")
        if is_host_busy:  # Otherwise, the milder "short" is more likely to be a single pause.
            starved += self._cpu_supplies.count("short")
        self._are_most_starved = 2 * starved > len(self._cpu_supplies)
