"""Stores the records of tasks and delayed events, with their indexes and their quota.

    waiting or running    never removed, and limited by `exceeds_share`
    failed                kept until it is retried or deleted, and limited by `failures.py`
    finished              whole until `result_ttl`, or until its space is needed
    remembered            only its ID and outcome (`finished_ids.py`); see `make_room_for_id`

Under the rules of format 6 (see `TaskTableState.keeps_failures`), a failed compensation is part of
the backlog, any other failure is finished, and IDs make room for newer ones at any age.

Records and index entries are stored as `bytes`, which halves their size and hides them from the
garbage collector. An index entry is a big-endian sort key followed by the task's key.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from math import inf
from struct import Struct
from typing import Any, Literal

import msgspec
from sortedcontainers import SortedList  # type: ignore[import-untyped]

from microos._base import limits
from microos._kernel.consensus.retention import RetentionClock
from microos.task._queue.failures import Failures, is_unresolved
from microos.task._queue.finished_ids import ID_SIZE, FinishedIds, FinishedIdsState
from microos.task._records.celery_message import MessageKind, message_kind
from microos.task._records.commands import TaskLimits
from microos.task._records.record import (
    CANCELLED_DEPENDENCY,
    DECLARED_ERROR,
    FINISHED,
    HANDLED,
    WAITING,
    Number,
    Subqueue,
    TaskRecord,
    decode_task,
    encode_task,
    is_event_key,
    is_scheduled_run,
    service_of,
)

RECORD_OVERHEAD = 250
"""The bytes of memory that a task needs in addition to its key and its encoded record."""

INDEX_OVERHEAD = 120
"""The part of that which a kept failure doesn't need, because it is in no sorted index."""

DEPENDENCY_OVERHEAD = 400
"""The bytes of memory that one edge in `Dependencies` needs."""

SHARE_OF_FREE_SPACE = 7
"""A function's backlog may take this many times the space that it leaves free.

One function alone can therefore use 7/8 of the quota, and there is always room for the next.

Source: Choudhury and Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches"
(IEEE/ACM Transactions on Networking, 1998).
"""

RUNNING_SHARE_OF_FREE_SPACE = 63
"""The same for steps and compensations, so that a full queue leaves its tasks room to finish."""

SAGAS_SHARE_OF_FREE_SPACE = 1 / 2
"""A function may start a saga while its unfinished ones take less than this part of the free space.

In an outage, a whole backlog would otherwise stop halfway, and none would have room to finish.
"""

IDS_SHARE_OF_FREE_SPACE = 1 / 8
"""While `remembered_ids` is used up, a function gets no new IDs if its own take this part."""

RESULTS_RESERVE = 1 / 8
"""The part of the space that the backlogs leave in which results outrank finished failures.

Without it, one function's failures could fill the quota, and every new result would be dropped by
the very command that stores it.
"""

ID_MEMORY_MIN = 3600.0
"""Seconds for which the application's own IDs are never forgotten, unless `result_ttl` is less."""

FAILED_RUNS_MAX = 10
"""The number of failed runs that a cron schedule keeps."""

REMOVALS_MAX = 4096
"""The number of finished tasks that one command may remove, so that it can't block the loop."""

BYTES_PER_WORK_UNIT = 256
"""How much of a stored task a command can read for one unit of its `WORK_MAX`."""

BRIEF_ERROR_LENGTH = 80
"""How much of an error a waiting task keeps if its function has used up its share of the quota."""

DETAILS_DROPPED = "only its outcome was kept, because of `task.quota` or `task.result_ttl`"

CANCELLED_FATE = "was cancelled"
"""How the error of a task ends whose dependency was cancelled or has expired."""

Index = Any
"""A `SortedList` of entries."""

RunStage = Literal["active", "waiting", "failed"]
"""A schedule's run is queued or running, is waiting for a retry, or is a kept failure."""

