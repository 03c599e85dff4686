"""Converts a data directory of an earlier format, for a start or for a recovery.

    read the log ─▶ convert it in memory ─▶ replay it on trial ─▶ switch the files

`_kernel/formats` knows the old formats, and this module adds today's state machines. Everything
that can refuse the directory comes before the switch, so the earlier release can still open it.
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import trio
from msgspec.structs import replace

from microos._base.telemetry.log_record import log_event
from microos._base.types import Index
from microos._kernel.formation.recovery import SkippedEntry
from microos._kernel.formats.convert import LAST_WITH_STEP, Converter, Decoders, is_converted
from microos._kernel.formats.directory import StoredLog, saved_keys_of_format_3, write_converted
from microos._kernel.formats.secured import UNSECURED, mark_secured, stored_keys
from microos._kernel.formats.step import StoredKeys
from microos._kernel.local.files import REPLAY_BATCH, NodeFiles
from microos._kernel.local.runtime import Runtime
from microos._kernel.ownership.state_machine import OwnershipStateMachine
from microos._kernel.storage.disk import Disk
from microos._kernel.storage.files import (
    FORMAT,
    RECOVERY_ADVICE,
    CorruptionError,
    DirectoryIdentity,
    last_quarantine,
    without_advice,
    wrap_os_errors,
)
from microos._kernel.storage.log_end import LOG_END
from microos._kernel.storage.salvage import SalvagedLog
from microos._node.backup_file import empty_state
from microos.errors import RemoteProtocolError, StorageError
from microos.kv._memory.losses import DataLossStateMachine
from microos.monitor._inventory.state_machine import InventoryStateMachine
from microos.raft.composite import SYSTEM, CompositeStateMachine
from microos.raft.entry import EntryKind, RaftEntry
from microos.raft.log import RaftLog
from microos.raft.restore import UploadStateMachine
from microos.raft.sessions import decode_system_command
from microos.raft.state_machine import TypedStateMachine
from microos.settings import Settings
from microos.sync._state_machine import LockStateMachine

PROGRESS_INTERVAL = 2.0

_FIRST_WITH_LOG_END = 4


async def upgrade_directory(
    runtime: Runtime, settings: Settings, identity: DirectoryIdentity
) -> None:
    """Convert the runtime's directory, which has this identity, to today's format.

    Raises:
        StorageError: If that is impossible. No data has been lost.
    """
    disk = runtime.disk
    keys = await _keys(disk, identity, settings.cluster, settings.secret)

    try:
        log = await _read_log(runtime, identity)
    except CorruptionError as error:
        # A quarantine would raise the format, and `recover` would then misread the old files.
        message = f"{without_advice(error)}; {RECOVERY_ADVICE}"
        raise CorruptionError(message, reason=error.reason, **error.facts) from error

    converter = Converter(identity.format, keys)
    if log is not None:
        log = await _convert(runtime, converter, identity.epoch, log)
        _require_all_decoded(converter)
    await _require_right_secret(disk, identity, keys, settings.secret)
    dropped = await _dropped(disk, converter)
    if log is not None and identity.format <= LAST_WITH_STEP:
        await _replay_on_trial(runtime, identity, log)

    if settings.secret is not None:  # Once the format is raised, only the marker shows that.
        await mark_secured(disk)
    await write_converted(disk, identity, log)
    for each in dropped:
        log_event(runtime.observe, "warning", "node.not_converted", what=each)
    log_event(runtime.observe, "warning", "node.converted", format=identity.format)


async def _keys(
    disk: Disk, identity: DirectoryIdentity, label: str, secret: str | None
) -> StoredKeys:
    if identity.format > LAST_WITH_STEP:
        return StoredKeys(label, ())  # No value is encrypted again.
    return await stored_keys(disk, label, secret)


async def _read_log(runtime: Runtime, identity: DirectoryIdentity) -> StoredLog | None:
    """Like `NodeFiles.read_log`, but an empty log that replaces a quarantined one is corrupt."""
    disk = runtime.disk
    if identity.format < _FIRST_WITH_LOG_END:
        # It remains of a later release, whose files were overwritten with a copy of these.
        with wrap_os_errors(LOG_END), suppress(FileNotFoundError):
            await disk.remove(LOG_END)
    log = await NodeFiles(runtime, identity).read_log()
    if log is None and (number := await last_quarantine(disk)):
        raise CorruptionError(f"the log was damaged, and was set aside as quarantine-{number}-*")
    return log


async def _convert(runtime: Runtime, converter: Converter, epoch: int, log: StoredLog) -> StoredLog:
    progress = _Progress(runtime, converter.format, len(log.entries), "convert")
    try:
        snapshot = converter.snapshot(log.snapshot)
    except RemoteProtocolError as error:
        raise _refusal(converter.format, f"its snapshot can't be decoded ({error})") from error

    decoders = _decoders()
    entries = []
    for entry in log.entries:
        entries.append(converter.entry(entry, epoch, decoders))
        await progress.advance()
    return log._replace(snapshot=snapshot, entries=entries)


def _require_all_decoded(converter: Converter) -> None:
    if converter.undecodable:
        index, number, reason = converter.undecodable[0]
        what = f"entry {index} of its log ({_name_of(number)})"
        raise _refusal(converter.format, f"{what} can't be decoded ({reason})")


async def _require_right_secret(
    disk: Disk, identity: DirectoryIdentity, keys: StoredKeys, secret: str | None
) -> None:
    """Format 1's secrets can only be converted now, so a wrong key would lose them permanently."""
    if identity.format != 1 or keys.encrypted_again or not keys.unreadable:
        return
    # The marker alone isn't enough, because it promises that the old secret brings them back.
    with wrap_os_errors("the data directory"):
        if secret is not None and UNSECURED in await disk.names():
            return
    path = ".".join(min(keys.unreadable)[2:])
    raise StorageError(
        f"the secret doesn't decrypt any of the config's secrets, such as {path!r}, so nothing was "
        "converted; set MICROOS_SECRET to the keys that encrypted them; if those are lost, give "
        f"the values up for good by setting a new secret and creating an empty file named "
        f"`{UNSECURED}` in the data directory",
        reason="foreign",
    )


