"""The half of an outbox's relay that feeds tasks into the queue.

    a page of each section with room ─▶ enqueue by position ─┬─▶ delete the accepted rows
                                                             └─▶ postpone the rejected ones

Only the queue implements a task's options, so every row moves there as soon as it fits, even if it
isn't due. In the table, it couldn't be cancelled or overtake anything, and the queue might forget
the task that it depends on or duplicates. The queue keeps each row's ID as a receipt, so a row that
is relayed twice has no further effect, whatever has become of its task.

Tasks share the columns of events, so the indexed `topic` column has to sort them. Each function has
a *band* of negative topics, and a task's offset within it encodes its priority or due time
(`topic_of`). The relay reads a band in *sections*, such as that of the delayed tasks. When the
quota runs short, the sections whose rows lose the least by waiting stop first (`_sections`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from math import inf
from typing import NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from microos._base import limits
from microos._base.codec import Decoder
from microos._base.hashing import xxh3
from microos._base.security.access import RESERVED_PREFIXES
from microos._base.telemetry.log_record import log_event
from microos._kernel.consensus.batches import in_batches
from microos.db._outbox import POLL_INTERVAL, REPORT_INTERVAL, SLOW_POLL_INTERVAL, OutboxRow
from microos.errors import (
    MicroosError,
    NoQuorumError,
    RemoteProtocolError,
    UnauthorizedError,
    UncertainError,
)
from microos.task._commands import ACCEPTED, EnqueueTask
from microos.task._handle import TIMEOUT
from microos.task._record import UnixTime, check_task_name
from microos.task._store import QuotaUsage, TaskStore
from microos.task._table import RECORD_OVERHEAD
from microos.task._tasks import enqueue_error

BAND_WIDTH = 1 << 32

# The offsets within a band. Those below `LINKED` are for positive priorities, highest first.
LINKED = limits.TASK_PRIORITY_MAX
"""Tasks with `id` or `after`. They share one offset, so requests for one ID arrive in order."""
ORDINARY = LINKED + 1
"""Priority 0, which the negative priorities follow."""
DELAYED = ORDINARY + limits.TASK_PRIORITY_MAX + 1
"""The minute in which a task is due, counted from the Unix epoch, is added to this."""
POSTPONED = 1 << 28
"""From here on, an offset is the Unix time until which the row is left alone."""

ID_PREFIX_LENGTH = 12
"""How many of the 32 digits of a row's ID come from its task's ID. The others are random."""

PAGE_SIZE = 400
"""The number of tasks that the relay reads from a section at a time."""

TRICKLE = 1 / 16
"""The part of its share that a section gets even though other backlogs have reached its reserve."""

ROOM_PATIENCE = 300.0
"""Seconds for which a function may have no room before that is reported."""

POSTPONEMENT_MAX = 600.0
"""The most seconds between two attempts to enqueue a rejected task."""


class OutboxTask(msgspec.Struct, frozen=True, array_like=True):
    """The `record` of a task's row."""

    request: EnqueueTask
    added: UnixTime


_decode: Decoder[OutboxTask] = Decoder(OutboxTask)


def band_of(name: str) -> int:
    """Return a function's lowest `topic`. Two functions with the same one share a backlog."""
    return -(1 + (xxh3(name.encode()) >> 33)) * BAND_WIDTH


def topic_of(request: EnqueueTask) -> int:
    """Return the `topic` of a new row."""
    band = band_of(request.name)
    if request.has_own_id or request.after:
        return band + LINKED
    if request.due is not None:
        return band + _delayed_offset(request.due)
    if request.priority > 0:
        return band + LINKED - request.priority
    return band + ORDINARY - request.priority


