"""Enqueues the ticks of a cron schedule, on the one instance of its service that is elected.

    read the schedule and the leader's clock ─▶ `AdvanceSchedule` ─▶ sleep until the next tick ─┐
                    ▲                                                                           │
                    └───────────────────────────────────────────────────────────────────────────┘

The election only decides whose declaration is in force while a deployment changes it. The cursor
(`task/_queue/schedules.py`) is what prevents duplicates. Daemons therefore need neither the
application's code nor a time zone database, and a schedule ends when no running instance declares
it any longer.

The stored declaration remains in force until it is replaced, so a new version first settles the
ticks that its predecessor left behind, and its own expression never applies retroactively.
"""

from collections.abc import Iterable
from contextlib import suppress
from itertools import islice

import msgspec

from microos._base import limits
from microos._base.telemetry.log_record import log_event
from microos._base.telemetry.span import INTERNAL
from microos._base.timing.backoff import Backoff
from microos._base.values.times import to_datetime
from microos._endpoints.endpoint import Endpoint
from microos.errors import LimitError, UnavailableError, UncertainError
from microos.sync._leader_task import BoundLeaderTask, LeaderTask
from microos.sync._lease import Lease
from microos.task._client.inspector import TaskInspector
from microos.task._functions.function import takes_tick
from microos.task._queue.schedules import ScheduleRecord
from microos.task._queue.state_machine import TaskStateMachine
from microos.task._records.commands import AdvanceSchedule, ScheduledRun, ScheduleSpec, Verdict
from microos.task._records.record import TIME_MAX, service_of
from microos.task._schedules.cron import CronExpression, CronSchedule

TIMEOUT = 5.0
POLL_INTERVAL = 0.05
RETRY_BACKOFF = Backoff(0.1, 5.0)

SILENT_FAILURES = 3
"""The number of consecutive failures that an ordinary Raft election may cause."""

TIMER_MIN = 0.001
"""The shortest sleep in seconds. One below the clock's resolution would never advance it."""

TIMER_MAX = 60.0
"""The longest sleep in seconds, because the timer misses clock steps and a laptop's sleep."""

CLOCK_CORRECTION = 3 * 3600.0
"""Like cron(8), a schedule treats a clock that goes back by more seconds than this as corrected.

Otherwise, a clock that was once a year ahead would silence the schedule for a year.
"""


def schedule_tasks(
    inspector: TaskInspector, declared: Iterable[tuple[Endpoint, CronSchedule]]
) -> list[BoundLeaderTask]:
    """Return a leader task for each schedule, so that one node at a time runs it."""
    tasks: list[BoundLeaderTask] = []
    for endpoint, schedule in declared:
        run = _Ticker(inspector, endpoint, _spec_of(schedule)).run
        task = LeaderTask(service_of(endpoint.name), endpoint.function, run)
        tasks.append((task, run))
    return tasks


async def wait_in_force(
    inspector: TaskInspector, declared: Iterable[tuple[Endpoint, CronSchedule]]
) -> None:
    """Wait until these declarations are the stored ones, so that every later tick counts."""
    clock = inspector.kernel.runtime.clock
    for endpoint, schedule in declared:
        while True:
            with suppress(UnavailableError, UncertainError):
                stored = (await inspector.read_schedule(endpoint.name, TIMEOUT)).schedule
                if stored and stored.spec == _spec_of(schedule):
                    break
            await clock.sleep(POLL_INTERVAL)


def _spec_of(schedule: CronSchedule) -> ScheduleSpec:
    catch_up = min(schedule.catch_up, TIME_MAX - 1)
    return ScheduleSpec(schedule.expression, schedule.timezone, schedule.overlap, catch_up)


