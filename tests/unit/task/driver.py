"""Applies commands to the task state machines, without a node."""

from typing import Any

from microos._base import limits
from microos._base.types import Index, SessionId, Term
from microos.raft.entry import CommandStamp
from microos.task._queue.state_machine import TaskStateMachine
from microos.task._records.commands import (
    AdvanceTasks,
    AttemptOutcome,
    Command,
    EnqueueTask,
    FinishAttempt,
    FunctionSpec,
    RegisterWorker,
    TaskBatch,
    TaskLimits,
    TaskOperation,
)
from microos.task._records.record import TaskRecord, TaskReference, id_of, task_key

NAME = "mailer.send"
TTL = 100.0


class Driver:
    """Applies commands to a state machine, and checks its invariants after each.

    Args:
        keeps_failures: False for the commands of format 6.
    """

    def __init__(self, quota: int = limits.MIB, *, keeps_failures: bool = True) -> None:
        self.keeps_failures = keeps_failures
        self.state_machine = TaskStateMachine()
        self.time = 0.0
        self.term = 1
        self.limits = TaskLimits(quota, TTL)
        self.advance()

    def __getitem__(self, id: str) -> TaskRecord:
        task = self.state_machine.tasks.recall(task_key(NAME, id))
        assert task is not None
        return task

    @property
    def stamp(self) -> CommandStamp:
        return CommandStamp(1, Index(1), Term(self.term), int(self.time * 1e6))

    def execute(self, command: Command, session: int = 1) -> str:
        verdicts = self.state_machine.execute(command, SessionId(session), self.stamp, []).verdicts
        self.state_machine.check()
        return " ".join(verdicts)

    def apply(self, *operations: TaskOperation, session: int = 1) -> str:
        return self.execute(TaskBatch(operations, self.time), session)

    def enqueue(self, id: str, *after: str, name: str = NAME, size: int = 0, **options: Any) -> str:
        references = tuple(map(TaskReference, after))
        return self.apply(EnqueueTask(id, name, bytes(size), after=references, **options))

    def advance(self, seconds: float = 0.0) -> None:
        self.time += seconds
        self.execute(AdvanceTasks(self.time, self.limits, keeps_failures=self.keeps_failures))

    def register(
        self, session: int, *functions: FunctionSpec, generation: int = 1, **options: Any
    ) -> None:
        request = RegisterWorker(generation, "", f"n{session}", functions, **options)
        self.apply(request, session=session)

    def lose(self, session: int) -> None:
        self.state_machine.on_sessions_ended((SessionId(session),), self.stamp)
        self.state_machine.check()

    def finish(self, id: str, kind: Any = "succeeded", name: str = NAME, **fields: Any) -> None:
        task = self.state_machine.tasks[task_key(name, id)]
        self.apply(FinishAttempt(id, task.name, task.fence, AttemptOutcome(kind, **fields)))

    def running(self, session: int = 1) -> list[str]:
        attempts = self.state_machine.workers.state.workers[session].attempts
        return [id_of(each.key) for each in attempts.values()]
