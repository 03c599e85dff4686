"""`node.routes`: cluster-wide traffic splitting for canary releases.

    await node.routes.split("orders", {"1.9": 0.1})

`{"region=eu": 0.1}` splits traffic by label instead of by version, and a split named
`orders@tenant=acme` applies only to calls with the metadata `tenant=acme`. All splits are stored in
a single config document, which every node watches. `router/_splits/split.py` applies the splits to
each call.

A failing canary is rolled back automatically. While a split exists, the Raft leader polls all nodes
every second for the outcomes of their calls, and `router/_splits/rollback.py` judges them.

Threads: node only.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from math import inf
from typing import Any

import msgspec

from microos._base.encoding.codec import encode
from microos._base.failures.excerpts import quoted
from microos._base.limits import KEY_SIZE
from microos._base.python.arguments import require_str
from microos._base.telemetry.log_record import log_event
from microos._base.telemetry.open_span import OpenSpan
from microos._base.telemetry.trace_context import with_split_entry
from microos._kernel.calls.incoming import IncomingCall
from microos._kernel.execution.handle import Handle, any_thread
from microos._kernel.kernel import Kernel
from microos.config._config import Config
from microos.config._value import update_unchecked
from microos.discovery._discovery import Discovery
from microos.discovery._eligibility import Eligibility
from microos.discovery._instance import Instance
from microos.errors import MicroosError
from microos.router._routing import Routing
from microos.router._splits.rollback import Rollback, SplitTallies
from microos.router._splits.split import TrafficSplit

DOCUMENT = "routes"
NAMESPACE = "microos"

ROLLBACKS_DOCUMENT = "route-rollbacks"
"""Holds the evidence for the rollbacks that are in force, so that it outlives the leader."""

SECRET_DOCUMENT = "route-secret"
"""Holds the secret that assigns keys (`_splits/split.py`) and signs tags (`_splits/tags.py`)."""

TALLIES_ENDPOINT = "microos.tallies"
"""The internal endpoint on which every node serves `Routing.take_tallies()`."""

ANALYSIS_INTERVAL = 1.0
"""Seconds between comparisons of the canary's error rate with that of the other versions."""

RESPONSE_TIMEOUT = 0.5
"""Seconds to wait for each node to return its call and error counts."""

TrafficSplits = dict[str, dict[str, float]]
"""Traffic shares, keyed by service name (with any conditions) and then by version or label."""


