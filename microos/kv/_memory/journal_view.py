"""A worker's end of the journal (`journal.py`), which reads and writes keys without a request.

A read folds the key's records onto its entry in the table. A write is one append, and counts if a
scan reaches its start. The previous writer's mark usually proves that, so nothing has to be parsed.

Invariants:

- An operation that is declined has had no effect, and never will.
- A key is marked as touched before any of its records is appended.
- No worker holds a lock that another process needs.

Threads: any. What they share only records facts about the file, each of which is stored in one step
and stays true, so that they need no lock.
"""

from collections.abc import Callable, Iterable
from math import inf

from microos._base import limits
from microos._base.timing.backoff import Backoff
from microos._base.types import Version
from microos._kernel.storage.tables import AppendError, JournalFile, TableDirectory, TableReader
from microos.errors import UncertainError
from microos.kv._memory.journal import (
    FENCE,
    HEAD_SIZE,
    IS_DAMAGED,
    IS_RETIRED,
    MARK_SPAN,
    READ_SIZE,
    TOUCHED_START,
    JournalDamagedError,
    JournalPosition,
    JournalRecord,
    Scanned,
    ScanStop,
    decode_position,
    fold,
    fold_many,
    frame_of,
    has_marks,
    require_intact,
    scan,
    touched_index,
)
from microos.ring.change import Outcome
from microos.ring.entry import VERSION_SIZE, stamp_of, version_to_int
from microos.ring.messages import Increment
from microos.ring.mirror import POSITION

ENTRY_MAX = 32 * limits.KIB
"""A larger entry is sent to the member, which saves every reader from parsing it."""

ATTEMPTS = 3
"""How often an operation starts, if the member keeps moving on in the middle of it."""

WRITE_ATTEMPTS = 16
COMMIT_WAIT = 0.002
"""How often a write looks for an open segment, and the seconds that it waits for the next one.

The member opens it within a moment. If we sent a request instead, that would end the next segment,
and make other workers send theirs, so that four busy workers would never write in place again.
"""

SLOW_APPEND = 0.1
"""Seconds after which an append counts as stalled."""

STALL_BACKOFF = Backoff(2.0, 60.0)
"""How long writes go to the member after appends have failed or stalled twice in a row."""

MARKS_SEARCHED = READ_SIZE // MARK_SPAN
"""How far back a writer looks for a mark, which covers the largest record."""

WITHDRAWN = "the table has been withdrawn"


