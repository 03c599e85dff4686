"""Shared outlier detection, so that not every caller has to discover a failing instance itself.

When two consecutive calls to an instance fail, the caller gossips a failure report to all nodes
(`_cluster/membership/health.py`). While at least two other nodes report an instance as failing, a
caller uses that instance only as a last resort. A single report has no effect, because the
reporter's own network may be at fault.

The reporting nodes keep trying the instance, as they do with any suspect instance (`_pick.py`),
and withdraw their reports once a call succeeds. The remaining nodes neither try nor report the
instance, so the cost doesn't grow with the cluster size. Gossip traffic is generated only when a
report changes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from microos._cluster.kernel import Kernel
from microos._cluster.membership.health import health_of, name_hash
from microos.gossip.members import GossipMember
from microos.router._pick import Candidate

REPORTERS_MIN = 2
"""The number of nodes that must report an instance as failing before other nodes avoid it."""

REPORT_TTL = 50.0
"""A report expires this many seconds after the last failure. The TTL exceeds the longest suspicion
period between trial calls, so the report doesn't lapse while the instance keeps failing.
"""

ANNOUNCE_INTERVAL = 10.0
"""Seconds between updates to this node's gossiped failure reports."""

DELAY_PER_NODE = 0.02
DELAY_MAX = 1.0
"""A node delays its first failure report by a random interval of up to `DELAY_PER_NODE` seconds per
cluster member, capped at `DELAY_MAX`. If an instance is failing for every caller, this jitter
allows the first few reports to suppress the rest.
"""


class FailureReports:
    """Tracks the failure reports of this node and its peers."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._own: dict[int, tuple[Candidate, float]] = {}
        """The candidate and expiry time of each of our reports, keyed by instance hash."""
        self._announced: Mapping[int, None] = {}
        """The instance hashes in the reports that we have already gossiped."""
        self._others: Mapping[int, None] = {}
        """The hashes of the instances reported by at least `REPORTERS_MIN` other nodes."""
        self._random = kernel.runtime.random("reports")
        self._delay = 0.0
        """The maximum delay before the first announcement, in seconds."""
        self._is_scheduled = False

    # Reports from other nodes.

    def read(self, members: Sequence[GossipMember]) -> None:
        """Refresh the reports from other nodes.

        Args:
            members: The live members, excluding this node.
        """
        self._delay = min(DELAY_MAX, DELAY_PER_NODE * len(members))
        reporters = Counter(hash for member in members for hash in health_of(member).failing)
        self._others = {hash: None for hash, n in reporters.items() if n >= REPORTERS_MIN}

    def failing(self, service: str, nodes: Sequence[str]) -> Mapping[str, None]:
        """Return the nodes whose instances are reported as failing by peers but not by us."""
        if not self._others:
            return {}
        hashes = {node: _hash(service, node) for node in nodes}
        return {node: None for node, hash in hashes.items() if self._is_left_to_others(hash)}

    def _is_left_to_others(self, hash: int) -> bool:
        """Return whether enough peers report an instance, and we aren't among its reporters."""
        return hash in self._others and hash not in self._announced

    # Reports from this node.

    def add(self, service: str, candidate: Candidate) -> None:
        """Report a repeatedly failing instance, unless enough peers have already reported it."""
        hash = _hash(service, candidate.node_id)
        if self._is_left_to_others(hash):
            return
        now = self._clock.now()
        self._own[hash] = candidate, now + REPORT_TTL
        if not self._is_scheduled:
            self._schedule(now + self._delay * self._random.random())

    def _schedule(self, time: float) -> None:
        self._is_scheduled = True
        self._clock.call_at(time, self._announce)

    def _announce(self) -> None:
        """Gossip the current reports, and schedule the next update if any remain."""
        self._is_scheduled = False
        now = self._clock.now()
        for hash, (candidate, expires_at) in list(self._own.items()):
            has_recovered = candidate.suspicions == 0
            if has_recovered or now >= expires_at or self._is_left_to_others(hash):
                del self._own[hash]
        self._announced = dict.fromkeys(self._own)
        self._kernel.members.health.set_failing(sorted(self._own))
        if self._own:
            self._schedule(now + ANNOUNCE_INTERVAL)


def _hash(service: str, node: str) -> int:
    return name_hash(f"{service}/{node}")
