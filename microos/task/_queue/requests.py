"""How the state machine applies requests to enqueue, cancel, retry, delete or reschedule a task."""

from msgspec.structs import replace

from microos._base import limits
from microos.task._queue.dependencies import Dependencies
from microos.task._queue.entry import CurrentEntry
from microos.task._queue.lifecycle import RELEASES_MAX, Lifecycle
from microos.task._queue.sagas import forbids
from microos.task._queue.table import TaskTable
from microos.task._queue.worker_table import WorkerTable
from microos.task._records.commands import (
    ACCEPTED,
    ChangeTask,
    EnqueueTask,
    RescheduleTask,
    TerminateTask,
    Verdict,
)
from microos.task._records.record import (
    FINISHED,
    WAITING,
    Checkpoint,
    CompensatedTask,
    TaskRecord,
    TaskReference,
    TaskRouting,
    id_of,
    is_scheduled_run,
    receipt_key,
    task_key,
)


class TaskRequests:
    def __init__(
        self,
        entry: CurrentEntry,
        tasks: TaskTable,
        workers: WorkerTable,
        dependencies: Dependencies,
        lifecycle: Lifecycle,
    ) -> None:
        self._entry = entry
        self._tasks = tasks
        self._workers = workers
        self._dependencies = dependencies
        self._lifecycle = lifecycle

    def enqueue(self, request: EnqueueTask) -> Verdict:
        """Store a task, unless its ID is taken or its dependencies are invalid."""
        key = task_key(request.name, request.id)
        existing = self._tasks.recall(key)
        is_failure_in_way = existing is not None and self._tasks.is_id_free(
            existing, self._entry.uptime
        )
        is_taken = existing is not None and not existing.frees_id and not is_failure_in_way
        if existing is not None and is_taken:
            if existing.name != request.name:
                return "conflict"
            is_part_of_saga = existing.is_saga or existing.compensates is not None
            may_replace = request.replace and existing.state in WAITING and not is_part_of_saga
            if not may_replace:
                return "ignored"

        dependency_keys = self._resolve(request.after, request.name)
        if isinstance(dependency_keys, str):
            return dependency_keys
        if dependency_keys and key in self._dependencies.dependents:
            self._entry.work += RELEASES_MAX  # Only then does it take a search to rule out a cycle.
        if self._dependencies.may_form_cycle(key, dependency_keys, RELEASES_MAX):
            return "cycle"

        task = TaskRecord(
            name=request.name,
            payload=request.arguments,
            span=request.span,
            enqueued=self._entry.wall_time,
            due=request.due,
            has_own_id=request.has_own_id,
            priority=request.priority,
            expires=request.expires,
            after=tuple(dependency_keys),
            routing=TaskRouting(request.region),
            account=request.account,
            wrapped=request.wrapped,
        )
        needs_room = not request.is_being_cancelled
        if needs_room and not is_taken:  # A replacement adds neither a task nor an ID.
            if self._tasks.has_too_many_failures(task) and not is_scheduled_run(key, task):
                return "failures_full"
            if task.has_own_id and not self._tasks.make_room_for_id(task.name, self._entry.uptime):
                return "ids_full"
        if is_failure_in_way:
            if needs_room and self._tasks.exceeds_share(key, task):
                return "full"  # A refused request mustn't change the failure's ID.
            self._rename_failure(key)
            needs_room = False
        return self._lifecycle.admit(key, task, needs_room=needs_room)

    def unused_id(self, name: str, wanted: str) -> str:
        """Return an ID for a function's task, with a suffix if another task has taken it."""
        id = wanted
        while self._tasks.knows(task_key(name, id)) and not self._entry.has_worked_enough:
            self._entry.work += 1
            id = self._with_suffix(wanted)
        return id

    def _with_suffix(self, id: str) -> str:
        # The ID is shortened to leave room for `#` and a serial number of up to 19 digits.
        return f"{id[: limits.TASK_ID_LENGTH - 20]}#{self._entry.next_serial()}"

    def _rename_failure(self, key: str) -> None:
        """Move a kept failure to an ID with a suffix, along with the references to it."""
        task = self._tasks[key]
        new_key = key
        while self._tasks.knows(new_key):
            new_key = task_key(task.name, self._with_suffix(id_of(key)))
        task.retried_origin = task.origin
        task.serial = self._entry.next_serial()
        self._tasks.put(new_key, task)
        self._tasks.remove(key)

        old_name = CompensatedTask(id_of(key), task.name)
        for each in task.compensations:
            compensation = self._tasks.get(each.key)
            if compensation is not None and compensation.compensates == old_name:
                self._entry.work += self._tasks.work_to_read(each.key)
                compensation.compensates = CompensatedTask(id_of(new_key), task.name)
                self._tasks.put(each.key, compensation)
        # The success of the new task mustn't let the old one's dependents run.
        for dependent_key in sorted(self._tasks.failures.dependents.get(key, ())):
            self._entry.work += self._tasks.work_to_read(dependent_key)
            dependent = self._tasks[dependent_key]
            unmet = self._tasks.unmet_dependencies(dependent)
            dependent.after = tuple([new_key if each == key else each for each in unmet])
            self._tasks.put(dependent_key, dependent)

    def enqueue_once(self, request: EnqueueTask) -> Verdict:
        """Enqueue an outbox's row at most once, by remembering its receipt.

        The task's ID can't detect a repeated row, because cancelling a task frees its ID. A row
        that was relayed twice would then bring the cancelled task back.
        """
        key = receipt_key(request.name, request.receipt)
        if self._tasks.knows(key):
            return "ignored"
        verdict = self.enqueue(request)
        if request.is_being_cancelled and verdict not in ACCEPTED:
            verdict = self._enqueue_to_cancel(request)
        if verdict == "done" and request.has_expired:
            # Free its ID now. A later row with that ID would otherwise be dropped as the duplicate
            # of a task that is never going to run.
            expired_key = task_key(request.name, request.id)
            expired = self._tasks[expired_key]
            if not expired.is_finished:
                self._lifecycle.expire(expired_key, expired)
        if verdict in ACCEPTED:
            self._tasks.remember(key, TaskRecord(request.name), self._entry.uptime)
        return verdict

    def _enqueue_to_cancel(self, request: EnqueueTask) -> Verdict:
        """Accept a row that `enqueue` has rejected, because its task is never going to run."""
        if self.enqueue(replace(request, after=())) != "done":
            return "ignored"  # Its ID belongs to another function, so only the receipt is kept.
        # A retry still has to wait for the dependencies, which may have arrived by then.
        key = task_key(request.name, request.id)
        task = self._tasks[key]
        keys = [task_key(each.name or request.name, each.id) for each in request.after]
        task.after = tuple([each for each in keys if each != key])
        self._tasks.put(key, task)
        return "done"

    def _resolve(self, after: tuple[TaskReference, ...], dependent: str) -> list[str] | Verdict:
        """Return the dependencies' keys, or the verdict if one of them can't be found.

        An ID without a function name is looked up in the dependent's own service. If it isn't
        there, exactly one other service must have it.
        """
        self._entry.work += len(after)
        keys = {each: task_key(each.name or dependent, each.id) for each in after}
        missing = [each for each, key in keys.items() if not self._tasks.knows(key)]
        if missing:
            services = self._tasks.services()
            lookups = len(missing) * len(services)
            self._entry.work += len(self._tasks.functions()) + lookups
            if any(reference.name for reference in missing):
                return "unknown_dependency"
            if lookups > limits.TASK_ID_SEARCH_MAX:
                return "too_many_ids"
            for reference in missing:
                candidates = self._tasks.keys_with_id(reference.id, services)
                if len(candidates) != 1:
                    return "unknown_dependency"
                keys[reference] = candidates[0]
        return [keys[reference] for reference in after]

    def change(self, request: ChangeTask) -> Verdict:
        key = task_key(request.name, request.id)
        task = self._tasks.recall(key)
        # Only the name in the command has been authorized.
        if task is None or task.name != request.name:
            return "ignored"
        if request.if_state not in (None, task.state):
            return "ignored"
        if forbids(task, request.action):
            return "forbidden"
        if request.action == "retry":
            return self._retry(key, task)
        # Deleting a task cancels it first, which stops its attempt, fails its dependents and
        # releases its compensations.
        if task.state not in FINISHED:
            self._cancel(key, task)
        if request.action == "delete":
            self._tasks.remove(key)
            return "done"
        return "done" if task.state == "cancelled" else "ignored"

    def terminate(self, request: TerminateTask) -> Verdict:
        key = task_key(request.name, request.id)
        task = self._tasks.get(key)
        if task is None or task.name != request.name or task.state != "running":
            return "ignored"
        if task.checkpoint is None or task.checkpoint.outcome:
            return "ignored"  # This attempt hasn't started, and its revocation keeps it that way.
        self._stop_attempt(task)
        task.checkpoint = Checkpoint(task.checkpoint.stage, "cancelled")
        self._lifecycle.requeue(key, task)
        self._tasks.put(key, task)
        return "done"

    def _cancel(self, key: str, task: TaskRecord) -> None:
        if task.state == "running":
            self._stop_attempt(task)
        self._lifecycle.finish(key, task, "cancelled", "", "cancelled")

    def _stop_attempt(self, task: TaskRecord) -> None:
        attempt = self._workers.attempt(task.fence)
        assert attempt is not None
        # The attempt keeps its capacity until its worker reports that it has stopped.
        attempt.is_cancelled = True
        self._entry.notified.add(self._workers.sessions[task.fence])
        self._lifecycle.add_to_history(task, "cancelled", "")

    def _retry(self, key: str, task: TaskRecord) -> Verdict:
        if task.state not in ("failed", "cancelled"):
            return "ignored"
        if self._tasks.get(key) is None:
            return "ignored"  # Only its outcome is remembered, so there are no arguments to run.
        fresh = TaskRecord(
            name=task.name,
            payload=task.payload,
            span=task.span,
            enqueued=self._entry.wall_time,
            has_own_id=task.has_own_id,
            priority=task.priority,
            after=self._tasks.unmet_dependencies(task),
            attempts=task.attempts,
            history=task.history,
            routing=task.routing,
            account=task.account,
            steps=task.steps,
            compensates=task.compensates,
            retried_origin=task.origin,
            wrapped=task.wrapped,
        )
        verdict = self._lifecycle.admit(key, fresh)
        if verdict == "done":
            self._lifecycle.prevent_overlap(key, fresh)
        return verdict

    def reschedule(self, request: RescheduleTask) -> Verdict:
        key = task_key(request.name, request.id)
        task = self._tasks.get(key)
        if task is None or task.name != request.name or task.state not in WAITING:
            return "ignored"
        if forbids(task, "reschedule"):
            return "forbidden"
        task.due = request.due
        if task.state == "blocked":
            self._tasks.put(key, task)
        elif task.due is None:
            self._tasks.queue(key, task, self._entry.wall_time)
            self._lifecycle.prevent_overlap(key, task)
        else:
            self._lifecycle.schedule(key, task)
        return "done"
