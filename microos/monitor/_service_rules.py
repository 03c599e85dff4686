"""The health rules for services and their instances."""

from __future__ import annotations

from collections.abc import Iterator

from microos.monitor._findings import Finding, pluralize
from microos.monitor._snapshot import RECENT_WINDOW, ClusterSnapshot

RESTART_THRESHOLD = 5
"""A service is in a crash loop if it has started at least this many times within `RECENT_WINDOW`,
and more than twice per instance.
"""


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
                f"{pluralize(service.critical or service.warning, 'node')}",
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


SERVICE_RULES = (_check_health, _check_restarts)