_RAISED_IN_CELERY = re.compile(
    "TaskFailed: (?!WorkerLostError|TimeLimitExceeded|MaxRetriesExceededError"
    "|ContentDisallowed|DecodeError"  # It has never run.
    "|Reject:|LimitError|OperationalError)"  # It may have failed to send its retry or next step.
)
"""Matches the error of a Celery task that has raised. Format 6 lacks `HANDLED`."""

_sort_key = Struct(">BQQ")
"""A rank, a time in microseconds and a serial number."""


class TaskTableState(msgspec.Struct, array_like=True):
    limits: TaskLimits = TaskLimits()
    records: dict[str, bytes] = {}
    """By key, in the order of their serial numbers."""
    own_ids: FinishedIdsState = msgspec.field(default_factory=FinishedIdsState)
    generated_ids: FinishedIdsState = msgspec.field(default_factory=FinishedIdsState)
    """Kept apart, so that a flood of anonymous tasks can't weaken anyone's deduplication."""
    evicted: Number = 0
    """The number of finished tasks that have been reduced to their outcome."""
    forgotten: Number = 0
    """The number of the application's own IDs that were forgotten before `result_ttl`."""
    forgotten_at: float = 0.0
    forgotten_age: float = 0.0
    """When that last happened, on the state machine's uptime, and the ID's age, in seconds."""
    keeps_failures: bool = False
    """Whether failures and recent IDs are kept, and new work is refused when they lack room.

    Every new command that could remove something turns this on first. Those of format 6 and earlier
    lack the field, and must replay to the same state.
    """
    succeeded_dependencies: dict[str, Number] = {}
    """The tasks that have succeeded since a dependent failed, with the serial number at the time.

    The dependent may be retried long after their records have expired.
    """


@dataclass
class _FinishedTasks:
    """Indexes of the tasks that may go, oldest first, and the bytes of the completed ones."""

    completed: Index = field(default_factory=SortedList)
    """The tasks that have succeeded, been cancelled or ended with a declared error."""
    failed: Index = field(default_factory=SortedList)
    held: Index = field(default_factory=SortedList)
    """In format 6, the failed tasks whose arguments didn't fit. They aren't in `failed`."""
    completed_size: int = 0

    def account(self, key: str, task: TaskRecord, size: int) -> None:
        """Add a task, or remove it if `size` is negative."""
        if task.state == "failed" and not task.has_declared_error:
            index = self.held if task.is_held else self.failed
        else:
            index = self.completed
            self.completed_size += size
        entry = _entry(key, task, task.retained_since or 0)
        if size > 0:
            index.add(entry)
        else:
            index.remove(entry)

    def first_to_evict(self, space: int) -> Index:
        """Return the index whose oldest task has to make room next (see `RESULTS_RESERVE`)."""
        if self.failed and self.completed_size <= RESULTS_RESERVE * space:
            return self.failed
        return self.completed or self.failed or self.held


