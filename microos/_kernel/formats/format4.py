"""Converts format 4, the last one that had join tokens, to format 5.

The registry of machines (state machine 7) and the roster of their services (11) are dropped. But a
revocation also ended the machine's sessions, and so passed its locks, partitions and tasks on, so
it becomes a command that ends the same sessions. Config secrets under a key that the cluster secret
no longer includes are encrypted again.

Format 4's own rules assign its tasks, until the first new leader converts them (`tasks4/`).
"""

import msgspec
from msgspec.structs import replace

from microos._base.encoding.codec import Decoder, encode
from microos._kernel.formats.join_tokens import Registry
from microos._kernel.formats.step import Part, Parts, Step, in_config_command, in_config_state
from microos._kernel.formats.untrusted_clients import AccountHashes, GroupOwners
from microos.raft.entry import CommandStamp, LogCommand
from microos.raft.sessions import (
    CloseSessions,
    ExpireSessions,
    OpenSession,
    SessionSnapshot,
    SessionTable,
    decode_system_command,
)

_SYSTEM, _CONFIG, _GROUPS, _ACCOUNTS, _REGISTRY, _ROSTER, _TASKS = 0, 2, 4, 6, 7, 11, 13

_UNDER_RULES_OF_FORMAT_4 = -4
_NO_PART = Part(0, b"")

_ADVANCE_SCHEDULE = msgspec.Raw(encode(3))
_ADVANCE_SCHEDULE_LENGTH = 9
_NO_CURSOR = msgspec.Raw(encode(None))


class _SystemState(msgspec.Struct, frozen=True, array_like=True):
    index: int
    time: int
    configuration: msgspec.Raw
    sessions: tuple[SessionSnapshot, ...]


_decode_items: Decoder[list[msgspec.Raw]] = Decoder(list[msgspec.Raw])
_decode_system: Decoder[_SystemState] = Decoder(_SystemState)


class Conversion(Step):
    """Removes join tokens, and keeps what they have done to the rest of the state."""

    def snapshot(self, parts: Parts) -> Parts:
        parts = dict(parts)
        self._sessions = SessionTable()
        if _SYSTEM in parts:
            self._sessions.restore(_decode_system(parts[_SYSTEM].data).sessions)
        self._registry = Registry(self.format, parts.pop(_REGISTRY, _NO_PART).data)
        self._note_dropped()
        parts.pop(_ROSTER, None)
        self._hashes = AccountHashes(parts.get(_ACCOUNTS, _NO_PART).data)
        groups = parts.get(_GROUPS, _NO_PART).data
        self._owners = GroupOwners(self.format, groups, self._sessions.infos)

        if config := parts.get(_CONFIG):
            parts[_CONFIG] = config._replace(data=in_config_state(config.data, self._protect))

        # A log may go on to submit tasks, whereas a backup without tasks must not replace any.
        tasks = parts.get(_TASKS, _NO_PART)
        if tasks.version >= 0 and (_TASKS in parts or _SYSTEM in parts):
            parts[_TASKS] = Part(_UNDER_RULES_OF_FORMAT_4, tasks.data)
        return parts

    def command(self, command: LogCommand, stamp: CommandStamp) -> LogCommand:
        # A retry, or a command whose session had ended, has reached no state machine, and won't.
        is_applied = self._admit(command) and command.body != b""
        number, body = command.state_machine, command.body
        if number == _REGISTRY and is_applied:
            return self._convert_admission(command, stamp)
        if number in (_REGISTRY, _ROSTER):
            body = b""
        elif number == _CONFIG:
            body = in_config_command(body, self._protect)
        elif number == _SYSTEM and is_applied:
            self._follow_sessions(command, stamp)
        elif number == _ACCOUNTS and is_applied:
            body = self._hashes.convert(body)
        elif number == _GROUPS and is_applied:
            body = self._owners.convert(body, command.session, stamp.index)
        elif number == _TASKS and self.format == 4:
            body = self._with_admitted_machines(body)
        return replace(command, body=body)

    def _with_admitted_machines(self, body: bytes) -> bytes:
        """Tell a new schedule which machines remain. It may replace the schedule of another."""
        items = _decode_items(body)
        if items[0] != _ADVANCE_SCHEDULE or len(items) < _ADVANCE_SCHEDULE_LENGTH:
            return body
        admitted = list(filter(self._registry.is_admitted, self._registry.machines))
        is_new = items[2] == _NO_CURSOR
        return encode([*items[:_ADVANCE_SCHEDULE_LENGTH], admitted if is_new else None])

    def _protect(self, ciphertext: bytes, context: tuple[str, ...]) -> bytes:
        if not self.keys.is_exposed(ciphertext):
            return ciphertext
        return self.keys.encrypt_again(ciphertext, context, context)

    def _admit(self, command: LogCommand) -> bool:
        if command.session == 0:
            return command.state_machine == _SYSTEM
        if self._sessions.admit(command) is not None:
            return False
        self._sessions.cache_result(command, b"")
        return True

    def _follow_sessions(self, command: LogCommand, stamp: CommandStamp) -> None:
        match body := decode_system_command(command.body):
            case OpenSession():
                self._sessions.open(body, stamp)
            case CloseSessions() if command.session != 0:
                self._sessions.end(body.sessions)
            case ExpireSessions():
                self._sessions.end(body.sessions)

    def _convert_admission(self, command: LogCommand, stamp: CommandStamp) -> LogCommand:
        if not self._registry.apply(command.body, stamp.time):
            return replace(command, body=b"")
        self._note_dropped()
        self._owners.follow(self._registry)
        # Every accepted command ended them, in case a revoked machine had opened one since.
        sessions = self._sessions.infos.items()
        ended = tuple(id for id, info in sessions if self._registry.is_revoked(info.node_id))
        if not ended:
            return replace(command, body=b"")
        self._sessions.end(ended)
        return replace(command, state_machine=_SYSTEM, body=encode(ExpireSessions(ended)))

    def _note_dropped(self) -> None:
        if self._registry.machines:
            self.dropped.add("the join tokens, the list of admitted machines and its audit trail")
