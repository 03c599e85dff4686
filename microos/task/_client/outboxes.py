"""Lets handles and `enqueue` see the tasks that are still in one of this node's outboxes.

A read describes such a task from its row. A change first does the relay's work, and submits the row
to the queue. A cancellation shares that command, so that the task can't start. The queue accepts a
row only once (`TaskRequests.enqueue_once`), so it doesn't matter whether the relay has read it too.

Most tasks never use an outbox, and mustn't depend on its database. So we only query that in two
cases: if the queue doesn't know an ID, and if this node has added a row for it which the queue
hasn't received. The relay doesn't let a reminder wait behind an older task with the same ID (see
`TaskRelay._park`), so other nodes are only ever a moment behind.
"""

from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, NamedTuple, Protocol

from msgspec.structs import replace

from microos._base.concurrency import shared_state
from microos._base.encoding.codec import encode
from microos._base.security.actors import acting_as
from microos._base.timing.backoff import Backoff
from microos._kernel.kernel import Kernel
from microos._kernel.writes.batches import in_batches
from microos.errors import MicroosError, UnavailableError, UncertainError
from microos.task._records.commands import (
    ACCEPTED,
    EnqueueTask,
    TaskOperation,
    TaskVerdicts,
    Verdict,
)
from microos.task._records.record import WAITING, TaskRecord, TaskReference, receipt_key, task_key

OUTBOX_BACKOFF = Backoff(0.05, 5.0)
"""The intervals at which to check whether a task has left an outbox."""

EXPECTED_IDS_MAX = 50_000
"""For how many task IDs a node remembers that it has added a row. They take about 15 MiB."""

RECEIPTS_PER_ID = 8
"""How many of an ID's latest rows it remembers. Their transactions may commit in any order."""

ROWS_MAX = 128
"""The number of rows that one query returns."""


class WaitingTask(NamedTuple):
    """A committed row of an outbox."""

    request: EnqueueTask
    """Its `receipt` is the row's ID, which the queue remembers once it has accepted the row."""
    added: float
    """The Unix time at which the application added the row."""
    is_parked: bool
    """Whether the relay is known to leave it in the table for now, as it isn't due."""
    outbox: TaskRows
    row: Any
    """What `outbox` needs in order to delete the row."""

    def as_record(self) -> TaskRecord:
        """Return what the queue would store."""
        request = self.request
        task = TaskRecord(
            name=request.name,
            payload=request.arguments,
            span=request.span,
            enqueued=self.added,
            due=request.due,
            priority=request.priority,
            expires=request.expires,
            after=tuple([task_key(each.name or request.name, each.id) for each in request.after]),
        )
        if request.has_expired:
            task.state = "cancelled"
            task.reason = "expired"
            task.error = "it expired in the outbox"
        elif request.after:
            task.state = "blocked"
        else:
            task.state = "queued" if request.due is None else "scheduled"
        return task


class TaskRows(Protocol):
    """The tasks in one outbox table."""

    async def find(self, tasks: Sequence[TaskReference]) -> list[WaitingTask]:
        """Return the oldest `ROWS_MAX` rows of these tasks, in order."""

    async def remove(self, tasks: Sequence[WaitingTask]) -> None:
        """Delete rows that the queue has accepted."""

    async def require_ownership(self) -> None:
        """Raise unless this node's cluster may take tasks out of the table."""


