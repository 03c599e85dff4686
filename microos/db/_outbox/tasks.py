"""The half of an outbox's relay that feeds tasks into the queue.

    a page of each section with room ─▶ enqueue by position ─┬─▶ delete the accepted rows
                                                             └─▶ postpone the rejected ones

Only the queue implements a task's options, so every row moves there as soon as it fits, even if it
isn't due. In the table, it couldn't overtake anything, and the queue might forget the task that it
depends on or duplicates. The queue keeps each row's ID as a receipt, so a row that is relayed twice
has no further effect, whatever has become of its task. That lets a handle relay its own task's rows
(`task/_client/outboxes.py`).

Tasks share the columns of events, so the indexed `topic` column has to sort them. Each function has
a *band* of negative topics, and a task's offset within it encodes its priority or due time
(`topic_of`). The relay reads a band in *sections*, such as that of the delayed tasks. When the
quota runs short, the sections whose rows lose the least by waiting stop first (`_sections`).

The relay can set a row aside in two ways, both by changing its topic. It parks a row with an ID
that isn't due and has no room, by moving it among the delayed tasks. It postpones a row that
can't be enqueued yet, for example for lack of a dependency, until a time at which to try again.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from math import inf
from typing import NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from microos._base import limits
from microos._base.encoding.codec import Decoder
from microos._base.encoding.hashing import xxh3
from microos._base.security.policy import CELERY_PREFIX, RESERVED_PREFIXES
from microos._base.telemetry.log_record import log_event
from microos._kernel.writes.batches import in_batches
from microos.db._outbox.owners import OutboxOwnership
from microos.db._outbox.relay import POLL_INTERVAL, REPORT_INTERVAL, SLOW_POLL_INTERVAL, OutboxRow
from microos.errors import (
    MicroosError,
    NoMemberError,
    NoQuorumError,
    RemoteProtocolError,
    UnauthorizedError,
    UncertainError,
)
from microos.task._client.outboxes import ROWS_MAX, WaitingTask
from microos.task._client.store import QuotaUsage, TaskStore
from microos.task._handle import TIMEOUT
from microos.task._queue.table import RECORD_OVERHEAD
from microos.task._records.commands import ACCEPTED, NO_ROOM, EnqueueTask
from microos.task._records.record import TaskReference, UnixTime, check_task_name, task_key
from microos.task._requests import enqueue_error

BAND_WIDTH = 1 << 32

ALL_TASKS = range(-(1 << 63), 0)

# The offsets within a band. Those below `LINKED` are for positive priorities, highest first.
LINKED = limits.TASK_PRIORITY_MAX
"""Tasks with `id` or `after`. They share one offset, so requests for one ID arrive in order.

