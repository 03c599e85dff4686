"""Connects the task state machine (`_machine.py`) to a node.

operation ─▶ batched with this node's concurrent operations ─▶ one command on the Raft log
lookup    ─▶ query, on this node or on a member, which can wait for the task to finish
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated

import msgspec
import trio

from microos._base.codec import Decoder, encode
from microos._cluster.consensus.ask_member.queries import MemberQuery
from microos._cluster.consensus.batches import BatchWriter
from microos._cluster.consensus.sessions.session import NodeSession
from microos._cluster.kernel import Kernel
from microos._cluster.shutdown.handover import HandoverBacklog
from microos.event._group_machine import GroupMachine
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
        self._batches = BatchWriter(kernel, "task.operations", self._commit)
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
        encoded = [encode(each) for each in operations]
        return await self._batches.submit(operations, encoded, timeout, session)

    async def _commit(
        self, requests: list[Sequence[TaskOperation]], timeout: float, session: NodeSession | None
    ) -> list[list[Verdict]]:
        batch = TaskBatch(tuple(each for operations in requests for each in operations))
        result = await self.kernel.log.execute(TaskMachine, batch, timeout=timeout, session=session)
        verdicts = iter(result.verdicts)
        return [[next(verdicts) for _ in operations] for operations in requests]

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
