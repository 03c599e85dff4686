"""Connects the task state machine (`task/_queue/state_machine.py`) to a node.

operation ─▶ batched with this node's concurrent operations ─▶ one command on the Raft log
lookup    ─▶ query, on this node or on a member

Threads: node only.
"""

from collections.abc import Callable, Coroutine, Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import compress
from typing import Annotated, Any

import msgspec
import trio

from microos._base.encoding.codec import Decoder, encode
from microos._base.ordered_set import OrderedSet
from microos._base.types import region_of
from microos._kernel.consensus.ask_member.queries import MemberQuery
from microos._kernel.consensus.retention import RetentionTimer
from microos._kernel.consensus.sessions.session import NodeSession
from microos._kernel.execution.handle import in_caller, in_node
from microos._kernel.execution.portal.front_ends import FrontEnds
from microos._kernel.kernel import Kernel
from microos._kernel.shutdown.handover import HandoverBacklog
from microos._kernel.writes.batches import BatchWriter
from microos.errors import (
    ConflictError,
    MicroosError,
    NoMemberError,
    RejectedError,
    UncertainError,
)
from microos.router._services.imports import ImportRule
from microos.task._client.outboxes import Outboxes
from microos.task._queue.entry import TasksChanged
from microos.task._queue.state_machine import TaskStateMachine
from microos.task._records.commands import (
    DelayEvent,
    EnqueueTask,
    ExpireTasks,
    TaskBatch,
    TaskOperation,
    TaskVerdicts,
    Verdict,
)
from microos.task._records.record import (
    WAITING,
    CompensatedTask,
    StoredCompensation,
    TaskCompensation,
    TaskName,
    TaskRecord,
    TaskReference,
    TaskStatus,
    task_key,
)

POLL_WAIT = 10.0
"""Seconds after which a long poll returns even though nothing has happened."""

STALE_CHECK_INTERVAL = 2.0
"""Seconds between the checks of a waiting long poll that its member still has a leader."""

KEYS_PER_QUERY = 512

_Keys = Annotated[list[str], msgspec.Meta(max_length=KEYS_PER_QUERY)]


class QuotaUsage(msgspec.Struct, frozen=True, array_like=True):
    """What one function takes of `task.quota`, and what all of them leave free, in bytes."""

    quota: int
    free: int
    used: int
    scheduled: int
    """The part of `used` whose tasks aren't due."""


class TaskLookup(msgspec.Struct, frozen=True, array_like=True):
    task: TaskReference
    wants_record: bool = False


class FoundTask(msgspec.Struct, frozen=True, array_like=True):
    status: TaskStatus
    record: TaskRecord | None = None
    takes_secrets: bool = False
    """Whether a worker, even a paused one, declares a secret among the function's parameters."""
    compensations: tuple[TaskCompensation, ...] = ()
    is_id_free: bool = False
    """Whether the task has failed so long ago that a new one may take its ID."""


