"""Writes a converted log to a data directory, in place of the old one."""

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from microos._base import limits
from microos._kernel.formats.convert import LAST_WITH_STEP
from microos._kernel.formats.switch import NextFiles, commit_switch, finish_switch
from microos._kernel.storage.disk import Disk
from microos._kernel.storage.files import (
    FIRST_STATE,
    DirectoryIdentity,
    is_numbered,
    without_advice,
    wrap_os_errors,
)
from microos._kernel.storage.log_end import LOG_END
from microos._kernel.storage.snapshot import snapshot_name, write_snapshot
from microos._kernel.storage.wal import ENTRY_OVERHEAD, WriteAheadLog
from microos.errors import StorageError
from microos.raft.entry import HardState, PersistBatch, PersistToken, RaftEntry, SnapshotMark


class StoredLog(NamedTuple):
    """A snapshot, and what the write-ahead log holds beyond it."""

    mark: SnapshotMark
    snapshot: Sequence[bytes]
    entries: Sequence[RaftEntry]
    hard_state: HardState = HardState()


async def write_converted(disk: Disk, identity: DirectoryIdentity, log: StoredLog | None) -> None:
    """Raise a directory's format, and give it the converted log in the same atomic step.

    Args:
        identity: The identity as it is stored, with the old format.
        log: None if the node has no log yet.

    Raises:
        StorageError: With reason `full` or `failed`.
    """
    try:
        with wrap_os_errors("the converted files"):
            names = await disk.names()
            # The log has a copy of `first-state`, unless an unfinished recovery has left it behind.
            obsolete = [FIRST_STATE, *saved_keys_of_format_3(names)]
            if identity.format <= LAST_WITH_STEP:
                obsolete += [n for n in names if is_numbered(n, "snap-")]
            if log is not None:
                obsolete += [n for n in names if n == LOG_END or is_numbered(n, "wal-")]
                identity = replace(identity, is_log_pending=False)
                keeps_snapshot = snapshot_name(log.mark) in set(names).difference(obsolete)
                await _write_log(NextFiles(disk), identity, log, keeps_snapshot=keeps_snapshot)
        await commit_switch(disk, identity, obsolete)
    except StorageError as error:
        with suppress(StorageError):  # This frees the space. If it can't, the next start does.
            await finish_switch(disk)
        remedy = "repair the disk"
        if error.reason == "full":
            remedy = f"make sure that {_room_for(log) // limits.MIB + 1} MiB are free"
        raise StorageError(
            f"the data directory was not converted: {without_advice(error)}; no data was lost, so "
            f"{remedy} and start the node again",
            reason=error.reason,
        ) from error
    await finish_switch(disk)


def saved_keys_of_format_3(names: Sequence[str]) -> list[str]:
    """Return the files with its in-memory keys. Later formats have two numbers in their names."""
    return [name for name in names if is_numbered(name, "keys-") and name.count("-") == 1]


async def _write_log(
    disk: Disk, identity: DirectoryIdentity, log: StoredLog, *, keeps_snapshot: bool
) -> None:
    token = PersistToken(0, log.hard_state.term)
    wal, _ = await WriteAheadLog.open(disk, identity)
    try:
        if not keeps_snapshot:
            await write_snapshot(disk, log.mark, log.snapshot)
        first = PersistBatch(token, (), log.hard_state, log.mark)
        await wal.write([first, *(PersistBatch(token, (e,), None, None) for e in log.entries)])
    finally:
        await wal.close()


def _room_for(log: StoredLog | None) -> int:
    """Return the most bytes that the converted files can take."""
    if log is None:
        return 0
    entries = sum(len(entry.data) + ENTRY_OVERHEAD for entry in log.entries)
    # A segment is allocated whole, and closed as soon as a batch of half its size doesn't fit.
    return sum(map(len, log.snapshot)) + 2 * entries + limits.SEGMENT_BYTES
