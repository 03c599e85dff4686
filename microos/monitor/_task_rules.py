"""The health rules for background tasks and cron schedules.

A task's consumer group only delivers it, so these rules judge the stored tasks instead. An event
also counts as lag while its task is running, and a waiting task may have neither event nor group.
"""

from __future__ import annotations

from collections.abc import Iterator

from microos._base import limits
from microos.event._topic import TASK_PREFIX
from microos.monitor._event_rules import is_falling_behind
from microos.monitor._findings import Finding, FindingLink, format_names, pluralize
from microos.monitor._snapshot import ClusterSnapshot

QUOTA_WARNING, QUOTA_CRITICAL = 0.9, 0.99

OVERDUE_TIME = 60.0
"""Seconds by which a tick may be late, which covers the failover of a schedule's instance."""


def _check_failed_tasks(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Retrying a task leaves its dead letter, and discarding the letter leaves the task."""
    letters = {group.name: group.dead_letters for group in snapshot.groups}
    for each in snapshot.tasks.counts:
        name, group = each.name, TASK_PREFIX + each.name
        held = snapshot.tasks.held.get(name, 0)
        if count := held or min(each.failed, letters.get(group, 0)):
            cause = " because of a changed signature" if held else ""
            remedy = (
                "deploy a compatible function and `microos task retry ID`, or "
                "`microos task cancel ID`"
                if held
                else f"`microos task retry ID`, or give up with `microos event discard {group}`"
            )
            yield Finding(
                "failed_tasks",
                "warning",
                "task",
                name,
                f"{name} has {pluralize(count, 'failed task')}{cause}",
                f"run `microos task list {name} --state failed` to see the errors, then {remedy}",
            )


def _check_backlog(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for group in snapshot.groups:
        if not (group.name.startswith(TASK_PREFIX) and group.lag):
            continue
        name, age = group.name.removeprefix(TASK_PREFIX), snapshot.time - group.oldest
        waiting = pluralize(group.lag, "waiting task")
        if not group.consumers and age >= snapshot.thresholds.consumer_delay:
            problem = f"{name} has {waiting}, but no running service declares it"
            advice = f"start one that does, or cancel the tasks in `microos task list {name}`"
        elif group.consumers and not group.stuck and is_falling_behind(group, snapshot):
            problem = f"{name} has {waiting}, and the oldest has been due for {age:.0f} s"
            advice = (
                f"check whether a task hangs on {format_names(group.consumers)}; if they are only "
                "slow, start more instances or raise the task's `concurrency`"
            )
        else:
            continue
        yield Finding("task_backlog", "warning", "task", name, problem, advice, group.oldest)


def _check_postponed(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    if snapshot.tasks.postponed:
        yield Finding(
            "tasks_stalled",
            "warning",
            "cluster",
            "",
            "the event store rejects due tasks or delayed events of "
            f"{format_names(snapshot.tasks.postponed)}",
            "`task.tasks_stalled` in `microos logs --level warning` gives the reason, such as a "
            "quota in `microos event retention`",
        )


def _check_schedules(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """A `stopped` schedule is left to `service_down`, which ends when the service is forgotten."""
    for each in snapshot.tasks.schedules:
        late = snapshot.tasks.now - each.next_tick
        if each.state == "active" and late > OVERDUE_TIME:
            yield Finding(
                "schedule_overdue",
                "warning",
                "task",
                each.name,
                f"the schedule of {each.name} has been due for {late:.0f} s without a run",
                "`task.cron_stalled` in `microos logs --level warning` gives the reason",
                each.next_tick,
            )


def _check_quota(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    used, quota = snapshot.tasks.size - snapshot.tasks.evictable_size, snapshot.tasks.quota
    if used > QUOTA_WARNING * quota > 0:
        yield Finding(
            "task_quota",
            "critical" if used > QUOTA_CRITICAL * quota else "warning",
            "cluster",
            "",
            f"tasks and delayed events use {used / quota:.0%} of their quota of "
            f"{quota / limits.MIB:.3g} MiB, beyond which enqueuing fails",
            "add workers, cancel waiting tasks, or raise `task.quota` or lower `task.result_ttl` "
            "on the voters",
            links=(FindingLink("Tasks", "#/tasks"),),
        )


TASK_RULES = (_check_quota, _check_postponed, _check_schedules, _check_failed_tasks, _check_backlog)
