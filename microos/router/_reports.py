"""Callers tell each other which instances fail, so that not every caller has to find out itself.

An instance that fails a caller twice, without a success in between, is reported to all nodes by
gossip (`_cluster/membership/health.py`). While two other nodes report an instance, a caller uses it
only if no other is left. One report has no effect, because the network of its caller may be at
fault.

The nodes that report an instance continue to test it, as after any suspicion (`_pick.py`). A
success ends the report. All others neither test nor report it, so the cost does not grow with their
number. While nothing changes, reports cost nothing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from microos._cluster.kernel import Kernel
from microos._cluster.membership.health import health_of, name_hash
from microos.gossip.members import GossipMember
from microos.router._pick import Candidate

REPORTERS_MIN = 2
"""Reports that are needed."""

REPORT_MAX = 50.0
"""A report ends this time after the last failure [s]. It is longer than any suspicion, so that a
caller that continues to fail need not repeat its report."""

INTERVAL = 10.0
"""Time between an announcement and the next one [s]."""

DELAY_PER_NODE = 0.02
DELAY_MAX = 1.0
"""The first announcement waits for a random time, at most 0.02 s × the number of nodes. So a few
nodes report an instance that has failed all of them, and the others see that no more is needed."""


class FailureReports:
    """The reports of this node and of all others."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._own: dict[int, tuple[Candidate, float]] = {}
        """By hash of the instance: what this caller knows of it, and the end of the report [s]."""
        self._announced: Mapping[int, None] = {}
        """Those that other nodes know."""
        self._others: Mapping[int, None] = {}
        """Hashes of the instances that enough other nodes report."""
        self._random = kernel.runtime.random("reports")
        self._delay = 0.0
        """Longest delay of the first announcement [s]."""
        self._is_scheduled = False

    # The reports of others.

    def read(self, members: Sequence[GossipMember]) -> None:
        """Replace the reports of other nodes.

        Args:
            members: The live ones, without this node.
        """
        self._delay = min(DELAY_MAX, DELAY_PER_NODE * len(members))
        reporters = Counter(hash for member in members for hash in health_of(member).failing)
        self._others = {hash: None for hash, n in reporters.items() if n >= REPORTERS_MIN}

    def failing(self, service: str, nodes: Sequence[str]) -> Mapping[str, None]:
        """Return the nodes whose instances of a service fail, as only others know."""
        if not self._others:
            return {}
        hashes = {node: _hash(service, node) for node in nodes}
        return {
            node: None
            for node, hash in hashes.items()
            if hash in self._others and hash not in self._announced
        }

    # The reports of this node.

    def add(self, service: str, candidate: Candidate) -> None:
        """Report an instance that has failed again, unless enough others do."""
        hash = _hash(service, candidate.node_id)
        if hash in self._others and hash not in self._announced:
            return
        now = self._clock.now()
        self._own[hash] = candidate, now + REPORT_MAX
        if not self._is_scheduled:
            self._schedule(now + self._delay * self._random.random())

    def _schedule(self, time: float) -> None:
        self._is_scheduled = True
        self._clock.call_at(time, self._announce)

    def _announce(self) -> None:
        """Announce the current reports. Repeat this while there are any."""
        self._is_scheduled = False
        now = self._clock.now()
        self._own = {
            hash: (candidate, until)
            for hash, (candidate, until) in self._own.items()
            if candidate.suspicions
            and now < until
            and (hash in self._announced or hash not in self._others)
        }
        self._announced = dict.fromkeys(self._own)
        self._kernel.members.health.set_failing(sorted(self._own))
        if self._own:
            self._schedule(now + INTERVAL)


def _hash(service: str, node: str) -> int:
    return name_hash(f"{service}/{node}")
