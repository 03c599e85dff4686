"""The ranks of the instances of an endpoint, with their reasons."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from microos._base.types import is_in_region
from microos.discovery._discovery import Instance
from microos.router._breaker import NO_PENALTIES, State
from microos.router._pick import Candidate
from microos.router._view import EndpointView

SLOW = 1.5
"""An instance is named slow if its calls take this many times as long as usual."""


class Ranked(msgspec.Struct, frozen=True):
    """One instance of an endpoint, as this node ranks it."""

    node: str
    """Name of its node."""
    version: str
    zone: str
    score: float
    """The estimated load. Of instances with equal reasons, the lowest score is called."""
    reasons: tuple[str, ...]
    """Why it gets fewer calls than others, or none. Empty: nothing is against it."""


class Row(NamedTuple):
    """A candidate and its description."""

    candidate: Candidate
    shown: Ranked


def rank(endpoint: EndpointView, now: float) -> list[Row]:
    """Return the instances of the service, the best one first. Nothing is sent."""
    view, circuits = endpoint.view, endpoint.circuits
    penalties = NO_PENALTIES if circuits is None else circuits.penalties(now)
    found = []
    for candidate in view.pool.candidates:
        instance = view.instances[candidate.node]
        score = view.pool.score(candidate, now) * penalties.get(candidate.node, 1.0)
        objections = _objections(endpoint, candidate, instance, now)
        # The gravest objection decides, then the load.
        order = next((n for n, text in enumerate(objections) if text), len(objections))
        reasons = [text for text in objections if text]
        if candidate.node in penalties:
            reasons.append("it has recovered, and gets more calls step by step")
        slowness = candidate.current_slowness(now)
        if slowness >= SLOW:
            reasons.append(f"its calls take {slowness:.1f} times as long as usual")
        shown = Ranked(
            instance.name, instance.version, instance.zone, round(score, 3), tuple(reasons)
        )
        found.append((-order, score, candidate.node, Row(candidate, shown)))
    return [row for *_, row in sorted(found, key=lambda each: each[:3])]


def _objections(
    endpoint: EndpointView, candidate: Candidate, instance: Instance, now: float
) -> list[str]:
    """Return a text for each possible objection, or an empty one, the gravest first."""
    view = endpoint.view
    circuit = endpoint.circuits.of(candidate.node) if endpoint.circuits is not None else None
    is_open = circuit is not None and circuit.state != State.CLOSED
    wait = 0.0 if circuit is None else max(0.0, circuit.until - now)
    left = candidate.suspect_until - now if view.pool.is_suspect(candidate, now) else 0.0
    split = view.split_of({})
    rule = "" if split is None else split.rule(instance)
    share = 1.0 if split is None else split.share(rule)
    has_rule = f"its label {rule}" if "=" in rule else "its version"
    place = ""
    if view.near is not None and not is_in_region(instance.zone, view.zone):
        place = "region"
    elif view.near is not None and view.near.zone and instance.zone != view.zone:
        place = "zone"
    is_unreachable = instance.state == "unreachable"  # Its health counts as critical, too.
    function = endpoint.name.rpartition(".")[2]
    # Internal endpoints are not announced, so an instance may have one that no instance announces.
    is_announced = function == "*" or any(function in i.endpoints for i in view.instances.values())
    return [
        "" if candidate in endpoint.candidates else "it does not have the endpoint",
        f"its circuit breaker is open, and tests it in {wait:.1f} s" if is_open else "",
        "this node cannot reach it" if is_unreachable else "",
        "it fails a health check" if instance.health == "critical" and not is_unreachable else "",
        "gossip suspects its node" if instance.state == "suspect" else "",
        "several other nodes report that it fails" if candidate.node in view.failing else "",
        f"it has failed, is late or is leaving, and is avoided for {left:.1f} s" if left else "",
        f"{has_rule} gets {100 * share:g} % of the calls" if share < 0.5 else "",
        f"it is in another {place}" if place else "",
        "a health check warns, so it gets half as many calls"
        if instance.health == "warning"
        else "",
        "" if is_announced else "no instance announces the endpoint; check its name",
    ]