class TaskTable:
    """The tasks by key. All changes go through `put` and `remove`, which maintain the indexes."""

    def __init__(self, state: TaskTableState) -> None:
        self.state = state
        self._own_ids = FinishedIds(state.own_ids)
        self._generated_ids = FinishedIds(state.generated_ids)

        # Everything below is derived from the records, and is rebuilt instead of being stored.
        self.size = 0
        """The number of bytes that all records take."""
        self.backlog_size = 0
        """The part of `size` that belongs to waiting and running tasks."""
        self.backlogs: Counter[str] = Counter()
        """`backlog_size`, broken down by function or topic."""
        self._account_backlogs: Counter[str] = Counter()
        """The part of `backlog_size` that each account has enqueued."""
        self.scheduled_backlogs: Counter[str] = Counter()
        """The part of `backlogs` whose tasks are waiting for their time."""
        self._saga_backlogs: Counter[str] = Counter()
        """The part of `backlogs` whose tasks have stored a step or a compensation."""
        self.counts: Counter[tuple[str, str]] = Counter()
        """The number of tasks by function and state, and the others in `TaskCounts`."""
        self.messages: Counter[MessageKind] = Counter()
        """The number of Celery's messages that have yet to start, for the lengths of its queues."""

        self.queues: dict[str, dict[Subqueue, Index]] = {}
        """The queued tasks by function and subqueue, next to run first."""
        self.changed_queues: set[str] = set()
        """The functions whose queues the current command has changed."""
        self.under_review: Index = SortedList()
        """The waiting tasks whose arguments didn't fit a worker, by their `review_at`."""
        self.delayed_tasks: Index = SortedList()
        """The scheduled and retrying tasks, by the time at which they are due."""
        self.delayed_events: Index = SortedList()
        """The delayed events, by the time at which they are due."""
        self._events_by_topic: Index = SortedList()
        """The same by topic, and then by the time at which they were first due."""
        self.expiring: Index = SortedList()
        """The waiting tasks that have an expiry time, by that time."""
        self.compensating: Index = SortedList()
        """The compensations that have been released and haven't finished, oldest first."""
        self.failures = Failures()
        self._runs: dict[tuple[str, RunStage], dict[str, tuple[float, int]]] = {}
        """The keys of the schedules' runs, each with the time of its failure and its serial."""
        self._finished = _FinishedTasks()

        for key, data in state.records.items():
            self._index(key, decode_task(data), data)
        self.changed_queues.clear()

    def __len__(self) -> int:
        return len(self.state.records)

    # Reads.

    def get(self, key: str) -> TaskRecord | None:
        data = self.state.records.get(key)
        return None if data is None else decode_task(data)

    def __getitem__(self, key: str) -> TaskRecord:
        return decode_task(self.state.records[key])

    def running(self, key: str, name: str, fence: int) -> TaskRecord | None:
        """Return a function's task, or None unless this is the number of its running attempt."""
        task = self.get(key)
        if task is None or task.state != "running" or task.name != name:
            return None
        return task if task.fence == fence else None

    def recall(self, key: str) -> TaskRecord | None:
        """Like `get`, but also make up a record for a task of which only the outcome is left."""
        if (task := self.get(key)) is not None:
            return task
        remembered = self._own_ids.find(key)
        has_own_id = remembered is not None
        if not has_own_id:
            remembered = self._generated_ids.find(key)
        if remembered is None:
            return None
        name, has_succeeded = remembered
        task = TaskRecord(name, has_own_id=has_own_id, error=DETAILS_DROPPED, reason="dropped")
        task.state = "succeeded" if has_succeeded else "failed"
        return task

    def knows(self, key: str) -> bool:
        """Return whether `recall` would find a task, without decoding it."""
        if key in self.state.records:
            return True
        return bool(self._own_ids.find(key) or self._generated_ids.find(key))

    def work_to_read(self, key: str) -> int:
        return 1 + len(self.state.records.get(key, b"")) // BYTES_PER_WORK_UNIT

    def functions(self) -> set[str]:
        """Return the functions that have a stored or remembered task."""
        names = {name for name, _ in self.counts}
        return names.union(self._own_ids.numbers, self._generated_ids.numbers) - {""}

    def services(self) -> list[str]:
        return sorted(set(map(service_of, self.functions())))

    def keys_with_id(self, id: str, services: Iterable[str]) -> list[str]:
        """Return the key of each of these services' task with this ID."""
        keys = [f"{service}\0{id}" for service in services]
        return list(filter(self.knows, keys))

    def queued_since(self, name: str) -> float:
        """Return the Unix time at which a function's oldest queued task became runnable."""
        oldest = inf
        for queue in self.queues.get(name, {}).values():
            position = 0
            while position < len(queue):  # Visit the head of each priority.
                entry = queue[position]
                oldest = min(oldest, time_of(entry))
                rank = entry[0]
                position = queue.bisect_left(bytes([rank + 1]))
        return oldest

    def delayed_events_of(self, topic: str) -> Iterator[str]:
        """Yield the keys of a topic's delayed events, in the order in which they were first due."""
        prefix = _prefix(topic)
        for entry in self._events_by_topic.irange(prefix):
            if not entry.startswith(prefix):
                return
            yield key_of(entry.removeprefix(prefix))

    def runs(self, name: str, stage: RunStage) -> list[str]:
        """Return the keys of a schedule's runs, oldest first."""
        runs = self._runs.get((name, stage), {})
        return sorted(runs, key=runs.__getitem__)

    def has_active_run(self, name: str, besides: str = "") -> bool:
        return any(key != besides for key in self._runs.get((name, "active"), ()))

    # Writes.

    def put(self, key: str, task: TaskRecord) -> None:
        records = self.state.records
        before = None
        if (data := records.get(key)) is not None:
            before = decode_task(data)
            self._unindex(key, before, data)
            if before.serial != task.serial:
                del records[key]  # This moves it to the end.
        data = encode_task(task)
        records[key] = data
        self._index(key, task, data)
        if before is not None and before.after:
            self._forget_dependencies(before)

    def queue(self, key: str, task: TaskRecord, now: float) -> None:
        """Queue a task behind those that are already waiting for a worker."""
        task.due = now
        task.state = "queued"
        self.put(key, task)

    def remove(self, key: str) -> None:
        """Forget a task entirely, so that its ID is free."""
        if (data := self.state.records.pop(key, None)) is not None:
            task = decode_task(data)
            self._unindex(key, task, data)
            self._forget_dependencies(task)
        else:
            self._own_ids.erase(key)
            self._generated_ids.erase(key)

    def remember(self, key: str, task: TaskRecord, now: float) -> None:
        """Replace a finished task's record with its outcome."""
        self.remove(key)
        if task.frees_id:
            return
        ids = self._own_ids if task.has_own_id else self._generated_ids
        name = "" if is_event_key(key) else task.name
        finished_at = now if task.retained_since is None else task.retained_since
        is_added = ids.add(key, name, task.state == "succeeded", finished_at)
        if not is_added and task.has_own_id:
            self._count_forgotten(now, finished_at)

    # Failures.

    def start_keeping_failures(self, serial: int) -> None:
        """Leave the rules of format 6 behind, and apply the new ones to the stored failures."""
        failures = {key: task for key in self.state.records if is_unresolved(task := self[key])}
        for key, task in failures.items():
            self._unindex(key, task, self.state.records[key])
        self.state.keeps_failures = True
        for key, task in failures.items():
            if service_of(task.name) == "celery" and _RAISED_IN_CELERY.match(task.error):
                task.reason = HANDLED
                self.state.records[key] = encode_task(task)
            elif task.reason == "dependency" and task.error.endswith(CANCELLED_FATE):
                task.reason = CANCELLED_DEPENDENCY
                self.state.records[key] = encode_task(task)
            self._index(key, task, self.state.records[key])

        for key in sorted(self.failures.dependents):
            if (dependency := self.recall(key)) is not None and dependency.state == "succeeded":
                self.note_success(key, serial)
        for name in sorted(name for name, stage in self._runs if stage == "failed"):
            self.remove_old_failed_runs(name)

    def is_kept(self, task: TaskRecord) -> bool:
        """Return whether a task is a failure that stays until it is retried or deleted."""
        return self.state.keeps_failures and is_unresolved(task)

    def is_id_free(self, task: TaskRecord, now: float) -> bool:
        """Return whether a task is a kept failure that has to yield its ID to a new task."""
        # Other records refer to a compensation by its key, and nobody has chosen its ID.
        if not self.is_kept(task) or task.compensates is not None:
            return False
        return (task.retained_since or 0.0) + self.state.limits.result_ttl <= now

    def has_too_many_failures(self, task: TaskRecord) -> bool:
        """Return whether the failures of a task's function have filled their room."""
        if not self.failures.size:
            return False
        return self.failures.fraction_used((task.name, task.wrapped), self.state.limits.quota) >= 1

    def remove_old_failed_runs(self, name: str, keep: str = "") -> None:
        """Keep only a schedule's latest failures, and fewer if `doctor` would warn of their size.

        Args:
            keep: The key of the run that has just failed. By default, the latest is kept.
        """
        runs = self.runs(name, "failed")
        runs.remove(keep or runs[-1])
        for position, key in enumerate(runs):
            is_crowded = self.failures.fraction_used((name, ""), self.state.limits.quota) >= 1 / 2
            if len(runs) - position < FAILED_RUNS_MAX and not is_crowded:
                break
            self.remove(key)

    def note_success(self, key: str, serial: int) -> None:
        if key in self.failures.dependents:
            self.state.succeeded_dependencies[key] = serial

    def unmet_dependencies(self, task: TaskRecord) -> tuple[str, ...]:
        """Return what a retry of a task has to wait for."""
        # A success from before the task was enqueued is that of an earlier task with the same ID.
        enqueued_as, _ = task.origin
        succeeded = self.state.succeeded_dependencies
        return tuple([key for key in task.after if succeeded.get(key, -1) < enqueued_as])

    def _forget_dependencies(self, task: TaskRecord) -> None:
        for key in task.after:
            if key not in self.failures.dependents:
                self.state.succeeded_dependencies.pop(key, None)

    # The quota.

    @property
    def free(self) -> int:
        """The bytes of the quota that are unused, or that results would give up."""
        quota = self.state.limits.quota
        return quota - self.backlog_size - self.failures.overflow(quota) - self._ids_overflow

    @property
    def used(self) -> int:
        """The part of `size` that counts against the quota."""
        overflow = self.failures.overflow(self.state.limits.quota) + self._ids_overflow
        return self.size - self.failures.size + overflow

    def exceeds_share(self, key: str, task: TaskRecord, factor: int = SHARE_OF_FREE_SPACE) -> bool:
        """Return whether storing an unfinished task would exceed its function's share of the quota.

        The share is `factor` times the space that would stay free. Replacing a record with one that
        needs no more space is allowed even if the share is already exceeded.
        """
        growth = _cost(key, task, encode_task(task))
        if (data := self.state.records.get(key)) is not None:
            before = decode_task(data)
            if before.state not in FINISHED:
                growth -= _cost(key, before, data)
            elif task.retried_origin is not None and self.is_kept(before):
                # Failures that have filled the quota mustn't stand in the way of their own retry.
                overflow = self.failures.overflow(self.state.limits.quota)
                growth -= min(_cost(key, before, data), overflow)
        share = factor * (self.free - growth)
        # An account chooses its tasks' names, and would otherwise get a new share with each one.
        used = max(self.backlogs[task.name], self._account_backlogs[task.account])
        return growth > max(0, share - used)

    def shorten_errors_if_full(self, key: str, task: TaskRecord) -> None:
        """Drop the details of a task's failures if its function has used up its share or room.

        An outage can make a whole backlog fail, and the tracebacks would then outgrow the quota.
        """
        if self.is_kept(task):
            is_full = self.free <= 0 or self.has_too_many_failures(task)
        else:
            is_full = self.exceeds_share(key, task)
        if is_full:
            task.error = task.error[:BRIEF_ERROR_LENGTH]
            task.traceback = ""
            task.history = ()
            task.progress_data = b""
            task.data = b""

    def may_run_steps(self, task: TaskRecord) -> bool:
        if task.is_saga or task.compensates is not None:
            return True
        return self._saga_backlogs[task.name] < SAGAS_SHARE_OF_FREE_SPACE * self.free

    def largest_backlog(self) -> str:
        return max(sorted(self.backlogs), key=self.backlogs.__getitem__, default="")

    def largest_user(self) -> str:
        """Return the function or topic that takes the most of the quota, even with failures."""
        sizes = self.backlogs.copy()
        if self.failures.overflow(self.state.limits.quota):
            for (name, _), size in self.failures.sizes.items():
                sizes[name] += size
        return max(sorted(sizes), key=sizes.__getitem__, default="")

    def must_evict(self, now: float) -> bool:
        """Return whether `evict` has more to do."""
        quota = self.state.limits.quota
        if self.used > max(quota, quota - self.free):
            return True
        return self._must_forget(self._own_ids, now) or self._must_forget(self._generated_ids, now)

    def evict(self, now: float) -> None:
        """Reduce finished tasks to their outcomes until the quota is met."""
        for _ in range(REMOVALS_MAX):
            if self.used <= self.state.limits.quota:
                break
            index = self._finished.first_to_evict(self.free)
            if not index:
                break
            key = key_of(index[0])
            self.remember(key, self[key], now)
            self.state.evicted += 1
        self._forget_excess(self._own_ids, now)
        self._forget_excess(self._generated_ids, now)

    # The remembered IDs, which have a limit of their own.

    @property
    def _id_memory(self) -> float:
        return min(ID_MEMORY_MIN, self.state.limits.result_ttl)

    @property
    def _ids_overflow(self) -> int:
        """The bytes of the application's IDs that exceed their limit, and so use the quota."""
        if not self.state.keeps_failures:
            return 0
        return max(0, len(self._own_ids) - self.state.limits.remembered_ids) * ID_SIZE

    def make_room_for_id(self, name: str, now: float) -> bool:
        """Return whether a function's new ID from the application fits, after forgetting old ones.

        One busy function can fill the table with IDs that mustn't be forgotten yet. Refusing all
        IDs then would stop every other function too, so those may overflow into the quota, and we
        only refuse a function that holds many itself.

        Args:
            name: Empty for a delayed event. Topics are too many to be told apart.
        """
        ids = self._own_ids
        if not self.state.keeps_failures or len(ids) < max(1, self.state.limits.remembered_ids):
            return True
        self._forget_excess(ids, now)
        return not self._is_too_recent(ids, now) or self._fraction_of_id_share(name) < 1

    def _fraction_of_id_share(self, name: str) -> float:
        # Counting the overflow a second time keeps it from taking over half of the free space,
        # however many functions there are.
        share = IDS_SHARE_OF_FREE_SPACE * (self.free - self._ids_overflow)
        return self._own_ids.count_of(name) * ID_SIZE / share if share > 0 else inf

    def largest_id_user(self) -> str:
        """Return the function with the most own IDs, or an empty string for delayed events."""
        return max(sorted(self._own_ids.numbers), key=self._own_ids.count_of, default="")

    def fraction_of_ids_used(self, now: float) -> float:
        """Return about how close `largest_id_user` is to having its IDs refused, from 0 to 1."""
        recent = self._own_ids.estimate_newer(now - self._id_memory)
        fraction_of_table = recent / max(1, self.state.limits.remembered_ids)
        return min(fraction_of_table, self._fraction_of_id_share(self.largest_id_user()))

    def _is_too_recent(self, ids: FinishedIds, now: float) -> bool:
        """Return whether the oldest ID must not be forgotten yet."""
        is_protected = self.state.keeps_failures and ids is self._own_ids
        return is_protected and now - self._id_memory < ids.oldest_time < inf

    def _must_forget(self, ids: FinishedIds, now: float) -> bool:
        return len(ids) > self.state.limits.remembered_ids and not self._is_too_recent(ids, now)

    def _forget_excess(self, ids: FinishedIds, now: float) -> None:
        # More of them may go than one command can have evicted, so that an excess always shrinks.
        for _ in range(2 * REMOVALS_MAX):
            if not self._must_forget(ids, now):
                break
            if ids is self._own_ids:
                self._count_forgotten(now, ids.oldest_time)
            ids.remove_oldest()

    def _count_forgotten(self, now: float, finished_at: float) -> None:
        age = max(0.0, now - finished_at)
        if age < self.state.limits.result_ttl:
            self.state.forgotten += 1
            self.state.forgotten_at = now
            self.state.forgotten_age = age

    def next_removal(self, clock: RetentionClock | None) -> float:
        """Return when `result_ttl` next ends for a task, on the state machine's uptime."""
        ttl = self.state.limits.result_ttl
        oldest = min(first_time(self._finished.completed), first_time(self._finished.failed))
        due = oldest + ttl if clock is None else clock.when_aged(oldest, ttl)
        return min(due, self._own_ids.oldest_time + ttl, self._generated_ids.oldest_time + ttl)

    def remove_outdated(self, now: float, clock: RetentionClock | None) -> None:
        """Forget the tasks that finished more than `result_ttl` ago."""
        ttl = self.state.limits.result_ttl
        cutoff = now - ttl if clock is None else clock.cutoff(ttl)
        # Downtime counts for a result, but not for its ID. A task or an outbox's relay that was
        # stopped on Friday repeats its last `enqueue` on Monday, which must still be a duplicate.
        for index in (self._finished.completed, self._finished.failed):
            for key in keys_until(index, now - ttl, REMOVALS_MAX):
                self.remove(key)
            if first_time(index) > now - ttl:
                for key in keys_until(index, cutoff, REMOVALS_MAX):
                    self.remember(key, self[key], now)
        for ids in (self._own_ids, self._generated_ids):
            for _ in range(REMOVALS_MAX):
                if ids.oldest_time > now - ttl:
                    break
                ids.remove_oldest()

    # Indexes.

    def _index(self, key: str, task: TaskRecord, data: bytes) -> None:
        self._account(key, task, _cost(key, task, data), 1)
        if task.state == "queued":
            self.changed_queues.add(task.name)
            subqueues = self.queues.setdefault(task.name, {})
            if task.subqueue not in subqueues:
                subqueues[task.subqueue] = SortedList()
        for index, entry in self._entries(key, task):
            index.add(entry)

    def _unindex(self, key: str, task: TaskRecord, data: bytes) -> None:
        self._account(key, task, -_cost(key, task, data), -1)
        for index, entry in self._entries(key, task):
            index.remove(entry)
        if task.state == "queued":
            self.changed_queues.add(task.name)
            subqueues = self.queues[task.name]
            if not subqueues[task.subqueue]:
                del subqueues[task.subqueue]
            if not subqueues:
                del self.queues[task.name]

    def _account(self, key: str, task: TaskRecord, size: int, count: int) -> None:
        """Add a task to the sizes and counts, or subtract it if `size` and `count` are negative."""
        is_kept = task.state in FINISHED and self.is_kept(task)
        if is_kept:
            size -= count * (INDEX_OVERHEAD + len(key))
        self.size += size
        if is_kept:
            self.failures.account(key, task, size)
        elif task.state not in FINISHED or task.is_failed_compensation:
            self.backlog_size += size
            add_to(self.backlogs, task.name, size)
            if task.account:
                add_to(self._account_backlogs, task.account, size)
            if task.state == "scheduled":
                add_to(self.scheduled_backlogs, task.name, size)
            if task.steps or task.compensations:
                arguments = sum(each.size for each in task.compensations)
                add_to(self._saga_backlogs, task.name, size + count * arguments)
        else:
            self._finished.account(key, task, size)
        if (is_kept or task.state not in FINISHED) and is_scheduled_run(key, task):
            self._account_run(key, task, count)
        if not is_event_key(key):
            add_to(self.counts, (task.name, task.state), count)
            if kind := message_kind(task):
                add_to(self.messages, kind, count)
        if task.is_held and task.compensates is None:
            add_to(self.counts, (task.name, "held"), count)
        if task.compensates is not None and task.is_failed_compensation:
            add_to(self.counts, (task.name, "failed_compensations"), count)
            if task.state == "cancelled":
                add_to(self.counts, (task.name, "cancelled_compensations"), count)
        elif task.reason in (DECLARED_ERROR, CANCELLED_DEPENDENCY):  # Neither needs an alert.
            add_to(self.counts, (task.name, "declared_errors"), count)
        elif task.compensations and task.state == "failed":
            add_to(self.counts, (task.name, "compensated"), count)
        if is_kept and task.wrapped:
            add_to(self.counts, (task.name, "wrapped"), count)
        if task.is_overdue:
            add_to(self.counts, (task.name, "overdue"), count)
        if task.was_handed_back and task.state not in FINISHED:
            add_to(self.counts, (task.name, "handed_back"), count)

    def _account_run(self, key: str, task: TaskRecord, count: int) -> None:
        stage: RunStage = "failed" if task.is_finished else "waiting"
        if task.state in ("queued", "running"):
            stage = "active"
        runs = self._runs.setdefault((task.name, stage), {})
        if count > 0:
            runs[key] = (task.retained_since or 0.0, task.serial)
        else:
            del runs[key]
        if not runs:
            del self._runs[task.name, stage]

    def _entries(self, key: str, task: TaskRecord) -> Iterator[tuple[Index, bytes]]:
        """Yield the indexes in which an unfinished task belongs, each with its entry."""
        if task.state == "queued":
            rank = limits.TASK_PRIORITY_MAX - task.priority
            queue = self.queues[task.name][task.subqueue]
            yield queue, _entry(key, task, task.runnable_since, rank)
        elif task.state in ("scheduled", "retrying"):
            index = self.delayed_events if is_event_key(key) else self.delayed_tasks
            yield index, _entry(key, task, task.due or 0.0)
            if is_event_key(key):
                yield self._events_by_topic, _prefix(task.name) + _entry(key, task, task.enqueued)
        if task.compensates is not None and task.state not in (*FINISHED, "blocked"):
            yield self.compensating, _entry(key, task, task.enqueued)
        if task.expires is not None and task.state in WAITING:
            yield self.expiring, _entry(key, task, task.expires)
        if task.routing.review_at is not None and task.state in WAITING:
            yield self.under_review, _entry(key, task, task.routing.review_at)

    def check(self) -> None:
        rebuilt = TaskTable(self.state)
        for name, value in vars(self).items():
            if isinstance(value, FinishedIds | Failures):
                assert vars(value) == vars(getattr(rebuilt, name))
            else:
                assert value == getattr(rebuilt, name), name
        assert self.state.succeeded_dependencies.keys() <= self.failures.dependents.keys()