async def _replay_on_trial(runtime: Runtime, identity: DirectoryIdentity, log: StoredLog) -> None:
    """Raise unless today's state machines accept the converted log, while the old one is there."""
    progress = _Progress(runtime, identity.format, len(log.entries), "replay")
    state = CompositeStateMachine(identity.epoch, state_machines())
    what = "its snapshot"
    try:
        state.restore(log.snapshot)
        for entry in log.entries:
            what = f"entry {entry.index} of its log"
            state.apply(entry)
            await progress.advance()
        what = "its tasks"  # The first new leader's no-op converts them.
        term = log.hard_state.term
        state.apply(RaftEntry(term, Index(state.applied + 1), 0, EntryKind.EMPTY, b""))
    except Exception as error:
        problem = f"{what} can't be loaded ({type(error).__name__}: {error})"
        raise _refusal(identity.format, problem) from error


def _refusal(format: int, problem: str) -> StorageError:
    return StorageError(
        f"the data directory (format version {format}) was not converted, because {problem}; keep "
        "running the earlier release and report this as a bug, or see what "
        "`microos-node recover --dry-run` would save",
        reason="foreign",
    )


async def _dropped(disk: Disk, converter: Converter) -> tuple[str, ...]:
    dropped = list(converter.finish())
    with wrap_os_errors("the data directory"):
        if saved_keys_of_format_3(await disk.names()):
            dropped.append("the in-memory keys that were saved at the last stop")
    return tuple(dropped)


class _Progress:
    """Logs how far one pass over the log has come, and lets other tasks run."""

    def __init__(self, runtime: Runtime, format: int, total: int, stage: str) -> None:
        self._runtime = runtime
        self._format = format
        self._total = total
        self._stage = stage
        self._done = 0
        self._report()

    async def advance(self) -> None:
        self._done += 1
        if self._done % REPLAY_BATCH == 0:
            await trio.lowlevel.checkpoint()
            if self._runtime.clock.now() >= self._next_report:
                self._report()

    def _report(self) -> None:
        self._next_report = self._runtime.clock.now() + PROGRESS_INTERVAL
        log_event(
            self._runtime.observe,
            "warning",
            "node.converting",
            format=self._format,
            stage=self._stage,
            done=self._done,
            total=self._total,
        )


# Recovering.


class ConvertedSalvage(NamedTuple):
    log: SalvagedLog
    skipped: tuple[SkippedEntry, ...] = ()
    """The entries that we can't decode."""
    dropped: tuple[str, ...] = ()
    """What else the conversion leaves out."""


async def convert_salvaged(
    runtime: Runtime, identity: DirectoryIdentity, log: SalvagedLog, secret: str | None
) -> ConvertedSalvage:
    """Convert a log in memory. It is the new epoch's identity that raises the format."""
    mark = log.log.mark
    if identity.format == FORMAT or mark is None or not log.snapshot:
        return ConvertedSalvage(log)
    entries = _entries_of(log)
    if not entries and is_converted(log.snapshot):
        return ConvertedSalvage(log)  # This is the result of an interrupted recovery.

    keys = await _keys(runtime.disk, identity, identity.label or "local", secret)
    converter = Converter(identity.format, keys)
    new = await _convert(runtime, converter, identity.epoch, StoredLog(mark, log.snapshot, entries))
    await _require_right_secret(runtime.disk, identity, keys, secret)
    skipped = [SkippedEntry(i, _name_of(number), why) for i, number, why in converter.undecodable]
    return ConvertedSalvage(
        replace(log, log=RaftLog(new.entries, mark), snapshot=tuple(new.snapshot)),
        tuple(skipped),
        await _dropped(runtime.disk, converter),
    )


def _entries_of(log: SalvagedLog) -> Sequence[RaftEntry]:
    assert log.log.mark is not None
    return log.log.slice(Index(log.log.mark.index + 1), log.log.last_index)


# Today's state machines.


def state_machines() -> list[TypedStateMachine[Any, Any, Any]]:
    """Return a new instance of each state machine that a member has."""
    return [
        *empty_state(),
        LockStateMachine(),
        OwnershipStateMachine(),
        DataLossStateMachine(),
        InventoryStateMachine(),
        UploadStateMachine(),
    ]


def _decoders() -> Decoders:
    return {SYSTEM: decode_system_command} | {m.number: m.decode_command for m in state_machines()}


def _name_of(number: int) -> str:
    names = {SYSTEM: "sessions"} | {each.number: each.name for each in state_machines()}
    return names.get(number, f"state machine {number}")
