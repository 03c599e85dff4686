"""Takes snapshots of the state machines, and compacts the Raft log with them.

A snapshot is written in the background while the log keeps growing. The files that it refers to are
saved first, and the entries that it covers are discarded last, so a crash at any point leaves
either the old snapshot with its log or the new one.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress

import trio

from microos._base.process.platform import release_free_memory
from microos._base.telemetry.log_record import log_event
from microos._base.types import Index
from microos._kernel.local.runtime import Runtime
from microos._kernel.storage.files import without_advice
from microos._kernel.storage.snapshot import RELEASE_MEMORY_ABOVE, drop_older, write_snapshot
from microos._kernel.storage.wal import WriteAheadLog
from microos.errors import StorageError
from microos.raft.composite import CompositeStateMachine
from microos.raft.core import Raft
from microos.raft.entry import SnapshotMark
from microos.raft.log import RaftLog, entry_size
from microos.settings import RaftSettings

SNAPSHOT_BACKOFF = 5.0
"""Seconds before a failed snapshot is retried. This is long because snapshots are expensive."""


class RaftSnapshots:
    """One member's snapshot files: those that it takes, and those that the leader sends.

    Args:
        save_files: Writes the files that the state machines' current state refers to.
    """

    def __init__(
        self,
        runtime: Runtime,
        settings: RaftSettings,
        raft: Raft,
        wal: WriteAheadLog,
        state_machines: CompositeStateMachine,
        save_files: Callable[[], Awaitable[None]] | None,
    ) -> None:
        self._runtime = runtime
        self._clock = runtime.clock
        self._settings = settings
        self._raft = raft
        self._wal = wal
        self._state_machines = state_machines
        self._save_files = save_files

        self._mark = raft.log.mark
        """The position of the newest snapshot on disk."""
        self._snapshot_size = 0
        """The size of the latest snapshot in bytes, or 0 if there has been none since the start."""
        self._received: dict[SnapshotMark, tuple[bytes, ...]] = {}
        """Snapshots received from the leader that haven't been written to disk yet."""
        self._is_taking_snapshot = False
        self._may_replace_at = self._clock.now()
        self._erase_up_to = Index(0)
        """The last entry in the files that `erase_applied` wants to be deleted."""
        restored_at = state_machines.last_restore.index
        is_covered = self._mark is not None and self._mark.index >= restored_at
        self._erased_restore = restored_at if is_covered else Index(0)
        """The index of the latest restore for which `erase_applied` has been called."""

        # These two are set by `attach`.
        self._nursery: trio.Nursery
        self._schedule_turn: Callable[[], None]

        self.compaction: SnapshotMark | None = None
        """The position of a newly written snapshot, up to which the next turn compacts the log."""
        self.needed_by_streams: dict[object, Callable[[], Index]] = {}
        """For each state stream, a function that returns the next entry that it needs."""
        self.bytes_since_mark = _applied_bytes_since_mark(raft.log, state_machines.applied)
        """The total size of the applied entries that the newest snapshot doesn't cover."""

    def attach(self, nursery: trio.Nursery, schedule_turn: Callable[[], None]) -> None:
        """Set the nursery for snapshot tasks, and the callback that schedules a driver turn."""
        self._nursery = nursery
        self._schedule_turn = schedule_turn

    def take_if_due(self, *, is_disk_full: bool) -> None:
        """Start a snapshot if the log has reached its size threshold, or to free up a full disk."""
        # After a restore, the log's files still hold the backup and the data that it has replaced.
        # A quiet cluster would keep both long after that data has expired or been deleted.
        if self._state_machines.last_restore.index != self._erased_restore:
            self._erased_restore = self._state_machines.last_restore.index
            self.erase_applied()
        if self._is_taking_snapshot:
            return
        covered = self._mark.index if self._mark else 0
        new_entries = self._state_machines.applied - covered
        # With a fixed threshold, a large state would be rewritten over and over for a little log,
        # and leave no time for anything else (dissertation §5.1.2).
        bytes_max = max(self._settings.snapshot_after_bytes, self._snapshot_size // 2)
        if (
            new_entries >= self._settings.snapshot_after_entries
            or self.bytes_since_mark >= bytes_max
            or (new_entries > 0 and is_disk_full)
            or covered < self._erase_up_to <= self._state_machines.applied
        ):
            self._is_taking_snapshot = True
            self._nursery.start_soon(self._snapshot)

    def erase_applied(self) -> None:
        """Start replacing the files that hold applied entries with a snapshot."""
        self._nursery.start_soon(self._erase_applied)

    async def _erase_applied(self) -> None:
        # Only whole segments are deleted, and never the current one. If the disk is full or has
        # failed, the next write reports that.
        with suppress(StorageError):
            await self._wal.start_segment()
            if self._mark is not None:
                await self._wal.compact(self._mark)  # That snapshot may be recent enough.
        self._erase_up_to = self._raft.log.last_index
        self.take_if_due(is_disk_full=False)

    def replace(self, mark: SnapshotMark, error: StorageError) -> None:
        """Take a snapshot in place of an unreadable one, without which no follower can catch up."""
        now = self._clock.now()
        if mark != self._mark or self._is_taking_snapshot or now < self._may_replace_at:
            return
        self._may_replace_at = now + SNAPSHOT_BACKOFF
        problem = without_advice(error)
        log_event(self._runtime.observe, "error", "node.snapshot_unreadable", reason=problem)
        self._is_taking_snapshot = True
        self._nursery.start_soon(self._snapshot)

    async def _snapshot(self) -> None:
        """Write a snapshot of the current state, retrying until it succeeds."""
        is_reported = False
        while True:
            try:
                await self._write_snapshot()
                break
            except (StorageError, OSError) as error:
                self._runtime.counters["snapshots.failed"] += 1
                if not is_reported:
                    log_event(
                        self._runtime.observe, "warning", "node.snapshot_failed", reason=str(error)
                    )
                    is_reported = True
            await self._clock.sleep(SNAPSHOT_BACKOFF)
        self._is_taking_snapshot = False

    async def _write_snapshot(self) -> None:
        """Write a snapshot of the current state, then discard the log entries that it covers."""
        applied = self._state_machines.applied
        covered_bytes = self.bytes_since_mark
        term = self._raft.log.term(applied)
        if term is None or self._raft.log.pending is not None:
            return  # A received snapshot is about to replace the log and the state.
        mark = SnapshotMark(
            applied, term, self._state_machines.configuration, self._state_machines.entry_time
        )

        # Capture the state before the first `await`, while it still matches `mark`.
        state = self._measure(self._state_machines.snapshot_lazily())

        # This order makes a crash safe at any point. The snapshot refers to the files, and the log
        # and the older snapshots are needed until the new snapshot is on disk.
        if self._save_files is not None:
            await self._save_files()
        await write_snapshot(self._runtime.disk, mark, state)
        await self._wal.compact(mark)
        if covered_bytes > RELEASE_MEMORY_ABOVE:
            release_free_memory()
        await drop_older(self._runtime.disk, mark)

        # Entries that were applied during the writes count toward the next snapshot. The result
        # would be negative if `add_received` has reset the count meanwhile.
        self.bytes_since_mark = max(0, self.bytes_since_mark - covered_bytes)
        if self._mark is not None and self._mark.index >= mark.index:
            return  # A snapshot from the leader has overtaken this one.
        self._mark = mark
        self.compaction = mark
        self._schedule_turn()

    def _measure(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Pass on a snapshot's chunks, and record their total size."""
        size = 0
        for chunk in chunks:
            size += len(chunk)
            yield chunk
        self._snapshot_size = size

    def compact(self) -> None:
        """Let the core drop the entries that the newest snapshot covers and no stream needs."""
        mark = self.compaction
        self.compaction = None
        assert mark is not None
        log = self._raft.log
        first = log.first_within(mark.index, self._settings.trailing_bytes)
        needed = [next_index() for next_index in self.needed_by_streams.values()]
        lagging = [index for index in needed if index < first]
        if lagging:
            # A stream that is too far behind gets a snapshot instead of pinning the log.
            oldest = log.first_within(mark.index, self._settings.catch_up_bytes)
            first = min((index for index in lagging if index >= oldest), default=first)
        self._raft.compact(mark, first)

    def add_received(self, mark: SnapshotMark, chunks: tuple[bytes, ...]) -> None:
        """Buffer a snapshot from the leader until the batch that refers to it is written."""
        self._received[mark] = chunks
        self.bytes_since_mark = 0

    async def write_received(self, mark: SnapshotMark) -> None:
        """Write a received snapshot to its file, which must exist before the log refers to it."""
        if mark in self._received:  # A previous attempt may already have written the file.
            await write_snapshot(self._runtime.disk, mark, self._measure(self._received[mark]))
            if sum(map(len, self._received.pop(mark))) > RELEASE_MEMORY_ABOVE:
                release_free_memory()
        self._mark = mark


def _applied_bytes_since_mark(log: RaftLog, applied: Index) -> int:
    """Return the total size of the entries after the log's snapshot, up to `applied`."""
    covered = log.mark.index if log.mark else 0
    return sum(map(entry_size, log.slice(Index(covered + 1), applied)))