def _delayed_offset(due: float) -> int:
    return min(DELAYED + int(due // 60), POSTPONED - 1)


def id_prefix(task_id: str) -> str:
    """Return how the IDs of a task's rows start, so that a query can find them."""
    return f"{xxh3(task_id.encode()):016x}"[:ID_PREFIX_LENGTH]


class _OutboxSection(NamedTuple):
    topics: range
    share: float
    """The section stops once its function takes this many times the space that it leaves free.

    A direct `enqueue` gets more, as do cron ticks and steps, which have nowhere else to wait.
    """
    reserve: float
    """The section also stops once only this part of the quota is free, whoever uses the rest.

    Each further backlog would otherwise halve the free space, and soon the first function would
    exceed even the share of a direct `enqueue`.
    """
    is_due: bool = True

    def room(self, usage: QuotaUsage) -> int:
        """Return how many bytes of the section's rows may move to the queue."""
        room = (self.share * usage.free - usage.used) / (self.share + 1)
        room = min(room, usage.free - self.reserve * usage.quota)
        # Next month's reminders must not keep today's tasks from the function's idle workers.
        ahead = usage.used - usage.scheduled if self.is_due else usage.used
        return int(max(room, TRICKLE * self.share * usage.free - ahead))


def _sections(band: int, now: float) -> list[_OutboxSection]:
    """Return a band's sections, most urgent first. `_OutboxSection` explains the limits."""
    not_due = _delayed_offset(now) + 1
    return [
        # Postponed rows whose wait is over.
        _OutboxSection(range(band + POSTPONED, band + int(now) + 1), share=2, reserve=1 / 4),
        # Positive priorities, and then tasks with `id` or `after`.
        _OutboxSection(range(band, band + ORDINARY), share=2, reserve=1 / 4),
        # Delayed tasks that are due by the end of this minute.
        _OutboxSection(range(band + DELAYED, band + not_due), share=2, reserve=1 / 4),
        # Priority 0, and then negative priorities.
        _OutboxSection(range(band + ORDINARY, band + DELAYED), share=1, reserve=1 / 3),
        # The other delayed tasks.
        _OutboxSection(
            range(band + not_due, band + POSTPONED), share=1 / 2, reserve=1 / 2, is_due=False
        ),
    ]


class TaskOutbox(Protocol):
    """The table that a `TaskRelay` drains."""

    table_name: str

    async def bands(self) -> list[int]:
        """Return the bands with tasks. The oldest is first, as the others may depend on it."""

    async def tasks(self, topics: range, count: int, size: int) -> list[OutboxRow]:
        """Return up to `count` rows: one, or as many as take `size` bytes in the queue."""

    async def with_older_rows(self, rows: Sequence[OutboxRow], topics: range) -> list[OutboxRow]:
        """Return those of `rows` for whose task `topics` has an older row that isn't among them."""

    async def move(self, rows: Sequence[OutboxRow], topic: int) -> None:
        """Change the `topic` of rows."""

    async def remove(self, rows: Sequence[OutboxRow]) -> None:
        """Delete rows whose tasks have been enqueued."""


class TaskRelay:
    """Moves tasks from an outbox to the queue."""

    def __init__(self, outbox: TaskOutbox, tasks: TaskStore) -> None:
        self._outbox = outbox
        self._tasks = tasks
        self._runtime = tasks.kernel.runtime
        self._clock = self._runtime.clock
        self._started = self._clock.wall()
        self._paused_until: dict[int, float] = {}
        """When to return to each band that has failed as a whole."""
        self._full_since: dict[int, float] = {}
        self._reported_at: dict[int, float] = {}

    async def run(self) -> None:
        """Relay tasks until cancelled. Raises if the database is unavailable."""
        while True:
            page: dict[OutboxRow, OutboxTask] = {}
            for band in await self._outbox.bands():
                if self._clock.now() >= self._paused_until.get(band, -inf):
                    with self._pausing_on_error([band]):
                        await self._add_rows(band, page)

            # Keep the order of the calls, even across functions. A task would otherwise be rejected
            # because its dependency is yet to come.
            rows = sorted(page, key=lambda row: row.position)
            accepted = 0
            for batch in _batches({row: page[row] for row in rows}):
                with self._pausing_on_error({_band_of_row(row) for row in batch}):
                    await self._hold_back_overtakers(batch)
                    if batch:
                        accepted += await self._enqueue(batch)
                    continue
                break  # The remaining rows must not overtake the batch that has failed.

            if accepted < PAGE_SIZE:
                interval = POLL_INTERVAL / 2 if page else POLL_INTERVAL
                await self._clock.sleep_until(self._clock.now() + interval)

    @contextmanager
    def _pausing_on_error(self, bands: Iterable[int]) -> Iterator[None]:
        """Pause bands instead of raising, which would also stop the events and other functions."""
        try:
            yield
        except MicroosError as error:
            is_outage = isinstance(error, NoQuorumError | UncertainError)
            for band in bands:
                self._pause(band)
                if not is_outage:  # `microos doctor` already reports an outage while it lasts.
                    self._report(band, str(error))

    def _pause(self, band: int) -> None:
        self._paused_until[band] = self._clock.now() + SLOW_POLL_INTERVAL

    async def _add_rows(self, band: int, page: dict[OutboxRow, OutboxTask]) -> None:
        """Add a function's next rows to a page, as far as the queue has room for them."""
        size_of_others = _size_of(page)
        blocked_name = ""
        for section in _sections(band, self._clock.wall()):
            # A band is only a hash, so the name has to come from a row.
            first = await self._first_task(band, section)
            if first is None:
                continue
            name = first.request.name
            usage = await self._tasks.room_for(name, self._clock.now() + TIMEOUT)
            # The queue doesn't know yet about the rows that are on the page. All of them take free
            # space, but only this function's count as its usage.
            size = _size_of(page)
            used = usage.used + size - size_of_others
            room = section.room(replace(usage, used=used, free=usage.free - size))
            if room > 0:
                page |= await self._read(band, section, min(room, limits.EVENT_BATCH_BYTES))
            elif section.is_due:
                blocked_name = name

        has_added_rows = _size_of(page) > size_of_others
        # A full queue is only a problem if due rows are waiting and no row at all has moved.
        if blocked_name and not has_added_rows:
            self._note_lack_of_room(band, blocked_name)
        else:
            self._full_since.pop(band, None)

    async def _hold_back_overtakers(self, batch: dict[OutboxRow, OutboxTask]) -> None:
        """Postpone the rows for whose task ID an older row has been postponed.

        If they went first, the older one would replace them later, or count as their duplicate.
        """
        with_own_id = [row for row, task in batch.items() if task.request.has_own_id]
        for band in sorted(set(map(_band_of_row, with_own_id))):
            rows = [row for row in with_own_id if _band_of_row(row) == band]
            postponed = range(band + POSTPONED, band + BAND_WIDTH)
            if overtakers := await self._outbox.with_older_rows(rows, postponed):
                await self._postpone(band, overtakers, seconds=1.0)
            for row in overtakers:
                del batch[row]

    async def _enqueue(self, batch: dict[OutboxRow, OutboxTask]) -> int:
        """Enqueue rows with one commit, and return how many the queue has accepted."""
        now = self._clock.wall()
        requests = []
        for row, task in batch.items():
            has_expired = task.request.expires is not None and task.request.expires <= now
            requests.append(replace(task.request, receipt=row.id, has_expired=has_expired))
        result = await self._tasks.submit(requests, TIMEOUT)

        accepted: list[OutboxRow] = []
        ages_of_rejected: dict[int, dict[OutboxRow, float]] = {}  # By band.
        for (row, task), verdict in zip(batch.items(), result.verdicts, strict=True):
            if verdict in ACCEPTED:
                accepted.append(row)
                continue
            band = _band_of_row(row)
            age = self._age(task)
            ages_of_rejected.setdefault(band, {})[row] = age
            if verdict == "full":
                self._pause(band)
            # A dependency is often just a little further back in the outbox.
            if verdict != "unknown_dependency" or age >= REPORT_INTERVAL:
                error = enqueue_error(task.request, verdict, result)
                self._report_row(band, row, f"task {task.request.id!r}: {error}")

        if accepted:
            await self._outbox.remove(accepted)
        for band, ages in ages_of_rejected.items():
            # Waiting for a part of their age is an exponential backoff that needs no counter.
            await self._postpone(band, list(ages), min(ages.values()) / 4)
        return len(accepted)

    def _age(self, task: OutboxTask) -> float:
        # Count from the relay's start at the earliest. The backoff grows with the age, so after a
        # long outage, a task's first rejection would otherwise postpone it by ten minutes.
        return self._clock.wall() - max(task.added, self._started)

    async def _first_task(self, band: int, section: _OutboxSection) -> OutboxTask | None:
        head = await self._outbox.tasks(section.topics, count=1, size=0)
        tasks = await self._screen(band, head)
        if head and not tasks:
            # The first row was invalid. Read a page, or each further one would cost another poll.
            tasks = await self._read(band, section, limits.EVENT_BATCH_BYTES)
        return next(iter(tasks.values()), None)

    async def _read(
        self, band: int, section: _OutboxSection, size: int
    ) -> dict[OutboxRow, OutboxTask]:
        return await self._screen(band, await self._outbox.tasks(section.topics, PAGE_SIZE, size))

    async def _screen(self, band: int, rows: Sequence[OutboxRow]) -> dict[OutboxRow, OutboxTask]:
        """Return the tasks of rows, and move malformed and denied rows out of the way.

        `Outbox.enqueue` has checked its rows, but whoever can write to the database can forge one.
        """
        tasks = {}
        ages_of_denied = {}
        for row in rows:
            try:
                task = _parse(row)
                self._tasks.kernel.access.require("task.write", task.request.name)
            except UnauthorizedError as error:
                self._report_row(band, row, str(error))
                ages_of_denied[row] = self._age(task)
            except (RemoteProtocolError, ValueError) as error:
                self._report_row(band, row, str(error))
                await self._postpone(band, [row], POSTPONEMENT_MAX)
            else:
                tasks[row] = task
        if ages_of_denied:
            # Back off: the longer the rows have waited, the later we ask the policy again.
            await self._postpone(band, list(ages_of_denied), min(ages_of_denied.values()) / 4)
        return tasks

    async def _postpone(self, band: int, rows: Sequence[OutboxRow], seconds: float) -> None:
        due = self._clock.wall() + min(max(1.0, seconds), POSTPONEMENT_MAX)
        await self._outbox.move(rows, band + int(due))

    def _note_lack_of_room(self, band: int, name: str) -> None:
        """Report a band once `_add_rows` has found no room for it for `ROOM_PATIENCE` seconds."""
        seconds = self._clock.now() - self._full_since.setdefault(band, self._clock.now())
        if seconds >= ROOM_PATIENCE:
            self._report(
                band,
                f"{name} has had no room for {seconds:.0f} s; add workers, cancel the waiting "
                f"tasks in `microos task list {name}`, or raise `task.quota`",
            )

    def _report_row(self, band: int, row: OutboxRow, problem: str) -> None:
        self._report(band, f"{problem}; to give up, delete the row with the ID {row.id!r}")

    def _report(self, band: int, reason: str) -> None:
        if self._clock.now() < self._reported_at.get(band, -inf) + REPORT_INTERVAL:
            return
        self._reported_at[band] = self._clock.now()
        log_event(
            self._runtime.observe,
            "warning",
            "db.outbox_task_waiting",
            table=self._outbox.table_name,
            reason=reason,
        )


def _parse(row: OutboxRow) -> OutboxTask:
    """Return a row's task, or raise `RemoteProtocolError` or `ValueError` if it is malformed."""
    task = _decode(row.record)
    name = task.request.name
    check_task_name(name)
    if name.startswith(RESERVED_PREFIXES):  # The policy doesn't apply to these.
        raise ValueError(f"the task name {name!r} is reserved for internal use")
    # The ID becomes the receipt, and an invalid one would fail the whole batch.
    if not 0 < len(row.id) <= limits.NAME_LENGTH:
        raise ValueError(f"a row's ID must have 1 to {limits.NAME_LENGTH} characters")
    # A row that named an account would use up that account's share of the quota.
    return replace(task, request=replace(task.request, account=""))


def _batches(page: dict[OutboxRow, OutboxTask]) -> Iterator[dict[OutboxRow, OutboxTask]]:
    """Divide a page into commits, keeping its order."""
    for rows in in_batches(list(page), lambda row: (row.record + row.id.encode(),)):
        batch: dict[OutboxRow, OutboxTask] = {}
        dependents: set[str] = set()
        for row in rows:
            request = page[row].request
            # A dependent may have to be postponed, and then so does the next row with its ID.
            if request.id in dependents:
                yield batch
                batch = {}
                dependents = set()
            batch[row] = page[row]
            if request.after:
                dependents.add(request.id)
        yield batch


def _band_of_row(row: OutboxRow) -> int:
    topic = int(row.topic)
    return topic - topic % BAND_WIDTH


def _size_of(rows: Iterable[OutboxRow]) -> int:
    """Estimate the bytes that rows will take in the queue."""
    return sum(len(row.record) + RECORD_OVERHEAD for row in rows)
