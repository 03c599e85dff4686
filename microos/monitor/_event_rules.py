"""The health rules for durable events and their consumer groups."""

from __future__ import annotations

from collections.abc import Iterator

from microos.monitor._findings import Finding, pluralize
from microos.monitor._snapshot import ClusterSnapshot

LAG_THRESHOLD = 1000
"""The lag, in events, above which a consumer group is reported as falling behind."""


def _check_failing_events(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for group in snapshot.groups:
        if group.failing:
            yield Finding(
                "failing_events",
                "warning",
                "group",
                group.name,
                f"consumer group {group.name} is failing to handle "
                f"{pluralize(group.failing, 'event')}",
                "run `microos logs --level warning` to see the errors",
            )


def _check_lag(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for group in snapshot.groups:
        if group.lag and not group.consumers:
            yield Finding(
                "consumer_lag",
                "warning",
                "group",
                group.name,
                f"consumer group {group.name} has no consumers and a lag of "
                f"{pluralize(group.lag, 'event')}",
                f"start the consuming service, or run `microos event delete-group {group.name}`",
            )
        elif group.lag > LAG_THRESHOLD:
            yield Finding(
                "consumer_lag",
                "warning",
                "group",
                group.name,
                f"consumer group {group.name} has a lag of {group.lag} events",
                "start more instances of the consuming service",
            )


EVENT_RULES = (_check_failing_events, _check_lag)