The relay moves those that aren't due on to `DELAYED` if they have to wait (`TaskRelay._park`).
"""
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
    ownership: OutboxOwnership

    async def bands(self) -> list[int]:
        """Return the bands with tasks. The oldest is first, as the others may depend on it."""

    async def tasks(self, topics: range, count: int, size: int) -> list[OutboxRow]:
        """Return up to `count` rows: one, or as many as take `size` bytes in the queue."""

    async def rows_of(self, task_ids: Collection[str], count: int) -> list[OutboxRow]:
        """Return the oldest `count` rows whose IDs start like those of these tasks, in order."""

    async def places_of(self, task_ids: Collection[str], topics: range) -> list[OutboxRow]:
        """Like `rows_of`, but return all such rows within `topics`, without their records."""

    async def move(self, topics: Mapping[OutboxRow, int]) -> None:
        """Change the `topic` of rows."""

    async def remove(self, rows: Sequence[OutboxRow]) -> None:
        """Delete rows whose tasks have been enqueued."""


class WaitingTasks:
    """The `TaskRows` of a table, through which handles reach the tasks in it."""

    def __init__(self, outbox: TaskOutbox, tasks: TaskStore) -> None:
        self._outbox = outbox
        self._clock = tasks.kernel.runtime.clock

    async def find(self, tasks: Sequence[TaskReference]) -> list[WaitingTask]:
        wanted = set(tasks)
        now = self._clock.wall()
        found = []
        for row in await self._outbox.rows_of([task.id for task in tasks], ROWS_MAX):
            try:
                task = _parse(row)
            except RemoteProtocolError, ValueError:
                continue  # The relay reports it.
            id, name = task.request.id, task.request.name
            if TaskReference(id, name) in wanted or TaskReference(id) in wanted:
                # A row with an ID only gets among the delayed ones if the relay parks it. One
                # without starts out there, so it may just not have been read yet.
                has_been_seen = task.request.has_own_id or now > task.added + SLOW_POLL_INTERVAL
                is_parked = _is_delayed(row) and has_been_seen
                request = _request_of(row, task, now)
                found.append(WaitingTask(request, task.added, is_parked, self, row))
        return found

    async def remove(self, tasks: Sequence[WaitingTask]) -> None:
        await self._outbox.remove([task.row for task in tasks])

    async def require_ownership(self) -> None:
        await self._outbox.ownership.require()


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
            parked = 0
            for band in await self._outbox.bands():
                if self._clock.now() >= self._paused_until.get(band, -inf):
                    with self._pausing_on_error([band]):
                        parked += await self._add_rows(band, page)

            # Keep the order of the calls, even across functions. A task would otherwise be rejected
            # because its dependency is yet to come.
            rows = sorted(page, key=lambda row: row.position)
            accepted = 0
            for batch in _batches({row: page[row] for row in rows}):
                with self._pausing_on_error({_band_of_row(row) for row in batch}):
                    await self._hold_back_overtakers(batch)
                    await self._hold_back_dependents(batch)
                    if batch:
                        accepted += await self._enqueue(batch)
                    continue
                break  # The remaining rows must not overtake the batch that has failed.

            if accepted < PAGE_SIZE and not parked:
                interval = POLL_INTERVAL / 2 if page else POLL_INTERVAL
                await self._clock.sleep(interval)

    @contextmanager
    def _pausing_on_error(self, bands: Iterable[int]) -> Iterator[None]:
        """Pause bands instead of raising, which would also stop the events and other functions."""
        try:
            yield
        except MicroosError as error:
            is_outage = isinstance(error, NoMemberError | NoQuorumError | UncertainError)
            for band in bands:
                self._pause(band)
                if not is_outage:  # `microos doctor` already reports an outage while it lasts.
                    self._report(band, str(error))

    def _pause(self, band: int) -> None:
        self._paused_until[band] = self._clock.now() + SLOW_POLL_INTERVAL

    async def _add_rows(self, band: int, page: dict[OutboxRow, OutboxTask]) -> int:
        """Add a function's next rows to a page as far as they fit; return how many were parked."""
        parked = 0
        size_of_others = _size_of(page)
        blocked_name = ""
        sections = _sections(band, self._clock.wall())
        not_due = sections[-1]
        for section in sections:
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
            usage = replace(usage, used=used, free=usage.free - size)
            room = section.room(usage)
            if room > 0:
                rows = await self._read(band, section, min(room, limits.EVENT_BATCH_BYTES))
                if band + LINKED in section.topics and not_due.room(usage) < _size_of(rows):
                    parked += await self._park(band, rows, not_due.topics)
                page |= rows
            elif section.is_due:
                blocked_name = name

        has_added_rows = _size_of(page) > size_of_others
        # A full queue is only a problem if due rows are waiting and no row at all has moved.
        if blocked_name and not has_added_rows:
            self._note_lack_of_room(band, blocked_name)
        else:
            self._full_since.pop(band, None)
        return parked

    async def _park(self, band: int, rows: dict[OutboxRow, OutboxTask], not_due: range) -> int:
        """Move rows that aren't due among the delayed ones, and return how many there were.

        Tomorrow's reminders would otherwise use up the room of today's tasks with an ID, and then
        block them. A row whose ID the queue knows can't wait, because it replaces or duplicates
        that task, and because handles that find the older task wouldn't look any further.
        """
        topics = {}
        keys = {}
        for row, task in rows.items():
            request = task.request
            if request.due is None or request.after:
                continue
            if (topic := band + _delayed_offset(request.due)) in not_due:
                topics[row] = topic
                keys[row] = task_key(request.name, request.id)
        known = await self._tasks.known(list(keys.values()), self._clock.now() + TIMEOUT)
        topics = {row: topic for row, topic in topics.items() if keys[row] not in known}
        if topics:
            await self._outbox.move(topics)
        for row in topics:
            del rows[row]
        return len(topics)

    async def _hold_back_overtakers(self, batch: dict[OutboxRow, OutboxTask]) -> None:
        """Postpone the rows for whose task ID an older row is postponed, or any row is parked.

        If they went first, the older one would replace them later, or count as their duplicate. And
        they might run although a parked row replaces them.
        """
        with_own_id = {
            row: task.request.id for row, task in batch.items() if task.request.has_own_id
        }
        for band in sorted(set(map(_band_of_row, with_own_id))):
            ids = {row: id for row, id in with_own_id.items() if _band_of_row(row) == band}
            waiting = range(band + DELAYED, band + BAND_WIDTH)
            in_batch = {row.id for row in ids}
            places = await self._outbox.places_of(list(ids.values()), waiting)
            others = _by_prefix(each for each in places if each.id not in in_batch)

            # The parked rows are postponed to the same second, so that all arrive together.
            held = []
            for row, id in ids.items():
                siblings = others.get(id_prefix(id), [])
                parked = list(filter(_is_delayed, siblings))
                if parked or any(each.position < row.position for each in siblings):
                    held += [row, *parked]
                    del batch[row]
            if held:
                await self._postpone(band, held, seconds=1.0)

    async def _hold_back_dependents(self, batch: dict[OutboxRow, OutboxTask]) -> None:
        """Postpone the rows whose dependencies are still in the table, and hurry those along.

        The queue would reject such a row, or mistake an older task with that ID for its dependency.
        """
        ids = {each.id for task in batch.values() for each in task.request.after}
        if not ids:
            return
        places = _by_prefix(await self._outbox.places_of(ids, ALL_TASKS))
        in_batch = {row.id for row in batch}
        now = self._clock.wall()
        topics: dict[OutboxRow, int] = {}
        for row, task in list(batch.items()):
            waiting = [
                other
                for dependency in task.request.after
                for other in places.get(id_prefix(dependency.id), [])
                if other.id not in in_batch
                and (dependency.name is None or band_of(dependency.name) == _band_of_row(other))
            ]
            for other in filter(_is_delayed, waiting):
                if len(topics) < PAGE_SIZE:  # The others have their turn on the next attempt.
                    topics[other] = _band_of_row(other) + int(now)
            if any(other.position < row.position for other in waiting):
                topics[row] = _postponed_topic(_band_of_row(row), now, self._age(task) / 4)
                in_batch.remove(row.id)
                del batch[row]
        if topics:
            await self._outbox.move(topics)

    async def _enqueue(self, batch: dict[OutboxRow, OutboxTask]) -> int:
        """Enqueue rows with one commit, and return how many the queue has accepted."""
        await self._outbox.ownership.require()
        now = self._clock.wall()
        requests = [_request_of(row, task, now) for row, task in batch.items()]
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
            # The band's next rows would lack room too, unless they belong to other functions of a
            # Django queue, each of which has its own room for failures.
            has_own_room = verdict == "failures_full" and bool(task.request.wrapped)
            if verdict in NO_ROOM and not has_own_room:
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
        topic = _postponed_topic(band, self._clock.wall(), seconds)
        await self._outbox.move(dict.fromkeys(rows, topic))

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


