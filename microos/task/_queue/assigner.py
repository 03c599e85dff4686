"""Decides which queued task starts next, and assigns it to the worker that `placement.py` chooses.

Quick tasks may also be *prefetched*: assigned to a worker that is still busy, so that it needn't
wait for a commit between two of them (`task/_workers/permits.py`).
"""

from collections import Counter
from heapq import heapify, heappop, heappush, heapreplace
from math import inf

from microos.task._queue.entry import CurrentEntry
from microos.task._queue.placement import Placement
from microos.task._queue.table import TaskTable, key_of, priority_of
from microos.task._queue.worker_table import PREFETCH_WINDOW, AssignedAttempt, WorkerTable
from microos.task._records.record import TaskRecord

ASSIGNMENT_WORK = 8
"""The work of trying to assign a task, on top of that for the workers and tasks it visits."""


class Assigner:
    def __init__(self, entry: CurrentEntry, tasks: TaskTable, workers: WorkerTable) -> None:
        self._entry = entry
        self._tasks = tasks
        self._workers = workers
        self._prefetch_requests: Counter[tuple[int, str]] = Counter()
        """The current command's outcomes with `asks_to_prefetch`, by session and function."""

    def request_prefetch(self, session: int, name: str) -> None:
        self._prefetch_requests[session, name] += 1

    def assign_all(self) -> None:
        """Assign tasks until none can start. Functions take turns, one task at a time.

        Free workers come first, then busy ones. A function whose next task can't start is noted as
        `stalled`, so that later commands skip it. `work` bounds the time that one command takes.
        """
        scheduling = self._workers.state.scheduling
        self._workers.review_stalled(self._tasks.changed_queues, self._entry.uptime)
        # Assignments get a budget of their own, or a stream of large commands could starve them.
        self._entry.work = 0

        # Functions that share a queue share its turn, and any other function is a queue by itself.
        # The queue whose last assignment is the oldest is at the top of `order`. Each queue is a
        # heap too, with the function whose task is next at its top.
        queues: dict[str, list[tuple[bytes, str]]] = {}
        for name in sorted(self.assignable()):
            heads = queues.setdefault(self._shared_queue(name) or name, [])
            heappush(heads, (self._head_of_queue(name) or b"", name))
        order = [
            (max(scheduling[name].last_fence for _, name in heads), queue)
            for queue, heads in queues.items()
        ]
        heapify(order)
        first = order[0][1] if order else None
        stalled: dict[str, str] = {}
        while order and not self._entry.has_worked_enough:
            _, queue = order[0]
            heads = queues[queue]
            _, name = heappop(heads)
            if self._assign_next(name):
                heappush(heads, (self._head_of_queue(name) or b"", name))
                heapreplace(order, (scheduling[name].last_fence, queue))
                continue
            # A function that is held back, by its rate for example, doesn't block the others.
            stalled[name] = queue
            if not heads:
                heappop(order)
        self._prefetch_urgent()
        self._prefetch_requested()
        self._tasks.changed_queues.clear()

        for name, queue in stalled.items():
            if name in self._tasks.queues:
                self._workers.state.stalled[name] = self._stalled_until(name)
            # If the budget ran out before the others were done, move this function to the back, or
            # its futile tries could use up the budget of every command. But a queue that was cut
            # short keeps its place until it has been first, or it might never find a free worker.
            if order and (queue == first or not queues[queue]):
                scheduling[name].last_fence = self._entry.next_serial()

    def _prefetch_urgent(self) -> None:
        """Assign urgent tasks to the busy workers on which less urgent ones are waiting.

        A worker starts the tasks that it holds as soon as it can, so they would overtake an urgent
        task that stayed in the queue.
        """
        workers = self._workers.state.workers
        for name in sorted(self._tasks.changed_queues):
            # The worker that was given a task last is the least likely to be stuck.
            sessions = self._workers.schedulable.get(name, ())
            for session in sorted(sessions, key=lambda each: (-workers[each].last_fence, each)):
                while not self._entry.has_worked_enough and self._is_next_urgent(name, session):
                    if not self._prefetch_next(name, session):
                        break

    def _is_next_urgent(self, name: str, session: int) -> bool:
        head = self._head_of_queue(name)
        if head is None:
            return False
        return self._workers.holds_less_urgent(session, name, priority_of(head), self._entry.uptime)

    def _shared_queue(self, name: str) -> str:
        return next(iter(self._workers.schedulable[name].values())).shared_queue

    def _would_overtake(self, name: str, head: bytes) -> bool:
        """Return whether another function of a shared queue has a task that comes before `head`."""
        if not (queue := self._shared_queue(name)):
            return False
        waiting = self._tasks.queues.keys() & self._workers.schedulable.keys()
        self._entry.work += len(waiting)
        return any(
            self._shared_queue(other) == queue
            and self._workers.allowed_at(other) <= self._entry.uptime
            and (self._head_of_queue(other) or head) < head
            for other in waiting
        )

    def _head_of_queue(self, name: str) -> bytes | None:
        subqueues = self._tasks.queues.get(name)
        return min(queue[0] for queue in subqueues.values()) if subqueues else None

    def _prefetch_requested(self) -> None:
        """Give a busy worker two more tasks for each quick one that it has just finished.

        This comes after the free workers have had their turn. A worker that is stuck finishes
        nothing, so tasks don't pile up on it.
        """
        for (session, name), count in self._prefetch_requests.items():
            if self._entry.has_worked_enough or self._would_starve_others(session):
                continue
            for _ in range(2 * count):
                if self._entry.has_worked_enough or not self._prefetch_next(name, session):
                    break
        self._prefetch_requests.clear()

    def _would_starve_others(self, session: int) -> bool:
        """Return whether another function needs one of this worker's child processes to be free.

        None would become free as long as we kept prefetching tasks. A function needs one if it
        has queued tasks that its limits allow to start, and isn't being prefetched here itself.
        """
        functions = self._workers.state.workers[session].spec.functions
        self._entry.work += len(functions)
        return any(
            each.uses_process
            and each.name in self._tasks.queues
            and not (each.may_be_prefetched and (session, each.name) in self._prefetch_requests)
            and self._workers.is_below_concurrency(session, each)
            and self._workers.allowed_at(each.name) <= self._entry.uptime
            for each in functions
        )

    def _prefetch_next(self, name: str, session: int) -> bool:
        """Assign a function's next task to a busy worker, and return whether that was possible."""
        head = self._head_of_queue(name)
        if (
            head is None
            or name not in self._workers.schedulable
            or self._would_overtake(name, head)
        ):
            return False
        key = key_of(head)
        # Charge the command's budget for reading the task and for looking at each of its workers.
        self._entry.work += (
            ASSIGNMENT_WORK + self._tasks.work_to_read(key) + len(self._workers.schedulable[name])
        )
        task = self._tasks[key]
        if not self._placement(name).place_prefetched(task, session):
            return False
        self._assign(key, task, session, is_prefetched=True)
        return True

    def assignable(self) -> set[str]:
        """Return the functions that may have a task which can start."""
        waiting = self._tasks.queues.keys() & self._workers.schedulable.keys()
        return waiting.difference(self._workers.state.stalled)

    def _stalled_until(self, name: str) -> float:
        times = [self._workers.allowed_at(name), *self._placement(name).wakeup_times()]
        return min((time for time in times if time > self._entry.uptime), default=inf)

    def _assign_next(self, name: str) -> bool:
        """Assign a function's next task, or return False if none of its tasks can start."""
        schedulable = self._workers.schedulable[name].items()
        self._entry.work += ASSIGNMENT_WORK + len(schedulable)
        if self._workers.allowed_at(name) > self._entry.uptime:
            return False
        if not any(self._workers.has_capacity(*each, is_isolated=False) for each in schedulable):
            return False  # This is the usual case with a backlog, so don't decode any task.

        # Isolated tasks go first, and otherwise the subqueues merge into one order.
        subqueues = self._tasks.queues.get(name, {})
        heads = [(not is_isolated, queue[0]) for (is_isolated, _), queue in subqueues.items()]
        placement = self._placement(name)
        for _, head in sorted(heads):
            key = key_of(head)
            self._entry.work += self._tasks.work_to_read(key) + len(schedulable)
            task = self._tasks[key]
            session = placement.place(task)
            if session is not None:
                self._assign(key, task, session)
                return True
        return False

    def _placement(self, name: str) -> Placement:
        return Placement(self._workers, name, self._entry.uptime)

    def _assign(
        self, key: str, task: TaskRecord, session: int, *, is_prefetched: bool = False
    ) -> None:
        task.state = "running"
        task.fence = self._entry.next_serial()
        task.attempts += 1
        task.worker = self._workers.state.workers[session].spec.node_name
        task.started = self._entry.wall_time
        task.progress = None
        task.progress_message = ""
        task.progress_data = b""
        self._tasks.put(key, task)
        function = self._workers.schedulable[task.name][session]
        attempt = AssignedAttempt(key, function, task.is_isolated, priority=task.priority)
        if is_prefetched:
            attempt.may_wait_until = self._entry.uptime + PREFETCH_WINDOW
        self._workers.assign(session, task.fence, attempt, self._entry.uptime)
        self._entry.notified.add(session)

    def check(self) -> None:
        # This changes nothing unless it fails.
        assert not any(map(self._assign_next, self._workers.state.stalled))
