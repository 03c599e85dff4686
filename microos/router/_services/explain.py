"""Explains how the router ranks an endpoint's instances.

Threads: any.
"""

from collections.abc import Iterator
from enum import IntEnum, auto
from typing import NamedTuple

import msgspec

from microos.discovery._instance import Instance
from microos.router._balancing.pick import SLOW_THRESHOLD, Candidate
from microos.router._health.breaker import NO_PENALTIES, CircuitState
from microos.router._health.outliers import Outliers
from microos.router._services.endpoint import RoutedEndpoint
from microos.router._services.places import HOME
from microos.router._services.service import RoutedService

LOCAL_PREFERRED = "the instance in the caller's own process is preferred while it is no busier"


class Demotion(IntEnum):
    """The reasons for deprioritizing an instance, most severe first."""

    LACKS_ENDPOINT = auto()
    NO_FAILOVER = auto()
    CIRCUIT_OPEN = auto()
    UNREACHABLE = auto()
    CRITICAL = auto()
    GOSSIP_SUSPECT = auto()
    REPORTED = auto()
    EJECTED = auto()
    BROKEN_PLACE = auto()
    AVOIDED = auto()
    OVERLOADED = auto()
    SMALL_SHARE = auto()
    AWAY = auto()
    PROBATION = auto()
    OTHER_ZONE = auto()
    WARNING = auto()
    NOT_ANNOUNCED = auto()
    NOT_LOCAL = auto()
    NONE = auto()

    @property
    def severity(self) -> int:
        """A number that is 0 for `NONE`, and higher for more severe demotions."""
        return Demotion.NONE - self


Demotions = Iterator[tuple[Demotion, str]]
"""The demotions that apply to an instance, each with its explanation."""


class RankedInstance(msgspec.Struct, frozen=True):
    """One entry in the ranking that `Router.explain` returns.

    Example:
        >>> stock = microos.Service("stock", version="1.0")
        >>> @stock.rpc
        ... async def count(item: str) -> int:
        ...     return 5
        >>> (best,) = node.router.explain("stock.count")
        >>> best.version, best.reasons
        ('1.0', ())
    """

    node: str
    """The name of the instance's node, or the ID of a registered instance."""
    version: str
    """The version that the instance announces."""
    zone: str
    """The zone of the instance's node, or an empty string if it has none."""
    score: float
    """The estimated load. Other things being equal, the instance with the lowest score is
    chosen.
    """
    reasons: tuple[str, ...]
    """The reasons why the instance receives reduced or no traffic. Empty if it isn't penalized."""


class RankedCandidate(NamedTuple):
    """A candidate together with its public ranking entry."""

    candidate: Candidate
    ranked: RankedInstance


class _Assessment(NamedTuple):
    """What decides an instance's rank."""

    candidate: Candidate
    demotions: dict[Demotion, str]
    """Every reason why the router would rather not pick the instance, with its explanation."""
    score: float
    """The instance's estimated load, so lower is better."""
    distance: float
    """The round-trip time to the instance's place."""
    is_recovering: bool
    """Whether the score includes the penalty for a circuit that has only just closed."""

    def sort_key(self) -> tuple[int, float, float, str]:
        """Rank by the most severe demotion, and let the distance and the score break ties."""
        severity = max((demotion.severity for demotion in self.demotions), default=0)
        return severity, self.distance, self.score, self.candidate.node_id


def rank(endpoint: RoutedEndpoint, now: float) -> list[RankedCandidate]:
    """Rank the service's instances, best first, using only local state."""
    rows = []
    for assessment in sorted(_assess(endpoint, now), key=_Assessment.sort_key):
        instance = endpoint.service.instances[assessment.candidate.node_id]
        ranked = RankedInstance(
            node=instance.name,
            version=instance.version,
            zone=instance.zone,
            score=round(assessment.score, 3),
            reasons=_reasons(
                assessment, endpoint.service.balancer.slowness(assessment.candidate, now)
            ),
        )
        rows.append(RankedCandidate(assessment.candidate, ranked))
    return rows


def _assess(endpoint: RoutedEndpoint, now: float) -> Iterator[_Assessment]:
    """Yield an assessment of each of the service's instances."""
    service = endpoint.service
    circuits = endpoint.circuits
    penalties = NO_PENALTIES if circuits is None else circuits.penalties(now)
    passed_over = _passed_over_for_local(endpoint, now)

    for candidate in service.balancer.candidates:
        instance = service.instances[candidate.node_id]
        score = service.balancer.score(candidate, now) * penalties.get(candidate.node_id, 1.0)
        demotions = dict(_endpoint_demotions(endpoint, candidate, now))
        demotions.update(_health_demotions(service, candidate, instance, now))
        demotions.update(_placement_demotions(service, candidate, instance))
        if candidate in passed_over:
            demotions[Demotion.NOT_LOCAL] = LOCAL_PREFERRED
        distance = service.distance(candidate.place)
        is_recovering = candidate.node_id in penalties
        yield _Assessment(candidate, demotions, score, distance, is_recovering)


