"""Derives the web console's alerts from a view of the cluster."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct

from microos._admin.cluster_view import (
    MAX_ERROR_RATE,
    MIN_CALLS,
    ClusterView,
    HealthLevel,
    health_of,
    severity,
)


class AlertLink(Struct):
    label: str
    href: str


class Alert(Struct):
    """An ongoing problem in the cluster."""

    id: str
    level: HealthLevel
    title: str
    text: str
    since: int
    """The Unix time at which the problem started, in milliseconds."""
    links: list[AlertLink]
    history: list[float] = []
    """The error rate over the period, if the alert is about failing calls."""


def alerts_of(view: ClusterView) -> list[Alert]:
    """Return all leader, service and node alerts, with errors sorted before warnings."""
    alerts = [
        *_leader_alerts(view),
        *_error_rate_alerts(view),
        *_instance_alerts(view),
        *_node_alerts(view),
    ]
    return sorted(alerts, key=lambda alert: alert.level != "error")


def _leader_alerts(view: ClusterView) -> Iterator[Alert]:
    if not view.statistics.leader:
        text = f"Config changes and locks are unavailable. {view.statistics.reason}".strip()
        links = [AlertLink("Nodes", "#/nodes")]
        yield Alert("leader", "error", "The cluster has no leader", text, view.now, links)


def _error_rate_alerts(view: ClusterView) -> Iterator[Alert]:
    failing = view.traffic.failing.items()
    for name, calls in sorted(failing, key=lambda item: -item[1].errors / item[1].count):
        history = view.traffic.services[name].error_rates()
        healthy = (age for age, rate in enumerate(reversed(history)) if rate < MAX_ERROR_RATE)
        since = view.now - 1000 * next(healthy, len(history)) * view.period // len(history)
        title = f"{calls.errors} of the last {calls.count} calls to {name} failed"
        if calls.count >= MIN_CALLS:
            title = f"{calls.errors / calls.count:.0%} of calls to {name} are failing"
        text = "Check the failed traces for the cause."
        links = [
            AlertLink("Failed traces", f"#/traces?errors=1&service={name}"),
            AlertLink("Service", f"#/services/{name}"),
        ]
        yield Alert(f"calls {name}", severity(calls), title, text, since, links, history)


def _instance_alerts(view: ClusterView) -> Iterator[Alert]:
    for name, instances in view.services.items():
        health = health_of(instances)
        if health != "ok":
            problem = "no available instances" if health == "error" else "unhealthy instances"
            text = ", ".join(
                f"{each.name} is {each.health if each.state == 'alive' else each.state}"
                for each in instances
                if (each.state, each.health) != ("alive", "passing")
            )
            title, links = f"{name} has {problem}", [AlertLink("Service", f"#/services/{name}")]
            yield Alert(f"service {name}", health, title, f"{text}.", view.now, links)


def _node_alerts(view: ClusterView) -> Iterator[Alert]:
    for member in view.members:
        name, state = member.name, view.states[member.name]
        if state != "alive":
            only = ", ".join(
                service
                for service, instances in view.services.items()
                if {instance.name for instance in instances} == {name}
            )
            text = f"It runs the only instance of {only}." if only else "It is not responding."
            links = [AlertLink("Node", f"#/nodes/{name}")]
            yield Alert(name, "warn", f"{name} is {state}", text, view.since(member), links)
