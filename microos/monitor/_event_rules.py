"""The health rules for durable events and their consumer groups."""

from __future__ import annotations

from collections.abc import Iterator

from microos.event._delegated import GroupInfo
from microos.event._lag import LAG_MAX
from microos.event._topic import TASK_PREFIX
from microos.monitor._findings import Finding, format_names, pluralize
from microos.monitor._snapshot import ClusterSnapshot

CATCH_UP_TIME = 300.0
"""A group isn't reported while it reduces its backlog fast enough to clear it in these seconds."""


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
        if group.dead_letters and not group.name.startswith(TASK_PREFIX):
            yield Finding(
                "dead_letters",
                "warning",
                "group",
                group.name,
                f"consumer group {group.name} has {pluralize(group.dead_letters, 'dead letter')}",
                f"run `microos event dead-letters {group.name}` to see the payloads and errors, "
                f"then retry or skip the events; `microos event discard {group.name}` skips all",
            )


def _check_lag(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for group in snapshot.groups:
        if group.name.startswith(TASK_PREFIX):
            continue
        if group.lag and not group.consumers:
            yield Finding(
                "consumer_lag",
                "warning",
                "group",
                group.name,
                f"consumer group {group.name} has no consumers and a lag of "
                f"{pluralize(group.lag, 'event')}",
                f"start the consuming service, or run `microos event delete-group {group.name}`",
                group.oldest,
            )
        # Events that are being retried have a finding of their own, and would be the oldest.
        elif group.stuck:
            continue
        elif group.oldest and is_falling_behind(group, snapshot):
            yield Finding(
                "consumer_lag",
                "warning",
                "group",
                group.name,
                f"consumer group {group.name} is stuck or falling behind: it has a lag of "
                f"{pluralize(group.lag, 'event')}, and the oldest has waited for "
                f"{snapshot.time - group.oldest:.0f} s",
                f"check whether a handler hangs on {format_names(group.consumers)}; if they are "
                "only slow, start more instances of the consuming service",
                group.oldest,
            )


def is_falling_behind(group: GroupInfo, snapshot: ClusterSnapshot) -> bool:
    """Judge by age and trend, because the size of a harmless lag depends on the throughput."""
    age = snapshot.time - group.oldest
    if age < snapshot.thresholds.consumer_delay:
        return False
    time, groups = snapshot.earlier_groups
    before = next((each for each in groups if each.name == group.name), None)
    if before is None and time:
        return False  # A new group starts with the retained events, and has no trend yet.
    if before is None or not before.lag:
        return True
    if group.lag < LAG_MAX:
        progress = 1 - (group.lag + 1) / before.lag  # A single handled event isn't a trend.
    else:  # The lag is capped, so a very large backlog shows its progress only in its age.
        progress = 1 - age / max(time - before.oldest, 1e-3)
    return progress < (snapshot.time - time) / CATCH_UP_TIME


EVENT_RULES = (_check_failing_events, _check_dead_letters, _check_lag)
