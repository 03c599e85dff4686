"""The health rules for durable events and their consumer groups."""

from collections.abc import Iterator
from shlex import quote
from typing import NamedTuple

from microos.event._groups.info import GroupInfo
from microos.event._groups.lag import LAG_MAX
from microos.event._log.kept import share_advice
from microos.event._store import GAP_ADVICE
from microos.monitor._evidence.snapshot import ClusterSnapshot
from microos.monitor._findings import Finding, Level, format_names, pluralize

CATCH_UP_TIME = 300.0
"""A group isn't reported while it reduces its backlog fast enough to clear it in these seconds."""

DAY = 86_400.0


def _check_unavailable_events(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    chunks = max((node.symptoms.unavailable_chunks for node in snapshot.nodes), default=0)
    if chunks:
        read_errors = (
            f" (on {node.name}: {node.symptoms.chunk_read_error})"
            for node in snapshot.nodes
            if node.symptoms.chunk_read_error
        )
        yield Finding(
            "events_unavailable",
            "critical",
            kind="cluster",
            subject="",
            problem=(
                f"no reachable node can read {pluralize(chunks, 'file')} of retained events, so "
                "the subscriptions and consumer groups that need them are waiting"
                f"{next(read_errors, '')}"
            ),
            advice=GAP_ADVICE,
        )


def _check_shares(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for name, share in sorted(snapshot.event_shares.items()):
        topics = format_names(dict.fromkeys(share.patterns))
        if share.is_full:
            state = f"fill its share, so new events on {topics} are refused"
        else:
            percent = 100 * share.used // share.size
            state = f"take {percent}% of its share; at 100%, new events on {topics} are refused"
        yield Finding(
            "event_share",
            "critical" if share.is_full else "warning",
            kind="group",
            subject=name,
            problem=(
                f"the unhandled events and dead letters that consumer group {name} keeps beyond "
                f"the retention policy {state}"
            ),
            advice=share_advice(name),
        )


def _check_losses(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for group in snapshot.groups:
        lost = f"{pluralize(group.lost, 'event')} that it had yet to finish"
        if not group.is_holding and (group.lost or group.lag):
            problem = (
                f"consumer group {group.name} has had no consumer for a week, so it loses its "
                "unhandled events as they expire"
            )
            if group.lost:
                problem += f"; it has lost {lost}"
        elif (group.lost or group.lost_topics) and (
            not group.consumers or snapshot.time - group.lost_at < snapshot.loss_window
        ):
            losses = []
            if group.lost:
                losses.append(
                    f"has lost {lost}, because they expired or a restored backup lacked them"
                )
            if group.lost_topics:
                losses.append(
                    f"may have lost events of {format_names(group.lost_topics)}, which Kafka has "
                    "deleted, replaced or truncated"
                )
            problem = f"consumer group {group.name} {', and '.join(losses)}"
        else:
            continue
        advice = _start_or_delete(group)
        if group.consumers:
            advice = (
                "publish them again if they matter; if the group still lags, add consumers or "
                "raise `microos event retention --size` (on Kafka, the topic's retention)"
            )
        yield Finding(
            "events_lost",
            "warning",
            kind="group",
            subject=group.name,
            problem=problem,
            advice=advice,
        )


def _check_rejections(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for group in snapshot.groups:
        if group.rejection:
            problem, _, advice = group.rejection.removeprefix("event.backend: ").partition("; ")
            yield Finding(
                "group_rejected",
                "critical",
                kind="group",
                subject=group.name,
                problem=f"consumer group {group.name} cannot read its events: {problem}",
                advice=advice or "check Kafka's ACLs and configuration",
            )


def _start_or_delete(group: GroupInfo) -> str:
    return f"start the consuming service, or run `microos event delete-group {quote(group.name)}`"


def _check_failing_events(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for group in snapshot.groups:
        if group.stuck:
            yield Finding(
                "failing_events",
                "warning",
                kind="group",
                subject=group.name,
                problem=(
                    f"consumer group {group.name} is failing to handle "
                    f"{pluralize(group.failing, 'event')}"
                ),
                advice=(
                    f"run `microos event failing {group.name}` to see the payloads and errors, "
                    "then fix the handler or skip the events"
                ),
            )


def _check_dead_letters(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for group in snapshot.groups:
        if group.dead_letters:
            yield Finding(
                "dead_letters",
                "warning",
                kind="group",
                subject=group.name,
                problem=(
                    f"consumer group {group.name} has "
                    f"{pluralize(group.dead_letters, 'dead letter')}"
                ),
                advice=(
                    f"run `microos event dead-letters {group.name}` to see the payloads and "
                    f"errors, then retry or skip the events; `microos event discard {group.name}` "
                    "skips all"
                ),
            )


def _check_lag(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report the groups whose events are waiting, with no consumers or with ones that are slow."""
    for group in snapshot.groups:
        has_waiting_event = group.oldest != 0
        # An event that keeps failing would be the oldest, and so make the group look as if it were
        # falling behind. `_check_failing_events` reports it instead.
        is_age_meaningful = has_waiting_event and not group.stuck
        if not group.is_holding and (group.lost or group.lag):
            continue  # `_check_losses` reports it.
        level: Level = "warning"
        if group.idle >= DAY:
            # A release may have renamed the group. Name it long before that costs any events.
            problem = (
                f"no running service has declared consumer group {group.name} for "
                f"{pluralize(int(group.idle // DAY), 'day')}; it has a lag of "
                f"{pluralize(group.lag, 'event')}, and holds its events for a week at most"
            )
            level = "warning" if group.lag else "info"
            advice = _start_or_delete(group)
        elif group.lag and not group.consumers:
            problem = (
                f"consumer group {group.name} has no consumers and a lag of "
                f"{pluralize(group.lag, 'event')}"
            )
            advice = _start_or_delete(group)
        elif is_age_meaningful and _is_group_behind(group, snapshot):
            problem = (
                f"consumer group {group.name} is stuck or falling behind: it has a lag of "
                f"{pluralize(group.lag, 'event')}, and the oldest has waited for "
                f"{snapshot.time - group.oldest:.0f} s"
            )
            advice = (
                f"check whether a handler hangs on {format_names(group.consumers)}; if they "
                "are only slow, start more instances of the consuming service"
            )
            if group.added_patterns:
                advice = (
                    f"a new release adds {format_names(group.added_patterns)}, whose events wait "
                    f"until the old consumers on {format_names(group.consumers)} have stopped; "
                    "finish the rollout"
                )
        else:
            continue
        yield Finding(
            "consumer_lag",
            level,
            kind="group",
            subject=group.name,
            problem=problem,
            advice=advice,
            since=group.oldest,
        )


def _is_group_behind(group: GroupInfo, snapshot: ClusterSnapshot) -> bool:
    time, groups = snapshot.earlier_groups
    before = next((each for each in groups if each.name == group.name), None)
    if before is None and time:
        return False  # A new group starts with the retained events, and has no trend yet.
    now = Backlog(snapshot.time, group.lag, group.oldest, is_capped=group.lag >= LAG_MAX)
    earlier = None if before is None else Backlog(time, before.lag, before.oldest)
    return is_falling_behind(now, earlier, snapshot.thresholds.consumer_delay)


class Backlog(NamedTuple):
    """The number of waiting events or tasks at a Unix time, and since when the oldest waits."""

    time: float
    size: int
    oldest: float
    is_capped: bool = False


def is_falling_behind(now: Backlog, before: Backlog | None, harmless_age: float) -> bool:
    """Judge by age and trend, because the size of a harmless backlog depends on the throughput."""
    age = now.time - now.oldest
    if age < harmless_age:
        return False
    if before is None or not before.size:
        return True
    if now.is_capped:  # A very large backlog shows its progress only in its age.
        progress = 1 - age / max(before.time - before.oldest, 1e-3)
    else:
        progress = 1 - (now.size + 1) / before.size  # A single handled item isn't a trend.
    return progress < (now.time - before.time) / CATCH_UP_TIME


EVENT_RULES = (
    _check_unavailable_events,
    _check_shares,
    _check_losses,
    _check_rejections,
    _check_failing_events,
    _check_dead_letters,
    _check_lag,
)
