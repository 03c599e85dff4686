"""The leader's scheduler, which publishes tasks and delayed events when they are due.

    one timer ─▶ publish the due tasks ─▶ `AdvanceTasks` records their positions

No transaction spans the event log and the tasks' state machine. A leader that fails between the two
steps therefore leaves its tasks scheduled, and the next one publishes them again.
Workers discard the duplicates when they claim a task, and the event store discards those of a
delayed event by its ID. Kafka doesn't, so there a delayed event is published at least once.

An event can also disappear before it is handled, usually because it expires while no worker is
running. The scheduler looks for such tasks whenever a task's workers change, and periodically while
workers have a backlog, and schedules them again.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import islice
from math import inf

from microos._base import limits
from microos._base.backoff import Backoff
from microos._base.codec import encode
from microos._cluster.consensus.batches import in_batches
from microos._telemetry.log_record import log_event
from microos._telemetry.span_recorder import INTERNAL
from microos.errors import MicroosError, OverloadedError, RejectedError
from microos.event._group_machine import GroupChanged
from microos.event._parts import EventParts
from microos.event._record import EventRecord, decode_record, key_hash
from microos.event._topic import TASK_PREFIX
from microos.raft.diagnostics import BecameLeader
from microos.task._machine import AdvanceTasks, TaskMachine
from microos.task._record import EARLIER_ATTEMPTS, SERIAL, TaskRecord
from microos.task._store import TaskStore, no_worker_message

TIMEOUT = 5.0
"""Seconds to wait for events to be stored, or for a command to be committed."""

RETRY_BACKOFF = Backoff(0.1, 5.0)

REJECTED_DELAY = 5.0
"""Seconds before the scheduler republishes events that were rejected, for example by a quota."""

SHRINK_FACTOR = 8
"""A rejected batch is followed by an attempt to publish this many times fewer events."""

LINGER, LINGER_BELOW = 0.025, 64
"""If fewer tasks than this became due during a step, the next waits this many seconds for more.

A batch takes four commits whatever its size, so a steady stream of single tasks would otherwise
cost five commits per task. A task that finds the scheduler idle is never held back.
"""

TIMER_MAX = 60.0
"""The longest sleep in seconds, because the timer misses clock steps and a laptop's sleep."""

EXPIRY_SLACK = 1.0
"""Seconds for which expired tasks may linger, so that one command removes many of them."""

AUDIT_INTERVAL = 30.0
"""Seconds between searches for lost events while workers have a backlog."""

WARNING_INTERVAL = 600.0
"""The minimum number of seconds between two warnings about the same problem."""


