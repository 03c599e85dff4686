"""The half of an outbox's relay that feeds tasks into the queue.

    each function with due rows ─▶ has it room? ─▶ enqueue a page ─┬─▶ delete the accepted rows
                                                                   └─▶ postpone the rejected ones

A backlog stays in the database: a function only gets a page while few of its tasks are queued
(`TaskStore.room_for`), and only gets rows that are due. The queue keeps each row's ID as a
receipt, so a row that is relayed twice has no further effect, whatever has become of its task.

Tasks share the columns of events. Their `topic` is negative, and is the sum of their function's
*band* and the second in which they are due. A function's due rows are therefore one range of an
index.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Protocol

import msgspec

from microos._base import limits
from microos._base.codec import Decoder
from microos._base.hashing import xxh3
from microos._base.telemetry.log_record import log_event
from microos.db._outbox import POLL_INTERVAL, REPORT_INTERVAL, SLOW_POLL_INTERVAL, OutboxRow
from microos.errors import MicroosError, NoQuorumError, RemoteProtocolError, UncertainError
from microos.task._commands import ACCEPTED, EnqueueTask
from microos.task._handle import TIMEOUT
from microos.task._record import UnixTime
from microos.task._store import TaskStore
from microos.task._tasks import enqueue_error

BAND_WIDTH = 1 << 32

PAGE_SIZE = 400
"""The number of tasks that the relay enqueues with one commit."""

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


def topic_at(band: int, due: float) -> int:
    """Return the `topic` of a task that is due at a Unix time, or at once if that is 0."""
    return band + min(int(due), BAND_WIDTH - 1)


class TaskOutbox(Protocol):
    """The table that a `TaskRelay` drains. `now` is a Unix time."""

    table_name: str

    async def due_bands(self, now: float) -> list[int]:
        """Return the bands with due tasks. The oldest is first, as the others may depend on it."""

    async def due_tasks(self, band: int, now: float, count: int, size: int) -> list[OutboxRow]:
        """Return up to `count` due rows: one, or as many as take `size` bytes in the queue."""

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
        self._paused_until: dict[int, float] = {}
        """When to return to each band that has failed as a whole."""
        self._full_since: dict[int, float] = {}
        self._reported_at: dict[int, float] = {}

    async def run(self) -> None:
        """Give each function a turn, until cancelled. Raises if the database is unavailable."""
        clock = self._clock
        while True:
            has_more = False
            bands = await self._outbox.due_bands(clock.wall())
            for band in bands:
                if clock.now() < self._paused_until.get(band, -inf):
                    continue
                try:
                    has_more |= await self._feed(band)
                except MicroosError as error:
                    # Raising would also stop the events and the other functions.
                    self._paused_until[band] = clock.now() + SLOW_POLL_INTERVAL
                    is_outage = isinstance(error, NoQuorumError | UncertainError)
                    if not is_outage:  # That has findings of its own, which end with it.
                        self._report(band, str(error))
            if not has_more:
                interval = POLL_INTERVAL / 2 if bands else POLL_INTERVAL
                await clock.sleep_until(clock.now() + interval)

    async def _feed(self, band: int) -> bool:
        """Relay a page of a function's tasks if it has room. Return whether to go on at once."""
        # A band is only a hash, so the name has to come from a row.
        head = await self._read(band, count=1, size=0)
        if not head:
            return False
        (first,) = head.values()
        name = first.request.name
        self._tasks.require_cluster(name)
        room = await self._tasks.room_for(name, self._clock.now() + TIMEOUT)
        if not room:
            self._note_lack_of_room(band, name)
            return False
        self._full_since.pop(band, None)

        page = await self._read(band, PAGE_SIZE, min(room, limits.EVENT_BATCH_BYTES))
        requests = [
            msgspec.structs.replace(task.request, receipt=row.id) for row, task in page.items()
        ]
        result = await self._tasks.submit(requests, TIMEOUT)

        accepted: list[OutboxRow] = []
        ages_of_rejected: dict[OutboxRow, float] = {}
        for (row, task), verdict in zip(page.items(), result.verdicts, strict=True):
            if verdict in ACCEPTED:
                accepted.append(row)
                continue
            age = self._clock.wall() - max(task.added, task.request.due or 0.0)
            ages_of_rejected[row] = age
            # A dependency is often just a little further back in the outbox.
            if verdict != "unknown_dependency" or age >= REPORT_INTERVAL:
                error = enqueue_error(task.request, verdict, result)
                self._report_row(band, row, f"task {task.request.id!r}: {error}")

        if accepted:
            await self._outbox.remove(accepted)
        if ages_of_rejected:
            # Waiting for a part of their age is an exponential backoff that needs no counter.
            await self._postpone(band, list(ages_of_rejected), min(ages_of_rejected.values()) / 4)
        if result.lacks_room:
            self._paused_until[band] = self._clock.now() + SLOW_POLL_INTERVAL
        return len(accepted) == PAGE_SIZE

    async def _read(self, band: int, count: int, size: int) -> dict[OutboxRow, OutboxTask]:
        """Return a function's next tasks, and move malformed rows out of the way."""
        tasks = {}
        for row in await self._outbox.due_tasks(band, self._clock.wall(), count, size):
            try:
                tasks[row] = _decode(row.record)
            except RemoteProtocolError as error:
                self._report_row(band, row, str(error))
                await self._postpone(band, [row], POSTPONEMENT_MAX)
        return tasks

    async def _postpone(self, band: int, rows: Sequence[OutboxRow], seconds: float) -> None:
        due = self._clock.wall() + min(max(1.0, seconds), POSTPONEMENT_MAX)
        await self._outbox.move(rows, topic_at(band, due))

    def _note_lack_of_room(self, band: int, name: str) -> None:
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