class Routes(Handle):
    """Cluster-wide traffic splits for canary releases, available as `node.routes`.

    Don't instantiate this class. If a version named in a split has a significantly higher error
    rate than the other versions, its share of the traffic is automatically set to 0.

    Example:
        >>> await node.routes.split("orders", {"1.9": 0.1})
        >>> node.routes.all()
        {'orders': {'1.9': 0.1}}
        >>> await node.routes.split("orders", {})
        >>> node.routes.all()
        {}
    """

    def __init__(
        self, kernel: Kernel, routing: Routing, config: Config, eligibility: Eligibility
    ) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._routing = routing
        self._config = config
        self._eligibility = eligibility
        self._value = config.value(DOCUMENT, TrafficSplits, namespace=NAMESPACE)
        routing.tags.sign_with(self._read_secret)
        kernel.calls.serve(TALLIES_ENDPOINT, self._serve_tallies)
        kernel.tasks.on_start(self._run)
        kernel.readiness.on_state(self._apply_splits)

    def all(self) -> TrafficSplits:
        """Return this node's copy of all splits, as `{service: {version or label: share}}`."""
        return _parse_splits(self._config.get(DOCUMENT, namespace=NAMESPACE))

    @any_thread
    def matching(self, metadata: Mapping[str, str]) -> OpenSpan:
        """Return a span in which calls and HTTP requests are split as if they had this metadata.

        Use it where a chain starts with an HTTP request, which has no metadata of its own. It only
        affects routing, so handlers don't receive the metadata.

        Args:
            metadata: The keys and values to compare with the conditions of splits.

        Raises:
            TypeError: If a value is not a string.

        Example:
            >>> node.discovery.announce("billing", port=8080)
            >>> with node.routes.matching({"tenant": "acme"}):
            ...     choice = node.router.select("billing")
        """
        for key, value in metadata.items():
            require_str(f"metadata {key!r}", value)
        span = self._kernel.telemetry.recorder.span("span", "routes.matching")
        tags = self._routing.tags
        entry = tags.encode(span.trace, tags.of(span.trace, metadata))
        span.branch(with_split_entry(span.trace.propagated, entry))
        return OpenSpan(span)

    async def split(
        self, service: str, shares: Mapping[str, float], *, timeout: float = 5.0
    ) -> None:
        """Send a share of a service's traffic to certain versions, and the rest to the others.

        Calls with the same `key` are assigned to the same version, and calls that explicitly select
        a version, node or labels aren't split. If the chosen version has no usable instance, the
        call goes to another version that has a share. A version at 100% therefore keeps all calls
        while it has a live instance, and it is never rolled back automatically. Earlier splits
        remain in the history of the `routes` document in the `microos` config namespace.

        Tasks, events, schedules and leader tasks approximately follow a split without conditions.

        If you cancel this method, the change may still take effect.

        Args:
            service: The service name. Use `"orders@tenant=acme"` to split only the calls with that
                metadata, and the calls and HTTP requests that they lead to. Commas separate several
                conditions. If several splits match a call, the one with the most conditions
                applies.
            shares: Maps versions or labels to fractions that add up to at most 1, such as `{"1.9":
                0.1}` or `{"region=eu": 0.0}`. An instance with a share of 0 receives no calls while
                others are live, and if several shares match an instance, the lowest applies. An
                empty mapping removes the split.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Raises:
            ValueError: If a share is not between 0 and 1, the shares add up to more than 1, or a
                condition has no value.
            NoQuorumError: If no quorum is available. Nothing was changed.
            UncertainError: If the change may or may not have been committed.
        """
        require_str("service", service)
        self._kernel.access.require_scope("route", "microos:route:write")

        self._kernel.access.protect_internal("route", service.partition("@")[0])
        _check_conditions(service)
        new_shares = {version: float(share) for version, share in shares.items()}
        _check_shares(service, new_shares)

        def change(splits: TrafficSplits) -> TrafficSplits:
            """Replace the service's split, or remove it if there are no shares."""
            others = {name: split for name, split in splits.items() if name != service}
            return {**others, service: new_shares} if new_shares else others

        if new_shares:
            await self._ensure_secret(timeout)  # It comes first, so that no node lacks it.
        await self._value.update(change, timeout=timeout)
        # Apply the change on this node now. The background task would do so too, but possibly too
        # late for a call that is made right after we return.
        self._apply_splits()

    def _apply_splits(self) -> None:
        self._routing.set_splits(self.all(), self._read_secret())
        # Until this node has its state, a missing document doesn't mean that there are no splits.
        if self._kernel.readiness.has_state.is_set():
            self._eligibility.set_splits(self._routing.splits)

    async def _run(self) -> None:
        """Keep the router's splits up to date, and roll back failing canaries."""
        async with self._config.watch(DOCUMENT, namespace=NAMESPACE) as states:
            while True:
                wait = ANALYSIS_INTERVAL if self.all() else inf
                with self._clock.timeout(wait):
                    await anext(states)
                    self._apply_splits()
                    continue
                # The splits haven't changed for a whole interval, but the secret may have.
                self._routing.set_splits(self.all(), self._read_secret())
                if self._kernel.log.leads():
                    await self._restore_secret()
                    await self._compare()

    def _read_secret(self) -> str:
        return str(self._config.get(f"{SECRET_DOCUMENT}.secret", namespace=NAMESPACE) or "")

    async def _ensure_secret(self, timeout: float) -> None:
        if self._read_secret():
            return
        secret = self._kernel.runtime.entropy(KEY_SIZE).hex()
        document = self._config.value(SECRET_DOCUMENT, dict[str, str], namespace=NAMESPACE)
        await update_unchecked(document, lambda old: {"secret": secret, **old}, timeout)

    async def _restore_secret(self) -> None:
        """Create the secret if it was deleted, or if the splits weren't written by `split`."""
        if self._routing.splits:
            with suppress(MicroosError):  # The next interval will try again.
                await self._ensure_secret(ANALYSIS_INTERVAL)

    async def _serve_tallies(self, call: IncomingCall) -> bytes:
        return encode(self._routing.take_tallies())

    async def _compare(self) -> None:
        """Collect the latest outcomes from all nodes, and roll back any failing versions."""
        splits = list(self._routing.splits.values())
        responses, _ = await self._kernel.broadcaster.call_all(
            TALLIES_ENDPOINT, b"", dict[str, SplitTallies], RESPONSE_TIMEOUT
        )
        verdicts: list[tuple[dict[str, float], Rollback]] = []
        for split in splits:
            callers = [response.get(split.name, {}) for response in responses.values()]
            for analysis in split.analyses:
                analysis.add(callers, self._routing.oldest_version(split.service))
                if analysis.verdict is not None:
                    verdicts.append((split.shares, analysis.verdict))

        await self._save_rollbacks([rollback for _, rollback in verdicts])
        for shares, rollback in verdicts:
            await self._roll_back(shares, rollback)

    async def _save_rollbacks(self, new: list[Rollback]) -> None:
        """Store the evidence for new rollbacks, and drop that of the ones that were undone."""
        rollbacks = [*_rollbacks_in_force(self._config), *new]
        if rollbacks == _saved_rollbacks(self._config):
            return
        document = self._config.value(ROLLBACKS_DOCUMENT, dict[str, Any], namespace=NAMESPACE)
        value = {"rollbacks": msgspec.to_builtins(rollbacks)}
        with suppress(MicroosError):  # The rollback itself matters more, and is logged anyway.
            await update_unchecked(document, lambda _: value, ANALYSIS_INTERVAL)

    async def _roll_back(self, shares: dict[str, float], rollback: Rollback) -> None:
        """Set a version's share to 0, provided that its split still has `shares`."""
        service = rollback.split
        new_shares = {**shares, rollback.rule: 0.0}

        def change(splits: TrafficSplits) -> TrafficSplits:
            if splits.get(service) != shares:
                return splits  # Someone has changed the split since we analyzed it.
            return {**splits, service: new_shares}

        try:
            splits = await update_unchecked(self._value, change, timeout=ANALYSIS_INTERVAL)
        except MicroosError:
            return  # The next analysis will try again.

        is_rolled_back = splits.get(service) == new_shares
        if is_rolled_back:
            log_event(
                self._kernel.runtime.observe,
                "warning",
                "router.version_failed",
                service=service,
                version=rollback.rule,
                error_rate=round(rollback.own.failure_rate, 3),
                others=round(rollback.peers.failure_rate, 3),
            )


