"""Waits for tasks to finish, with a few long polls however many callers there are.

    result() ─▶ unpolled ─▶ a poll for up to 256 tasks ─▶ a member responds once one has finished
                    ▲                                            │
                    └────────────── all the others ──────────────┘

One poll per caller would use up the link's capacity, and one poll for all of them would cost the
member a lookup of every task whenever any finishes.

A poll starts without a read barrier. A handle whose own `enqueue` generated the ID stands for the
first task with that ID. That task's success is final, so any member that knows of it can report it.
Every other outcome may have been undone by a `retry` or by a new task with the same ID, and is
confirmed with a barrier before it is reported.

This module only reports outcomes. Whenever anything else happens, such as an error or an unknown
ID, it wakes the callers without one, and each of them finds out with a lookup of its own.
"""

from contextvars import Context
from itertools import islice
from math import inf
from typing import Annotated, NamedTuple

import msgspec
import trio

from microos._base import limits
from microos._base.encoding.codec import Decoder
from microos._base.ordered_set import OrderedSet
from microos._kernel.consensus.ask_member.queries import MemberQuery
from microos.errors import MicroosError
from microos.task._client.store import POLL_WAIT, TaskStore
from microos.task._records.record import FINISHED, TaskId, TaskName, TaskRecord, task_key

TASKS_PER_POLL = 256

POLLS_MAX = 64
"""The number of polls above which new tasks join an existing poll, unless all of them are full."""

RESPONSE_BYTES = 4 * limits.MIB
"""The size of the results after which a response leaves further ones to the next poll."""


class _Wanted(NamedTuple):
    name: TaskName
    id: TaskId
    is_original: bool
    """Whether the caller generated the ID, and so doesn't mean a later task that reuses it."""


class TaskOutcome(msgspec.Struct, frozen=True, array_like=True):
    """What `TaskHandle.result` needs of a finished task's record."""

    state: str
    attempts: int
    reason: str
    error: str
    data: bytes


def outcome_of(task: TaskRecord) -> TaskOutcome:
    return TaskOutcome(task.state, task.attempts, task.reason, task.error, task.data)


class AwaitTasks(msgspec.Struct, frozen=True, array_like=True):
    tasks: Annotated[list[_Wanted], msgspec.Meta(max_length=TASKS_PER_POLL)]


_Outcomes = list[tuple[int, TaskOutcome | None]]
"""Each with its position in the request, or None if no such task exists under that name."""


class _ResultWaiter:
    """The callers that wait for one task."""

    def __init__(self) -> None:
        self.callers = 0
        self.is_woken = trio.Event()
        self.outcome: TaskOutcome | None = None


