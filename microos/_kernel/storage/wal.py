"""A member's write-ahead log: preallocated segments on disk, with one fsync per batch.

    write(batches) ─▶ group commit ─▶ one write and one fsync ─▶ durable

    segment n   │ batches … │ reserve │ seal │          1. write segment n+1 under a temporary name
    segment n+1 │ hard state, mark │ batches …          2. write the seal of n, rename n+1

The next segment is preallocated before the current one is sealed, so a full disk is detected (error
reason `full`) before the log is modified. Space is reserved at the end of each segment for hard
states and snapshot marks, so that a member can continue to vote when its disk is full. Every
segment starts with the hard state and the latest snapshot mark, so older segments can be deleted
once all of their entries are included in a snapshot.

A change to the commit index alone doesn't trigger a write; the new index is stored with the next
batch. Deferring it also ensures that there is exactly one fsync per batch, which torn write
detection (`records.py`) relies on.

If a write or fsync is cancelled, or fails for any reason other than the full disk described above,
the log rejects all further writes (error reason `failed`). The state of the file is then unknown,
and a second fsync could report success without writing the data. `repair` therefore never touches
that file again, but copies the batches that are known to be durable to a new one.

Source: Ongaro's dissertation, §3.8 (state that must be persisted before responding). The design of
segments and batches is based on etcd's WAL and LevelDB's log.
"""

import errno
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress

import msgspec
import trio

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.types import Index
from microos._kernel.storage.disk import Disk, DiskFile
from microos._kernel.storage.files import (
    TEMPORARY_SUFFIX,
    CorruptionError,
    DirectoryIdentity,
    is_numbered,
    is_quarantined,
    read_file,
    storage_error,
    wrap_os_errors,
    write_temporary,
)
from microos._kernel.storage.log_end import LOG_END, LogEnd, encode_log_end, read_log_end
from microos._kernel.storage.records import (
    HEADER_SIZE,
    SEAL_SIZE,
    RecordKind,
    SegmentSeal,
    WalRecord,
    batch_crc,
    decode_header,
    encode_batch,
    encode_header,
    read_segment,
    salt_of,
)
from microos._kernel.storage.recovery import (
    PREFIX,
    SUFFIX,
    RecoveredLog,
    WalTail,
    check_end,
    hard_state_of,
    hard_state_record,
    newer,
    records_of,
    recover,
    segment_name,
)
from microos._kernel.storage.snapshot import drop_others, snapshot_name
from microos.errors import StorageError
from microos.raft.entry import HardState, PersistBatch, SnapshotMark

BROKEN = ".broken"
BROKEN_KEPT = 3
RESERVE = 64 * limits.KIB
"""Bytes reserved at the end of each segment, for about 600 hard states and snapshot marks."""

ENTRY_OVERHEAD = 48


async def archive_older_epoch(
    disk: Disk, identity: DirectoryIdentity, *, is_founder: bool = False
) -> None:
    """Rename the WAL and snapshot files of an earlier cluster epoch to `epoch-<n>-…`.

    The last segment is renamed only after all other renames are durable, so calling this function
    again completes an interrupted operation.

    Args:
        is_founder: Whether this node is in the middle of starting the epoch. Files too damaged to
            name their epoch are then those that it has salvaged.
    """
    with wrap_os_errors("the Raft log of an earlier epoch"):
        names = sorted(name for name in await disk.names() if not name.endswith(TEMPORARY_SUFFIX))
        logs = [name for name in names if is_numbered(name, PREFIX)]
        headers = [decode_header(await read_file(disk, name, HEADER_SIZE)) for name in logs]
        assumed = identity.epoch - 1 if is_founder else identity.epoch
        epoch = max((header.epoch for header in headers if header is not None), default=assumed)
        if epoch >= identity.epoch:
            return
        snapshots = [name for name in names if is_numbered(name, "snap-")]
        for group in ([*snapshots, *logs[:-1]], logs[-1:]):
            for name in group:
                await disk.rename(name, f"epoch-{epoch}-{name}")
            await disk.sync()


