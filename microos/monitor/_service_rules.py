"""The health rules for services and their instances."""

from __future__ import annotations

from collections.abc import Iterator

from microos.monitor._findings import Finding, format_names, pluralize
from microos.monitor._snapshot import RECENT_WINDOW, ClusterSnapshot

RESTART_THRESHOLD = 5
"""A service is in a crash loop if it has started at least this many times within `RECENT_WINDOW`,
and more than twice per instance.
"""


def _check_outages(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for outage in snapshot.outages:
        if outage.kind == "service" and outage.is_overdue:
            name, last = outage.name, outage.last_node
            yield Finding(
                "service_down",
                "critical",
                "service",
                name,
                f"service {name} is down" + (f"; its last instance ran on {last}" if last else ""),
                f"start it or, if it has been retired, run `microos forget service {name}`",
                outage.since,
            )


def _describe_checks(snapshot: ClusterSnapshot, service: str) -> str:
    """Return the name and the output of each failing check, as seen on one of its nodes."""
    failing = sorted(
        (each for each in snapshot.checks if each.service == service),
        key=lambda each: each.state != "critical",
    )
    described: dict[str, str] = {}
    for each in failing:
        described.setdefault(each.name, f"check {each.name} on {each.node} ({each.note})")
    return f": {format_names(described.values())}" if described else ""


def _check_health(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for service in snapshot.services:
        name = service.service
        if service.critical or service.warning:
            state = "critical" if service.critical else "degraded"
            yield Finding(
                "health_check",
                "critical" if service.critical else "warning",
                "service",
                name,
                f"service {name} is {state} on "
                f"{pluralize(service.critical or service.warning, 'node')}"
                + _describe_checks(snapshot, name),
                f"run `microos health {name}`",
            )


def _check_restarts(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    running = {
        each.service: each.passing + each.warning + each.critical for each in snapshot.services
    }
    for service, count in snapshot.starts.items():
        if count >= RESTART_THRESHOLD and count > 2 * running.get(service, 0):
            yield Finding(
                "crash_loop",
                "warning",
                "service",
                service,
                f"{service} has started {count} times in the last {RECENT_WINDOW / 60:.0f} minutes",
                "investigate why its processes are exiting; "
                f"`microos services {service} --history` lists the recent restarts",
            )


SERVICE_RULES = (_check_outages, _check_health, _check_restarts)
