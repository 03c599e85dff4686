"""Adapts the consumer groups of a backup to the cluster that restores it.

A restore takes data back in time, but not the code that is deployed. If it forgot a group, or a
topic that a release has added to one, then a handler with `start="latest"` would begin anew when
its consumer returns, and skip what has been published since the restore. So the cluster's
subscriptions outlast a restore, without their offsets and failures.

They begin where they would have if they had been made just after the backup.
"""

from collections.abc import Collection, Mapping
from itertools import islice

import msgspec

from microos._base import limits
from microos.event._groups.commands import JoinGroup
from microos.event._groups.group import ConsumerGroup, HoldState
from microos.event._groups.offsets import uncovered
from microos.event._groups.state_machine import GroupStateMachine
from microos.event._log.state_machine import EventStateMachine

CLOCK_MARGIN = 600.0
"""Seconds by which we look further back for dead letters, in case the nodes' clocks differ."""

COPY_DELAY = 1.0
"""Seconds by which a broker's copy of a dead letter may be later than the one in the log."""


class Subscription(msgspec.Struct, frozen=True):
    """What a group has been declared to read. Handling events doesn't change it."""

    releases: tuple[tuple[str, ...], ...]
    """The patterns of the current release, and of those that stand by."""
    starts: dict[str, int]
    """The position after which each pattern began that a release has added."""
    service: str
    is_push: bool
    hold: HoldState
    since: float
    """Positive if the group began at the end of the log."""
    skips_platform: bool
    created_after: int

    @classmethod
    def of(cls, group: ConsumerGroup) -> Subscription:
        added = [each for each in group.saved if each.is_start]
        return cls(
            releases=(group.patterns, *(each.patterns for each in group.standbys)),
            starts={name: each.progress[0].position for each in added for name in each.patterns},
            service=group.service,
            is_push=group.is_push,
            hold=group.hold,
            since=group.since,
            skips_platform=group.platform_after > 0,
            created_after=group.created_after,
        )

    @property
    def patterns(self) -> list[str]:
        return [pattern for release in self.releases for pattern in release]


def subscriptions_of(groups: GroupStateMachine) -> dict[str, Subscription]:
    return {name: Subscription.of(group) for name, group in groups.groups.items()}


def has_grown(before: Mapping[str, Subscription], after: Mapping[str, Subscription]) -> bool:
    """Return whether a group or a topic has been added."""
    return any(
        name not in before or uncovered(each.patterns, by=before[name].patterns)
        for name, each in after.items()
    )


def keep_subscriptions(
    restored: GroupStateMachine,
    events: EventStateMachine,
    current: Mapping[str, Subscription],
    *,
    is_own_backup: bool,
    keeps_log: bool,
) -> list[str]:
    """Add a cluster's subscriptions to a backup's groups, and return the groups that don't fit.

    Args:
        restored, events: Copies of the backup's state machines.
        is_own_backup: Whether the cluster's positions can be compared with the backup's.
        keeps_log: Whether the cluster keeps its own event log, which goes on beyond the backup's.
    """
    left_out = []
    for name, wanted in current.items():
        end = max(events.last, wanted.created_after) if keeps_log else events.last
        join = JoinGroup(
            name,
            consumer=0,
            position=end if wanted.since else events.expired,
            patterns=wanted.releases[0],
            platform_after=end if wanted.skips_platform else 0,
            service=wanted.service,
            since=wanted.since,
            is_push=wanted.is_push,
            end=end,
        )
        if name not in restored.groups:
            if len(restored.groups) >= limits.EVENT_GROUPS_MAX:
                left_out.append(name)
                continue
            restored.add_idle_group(join, wanted.hold)

        # The added topics now wait, as they do for a release that stands by.
        starts = wanted.starts if is_own_backup else {}
        for patterns in wanted.releases:
            group = restored.groups[name]
            added = uncovered(patterns, by=group.wanted_patterns())
            position = min((starts.get(each, join.position) for each in added), default=0)
            if not keeps_log:
                position = min(position, end)
            if added:
                release = msgspec.structs.replace(join, patterns=patterns, position=position)
                group.expect_topics(release, restored.running_time)
    return left_out


def expect_missing_letters(
    restored: GroupStateMachine,
    events: EventStateMachine,
    complete_until: float,
    lost: Collection[str],
) -> None:
    """Have a backup's groups read from their broker the dead letters that the backup lacks.

    The broker also has those that were resolved before the backup. The consumers only recognize
    them while they are in the log, so we must not send them back any further than necessary.

    Args:
        restored, events: Copies of the backup's state machines.
        complete_until: The Unix time as of which the backup is current, or 0 if it doesn't say.
        lost: The groups that need events which the backup lacks.
    """
    # A dead letter reaches the log before the broker, so none is missing before its newest event.
    since = (complete_until or events.newest_time) - CLOCK_MARGIN
    if events.expired:
        since = max(since, events.retained_since or events.newest_time + COPY_DELAY)
    restored.expect_missing_letters(max(0.0, since))

    # An incomplete backup may list a dead letter as unresolved without having it.
    for name in sorted(restored.groups.keys() & lost):
        group = restored.groups[name]
        for oldest, _ in islice(restored.failures[name].unresolved(0), 1):
            times = (each.earliest for each in events.closed if each.first <= oldest <= each.last)
            needed_since = max(0.0, next(times, 0) / 1e6 - CLOCK_MARGIN)
            group.letters_missing_since = min(needed_since, group.letters_missing_since or 0.0)
