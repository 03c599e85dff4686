"""Converts format 2 to format 3.

Format 2 delivered each task as an event on `microos.task.NAME`, to a consumer group of the same
name. The tasks themselves are in their own state machine (`tasks2.py`), so those groups go. Their
events stay until they expire, because removing them would move the positions of all others.
"""

from typing import Any

from msgspec.structs import replace

from microos._base.encoding.codec import Decoder, encode_in_order
from microos._base.security.audit import AuditRecord, AuditSnapshot, AuditTrail
from microos._kernel.formats.step import Part, Parts, Step
from microos.raft.entry import CommandStamp, LogCommand

# State machines.
_SYSTEM = 0
_GROUPS = 4
_RING = 5
_ACCOUNTS = 6
_RING_LOSSES = 10
_TASKS = 13
_TASK_AUDIT = 14

# Commands.
_CLOSE_SESSION = 2
_AUDIT_TASK_ACTION = 8
_GRANT_LENGTHS = {8: 3, 9: 9, 10: 6}
"""The lengths of `IssueCode`, `ExchangeCode` and `RefreshLogin`, by their tags."""

_TASK_PREFIX = "microos.task."
_TASK_ACTIONS = ("cancel task", "retry task")
_AUDIT_RECORDS = 1000
_NEVER = (1 << 62) - 1
"""A Unix time in milliseconds that no clock reaches."""

_decode: Decoder[Any] = Decoder(Any)
_decode_groups: Decoder[tuple[dict[str, Any], dict[str, Any], AuditSnapshot]] = Decoder(
    tuple[dict[str, Any], dict[str, Any], AuditSnapshot]
)


class Conversion(Step):
    def snapshot(self, parts: Parts) -> Parts:
        # In-memory keys didn't outlive their processes, so no slot has anything to hand over.
        parts = {n: part for n, part in parts.items() if n not in (_RING, _RING_LOSSES)}

        if _GROUPS in parts:
            parts |= self._split_groups(parts[_GROUPS].data)
        if _ACCOUNTS in parts:
            parts[_ACCOUNTS] = Part(1, _with_undated_grants(parts[_ACCOUNTS].data))

        if _TASKS in parts:
            parts[_TASKS] = Part(-2, parts[_TASKS].data)
        elif _SYSTEM in parts:  # A log follows this snapshot, and it may have tasks.
            parts[_TASKS] = Part(-2, b"")
        return parts

    def _split_groups(self, data: bytes) -> Parts:
        """Take what concerns tasks out of the state of the consumer groups."""
        groups, failures, audit = _decode_groups(data)
        for name in [name for name in groups if name.startswith(_TASK_PREFIX)]:
            del groups[name]
            failures.pop(name, None)
            self._note_task_group()

        of_groups = AuditTrail(_AUDIT_RECORDS)
        of_tasks = AuditTrail(_AUDIT_RECORDS)
        record: AuditRecord
        for record in AuditTrail(_AUDIT_RECORDS, audit):
            if record.action in _TASK_ACTIONS:
                of_tasks.append(replace(record, target=record.target.removeprefix(_TASK_PREFIX)))
            elif not record.target.startswith(_TASK_PREFIX):
                of_groups.append(record)

        parts = {_GROUPS: Part(1, encode_in_order((groups, failures, of_groups.snapshot())))}
        if of_tasks.snapshot().entries:
            parts[_TASK_AUDIT] = Part(1, encode_in_order(of_tasks.snapshot()))
        return parts

    def command(self, command: LogCommand, stamp: CommandStamp) -> LogCommand:
        number = command.state_machine
        if number in (_RING, _RING_LOSSES):
            return replace(command, body=b"")
        if number not in (_SYSTEM, _GROUPS, _ACCOUNTS):
            return command

        body = _decode(command.body)
        tag = body[0]
        if (number, tag) == (_SYSTEM, _CLOSE_SESSION):
            # From format 3 on, the same tag closes several sessions.
            return replace(command, body=encode_in_order((tag, [body[1]])))

        if (number, tag) == (_GROUPS, _AUDIT_TASK_ACTION):
            group, action, task_id, operator = body[1:5]
            name = group.removeprefix(_TASK_PREFIX)
            fields = (*operator[:3], action.removesuffix(" task"), name, f"task {task_id}")
            return replace(command, state_machine=_TASK_AUDIT, body=encode_in_order(fields))

        if number == _GROUPS and body[1].startswith(_TASK_PREFIX):
            self._note_task_group()
            return replace(command, body=b"")

        if number == _ACCOUNTS and tag in _GRANT_LENGTHS:
            # Only `ExchangeCode` can be shorter, by its `expires`. What we add is `is_dated`.
            fields = (*body, _NEVER)[: _GRANT_LENGTHS[tag]]
            return replace(command, body=encode_in_order((*fields, False)))
        return command

    def _note_task_group(self) -> None:
        self.dropped.add("the consumer groups that delivered tasks (the tasks themselves are kept)")


def _with_undated_grants(data: bytes) -> bytes:
    """Return the accounts' state with codes and refresh tokens that only log time can expire.

    Format 2 didn't record when they were issued. The default, 1970, would end every login.
    """
    state = _decode(data)
    codes, logins = state[6:8]
    for grant in (*codes, *logins):
        grant.append(_NEVER)
    return encode_in_order(state)
