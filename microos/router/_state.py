"""The routing state for the services that this node calls.

    RoutedService         one service: its instances, their load, and the retry budget
     └─ RoutedEndpoint    one endpoint: its policy, circuits, outliers, latency and statistics
         └─ RoutedAttempt one request to one instance

An attempt reports its outcome directly to the load balancer and the circuit breaker. If the breaker
were implemented as ordinary middleware, it wouldn't see timeouts imposed by outer middleware
(moleculer#1202).

Whether an instance responds is a matter for the balancer and the circuit breaker. Whether it
works is only known once the result has been decoded. `RoutedAttempt.record_outcome` then gives
that one outcome to the metrics, to outlier detection and to canary analysis.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from math import inf
from types import MappingProxyType
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from microos._base import shared_state
from microos._base.callbacks import do_nothing
from microos._base.exceptions import TIMED_OUT_IN_QUEUE, is_overload, origin_of
from microos._base.fields import closest_name
from microos._base.telemetry.durations import FAILED, SpanDurations, is_mismatch, outcome_of
from microos._base.telemetry.log_record import log_event
from microos._base.telemetry.span_recorder import RecordedSpan
from microos._base.types import NodeId, RandomSource
from microos._kernel.readiness import AWAITING_STATE
from microos.discovery._instance import Instance
from microos.discovery._record import DEFAULT_OPTIONS, EndpointOptions
from microos.errors import (
    CircuitOpenError,
    MicroosError,
    NoMemberError,
    NoQuorumError,
    OverloadedError,
    RejectedError,
    RemoteError,
    UnavailableError,
    UncertainError,
    root_cause,
)
from microos.router._breaker import NO_PENALTIES, CircuitPermit, CircuitState, EndpointCircuits
from microos.router._budget import RetryBudget
from microos.router._outliers import InstanceEjected, Outliers
from microos.router._overload import InstanceQueue
from microos.router._pick import Candidate, EndpointLatency, LoadBalancer
from microos.router._places import HOME, BrokenPlaces, place_of
from microos.router._policy import LeastLoad, Policy, RoundRobin
from microos.router._retry import has_declined, lacks_endpoint, refuses_repeats
from microos.router._selection import ANY, OWN_CLUSTER, InstanceSelector
from microos.router._split import TrafficSplit, oldest_version
from microos.rpc.failure import load_of
from microos.rpc.messages import LoadReport

HEDGE_MIN = 0.1
HEDGE_FACTOR = 4.0
"""The latency multiplier in the hedging delay. A request is hedged after 0.1 s + 4 × the mean
latency or after half its timeout, whichever comes first, but never before twice the mean latency
has elapsed.
"""

FAIR_MARGIN = 0.005
FAIR_FACTOR = 1.5
"""A timeout only counts against an instance that was given 5 ms + 1.5 × the mean latency."""

FAIR_TIMEOUT_COLD = 0.04
FAIR_IMPOSED_TIMEOUT_COLD = 1.0
"""The seconds that `fair_timeout` returns while an endpoint's latency is still unknown."""

SAMPLE_INTERVAL = 0.001
"""Seconds between updates of the load estimates, while responses keep arriving faster than that."""

WARNING_SHARE = 0.5
"""The fraction of calls for which an instance with a health check warning remains eligible."""

NAMES_MAX = 8
"""The maximum number of names listed in an error message."""

SUGGESTION_CANDIDATES_MAX = 256
"""The maximum number of names to search for a spelling suggestion, because `difflib` is slow."""

Pick = Callable[[Sequence[Candidate], float, Mapping[str, float]], Candidate]

Evidence = Literal["works", "fails", "mismatch", "unavailable", "lost", "overloaded"]

UPSTREAM_ERRORS = (NoQuorumError, NoMemberError, CircuitOpenError)
"""Handler errors caused by other nodes, such as a key's replicas or a downstream service."""


class LocalityPreference(NamedTuple):
    """The usable instances in this node's zone, for zone-aware routing."""

    zone: Mapping[str, None]
    """The instances in our zone."""
    share: float
    """The fraction of calls that are routed within our zone."""


class Obstacle:
    """What may keep a call from an instance. If every place has one, the lowest is accepted."""

    NONE = 0
    FULL = 1
    FAILING = 2
    DOWN = 3


NO_NODES: Mapping[str, None] = MappingProxyType({})
NOT_TRIED: Mapping[str, bool] = MappingProxyType({})


