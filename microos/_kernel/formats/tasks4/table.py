"""The records of tasks and delayed events in formats 3 and 4, with their indexes and quota."""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from struct import Struct
from typing import Any, Literal

import msgspec
from sortedcontainers import SortedList  # type: ignore[import-untyped]

from microos._kernel.formats.tasks4 import limits
from microos._kernel.formats.tasks4.commands import TaskLimits
from microos._kernel.formats.tasks4.finished_ids import FinishedIds, FinishedIdsState
from microos._kernel.formats.tasks4.record import (
    FINISHED,
    WAITING,
    Lane,
    Number,
    TaskRecord,
    decode_task,
    encode_task,
    is_event_key,
    service_of,
)

RECORD_OVERHEAD = 250
"""The bytes of memory that a task needs in addition to its key and its encoded record."""

DEPENDENCY_OVERHEAD = 400
"""The bytes of memory that one edge in `Dependencies` needs."""

SHARE_OF_FREE_SPACE = 7
"""A function's backlog may take this many times the space that it leaves free.

One function alone can therefore use 7/8 of the quota, and there is always room for the next.
The same goes for all that an untrusted machine submits, because it can invent functions.

Source: Choudhury and Hahne, "Dynamic Queue Length Thresholds for Shared-Memory Packet Switches"
(IEEE/ACM Transactions on Networking, 1998).
"""

RUNNING_SHARE_OF_FREE_SPACE = 63
"""The same for steps and compensations, so that a full queue leaves its tasks room to finish."""


RESULTS_RESERVE = 1 / 8
"""The part of the space that the backlogs leave in which results outrank failed tasks.

Without it, one function's failures could fill the quota, and every new result would be dropped by
the very command that stores it.
"""

MACHINE_FINISHED_SHARE = 1 / 2
"""The part of that space beyond which an untrusted machine's finished tasks are evicted first.

They can't count as backlog: old results would then keep the machine from enqueuing anything.
"""

REMOVALS_MAX = 4096
"""The number of finished tasks that one command may remove, so that it can't block the loop."""

BYTES_PER_WORK_UNIT = 256
"""How much of a stored task a command can read for one unit of its `WORK_MAX`."""

DETAILS_DROPPED = "only its outcome was kept, to stay within `task.quota`"

Index = Any
"""A `SortedList` of entries."""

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


