"""A split of the calls of a service between its instances, for example to try out a version.

    Split("orders", {"1.9": 0.1})                  a tenth of the calls go to version 1.9
    Split("orders", {"region=eu": 0.0})            none go to instances with this label
    Split("orders@tenant=acme", {"1.9": 1.0})      all calls with this metadata go to 1.9

Several splits and shares can apply to the same call:

- Of the splits whose conditions (after the `@`) a call meets, the one with most conditions counts,
  and of several the first by name.
- If an instance has several shares, the lowest one counts. So a share of 0 always excludes it.
- Instances without a share get the rest of the calls.
- If no chosen instance is usable, another one gets the call. Those with a share of 0 come last.

The hash of service and key decides, so a key gets the same instances on all nodes and after
restarts. Calls without a key are split at random. A larger share keeps the keys of the smaller one.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from microos._base.hashing import u64
from microos._base.types import RandomSource
from microos.discovery._discovery import Instance
from microos.router._selection import ANY, InstanceSelector
from microos.rpc.metadata import Metadata

HALF_LIFE = 30.0
"""Time after which outcomes count half [s]. They are halved in steps."""

HASH_RANGE = 1 << 64
"""Number of values of a key's hash."""


class SplitOutcomes(msgspec.Struct, array_like=True):
    """The attempts on the instances with one share."""

    calls: float = 0.0
    errors: float = 0.0


class TrafficSplit:
    """One split, with the outcomes that this node has seen since it applies.

    Args:
        name: Of the service. It may be followed by conditions: `NAME@KEY=VALUE,KEY=VALUE`.
        shares: The share of the calls by version, or by label as `KEY=VALUE`. Each 0..1, at most 1
            together.
    """

    def __init__(self, name: str, shares: Mapping[str, float]) -> None:
        self.service, _, conditions = name.partition("@")
        self._conditions = [_parse_pair(each) for each in conditions.split(",") if each]
        self.priority = -len(self._conditions), name
        """The lowest one comes first."""
        self.shares = dict(sorted(shares.items()))
        self._rules = {
            rule: InstanceSelector(labels=dict([_parse_pair(rule)]))
            if "=" in rule
            else InstanceSelector(version=rule)
            for rule in sorted(self.shares, key=self.shares.__getitem__)
        }
        """The instances that have each share, the lowest share first."""
        excluded = tuple(found for rule, found in self._rules.items() if not shares[rule])
        others = InstanceSelector(without=excluded, fallback=ANY, keeps_retries=True)
        self._chosen: dict[str, InstanceSelector] = {}
        """The instances by rule, without those to which a lower share applies."""
        lower: tuple[InstanceSelector, ...] = ()
        for rule, found in self._rules.items():
            self._chosen[rule] = msgspec.structs.replace(found, without=lower, fallback=others)
            lower = (*lower, found)
        self._rest = InstanceSelector(without=lower, fallback=others)
        self.outcomes: dict[str, SplitOutcomes] = {}
        """By rule. Those of instances without one have the key ``""``."""
        self._halved_at = 0.0

    def applies(self, metadata: Mapping[str, str]) -> bool:
        """Return whether a call with this metadata meets all conditions."""
        if not self._conditions:
            return True
        found = Metadata(metadata)
        return all(found.get(key) == value for key, value in self._conditions)

    def choose(self, key: str | None, random: RandomSource) -> InstanceSelector:
        """Return the instances for one call."""
        point = (
            random.random() if key is None else u64(f"{self.service}:{key}".encode()) / HASH_RANGE
        )
        for rule, share in self.shares.items():
            if point < share:
                return self._chosen[rule]
            point -= share
        return self._rest

    def rule(self, instance: Instance) -> str:
        """Return the version or label whose share applies to an instance, or an empty text."""
        return next((rule for rule, found in self._rules.items() if found.includes(instance)), "")

    def share(self, rule: str) -> float:
        """Return the share of a rule. All instances without one have the rest together."""
        return self.shares.get(rule, 1.0 - sum(self.shares.values()))

    def count(self, instance: Instance, now: float, *, failed: bool) -> None:
        """Count an attempt."""
        if now - self._halved_at > HALF_LIFE:
            for each in self.outcomes.values():
                each.calls, each.errors = each.calls / 2, each.errors / 2
            self._halved_at = now
        rule = self.rule(instance)
        found = self.outcomes.get(rule)
        if found is None:
            found = self.outcomes[rule] = SplitOutcomes()
        found.calls += 1.0
        found.errors += failed


def _parse_pair(text: str) -> tuple[str, str]:
    key, _, value = text.partition("=")
    return key, value
