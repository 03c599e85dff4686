"""State machine 14: the audit records of what operators do to tasks.

Every node holds the audit log, whereas only members hold the tasks, so this is a separate state
machine.
"""

from typing import Annotated

import msgspec

from microos._base import limits
from microos._base.security.audit import AuditRecord, AuditSnapshot, AuditTrail
from microos._base.types import SessionId, pack_position
from microos._kernel.kernel import Kernel
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import TypedStateMachine
from microos.task._records.commands import TaskAction
from microos.task._records.record import TaskName, UnixTime

NUMBER = 14

_Text = Annotated[str, msgspec.Meta(max_length=2 * limits.TASK_ID_LENGTH)]


class AuditTaskAction(msgspec.Struct, frozen=True, array_like=True):
    """Record that an operator is about to change one or more tasks of a function."""

    time: UnixTime
    actor: _Text
    node: _Text
    action: TaskAction
    name: TaskName
    details: _Text


class TaskActionAudited(msgspec.Struct, frozen=True, array_like=True, tag=1):
    pass


class TaskAuditStateMachine(TypedStateMachine[AuditTaskAction, TaskActionAudited, AuditSnapshot]):
    number = NUMBER
    name = "task audit records"

    def __init__(self) -> None:
        self.load(AuditSnapshot())

    def load(self, state: AuditSnapshot) -> None:
        self.audit = AuditTrail(limits.TASK_AUDIT_RECORDS, state)

    def dump(self) -> AuditSnapshot:
        return self.audit.snapshot()

    def execute(
        self,
        command: AuditTaskAction,
        session: SessionId,
        stamp: CommandStamp,
        events: list[object],
    ) -> TaskActionAudited:
        record = AuditRecord(
            time=command.time,
            actor=command.actor,
            node=command.node,
            action=f"{command.action} task",
            target=command.name,
            details=command.details,
            revision=pack_position(stamp.epoch, stamp.index),
        )
        self.audit.append(record)
        return TaskActionAudited()

    def check(self) -> None:
        self.audit.check()


class TaskAuditor:
    """Adds this node's operators' actions to the audit log."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        state_machine = TaskAuditStateMachine()
        kernel.state_machines.register(state_machine)
        kernel.state_machines.add_audit_trail(lambda: state_machine.audit)

    async def record(self, action: TaskAction, name: str, details: str, timeout: float) -> None:
        """Record an action before it takes effect, so that a crash can't leave it unrecorded."""
        kernel = self._kernel
        kernel.access.require("task.write", name)
        now = kernel.runtime.clock.wall()
        command = AuditTaskAction(now, kernel.access.actor(), kernel.name, action, name, details)
        await kernel.log.execute(TaskAuditStateMachine, command, timeout=timeout)