def add_to(counter: Counter[Any], key: object, amount: int) -> None:
    """Change a count, and drop it at zero so that the counter doesn't grow forever."""
    total = counter.get(key, 0) + amount
    if total:
        counter[key] = total
    else:
        counter.pop(key, None)


def _cost(key: str, task: TaskRecord, data: bytes) -> int:
    return RECORD_OVERHEAD + 2 * len(key) + len(data) + DEPENDENCY_OVERHEAD * len(task.after)


def _entry(key: str, task: TaskRecord, time: float, rank: int = 0) -> bytes:
    return _sort_key.pack(rank, int(time * 1e6), task.serial) + key.encode()


def _prefix(topic: str) -> bytes:
    return topic.encode() + b"\0"


def key_of(entry: bytes) -> str:
    return entry[_sort_key.size :].decode()


def priority_of(entry: bytes) -> int:
    return limits.TASK_PRIORITY_MAX - entry[0]


def time_of(entry: bytes) -> float:
    _, microseconds, _ = _sort_key.unpack_from(entry)
    return float(microseconds / 1e6)


def first_time(index: Index) -> float:
    return time_of(index[0]) if index else inf


def keys_until(index: Index, time: float, limit: int) -> list[str]:
    """Return the first keys of an index, up to and including a time."""
    keys: list[str] = []
    for entry in index.islice(stop=limit):
        if time_of(entry) > time:
            break
        keys.append(key_of(entry))
    return keys
