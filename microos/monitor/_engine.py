"""The health engine, which feeds `doctor`, the console, the HTTP API and the metrics.

    request ─▶ snapshot (`_snapshot.py`) ─┬─▶ rules (`_*_rules.py`) ─▶ findings, most urgent first
               latest network probe ──────┘

Each rule is a pure function of the snapshot. Nothing runs until somebody asks, and requests that
arrive close together share one evaluation. Probing the network costs every node a dozen TLS
handshakes, so a poll uses the previous results and refreshes them in the background.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from math import inf

import trio
from msgspec.structs import replace

from microos._security.access import Actor, on_behalf_of
from microos.monitor._cluster_rules import NODE_RULES, QUORUM_RULES, RISK_RULES
from microos.monitor._event_rules import EVENT_RULES
from microos.monitor._findings import Finding, subject_link
from microos.monitor._lock_rules import check_locks
from microos.monitor._network_rules import check_network
from microos.monitor._service_rules import SERVICE_RULES
from microos.monitor._snapshot import ClusterSnapshot, HealthSources, take_snapshot

RULES: tuple[Callable[[ClusterSnapshot], Iterator[Finding]], ...] = (
    *QUORUM_RULES,
    check_network,
    *NODE_RULES,
    *SERVICE_RULES,
    *EVENT_RULES,
    check_locks,
    *RISK_RULES,
)
"""Findings of the same level are listed in this order, which puts causes before their symptoms."""

MAX_AGE = 1.0
"""Seconds for which an evaluation is shared with later requests."""

PROBE_WAIT_FACTOR = 3
"""How much longer to wait for a node's probe results than for its report."""


def diagnose(snapshot: ClusterSnapshot) -> list[Finding]:
    """Return the problems in a snapshot, most urgent first."""
    findings = [finding for rule in RULES for finding in rule(snapshot)]
    return sorted(findings, key=lambda finding: finding.level != "critical")


class HealthEngine:
    """Evaluates the rules on demand. The caller must already be authorized."""

    def __init__(self, node: HealthSources) -> None:
        self._node = node
        self._clock = node._kernel.runtime.clock
        self._lock = trio.Lock()
        self._evaluated = -inf
        self._findings: list[Finding] = []

    async def findings(self, timeout: float, *, probe: bool) -> list[Finding]:
        """Return the current findings. See `Monitor.findings`."""
        async with self._lock:
            if probe or self._clock.now() - self._evaluated > MAX_AGE:
                # The result is shared, so it must not depend on the scopes of whoever asked first.
                with on_behalf_of(Actor(None, kind="exempt")):
                    snapshot = await take_snapshot(self._node, timeout)
                    if probe:
                        missing = [node.name for node in snapshot.nodes if node.usage is None]
                        wait = PROBE_WAIT_FACTOR * timeout
                        reports = await self._node.monitor._probe_network(missing, wait)
                        probed = frozenset(node.name for node in snapshot.nodes)
                        snapshot = replace(snapshot, reachability=reports, probed=probed)
                self._publish(snapshot)
            return list(self._findings)

    def _publish(self, snapshot: ClusterSnapshot) -> None:
        known = {(each.check, each.subject): each.since for each in self._findings}
        self._findings = [
            replace(
                each,
                since=known.get((each.check, each.subject), each.since or snapshot.time),
                links=each.links or (subject_link(each.kind, each.subject),),
            )
            for each in diagnose(snapshot)
        ]
        self._evaluated = self._clock.now()