class JournalView:
    """A table together with its journal.

    An `OSError` means that the operation has had no effect, and that the table should be opened
    again.
    """

    def __init__(
        self, tables: TableDirectory, name: str, table: TableReader, timer: Callable[[], float]
    ) -> None:
        self._tables = tables
        self._name = name
        self._table = table
        self._timer = timer
        self._latest: tuple[int, _Backlog | None] = (-1, None)
        """The last commit that we have seen, and what it lacks, if it has a position."""
        self._stalls = 0
        self._resume_at = -inf
        self.stamp = 0
        """The timestamp of the latest segment seen, which none of this view's writes exceeds."""

    def read(self, name: bytes) -> bytes | None:
        """Return a key's entry as the member stores it, even if it has expired."""
        return self.read_all((name,))[0]

    def read_all(self, names: Iterable[bytes]) -> list[bytes | None]:
        """Like `read`, for several keys."""
        # A table that is withdrawn after this check keeps what it had then, during our operation.
        if not self._table.exists():
            raise FileNotFoundError(WITHDRAWN)
        entries = []
        for name in names:
            commit, entry = self._table.read(name)
            known, backlog = self._latest
            if commit != known:
                backlog, entry = self._read_table(name)
            if backlog is not None and backlog.head[touched_index(name)]:
                backlog.catch_up()
                _, entry = backlog.fold_key(name, entry)
            entries.append(entry)
        return entries

    def accepts(self, bucket: bytes, name: bytes) -> bool:
        """Return whether `write` is likely to take a small entry for this key."""
        for _ in range(ATTEMPTS):
            backlog, _ = self._read_table(POSITION)
            if backlog is None:
                break
            if self._size_if_open(backlog, bucket, name) is not None:
                return True
            if not self._wait_for_successor(backlog):
                break
        return False

    def write(
        self,
        bucket: bytes,
        name: bytes,
        entry: bytes,
        condition: Version | None,
        increment: Increment | None,
        now_ms: int,
    ) -> Outcome | None:
        """Perform an operation (see `apply_change`), or return None to decline it.

        Args:
            bucket: The start of `name`, up to and including the zero byte.
        """
        if len(entry) > ENTRY_MAX:
            return None
        if not self._table.exists():
            raise FileNotFoundError(WITHDRAWN)
        expected = None if condition is None else condition.to_bytes(VERSION_SIZE)
        is_conditional = expected is not None or increment is not None
        tried = None
        for _ in range(WRITE_ATTEMPTS):
            backlog, stored = self._read_table(name if is_conditional else POSITION)
            if backlog is None:
                break
            if backlog is tried:
                if self._wait_for_successor(backlog):
                    continue
                break
            tried = backlog
            size = self._size_if_open(backlog, bucket, name)
            if size is None:
                continue
            # We may have been paused since `now_ms`. If the member has reported the key as expired
            # meanwhile, it may still store the value, which we must not bring back.
            position = backlog.position
            now_ms = max(now_ms, position.opened_ms)
            record = JournalRecord(position.segment, now_ms, name, entry, expected, increment)
            outcome = self._write_record(backlog, record, stored, size)
            if outcome is not None:
                return outcome
        return None

    def end_segment(self) -> None:
        """Send all workers' writes to the member, until it opens another segment."""
        backlog, _ = self._read_table(POSITION)
        if backlog is not None and not backlog.has_ended:
            backlog.file.append(FENCE)
            backlog.has_ended = True

    def _wait_for_successor(self, backlog: _Backlog) -> bool:
        """If a backlog takes no more records, return whether a commit replaces it in a moment."""
        if backlog.is_abandoned or not (backlog.has_ended or backlog.is_full):
            return False
        commit, latest = self._latest
        if latest is not backlog or self._table.wait_for_write(commit, COMMIT_WAIT):
            return True
        backlog.is_abandoned = True  # The member may be paused, so no other write waits for it.
        return False

    def _read_table(self, key: bytes) -> tuple[_Backlog | None, bytes | None]:
        """Return what the table lacks, and a key's value, as of the same commit."""
        for _ in range(ATTEMPTS):
            commit, value = self._table.read(key)
            known, backlog = self._latest
            if commit == known:
                return backlog, value

            known, encoded = (commit, value) if key is POSITION else self._table.read(POSITION)
            try:
                backlog = None if encoded is None else self._open(decode_position(encoded), backlog)
            except FileNotFoundError:
                continue  # A later commit names another file.
            self._latest = (known, backlog)
            if commit == known:
                return backlog, value
        raise OSError("the table's journal is missing, or keeps changing")

    def _open(self, position: JournalPosition, previous: _Backlog | None) -> _Backlog:
        stamp = stamp_of(position.prefix)
        if stamp > self.stamp:  # Without a call in between, no other thread can run.
            self.stamp = stamp
        if previous is not None and previous.position.file == position.file:
            return _Backlog(previous.file, position)
        file = self._tables.open_journal(self._name, position.file, HEAD_SIZE)
        if file.head[-len(position.identity) :] != position.identity:
            raise JournalDamagedError
        return _Backlog(file, position)

    def _size_if_open(self, backlog: _Backlog, bucket: bytes, name: bytes) -> int | None:
        """Return the file's size, or None if the key can't be written in this segment now."""
        position = backlog.position
        if backlog.has_ended or bucket in position.reserved or name in position.reserved:
            return None
        if self._stalls and self._timer() < self._resume_at:
            return None
        try:
            size = backlog.file.size()
        except FileNotFoundError:
            return None
        if position.offset <= size <= position.full_at:
            return size
        backlog.is_full = True
        return None

    def _write_record(
        self, backlog: _Backlog, record: JournalRecord, stored: bytes | None, size: int
    ) -> Outcome | None:
        """Try a write in one segment, whose file had `size` after the table had `stored`."""
        position = backlog.position
        name = record.name
        touched = touched_index(name)
        is_conditional = record.is_conditional

        # An operation that fails on the current entry is only a read, and appends nothing.
        count = 0
        if is_conditional:
            if backlog.head[touched]:
                if backlog.offset != size:
                    size = backlog.catch_up()
                count, stored = backlog.fold_key(name, stored)
            version = position.version_at(size)
            changed, outcome = fold(stored, record, version)
            if changed is stored:
                return outcome

        frame = frame_of(record)
        length = len(frame)
        if backlog.has_ended or size + length > position.limit:
            backlog.is_full = True
            return None
        backlog.head[touched] = 1
        try:
            end = self._append(backlog.file, frame)
            if end is None or not backlog.confirm(end - length, end):
                return None
            start = end - length
            if not is_conditional:
                return version_to_int(position.version_at(start))
            if start != size:  # Other records have come in between, and may be for this key.
                return backlog.outcome_of(position.version_at(start), name, count, stored)
            backlog.adopt(start, end, version, record, count, changed)
        except TimeoutError:
            raise  # It comes from the application's signal handler.
        except OSError as error:
            uncertain = UncertainError(
                "the write may or may not have taken effect, because the member's file can't be "
                f"used ({error}); read the key to find out"
            )
            if not is_conditional:
                # We don't know where the record is. A retry with this version follows all earlier
                # writes, and gives way to the record itself and to all later ones. It is
                # the offset of one of the previous frame's last bytes, and rises with each failure,
                # or the retry of our next put would count as a duplicate.
                offset = min(size - MARK_SPAN + 1 + self._stalls, size - 1)
                uncertain.facts["version"] = version_to_int(position.version_at(offset))
            return uncertain
        return outcome

    def _append(self, file: JournalFile, frame: bytes) -> int | None:
        """Return where the frame ends, or None if it hasn't been appended."""
        started = self._timer()
        end = None
        try:
            end = file.append(frame)
        except AppendError:
            pass
        finally:
            now = self._timer()
            if end is not None and now - started < SLOW_APPEND:
                self._stalls = 0
            else:
                # The member can do without the disk. But one slow append only shows a busy CPU.
                if self._stalls:
                    self._resume_at = now + STALL_BACKOFF.delay(self._stalls - 1)
                self._stalls += 1
        return end


