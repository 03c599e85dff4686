"""Takes a snapshot, and the log after it, through the steps from their format to today's.

The log doesn't record whether a command was applied or rejected as malformed. Only the types of the
release that wrote it can tell (`commands/`), so they decide:

| Its own format decodes it | We decode its conversion | Then |
|---|---|---|
| yes | yes, or a step has dropped it | it is kept |
| yes | no | it is reported, because replaying would silently skip it |
| no | | it gets an empty body, so that it stays rejected even if today's types are wider |
"""

from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from microos._base import limits
from microos._base.encoding.codec import DECODE_ERRORS, Decoder, encode
from microos._kernel.formats.commands import OldCommands
from microos._kernel.formats.step import Part, Parts, Step, StoredKeys
from microos.errors import RemoteProtocolError
from microos.raft.composite import SYSTEM
from microos.raft.entry import CommandStamp, EntryKind, LogCommand, RaftEntry, decode_command
from microos.raft.restore import LastRestore, WritePause

LAST_WITH_STEP = 4
"""Today's state machines read the snapshots and commands of later formats as they are."""

type Decoders = Mapping[int, Callable[[bytes], object]]
"""Today's command decoder of each state machine. They raise `RemoteProtocolError`."""

_TASKS = 13
_PAYLOAD_MAX = limits.SNAPSHOT_CHUNK - 32

_SYSTEM_FIELDS_OF_FORMAT_1 = 5
_SYSTEM_FIELDS_OF_FORMAT_7 = 8

_SHAPE_ERRORS = (*DECODE_ERRORS, LookupError, TypeError, ValueError)
"""What a step raises if the plain arrays that it works on have another shape."""

_decode_chunk: Decoder[tuple[int, int, bytes]] = Decoder(tuple[int, int, bytes])
_decode_fields: Decoder[list[msgspec.Raw]] = Decoder(list[msgspec.Raw])


class UndecodableEntry(NamedTuple):
    """An entry that its own release applied, but that we can't."""

    log_index: int
    state_machine: int
    reason: str


class Converter:
    """Converts one snapshot, and then the entries that follow it, in order.

    Args:
        format: The format of the directory or backup.
    """

    def __init__(self, format: int, keys: StoredKeys) -> None:
        self.format = format
        self._keys = keys
        self._commands = OldCommands(format)
        self._steps: list[Step] = [
            import_module(f"{__package__}.format{number}").Conversion(keys, format)
            for number in range(format, LAST_WITH_STEP + 1)
        ]
        self._time = 0
        """The log time as the state machines see it, which never runs backward."""

        self.undecodable: list[UndecodableEntry] = []

    def snapshot(self, chunks: Sequence[bytes]) -> Sequence[bytes]:
        """Return the converted chunks of a directory's snapshot, or of a backup.

        Raises:
            RemoteProtocolError: If they aren't what their format prescribes.
        """
        if not self._steps:
            return chunks
        parts = _join(chunks)
        try:
            for step in self._steps:
                parts = step.snapshot(parts)
        except _SHAPE_ERRORS as error:
            raise RemoteProtocolError(f"expected a state of format {self.format}") from error

        if SYSTEM in parts:
            parts[SYSTEM] = self._system_state(parts[SYSTEM])
        return _split(parts)

    def _system_state(self, part: Part) -> Part:
        # The leader periods start anew, because members only agree on those of today's no-ops.
        kept = _decode_fields(part.data)[:_SYSTEM_FIELDS_OF_FORMAT_1]
        self._time = msgspec.msgpack.decode(kept[1], type=int)
        fields: list[Any] = [*kept, (), WritePause(), LastRestore()]
        return Part(part.version, encode(fields))

    def entry(self, entry: RaftEntry, epoch: int, decoders: Decoders) -> RaftEntry:
        """Return the next entry, converted. If we can't, it is added to `undecodable`."""
        self._time = max(self._time, entry.time)
        if entry.kind == EntryKind.EMPTY and self._steps:
            return replace(entry, kind=EntryKind.OLD_EMPTY)
        command = _command_in(entry)
        if command is None:
            return entry

        converted = replace(command, body=b"")
        if self._commands.is_well_formed(command.state_machine, command.body):
            stamp = CommandStamp(epoch, entry.index, entry.term, self._time)
            try:
                converted = self._command(command, stamp, decoders)
            except (RemoteProtocolError, *_SHAPE_ERRORS) as error:
                failure = UndecodableEntry(entry.index, command.state_machine, str(error))
                self.undecodable.append(failure)
        return entry if converted == command else replace(entry, data=encode(converted))

    def _command(self, command: LogCommand, stamp: CommandStamp, decoders: Decoders) -> LogCommand:
        for step in self._steps:
            command = step.command(command, stamp)
            if not command.body:
                return command
        # The tasks of these formats are replayed by a copy of their own state machine.
        if not (self._steps and command.state_machine == _TASKS):
            _require_decodable(command, decoders)
        return command

    def finish(self) -> tuple[str, ...]:
        """Return a description of everything that the conversion has left out."""
        paths = sorted(".".join(context[2:]) for context in self._keys.unreadable)
        dropped = sorted(each for step in self._steps for each in step.dropped)
        return (*dropped, *(f"the secret {path!r}, which no key decrypts" for path in paths))


def is_converted(chunks: Sequence[bytes]) -> bool:
    """Return whether a directory's snapshot was written in format 7 or later."""
    return len(_decode_fields(_join(chunks)[SYSTEM].data)) >= _SYSTEM_FIELDS_OF_FORMAT_7


def _command_in(entry: RaftEntry) -> LogCommand | None:
    if entry.kind != EntryKind.COMMAND:
        return None
    try:
        return decode_command(entry.data)
    except RemoteProtocolError:
        return None  # All formats have the same envelope, so it has always been rejected.


def _require_decodable(command: LogCommand, decoders: Decoders) -> None:
    if command.state_machine not in decoders:
        raise RemoteProtocolError("there is no such state machine")
    decoders[command.state_machine](command.body)


def _join(chunks: Sequence[bytes]) -> Parts:
    payloads: dict[tuple[int, int], list[bytes]] = {}
    for number, version, payload in map(_decode_chunk, chunks):
        payloads.setdefault((number, version), []).append(payload)
    return {number: Part(version, b"".join(each)) for (number, version), each in payloads.items()}


def _split(parts: Parts) -> list[bytes]:
    return [
        encode((number, version, data[start : start + _PAYLOAD_MAX]))
        for number, (version, data) in sorted(parts.items())
        for start in range(0, len(data) or 1, _PAYLOAD_MAX)  # An empty part still has a version.
    ]
