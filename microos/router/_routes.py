"""`node.routes`: split the calls of a service between its versions, to try out a new one.

    await node.routes.split("orders", {"1.9": 0.1})

`{"region=eu": 0.1}` does the same for the instances with a label. The service `orders@tenant=acme`
stands for the calls with this metadata. `router/_split.py` chooses the instances for a call.

The splits are one document of the config, which every node follows.

A new version that fails is taken back. While there is a split, one node asks all others every
second how many calls of each version have failed lately. A version gets a share of 0 if

- it was called at least 20 times, and so were the other versions,
- its error rate is at least 5 percentage points above theirs, and
- the difference is larger than 3 standard errors, so chance does not explain it.

That node is the one with the lowest id. If it dies, the next one continues.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import inf, sqrt
from typing import Any

import msgspec

from microos._base.arguments import require_str
from microos._base.codec import encode
from microos._base.handle import Handle
from microos._cluster.calls.broadcast import call_all
from microos._cluster.calls.incoming import IncomingCall
from microos._cluster.kernel import Kernel
from microos.config._config import Config
from microos.errors import MicroosError
from microos.gossip.members import MemberState
from microos.router._router import Router
from microos.router._split import SplitOutcomes

DOCUMENT, NAMESPACE = "routes", "microos"

OUTCOMES = "microos.outcomes"
"""Endpoint of every node: returns `Router._outcomes()`."""

INTERVAL = 1.0
"""Time between two comparisons of the versions [s]."""

RESPONSE_TIMEOUT = 0.5
"""[s]"""

CALLS_MIN = 20
DIFFERENCE_MIN = 0.05
DEVIATIONS_MIN = 3.0

Splits = dict[str, dict[str, float]]
"""The share of the calls by service with its conditions, and by version or label."""


class CanaryRolledBack(msgspec.Struct, frozen=True):
    """A version gets no more calls, because they fail more often than those of other versions."""

    _logged_as = ("warning", "version_failed")

    service: str
    version: str
    """Or a label, as `NAME=VALUE`."""
    error_rate: float
    """Of its recent calls. Range 0..1."""
    others: float
    """Error rate of the other versions."""


class Routes(Handle):
    """`node.routes`."""

    def __init__(self, kernel: Kernel, router: Router, config: Config) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._router = router
        self._config = config
        self._value = config.value(DOCUMENT, Splits, namespace=NAMESPACE)
        kernel.calls.serve(OUTCOMES, self._serve_outcomes)
        kernel.tasks.on_start(self._run)

    def all(self) -> Splits:
        """Return all splits: the share of the calls by service, and by version or label. No I/O."""
        return _parse_splits(self._config.get(DOCUMENT, namespace=NAMESPACE))

    async def split(
        self, service: str, shares: Mapping[str, float], *, timeout: float = 5.0
    ) -> None:
        """Send a share of a service's calls to some of its versions, and the rest to the others.

        Calls with the same `key` go to the same version. Calls that select a version, a node or
        labels are not split. If the chosen version has no usable instance, another one is called.
        Earlier splits are versions of the document `routes` in the config namespace `microos`.

        Args:
            service: Its name. `orders@tenant=acme` splits only calls with this metadata. More
                conditions are separated by commas. The split with most conditions counts.
            shares: By version or by label, 0..1 each and at most 1 together, such as
                `{"1.9": 0.1}` or `{"region=eu": 0.0}`. With 0, an instance gets no calls while
                others are usable. If several shares apply to an instance, the lowest one counts.
                Empty: end the split.
            timeout: Longest wait for the change to be committed [s].

        Raises:
            ValueError: A share is outside 0..1, they are more than 1 together, or a condition has
                no value.
            NoQuorumError, UncertainError: As of `node.config.set`.
        """
        require_str("service", service)
        _, has_conditions, conditions = service.partition("@")
        if has_conditions and not all("=" in condition for condition in conditions.split(",")):
            raise ValueError(
                f"{service!r} has a condition without a value; use SERVICE@KEY=VALUE,KEY=VALUE"
            )
        own = {version: float(share) for version, share in shares.items()}
        if not all(0.0 <= share <= 1.0 for share in own.values()) or sum(own.values()) > 1.000001:
            raise ValueError(
                f"the shares of {service!r} must be 0..1, and at most 1 together; found {own}"
            )

        def change(splits: Splits) -> Splits:
            kept = {name: split for name, split in splits.items() if name != service}
            return {**kept, service: own} if own else kept

        await self._value.update(change, timeout=timeout)

    async def _run(self) -> None:
        """Apply the splits, and take back versions that fail."""
        async with self._config.watch(DOCUMENT, namespace=NAMESPACE) as states:
            while True:
                wait = INTERVAL if self.all() else inf
                with self._clock.timeout_at(self._clock.now() + wait):
                    self._router._split(_parse_splits((await anext(states)).value))
                    continue
                if self._is_canary_judge():
                    await self._compare()

    def _is_canary_judge(self) -> bool:
        """Return whether this node compares the versions."""
        members = self._kernel.members.all()
        alive = [m.node_id for m in members if m.state is MemberState.ALIVE and not m.is_client]
        return min(alive, default="") == self._kernel.node_id

    async def _serve_outcomes(self, call: IncomingCall) -> bytes:
        return encode(self._router._outcomes())

    async def _compare(self) -> None:
        """Ask all nodes for the outcomes of their calls; take back the versions that fail."""
        responses, _ = await call_all(
            self._kernel, OUTCOMES, b"", dict[str, dict[str, SplitOutcomes]], RESPONSE_TIMEOUT
        )
        for service, shares in self.all().items():
            seen = [response.get(service, {}) for response in responses.values()]
            for version in [version for version, share in shares.items() if share]:
                tried = _sum(each[version] for each in seen if version in each)
                others = _sum(o for each in seen for name, o in each.items() if name != version)
                if has_higher_error_rate(tried, others):
                    await self._roll_back(service, version, shares, tried, others)

    async def _roll_back(
        self,
        service: str,
        version: str,
        shares: dict[str, float],
        tried: SplitOutcomes,
        others: SplitOutcomes,
    ) -> None:
        reduced = {**shares, version: 0.0}

        def change(splits: Splits) -> Splits:
            # The split may have changed meanwhile. Then the next comparison decides.
            return {**splits, service: reduced} if splits.get(service) == shares else splits

        try:
            splits = await self._value.update(change, timeout=INTERVAL)
        except MicroosError:
            return  # The next comparison tries again.
        if splits.get(service) == reduced:
            note = CanaryRolledBack(service, version, _error_rate(tried), _error_rate(others))
            self._kernel.runtime.observe("router", note)


def has_higher_error_rate(tried: SplitOutcomes, others: SplitOutcomes) -> bool:
    """Return whether a version fails clearly more often than the others."""
    if min(tried.calls, others.calls) < CALLS_MIN:
        return False
    difference = _error_rate(tried) - _error_rate(others)
    rate = (tried.errors + others.errors) / (tried.calls + others.calls)
    deviation = sqrt(rate * (1.0 - rate) * (1.0 / tried.calls + 1.0 / others.calls))
    return difference >= DIFFERENCE_MIN and difference > DEVIATIONS_MIN * deviation


def _error_rate(outcomes: SplitOutcomes) -> float:
    return round(outcomes.errors / outcomes.calls, 3)


def _sum(all_outcomes: Iterable[SplitOutcomes]) -> SplitOutcomes:
    total = SplitOutcomes()
    for each in all_outcomes:
        total.calls += each.calls
        total.errors += each.errors
    return total


def _parse_splits(value: Any) -> Splits:
    """Return the splits in a config value. Others than this module may have written it."""
    try:
        return msgspec.convert(value or {}, Splits)
    except msgspec.ValidationError:
        return {}
