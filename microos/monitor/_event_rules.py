"""The health rules for durable events and their consumer groups."""

from __future__ import annotations

from collections.abc import Iterator

from microos.monitor._findings import Finding, pluralize
from microos.monitor._snapshot import ClusterSnapshot

LAG_THRESHOLD = 1000
"""The lag, in events, above which a consumer group is reported as falling behind."""


def _check_failing_events(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for group in snapshot.groups:
        if group.stuck:
            yield Finding(
                "failing_events",
                "warning",
                "group",
                group.name,
                f"consumer group {group.name} is failing to handle "
                f"{pluralize(group.failing, 'event')}",
                f"run `microos event failing {group.name}` to see the payloads and errors, then "
                "fix the handler or skip the events",
            )


def _check_dead_letters(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for group in snapshot.groups:
        if group.dead_letters:
            yield Finding(
                "dead_letters",
                "warning",
                "group",
                group.name,
                f"consumer group {group.name} has {pluralize(group.dead_letters, 'dead letter')}",
                f"run `microos event dead-letters {group.name}` to see the payloads and errors, "
                "then retry or skip the events",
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


EVENT_RULES = (_check_failing_events, _check_dead_letters, _check_lag)
