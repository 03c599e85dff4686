"""Connects the task state machine (`_machine.py`) to a node.

operation ─▶ batched with this node's concurrent operations ─▶ one command on the Raft log
lookup    ─▶ query, on this node or on a member, which can wait for the task to finish
"""

from collections.abc import Sequence
from contextvars import Context
from copy import copy
from dataclasses import replace
from typing import Annotated

import msgspec
import trio

from microos._base.codec import Decoder, encode
from microos._cluster.combiner import UpdateCombiner
from microos._cluster.consensus.ask_member.queries import MemberQuery
from microos._cluster.consensus.sessions.session import NodeSession
from microos._cluster.kernel import Kernel
from microos._cluster.shutdown.handover import HandoverBacklog
from microos._security.access import actor
from microos.errors import MicroosError, RejectedError
from microos.event._group_machine import GroupMachine
from microos.event._store import in_batches
from microos.event._topic import TASK_PREFIX
from microos.task._machine import TaskBatch, TaskMachine, TaskOperation, TasksChanged, Verdict
from microos.task._record import FINISHED, TaskId, TaskRecord, TaskStatus

POLL_WAIT = 10.0
"""Seconds after which a long poll returns even though its task hasn't finished."""


class TaskLookup(msgspec.Struct, frozen=True, array_like=True):
    id: TaskId
    wait: Annotated[float, msgspec.Meta(ge=0, le=POLL_WAIT)] | None = None
    """Seconds to wait for the task's outcome, or None to get only its status."""


class FoundTask(msgspec.Struct, frozen=True, array_like=True):
    status: TaskStatus
    outcome: bytes = b""
    """The encoded result or error of a finished task."""


class _PendingOperations(msgspec.Struct, eq=False):
    """The operations and the outcome of one call to `TaskStore.submit`."""

    operations: Sequence[TaskOperation]
    encoded: Sequence[bytes]
    result: Sequence[Verdict] | MicroosError = ()


class _BatchWriter(msgspec.Struct, frozen=True):
    """The `UpdateTarget` that commits operations in one session."""

    kernel: Kernel
    session: NodeSession | None

    async def read(self, deadline: float) -> list[_PendingOperations]:
        return []

    async def release(self) -> None: ...

    async def write(
        self, before: list[_PendingOperations], after: list[_PendingOperations], deadline: float
    ) -> None:
        for part in in_batches(after, lambda request: request.encoded):
            batch = TaskBatch(tuple(each for request in part for each in request.operations))
            timeout = deadline - self.kernel.runtime.clock.now()
            try:
                result = await self.kernel.log.execute(
                    TaskMachine, batch, timeout=timeout, session=self.session
                )
            except MicroosError as error:
                for request in part:
                    if isinstance(error, RejectedError) and len(part) > 1:
                        # Retry individually, so that one denied request doesn't fail the others.
                        await self.write([], [request], deadline)
                    else:
                        request.result = copy(error)
            else:
                verdicts = iter(result.verdicts)
                for request in part:
                    request.result = [next(verdicts) for _ in request.operations]