class Outboxes:
    """The outboxes that this node has opened. It is false if there are none.

    Args:
        submit: `TaskStore.submit`.
        known: `TaskStore.known`.
    """

    def __init__(
        self,
        kernel: Kernel,
        submit: Callable[[Sequence[TaskOperation], float], Awaitable[TaskVerdicts]],
        known: Callable[[Sequence[str], float], Awaitable[set[str]]],
    ) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._submit = submit
        self._known = known
        self._tables: list[TaskRows] = []
        # We don't learn whether or when a transaction commits, so an entry stays until the queue
        # turns out to have its receipts, or until newer ones push it out.
        self._expected: OrderedDict[str, tuple[str, ...]] = OrderedDict()
        """The keys of the receipts of the rows that this node has added, by task ID."""

    def __bool__(self) -> bool:
        """Threads: any."""
        return bool(self._tables)

    def add(self, table: TaskRows) -> None:
        self._tables.append(table)

    def expect(self, request: EnqueueTask, row_id: str) -> None:
        """Note that a row has been added to a transaction. Threads: any."""
        if not request.has_own_id:
            return  # No older task can have a generated ID.
        with shared_state.lock:
            receipts = (*self._expected.pop(request.id, ()), receipt_key(request.name, row_id))
            self._expected[request.id] = receipts[-RECEIPTS_PER_ID:]
            if len(self._expected) > EXPECTED_IDS_MAX:
                self._expected.popitem(last=False)

    def may_expect(self, id: str) -> bool:
        """Return False if `expected` would certainly not return this ID, without any I/O.

        Threads: any.
        """
        return id in self._expected

    async def expected(
        self, tasks: Iterable[TaskReference], deadline: float
    ) -> list[TaskReference]:
        """Return the tasks for which this node has added a row that the queue hasn't received."""
        receipts = {task: keys for task in tasks if (keys := self._expected.get(task.id))}
        received = await self._known([key for keys in receipts.values() for key in keys], deadline)
        expected = []
        for task, keys in receipts.items():
            if not received.issuperset(keys):
                expected.append(task)
                continue
            with shared_state.lock:
                if self._expected.get(task.id) is keys:  # Otherwise, another row has been added.
                    del self._expected[task.id]
        return expected

    async def find(self, tasks: Sequence[TaskReference], deadline: float) -> list[WaitingTask]:
        """Return the tasks' oldest rows. Ask the queue afterward, since the relay may move a row.

        Raises:
            UnavailableError: If a database is down, or doesn't respond by the deadline.
        """
        with self._clock.timeout_at(deadline):
            return [row for table in self._tables for row in await table.find(tasks)]
        raise _waiting_error(tasks)

    async def not_received(self, task: TaskReference, deadline: float) -> list[WaitingTask]:
        """Like `find`, but omit the rows that are merely waiting to be deleted."""
        rows = await self.find([task], deadline)
        keys = [receipt_key(row.request.name, row.request.receipt) for row in rows]
        received = await self._known(keys, deadline)
        return [row for row, key in zip(rows, keys, strict=True) if key not in received]

    async def relay(
        self, tasks: Sequence[TaskReference], deadline: float, cancel: TaskOperation | None = None
    ) -> TaskVerdicts:
        """Move tasks to the queue, and return the verdict of `cancel`, if there is one.

        Args:
            cancel: Cancels or deletes the task, whose rows therefore need no room. It ends every
                command that has any of them, so that no worker starts the task in between. No
                other change may do that: if a row were rejected, it would hit an older task.

        Raises:
            UnavailableError: If a row is still there at the deadline, or a database is down.
            UncertainError: If `cancel` was applied, but the rows couldn't be deleted.
        """
        ending = [] if cancel is None else [cancel]
        outcome = TaskVerdicts((), "")
        retries = 0
        while True:
            rows = await self.find(tasks, deadline)
            for table in self._tables:
                if any(row.outbox is table for row in rows):
                    await table.require_ownership()
            operations: list[TaskOperation] = []
            for row in rows:
                # Like the relay, we act for this node. Whoever can write to the table may have
                # forged the row.
                with acting_as(None):
                    self._kernel.access.require("task.write", row.request.name)
                operations.append(replace(row.request, is_being_cancelled=cancel is not None))

            verdicts: list[Verdict] = []
            batches = list(in_batches(operations, lambda each: [*map(encode, [each, *ending])]))
            if cancel is not None and not batches:
                batches = [[]]  # The relay has been quicker, so the task is in the queue.
            for batch in batches:
                time_left = max(0.0, deadline - self._clock.now())
                result = await self._submit([*batch, *ending], time_left)
                verdicts += result.verdicts[: len(batch)]
                if "done" not in outcome.verdicts:
                    outcome = TaskVerdicts(result.verdicts[len(batch) :], result.largest)
            accepted = [row for row, each in zip(rows, verdicts, strict=True) if each in ACCEPTED]
            await self._remove(accepted, deadline, is_after_change=cancel is not None)
            if len(accepted) == len(rows):
                if len(rows) < ROWS_MAX:
                    return outcome
                continue

            # A row lacks room or a dependency, which may itself be on its way from the outbox.
            retry_at = self._clock.now() + OUTBOX_BACKOFF.delay(retries)
            if retry_at >= deadline:
                raise _waiting_error(tasks)
            await self._clock.sleep_until(retry_at)
            retries += 1

    async def _remove(
        self, rows: Sequence[WaitingTask], deadline: float, *, is_after_change: bool
    ) -> None:
        # We can't leave this to the relay. A row may wait for longer than the queue remembers its
        # receipt, and would then bring a cancelled task back.
        if not rows:
            return
        problem = "the database didn't respond in time"
        try:
            with self._clock.timeout_at(deadline):
                for table in self._tables:
                    if own_rows := [row for row in rows if row.outbox is table]:
                        await table.remove(own_rows)
                return
        except MicroosError as error:
            problem = str(error)
        kind = UncertainError if is_after_change else UnavailableError
        raise kind(
            f"task {rows[0].request.id!r} has moved to the queue, but its row is still in the "
            f"outbox: {problem}; repeat the call, outside of any transaction that locks the table"
        )


def superseding(rows: Iterable[WaitingTask], state: str | None) -> WaitingTask | None:
    """Return the row whose task will have the ID, or None if all of them are duplicates.

    Args:
        state: The state of the task that has the ID in the queue, if any.
    """
    winner = None
    for row in rows:
        if state in (None, "cancelled") or (row.request.replace and state in WAITING):
            winner = row
            state = "cancelled" if row.request.has_expired else "queued"
    return winner


def _waiting_error(tasks: Sequence[TaskReference]) -> UnavailableError:
    subject = f"task {tasks[0].id!r}" if len(tasks) == 1 else "a task"
    return UnavailableError(
        f"{subject} isn't in the queue, but may still be waiting in the outbox; try again "
        "later, and run `microos doctor` if this persists",
        reason="deadline",
    )
