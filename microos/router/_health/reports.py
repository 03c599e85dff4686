"""Shared outlier detection, so that not every caller has to discover a failing instance itself.

When an instance fails two calls in a row while its peers respond, the caller gossips a report
(`_kernel/membership/health.py`). While at least two other nodes report an instance as failing, a
caller uses that instance only as a last resort. A single report has no effect, because the
reporter's own network may be at fault.

A report names either a service, if the instance doesn't respond, or a single endpoint, if the
caller has ejected the instance for its errors there (`outliers.py`).

The reporting nodes keep trying the instance, as they do with any suspect instance
(`router/_balancing/pick.py`), and withdraw their reports once a call succeeds. The remaining nodes
neither try nor report the instance, so the cost doesn't grow with the cluster size. Gossip traffic
is generated only when a report changes.

Threads: node only.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence

from microos._kernel.kernel import Kernel
from microos._kernel.membership.health import health_of, name_hash
from microos.gossip.members import GossipMember
from microos.router._balancing.pick import Candidate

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
        self._own: dict[int, tuple[Callable[[], bool], float]] = {}
        """For each of our reports, by hash: whether the instance still fails, and the expiry."""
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

    def failing(self, subject: str, nodes: Sequence[str]) -> Mapping[str, None]:
        """Return the nodes on which peers, but not we, report a service or endpoint as failing."""
        if not self._others:
            return {}
        hashes = {node: _hash(subject, node) for node in nodes}
        return {node: None for node, hash in hashes.items() if self._is_left_to_others(hash)}

    def _is_left_to_others(self, hash: int) -> bool:
        """Return whether enough peers report an instance, and we aren't among its reporters."""
        return hash in self._others and hash not in self._announced

    # Reports from this node.

    def add(self, service: str, candidate: Candidate) -> None:
        """Report an instance that repeatedly hasn't responded."""
        self.add_while(service, candidate.node_id, lambda: candidate.suspicions > 0)

    def add_while(self, subject: str, node_id: str, is_failing: Callable[[], bool]) -> None:
        """Report a service or endpoint as failing on a node, unless enough peers already have.

        `_announce` gossips the report until `is_failing()` is false or it expires. The random delay
        lets most callers see the first reports, and drop their own.
        """
        hash = _hash(subject, node_id)
        if self._is_left_to_others(hash):
            return
        now = self._clock.now()
        self._own[hash] = is_failing, now + REPORT_TTL
        if not self._is_scheduled:
            self._schedule(now + self._delay * self._random.random())

    def _schedule(self, time: float) -> None:
        self._is_scheduled = True
        self._clock.call_at(time, self._announce)

    def _announce(self) -> None:
        """Gossip the current reports, and schedule the next update if any remain."""
        self._is_scheduled = False
        now = self._clock.now()
        for hash, (is_failing, expires_at) in list(self._own.items()):
            if not is_failing() or now >= expires_at or self._is_left_to_others(hash):
                del self._own[hash]
        self._announced = dict.fromkeys(self._own)
        self._kernel.members.health.set_failing(sorted(self._own))
        if self._own:
            self._schedule(now + ANNOUNCE_INTERVAL)


def _hash(subject: str, node: str) -> int:
    return name_hash(f"{subject}/{node}")