class TaskStore:
    """Provides a node with access to the task state machine, and serves other nodes' lookups."""

    def __init__(
        self, kernel: Kernel, front_ends: FrontEnds, import_rule: Callable[[str], ImportRule]
    ) -> None:
        self.kernel = kernel
        self._import_rule = import_rule
        self.front_ends = front_ends
        self.state_machine = TaskStateMachine()
        """Empty unless this node stores the Raft log."""
        zone = kernel.settings.ring.zone
        self.region = region_of(zone) if "/" in zone else ""
        """This node's region, or empty if its zone names none."""

        # Hooks, which the code that opens the node may replace.
        self.is_stray: Callable[[], bool] = lambda: False
        """Returns whether this is a script in a cluster that no application has ever served."""
        self.after_enqueue: Callable[[Any], Coroutine[Any, Any, None]] | None = None
        """Receives each new `TaskHandle` before `enqueue` returns. Django's tests wait in it."""

        self.outboxes = Outboxes(kernel, self.submit, self.known)
        self._clock = kernel.runtime.clock
        self._changed_at = self._clock.now()
        """When the state machine last changed, from which `uptime` extrapolates."""
        self._retention: RetentionTimer | None = None
        """Removes old results. Clients have none."""
        self._watchers: dict[Hashable, OrderedSet[trio.Event]] = {}
        """The waiting long polls, by the task key or worker session that they are waiting for."""
        self._sleepers: dict[trio.Event, Callable[[], bool]] = {}
        """The condition that each task in `wait_until` is waiting for."""

        self._batches = BatchWriter(
            kernel.runtime.clock,
            kernel.transport,
            kernel.telemetry,
            "task.operations",
            self._commit,
        )
        self._lookups = MemberQuery(
            kernel.any_member,
            "microos.task.status",
            Decoder[TaskLookup](TaskLookup),
            Decoder[FoundTask | None](FoundTask | None),
            self._look_up,
            prepare=self._wait_until_removed,
            is_final=lambda error: isinstance(error, RejectedError),
        )
        self._rooms = MemberQuery(
            kernel.any_member,
            "microos.task.room",
            Decoder[str](TaskName),
            Decoder[QuotaUsage](QuotaUsage),
            self._measure_room,
        )
        self._secrets = MemberQuery(
            kernel.any_member,
            "microos.task.takes_secrets",
            Decoder[str](TaskName),
            Decoder[bool](bool),
            self._declares_secrets,
        )
        self._known_keys = MemberQuery(
            kernel.any_member,
            "microos.task.known",
            Decoder[list[str]](_Keys),
            Decoder[list[bool]](list[bool]),
            self._look_up_keys,
        )

        # A client keeps no copy of the state, and sends its lookups to a member instead.
        if not kernel.settings.client:
            expire = partial(ExpireTasks, keeps_failures=True)
            self._retention = kernel.add_retention_timer(self.state_machine, expire)
            kernel.state_machines.register(self.state_machine, self._on_event, members_only=True)
            kernel.shutdown.add_handover("tasks", self._tasks_at_risk)

    @in_caller
    async def submit(
        self,
        operations: Sequence[TaskOperation],
        timeout: float,
        session: NodeSession | None = None,
    ) -> TaskVerdicts:
        """Commit operations that fit into one log entry. Raises as `kernel.log.execute` does."""
        # Only new work needs a disk. Workers must still be able to run a schedule's tasks.
        if any(isinstance(each, EnqueueTask | DelayEvent) for each in operations):
            what = "the delayed event" if isinstance(operations[0], DelayEvent) else "the task"
            timeout = await self.kernel.log.require_data_dirs(what, timeout)

        encoded = [encode(each) for each in operations]
        deadline = self._clock.now() + timeout
        verdicts: list[Verdict] = []
        largest = ""
        # A command that reaches `WORK_MAX` defers its last operations, but never its first.
        while (done := len(verdicts)) < len(operations):
            try:
                result = await self._batches.submit(
                    operations[done:], encoded[done:], timeout, session
                )
            except MicroosError as error:
                if not done:
                    raise
                raise UncertainError(
                    f"only {done} of {len(operations)} changes to tasks were acknowledged: {error}"
                ) from error
            verdicts += [each for each in result.verdicts if each != "deferred"]
            largest = result.largest or largest
            timeout = max(0.0, deadline - self._clock.now())
        return TaskVerdicts(tuple(verdicts), largest)

    @in_caller
    async def enqueue(self, requests: Sequence[EnqueueTask], timeout: float) -> TaskVerdicts:
        """Submit requests that have the same dependencies, after the outboxes' rows for them."""
        if not self.outboxes:
            return await self.submit(requests, timeout)
        deadline = self._clock.now() + timeout
        dependencies = requests[0].after

        # A committed row was enqueued before this request, so the queue has to see it first.
        own = [TaskReference(each.id, each.name) for each in requests if each.has_own_id]
        related = [each for each in (*dependencies, *own) if self.outboxes.may_expect(each.id)]
        if related and (expected := await in_node(self.outboxes.expected(related, deadline))):
            await in_node(self.outboxes.relay(expected, deadline))

        result = await self.submit(requests, max(0.0, deadline - self._clock.now()))
        if "unknown_dependency" not in result.verdicts or "done" in result.verdicts:
            return result
        await in_node(self.outboxes.relay(dependencies, deadline))
        return await self.submit(requests, max(0.0, deadline - self._clock.now()))

    async def known(self, keys: Sequence[str], deadline: float) -> set[str]:
        """Return those keys of tasks or receipts that the queue stores or remembers."""
        known: set[str] = set()
        for start in range(0, len(keys), KEYS_PER_QUERY):
            page = list(keys[start : start + KEYS_PER_QUERY])
            known.update(compress(page, await self._known_keys.query(page, deadline)))
        return known

    async def _commit(
        self, requests: list[Sequence[TaskOperation]], timeout: float, session: NodeSession | None
    ) -> list[TaskVerdicts]:
        """Commit several callers' operations as one command, and return each caller's verdicts.

        Threads: any.
        """
        operations = tuple(each for request in requests for each in request)
        result = await self.kernel.log.execute(
            TaskStateMachine,
            TaskBatch(operations, self._clock.wall(), keeps_failures=True),
            timeout=timeout,
            session=session,
            # A worker whose disk is full keeps its lease, so it must be able to report as well.
            at_leader=self.kernel.readiness.storage != "ok",
        )
        verdicts = iter(result.verdicts)
        return [
            TaskVerdicts(tuple(next(verdicts) for _ in request), result.largest)
            for request in requests
        ]

    async def find(self, lookup: TaskLookup, deadline: float) -> FoundTask | None:
        """Return a task's current state, or None if there is no such task.

        Raises:
            NoQuorumError: If no member responds by the deadline.
            UnauthorizedError: If the caller may not read the task.
            ConflictError: If the lookup has no name, and several services use the ID.
        """
        # Access is granted by function, but a lookup may have only an ID. So we check the function
        # that the response names.
        found = await self._lookups.query(lookup, deadline)
        if found is None:
            return None
        self.kernel.access.require("task.read", found.status.name)
        compensations = tuple(map(self._hide_if_unreadable, found.compensations))
        return msgspec.structs.replace(found, compensations=compensations)

    def require_own_service(self, name: str) -> None:
        """Raise if a task's service only runs in other clusters, so that it would wait forever.

        Threads: any.
        """
        service, _, _ = name.rpartition(".")
        rule = self._import_rule(service)
        if rule.is_only_imported:
            raise RejectedError(
                f"task {name} would never run, because service {service!r} is only imported, from "
                f"{' and '.join(map(repr, rule.providers))}, and tasks don't cross between "
                "clusters; call one of its endpoints from a task of your own, or run it here",
                reason="unknown_endpoint",
            )

    def require_cluster(self, name: str) -> None:
        """Raise if this is a script in a cluster of its own, which would take the task with it.

        Threads: any.
        """
        is_alone = self.kernel.members.count_live() == 1
        if not (is_alone and self.is_stray()):
            return
        data_dir = self.kernel.settings.data_dir
        if data_dir is None:
            problem = "hasn't joined a cluster"
        else:
            problem = f"no application has ever run in {data_dir.absolute()}"
        raise NoMemberError(
            f"task {name} would be lost, because this process provides no services and "
            f"{problem}; set MICROOS_DATA_DIR, MICROOS_NODE or MICROOS_SEEDS as for your "
            "application, or open the node with client=True"
        )

    async def room_for(self, name: str, deadline: float) -> QuotaUsage:
        """Return the bytes of the quota that a function's backlog takes, and those left free."""
        return await self._rooms.query(name, deadline)

    async def takes_secrets(self, name: str, deadline: float) -> bool:
        """Return `FoundTask.takes_secrets` for a function's task that isn't in the queue."""
        return await self._secrets.query(name, deadline)

    def _hide_if_unreadable(self, compensation: TaskCompensation) -> TaskCompensation:
        is_readable = self.kernel.access.may_see("task.read", compensation.function)
        if is_readable or compensation.state == "not_needed":
            return compensation
        return replace(compensation, state="hidden", started=0.0, finished=0.0, error="")

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Wait until `wake`, which follows each change on the leader, finds a condition true."""
        is_met = trio.Event()
        self._sleepers[is_met] = condition
        try:
            await is_met.wait()
        finally:
            del self._sleepers[is_met]

    def wake(self) -> None:
        # Checking a condition here is far cheaper than waking its task to do so.
        for is_met, condition in self._sleepers.items():
            if not is_met.is_set() and condition():
                is_met.set()

    def _tasks_at_risk(self) -> HandoverBacklog | None:
        """Report the tasks that will be lost because the last nodes have no data directory."""
        log = self.kernel.log
        if not log.is_local or log.is_durable() or self.kernel.members.staying():
            return None
        counts = self.state_machine.tasks.counts
        unfinished = (*WAITING, "running")
        total = sum(count for (_, state), count in counts.items() if state in unfinished)
        if not total:
            return None
        description = "1 unfinished task" if total == 1 else f"{total} unfinished tasks"
        return HandoverBacklog(remaining=total, description=description, has_recipient=False)

    # The methods below work only on nodes with a Raft log replica.

    def uptime(self) -> float:
        """Estimate what `TaskStateMachine.uptime` would be if a command were applied now."""
        return self.state_machine.uptime + self._clock.now() - self._changed_at

    def status_of(self, id: str, task: TaskRecord) -> TaskStatus:
        status = task.status(id)
        if task.state == "queued" and task.name not in self.state_machine.workers.schedulable:
            return replace(status, error=no_worker_message(task.name))
        declines = task.routing.declines
        if task.state == "queued" and declines.fingerprints:
            if self.state_machine.workers.have_all_declined(task.name, declines):
                return replace(status, error=f"no running worker understands it: {task.error}")
            return replace(status, error=f"waiting for a worker that understands it: {task.error}")
        if task.state == "running" and declines.fingerprints and not task.is_overdue:
            return replace(status, error="")  # That was another worker's problem.
        return status

    async def wait_for_change(self, subjects: Iterable[Hashable], seconds: float) -> None:
        """Wait until a task finishes or a worker has news, given their keys or sessions.

        The wait also ends if this member loses touch with the leader, so that the caller's next
        poll goes to a member that hears of changes.
        """
        deadline = self._clock.now() + seconds
        with self._watching(list(subjects)) as has_changed:
            while self._clock.now() < deadline:
                check_at = min(deadline, self._clock.now() + STALE_CHECK_INTERVAL)
                with self._clock.timeout_at(check_at):
                    await has_changed.wait()
                if has_changed.is_set() or self.kernel.log.is_stale:
                    return

    @contextmanager
    def _watching(self, subjects: list[Hashable]) -> Iterator[trio.Event]:
        event = trio.Event()
        for subject in subjects:
            self._watchers.setdefault(subject, OrderedSet()).add(event)
        try:
            yield event
        finally:
            for subject in dict.fromkeys(subjects):
                self._watchers[subject].remove(event)
                if not self._watchers[subject]:
                    del self._watchers[subject]

    async def _wait_until_removed(self, lookup: TaskLookup, deadline: float) -> None:
        if self._retention is not None:
            await self._retention.wait_until_removed()

    def _on_event(self, event: object) -> None:
        self._changed_at = self._clock.now()
        if self._retention is not None:
            self._retention.applied()
        subjects: Iterable[Hashable] = self._watchers  # A snapshot may have changed anything.
        if isinstance(event, TasksChanged):
            subjects = (*event.finished, *event.workers)
        for subject in subjects:
            for watcher in self._watchers.get(subject, ()):
                watcher.set()
        if self.kernel.log.leads():  # The timers have nothing to do on the other members.
            self.wake()

    async def _measure_room(self, name: str) -> QuotaUsage:
        tasks = self.state_machine.tasks
        quota = tasks.state.limits.quota
        return QuotaUsage(quota, tasks.free, tasks.backlogs[name], tasks.scheduled_backlogs[name])

    async def _declares_secrets(self, name: str) -> bool:
        declared = self.state_machine.workers.declarations.get(name, {})
        return any(each.takes_secrets for each in declared.values())

    async def _look_up_keys(self, keys: list[str]) -> list[bool]:
        return [self.state_machine.tasks.knows(key) for key in keys]

    async def _look_up(self, lookup: TaskLookup) -> FoundTask | None:
        key = self._key_of(lookup.task)
        task = None if key is None else self.state_machine.tasks.recall(key)
        if key is None or task is None:
            return None
        status = self.status_of(lookup.task.id, task)
        is_id_free = self.state_machine.tasks.is_id_free(task, self.uptime())
        if not lookup.wants_record:
            return FoundTask(status, is_id_free=is_id_free)
        if task.state == "blocked" and task.compensates is None:
            # The record isn't updated as its dependencies succeed (see
            # `task/_queue/dependencies.py`).
            task.after = tuple(self.state_machine.dependencies.state.unmet[key])
        takes_secrets = await self._declares_secrets(task.name)
        compensations = tuple(self._describe(each, status) for each in task.compensations)
        return FoundTask(status, task, takes_secrets, compensations, is_id_free)

    def _describe(self, stored: StoredCompensation, owner: TaskStatus) -> TaskCompensation:
        described = partial(
            TaskCompensation,
            stored.name,
            stored.function,
            stored.id,
            stored.attempt,
            stored.registered,
        )
        if owner.state == "succeeded":
            return described("not_needed")
        task = self.state_machine.tasks.get(stored.key)
        # Once a compensation is gone, any task of its service can take its ID.
        expected = (stored.function, CompensatedTask(owner.id, owner.name))
        if task is None or (task.name, task.compensates) != expected:
            return described("forgotten")
        status = self.status_of(stored.id, task)
        return described(status.state, status.started, status.finished, status.error)

    def _key_of(self, reference: TaskReference) -> str | None:
        if reference.name is not None:
            return task_key(reference.name, reference.id)
        tasks = self.state_machine.tasks
        keys = tasks.keys_with_id(reference.id, tasks.services())
        if len(keys) > 1:
            raise ConflictError(
                f"several services have a task with the ID {reference.id!r}; also name the task's "
                "function, as in `tasks.get(id, function)` or with `--name`",
                reason="exists",
            )
        return keys[0] if keys else None


def no_worker_message(name: str) -> str:
    return (
        f"unknown task {name!r}: no running service declares it; start a worker that does, or "
        "cancel the task, which waits until then"
    )