class TaskResults:
    """Lets this node's callers wait for outcomes, and serves other nodes' polls."""

    def __init__(self, store: TaskStore) -> None:
        self._store = store
        self._kernel = store.kernel
        self._waiters: dict[_Wanted, _ResultWaiter] = {}
        self._unpolled: OrderedSet[_Wanted] = OrderedSet()
        self._polls: dict[trio.CancelScope, list[_Wanted]] = {}
        """The polls in flight, oldest first."""
        self._is_starting = False
        """Whether a poll has been spawned, and has yet to take its tasks from `_unpolled`."""
        self._queries = MemberQuery(
            store.kernel.any_member,
            "microos.task.result",
            Decoder[AwaitTasks](AwaitTasks),
            Decoder[_Outcomes](_Outcomes),
            self._respond,
            tolerates_lag=lambda request: True,
            wait=POLL_WAIT,
        )

    async def wait(self, name: str, id: str, *, is_original: bool) -> TaskOutcome | None:
        """Return a task's outcome once it has finished, or None if the caller must look it up."""
        # Callers that wait for the same task share one waiter, and only the first starts a poll.
        wanted = _Wanted(name, id, is_original)
        waiter = self._waiters.get(wanted)
        is_first_caller = waiter is None
        if waiter is None:
            waiter = _ResultWaiter()
            self._waiters[wanted] = waiter
            self._poll_soon([wanted])

        waiter.callers += 1
        try:
            await waiter.is_woken.wait()
        finally:
            # The last caller removes the waiter, unless waking it has done so already. In that
            # case, the entry may by now be a later caller's.
            waiter.callers -= 1
            if waiter.callers == 0 and self._waiters.get(wanted) is waiter:
                del self._waiters[wanted]
            if not self._waiters:
                self._cancel_polls()

        outcome = waiter.outcome
        if outcome is None:
            return None  # The poll has failed, or hasn't found the task.
        if is_first_caller or outcome.state == "succeeded":
            return outcome
        # We joined a poll that was already under way, so this caller may since have retried the
        # task. Only a success is sure to be current, because it can't be retried.
        return None

    def _cancel_polls(self) -> None:
        for scope in self._polls:
            scope.cancel()

    def _poll_soon(self, tasks: list[_Wanted]) -> None:
        """Poll for tasks together with any others that are requested before the poll starts."""
        self._unpolled.update(tasks)
        self._start_poll_if_needed()

    def _start_poll_if_needed(self) -> None:
        if self._is_starting or not self._unpolled:
            return
        self._is_starting = True
        # A poll serves many callers, so it must not inherit the first one's trace.
        has_started = Context().run(self._kernel.tasks.spawn, self._poll)
        if not has_started:  # The node has stopped.
            self._wake_all(list(self._waiters))

    async def _poll(self) -> None:
        """Poll once, wake the callers whose tasks have ended, and queue the other tasks again."""
        self._is_starting = False
        tasks = self._take_unpolled()
        self._start_poll_if_needed()  # Any tasks that didn't fit need another poll.
        if not tasks:
            return  # All of their callers have left.

        waiters_at_start = [self._waiters[wanted] for wanted in tasks]
        outcomes: dict[int, TaskOutcome | None] = {}  # By position in `tasks`.
        # We are cancelled, and get no outcomes, if all callers leave, or if a newer poll takes our
        # tasks over.
        with trio.CancelScope() as scope:
            self._polls[scope] = tasks
            try:
                outcomes = dict(await self._queries.query(AwaitTasks(tasks), inf))
            except MicroosError:
                # Each caller finds out what the error means for its own task with a lookup.
                self._wake_all(tasks)
                return
            finally:
                # If our entry is gone, `_take_unpolled` has moved our tasks to a newer poll.
                is_taken_over = self._polls.pop(scope, None) is None

        for position, wanted in enumerate(tasks):
            if self._waiters.get(wanted) is not waiters_at_start[position]:
                continue  # Its callers have left, and any new ones have a poll of their own.
            if position in outcomes:
                self._wake(wanted, outcomes[position])
            elif not is_taken_over:
                # The task is still unfinished, and no other poll covers it.
                self._poll_soon([wanted])

    def _take_unpolled(self) -> list[_Wanted]:
        """Return the tasks for a new poll, which absorbs an older one if there are too many."""
        tasks = list(islice(self._unpolled, TASKS_PER_POLL))
        for wanted in tasks:
            self._unpolled.remove(wanted)
        if len(self._polls) >= POLLS_MAX:
            room = TASKS_PER_POLL - len(tasks)
            oldest = next((each for each in self._polls if len(self._polls[each]) <= room), None)
            if oldest is not None:
                oldest.cancel()
                tasks += self._polls.pop(oldest)
        return [each for each in dict.fromkeys(tasks) if each in self._waiters]

    def _wake(self, wanted: _Wanted, outcome: TaskOutcome | None) -> None:
        if (waiter := self._waiters.pop(wanted, None)) is not None:
            waiter.outcome = outcome
            waiter.is_woken.set()

    def _wake_all(self, tasks: list[_Wanted]) -> None:
        for wanted in tasks:
            self._wake(wanted, None)

    # Request handlers, which run on nodes with a Raft log replica.

    async def _respond(self, request: AwaitTasks) -> _Outcomes:
        keys = [task_key(wanted.name, wanted.id) for wanted in request.tasks]
        ended = self._collect(request, keys)
        if not ended:
            await self._store.wait_for_change(keys, POLL_WAIT)
            ended = self._collect(request, keys)
        # This member may be behind, and not know of a retry or of a new task with the same ID.
        if not all(_is_final(task, request.tasks[position]) for position, task in ended.items()):
            await self._kernel.log.member_barrier(self._kernel.runtime.clock.now() + POLL_WAIT)
            ended = self._collect(request, keys)
        return [
            (position, None if task is None else outcome_of(task))
            for position, task in ended.items()
        ]

    def _collect(self, request: AwaitTasks, keys: list[str]) -> dict[int, TaskRecord | None]:
        """Return the finished tasks by their position in the request, and None for unknown ones."""
        table = self._store.state_machine.tasks
        # A request may name one large task many times.
        tasks = {key: table.recall(key) for key in dict.fromkeys(keys)}
        ended: dict[int, TaskRecord | None] = {}
        size = 0
        for position, wanted in enumerate(request.tasks):
            task = tasks[keys[position]]
            # Only the name in the request has been authorized.
            if task is None or task.name != wanted.name:
                ended[position] = None
            elif task.state in FINISHED and size < RESPONSE_BYTES:
                ended[position] = task
                size += len(task.data)
        return ended


def _is_final(task: TaskRecord | None, wanted: _Wanted) -> bool:
    """Return whether an outcome holds, however far behind the member that has found it is."""
    if task is None or task.has_own_id:
        return False
    return wanted.is_original and task.state == "succeeded"
