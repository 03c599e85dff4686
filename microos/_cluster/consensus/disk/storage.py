"""Persists the Raft log, which `snapshots.py` compacts.

If the disk is full, writes are paused until space is available. Any other error stops this member,
because a failed fsync must never be retried.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Literal

from microos._cluster.consensus.disk.disk_retry import RETRY_DELAY
from microos._cluster.consensus.disk.snapshots import RaftSnapshots
from microos._cluster.runtime import Runtime
from microos._cluster.statistics import QueueStatistics
from microos._storage.wal import WriteAheadLog
from microos.errors import LimitError, StorageError, UnavailableError
from microos.raft.composite import CompositeMachine
from microos.raft.core import Raft
from microos.raft.entry import PersistBatch
from microos.raft.replication import INFLIGHT_BYTES_MAX
from microos.settings import RaftSettings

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
        self._clock = runtime.clock
        self._settings = settings
        self._wal = wal
        self._on_status = on_status
        self._writing: list[PersistBatch] = []
        self._writing_since: float | None = None
        self._latencies: deque[tuple[float, float]] = deque(maxlen=LATENCY_SAMPLES)
        """When each of the latest log writes ended, and how long it took."""
        self.unwritten: list[PersistBatch] = []
        self.snapshots = RaftSnapshots(runtime, settings, raft, wal, machines, save_files)
        self.status: StorageStatus = "ok"
        self.failure = ""
        """Why `status` isn't `ok`."""

    def set_status(self, status: StorageStatus, failure: str = "") -> None:
        if self.status != "failed":
            self.failure = failure
            if self.status != status:
                self.status = status
                self._on_status(status)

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
                    await self.snapshots.write_received(batch.snapshot)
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

    def snapshot_if_due(self) -> None:
        self.snapshots.take_if_due(is_disk_full=self.status == "full")
