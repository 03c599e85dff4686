"""Explains how the router ranks an endpoint's instances."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from microos._base.types import is_in_region
from microos.discovery._instance import Instance
from microos.router._breaker import NO_PENALTIES, CircuitState
from microos.router._pick import SLOW_THRESHOLD, Candidate
from microos.router._state import RoutedEndpoint

LOCAL_PREFERRED = "the instance in the caller's own process is preferred while it is no busier"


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
    """The name of the instance's node."""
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


def rank(endpoint: RoutedEndpoint, now: float) -> list[RankedCandidate]:
    """Rank the service's instances, best first, using only local state."""
    service = endpoint.service
    circuits = endpoint.circuits
    penalties = NO_PENALTIES if circuits is None else circuits.penalties(now)
    passed_over = _passed_over_for_local(endpoint, now)
    entries = []
    for candidate in service.balancer.candidates:
        instance = service.instances[candidate.node_id]
        score = service.balancer.score(candidate, now) * penalties.get(candidate.node_id, 1.0)
        demotions = _demotion_reasons(endpoint, candidate, instance, now)
        demotions.append(LOCAL_PREFERRED if candidate in passed_over else "")
        # Sort by the most severe reason for deprioritizing the instance, then by load.
        order = next((n for n, text in enumerate(demotions) if text), len(demotions))
        reasons = [text for text in demotions if text]
        if candidate.node_id in penalties:
            reasons.append("recovered; traffic is ramping up")
        slowness = candidate.current_slowness(now)
        if slowness >= SLOW_THRESHOLD:
            reasons.append(f"latency is {slowness:.1f} times the average")
        ranked = RankedInstance(
            instance.name, instance.version, instance.zone, round(score, 3), tuple(reasons)
        )
        entries.append((-order, score, candidate.node_id, RankedCandidate(candidate, ranked)))
    return [row for *_, row in sorted(entries, key=lambda each: each[:3])]


def _passed_over_for_local(endpoint: RoutedEndpoint, now: float) -> list[Candidate]:
    """Return the instances that a call without options would skip in favor of the local one."""
    service = endpoint.service
    local = service.balancer.local
    if local is None:
        return []
    rivals = list(endpoint.candidates)
    if (split := service.matching_split({})) is not None:
        # The local instance only competes for its own share of the split.
        rule = split.rule(service.instances[local.node_id])
        rivals = [each for each in rivals if split.rule(service.instances[each.node_id]) == rule]
    if endpoint.preferred_local(rivals, now) is None:
        return []
    return [each for each in rivals if each is not local]


def _demotion_reasons(
    endpoint: RoutedEndpoint, candidate: Candidate, instance: Instance, now: float
) -> list[str]:
    """Return the reasons for deprioritizing an instance, most severe first.

    The list contains one entry per possible reason. Reasons that don't apply are represented by
    empty strings.
    """
    service = endpoint.service
    circuit = (
        endpoint.circuits.circuit_for(candidate.node_id) if endpoint.circuits is not None else None
    )
    is_open = circuit is not None and circuit.state != CircuitState.CLOSED
    wait = 0.0 if circuit is None else max(0.0, circuit.until - now)
    avoided_for = (
        candidate.suspect_until - now if service.balancer.is_suspect(candidate, now) else 0.0
    )
    split = service.matching_split({})
    rule = "" if split is None else split.rule(instance)
    share = 1.0 if split is None else split.share(rule)
    subject = f"label {rule}" if "=" in rule else "this version"
    scope = ""
    if service.near is not None and not is_in_region(instance.zone, service.zone):
        scope = "region"
    elif service.near is not None and service.near.zone and instance.zone != service.zone:
        scope = "zone"
    is_reported = candidate.node_id in service.failing
    # Unreachable instances also report critical health.
    is_unreachable = instance.state == "unreachable"
    function = endpoint.name.rpartition(".")[2]
    # Internal endpoints aren't announced, so an unannounced endpoint may still exist.
    is_announced = function == "*" or any(
        function in i.endpoints for i in service.instances.values()
    )
    return [
        "" if candidate in endpoint.candidates else "does not serve this endpoint",
        f"circuit open; next trial call in {wait:.1f} s" if is_open else "",
        "unreachable from this node" if is_unreachable else "",
        "failing a health check" if instance.health == "critical" and not is_unreachable else "",
        "node suspected by gossip" if instance.state == "suspect" else "",
        "reported as failing by several other nodes" if is_reported else "",
        f"failed, slow or draining; avoided for {avoided_for:.1f} s" if avoided_for else "",
        f"{subject} receives {100 * share:g}% of traffic" if share < 0.5 else "",
        f"in another {scope}" if scope else "",
        "health check warning; traffic halved" if instance.health == "warning" else "",
        "" if is_announced else "no instance advertises this endpoint; check the endpoint name",
    ]
