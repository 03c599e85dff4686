"""The health rules for background tasks and cron schedules."""

from collections.abc import Iterator

from microos._base import limits
from microos.monitor._evidence.snapshot import ClusterSnapshot
from microos.monitor._findings import Finding, FindingLink, format_names, pluralize
from microos.monitor._rules.event import Backlog, is_falling_behind
from microos.task._client.inspector import TaskReading
from microos.task._queue.table import SHARE_OF_FREE_SPACE
from microos.task._records.record import service_of
from microos.task._records.summary import ScheduleStatus, TaskCounts

QUOTA_WARNING = 0.5
QUOTA_CRITICAL = 0.99
"""The fractions of their room at which a backlog, failures and remembered IDs are reported."""

OVERDUE_TIME = 60.0
"""Seconds by which a tick may be late, which covers the failover of a schedule's instance."""

ABANDONED_WINDOW = 86400.0
"""Seconds for which a scheduler without workers is reported. After that, it counts as retired."""

FORGOTTEN_WINDOW = 3600.0
"""Seconds for which the loss of a task's ID is reported."""


def _check_failed_tasks(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for each in snapshot.tasks.counts:
        compensations = each.failed_compensations - each.cancelled_compensations
        failed = each.failed - compensations  # Those have a finding of their own.
        failed -= each.declared_errors
        if not failed:
            continue
        name = each.name
        problem = f"{name} has {pluralize(failed, 'failed task')}"
        if each.held:
            problem += f", {each.held} because of a changed signature"
        if each.compensated:
            problem += f", {each.compensated} of them with compensations"

        selection = f"{name} failed"
        if path := snapshot.tasks.fullest_wrapped.get(name):
            problem += f", including {path}"
            selection += f" --function {path}"

        remedy = f"`microos task bulk delete {selection}`"
        if compensations or each.declared_errors or (each.wrapped and not path):
            remedy = "`microos task delete ID`"  # Deleting in bulk would take those too.
        if failed > each.compensated:
            retry = "retry ID" if each.declared_errors else f"bulk retry {selection}"
            remedy = f"`microos task {retry}` or {remedy}"
        advice = f"run `microos task list {name} --state failed` to see the errors, then {remedy}"
        if each.compensated:
            advice += "; one with compensations can't run again, and `microos task show` lists them"
        yield Finding("failed_tasks", "warning", "task", name, problem, advice)


def _check_failed_compensations(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for each in snapshot.tasks.counts:
        if not each.failed_compensations:
            continue
        name = each.name
        by_state = {
            "failed": each.failed_compensations - each.cancelled_compensations,
            "cancelled": each.cancelled_compensations,
        }
        states = [state for state, count in by_state.items() if count]
        amounts = [pluralize(by_state[state], f"{state} compensation") for state in states]
        listings = [f"`microos task list {name} --state {state}`" for state in states]
        yield Finding(
            "failed_compensations",
            "warning",
            "task",
            name,
            f"{name} has {' and '.join(amounts)}, so some work may not have been undone",
            f"see {' and '.join(listings)}; fix the cause and run `microos task retry ID`, or undo "
            "the work by hand and run `microos task delete ID`",
        )


def _check_slow_compensations(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for each in snapshot.tasks.counts:
        if each.slow_compensations:
            yield Finding(
                "slow_compensations",
                "warning",
                "task",
                each.name,
                f"{each.name} has {pluralize(each.slow_compensations, 'unfinished compensation')} "
                "from more than five minutes ago, and others may be waiting their turn",
                f"`microos task list {each.name}` says why; `microos task cancel ID` lets the "
                "next compensation run, and keeps this one for a retry",
            )


def _check_overdue_tasks(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    for each in snapshot.tasks.counts:
        if each.overdue:
            yield Finding(
                "task_overdue",
                "warning",
                "task",
                each.name,
                f"{each.name} has {pluralize(each.overdue, 'task')} that can't be stopped after "
                "exceeding the timeout",
                f"`microos task list {each.name} --state running` names the workers; restart those "
                "that hang, and run the function in a child process",
            )


def _check_backlog(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report the functions whose tasks wait because workers are broken, absent or too slow."""
    for each in snapshot.tasks.counts:
        age = snapshot.tasks.now - each.queued_since
        has_old_backlog = each.queued > 0 and age >= snapshot.thresholds.consumer_delay
        if each.handed_back:
            yield _handed_back_finding(each)
        elif has_old_backlog and not each.has_workers:
            yield _no_workers_finding(each)
        elif has_old_backlog and each.stranded:
            yield _stranded_finding(each)
        elif has_old_backlog and _is_function_behind(each, snapshot):
            yield _slow_workers_finding(each, age)


def _no_workers_finding(counts: TaskCounts) -> Finding:
    name = counts.name
    waiting = pluralize(counts.queued, "waiting task")
    return Finding(
        check="task_backlog",
        level="warning",
        kind="task",
        subject=name,
        problem=f"{name} has {waiting}, but no running service declares it",
        advice=f"start one that does, or cancel the tasks in `microos task list {name}`",
        since=counts.queued_since,
    )


def _stranded_finding(counts: TaskCounts) -> Finding:
    name = counts.name
    waiting = pluralize(counts.stranded, "waiting task")
    return Finding(
        check="task_backlog",
        level="warning",
        kind="task",
        subject=name,
        problem=f"{name} has {waiting} that no running worker understands",
        advice=f"`microos task list {name} --state queued` says what doesn't fit; deploy the code "
        "that they were enqueued for, or cancel them",
        since=counts.queued_since,
    )


def _slow_workers_finding(counts: TaskCounts, age: float) -> Finding:
    name = counts.name
    waiting = pluralize(counts.queued, "waiting task")
    if counts.declined:
        waiting += f", {counts.declined} of which some workers don't understand"
    return Finding(
        check="task_backlog",
        level="warning",
        kind="task",
        subject=name,
        problem=f"{name} has {waiting}, and the oldest has been due for {age:.0f} s",
        advice="check whether a task in `microos task list --state running` hangs; if they are "
        "only slow, start more workers, or raise `task.processes` or the function's limits",
        since=counts.queued_since,
    )


def _handed_back_finding(counts: TaskCounts) -> Finding:
    """Such tasks never fail, and each new try makes them look as if they had just become due."""
    name = counts.name
    tasks = pluralize(counts.handed_back, "unfinished task")
    return Finding(
        "task_backlog",
        "warning",
        "task",
        name,
        f"{name} has {tasks} for which a worker couldn't start a child process",
        f"`microos task list {name}` names the worker and the error; once you have fixed that, "
        "the tasks run by themselves",
    )


def _is_function_behind(counts: TaskCounts, snapshot: ClusterSnapshot) -> bool:
    earlier = snapshot.earlier_tasks
    before = None
    for each in earlier.counts:
        if each.name == counts.name:
            before = Backlog(earlier.now, each.queued, each.queued_since)
    now = Backlog(snapshot.tasks.now, counts.queued, counts.queued_since)
    return is_falling_behind(now, before, snapshot.thresholds.consumer_delay)


def _check_postponed(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    if snapshot.tasks.postponed:
        yield Finding(
            "tasks_stalled",
            "warning",
            "cluster",
            "",
            "the event store rejects the delayed events of "
            f"{format_names(snapshot.tasks.postponed)}",
            "`task.tasks_stalled` in `microos logs --level warning` gives the reason, such as a "
            "consumer group whose share is full, or a quota in `microos event retention`",
        )


def _check_abandoned_schedulers(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report the scheduler of a Celery application that has lost all its workers."""
    # Applications share the service `celery`, so `service_down` only notices when all are down.
    served = {instance.service for instance, _ in snapshot.standings}
    if "celery" not in served:
        return

    def own_name(entry: ScheduleStatus) -> str:
        return entry.name.split(".", 3)[-1]  # What follows `celery.beat.APP.`.

    # A scheduler also stops for good when its application is renamed, or its last entry is deleted.
    # But then another scheduler has an entry of that name, or the entry's module still has workers.
    entries = [each for each in snapshot.tasks.schedules if each.scheduler not in ("", each.name)]
    running = {own_name(each) for each in entries if each.state == "active"}
    abandoned = {
        each.scheduler
        for each in entries
        if own_name(each) not in running and service_of(each.function) not in served
    }
    for each in snapshot.tasks.schedules:
        is_late = OVERDUE_TIME < snapshot.tasks.now - each.next_tick < ABANDONED_WINDOW
        if each.name in abandoned and each.state == "stopped" and is_late:
            yield Finding(
                check="schedule_overdue",
                level="warning",
                kind="task",
                subject=each.name,
                problem=f"the scheduler {each.name} has no worker, so none of its entries run",
                advice="start a worker of its application; if that has been retired, this warning "
                "ends after a day",
                since=each.next_tick,
            )


def _check_schedules(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Report the active schedules whose next tick is overdue, or whose last one is in the future.

    A `stopped` schedule is left to the rule `service_down`, whose finding ends when the service is
    forgotten.
    """
    for each in snapshot.tasks.schedules:
        if each.state != "active":
            continue

        late = snapshot.tasks.now - each.next_tick
        if each.scheduler:
            # Only a scheduler knows when its entries are due, so we go by its own reports.
            if each.name == each.scheduler and late > OVERDUE_TIME:
                silence = snapshot.tasks.now - each.last_tick
                yield Finding(
                    check="schedule_overdue",
                    level="warning",
                    kind="task",
                    subject=each.name,
                    problem=f"the scheduler {each.name} has been stopped for {silence:.0f} s, so "
                    "none of its entries run",
                    advice="`sync.leader_task_ended` in `microos logs --level warning` gives the "
                    "reason",
                    since=each.next_tick,
                )
            continue

        if late > OVERDUE_TIME:
            yield Finding(
                check="schedule_overdue",
                level="warning",
                kind="task",
                subject=each.name,
                problem=f"the schedule of {each.name} has been due for {late:.0f} s without a run",
                advice="`task.cron_stalled` in `microos logs --level warning` gives the reason",
                since=each.next_tick,
            )

        ahead = each.last_tick - snapshot.tasks.now
        if ahead > OVERDUE_TIME:
            yield Finding(
                check="schedule_paused",
                level="warning",
                kind="task",
                subject=each.name,
                problem=f"the schedule of {each.name} won't run for {ahead:.0f} s, because a clock "
                "that was ahead has already caused those ticks",
                advice="check the clocks of the voters; if a run can't wait, enqueue it yourself",
            )


def _check_quota(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    """Compare the largest backlog with the size at which its function would be turned away."""
    tasks = snapshot.tasks
    if tasks.largest_size == 0:
        return  # No function has a backlog.

    fraction_used = tasks.largest_size / _largest_backlog_limit(tasks)
    if fraction_used >= QUOTA_WARNING:
        # The name is blank if the caller isn't allowed to see that function.
        function = tasks.largest or "one function"
        yield Finding(
            check="task_quota",
            level="critical" if fraction_used > QUOTA_CRITICAL else "warning",
            kind="cluster",
            subject="",
            problem=f"the backlog of {function} uses {min(fraction_used, 1):.0%} of its "
            f"share of the task quota of {tasks.quota / limits.MIB:.3g} MiB, beyond which "
            "enqueuing it fails",
            advice="add workers, cancel waiting tasks, or raise `task.quota` on the voters",
            links=(FindingLink("Tasks", "#/tasks"),),
        )


def _largest_backlog_limit(tasks: TaskReading) -> float:
    """Return the size in bytes to which the largest backlog may grow, which is at least 1."""
    used_by_others = tasks.backlog_size - tasks.largest_size
    available = tasks.quota - used_by_others
    # A backlog may grow to `SHARE_OF_FREE_SPACE` times the space that it leaves free, so its limit
    # is the solution of `limit = SHARE_OF_FREE_SPACE * (available - limit)`.
    limit = available * SHARE_OF_FREE_SPACE / (SHARE_OF_FREE_SPACE + 1)
    # That is zero or less if the other backlogs fill the whole quota, but we have to divide by it.
    return max(1.0, limit)


def _check_room_for_failures(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    # Deleting in bulk would give up the failures of a Django queue's other functions too.
    queues = {each.name for each in snapshot.tasks.counts if each.wrapped}
    compensated = {
        each.name
        for each in snapshot.tasks.counts
        if each.compensated and each.compensated >= each.failed - each.declared_errors
    }
    cancelled = {each.name for each in snapshot.tasks.counts if each.cancelled_compensations}
    for name, fraction_used in sorted(snapshot.tasks.failures_used.items()):
        if fraction_used >= QUOTA_WARNING:
            path = snapshot.tasks.fullest_wrapped.get(name)
            selection = f"{name} failed --function {path}" if path else f"{name} failed"
            # Tasks of format 6 name no path, so they can't be selected without the others.
            delete = "delete ID" if name in queues and not path else f"bulk delete {selection}"
            advice = f"give them up with `microos task {delete}`"
            if name not in compensated:  # Those can't be retried.
                retry = f"`microos task bulk retry {selection}`"
                advice = f"fix the cause and run {retry}, or {advice}"
            if name in cancelled:
                advice += ", and do the same for the `cancelled` compensations"
            yield Finding(
                check="task_quota",
                level="critical" if fraction_used > QUOTA_CRITICAL else "warning",
                kind="task",
                subject=name,
                problem=f"the failed tasks of {path or name} use {min(fraction_used, 1):.0%} of "
                "their room, beyond which enqueuing it fails",
                advice=advice,
            )


def _check_room_for_ids(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    fraction_used = snapshot.tasks.ids_used
    if fraction_used >= QUOTA_WARNING:
        yield Finding(
            check="task_quota",
            level="critical" if fraction_used > QUOTA_CRITICAL else "warning",
            kind="cluster",
            subject="task.remembered_ids",
            problem=f"the last hour's IDs of {snapshot.tasks.largest_id_user or 'delayed events'} "
            f"use {min(fraction_used, 1):.0%} of their room, beyond which a new `id` is refused",
            advice="leave `id` out where a duplicate does no harm, or raise `task.remembered_ids` "
            "on the voters",
        )


def _check_remembered_ids(snapshot: ClusterSnapshot) -> Iterator[Finding]:
    if snapshot.tasks.forgot_ago < FORGOTTEN_WINDOW:
        yield Finding(
            "task_ids_forgotten",
            "warning",
            "cluster",
            "",
            f"the IDs of finished tasks are forgotten after {snapshot.tasks.forgotten_age:.0f} s, "
            "so enqueuing one again after that runs its task twice",
            "raise `task.remembered_ids` on the voters, or lower `task.result_ttl` if that is long "
            "enough",
        )


TASK_RULES = (
    _check_quota,
    _check_room_for_failures,
    _check_room_for_ids,
    _check_remembered_ids,
    _check_postponed,
    _check_schedules,
    _check_abandoned_schedulers,
    _check_failed_compensations,
    _check_slow_compensations,
    _check_failed_tasks,
    _check_overdue_tasks,
    _check_backlog,
)
