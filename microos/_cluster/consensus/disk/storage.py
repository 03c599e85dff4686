"""Persists the Raft log, and compacts it with snapshots.

If the disk is full, writes are paused until space is available. Any other error stops this member,
because a failed fsync must never be retried.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Literal

import trio

from microos._base.platform import release_free_memory
from microos._base.types import Index
from microos._cluster.consensus.disk.disk_retry import RETRY_DELAY
from microos._cluster.runtime import Runtime
from microos._cluster.statistics import QueueStatistics
from microos._storage.snapshot import RELEASE_MEMORY_ABOVE, drop_older, write_snapshot
from microos._storage.wal import WriteAheadLog
from microos._telemetry.log_record import log_event
from microos.errors import LimitError, StorageError, UnavailableError
from microos.raft.composite import CompositeMachine
from microos.raft.core import Raft
from microos.raft.entry import PersistBatch, SnapshotMark
from microos.raft.log import entry_size
from microos.raft.replication import INFLIGHT_BYTES_MAX
from microos.settings import RaftSettings

SNAPSHOT_BACKOFF = 5.0
"""Seconds before a failed snapshot is retried. This is long because snapshots are expensive."""

LATENCY_SAMPLES, LATENCY_WINDOW = 5, 30.0
"""The disk's latency is the median of this many writes, if they are this recent, in seconds."""

StorageStatus = Literal["ok", "full", "failed"]
"""While `full`, writes are rejected and reads may be stale. Once `failed`, this member stops."""


