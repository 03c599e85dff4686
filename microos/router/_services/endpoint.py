"""Chooses the instance for each attempt to call an endpoint, or explains why there is none.

Threads: any. All data paths share this state, so a change that takes several steps is made under
`shared_state.lock`.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from types import MappingProxyType

from msgspec.structs import replace

from microos._base.concurrency import shared_state
from microos._base.concurrency.callbacks import do_nothing
from microos._base.python.fields import closest_name
from microos._base.telemetry.durations import FAILED, outcome_of
from microos._base.telemetry.log_record import log_event
from microos._base.telemetry.recorded_span import RecordedSpan
from microos._base.types import NodeId, RandomSource
from microos._kernel.formation.readiness import AWAITING_STATE
from microos.discovery._instance import Instance
from microos.discovery._record import DEFAULT_OPTIONS, EndpointOptions
from microos.errors import CircuitOpenError, MicroosError, NoMemberError, RejectedError
from microos.router._balancing.overload import InstanceQueue
from microos.router._balancing.pick import Candidate, EndpointLatency
from microos.router._health.breaker import NO_PENALTIES, CircuitState, EndpointCircuits
from microos.router._health.outliers import Outliers
from microos.router._policy import LeastLoad, Policy, RoundRobin
from microos.router._selection import ANY, OWN_CLUSTER, InstanceSelector
from microos.router._services.places import HOME, BrokenPlaces
from microos.router._services.service import NO_NODES, LocalityPreference, RoutedService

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

WARNING_SHARE = 0.5
"""The fraction of calls for which an instance with a health check warning remains eligible."""

NAMES_MAX = 8
"""The maximum number of names listed in an error message."""

SUGGESTION_CANDIDATES_MAX = 256
"""The maximum number of names to search for a spelling suggestion, because `difflib` is slow."""

Pick = Callable[[Sequence[Candidate], float, Mapping[str, float]], Candidate]

NOT_TRIED: Mapping[str, bool] = MappingProxyType({})


class Obstacle:
    """What may keep a call from an instance. If every place has one, the lowest is accepted."""

    NONE = 0
    FULL = 1
    FAILING = 2
    DOWN = 3


def _least_tried(candidates: Sequence[Candidate], tried: Mapping[str, bool]) -> Sequence[Candidate]:
    """Return the untried candidates, or else those that responded, or else all of them."""
    untried = [each for each in candidates if each.node_id not in tried]
    if untried:
        return untried
    responsive = [each for each in candidates if tried[each.node_id]]
    return responsive or candidates


def affinity_of(key: str | None, selector: InstanceSelector | None) -> str | None:
    """Return what ties a call to certain instances: its key, or else its tenant's split.

    Outlier detection needs this, because an instance that keeps getting one key's bad input would
    otherwise look broken.
    """
    if key is None and selector is not None and "@" in selector.split:  # `orders@tenant=acme`
        return selector.split
    return key


def not_offered(endpoint: str, cluster: str) -> str:
    """Return why another cluster takes no calls to an endpoint of an exported service."""
    service, _, function = endpoint.rpartition(".")
    return (
        f"service {service!r} offers no endpoint {function!r} in {cluster}; check the name, and "
        "note that an endpoint isn't offered if it requires a scope, has a stream or is internal"
    )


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
        self._find_candidates()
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

    def _find_candidates(self) -> None:
        """Decide which instances may get which calls, and read what they declare."""
        service = self.service
        everywhere = service.balancer.candidates
        allowed = everywhere
        only_by_name: list[Candidate] = []
        if service.has_imports:
            allows = service.import_rule.allows
            allowed = tuple([c for c in everywhere if allows(service.instances[c.node_id].cluster)])
            for cluster, group in service.by_cluster(everywhere).items():
                if not allows(cluster):
                    only_by_name += self._serving(tuple(group))

        self.default_candidates = self._serving(allowed)
        """The instances for a call that doesn't name another cluster. Read-only."""
        self.candidates = self.default_candidates + tuple(only_by_name)
        """All instances that may serve the endpoint. Read-only."""
        self._read_options()

    def _serving(self, all_candidates: tuple[Candidate, ...]) -> tuple[Candidate, ...]:
        """Return those of some instances that may serve the endpoint.

        Normally these are the instances that announce the endpoint. If no instance announces it,
        the endpoint may be internal, so the candidates are all instances that haven't already
        responded with `unknown_endpoint`.
        """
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
        is_unknown = is_unknown and instance.health == "critical"
        return is_unknown or self.function in instance.endpoints

    def _may_serve(self, instance: Instance) -> bool:
        """Return whether an instance can take this endpoint's calls. The function `*` means HTTP.

        A registered server only gets HTTP requests, and only while it is passing. A critical one is
        no last resort, because its address may belong to a stranger by now.
        """
        if instance.cluster:
            # Only calls cross between clusters, not HTTP requests, and only to what is offered.
            return self.function != "*" and self._is_announced_by(instance)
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
        self._find_candidates()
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
            self._find_candidates()

    @property
    def is_missing(self) -> bool:
        """Whether every instance has rejected the endpoint as unknown."""
        return all(each.node_id in self._unimplemented for each in self.default_candidates)

    def missing_endpoint_error(self) -> RejectedError:
        """Return the error to raise when no instance serves the endpoint."""
        instances = self.service.instances
        asked = [instances[each.node_id] for each in self.default_candidates] or instances.values()
        names = sorted({name for each in asked for name in each.endpoints})
        listed = ", ".join(map(repr, names[:NAMES_MAX])) or "none advertised"
        advice = _suggestion(self.function, names) or f"available endpoints: {listed}"
        return RejectedError(
            f"service {self.service.name!r} has no endpoint {self.function!r}; {advice}",
            reason="unknown_endpoint",
        )

    # What the instances declare.

    def _read_options(self) -> None:
        """Cache the timeouts and the idempotence that the instances announce for this endpoint."""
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
        # Only our own cluster's instances set a call's defaults, unless it has none.
        usual = (self._options.get(node) for node in self._usual_nodes(self.default_candidates))
        self._usual_options = [each for each in usual if each is not None]
        timeouts = tuple(dict.fromkeys(each.timeout for each in self._usual_options))
        self._timeouts = timeouts or (None,)  # None stands for the caller's own default.

    def _usual_nodes(self, candidates: Sequence[Candidate]) -> list[NodeId]:
        """Leave out imported instances, whose options mustn't change the calls that stay here."""
        return [each.node_id for each in self.service.by_cluster(candidates).get("", candidates)]

    def default_timeout(self, selector: InstanceSelector | None, fallback: float) -> float:
        """Return the longest timeout among the instances that a call may reach.

        Args:
            fallback: The timeout of an instance that declares none.
        """
        timeouts = self._timeouts
        # If the cached timeouts agree, only a selector that names a cluster can find another.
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
        """Return whether a call may be repeated on an instance. Warn once if it overrules the stub.

        `claim` is the stub's `idempotent` option, where None leaves the decision to the instance.
        """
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
        if selector is OWN_CLUSTER and not service.has_imports:
            selector = None  # This only spares the calls of other clusters the filtering below.
        is_restricted = selector is not None or tried or declined
        avoided: Collection[str] = ()
        if (self.outliers.probations or self.outliers.reported) and self.circuits is not None:
            avoided = self.outliers.draw_avoided(affinity_of(key, selector), now)
        broken: Collection[str] = ()
        if len(service.places) > 1 and self.circuits is not None:
            broken = self.broken_for(selector).draw_avoided(now)
        is_degraded = service.unhealthy or self._unhealthy_circuits or avoided
        usable: Sequence[Candidate]
        if self.default_candidates and not (is_restricted or is_degraded):
            # This is the common case, in which there is nothing to rule out or to raise.
            usable = self.default_candidates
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
        """Narrow the candidates down to the nearest region or cluster that can take the call.

        That is the place of the best instance, judged first by its `_obstacle`, given the `avoided`
        nodes and `broken` places, then by whether it is in our own region, and then by distance.
        """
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
        else:  # A key reaches the same instance from every region of our own cluster ("").
            chosen = service.by_cluster(usable)[""]
        # A call to a broken place uses up its next trial, but only if it could have gone elsewhere.
        # Otherwise, bad calls that are tied to the place could keep all others from returning.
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
        """Return whether an instance is suspect because it has stopped responding.

        One slow call can make it suspect too. That doesn't count if the instance has responded to
        another call since the slow one was sent.
        """
        if not self.service.balancer.is_suspect(candidate, now):
            return False
        overdue_before = now - candidate.distance - self.fair_timeout(is_imposed=True)
        sent = [since for since, _ in candidate.calls.values()]
        # Every response updates `reported_at`. With no call in flight, the suspicion stands.
        return not sent or any(candidate.reported_at <= since < overdue_before for since in sent)

    def choose_with_room(
        self,
        now: float,
        key: str | None,
        selector: InstanceSelector | None,
        tried: Mapping[str, bool],
        declined: Mapping[str, None],
    ) -> Candidate | None:
        """Like `choose`, but for a shed call, which only a healthy instance with room may get."""
        # Pass the full nodes off as tried, so that `choose` picks one only as a last resort.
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
        # A call with an affinity key stays with its instance for longer (`KEY_PATIENCE`).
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
        """Return whether to use `selector.fallback`, because all selected instances are failing."""
        selected = [each.node_id for each in self.selected(selector)]
        if selector.fallback is None or not all(node_id in avoided for node_id in selected):
            return False
        if self._is_canary(selector):
            return False  # A bad canary is only rolled back if calls keep failing on it.
        # In a split, falling back sends the stable version's calls to the canary, beyond its share.
        # So wait until the selected instances are all ejected, and not just on probation.
        return not selector.split or all(map(self.outliers.is_known_to_fail, selected))

    def _without_outliers(
        self, candidates: Sequence[Candidate], avoided: Collection[str]
    ) -> Sequence[Candidate]:
        """Drop the instances that this call avoids or that gossip suspects.

        If none is left, take back the avoided ones that aren't known to fail, and finally all.
        """
        alive = [each for each in candidates if not each.is_gossip_suspect]
        preferred = [each for each in alive if each.node_id not in avoided]
        if preferred:
            return preferred
        in_service = [each for each in alive if not self.outliers.is_known_to_fail(each.node_id)]
        return in_service or candidates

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
        if selector is None:
            selected = self.default_candidates
        else:
            selector = self._selector_or_fallback(selector, now, tried, declined)
            selected = self.selected(selector)
            if (selector.split or selector.is_binding) and len(self.service.places) > 1:
                selected += self._imported_beyond_split(selector, now, tried, obstacle)
        if not selected:
            if selector is not None and self._has_instances_for(selector):
                raise self._no_match_error(selector)
            if selector is not None and self._is_kept_from_providers(selector):
                raise self.service.import_rule.not_here_error(self.service.name)
            self.service.missed_at = now  # The monitor reports services that calls fail to find.
            raise self._no_instance_error()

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
        """Return other clusters' instances, if the split leaves none of ours to take the call."""
        if not selector.may_go_anywhere:
            return ()
        # A split's binding selector matches all of our instances that have a share of the traffic.
        own = self.selected(selector if selector.is_binding else selector.fallback)
        usable = own if self.circuits is None else self.circuits.usable(own, now)
        if any(each.node_id not in tried and not obstacle(each) for each in usable):
            return ()
        instances = self.service.instances
        return tuple([each for each in self.default_candidates if instances[each.node_id].cluster])

    def _has_instances_for(self, selector: InstanceSelector) -> bool:
        """Return whether it is the selector's fault if a call has no instance."""
        if selector.cluster == "":
            return "" in self.service.by_cluster(self.candidates)
        return bool(self.service.instances if selector.cluster else self.default_candidates)

    def _is_kept_from_providers(self, selector: InstanceSelector) -> bool:
        """Return whether the caller has named our own cluster, which only imports the service."""
        rule = self.service.import_rule
        # We also confine calls ourselves: those that mustn't fail over, and HTTP requests.
        is_named = selector.cluster == "" and not rule.failover and self.function != "*"
        return is_named and rule.is_only_imported

    def _selector_or_fallback(
        self,
        selector: InstanceSelector,
        now: float,
        tried: Mapping[str, bool],
        declined: Mapping[str, None],
    ) -> InstanceSelector:
        """Return a selector, or its fallback if none of its instances can take the call.

        A binding selector keeps calls from the instances that a split gives no share, so it holds
        even while its own instances fail. Any other gives way once the healthy ones were tried.
        """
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

    def _no_instance_error(self) -> MicroosError:
        rule = self.service.import_rule
        is_for_provider = rule.is_only_imported and self.function != "*"
        clusters = [rule.home] if rule.home else rule.failover
        if is_for_provider and (error := self._not_offered_error(clusters)):
            return error
        has_own = any(not each.cluster for each in self.service.instances.values())
        if rule.providers and not (rule.home or has_own):
            return rule.no_instance_error(self.service.name)
        if has_own:  # `_may_serve` has ruled them all out.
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
        if self.service.instances:  # They are all imported.
            return NoMemberError(
                f"service {self.service.name!r} has no instance in this cluster, and its peering "
                "doesn't take this request or is just being changed; run `microos peering list`",
                reason="none_usable",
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
            return self.default_candidates
        instances = self.service.instances
        candidates = self.candidates if selector.cluster else self.default_candidates
        return tuple(each for each in candidates if selector.includes(instances[each.node_id]))

    def _not_offered_error(self, clusters: Collection[str]) -> RejectedError | None:
        """Return an error if one of these clusters has the service, but not this endpoint."""
        for each in self.service.instances.values():
            if each.cluster and each.cluster in clusters and not self._is_announced_by(each):
                message = not_offered(self.name, f"cluster {each.cluster!r}")
                return RejectedError(message, reason="unknown_endpoint")
        return None

    def _no_match_error(self, selector: InstanceSelector) -> MicroosError:
        if selector.cluster and (error := self._not_offered_error([selector.cluster])):
            return error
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