def _reasons(assessment: _Assessment, slowness: float) -> tuple[str, ...]:
    """Explain an instance's demotions, most severe first, and then what has raised its score."""
    demotions = assessment.demotions
    reasons = [demotions[each] for each in sorted(demotions)]
    if assessment.is_recovering:
        reasons.append("recovered; traffic is ramping up")
    if slowness >= SLOW_THRESHOLD:
        reasons.append(f"latency is {slowness:.1f} times the average")
    return tuple(reasons)


def _passed_over_for_local(endpoint: RoutedEndpoint, now: float) -> list[Candidate]:
    """Return the instances that a call without options would skip in favor of the local one."""
    service = endpoint.service
    local = service.balancer.local
    if local is None:
        return []
    rivals = [each for each in endpoint.candidates if each.place == HOME]
    split = service.matching_split({})
    if split is not None:
        # The local instance only competes for its own share of the split.
        rule = split.rule(service.instances[local.node_id])
        rivals = [each for each in rivals if split.rule(service.instances[each.node_id]) == rule]
    if endpoint.preferred_local(rivals, now) is None:
        return []
    return [each for each in rivals if each is not local]


def _endpoint_demotions(endpoint: RoutedEndpoint, candidate: Candidate, now: float) -> Demotions:
    """Yield the demotions that only apply to this endpoint of an instance."""
    if candidate not in endpoint.candidates:
        yield Demotion.LACKS_ENDPOINT, "does not serve this endpoint"

    backlog = endpoint.overloaded.get(candidate.node_id)
    if backlog is not None and backlog.is_avoided(now):
        yield Demotion.OVERLOADED, "overloaded; avoided while another instance has room"

    if endpoint.circuits is not None:
        circuit = endpoint.circuits.circuit_for(candidate.node_id)
        if circuit is not None and circuit.state != CircuitState.CLOSED:
            wait = max(0.0, circuit.until - now)
            yield Demotion.CIRCUIT_OPEN, f"circuit open; next trial call in {wait:.1f} s"
        yield from _outlier_demotions(endpoint.outliers, candidate.node_id, now)

    streak = endpoint.broken.streaks.get(candidate.place)
    if streak is not None and streak.is_broken:
        wait = max(0.0, streak.trial_at - now)
        record = f"the last {streak.length} calls to {candidate.place or 'this region'} failed"
        yield Demotion.BROKEN_PLACE, f"{record}; next trial call in {wait:.1f} s"

    # Internal endpoints aren't announced, so an unannounced endpoint may still exist.
    function = endpoint.name.rpartition(".")[2]
    instances = endpoint.service.instances.values()
    if function != "*" and not any(function in each.endpoints for each in instances):
        advice = "no instance advertises this endpoint; check the endpoint name"
        yield Demotion.NOT_ANNOUNCED, advice


def _outlier_demotions(outliers: Outliers, node_id: str, now: float) -> Demotions:
    """Yield each reason why outlier detection gives an instance fewer calls."""
    if node_id in outliers.reported:
        yield Demotion.REPORTED, "ejected by several other nodes, because it fails their calls"
    probation = outliers.probations.get(node_id)
    if probation is None:
        return
    own = probation.comparison.own
    record = f"{own.failures} of {own.calls} recent calls failed"
    if outliers.is_ejected(node_id):
        wait = max(0.0, probation.trial_at - now)
        yield Demotion.EJECTED, f"ejected, because {record}; next trial call in {wait:.1f} s"
    else:
        yield Demotion.PROBATION, f"{record}; traffic reduced"


def _health_demotions(
    service: RoutedService, candidate: Candidate, instance: Instance, now: float
) -> Demotions:
    """Yield the demotions that result from health checks, gossip and failed calls."""
    # Unreachable instances also report critical health.
    if instance.state == "unreachable":
        yield Demotion.UNREACHABLE, "unreachable from this node"
    elif instance.health == "critical":
        yield Demotion.CRITICAL, "failing a health check"
    if instance.health == "warning":
        yield Demotion.WARNING, "health check warning; traffic halved"
    if instance.state == "suspect":
        yield Demotion.GOSSIP_SUSPECT, "node suspected by gossip"
    if candidate.node_id in service.failing:
        yield Demotion.REPORTED, "reported as failing by several other nodes"
    if service.balancer.is_suspect(candidate, now):
        remaining = candidate.suspect_until - now
        yield Demotion.AVOIDED, f"failed, slow or draining; avoided for {remaining:.1f} s"


def _placement_demotions(
    service: RoutedService, candidate: Candidate, instance: Instance
) -> Demotions:
    """Yield the demotions that result from traffic splits and from where an instance is."""
    split = service.matching_split({})
    if split is not None and not instance.cluster:
        rule = split.rule(instance)
        share = split.share(rule)
        if share < 0.5:
            subject = f"label {rule}" if "=" in rule else "this version"
            yield Demotion.SMALL_SHARE, f"{subject} receives {100 * share:g}% of traffic"

    if not service.import_rule.allows(instance.cluster):
        yield Demotion.NO_FAILOVER, f"only gets calls with cluster={instance.cluster!r}"

    if candidate.place == HOME:
        if service.near is not None and instance.zone != service.zone:
            yield Demotion.OTHER_ZONE, "in another zone"
    elif len(service.places) > 1:
        where = f"in {candidate.place}" if instance.cluster else "in another region"
        distance = service.distance(candidate.place)
        yield Demotion.AWAY, f"{where}, {1000 * distance:.0f} ms away" if distance else where