class RaftStorage:
    """One member's write-ahead log and snapshot files.

    Args:
        on_status: Called when `status` changes.
        save_files: Writes the files that the machines' current state refers to.
    """

    def __init__(
        self,
        runtime: Runtime,
        settings: RaftSettings,
        raft: Raft,
        wal: WriteAheadLog,
        machines: CompositeMachine,
        *,
        on_status: Callable[[StorageStatus], None],
        save_files: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._runtime = runtime
        self._clock = runtime.clock
        self._settings = settings
        self._raft = raft
        self._wal = wal
        self._machines = machines
        self._on_status = on_status
        self._save_files = save_files
        self._writing: list[PersistBatch] = []
        self._writing_since: float | None = None
        self._latencies: deque[tuple[float, float]] = deque(maxlen=LATENCY_SAMPLES)
        """When each of the latest log writes ended, and how long it took."""
        self._mark = raft.log.mark
        """The position of the newest snapshot on disk."""
        self._restoring: dict[SnapshotMark, tuple[bytes, ...]] = {}
        """Snapshots received from the leader that haven't been written to disk yet."""
        self._snapshotting = False
        self._unreleased_bytes = 0
        """Bytes of log that have been compacted since free memory was last returned to the OS."""
        self._nursery: trio.Nursery
        self._schedule_turn: Callable[[], None]
        self.unwritten: list[PersistBatch] = []
        self.compaction: SnapshotMark | None = None
        """The position of a newly written snapshot, up to which the next turn compacts the log."""
        self.readers: dict[object, Callable[[], Index]] = {}
        """For each state stream, a function that returns the next entry that it needs."""
        since_mark = Index(self._mark.index + 1 if self._mark else 1)
        self.bytes_since_mark = sum(map(entry_size, raft.log.slice(since_mark, machines.applied)))
        self.status: StorageStatus = "ok"
        self.failure = ""
        """Why `status` isn't `ok`."""

    def attach(self, nursery: trio.Nursery, schedule_turn: Callable[[], None]) -> None:
        """Set the nursery for snapshot tasks, and the callback that schedules a driver turn."""
        self._nursery, self._schedule_turn = nursery, schedule_turn

    def add_snapshot(self, mark: SnapshotMark, chunks: tuple[bytes, ...]) -> None:
        """Buffer a snapshot from the leader until the batch that refers to it is written."""
        self._restoring[mark] = chunks
        self.bytes_since_mark = 0

    def set_status(self, status: StorageStatus, failure: str = "") -> None:
        if self.status != "failed":
            self.failure = failure
            if self.status != status:
                self.status = status
                self._on_status(status)

    def compact(self) -> None:
        """Let the core drop the entries that the newest snapshot covers and no stream needs."""
        mark, self.compaction = self.compaction, None
        assert mark is not None
        log = self._raft.log
        first = log.first_within(mark.index, self._settings.trailing_bytes)
        if lagging := [index for read in self.readers.values() if (index := read()) < first]:
            oldest = log.first_within(mark.index, self._settings.catch_up_bytes)
            first = min((index for index in lagging if index >= oldest), default=first)
        self._raft.compact(mark, first)

    async def close(self) -> None:
        await self._wal.close()

    def statistics(self) -> QueueStatistics:
        batches = (*self._writing, *self.unwritten)
        size = sum(len(entry.data) for batch in batches for entry in batch.entries)
        # `uncommitted_bytes_max` bounds a leader's backlog, and `INFLIGHT_BYTES_MAX` a follower's.
        bound = self._settings.uncommitted_bytes_max + INFLIGHT_BYTES_MAX
        return QueueStatistics("consensus.unwritten_bytes", size, bound, "reject", 0)

    def latency(self) -> tuple[float, float]:
        """Return the median duration of recent log writes and the age of the running one, or 0."""
        now = self._clock.now()
        recent = sorted(took for ended, took in self._latencies if now - ended < LATENCY_WINDOW)
        median = recent[(len(recent) - 1) // 2] if 2 * len(recent) > LATENCY_SAMPLES else 0.0
        return median, 0.0 if self._writing_since is None else now - self._writing_since

    def check_writable(self) -> None:
        """Raise an exception if the disk is full or has failed, so new commands are rejected."""
        if self.status == "full":
            raise LimitError(
                f"this node is rejecting writes, and its reads may be stale: {self.failure}",
                reason="quota",
            )
        if self.status == "failed":
            raise UnavailableError(
                "this node left the Raft group after a storage failure; repair the disk and "
                "restart the node",
                reason="storage",
            )

    async def write_queued(self) -> Sequence[PersistBatch]:
        """Write all queued batches with a single fsync, and return those that are now durable.

        If the disk is full, the batches stay queued and this method returns after a delay.

        Raises:
            StorageError, OSError: If the write failed, in which case the batches may have been
                partially written. A failed fsync must never be retried, so don't call this method
                again.
        """
        batches = self._writing = self.unwritten
        self.unwritten = []
        try:
            for batch in batches:
                if batch.snapshot is not None:
                    await self._write_received(batch.snapshot)
            await self._write_log(batches)
        except StorageError as error:
            if error.reason != "full":
                raise
            self.set_status("full", str(error))
            self._writing = []
            self.unwritten = batches + self.unwritten
            self.snapshot_if_due()
            await self._clock.sleep_until(self._clock.now() + RETRY_DELAY)
            return ()
        self.set_status("ok")
        self._writing = []
        return batches

    async def _write_log(self, batches: Sequence[PersistBatch]) -> None:
        started = self._writing_since = self._clock.now()
        try:
            await self._wal.write(batches)
        finally:
            self._writing_since = None
        ended = self._clock.now()
        self._latencies.append((ended, ended - started))

    async def _write_received(self, mark: SnapshotMark) -> None:
        """Write a received snapshot to its file, which must exist before the log refers to it."""
        if mark in self._restoring:  # A previous attempt may already have written the file.
            await write_snapshot(self._runtime.disk, mark, self._restoring[mark])
            if sum(map(len, self._restoring.pop(mark))) > RELEASE_MEMORY_ABOVE:
                release_free_memory()
        self._mark = mark

    def snapshot_if_due(self) -> None:
        """Start a snapshot if the log has reached its size threshold, or to free up a full disk."""
        since = self._machines.applied - (self._mark.index if self._mark else 0)
        if not self._snapshotting and (
            since >= self._settings.snapshot_after_entries
            or self.bytes_since_mark >= self._settings.snapshot_after_bytes
            or (since > 0 and self.status == "full")
        ):
            self._snapshotting = True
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
            await self._clock.sleep_until(self._clock.now() + SNAPSHOT_BACKOFF)
        self._snapshotting = False

    async def _write_snapshot(self) -> None:
        """Write a snapshot of the current state, then discard the log entries that it covers."""
        applied, size = self._machines.applied, self.bytes_since_mark
        term = self._raft.log.term(applied)
        if term is None or self._raft.log.pending is not None:
            return  # A received snapshot is about to replace the log and the state.
        mark = SnapshotMark(applied, term, self._machines.configuration, self._machines.time)
        state = self._machines.snapshot_lazily()
        if self._save_files is not None:
            await self._save_files()
        await write_snapshot(self._runtime.disk, mark, state)
        await self._wal.compact(mark)
        self._unreleased_bytes += size
        if self._unreleased_bytes > RELEASE_MEMORY_ABOVE:
            self._unreleased_bytes = 0
            release_free_memory()
        await drop_older(self._runtime.disk, mark)
        self.bytes_since_mark = max(0, self.bytes_since_mark - size)
        if self._mark is None or self._mark.index < mark.index:
            self._mark = self.compaction = mark
            self._schedule_turn()