class RoutedService:
    """The routing state for one service.

    Args:
        caller: This node's ID.
    """

    def __init__(
        self,
        name: str,
        caller: str,
        random: RandomSource,
        attempt_durations: SpanDurations | None = None,
    ) -> None:
        self.name = name
        self.attempt_durations = attempt_durations
        """Receives the duration of each attempt, by service and instance."""
        self.balancer = LoadBalancer(caller, random)
        self.budget = RetryBudget()

        self.instances: dict[str, Instance] = {}
        """The service's instances, keyed by node ID."""
        self.options: Mapping[str, Mapping[str, EndpointOptions]] = {}
        """The `ServiceRecord.options` of the instances that announce them, keyed by node ID."""
        self.unhealthy: dict[str, str] = {}
        """The health of each instance with a failing or warning check, keyed by node ID."""
        self.endpoints: dict[str, RoutedEndpoint] = {}
        """The endpoints that have been called, keyed by name."""

        # What it takes to explain a call that finds no instance.
        self.was_known = False
        """Whether we have ever seen an instance of the service."""
        self.missed_at = float("-inf")
        """When a call last failed because the service had no instances."""
        self.known_services: Collection[str] = ()
        """The names of all services that this node has seen."""
        self.has_state: Callable[[], bool] = lambda: True
        """Returns False while this node knows no registered instances, and withholds its own."""
        self.not_ready_reason = ""
        """Why this node isn't ready, such as not having found a cluster yet."""

        # What steers calls toward some instances and away from others.
        self.failing: Mapping[str, None] = {}
        """The nodes whose instances several other nodes report as failing."""
        self.zone = ""
        """This node's zone, or an empty string if it has none."""
        self.near: LocalityPreference | None = None
        """The instances in our zone, or None if that doesn't affect routing."""
        self.places: dict[str, list[Candidate]] = {}
        """The instances in each place (`_places.py`)."""
        self.has_imports = False
        """Whether some of the instances are in another cluster."""
        self.round_trip: Callable[[NodeId], float | None] = lambda _: None
        """Returns the round-trip time to a node, if gossip has measured it."""
        self.splits: tuple[TrafficSplit, ...] = ()
        """The service's traffic splits, in order of precedence."""
        self.oldest_version: str | None = None
        """The established version, which isn't a canary even if a split names it."""

    def sync(
        self,
        instances: Sequence[Instance],
        callers: int,
        *,
        options: Mapping[str, Mapping[str, EndpointOptions]] = MappingProxyType({}),
        failing: Mapping[str, None] = NO_NODES,
        zone: str = "",
        callers_in_zone: float = 1.0,
    ) -> None:
        """Replace the instances and the estimated number of callers.

        Args:
            failing: The nodes whose instances several other nodes report as failing.
            zone: This node's zone.
            callers_in_zone: The fraction of the region's callers that are in this zone, in (0, 1].
        """
        self.options = options
        self.failing = failing
        self.zone = zone
        own = [each for each in instances if not each.cluster]
        self.has_imports = len(own) < len(instances)
        if zone:
            self.near = _locality_preference(own, failing, zone, callers_in_zone)
        else:
            self.near = None
        self.balancer.callers = callers

        # This compares with the previous instances, so it must come before they are replaced.
        recovered = [each.node for each in instances if self._starts_afresh(each)]
        self.instances = {each.node: each for each in instances}
        self.unhealthy = {each.node: each.health for each in instances if each.health != "passing"}
        self.oldest_version = oldest_version({each.version for each in own})
        if instances:
            self.was_known = True

        # The balancer picks these last: nodes that gossip doubts, or that others report as failing.
        suspects = {each.node for each in instances if each.state != "alive"} | failing.keys()
        removed = self.balancer.sync([(each.node, each.node in suspects) for each in instances])
        self.places = {}
        for candidate in self.balancer.candidates:
            candidate.place = place_of(self.instances[candidate.node_id], zone)
            self.places.setdefault(candidate.place, []).append(candidate)

        # Failures from before an instance's recovery no longer reflect its health, so
        # the balancer forgets them, and the endpoints discard its circuits as if it had left.
        self.balancer.reset_failures(recovered)
        for endpoint in self.endpoints.values():
            endpoint.sync([*removed, *recovered])

    def _starts_afresh(self, instance: Instance) -> bool:
        """Return whether an instance is reachable again, or another server has taken its ID."""
        before = self.instances.get(instance.node)
        if before is None or before is instance:
            return False
        was_critical = before.health == "critical"
        if instance.is_registered:
            is_back = was_critical and instance.health == "passing"
            return is_back or (before.url, before.version) != (instance.url, instance.version)
        if instance.cluster and was_critical and instance.health != "critical":
            return True  # Its circuits have opened because of the outage, which is over.
        return instance.reachable and not before.reachable

    def distance(self, place: str) -> float:
        """Return the round-trip time to a place. An unknown one is 0, so that calls measure it."""
        if place == HOME:
            return 0.0
        shortest = inf
        for each in self.places.get(place, ()):
            instance = self.instances[each.node_id]
            # A client without services only probes a few members.
            probed = instance.latency if instance.cluster else self.round_trip(each.node_id)
            shortest = min(shortest, probed or each.round_trip)
        return shortest if shortest < inf else 0.0

    def by_cluster(self, candidates: Sequence[Candidate]) -> dict[str, list[Candidate]]:
        """Group instances by cluster, where our own is the empty string."""
        groups: dict[str, list[Candidate]] = {}
        for each in candidates:
            groups.setdefault(self.instances[each.node_id].cluster, []).append(each)
        return groups

    def matching_split(self, metadata: Mapping[str, str]) -> TrafficSplit | None:
        """Return the traffic split that applies to calls with this metadata, if any."""
        return next((split for split in self.splits if split.applies(metadata)), None)

    def check(self) -> None:
        """Assert all invariants."""
        self.balancer.check()
        self.budget.check()
        assert all(candidate.node_id in self.instances for candidate in self.balancer.candidates)
        for endpoint in self.endpoints.values():
            if endpoint.circuits is not None:
                endpoint.circuits.check()
                assert all(node in self.instances for node in endpoint.circuits.states())
            assert all(candidate in self.balancer.candidates for candidate in endpoint.candidates)


def _locality_preference(
    instances: Sequence[Instance], failing: Mapping[str, None], zone: str, callers_in_zone: float
) -> LocalityPreference | None:
    """Determine which instances are local to a zone, and how much traffic should stay there.

    Within the region, all calls stay in the caller's zone as long as that zone's share of the
    instances is at least as large as its share of the callers. Otherwise, the excess traffic spills
    over to other zones.

    Source: Envoy, zone-aware routing.
    """
    healthy = [each for each in instances if each.state == "alive" and each.health != "critical"]
    usable = [each for each in healthy if each.node not in failing]
    in_region = [each for each in usable if place_of(each, zone) == HOME]
    in_zone = {each.node: None for each in usable if each.zone == zone}
    # Preferring the zone makes no difference if it holds all of the instances, or none.
    if len(in_zone) in (0, len(usable)):
        return None
    instances_in_zone = len(in_zone) / len(in_region)
    share = min(1.0, instances_in_zone / callers_in_zone)
    return LocalityPreference(in_zone, share)


def _least_tried(candidates: Sequence[Candidate], tried: Mapping[str, bool]) -> Sequence[Candidate]:
    """Return the untried candidates, or else those that responded, or else all of them."""
    untried = [each for each in candidates if each.node_id not in tried]
    if untried:
        return untried
    responsive = [each for each in candidates if tried[each.node_id]]
    return responsive or candidates


def _affinity(key: str | None, selector: InstanceSelector | None) -> str | None:
    """Return a call's key for outlier detection. A tenant's split ties calls down like a key."""
    if key is None and selector is not None and "@" in selector.split:
        return selector.split
    return key


def _suggestion(name: str, names: Collection[str]) -> str:
    """Return a "did you mean …?" hint for the closest match, or an empty string."""
    if len(names) > SUGGESTION_CANDIDATES_MAX:
        return ""
    close = closest_name(name, names)
    return f"did you mean {close!r}?" if close else ""