class TaskStore:
    """Provides a node with access to the task state machine, and serves other nodes' lookups."""

    def __init__(self, kernel: Kernel, groups: GroupMachine) -> None:
        self.kernel = kernel
        self.machine = TaskMachine()
        """Empty unless this node stores the Raft log."""
        self.changed = trio.Event()
        """Set and replaced whenever the state machine changes."""
        self._clock = kernel.runtime.clock
        self._groups = groups
        self._waiters: dict[str, dict[trio.Event, None]] = {}
        self._batches: UpdateCombiner[list[_PendingOperations]] = UpdateCombiner(
            "task.operations",
            self._clock,
            kernel.runtime.random("task.operations"),
            # A batch serves many callers, so it must not inherit the first one's trace.
            lambda task: Context().run(kernel.tasks.spawn, task),
        )
        self._lookups, self._polls = (
            MemberQuery(
                kernel,
                endpoint,
                Decoder[TaskLookup](TaskLookup),
                Decoder[FoundTask | None](FoundTask | None),
                self._look_up,
                wait=wait,
                authorize=self._authorize_lookup,
                redact=self._require_readable,
            )
            for endpoint, wait in (("microos.task.status", 0.0), ("microos.task.result", POLL_WAIT))
        )
        kernel.telemetry.add_queues(self._batches.queues)
        if not kernel.settings.client:
            kernel.machines.register(self.machine, self._on_event, members_only=True)
            kernel.shutdown.add_handover("tasks", self._tasks_at_risk)

    async def submit(
        self,
        operations: Sequence[TaskOperation],
        timeout: float,
        session: NodeSession | None = None,
    ) -> Sequence[Verdict]:
        """Commit operations that fit into one log entry. Raises as `kernel.log.execute` does."""
        request = _PendingOperations(operations, [encode(each) for each in operations])
        writer = _BatchWriter(self.kernel, session)

        def add(requests: list[_PendingOperations]) -> list[_PendingOperations]:
            requests.append(request)
            return requests

        if actor.get() is None:
            await self._batches.update(session and session.id, writer, add, timeout)
        else:  # A command carries only one actor's token.
            await writer.write([], [request], self._clock.now() + timeout)
        if isinstance(request.result, MicroosError):
            raise request.result
        return request.result

    async def find(self, lookup: TaskLookup, deadline: float) -> FoundTask | None:
        """Return a task's current state, or None if there is no such task.

        Raises:
            NoQuorumError: If no member responds by the deadline.
            UnauthorizedError: If the caller may not read the task.
        """
        queries = self._polls if lookup.wait else self._lookups
        return self._require_readable(await queries.query(lookup, deadline))

    def has_workers(self, name: str) -> bool:
        group = self._groups.groups.get(TASK_PREFIX + name)
        return group is not None and bool(group.consumers)

    def status_of(self, id: str, task: TaskRecord) -> TaskStatus:
        status = task.status(id)
        if status.state in ("queued", "retrying") and not self.has_workers(task.name):
            return replace(status, error=no_worker_message(task.name))
        return status

    def wake(self) -> None:
        self.changed.set()
        self.changed = trio.Event()

    def _tasks_at_risk(self) -> HandoverBacklog | None:
        """Report the tasks that will be lost because the last nodes have no data directory."""
        log = self.kernel.log
        if not log.is_local or log.is_durable() or self.kernel.members.staying():
            return None
        count = sum(n for (_, state), n in self.machine.counts.items() if state not in FINISHED)
        if not count:
            return None
        description = f"{count} unfinished task{'s' * (count > 1)}"
        return HandoverBacklog(remaining=count, description=description, has_recipient=False)

    # Request handlers, which run on nodes with a Raft log replica.

    def _on_event(self, event: object) -> None:
        for id in event.finished if isinstance(event, TasksChanged) else self._waiters:
            for waiter in self._waiters.get(id, ()):
                waiter.set()
        self.wake()

    def _authorize_lookup(self, lookup: TaskLookup) -> None:
        if (task := self.machine.get(lookup.id)) is not None:
            self.kernel.access.require("task.read", task.name)

    def _require_readable(self, found: FoundTask | None) -> FoundTask | None:
        if found is not None:
            self.kernel.access.require("task.read", found.status.name)
        return found

    async def _look_up(self, lookup: TaskLookup) -> FoundTask | None:
        task = self.machine.get(lookup.id)
        if lookup.wait and task is not None and task.state not in FINISHED:
            await self._wait_finished(lookup.id, lookup.wait)
            # This node's state may have been replaced, in which case its absence proves nothing.
            task = self.machine.get(lookup.id) or task
        if task is None:
            return None
        status = self.status_of(lookup.id, task)
        return FoundTask(status, b"" if lookup.wait is None else task.result or task.error)

    async def _wait_finished(self, id: str, wait: float) -> None:
        finished, waiters = trio.Event(), self._waiters.setdefault(id, {})
        waiters[finished] = None
        try:
            with self._clock.timeout_at(self._clock.now() + wait):
                await finished.wait()
        finally:
            del waiters[finished]
            if not waiters:
                del self._waiters[id]


def no_worker_message(name: str) -> str:
    return (
        f"unknown task {name!r}: no running service declares it; start a worker that does, or "
        "cancel the task, which waits until then"
    )