class _Ticker:
    """Runs one schedule while this node leads its election."""

    def __init__(self, inspector: TaskInspector, endpoint: Endpoint, spec: ScheduleSpec) -> None:
        self._kernel = kernel = inspector.kernel
        self._clock = kernel.runtime.clock
        self._inspector = inspector
        self._endpoint = endpoint
        self._name = endpoint.name
        self._spec = spec
        self._expression = CronExpression(spec.expression, spec.timezone)

    async def run(self, lease: Lease) -> None:
        failures = 0
        while True:
            try:
                await self._advance_or_sleep(lease)
                failures = 0
            except (UnavailableError, UncertainError, LimitError) as error:
                if failures == SILENT_FAILURES:  # Warn only once in each outage.
                    log_event(
                        self._kernel.runtime.observe,
                        "warning",
                        "task.cron_stalled",
                        task=self._name,
                        reason=str(error),
                    )
                await self._sleep_until(self._clock.now() + RETRY_BACKOFF.delay(failures))
                failures += 1

    async def _advance_or_sleep(self, lease: Lease) -> None:
        """Bring the stored schedule up to date or, if it already is, wait for its next tick."""
        with self._kernel.telemetry.recorder.span(INTERNAL, "task.cron"):
            reading = await self._inspector.read_schedule(self._name, TIMEOUT)
        read_at = self._clock.now()
        stored = reading.schedule
        now = reading.now  # This node's own wall clock may be wrong.
        # If the lease outlived the read, the command can't overwrite a successor's.
        lease.check()
        if stored is None:
            await self._advance(None, max(now, 0.0))
        elif stored.cursor > now + CLOCK_CORRECTION:
            # The clock has been corrected, which is the only reason to move the cursor back.
            await self._advance(stored, now)
        elif stored.spec != self._spec or stored.next_tick <= now:
            # A clock that is slightly behind must not rewind the cursor, or a tick could repeat.
            await self._advance(stored, max(now, stored.cursor))
        else:
            await self._sleep_until(read_at + max(stored.next_tick - now, TIMER_MIN))

    async def _sleep_until(self, at: float) -> None:
        """Sleep until either the monotonic clock or the wall clock says that it is time."""
        clock = self._clock
        wall = clock.wall() + at - clock.now()
        await clock.sleep_until(min(at, clock.now() + TIMER_MAX))
        while clock.now() < at and clock.wall() < wall:
            await clock.sleep_until(min(at, clock.now() + TIMER_MAX))

    async def _advance(self, stored: ScheduleRecord | None, now: float) -> None:
        """Move the cursor to `now`, and enqueue the latest tick that it passes, if any."""
        if stored is None:  # The schedule starts now, so it has no earlier ticks to settle.
            expected_cursor = None
            tick = None
            missed = 0
        else:
            expected_cursor = stored.cursor
            tick, missed = self._settle(stored, now)

        command = AdvanceSchedule(
            name=self._name,
            expected_cursor=expected_cursor,
            spec=self._spec,
            cursor=now,
            # Without a further tick, `next_tick` returns infinity, which a command can't carry.
            next_tick=min(self._expression.next_tick(now), TIME_MAX - 1),
            missed=missed,
            keeps_failures=True,
        )
        if tick is None:
            verdict = await self._commit(command)
        else:
            verdict = await self._enqueue(command, tick)

        if verdict == "full":
            raise LimitError(
                f"cannot run the schedule of {self._name}: its share of `task.quota` is used up, "
                f"the service already has {limits.SERVICE_SCHEDULES_MAX} "
                f"schedules, or the cluster has {limits.SCHEDULES_MAX}"
            )
        # A command is ignored if another one moved the cursor first. It has then skipped no ticks.
        has_moved_cursor = verdict != "ignored"
        if has_moved_cursor and missed:
            self._warn(missed, "no instance of the service could enqueue them in time")
        if verdict == "overlapped":
            self._warn(1, "an earlier run is still queued or running")

    def _settle(self, stored: ScheduleRecord, now: float) -> tuple[float | None, int]:
        """Return the tick to run, if any, and the number of ticks that won't be run."""
        try:
            # The ticks up to now belong to the stored declaration, even if ours replaces it.
            expression = CronExpression(stored.spec.expression, stored.spec.timezone)
        except ValueError:  # The previous instance had another time zone database.
            expression = self._expression
        passed = list(islice(expression.ticks(stored.cursor, now), limits.CRON_MISSED_MAX))
        catch_up_from = max(stored.cursor, now - self._spec.catch_up)
        tick = expression.last_tick(catch_up_from, now)
        if tick is None:
            return None, len(passed)
        return tick, len(passed) - 1

    async def _enqueue(self, command: AdvanceSchedule, tick: float) -> Verdict:
        time = to_datetime(tick)
        id = f"{self._name}@{time:%Y-%m-%dT%H:%M:%SZ}"
        arguments = self._endpoint.encode((time,) if takes_tick(self._endpoint) else ())
        with self._kernel.telemetry.recorder.span("publish", self._name, {"task": id}) as span:
            run = ScheduledRun(id, arguments, span.encode_event_context())
            return await self._commit(msgspec.structs.replace(command, run=run))

    async def _commit(self, command: AdvanceSchedule) -> Verdict:
        result = await self._kernel.log.execute(TaskStateMachine, command, timeout=TIMEOUT)
        return result.verdicts[0]

    def _warn(self, count: int, reason: str) -> None:
        log_event(
            self._kernel.runtime.observe,
            "warning",
            "task.cron_ticks_skipped",
            task=self._name,
            count=count,
            reason=reason,
        )