async def read_log(
    disk: Disk, identity: DirectoryIdentity
) -> tuple[RecoveredLog, dict[str, bytes]]:
    """Return the log's state and its segments by name. This raises as `WriteAheadLog.open` does."""
    if await is_quarantined(disk):
        raise CorruptionError(
            "the Raft log was quarantined but no new identity was saved; repeat the quarantine"
        )
    with wrap_os_errors("the data directory"):
        names = [name for name in await disk.names() if not name.endswith(TEMPORARY_SUFFIX)]
    segments = {}
    for name in names:
        if is_numbered(name, PREFIX) and name.endswith(SUFFIX):
            with wrap_os_errors(name):
                segments[name] = await read_file(disk, name)
    if not segments and any(is_numbered(name, "snap-") for name in names):
        raise CorruptionError(
            "the data directory contains snapshots, but its write-ahead log files are missing"
        )

    recovered = recover(segments, identity)
    with wrap_os_errors(LOG_END):
        check_end(recovered.tail, await read_log_end(disk, identity))
    return recovered, segments


class WriteAheadLog:
    """A member's open write-ahead log. It is safe to use from several tasks concurrently."""

    def __init__(self, disk: Disk, identity: DirectoryIdentity, segment_bytes: int) -> None:
        """Don't call this directly; use `open`."""
        assert segment_bytes >= 16 * SEAL_SIZE
        self._disk = disk
        self._identity = identity
        self._segment_bytes = segment_bytes
        self._reserve = min(RESERVE, segment_bytes // 8)
        """The bytes at the end of each segment that only hard states and marks may use."""
        self._lock = trio.Lock()
        self._failure: str | None = None
        """Why writes are rejected, or None if the log is usable."""

        self._hard_state = HardState()
        """The latest term, vote and commit index that the log has been given."""
        self._durable_hard_state = HardState()
        """The hard state on disk. `_hard_state` may have a newer commit index."""
        self._entries_dropped = False
        """Whether the last attempt to write entries failed because the disk was full."""
        self._mark: SnapshotMark | None = None
        """The index and term of the latest snapshot that the log has recorded."""
        self._highest: dict[int, Index] = {}
        """The highest entry index in each segment, by sequence number in ascending order."""

        self._end_file: DiskFile | None = None
        """The file that records how far the log is durable (`log_end.py`)."""

        # The current segment. These are placeholders until `_start` has opened or created one.
        self._file: DiskFile | None = None
        self._sequence = 0
        """The segment's sequence number, which is part of its file name."""
        self._salt = 0
        """The segment's salt, from its header (`records.py`)."""
        self._batch_number = 1
        """The number of the next batch in the current segment."""
        self._last_crc = 0
        """CRC of the last batch."""
        self._offset = HEADER_SIZE
        """Where the next batch goes. Everything before it is durable."""
        self._size = 0
        """The preallocated size of the file."""

    @staticmethod
    async def open(
        disk: Disk, identity: DirectoryIdentity, *, segment_bytes: int = limits.SEGMENT_BYTES
    ) -> tuple[WriteAheadLog, RecoveredLog]:
        """Recover or create the WAL in the directory, and return it with the recovered state.

        A torn write at the end of the WAL is copied to a separate file and then removed from the
        log. Snapshots that the WAL doesn't reference are deleted.

        Args:
            segment_bytes: The size of new segments. A segment is enlarged if needed to fit a single
                batch.

        Raises:
            CorruptionError: If the WAL is corrupt. No files are modified, and the member must never
                vote again.
            StorageError: With reason `foreign`, `full` or `failed`.
        """
        # Read and validate everything first, so that a corrupt log is left untouched.
        recovered, segments = await read_log(disk, identity)
        wal = WriteAheadLog(disk, identity, segment_bytes)
        with wrap_os_errors("the Raft log"):
            try:
                await wal._start(recovered, segments)
            except BaseException:
                await wal._close_file()
                await wal._close_end_file()
                raise
        wal.check()
        return wal, recovered

    async def write(self, batches: Sequence[PersistBatch]) -> None:
        """Write the Raft core's batches in order, and return once they are durable.

        Batches totaling up to `limits.WAL_BATCH_MAX` bytes are combined into a single write and
        fsync. If nothing but the commit index has changed, the new index is not persisted until the
        next write, unless a batch has `saves_commit` set.

        Raises:
            StorageError: With reason `full` if the disk is full. Some of the batches may have been
                written, but it is safe to retry all of them later. Batches that contain only a hard
                state are still accepted. With reason `failed`, call `repair` before retrying.
        """
        try:
            self._lock.acquire_nowait()
        except trio.WouldBlock:  # Avoid `acquire` when uncontended, because it always yields.
            await self._lock.acquire()
        try:
            if self._failure is not None:
                raise _closed_error(self._failure)
            with self._failing_on_error():
                for group in _groups(batches):
                    records = records_of(group)
                    if records or any(batch.saves_commit for batch in group):
                        await self._write_records(group, records)
                    else:
                        await self._write_hard_state(group)
        finally:
            self._lock.release()

    async def start_segment(self) -> None:
        """Seal the current segment, so that `compact` can delete it. This raises as that does."""
        async with self._lock:
            if self._failure is not None:
                raise _closed_error(self._failure)
            with self._failing_on_error():
                await self._roll(0)

    async def compact(self, mark: SnapshotMark) -> None:
        """Record that the snapshot at `mark` is durable, and delete the segments that it covers.

        Raises:
            StorageError: With reason `full` if the disk is full, in which case nothing has changed,
                or `failed` if the WAL needs a `repair`.
        """
        async with self._lock:
            if self._failure is not None:
                raise _closed_error(self._failure)
            with self._failing_on_error():
                if self._mark is None or mark.index > self._mark.index:
                    await self._append(
                        [WalRecord(RecordKind.MARK, encode(mark))], may_use_reserve=True
                    )
                    self._mark = mark
                for sequence in self._covered(mark):
                    # Delete segments one at a time, oldest first, so that a crash can't leave a gap
                    # in the WAL.
                    await self._disk.remove(segment_name(sequence))
                    await self._disk.sync()
                    del self._highest[sequence]

    async def repair(self) -> None:
        """Make a failed log usable again, by discarding whatever it hasn't reported as durable.

        Raises:
            CorruptionError: If durable batches are missing or damaged, which can't be repaired.
            StorageError: If the disk is still failing, or full. It is safe to try again.
        """
        async with self._lock:
            if self._failure is not None and self._file is not None:
                with wrap_os_errors("the Raft log"):
                    await self._forget_unused_segments()
                    await self._copy_segment()
                # The caller writes the failed batches again, and with them their term and vote.
                self._hard_state = self._durable_hard_state
                self._failure = None

    async def close(self) -> None:
        """Flush the pending commit index, if possible, and close the WAL. The disk stays open."""
        async with self._lock:
            is_writable = self._file is not None and self._failure is None
            if is_writable and self._hard_state != self._durable_hard_state:
                with suppress(StorageError), self._failing_on_error():
                    await self._append([], may_use_reserve=True)
            self._failure = self._failure or "it was closed"
            self._record_end()
            await self._close_file()
            await self._close_end_file()

    def check(self) -> None:
        """Assert the invariants."""
        first = self._sequence + 1 - len(self._highest)
        assert list(self._highest) == list(range(first, self._sequence + 1))
        assert self._offset > HEADER_SIZE
        assert self._batch_number > 1
        assert newer(self._durable_hard_state, self._hard_state) == self._hard_state

    # Writing.

    async def _write_records(
        self, group: Sequence[PersistBatch], records: Sequence[WalRecord]
    ) -> None:
        """Write a group's entries and snapshots (`records`) and its hard state, with one fsync."""
        previous = self._hard_state
        self._hard_state = hard_state_of(group, previous)
        try:
            await self._append(records, may_use_reserve=False)
        except StorageError:
            # Roll back, or `_write_hard_state` would take an unwritten vote to be on disk already.
            self._hard_state = previous
            self._entries_dropped = True
            raise
        self._entries_dropped = False
        self._note_written(group)

    async def _write_hard_state(self, group: Sequence[PersistBatch]) -> None:
        """Write a group that holds only hard states, unless just the commit index has changed."""
        previous = self._hard_state
        latest = hard_state_of(group, previous)
        if self._entries_dropped:
            # A full disk has rejected the last entries, and the new commit index may refer to them.
            # Keep the old one, so that it never covers entries that the log lacks.
            self._hard_state = HardState(latest.term, latest.vote, previous.commit)
        else:
            self._hard_state = latest

        # The term and the vote must be durable now. A commit index can wait for the next write.
        if (latest.term, latest.vote) == (previous.term, previous.vote):
            return
        try:
            await self._append([], may_use_reserve=True)
        except StorageError:
            # Roll back, or a retry would see no change in the vote and skip the write.
            self._hard_state = previous
            raise

    def _note_written(self, group: Sequence[PersistBatch]) -> None:
        """Update `_mark` and `_highest`, which determine the segments that `compact` may delete."""
        for batch in group:
            if batch.snapshot is not None:
                # A received snapshot replaces the whole log, so no segment has entries to keep.
                self._mark = batch.snapshot
                self._highest = dict.fromkeys(self._highest, Index(0))
            if batch.entries:
                last = max(self._highest[self._sequence], batch.entries[-1].index)
                self._highest[self._sequence] = last

    async def _append(self, records: Sequence[WalRecord], *, may_use_reserve: bool) -> None:
        """Write and sync one batch, which also carries the hard state if that has changed.

        Args:
            may_use_reserve: Whether the batch holds only hard states and marks, which must still
                fit when a full disk prevents a new segment.
        """
        hard_state = self._hard_state
        if hard_state != self._durable_hard_state:
            records = [*records, hard_state_record(hard_state)]
        if not records:
            return

        # Move on to a new segment if the batch doesn't fit. The seal must always have room.
        batch = encode_batch(records, self._batch_number, self._salt)
        reserved = SEAL_SIZE if may_use_reserve else SEAL_SIZE + self._reserve
        room = self._size - self._offset - reserved
        if len(batch) > room:
            await self._roll(len(batch))
            # The new segment has its own salt and batch numbers.
            batch = encode_batch(records, self._batch_number, self._salt)

        # Recording each batch together with the next one saves waking the disk's thread twice.
        self._record_end()
        assert self._file is not None
        await self._file.write([batch], self._offset, sync=True)
        self._offset += len(batch)
        self._last_crc = batch_crc(batch)
        self._batch_number += 1
        previous = self._durable_hard_state
        self._durable_hard_state = hard_state
        if (hard_state.term, hard_state.vote) != (previous.term, previous.vote):
            self._record_end()  # Votes are rare, so they needn't wait for the next batch.

    def _record_end(self) -> None:
        if self._end_file is not None:
            end = LogEnd(self._sequence, self._offset)
            self._end_file.write_hint(encode_log_end(end, self._identity))

    async def _roll(self, room: int) -> None:
        """Roll over to a new segment that has space for a batch of `room` bytes."""
        seal = encode(SegmentSeal(self._sequence + 1, self._last_crc))
        data = encode_batch([WalRecord(RecordKind.SEAL, seal)], self._batch_number, self._salt)
        assert len(data) <= SEAL_SIZE
        old = self._file
        offset = self._offset
        assert old is not None
        # Allocate before sealing, so that a full disk leaves the current segment open for votes.
        new = await self._prepare_segment(self._sequence + 1, batch_crc(data), room)
        try:
            await old.write([data], offset, sync=True)
            await self._use_segment(new)
        except OSError:
            await new.file.close()
            raise
        with suppress(OSError):
            await old.close()

    async def _prepare_segment(self, sequence: int, previous: int, room: int) -> _PreparedSegment:
        """Write and sync a fully preallocated segment under a temporary name."""
        header = encode_header(self._identity, sequence, previous)
        opening = [hard_state_record(self._durable_hard_state)]
        if self._mark is not None:
            opening.append(WalRecord(RecordKind.MARK, encode(self._mark)))
        batch = encode_batch(opening, 1, salt_of(header))
        end = len(header) + len(batch)
        size = max(self._segment_bytes, end + room + self._reserve + SEAL_SIZE)
        name = segment_name(sequence)
        try:
            file = await write_temporary(self._disk, name, [header + batch], size)
        except OSError as error:
            raise storage_error(error, name) from error
        return _PreparedSegment(sequence, file, salt_of(header), batch_crc(batch), end, size)

    async def _use_segment(self, new: _PreparedSegment) -> None:
        name = segment_name(new.sequence)
        await self._disk.rename(name + TEMPORARY_SUFFIX, name)
        await self._disk.sync()
        self._file = new.file
        self._sequence = new.sequence
        self._salt = new.salt
        self._batch_number = 2  # Batch 1 holds the hard state and the mark that open every segment.
        self._last_crc = new.last_crc
        self._offset = new.end
        self._size = new.size
        self._highest[new.sequence] = Index(0)

    def _covered(self, mark: SnapshotMark) -> list[int]:
        """Return the oldest segments that the snapshot fully covers, excluding the current one."""
        covered = []
        for sequence, highest in self._highest.items():
            # Stop rather than skip, because the remaining segments must be consecutive.
            if sequence == self._sequence or highest > mark.index:
                break
            covered.append(sequence)
        return covered

    @contextmanager
    def _failing_on_error(self) -> Iterator[None]:
        """Set `_failure` if the block raises any error other than a full disk."""
        try:
            yield
        except StorageError as error:
            # `full` comes from preparing the next segment, which leaves the current one intact.
            if error.reason != "full":
                self._failure = str(error)
            raise
        except OSError as error:
            # Even ENOSPC is a failure. The segment was preallocated, so the error is unexpected
            # and leaves the file in an unknown state.
            self._failure = f"disk I/O error: {error.strerror or error}"
            raise StorageError(
                f"{self._failure}; the write was not acknowledged",
                reason="failed",
            ) from error
        except BaseException:  # After a cancellation, the write may or may not have happened.
            self._failure = "a write was interrupted"
            raise

    # Repairing.

    async def _forget_unused_segments(self) -> None:
        """Undo a roll that failed, and finish the removals of a compaction that did."""
        names = await self._disk.names()
        following = segment_name(self._sequence + 1)
        if following in names:
            await self._disk.remove(following)
        # The copy has no seal, so the next segment must be gone before the copy takes effect.
        await self._disk.sync()
        covered = self._covered(self._mark) if self._mark else []
        for sequence in list(self._highest):
            if segment_name(sequence) in names:
                continue
            if sequence not in covered:
                raise CorruptionError(f"{segment_name(sequence)} was deleted while it was in use")
            del self._highest[sequence]

    async def _copy_segment(self) -> None:
        """Replace the current segment with a copy of its durable batches."""
        name = segment_name(self._sequence)
        durable = await read_file(self._disk, name, self._offset)
        if decode_header(durable) is None or read_segment(durable, self._salt).end != self._offset:
            raise CorruptionError(f"{name} has lost data that had been written to it")
        copy = await write_temporary(self._disk, name, [durable], self._size)
        await self._close_file()
        self._file = copy
        await self._disk.rename(name + TEMPORARY_SUFFIX, name)
        await self._disk.sync()

    # Opening.

    async def _start(self, recovered: RecoveredLog, segments: Mapping[str, bytes]) -> None:
        """Repair the log's tail, make the recovered data durable, and prepare for writing."""
        names = await self._disk.names()
        tail = recovered.tail  # None if there are no segments yet.
        await self._remove_temporary_segments(names)
        await self._open_end_file()

        self._hard_state = recovered.hard_state
        self._durable_hard_state = recovered.hard_state
        self._mark = recovered.mark
        self._highest = dict(recovered.highest)
        if tail is not None:
            await self._resume_segment(tail, segments[segment_name(tail.sequence)])
        # If an earlier directory fsync failed, a visible directory entry may not be durable yet.
        await self._disk.sync()

        # Writing needs a segment that isn't sealed.
        if tail is None:
            await self._create_first_segment()
        elif tail.seal is not None:
            await self._finish_interrupted_roll(tail.seal)

        self._record_end()
        # If the log's own snapshot is missing, another one may be all that is left to salvage.
        if self._mark is None or snapshot_name(self._mark) in names:
            await drop_others(self._disk, self._mark)

    async def _open_end_file(self) -> None:
        try:
            self._end_file = await self._disk.open(LOG_END, create=True)
        except OSError as error:
            # A member must be able to start and vote on a full disk.
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise

    async def _close_end_file(self) -> None:
        if self._end_file is not None:
            with suppress(OSError):
                await self._end_file.close()
            self._end_file = None

    async def _remove_temporary_segments(self, names: Sequence[str]) -> None:
        """Remove the segments that still have a temporary name, and so never joined the log."""
        for name in names:
            if is_numbered(name, PREFIX) and name.endswith(TEMPORARY_SUFFIX):
                await self._disk.remove(name)

    async def _create_first_segment(self) -> None:
        # There is no previous seal to link to, and no batch that is waiting for room.
        first = await self._prepare_segment(sequence=1, previous=0, room=0)
        await self._use_segment(first)

    async def _finish_interrupted_roll(self, seal_crc: int) -> None:
        """Create the successor of the current segment, which the last process has sealed."""
        successor = await self._prepare_segment(self._sequence + 1, previous=seal_crc, room=0)
        await self._close_file()
        await self._use_segment(successor)

    async def _resume_segment(self, tail: WalTail, data: bytes) -> None:
        """Open the last segment, whose contents are `data`, to write after its last valid batch."""
        await self._open_repaired(tail, data)
        self._last_crc = batch_crc(data[tail.last_start : tail.end])
        self._sequence = tail.sequence
        self._salt = tail.salt
        self._batch_number = tail.number
        self._offset = tail.end
        self._size = tail.size

    async def _open_repaired(self, tail: WalTail, data: bytes) -> None:
        """Open the last segment as `_file`, with its torn tail gone and its last batch rewritten.

        Zeroing the tail in place is risky, because power loss during that write could leave bytes
        that look like corruption. The segment is therefore replaced with a repaired copy, unless
        there isn't enough disk space for the copy. If an in-place repair is interrupted, the worst
        outcome is that the WAL is quarantined on the next start.
        """
        has_torn_write = tail.used > tail.end
        if not has_torn_write:
            await self._open_and_rewrite_tail(tail, data)
            return

        await self._save_torn_tail(tail.sequence, data[: tail.used])
        copy = await self._replace_with_copy(tail, data)
        if copy is not None:
            self._file = copy
        else:
            await self._open_and_rewrite_tail(tail, data)

    async def _replace_with_copy(self, tail: WalTail, data: bytes) -> DiskFile | None:
        """Replace the segment with a copy of its valid batches, or return None if none fits."""
        name = segment_name(tail.sequence)
        try:
            copy = await write_temporary(self._disk, name, [data[: tail.end]], tail.size)
        except OSError as error:
            if error.errno == errno.ENOSPC:
                return None
            raise
        await self._disk.rename(name + TEMPORARY_SUFFIX, name)
        return copy

    async def _open_and_rewrite_tail(self, tail: WalTail, data: bytes) -> None:
        """Open the segment as `_file`, and repair it in place."""
        self._file = await self._disk.open(segment_name(tail.sequence))
        # Rewrite the last batch even if it looks intact. After a failed fsync, we may have read it
        # from the page cache although it never reached the disk.
        last_batch = data[tail.last_start : tail.end]
        zeros = bytes(tail.used - tail.end)  # These erase the torn write, if there is one.
        await self._file.write([last_batch, zeros], tail.last_start, sync=True)

    async def _save_torn_tail(self, sequence: int, data: bytes) -> None:
        """Save a copy of the discarded bytes for debugging, if there is space."""
        with suppress(OSError):
            file = await self._disk.open(f"{PREFIX}{sequence:016x}{BROKEN}", create=True)
            try:
                await file.resize(0)
                await file.write([data], 0)
            finally:
                await file.close()
        names = await self._disk.names()
        copies = [name for name in names if is_numbered(name, PREFIX) and name.endswith(BROKEN)]
        for name in copies[:-BROKEN_KEPT]:
            await self._disk.remove(name)

    async def _close_file(self) -> None:
        if self._file is not None:
            with suppress(OSError):
                await self._file.close()
            self._file = None


class _PreparedSegment(msgspec.Struct, frozen=True):
    """A complete segment that still has its temporary name."""

    sequence: int
    file: DiskFile
    salt: int
    last_crc: int
    end: int
    size: int


def _closed_error(failure: str) -> StorageError:
    return StorageError(
        f"the write-ahead log is closed because of an earlier error: {failure}", reason="failed"
    )


def _groups(batches: Sequence[PersistBatch]) -> Iterator[list[PersistBatch]]:
    """Split the batches into groups of up to `limits.WAL_BATCH_MAX` bytes, one per write.

    A batch that exceeds the limit is placed in a group by itself.
    """
    group: list[PersistBatch] = []
    size = 0
    for batch in batches:
        added = sum(len(entry.data) + ENTRY_OVERHEAD for entry in batch.entries)
        if group and size + added > limits.WAL_BATCH_MAX:
            yield group
            group = []
            size = 0
        group.append(batch)
        size += added
    if group:
        yield group
