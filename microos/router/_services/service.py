"""The routing state for a service that this node calls.

RoutedService         one service: its instances, their load, and the retry budget
 └─ RoutedEndpoint    one endpoint: its policy, circuits, outliers, latency and statistics
     └─ RoutedAttempt one request to one instance

Threads: any. All data paths share this state, so a change that takes several steps is made under
`shared_state.lock`.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from math import inf
from types import MappingProxyType
from typing import NamedTuple, Protocol

from microos._base.telemetry.durations import SpanDurations
from microos._base.types import NodeId, RandomSource
from microos.discovery._instance import Instance
from microos.discovery._record import EndpointOptions
from microos.router._balancing.pick import Candidate, LoadBalancer
from microos.router._health.breaker import EndpointCircuits
from microos.router._health.outliers import Outliers
from microos.router._retries.budget import RetryBudget
from microos.router._services.imports import NOT_IMPORTED
from microos.router._services.places import HOME, place_of
from microos.router._splits.split import TrafficSplit, oldest_version

NO_NODES: Mapping[str, None] = MappingProxyType({})


class LocalityPreference(NamedTuple):
    """The usable instances in this node's zone, for zone-aware routing."""

    zone: Mapping[str, None]
    """The instances in our zone."""
    share: float
    """The fraction of calls that are routed within our zone."""


class EndpointState(Protocol):
    """What an endpoint keeps about its service's instances, and must update when they change."""

    candidates: tuple[Candidate, ...]
    circuits: EndpointCircuits | None
    outliers: Outliers

    def sync(self, removed: Sequence[str]) -> None: ...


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
        self.endpoints: dict[str, EndpointState] = {}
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
        """The instances in each place (`places.py`)."""
        self.has_imports = False
        """Whether some of the instances are in another cluster."""
        self.import_rule = NOT_IMPORTED
        """Which of them get the calls that name no cluster. Call `sync` after changing it."""
        self.failed_over_at: dict[str, float] = {}
        """When a call last failed over from our own cluster, by the cluster that it went to."""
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
        """Return whether an instance's past failures no longer say anything about it.

        That is so once it has recovered from an outage, or another server has taken its ID.
        """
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
            # Fall back on what calls measured, since a client without services probes few members.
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
