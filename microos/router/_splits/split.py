"""Weighted traffic splitting between a service's instances, as used for canary releases.

    TrafficSplit("orders", {"1.9": 0.1})                10% of calls go to version 1.9
    TrafficSplit("orders", {"region=eu": 0.0})          none go to instances with this label
    TrafficSplit("orders@tenant=acme", {"1.9": 1.0})    all calls with this metadata go to 1.9

When several splits or shares apply to the same call:

- The matching split with the most conditions (after the `@`) wins, and ties are broken by name.
- If an instance matches several shares, the lowest applies, so a share of 0 always takes
  precedence.
- Instances that match no share receive the remaining traffic.
- If no chosen instance is usable, the call falls back to the others that have a share.
- An instance without a share gets no call while one with a share is live. Otherwise, input that
  makes a new version fail would get to run on the version that it has replaced.
- A split only divides our own cluster's instances. Another cluster applies its own.

Calls with an affinity key are assigned by hashing the service name and the key with a secret, so
the assignment is the same on every node and across restarts, but outsiders can't compute it.
Increasing a version's share doesn't move any keys away from that version. Calls without a key are
assigned at random.

Threads: any. All data paths share this state, so a change that takes several steps is made under
`shared_state.lock`.
"""

import hmac
import re
from collections.abc import Collection, Mapping

import msgspec

from microos._base.types import RandomSource
from microos.discovery._instance import Instance
from microos.router._health.comparison import Tally
from microos.router._selection import ANY, InstanceSelector
from microos.router._splits.rollback import CanaryAnalysis, SplitTallies
from microos.rpc.metadata import Metadata

_VERSION_NUMBER = re.compile(r"\Av?(\d+(?:\.\d+)+|\d+$)", re.ASCII)

HASH_RANGE = 1 << 64
"""The number of possible key hashes."""


class TrafficSplit:
    """A traffic split, with the outcomes of the calls since it took effect.

    Args:
        name: The service name, optionally with conditions: `NAME@KEY=VALUE,KEY=VALUE`.
        shares: Maps versions, or labels as `KEY=VALUE`, to fractions that add up to at most 1.
    """

    def __init__(self, name: str, shares: Mapping[str, float]) -> None:
        self.name = name
        self.secret = b""
        """The cluster's routing secret, which decides where each key goes."""
        self.service, _, conditions = name.partition("@")
        self._conditions = [_parse_pair(each) for each in conditions.split(",") if each]
        self.tags = {(key.lower(), value) for key, value in self._conditions}
        """The pairs of metadata that must travel along a chain of calls (`tags.py`)."""
        self.priority = (-len(self._conditions), name)
        """Sorts overlapping splits by precedence: most conditions first, and then by name."""

        self.shares = dict(sorted(shares.items()))
        """The share of each rule (a version or label). They are sorted by rule, so that every
        node assigns keys the same way.
        """
        lowest_first = sorted(self.shares, key=lambda rule: self.shares[rule])
        self._criteria = {rule: _selector_for(rule) for rule in lowest_first}
        """What an instance must match for each rule to apply, starting with the lowest share."""

        fallback = self._fallback()
        self._selectors = self._exclusive_selectors(fallback)
        """The selector for the calls that are assigned to each rule."""
        self._rest_selector = InstanceSelector(
            cluster="", without=tuple(self._criteria.values()), fallback=fallback, split=name
        )
        """The selector for all other calls, which go to the instances that match no rule."""

        self._tallies: SplitTallies = {}
        """This node's outcomes since it was last polled. Instances without a rule are at `""`."""
        self.analyses = [
            CanaryAnalysis(name, rule, share)
            for rule, share in self.shares.items()
            if 0 < share < 1
        ]
        """The whole cluster's outcomes, which only the leader collects."""

    def _exclusive_selectors(self, fallback: InstanceSelector) -> dict[str, InstanceSelector]:
        """Return a selector for each rule, so that an instance only belongs to its first match."""
        in_order = tuple(self._criteria.values())
        return {
            rule: msgspec.structs.replace(
                selector,
                cluster="",
                without=in_order[:index],
                fallback=fallback,
                split=self.name,
                share=self.shares[rule],
            )
            for index, (rule, selector) in enumerate(self._criteria.items())
        }

    def _fallback(self) -> InstanceSelector:
        """Return the selector for a call whose chosen instances are all unusable."""
        without_share = [each for rule, each in self._criteria.items() if self.shares[rule] == 0]
        if self.share("") == 0:
            without_share.append(InstanceSelector(without=tuple(self._criteria.values())))
        return InstanceSelector(
            cluster="", without=tuple(without_share), fallback=ANY, is_binding=True
        )

    def applies(self, metadata: Mapping[str, str]) -> bool:
        """Return whether a call with this metadata satisfies all of the split's conditions."""
        if not self._conditions:
            return True
        normalized = Metadata(metadata)
        return all(normalized.get(key) == value for key, value in self._conditions)

    def choose(self, key: str | None, random: RandomSource) -> InstanceSelector:
        """Assign a call to one of the split's shares, and return the corresponding selector."""
        if key is None:
            return self._selector_at(random.random())
        message = f"{self.service}:{key}".encode(errors="surrogatepass")
        digest = hmac.digest(b"keys:" + self.secret, message, "sha256")
        selector = self._selector_at(int.from_bytes(digest[:8]) / HASH_RANGE)
        return msgspec.structs.replace(selector, is_by_key=True)

    def _selector_at(self, point: float) -> InstanceSelector:
        # The shares divide the range from 0 to 1, and the call goes wherever its point falls.
        for rule, share in self.shares.items():
            if point < share:
                return self._selectors[rule]
            point -= share
        return self._rest_selector

    def rule(self, instance: Instance) -> str:
        """Return the version or label whose share applies to an instance, or an empty string."""
        return next(
            (rule for rule, selector in self._criteria.items() if selector.includes(instance)), ""
        )

    def share(self, rule: str) -> float:
        """Return a rule's share of the traffic, or the unassigned remainder if it isn't listed."""
        # Shares that add up to 1 may leave a rounding error for the rest, instead of nothing.
        remainder = max(0.0, round(1.0 - sum(self.shares.values()), 9))
        return self.shares.get(rule, remainder)

    def tally(self, function: str, rule: str) -> Tally:
        """Return the tally for the calls to one function that were served under `rule`."""
        by_rule = self._tallies.setdefault(function, {})
        if rule not in by_rule:
            by_rule[rule] = Tally()
        return by_rule[rule]

    def take_tallies(self) -> SplitTallies:
        """Return the outcomes since the previous call."""
        tallies = self._tallies
        self._tallies = {}
        return tallies


def oldest_version(versions: Collection[str]) -> str | None:
    """Return the lowest of some distinct versions, or None if their numbers don't tell."""
    by_number = {}
    for version in versions:
        match = _VERSION_NUMBER.match(version)
        if match is None:
            return None  # It may be a commit's hash or a color.
        by_number[tuple(map(int, match[1].split(".")))] = version
    # It takes at least two versions, and no two with the same number.
    is_ordered = len(by_number) == len(versions) > 1
    return by_number[min(by_number)] if is_ordered else None


def _selector_for(rule: str) -> InstanceSelector:
    if "=" not in rule:
        return InstanceSelector(version=rule)
    label, value = _parse_pair(rule)
    return InstanceSelector(labels={label: value})


def _parse_pair(text: str) -> tuple[str, str]:
    key, _, value = text.partition("=")
    return key, value
