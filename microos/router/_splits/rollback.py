"""Canary analysis, which finds the versions in a traffic split that fail more than the others.

    callers ── outcomes since the last poll ──▶ the Raft leader ──▶ comparisons ──▶ share = 0

The evidence adds up on the leader, so it outlives callers that are recycled, and it doesn't fade
however slowly calls arrive. Each endpoint is compared by itself, so that a busy one can't hide a
broken one, and all are compared together, in case each has too few calls. A new leader starts over.

Only calls that chance has assigned to a version are evidence. Input that fails everywhere then
raises the failure rates of all versions alike, whoever sends it. Calls that follow their key don't
count, because someone who has found a few of the canary's keys could fail as many of its calls as
they liked. When a canary looks broken, `RoutedEndpoint.select` assigns those at random too.

Overload is no evidence either. Slow calls with the canary's keys fill its queue, and it then sheds
other people's calls too, however they were assigned.

Threads: node only.
"""

from collections import defaultdict
from collections.abc import Iterable

import msgspec

from microos._base import limits
from microos.router._health.comparison import Comparison, Tally

SIGNIFICANCE = 1e-8
"""The p-value that rolls a version back. A healthy canary may be tested every second for days."""

ALL_ENDPOINTS = ""

SplitTallies = dict[str, dict[str, Tally]]
"""The outcomes under one split, keyed by function name and then by version or label."""


class Rollback(msgspec.Struct, frozen=True):
    """The evidence against a version or label."""

    split: str
    rule: str
    function: str
    """The function that failed, `*` for HTTP requests, or empty for the service as a whole."""
    own: Tally
    peers: Tally


class CanaryAnalysis:
    """Compares one version or label of a split with the rest of the service."""

    def __init__(self, split: str, rule: str, share: float) -> None:
        self._share = share
        self._split = split
        self._rule = rule
        self._comparisons: dict[str, Comparison] = {}
        """The open comparisons, keyed by function name."""
        self.verdict: Rollback | None = None
        """Why the canary must be rolled back, once that is clear."""

    def add(self, callers: Iterable[SplitTallies], oldest_version: str | None = None) -> None:
        """Add the outcomes that each caller has seen during one interval.

        Args:
            oldest_version: The service's established version, if its number reveals it.
        """
        for function, interval in self._merge(callers).items():
            # A killed worker takes all of its calls with it, but that is only one mishap.
            interval.own.failures += interval.own.has_lost_calls
            interval.peers.failures += interval.peers.has_lost_calls

            if interval.own.failures and len(self._comparisons) < limits.ROUTER_ENDPOINTS:
                self._comparisons.setdefault(function, Comparison())
            comparison = self._comparisons.get(function)
            if comparison is None:
                continue

            own = comparison.own
            peers = comparison.peers
            own.add(interval.own)
            peers.add(interval.peers)
            is_excused = self._rule == oldest_version and self._would_promote_canary(own)
            if interval.own.failures and not is_excused and comparison.is_worse(SIGNIFICANCE):
                self.verdict = Rollback(self._split, self._rule, function, own, peers)
                return
            if comparison.is_cleared():
                del self._comparisons[function]

    def _would_promote_canary(self, own: Tally) -> bool:
        """Return whether rolling back the oldest version would be a rash move to a newer one.

        One broken instance, or one caller that was written for the canary, mustn't send everyone
        there. Ejection takes care of both.
        """
        return self._share >= 0.5 or own.is_mostly_mismatches

    def _merge(self, callers: Iterable[SplitTallies]) -> dict[str, Comparison]:
        """Add up the callers' outcomes for each function, and then for all of them."""
        by_function: defaultdict[str, Comparison] = defaultdict(Comparison)
        overall = Comparison()
        for tallies in callers:
            for function, by_rule in tallies.items():
                for rule, tally in by_rule.items():
                    for merged in (by_function[function], overall):
                        side = merged.own if rule == self._rule else merged.peers
                        side.add(tally)
        return {**by_function, ALL_ENDPOINTS: overall}