class _Backlog:
    """The records that one commit of the table lacks, as far as this process has read them."""

    def __init__(self, file: JournalFile, position: JournalPosition) -> None:
        self.file = file
        self.position = position
        self.head = file.head
        self._marks = self.head[:TOUCHED_START].cast("H")
        self.offset = position.offset
        """All records before this offset are in `_records`. A slower thread may set it back."""
        self.has_ended = False
        self.is_full = False
        self.is_abandoned = False
        """Whether a writer has waited for the next commit in vain."""
        self._records: dict[bytes, dict[bytes, tuple[bytes, JournalRecord]]] = {}
        """Each key's records in order. They are keyed by version, as two threads may add one."""
        self._folded: dict[bytes, tuple[int, bytes | None]] = {}
        """A number of a key's records, and its entry after them."""

    def catch_up(self) -> int:
        """Read the new records, and return the offset at which they end."""
        scanned = self._scan(self.offset)
        for item in scanned.records:
            version, record = item
            self._records.setdefault(record.name, {})[version] = item
        self.offset = scanned.offset
        return scanned.offset

    def _scan(self, offset: int) -> Scanned:
        scanned = scan(self.file, self.position, offset)
        if scanned.stop is ScanStop.END_OF_FILE:
            # A full check is too slow for every read. If records are gone, the first was near.
            near = min(scanned.offset + READ_SIZE, self.position.limit)
            if not (self.head[IS_DAMAGED] or has_marks(self.file, scanned.offset, near)):
                return scanned
        if scanned.stop is not ScanStop.FENCE:  # Marks beyond a fence are a later segment's.
            require_intact(self.file, self.position, scanned)
        if scanned.stop.ends_segment:
            self.has_ended = True
        return scanned

    def _records_after(self, name: bytes, count: int) -> list[tuple[bytes, JournalRecord]]:
        records = self._records.get(name)
        return [] if records is None or len(records) == count else list(records.values())[count:]

    def fold_key(self, name: bytes, stored: bytes | None) -> tuple[int, bytes | None]:
        """Return how many records a key has, and what they make of its entry in the table."""
        count, entry = self._folded.get(name, (0, stored))
        if records := self._records_after(name, count):
            entry = fold_many(entry, records)
            count += len(records)
            self._folded[name] = (count, entry)
        return count, entry

    def outcome_of(
        self, own: bytes, name: bytes, count: int, entry: bytes | None
    ) -> Outcome | None:
        """Return the outcome of the record with version `own`, given an earlier `fold_key`."""
        self.catch_up()
        for folded, (version, record) in enumerate(self._records_after(name, count), count + 1):
            entry, outcome = fold(entry, record, version)
            if version == own:
                self._folded[name] = (folded, entry)
                return outcome
        raise JournalDamagedError

    def adopt(
        self,
        start: int,
        end: int,
        version: bytes,
        record: JournalRecord,
        count: int,
        entry: bytes | None,
    ) -> None:
        """Add our own record, which has produced `entry`. This only saves reading it back."""
        if self.offset == start:
            self._records.setdefault(record.name, {})[version] = (version, record)
            self._folded[record.name] = (count + 1, entry)
            self.offset = end

    def confirm(self, start: int, end: int) -> bool:
        """Return whether a record that we have appended counts, and if so, mark it."""
        position = self.position
        if start < position.offset or (end <= position.limit and has_marks(self.file, start, end)):
            # Our record has taken the place of others, and would hide that they are gone.
            self.head[IS_DAMAGED] = 1
            raise JournalDamagedError
        if end > position.limit or not self._was_open_at(start):
            self.has_ended = True
            return False

        self._marks[end // MARK_SPAN] = position.segment * MARK_SPAN + end % MARK_SPAN
        # If the last scan has been stopped by damage, it may have missed our mark too.
        if self.head[IS_RETIRED] and scan(self.file, position, position.offset).offset < end:
            raise JournalDamagedError
        return True

    def _was_open_at(self, start: int) -> bool:
        if self.offset == start or (known := self._marked_offset(start // MARK_SPAN)) == start:
            return True
        # The previous writer is slow, or has been killed, or the segment has ended.
        first = start // MARK_SPAN - MARKS_SEARCHED
        marks = bytes(self._marks[first : start // MARK_SPAN]).rstrip(b"\0")
        known = max(known, self._marked_offset(first + (len(marks) - 1) // 2), self.offset)
        return known > start or self._scan(known).offset > start

    def _marked_offset(self, index: int) -> int:
        """Return the offset up to which a mark says that our segment was open, or else 0."""
        segment, rest = divmod(self._marks[index], MARK_SPAN)
        return index * MARK_SPAN + rest if segment == self.position.segment else 0