@dataclass
class _FinishedTasks:
    """Indexes of finished tasks, oldest first, and the bytes that those tasks take."""

    completed: Index = field(default_factory=SortedList)
    """The tasks that have succeeded or been cancelled."""
    failed: Index = field(default_factory=SortedList)
    held: Index = field(default_factory=SortedList)
    """The failed tasks whose arguments didn't fit the function. They aren't in `failed`."""
    size: int = 0
    completed_size: int = 0

    def account(self, key: str, task: TaskRecord, size: int) -> None:
        """Add a task, or remove it if `size` is negative."""
        self.size += size
        if task.state == "failed":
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
        """The part of `size` that belongs to unfinished tasks, and so can't be freed."""
        self.backlogs: Counter[str] = Counter()
        """`backlog_size`, broken down by function or topic."""
        self._machine_backlogs: Counter[str] = Counter()
        """The part of `backlog_size` that each untrusted machine has submitted."""
        self.counts: Counter[tuple[str, str]] = Counter()
        """The number of tasks by function and state."""

        self.queues: dict[str, dict[Lane, Index]] = {}
        """The queued tasks by function and lane, next to run first."""
        self.changed_queues: set[str] = set()
        """The functions whose queues the current command has changed."""
        self.under_review: Index = SortedList()
        """The waiting tasks whose arguments didn't fit a worker, by their `review_at`."""
        self.delayed_tasks: Index = SortedList()
        """The scheduled and retrying tasks, by the time at which they are due."""
        self.expiring: Index = SortedList()
        """The waiting tasks that have an expiry time, by that time."""
        self._finished = _FinishedTasks()
        self._machine_finished: dict[str, _FinishedTasks] = {}
        """The part of `_finished` that each untrusted machine has submitted."""
        self._machines_by_size = SortedList()
        """The size and the key of each item of `_machine_finished`, largest last."""

        for key, data in state.records.items():
            self._index(key, decode_task(data), data)
        self.changed_queues.clear()

    # Reads.

    def get(self, key: str) -> TaskRecord | None:
        data = self.state.records.get(key)
        return None if data is None else decode_task(data)

    def __getitem__(self, key: str) -> TaskRecord:
        return decode_task(self.state.records[key])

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

    # Writes.

    def put(self, key: str, task: TaskRecord) -> None:
        records = self.state.records
        if (data := records.get(key)) is not None:
            before = decode_task(data)
            self._unindex(key, before, data)
            if before.serial != task.serial:
                del records[key]  # This moves it to the end.
        data = encode_task(task)
        records[key] = data
        self._index(key, task, data)

    def remove(self, key: str) -> None:
        """Forget a task entirely, so that its ID is free."""
        if (data := self.state.records.pop(key, None)) is not None:
            self._unindex(key, decode_task(data), data)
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

    # The quota.

    def exceeded_share(
        self, key: str, task: TaskRecord, factor: int = SHARE_OF_FREE_SPACE
    ) -> Literal["machine", "function"] | None:
        """Return whose share has no room for an unfinished task in place of the key's current one.

        A change that needs no more space is allowed even if the share is already exceeded.
        """
        growth = machine_growth = _cost(key, task, encode_task(task))
        if (data := self.state.records.get(key)) is not None:
            before = decode_task(data)
            if before.state not in FINISHED:
                growth -= _cost(key, before, data)
                if before.machine == task.machine:
                    machine_growth = growth
        share = factor * (self.state.limits.quota - self.backlog_size - growth)
        if task.machine and machine_growth > max(0, share - self._machine_backlogs[task.machine]):
            return "machine"
        if growth > max(0, share - self.backlogs[task.name]):
            return "function"
        return None

    def largest_backlog(self) -> str:
        return max(sorted(self.backlogs), key=self.backlogs.__getitem__, default="")

    def evict(self, now: float) -> None:
        """Reduce finished tasks to their outcomes until the quota is met."""
        for _ in range(REMOVALS_MAX):
            index = self._first_to_evict()
            if self.size <= self.state.limits.quota or not index:
                break
            key = key_of(index[0])
            self.remember(key, self[key], now)
            self.state.evicted += 1
        # The remembered IDs have a limit of their own. More of them may go than the loop above can
        # have added, so that an excess always shrinks.
        for ids in (self._own_ids, self._generated_ids):
            excess = len(ids) - self.state.limits.remembered_ids
            for _ in range(min(excess, 2 * REMOVALS_MAX)):
                if ids is self._own_ids:
                    self._count_forgotten(now, ids.oldest_time)
                ids.remove_oldest()

    def _first_to_evict(self) -> Index:
        """Return the index whose oldest task has to make room next (see `RESULTS_RESERVE`)."""
        space = self.state.limits.quota - self.backlog_size
        if self._machines_by_size:
            size, machine = self._machines_by_size[-1]
            if size > MACHINE_FINISHED_SHARE * space:
                return self._machine_finished[machine].first_to_evict(space)
        return self._finished.first_to_evict(space)

    def _count_forgotten(self, now: float, finished_at: float) -> None:
        age = max(0.0, now - finished_at)
        if age < self.state.limits.result_ttl:
            self.state.forgotten += 1
            self.state.forgotten_at = now
            self.state.forgotten_age = age

    def remove_outdated(self, now: float) -> None:
        """Forget the tasks that finished more than `result_ttl` ago."""
        cutoff = now - self.state.limits.result_ttl
        for index in (self._finished.completed, self._finished.failed):
            for key in keys_until(index, cutoff, REMOVALS_MAX):
                self.remove(key)
        for ids in (self._own_ids, self._generated_ids):
            for _ in range(REMOVALS_MAX):
                if ids.oldest_time > cutoff:
                    break
                ids.remove_oldest()

    # Indexes.

    def _index(self, key: str, task: TaskRecord, data: bytes) -> None:
        self._account(key, task, _cost(key, task, data), 1)
        if task.state == "queued":
            self.changed_queues.add(task.name)
            lanes = self.queues.setdefault(task.name, {})
            if task.lane not in lanes:
                lanes[task.lane] = SortedList()
        for index, entry in self._entries(key, task):
            index.add(entry)

    def _unindex(self, key: str, task: TaskRecord, data: bytes) -> None:
        self._account(key, task, -_cost(key, task, data), -1)
        for index, entry in self._entries(key, task):
            index.remove(entry)
        if task.state == "queued":
            self.changed_queues.add(task.name)
            lanes = self.queues[task.name]
            if not lanes[task.lane]:
                del lanes[task.lane]
            if not lanes:
                del self.queues[task.name]

    def _account(self, key: str, task: TaskRecord, size: int, count: int) -> None:
        """Add a task to the sizes and counts, or subtract it if `size` and `count` are negative."""
        self.size += size
        if task.state not in FINISHED or task.is_failed_compensation:
            self.backlog_size += size
            add_to(self.backlogs, task.name, size)
            if task.machine:
                add_to(self._machine_backlogs, task.machine, size)
        else:
            self._finished.account(key, task, size)
            if task.machine:
                self._account_to_machine(key, task, size)
        if not is_event_key(key):
            add_to(self.counts, (task.name, task.state), count)

    def _account_to_machine(self, key: str, task: TaskRecord, size: int) -> None:
        finished = self._machine_finished.pop(task.machine, None) or _FinishedTasks()
        self._machines_by_size.discard((finished.size, task.machine))
        finished.account(key, task, size)
        if finished.size:
            self._machine_finished[task.machine] = finished
            self._machines_by_size.add((finished.size, task.machine))

    def _entries(self, key: str, task: TaskRecord) -> Iterator[tuple[Index, bytes]]:
        """Yield the indexes in which an unfinished task belongs, each with its entry."""
        if task.state == "queued":
            rank = limits.TASK_PRIORITY_MAX - task.priority
            queue = self.queues[task.name][task.lane]
            yield queue, _entry(key, task, task.runnable_since, rank)
        elif task.state in ("scheduled", "retrying") and not is_event_key(key):
            yield self.delayed_tasks, _entry(key, task, task.due or 0.0)
        if task.expires is not None and task.state in WAITING:
            yield self.expiring, _entry(key, task, task.expires)
        if task.routing.review_at is not None and task.state in WAITING:
            yield self.under_review, _entry(key, task, task.routing.review_at)

    def check(self) -> None:
        rebuilt = TaskTable(self.state)
        for name, value in vars(self).items():
            if isinstance(value, FinishedIds):
                assert vars(value) == vars(getattr(rebuilt, name))
            else:
                assert value == getattr(rebuilt, name), name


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


def key_of(entry: bytes) -> str:
    return entry[_sort_key.size :].decode()


def time_of(entry: bytes) -> float:
    _, microseconds, _ = _sort_key.unpack_from(entry)
    return float(microseconds / 1e6)


def keys_until(index: Index, time: float, limit: int) -> list[str]:
    """Return the first keys of an index, up to and including a time."""
    keys: list[str] = []
    for entry in index.islice(stop=limit):
        if time_of(entry) > time:
            break
        keys.append(key_of(entry))
    return keys