class TaskScheduler:
    """Runs on every member, and acts while that member is the Raft leader."""

    def __init__(self, store: TaskStore, events: EventParts) -> None:
        self._kernel = kernel = store.kernel
        self._clock = kernel.runtime.clock
        self._settings = kernel.settings.task
        self._store = store
        self._machine = store.machine
        self._events = events
        self._groups = events.consumer_groups.machine
        self._audit_at = inf
        """When to look for lost events next, on the node's clock."""
        self._is_new_leader = False
        self._unclaimed: set[str] = set()
        """The functions with due tasks but no workers, whose service may merely be starting."""
        self._warned_at: dict[object, float] = {}

    def register(self) -> None:
        """Register with the kernel, which runs the scheduler once it has started."""
        kernel = self._kernel
        kernel.telemetry.subscribe(BecameLeader, self._on_elected)
        kernel.telemetry.subscribe(GroupChanged, self._on_group_changed)
        kernel.tasks.on_start(self._run)

    def _on_elected(self, event: BecameLeader) -> None:
        self._is_new_leader, self._audit_at = True, -inf
        self._store.wake()

    def _on_group_changed(self, event: GroupChanged) -> None:
        if event.group.startswith(TASK_PREFIX):
            self._audit_at = -inf
            self._store.wake()

    async def _run(self) -> None:
        failures, evicted = 0, 0
        while True:
            if (delay := self._delay()) > 0:
                evicted = evicted if self._kernel.log.leads() else self._machine.evicted
                with self._clock.timeout_at(self._clock.now() + delay):
                    await self._store.changed.wait()
                continue
            try:
                with self._kernel.telemetry.recorder.span(INTERNAL, "task.schedule"):
                    await self._step()
                failures, due = 0, self._machine.due(self._clock.wall())
                if 0 < len([*islice(due, LINGER_BELOW)]) < LINGER_BELOW:
                    await self._clock.sleep_until(self._clock.now() + LINGER)
            except MicroosError as error:
                if failures and self._kernel.log.leads():
                    log_event(
                        partial(self._warn, "stalled"),
                        "warning",
                        "task.tasks_stalled",
                        reason=str(error),
                    )
                await self._clock.sleep_until(self._clock.now() + RETRY_BACKOFF.delay(failures))
                failures += 1
            if self._machine.evicted > evicted:
                log_event(
                    partial(self._warn, "evicted"),
                    "warning",
                    "task.task_results_evicted",
                    advice="raise `task.quota` or lower `task.result_ttl` on the voters",
                )
            evicted = self._machine.evicted

    def _delay(self) -> float:
        """Return the number of seconds until there is work to do."""
        machine, settings, now = self._machine, self._settings, self._clock.now()
        if not self._kernel.log.leads():
            return inf
        # A new leader's first command lets the state machine notice a restore.
        if (self._is_new_leader and len(machine)) or (
            (machine.quota, machine.result_ttl) != (settings.quota, settings.result_ttl)
        ):
            return 0.0
        if any(map(self._store.has_workers, machine.awaited_names())):
            self._audit_at = min(self._audit_at, now + AUDIT_INTERVAL)
        else:
            self._audit_at = inf
        next_time = min(machine.next_due, machine.next_expiry + EXPIRY_SLACK)
        delay = min(next_time - self._clock.wall(), self._audit_at - now)
        # A timer that is shorter than the clock's resolution would never advance it.
        return delay if delay <= 0 or delay == inf else min(max(delay, 0.001), TIMER_MAX)

    async def _step(self) -> None:
        if self._is_new_leader:
            # A leader that is still replaying the log would publish old delayed events again.
            await self._kernel.log.barrier(timeout=TIMEOUT)
        lost: list[tuple[str, int]] = []
        if self._clock.now() >= self._audit_at:
            self._audit_at = inf
            try:
                lost = await self._find_lost()
            except MicroosError:
                self._audit_at = self._clock.now() + RETRY_BACKOFF.delay(10)
            if len(lost) == limits.EVENT_BATCH_SIZE:
                self._audit_at = -inf
            if not lost and self._delay() > 0:
                return
        published, postponed = await self._publish_due()
        quota, ttl = self._settings.quota, self._settings.result_ttl
        command = AdvanceTasks(
            self._clock.wall(), quota, ttl, tuple(published), tuple(postponed), tuple(lost)
        )
        await self._kernel.log.execute(TaskMachine, command, timeout=TIMEOUT)
        self._is_new_leader = False

    async def _publish_due(self) -> tuple[list[tuple[str, int, int]], list[tuple[str, float]]]:
        """Publish a batch of due tasks, and return those that were published and postponed."""
        due = self._machine.due(self._clock.wall())
        batch = next(in_batches(due, lambda each: (encode(each),)), [])
        published: list[tuple[str, int, int]] = []
        postponed: list[tuple[str, float]] = []
        # A broker's outage must not hold back the tasks, which don't depend on it.
        external = {id for id, task in batch if task.is_event and self._is_in_broker(task)}
        parts = [[each for each in batch if (each[0] in external) == x] for x in (True, False)]
        parts, retry_at = [*filter(None, parts)], self._clock.wall() + REJECTED_DELAY
        while parts:
            part = parts.pop()
            names = dict.fromkeys(task.name for _, task in part)
            records = [_event_of(id, task) for id, task in part]
            try:
                positions = await self._events.writer.append(
                    TASK_PREFIX + "due", records, TIMEOUT, is_relayed=True
                )
            except (RejectedError, OverloadedError) as error:
                # Only delayed events have IDs, and so depend on room in the deduplication window.
                if isinstance(error, OverloadedError) and not any(record.id for record in records):
                    raise
                if len(names) > 1:  # One topic's quota must not hold back the others.
                    parts += ([each for each in part if each[1].name == name] for name in names)
                else:
                    log_event(
                        partial(self._warn, "stalled"),
                        "warning",
                        "task.tasks_stalled",
                        reason=str(error),
                    )
                    # The batch as a whole may be larger than the topic's quota will ever allow.
                    kept = max(1, len(part) // SHRINK_FACTOR) if len(part) > 1 else 0
                    postponed += ((id, retry_at) for id, _ in part[kept:])
                    parts += [part[:kept]] if kept else []
                continue
            except MicroosError as error:
                if part[0][0] not in external:
                    raise
                log_event(
                    partial(self._warn, "stalled"),
                    "warning",
                    "task.tasks_stalled",
                    reason=str(error),
                )
                postponed += ((id, self._clock.wall() + REJECTED_DELAY) for id, _ in part)
                continue
            for (id, task), position in zip(part, positions, strict=True):
                published.append((id, task.serial, position))
        for name in dict.fromkeys(task.name for _, task in batch if not task.is_event):
            if not (self._store.has_workers(name) or name in self._unclaimed):
                self._unclaimed.add(name)
                at = self._clock.now() + self._kernel.settings.monitor.consumer_delay
                self._clock.call_at(at, partial(self._warn_if_unknown, name))
        return published, postponed

    def _is_in_broker(self, task: TaskRecord) -> bool:
        return self._events.writer.is_in_broker(task.name)

    def _warn_if_unknown(self, name: str) -> None:
        self._unclaimed.remove(name)
        if self._machine.oldest_awaiting(name) and not self._store.has_workers(name):
            log_event(
                partial(self._warn, name),
                "warning",
                "task.task_unknown",
                task=name,
                reason=no_worker_message(name),
            )

    async def _find_lost(self) -> list[tuple[str, int]]:
        """Return some of the tasks whose events are gone, or that their group has read past."""
        # Only this method's caller records new positions, so none can appear during the search.
        with self._events.read_timeout("search", TIMEOUT):
            first = await self._events.failures.oldest_position()
        if first is None:
            first = 1 << 63

        def lost() -> Iterator[tuple[str, int]]:
            for name in filter(self._store.has_workers, self._machine.awaited_names()):
                group = self._groups.groups[TASK_PREFIX + name]
                is_handled = group.progress()
                until = max(first, *(each.progress.position for each in group.partitions))
                for id, position in self._machine.awaiting_delivery(name, until):
                    if position < first or is_handled(position, key_hash(id, position)):
                        yield id, position

        return list(islice(lost(), limits.EVENT_BATCH_SIZE))

    def _warn(self, subject: str, source: str, warning: object) -> None:
        """Report a warning, unless one about `subject` was reported within `WARNING_INTERVAL`."""
        now = self._clock.now()
        if now >= self._warned_at.get(subject, -inf) + WARNING_INTERVAL:
            if len(self._warned_at) >= limits.EVENT_GROUPS_MAX:
                self._warned_at.clear()
            self._warned_at[subject] = now
            self._kernel.runtime.observe(source, warning)


def _event_of(id: str, task: TaskRecord) -> EventRecord:
    if task.is_event:
        return decode_record(task.payload)
    # The event has no ID, because the deduplication window would limit the rate of tasks.
    metadata = {SERIAL: str(task.serial)}
    if task.attempts:
        metadata[EARLIER_ATTEMPTS] = str(task.attempts)
    return EventRecord(
        TASK_PREFIX + task.name, id, "", 0, "", task.payload, "", metadata, task.span
    )