def rolled_back(config: Config, discovery: Discovery) -> Iterator[tuple[Rollback, list[Instance]]]:
    """Yield each rollback that is in force, with the instances that still run its version."""
    for rollback in _rollbacks_in_force(config):
        split = TrafficSplit(rollback.split, {rollback.rule: 0.0})
        yield rollback, [each for each in discovery.instances(split.service) if split.rule(each)]


def _rollbacks_in_force(config: Config) -> list[Rollback]:
    splits = _parse_splits(config.get(DOCUMENT, namespace=NAMESPACE))
    saved = _saved_rollbacks(config)
    return [each for each in saved if splits.get(each.split, {}).get(each.rule) == 0.0]


def _saved_rollbacks(config: Config) -> list[Rollback]:
    value = config.get(f"{ROLLBACKS_DOCUMENT}.rollbacks", namespace=NAMESPACE)
    try:
        return msgspec.convert(value or [], list[Rollback])
    except msgspec.ValidationError:
        return []


def _check_conditions(name: str) -> None:
    """Raise `ValueError` unless every condition in a split's name has the form `KEY=VALUE`."""
    if "@" not in name:
        return
    _, _, conditions = name.partition("@")
    if not all("=" in condition for condition in conditions.split(",")):
        raise ValueError(
            f"invalid traffic split {quoted(name)}: every condition requires a value; expected "
            "SERVICE@KEY=VALUE,KEY=VALUE"
        )


def _check_shares(name: str, shares: dict[str, float]) -> None:
    """Raise `ValueError` unless a split's shares are fractions that add up to at most 1."""
    are_fractions = all(0.0 <= share <= 1.0 for share in shares.values())
    if not are_fractions or sum(shares.values()) > 1.000001:  # Allow for rounding errors.
        raise ValueError(
            f"traffic shares for {name!r} must each be between 0 and 1 and sum to at most "
            f"1, got {shares}"
        )


def _parse_splits(value: Any) -> TrafficSplits:
    """Parse the traffic splits from a config value, treating a malformed value as empty."""
    try:
        return msgspec.convert(value or {}, TrafficSplits)
    except msgspec.ValidationError:
        return {}