class RoutedEndpoint:
    """The routing state for one endpoint.

    Args:
        observe: Receives an event whenever a circuit changes state or an instance is ejected.
        is_always_spread: Whether calls must not prefer this process's own instance.
        report: Tells other callers about an ejected instance, given its node ID.
    """

    def __init__(
        self,
        name: str,
        service: RoutedService,
        policy: Policy,
        random: RandomSource,
        observe: Callable[[object], None],
        *,
        is_always_spread: bool = False,
        report: Callable[[str], None] = do_nothing,
    ) -> None:
        self.name = name
        self.service = service
        self.averages = EndpointLatency()
        """The mean handler time and round-trip time, across all instances."""
        self.outliers = Outliers(random, report)
        self.broken = BrokenPlaces(random)
        self._broken_if_confined = BrokenPlaces(random)
        self.overloaded: dict[str, InstanceQueue] = {}
        """The backlogs that have recently overflowed, keyed by node ID. Usually empty."""

        # Statistics.
        self.calls = 0
        self.successes = 0
        self.errors = 0
        self.retries = 0
        self.in_progress = 0
        """The number of logical calls in flight."""
        self.last_failure = ""
        """The most recent failure message, for use in `CircuitOpenError`."""

        _, _, self.function = name.rpartition(".")
        # The requests of `Router.select` gain nothing from staying local, because they cross a
        # socket anyway. A worker with a single thread could never even serve its own.
        is_for_select = self.function == "*"
        self._may_prefer_local = not (is_always_spread or is_for_select)
        self._unimplemented: dict[str, Instance] = {}
        """Instances that rejected the endpoint as unknown, keyed by node ID. Each entry is dropped
        when the instance's announcement changes.
        """
        self.candidates = self._find_candidates()
        """The instances that may serve the endpoint. Read-only."""
        self._read_options()
        self._has_warned_of_stub = False

        # The policy, and what `set_policy` rebuilds when it changes.
        self._random = random
        self.observe = observe
        self.policy = policy
        self.circuits: EndpointCircuits | None = None
        """The circuit breakers, or None if the policy disables them."""
        self._unhealthy_circuits: Collection[str] = ()
        """The nodes whose circuits are open, half-open or in slow start."""
        self._reset_circuits()  # This sets the two attributes above.
        self._pick = self._new_pick()
        """The balancer's method that implements the policy's strategy."""

    def set_policy(self, policy: Policy) -> None:
        """Switch to `policy`. If its breaker settings differ, all circuits are reset to closed."""
        before = self.policy
        self.policy = policy
        if policy.breaker != before.breaker:
            self._reset_circuits()
        self._pick = self._new_pick()

    def _reset_circuits(self) -> None:
        breaker = self.policy.breaker
        if breaker is None:
            self.circuits = None
            self._unhealthy_circuits = ()
        else:
            self.circuits = EndpointCircuits(self.name, breaker, self._random, self.observe)
            self._unhealthy_circuits = self.circuits.unhealthy

    def _new_pick(self) -> Pick:
        balancer = self.service.balancer
        match self.policy.pick:
            case LeastLoad():
                return balancer.least_load
            case RoundRobin():
                return balancer.round_robin
            case _:
                return balancer.at_random

    def end_call(self, span: RecordedSpan, error: BaseException | None) -> None:
        """Add a call's outcome to the statistics, and end its span, which feeds the metrics."""
        if error is None:
            self.successes += 1
        elif outcome_of(error) == FAILED:  # As opposed to cancelled or deliberately rejected.
            self.errors += 1
        span.end(error)

    # Tracking which instances serve the endpoint.

    def _find_candidates(self) -> tuple[Candidate, ...]:
        """Return the instances that may serve the endpoint.

        Normally these are the instances that announce the endpoint. If no instance announces it,
        the endpoint may be internal, so the candidates are all instances that haven't already
        responded with `unknown_endpoint`.
        """
        all_candidates = self.service.balancer.candidates
        instances = self.service.instances
        possible = [each for each in all_candidates if self._may_serve(instances[each.node_id])]
        eligible = [each for each in possible if each.node_id not in self._unimplemented]
        announcing = [each for each in eligible if self._is_announced_by(instances[each.node_id])]
        if all(instances[each.node_id].cluster for each in announcing):
            # Another cluster mustn't capture an internal endpoint's calls by announcing its name.
            announcing += self.service.by_cluster(eligible).get("", ())
        # If all have rejected the endpoint, they remain candidates, and `is_missing` detects that.
        candidates = announcing or eligible or possible
        if len(candidates) == len(all_candidates):
            return all_candidates  # The balancer's fast path recognizes its own tuple by identity.
        return tuple(candidates)

    def _is_announced_by(self, instance: Instance) -> bool:
        # A peering that is down may not know its endpoints. Its calls must learn that it is down.
        is_unknown = bool(instance.cluster) and not instance.endpoints
        return is_unknown or self.function in instance.endpoints

    def _may_serve(self, instance: Instance) -> bool:
        """Keep registered servers away from RPC, and from everything unless they are passing.

        A critical one is no last resort, because its address may belong to a stranger by now.
        """
        if instance.cluster:
            return self.function != "*"  # Only calls cross between clusters, not HTTP requests.
        return not instance.is_registered or (self.function == "*" and instance.health == "passing")

    def sync(self, removed: Sequence[str]) -> None:
        """Refresh the candidates after the service's instances have changed.

        Args:
            removed: The nodes that were removed or have become reachable again.
        """
        instances = self.service.instances
        self._unimplemented = {
            node: each for node, each in self._unimplemented.items() if instances.get(node) == each
        }
        self.candidates = self._find_candidates()
        self._read_options()
        self.broken.keep_only(self.service.places)
        self._broken_if_confined.keep_only(self.service.places)
        for node in removed:
            self.outliers.forget(node)
            self.overloaded.pop(node, None)
            self.averages.backlogs.pop(node, None)
            if self.circuits is not None:
                self.circuits.forget(node)

    def mark_unimplemented(self, instance: Instance) -> None:
        """Mark an instance as not serving the endpoint until its announcement changes."""
        if self.service.instances.get(instance.node) == instance:
            self._unimplemented[instance.node] = instance
            self.candidates = self._find_candidates()
            self._read_options()

    @property
    def is_missing(self) -> bool:
        """Whether every instance has rejected the endpoint as unknown."""
        return all(candidate.node_id in self._unimplemented for candidate in self.candidates)

    def missing_endpoint_error(self) -> RejectedError:
        """Return the error to raise when no instance serves the endpoint."""
        names = sorted(
            {name for each in self.service.instances.values() for name in each.endpoints}
        )
        listed = ", ".join(map(repr, names[:NAMES_MAX])) or "none advertised"
        advice = _suggestion(self.function, names) or f"available endpoints: {listed}"
        return RejectedError(
            f"service {self.service.name!r} has no endpoint {self.function!r}; {advice}",
            reason="unknown_endpoint",
        )

    # What the instances declare.

    def _read_options(self) -> None:
        announced = self.service.options
        self._options: dict[str, EndpointOptions] = {
            each.node_id: announced[each.node_id].get(self.function, DEFAULT_OPTIONS)
            for each in self.candidates
            if each.node_id in announced
        }
        self.not_idempotent = {
            node: None for node, options in self._options.items() if not options.idempotent
        }
        """The nodes that must not get a call which may have run already."""
        usual = (self._options.get(node) for node in self._usual_nodes(self.candidates))
        self._usual_options = [each for each in usual if each is not None]
        timeouts = tuple(dict.fromkeys(each.timeout for each in self._usual_options))
        self._timeouts = timeouts or (None,)

    def _usual_nodes(self, candidates: Sequence[Candidate]) -> list[NodeId]:
        """Leave out imported instances, whose options mustn't change the calls that stay here."""
        return [each.node_id for each in self.service.by_cluster(candidates).get("", candidates)]

    def default_timeout(self, selector: InstanceSelector | None, fallback: float) -> float:
        """Return the longest timeout among the instances that a call may reach.

        Args:
            fallback: The timeout of an instance that declares none.
        """
        timeouts = self._timeouts
        if len(timeouts) == 1 and (selector is None or not selector.cluster):
            return timeouts[0] or fallback
        if selector is not None:
            with shared_state.lock:
                nodes = self._usual_nodes(self.selected(selector))
            selected = tuple(self._options.get(node, DEFAULT_OPTIONS).timeout for node in nodes)
            timeouts = selected or timeouts
        return max(timeout or fallback for timeout in timeouts)

    def is_idempotent(self, claim: bool | None) -> bool:
        """Return whether a call may be repeated in our cluster, given its stub's `idempotent`."""
        if not all(each.idempotent for each in self._usual_options):
            return False
        return bool(self._usual_options) if claim is None else claim

    def is_idempotent_on(self, instance: Instance, claim: bool | None) -> bool:
        """Like `is_idempotent`, but for one instance. Warn once if it contradicts the stub."""
        options = self._options.get(instance.node)
        if options is None:
            return bool(claim)  # The instance declines the request if this is wrong.
        if claim and not options.idempotent and not self._has_warned_of_stub:
            self._has_warned_of_stub = True
            log_event(
                lambda _, record: self.observe(record),
                "warning",
                "router.stub_overruled",
                endpoint=self.name,
                instance=instance.name,
                version=instance.version,
                advice="the endpoint is not idempotent; remove idempotent=True from the stub",
            )
        return options.idempotent and (claim is None or claim)

    # Choosing an instance.

    def fair_timeout(self, *, is_imposed: bool) -> float:
        """Return the seconds that an instance must be given before a timeout counts against it.

        Args:
            is_imposed: Whether someone further up the chain chose the deadline. That may be an
                outsider, so the request must then be clearly overdue, as for a hedge.
        """
        mean_latency = self.averages.latency
        if not mean_latency:
            return FAIR_IMPOSED_TIMEOUT_COLD if is_imposed else FAIR_TIMEOUT_COLD
        if is_imposed:
            return HEDGE_MIN + HEDGE_FACTOR * mean_latency
        return FAIR_MARGIN + FAIR_FACTOR * mean_latency

    def hedge_delay(self, timeout: float) -> float:
        """Return the number of seconds to wait for a response before hedging the request.

        Args:
            timeout: The seconds that remained until the deadline when the request was sent.
        """
        mean_latency = self.averages.latency
        if not mean_latency:
            return timeout / 2
        return max(2 * mean_latency, min(HEDGE_MIN + HEDGE_FACTOR * mean_latency, timeout / 2))

    def select(
        self, selector: InstanceSelector | None, key: str | None, metadata: Mapping[str, str]
    ) -> InstanceSelector | None:
        """Combine a call's own selector with any traffic split that applies to it."""
        split = self.service.matching_split(metadata)
        if split is None:
            return selector
        last_resort = ANY if selector is None else selector.fallback or selector
        if last_resort not in (ANY, OWN_CLUSTER):
            return selector  # A selector without a fallback overrides the split.
        chosen = split.choose(key, self._random)
        if key is not None and self._is_canary(chosen) and self._all_fail(chosen, key):
            # Only calls that are assigned at random can tell a bad version from bad input.
            chosen = split.choose(None, self._random)
        if last_resort == OWN_CLUSTER:
            # The split's last resort is any instance, which would let the call cross.
            assert chosen.fallback is not None
            with_share = replace(chosen.fallback, fallback=OWN_CLUSTER)
            chosen = replace(chosen, fallback=with_share)
        if selector is None or replace(selector, fallback=None) == OWN_CLUSTER:
            return chosen
        return replace(selector, fallback=chosen)

    def _is_canary(self, selector: InstanceSelector) -> bool:
        is_oldest = selector.version is not None and selector.version == self.service.oldest_version
        return selector.share > 0 and not is_oldest

    def _all_fail(self, selector: InstanceSelector, key: str) -> bool:
        """Return whether calls with this key can be expected to fail on every selected instance."""
        healthy = [each for each in self.selected(selector) if self._is_healthy(each)]
        return bool(healthy) and all(
            self._has_open_circuit(each.node_id)
            or self.outliers.is_known_to_fail(each.node_id)
            or self.outliers.is_key_stuck(each.node_id, key)
            for each in healthy
        )

    def _has_open_circuit(self, node_id: str) -> bool:
        circuit = None if self.circuits is None else self.circuits.circuit_for(node_id)
        return circuit is not None and circuit.state != CircuitState.CLOSED

    def choose(
        self,
        now: float,
        key: str | None = None,
        selector: InstanceSelector | None = None,
        tried: Mapping[str, bool] = NOT_TRIED,
        declined: Mapping[str, None] = NO_NODES,
    ) -> Candidate | None:
        """Return the instance for the next attempt, or None if all have declined the call.

        Args:
            key: An affinity key, which maps to the same instance for as long as that instance is
                usable.
            selector: Restricts which instances may be chosen.
            tried: Maps the nodes already tried to whether they responded. Untried nodes are
                preferred, followed by those that responded.
            declined: Nodes that declined the call and must not be chosen.

        Raises:
            NoMemberError: If no instance is known, or none matches `selector`.
            CircuitOpenError: If every instance's circuit is open.
        """
        service = self.service

        # First, rule out the instances that must not get the call.
        is_restricted = selector is not None or tried or declined
        avoided: Collection[str] = ()
        if (self.outliers.probations or self.outliers.reported) and self.circuits is not None:
            avoided = self.outliers.draw_avoided(_affinity(key, selector), now)
        broken: Collection[str] = ()
        if len(service.places) > 1 and self.circuits is not None:
            broken = self.broken_for(selector).draw_avoided(now)
        is_degraded = service.unhealthy or self._unhealthy_circuits or avoided
        usable: Sequence[Candidate]
        if self.candidates and not (is_restricted or is_degraded):
            # This is the common case, in which there is nothing to rule out or to raise.
            usable = self.candidates
            penalties = NO_PENALTIES
        else:
            if avoided and selector is not None and self._must_fall_back(selector, avoided):
                selector = selector.fallback
            obstacle = partial(self._obstacle, now, key, avoided, broken)
            usable = self._usable(now, selector, tried, declined, obstacle)
            if not usable:
                return None
            penalties = NO_PENALTIES if self.circuits is None else self.circuits.penalties(now)

        # The place comes before the finer preferences, none of which is a reason to leave home.
        if len(service.places) > 1:
            usable = self._in_best_place(usable, now, key, selector, avoided, broken)
        if avoided:
            usable = self._without_outliers(usable, avoided)
        if self.overloaded and len(usable) > 1:
            usable = self._without_overloaded(usable, now, is_keyed=key is not None)

        # Then choose among the rest, by key, by proximity and finally by the policy's strategy.
        if len(usable) == 1:
            return usable[0]
        if key is not None:
            # This precedes the zone and local preferences, which differ from caller to caller.
            return service.balancer.by_key(usable, now, key)
        if service.near is not None:
            usable = self._in_zone(usable, service.near, now)
        # Our own instance is considered after every restriction, so it can't override any of them.
        # Once it has failed the call, it has to compete like the others.
        local = self.preferred_local(usable, now)
        if local is not None and local.node_id not in tried:
            return local
        if service.unhealthy and self._random.random() >= WARNING_SHARE:
            # This halves the traffic to instances with a health warning.
            usable = self._without_warnings(usable)
        return self._pick(usable, now, penalties)

    def _in_best_place(
        self,
        usable: Sequence[Candidate],
        now: float,
        key: str | None,
        selector: InstanceSelector | None,
        avoided: Collection[str],
        broken: Collection[str],
    ) -> Sequence[Candidate]:
        """Narrow the candidates down to the nearest place that can take the call."""
        service = self.service
        for best in usable:  # This is the common case, which needs no distances.
            if best.place == HOME and not self._obstacle(now, key, avoided, broken, best):
                break
        else:
            distances = {place: service.distance(place) for place in service.places}
            obstacle = partial(self._obstacle, now, key, avoided, broken)
            best = min(usable, key=lambda c: (obstacle(c), c.place != HOME, distances[c.place]))

        if key is None or service.instances[best.node_id].cluster:
            chosen = [each for each in usable if each.place == best.place]
        else:  # A key reaches the same instance from every region.
            chosen = service.by_cluster(usable)[""]
        # A call that has no choice isn't a trial, or bad ones could keep all others from returning.
        has_choice = len(chosen) < len(usable) or selector is None or selector.may_go_anywhere
        if has_choice:
            self.broken_for(selector).chosen(best.place, now)
        return chosen

    def broken_for(self, selector: InstanceSelector | None) -> BrokenPlaces:
        """Return the failure streaks that steer a call, and to which its outcome is added."""
        # Another cluster's calls stay in ours. If their failures steered our own calls too, that
        # cluster could attract those, with their arguments, by sending bad input.
        if selector is not None and self.service.has_imports and selector.stays_in_cluster:
            return self._broken_if_confined
        return self.broken

    def _obstacle(
        self,
        now: float,
        key: str | None,
        avoided: Collection[str],
        broken: Collection[str],
        candidate: Candidate,
    ) -> int:
        """Return what would make a call go to another place, rather than to this instance."""
        node_id = candidate.node_id
        if not self._is_healthy(candidate) or self._is_silent(candidate, now):
            return Obstacle.DOWN
        is_ejected = node_id in avoided and self.outliers.is_known_to_fail(node_id)
        if is_ejected or candidate.place in broken:
            return Obstacle.FAILING
        backlog = self.overloaded.get(node_id)
        if backlog is not None and backlog.is_avoided(now, is_keyed=key is not None):
            return Obstacle.FULL
        return Obstacle.NONE

    def _is_silent(self, candidate: Candidate, now: float) -> bool:
        """Return whether an instance is suspect, other than for a slow call among answered ones."""
        if not self.service.balancer.is_suspect(candidate, now):
            return False
        overdue = now - candidate.distance - self.fair_timeout(is_imposed=True)
        sent = [since for since, _ in candidate.calls.values()]
        return not sent or any(candidate.reported_at <= since < overdue for since in sent)

    def choose_with_room(
        self,
        now: float,
        key: str | None,
        selector: InstanceSelector | None,
        tried: Mapping[str, bool],
        declined: Mapping[str, None],
    ) -> Candidate | None:
        """Like `choose`, but for a shed call, which only a healthy instance with room may get."""
        full = {node: True for node in self.full_nodes(now) if node not in declined}
        excluded = {**full, **tried}
        if all(each.node_id in excluded for each in self.candidates):
            return None
        try:
            candidate = self.choose(now, key, selector, excluded, declined)
        except MicroosError:
            return None
        if candidate is None or candidate.node_id in excluded:
            return None
        return candidate if self._may_take_overflow(candidate, now) else None

    def full_nodes(self, now: float) -> Mapping[str, InstanceQueue]:
        """Return the backlogs of the instances that have no room, keyed by node ID."""
        self.overloaded = {
            node: backlog for node, backlog in self.overloaded.items() if backlog.is_full(now)
        }
        return self.overloaded

    def _without_overloaded(
        self, candidates: Sequence[Candidate], now: float, *, is_keyed: bool
    ) -> Sequence[Candidate]:
        """Filter out the instances that have just shed a call, unless no healthy one is left."""
        full = self.full_nodes(now)
        avoided = {node for node in full if full[node].is_avoided(now, is_keyed=is_keyed)}
        others = [each for each in candidates if each.node_id not in avoided]
        return others if any(self._may_take_overflow(each, now) for each in others) else candidates

    def _may_take_overflow(self, candidate: Candidate, now: float) -> bool:
        # A quick rejection is better than a timeout on an instance that only looks idle.
        return (
            self._is_healthy(candidate)
            and not self.service.balancer.is_suspect(candidate, now)
            and not self.outliers.is_known_to_fail(candidate.node_id)
        )

    def _must_fall_back(self, selector: InstanceSelector, avoided: Collection[str]) -> bool:
        """Return whether a call should look beyond its selector, whose instances are failing."""
        selected = [each.node_id for each in self.selected(selector)]
        if selector.fallback is None or not all(node_id in avoided for node_id in selected):
            return False
        if self._is_canary(selector):
            return False  # Its calls are the evidence that gets it rolled back.
        # A few failures are no reason to give a canary more than its share.
        return not selector.split or all(map(self.outliers.is_known_to_fail, selected))

    def _without_outliers(
        self, candidates: Sequence[Candidate], avoided: Collection[str]
    ) -> Sequence[Candidate]:
        """Filter out the avoided instances, or else only the ejected ones, or else none."""
        alive = [each for each in candidates if not each.is_gossip_suspect]
        preferred = [each for each in alive if each.node_id not in avoided]
        if preferred:
            return preferred
        in_service = [each for each in alive if not self.outliers.is_known_to_fail(each.node_id)]
        return in_service or candidates

    def begin(
        self,
        candidate: Candidate,
        now: float,
        key: str | None = None,
        selector: InstanceSelector | None = None,
        *,
        is_retry: bool = False,
    ) -> RoutedAttempt:
        """Record that a request is being sent to the instance that `choose` has returned for it."""
        service = self.service
        node_id = candidate.node_id
        instance = service.instances[node_id]
        permit = None if self.circuits is None else self.circuits.begin(node_id, now)
        if candidate.place:
            candidate.distance = service.distance(candidate.place)
        number = service.balancer.sent(candidate, self.averages, now)
        backlog = self.averages.backlogs[node_id]
        if self.outliers.probations:
            self.outliers.sent(node_id, now)
        return RoutedAttempt(
            node_id,
            instance,
            now,
            backlog,
            self,
            candidate,
            permit,
            number,
            key,
            selector,
            is_retry,
        )

    def preferred_local(self, usable: Sequence[Candidate], now: float) -> Candidate | None:
        """Return this process's own instance if it is healthy and no busier than the others."""
        balancer = self.service.balancer
        local = balancer.local
        if local is None or local not in usable:
            return None
        if not (self._may_prefer_local and isinstance(self.policy.pick, LeastLoad)):
            return None
        if local.node_id in self.service.unhealthy or local.node_id in self._unhealthy_circuits:
            return None
        if local.node_id in self.overloaded and self.overloaded[local.node_id].is_avoided(now):
            return None
        return local if balancer.prefers_local(usable, now) else None

    def _usable(
        self,
        now: float,
        selector: InstanceSelector | None,
        tried: Mapping[str, bool],
        declined: Mapping[str, None],
        obstacle: Callable[[Candidate], int],
    ) -> Sequence[Candidate]:
        """Narrow the candidates down by selector, circuit, health and earlier attempts.

        The result is empty only if all usable instances have declined the call. For the arguments
        and the errors, see `choose`.
        """
        if not self.candidates:
            self.service.missed_at = now  # The monitor reports services that calls fail to find.
            raise self._no_instance_error()

        if selector is None:
            selected = self.candidates
        else:
            selector = self._selector_or_fallback(selector, now, tried, declined)
            selected = self.selected(selector)
            if (selector.split or selector.is_binding) and len(self.service.places) > 1:
                selected += self._imported_beyond_split(selector, now, tried, obstacle)
            if not selected:
                raise self._no_match_error(selector)

        # Circuits come before the remaining filters, because panic mode depends on what fraction
        # of a cluster's selected instances have an open one.
        usable: Sequence[Candidate] = selected
        if self.circuits is not None and self.circuits.unhealthy:
            clusters = self.service.by_cluster(selected).values()
            usable = [each for group in clusters for each in self.circuits.usable(group, now)]
            if not usable:
                wait = self.circuits.retry_after(selected, now)
                raise self._circuit_open_error(len(selected), wait)

        # An instance that has declined is always ruled out. Critical and tried instances are only
        # ruled out as long as that leaves another to choose.
        if declined:
            usable = [each for each in usable if each.node_id not in declined]
        if self.service.unhealthy:
            usable = self._without_critical(usable, tried)
        if tried:
            usable = _least_tried(usable, tried)
        return usable

    def _imported_beyond_split(
        self,
        selector: InstanceSelector,
        now: float,
        tried: Mapping[str, bool],
        obstacle: Callable[[Candidate], int],
    ) -> tuple[Candidate, ...]:
        """Return the imported instances, unless one with a share of the split can take the call."""
        if not selector.may_go_anywhere:
            return ()
        own = self.selected(selector if selector.is_binding else selector.fallback)
        usable = own if self.circuits is None else self.circuits.usable(own, now)
        if any(each.node_id not in tried and not obstacle(each) for each in usable):
            return ()
        instances = self.service.instances
        return tuple([each for each in self.candidates if instances[each.node_id].cluster])

    def _selector_or_fallback(
        self,
        selector: InstanceSelector,
        now: float,
        tried: Mapping[str, bool],
        declined: Mapping[str, None],
    ) -> InstanceSelector:
        """Return a selector, or its fallback if none of its instances can take the call."""
        while selector.fallback is not None:
            if selector.is_binding:
                can_stay = self._has_live_instance(selector, tried, declined)
            else:
                can_stay = self._has_untried_instance(selector, now, tried)
            if can_stay:
                break
            selector = selector.fallback
        return selector

    def _has_untried_instance(
        self, selector: InstanceSelector, now: float, tried: Mapping[str, bool]
    ) -> bool:
        selected = self.selected(selector)
        usable = selected if self.circuits is None else self.circuits.usable(selected, now)
        return any(self._is_healthy(each) and each.node_id not in tried for each in usable)

    def _has_live_instance(
        self, selector: InstanceSelector, tried: Mapping[str, bool], declined: Mapping[str, None]
    ) -> bool:
        """Return whether a matching instance is running, and neither critical nor draining.

        Circuits, ejections and suspicions don't matter, because hostile input can cause them all.
        Nor does it matter whether the instance has the endpoint, since removing it may be a fix.
        """
        # An instance that was asked and has declined is shutting down, or lacks the endpoint.
        draining = (declined.keys() & tried.keys()) - self._unimplemented.keys()
        return any(
            each.health != "critical" and each.node not in draining
            for each in self.service.instances.values()
            if selector.includes(each) and self._may_serve(each)
        )

    def _is_healthy(self, candidate: Candidate) -> bool:
        """Return whether an instance passes its health checks and isn't suspected by gossip."""
        is_critical = self.service.unhealthy.get(candidate.node_id) == "critical"
        return not (is_critical or candidate.is_gossip_suspect)

    def _in_zone(
        self, candidates: Sequence[Candidate], near: LocalityPreference, now: float
    ) -> Sequence[Candidate]:
        """Narrow the candidates down to this node's zone.

        For calls that spill over, return the candidates in the region's other zones instead. If
        every instance is suspect, return all candidates.
        """
        stays_in_zone = self._random.random() < near.share
        is_suspect = self.service.balancer.is_suspect
        healthy = [
            each for each in candidates if not (each.is_gossip_suspect or is_suspect(each, now))
        ]
        if stays_in_zone:
            preferred = [each for each in healthy if each.node_id in near.zone]
        else:
            preferred = [each for each in healthy if each.node_id not in near.zone]
        return preferred or healthy or candidates

    def may_call(self, candidate: Candidate, now: float) -> bool:
        """Return whether an instance is still a candidate and its circuit breaker allows a call."""
        if candidate not in self.candidates:
            return False
        return self.circuits is None or candidate in self.circuits.usable(self.candidates, now)

    def _without_critical(
        self, candidates: Sequence[Candidate], tried: Mapping[str, bool]
    ) -> Sequence[Candidate]:
        """Filter out instances in critical health, unless all the others failed to respond."""
        healthy = [each for each in candidates if self._is_healthy(each)]
        # An untried instance has no entry, so it doesn't count as silent.
        are_all_silent = all(tried.get(each.node_id) is False for each in healthy)
        return candidates if are_all_silent else healthy

    def _without_warnings(self, candidates: Sequence[Candidate]) -> Sequence[Candidate]:
        """Filter out instances with a health warning, unless all of them have one."""
        unhealthy = self.service.unhealthy
        others = [each for each in candidates if unhealthy.get(each.node_id) != "warning"]
        return others or candidates

    def _no_instance_error(self) -> NoMemberError:
        if self.service.instances:  # `_may_serve` has ruled them all out.
            name = self.service.name
            problem = "are all critical" if self.function == "*" else "serve no RPC endpoints"
            return NoMemberError(
                f"service {name!r} has only registered HTTP instances, which {problem}; "
                f"run `microos health {name}`",
                reason="none_usable",
            )
        if not self.service.has_state():
            advice = self.service.not_ready_reason or "its log says why"
            return NoMemberError(
                f"no instance of service {self.service.name!r} is known yet, because this node is "
                f"{AWAITING_STATE}; {advice}",
                reason="none_usable" if self.service.was_known else "unknown_service",
            )
        if self.service.was_known:
            return NoMemberError(
                f"service {self.service.name!r} has no live instances: all nodes that hosted it "
                "have stopped or failed; start an instance and retry",
                reason="none_usable",
            )
        service = self.service
        advice = service.not_ready_reason or _suggestion(service.name, service.known_services)
        if not advice:
            advice = (
                "check the service name, and verify that the node hosting the service has joined "
                "this cluster"
            )
        return NoMemberError(
            f"no node in the cluster advertises service {self.service.name!r}; {advice}",
            reason="unknown_service",
        )

    def selected(self, selector: InstanceSelector | None) -> tuple[Candidate, ...]:
        """Return the candidates that match a selector."""
        if selector is None:
            return self.candidates
        instances = self.service.instances
        return tuple(each for each in self.candidates if selector.includes(instances[each.node_id]))

    def _no_match_error(self, selector: InstanceSelector) -> NoMemberError:
        if selector.is_binding:
            return NoMemberError(
                f"{self.name!r} is only served by instances that have no share of the traffic; "
                f"select a version, or change the split with `microos route {self.service.name}`",
                reason="none_usable",
            )
        instances = (self.service.instances[candidate.node_id] for candidate in self.candidates)
        by_name = sorted(instances, key=lambda instance: instance.name)
        listed = []
        for instance in by_name[:NAMES_MAX]:
            labels = "".join(f", {name}={text}" for name, text in instance.labels.items())
            details = f"version {instance.version!r}{labels}"
            if instance.cluster:
                details = f"cluster {instance.cluster!r}"
            listed.append(f"{instance.name!r} ({details})")
        more = f" and {len(by_name) - NAMES_MAX} more" if len(by_name) > NAMES_MAX else ""
        return NoMemberError(
            f"{self.name!r} has no instance {selector}; available instances: "
            f"{', '.join(listed)}{more}",
            reason="none_usable",
        )

    def _circuit_open_error(self, count: int, wait: float) -> CircuitOpenError:
        return CircuitOpenError(
            f"circuit breakers are open for all {count} instances of {self.service.name!r} after "
            f"repeated failed calls to {self.name!r}; retry in {wait:.3f} s; last error: "
            f"{self.last_failure}",
            reason="open",
            retry_after=wait,
        )