def check_relayable(name: str) -> None:
    """Raise `ValueError` unless the policy can confine a row with this function's task."""
    check_task_name(name)
    if name.startswith(RESERVED_PREFIXES):  # The policy doesn't apply to these.
        raise ValueError(f"the task name {name!r} is reserved for internal use")
    if name.startswith(CELERY_PREFIX):  # See `Authorizer.protect_celery`.
        raise ValueError(f"an outbox can't carry Celery's task {name!r}; send it with `delay`")


def _parse(row: OutboxRow) -> OutboxTask:
    """Return a row's task, or raise `RemoteProtocolError` or `ValueError` if it is malformed."""
    task = _decode(row.record)
    check_relayable(task.request.name)
    # The ID becomes the receipt, and an invalid one would fail the whole batch.
    if not 0 < len(row.id) <= limits.NAME_LENGTH:
        raise ValueError(f"a row's ID must have 1 to {limits.NAME_LENGTH} characters")
    # A row that named an account would use up that account's share of the quota.
    return replace(task, request=replace(task.request, account="", is_being_cancelled=False))


def _request_of(row: OutboxRow, task: OutboxTask, now: float) -> EnqueueTask:
    has_expired = task.request.expires is not None and task.request.expires <= now
    return replace(task.request, receipt=row.id, has_expired=has_expired)


def _postponed_topic(band: int, now: float, seconds: float) -> int:
    return band + int(now + min(max(1.0, seconds), POSTPONEMENT_MAX))


def _by_prefix(rows: Iterable[OutboxRow]) -> dict[str, list[OutboxRow]]:
    groups: dict[str, list[OutboxRow]] = {}
    for row in rows:
        groups.setdefault(row.id[:ID_PREFIX_LENGTH], []).append(row)
    return groups


def _is_delayed(row: OutboxRow) -> bool:
    return DELAYED <= int(row.topic) % BAND_WIDTH < POSTPONED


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
