"""Persists the Raft log, which `snapshots.py` compacts.

If the disk is full or failing, the batches stay queued and the member acknowledges nothing until
they have been written. It stops for good only if data that it has acknowledged is gone.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Literal

from microos._base.telemetry.log_record import log_event
from microos._kernel.consensus.disk.disk_retry import RETRY_DELAY
from microos._kernel.consensus.disk.snapshots import RaftSnapshots
from microos._kernel.local.runtime import Runtime
from microos._kernel.observability.statistics import QueueStatistics
from microos._kernel.storage.files import CorruptionError
from microos._kernel.storage.wal import WriteAheadLog
from microos.errors import LimitError, StorageError, UnavailableError
from microos.raft.composite import CompositeStateMachine
from microos.raft.core import Raft
from microos.raft.entry import PersistBatch
from microos.raft.replication import INFLIGHT_BYTES_MAX
from microos.settings import RaftSettings

LATENCY_SAMPLES = 5
"""The disk's latency is the median of this many writes."""

LATENCY_WINDOW = 30.0
"""Seconds for which a write counts toward the disk's latency."""

StorageStatus = Literal["ok", "full", "failed"]
"""Unless it is `ok`, writes are rejected and reads may be stale."""


class RaftStorage:
    """One member's write-ahead log and snapshot files.

    Args:
        on_status: Called when `status` changes.
        save_files: Writes the files that the state machines' current state refers to.
    """

    def __init__(
        self,
        runtime: Runtime,
        settings: RaftSettings,
        raft: Raft,
        wal: WriteAheadLog,
        state_machines: CompositeStateMachine,
        *,
        on_status: Callable[[StorageStatus], None],
        save_files: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._clock = runtime.clock
        self._settings = settings
        self._observe = runtime.observe
        self._wal = wal
        self._on_status = on_status

        self._failures = 0
        """How many writes in a row have failed, other than for lack of space."""
        self._writing: list[PersistBatch] = []
        """The batches that `write_queued` has taken from `unwritten`, and is writing now."""
        self._writing_since: float | None = None
        """When the running log write began, or None if there is none."""
        self._latencies: deque[tuple[float, float]] = deque(maxlen=LATENCY_SAMPLES)
        """When each of the latest log writes ended, and how long it took."""

        self.unwritten: list[PersistBatch] = []
        """The batches that are waiting for the next write, oldest first."""
        self.snapshots = RaftSnapshots(
            runtime, settings, raft, wal, state_machines, save_files=save_files
        )
        self.status: StorageStatus = "ok"
        self.failure = ""
        """Why `status` isn't `ok`."""
        self.is_stopped = False
        """Whether this member has given up, so that `status` stays `failed` until a restart."""

    def set_status(self, status: StorageStatus, failure: str = "") -> None:
        if not self.is_stopped:
            self.failure = failure
            if self.status != status:
                self.status = status
                self._on_status(status)

    def stop(self, reason: str) -> None:
        self.set_status("failed", reason)
        self.is_stopped = True

    async def close(self) -> None:
        await self._wal.close()

    def statistics(self) -> QueueStatistics:
        batches = (*self._writing, *self.unwritten)
        size = sum(len(entry.data) for batch in batches for entry in batch.entries)
        # `uncommitted_bytes_max` bounds a leader's backlog, and `INFLIGHT_BYTES_MAX` a follower's.
        bound = self._settings.uncommitted_bytes_max + INFLIGHT_BYTES_MAX
        return QueueStatistics("consensus.unwritten_bytes", size, bound, "reject", 0)

    def latency(self, since: float) -> tuple[float, float]:
        """Return the median duration of recent log writes and the age of the running one, or 0.

        Args:
            since: Writes that ended before this time are ignored.
        """
        now = self._clock.now()
        oldest = max(since, now - LATENCY_WINDOW)
        recent = sorted(took for ended, took in self._latencies if ended > oldest)
        median = 0.0
        if 2 * len(recent) > LATENCY_SAMPLES:  # With fewer, one slow write could be the median.
            median = recent[(len(recent) - 1) // 2]
        running_for = 0.0 if self._writing_since is None else now - self._writing_since
        return median, running_for

    def check_writable(self) -> None:
        """Raise an exception if the disk is full or has failed, so new commands are rejected."""
        if self.status == "full":
            raise LimitError(
                f"this node is rejecting writes, and its reads may be stale: {self.failure}",
                reason="quota",
            )
        if self.status == "failed":
            raise UnavailableError(
                f"this node is rejecting writes: {self.failure}", reason="storage"
            )

    async def write_queued(self) -> Sequence[PersistBatch]:
        """Write all queued batches with a single fsync, and return those that are now durable.

        If that fails, the batches stay queued and this method returns once it is time to retry.

        Raises:
            CorruptionError: If the log is beyond repair, so don't call this method again.
        """
        # Take the whole queue. Batches that arrive during the write wait for the next call.
        batches = self.unwritten
        self.unwritten = []
        self._writing = batches

        try:
            if self._failures > 0:
                await self._wal.repair()  # The failed write may have left partial data behind.
            # A received snapshot must be on disk before the log refers to it.
            for batch in batches:
                if batch.snapshot is not None:
                    await self.snapshots.write_received(batch.snapshot)
            await self._write_log(batches)
        except CorruptionError:
            raise  # Unlike any other `StorageError`, it can't be retried.
        except StorageError as error:
            self._writing = []
            # The batches go back in front of those that were queued during the write.
            self.unwritten = batches + self.unwritten
            await self._report_and_back_off(error)
            return ()

        self._failures = 0
        self.set_status("ok")
        self._writing = []
        return batches

    async def _report_and_back_off(self, error: StorageError) -> None:
        """Update `status` after a failed write, and return once it is time to retry."""
        if error.reason == "full":
            self.set_status("full", str(error))
            self.snapshot_if_due()  # Compacting the log may free up space.
        else:
            self._failures += 1
            if self._failures == 1:
                # Retry immediately, so that a single I/O error only delays the waiting commands.
                log_event(self._observe, "error", "node.storage_failed", reason=str(error))
                return
            self.set_status("failed", f"{error}; repair the disk, and the node resumes by itself")
        await self._clock.sleep(RETRY_DELAY)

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