class RoutedAttempt(msgspec.Struct, eq=False):
    """A single request to one instance, as returned by `RoutedEndpoint.begin`.

    Only the first outcome is recorded; later ones are ignored.
    """

    node_id: NodeId
    instance: Instance
    since: float
    """The time at which the request was sent."""
    _backlog: InstanceQueue
    _endpoint: RoutedEndpoint
    _candidate: Candidate
    _permit: CircuitPermit | None
    _number: int
    """The balancer's number for the request."""
    _key: str | None
    _selector: InstanceSelector | None
    _is_retry: bool
    """Whether the call has had an earlier attempt, as a hedge has too."""
    _is_settled: bool = False
    """Whether an outcome has been recorded."""
    _is_closed: bool = False
    """Whether the request has stopped counting as in flight."""

    @property
    def _balancer(self) -> LoadBalancer:
        return self._endpoint.service.balancer

    @property
    def is_orphaned(self) -> bool:
        """Whether the instance has left the service catalog since the request was sent."""
        return self.node_id not in self._endpoint.service.instances

    @property
    def distance(self) -> float:
        """The round-trip time to the instance's place."""
        return self._candidate.distance

    def is_queued(self, now: float) -> bool:
        """Return whether the instance's overload explains why there has been no response."""
        return self._backlog.explains_wait(self.since, now)

    def record_response(self, load: LoadReport | None, now: float) -> None:
        """Record a response and close the attempt. Once it is decoded, call `record_outcome`."""
        if self._is_settled:
            # The attempt already has an outcome, for example because a hedge has overtaken it.
            self.close()
            return
        self._is_settled = True
        service = self._endpoint.service
        averages = self._endpoint.averages
        candidate = self._candidate

        # Responses that arrive together say much the same about the instance's load, so we only
        # update estimates that are older than `SAMPLE_INTERVAL`. The last call in flight always
        # counts, because no other would correct them.
        is_load_stale = now - candidate.reported_at >= SAMPLE_INTERVAL
        is_latency_stale = now - averages.sampled_at >= SAMPLE_INTERVAL
        if is_load_stale or is_latency_stale or len(candidate.calls) <= 1:
            averages.add_latency(now - self.since, now)
            service.balancer.record_response(candidate, averages, load, now)
            self._record_completion(load, now)
            if candidate.place and load is not None:
                # The "service time" of an HTTP request already includes the network.
                handler_time = 0.0 if self._endpoint.function == "*" else load.service_us * 1e-6
                round_trip = max(0.0, now - self.since - handler_time)
                candidate.round_trip = min(candidate.round_trip, round_trip)

        if self._permit is not None:
            self._permit.succeeded(now)
        # This is `close`, except that the caller already holds the lock and the permit is spent.
        service.balancer.ended(candidate, self._number)
        self._is_closed = True

    def _record_completion(self, load: LoadReport | None, now: float) -> None:
        reported = 0 if load is None else load.in_flight
        self._backlog.completed(self.since, now, max(reported, len(self._candidate.calls) - 1))

    def record_overload(self, error: BaseException, now: float, *, was_shed: bool) -> None:
        """Record a call that was shed or timed out in a queue, which isn't the instance's fault."""
        self._is_settled = True
        self._backlog.overflowed(now, was_shed=was_shed)
        self._endpoint.overloaded[self.node_id] = self._backlog
        if self.instance.cluster:
            # The other forwarders lead to the same queue, and would waste the call's only retry.
            for each in self._endpoint.service.places.get(self._candidate.place, ()):
                self._endpoint.overloaded[each.node_id] = self._backlog
        self.record_duration(error, now)
        for split in self._endpoint.service.splits:
            self._count_for_version(split, "overloaded")

    def excuse(self, now: float) -> None:
        """Record that the caller is at fault, so that no later outcome counts for anything."""
        if not self._is_settled:
            self._is_settled = True
            self.record_duration(BaseException(), now)  # The metrics show it as cancelled.

    def missed_short_deadline(self, now: float) -> None:
        """Record a timeout that was too short to count against the circuit."""
        endpoint = self._endpoint
        is_usually_enough = now - self.since >= endpoint.fair_timeout(is_imposed=False)
        if not (endpoint.averages.latency and is_usually_enough) or self.is_queued(now):
            self.excuse(now)
        elif not self._is_settled:
            # Compare the instance with its peers, as if its handler had raised. If all deadlines
            # are this short, an instance that hangs would otherwise keep its calls forever.
            self._is_settled = True
            self.record_outcome(RemoteError("it did not respond in time"), now)

    def record_untimed_response(self, error: MicroosError | None, now: float) -> None:
        """Record a response whose latency was up to the caller."""
        self._record_circuit_success(now)
        self.record_evidence(error, now)

    def failed(self, error: MicroosError, now: float) -> None:
        """Record a failed attempt. Only errors returned by the callee include a load report."""
        if self._is_settled:
            return
        self._is_settled = True
        load = load_of(error)
        if load is not None:
            self._balancer.record_load(self._candidate, load, now)
        if is_overload(error):
            self.record_overload(error, now, was_shed=True)
            return
        # A handler that starts late fails as soon as one of its own operations runs out of time.
        if _is_timeout(error) and self.is_queued(now):
            error.facts[TIMED_OUT_IN_QUEUE] = True
            self.record_overload(error, now, was_shed=False)
            return
        # Only the instance itself can have attached a load report.
        self._judge_instance(error, now, has_responded=load is not None)
        if not has_declined(error):  # Instances decline calls during every rolling deployment.
            self.record_outcome(error, now)

    def _judge_instance(self, error: MicroosError, now: float, *, has_responded: bool) -> None:
        """Tell the balancer and the circuit breaker what an error says about the instance.

        The order of the cases matters, because most are special cases of `UnavailableError`.

        Args:
            has_responded: Whether the error came from the instance itself.
        """
        if lacks_endpoint(error):
            self._endpoint.mark_unimplemented(self.instance)
        elif refuses_repeats(error):
            self._record_circuit_success(now)  # Only our catalog is out of date.
        elif isinstance(error, UnavailableError) and error.reason == "draining":
            self._balancer.mark_draining(self._candidate, now)
        elif isinstance(error, OverloadedError):
            pass  # A rate limit or a quota applies whether or not the handlers work.
        elif _is_unavailable(error):
            self._record_failure(now, str(error))
        elif has_responded:
            # The request, the handler or one of its dependencies is at fault. Only a comparison
            # with the other instances can tell which, so the circuit stays closed.
            self._record_circuit_success(now)
            if outcome_of(error) != FAILED:
                self._record_completion(load_of(error), now)
        else:
            pass  # The error has no load report, and says nothing about the instance's health.

    def _record_circuit_success(self, now: float) -> None:
        if self._permit is not None:
            self._permit.succeeded(now)

    def record_outcome(self, error: MicroosError | None, now: float) -> None:
        """Record the attempt's outcome, where `error` is None for a result that was decoded."""
        self.record_duration(error, now)
        self.record_evidence(error, now)

    def record_evidence(self, error: MicroosError | None, now: float) -> None:
        """Count an outcome for or against the instance and its version."""
        endpoint = self._endpoint
        place = self._candidate.place
        is_compared = endpoint.outliers.probations or endpoint.service.splits
        broken = endpoint.broken if self._selector is None else endpoint.broken_for(self._selector)
        if error is None and not is_compared and place not in broken.streaks:
            return  # The common case, in which nothing is being compared.
        evidence = _evidence_of(error, endpoint.name)
        if evidence is None:
            return
        with shared_state.lock:
            for split in endpoint.service.splits:
                self._count_for_version(split, evidence)
            if self._has_peers():
                self._count_for_instance(evidence, error, now)
            if evidence == "works":
                broken.succeeded(place)
            elif evidence in ("fails", "mismatch") and len(endpoint.service.places) > 1:
                broken.failed(place, now)

    def _count_for_instance(
        self, evidence: Evidence, error: MicroosError | None, now: float
    ) -> None:
        endpoint = self._endpoint
        outliers = endpoint.outliers
        node_id = self.node_id
        affinity = _affinity(self._key, self._selector)
        if evidence == "works":
            is_placed_by_key = self._key is not None and not self.instance.cluster
            is_diverted = self._candidate.place != HOME and not is_placed_by_key
            outliers.succeeded(node_id, affinity, self.since, now, is_diverted=is_diverted)
        elif evidence in ("unavailable", "lost"):
            outliers.unavailable(node_id)
        else:
            was_ejected = outliers.is_ejected(node_id)
            outliers.failed(node_id, affinity, self.since, now, is_mismatch=evidence == "mismatch")
            if outliers.is_ejected(node_id) and not was_ejected:
                instance = self.instance
                event = InstanceEjected(endpoint.name, instance.name, instance.version, str(error))
                endpoint.observe(event)

    def _has_peers(self) -> bool:
        """Return whether outlier detection applies, because the call could have gone elsewhere."""
        endpoint = self._endpoint
        if endpoint.circuits is None or self.is_orphaned:
            return False
        selector = self._selector
        if selector is not None and selector.cluster:
            return False  # Such calls may have better input, which would make home look worse.
        is_pinned = selector is not None and selector.fallback is None
        return not is_pinned or len(endpoint.selected(selector)) > 1

    def _count_for_version(self, split: TrafficSplit, evidence: Evidence) -> None:
        endpoint = self._endpoint
        selector = self._selector
        if selector is None or selector.split != split.name:
            return  # Calls that chose a version, or that belong to a tenant, may simply be worse.
        if selector.is_by_key or self._is_retry or not selector.includes(self.instance):
            # Chance didn't send this attempt here. If it counted, input that fails everywhere could
            # be aimed at the canary, by choosing its key or by failing on the other version first.
            return
        rule = split.rule(self.instance)
        instances = endpoint.service.instances
        own = endpoint.service.by_cluster(endpoint.candidates).get("", ())
        if all(split.rule(instances[each.node_id]) == rule for each in own):
            return  # No other version serves this endpoint, so there is nothing to compare.

        tally = split.tally(endpoint.function, rule)
        if evidence == "lost":
            tally.has_lost_calls = True
        elif evidence == "overloaded":
            tally.shed += 1
        elif evidence != "works":
            tally.add_failure(None, is_mismatch=evidence == "mismatch")
        else:
            tally.successes += 1

    def record_duration(self, error: BaseException | None, now: float) -> None:
        """Add the attempt to the instance's metrics, without affecting routing."""
        service = self._endpoint.service
        if service.attempt_durations is not None:
            service.attempt_durations.add(
                (service.name, self.instance.name), error, now - self.since
            )

    def timed_out(self, now: float, *, is_overtaken: bool = False) -> None:
        """Record that no response arrived in time.

        Args:
            is_overtaken: Whether a hedge has responded instead. The metrics then show the attempt
                as cancelled rather than failed.
        """
        if not self._is_settled:
            self._is_settled = True
            # The metrics count anything that isn't an `Exception` as a cancellation.
            outcome = BaseException() if is_overtaken else UncertainError()
            if self.is_queued(now):
                self.record_overload(outcome, now, was_shed=False)
                return
            self.record_duration(outcome, now)
            self.record_evidence(UncertainError(), now)
            self._record_failure(now, f"node {self.instance.name!r} did not respond in time")

    def close(self) -> None:
        """Release the attempt's in-flight count and circuit permit. This method is idempotent."""
        if self._is_closed:
            return
        with shared_state.lock:
            self._balancer.ended(self._candidate, self._number)
            self._is_closed = True
            if self._permit is not None:
                self._permit.dropped()

    def _record_failure(self, now: float, failure: str) -> None:
        self._endpoint.last_failure = failure
        self._balancer.failed(self._candidate, now)
        if self._permit is not None:
            self._permit.failed(now)


def _evidence_of(error: MicroosError | None, endpoint: str) -> Evidence | None:
    """Return what an attempt's outcome shows about its instance, if anything."""
    if error is None:
        return "works"
    if isinstance(error, OverloadedError):
        return None  # No handler ran.
    if is_mismatch(error, endpoint):
        return "mismatch"
    if outcome_of(error) != FAILED:
        return "works"
    if not _is_unavailable(error):
        return "fails"
    return "lost" if error.reason == "connection_lost" else "unavailable"


def _is_timeout(error: MicroosError) -> bool:
    cause = root_cause(error)
    # `deadline` is also the default reason of the errors that an application raises.
    return cause.reason == "deadline" and origin_of(cause) == "microos"


def _is_unavailable(error: MicroosError) -> bool:
    """Return whether an error shows that the instance didn't take the call or didn't respond."""
    # A built-in service passes on the errors of its dependencies, along with its load.
    if isinstance(error, UPSTREAM_ERRORS) and load_of(error) is not None:
        return False
    return isinstance(error, UnavailableError | UncertainError)
