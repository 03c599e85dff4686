"""The member's end of the journal (`journal.py`), which opens segments and applies their records.

    no segment ── `begin` ──▶ open ── `catch_up` ──▶ open ── `end` ──▶ no segment

While a segment is open, the replica's store and promises are on loan to it. Whoever reaches for
either of them ends the segment.

Invariants:

- During a loan, only records change the store. Nothing expires, or is evicted or purged, so the
  member folds records onto the same entries as the workers.
- A segment's versions exceed all that the member has stored, purged or promised, and are below its
  next timestamp.

Threads: node only.
"""

from collections.abc import Callable
from contextlib import suppress

from msgspec.structs import replace

from microos._base import limits
from microos._kernel.storage.tables import JOURNAL_MAX, JournalFile, TableDirectory
from microos.kv._memory.journal import (
    FENCE,
    HEAD_SIZE,
    IDENTITY_SIZE,
    IDENTITY_START,
    SEGMENTS_MAX,
    JournalPosition,
    Scanned,
    ScanStop,
    fold_all,
    require_intact,
    retire,
    scan,
    touched_index,
)
from microos.ring.entry import slot_of_name, version_bytes, version_of, writer_of
from microos.ring.promises import Promises
from microos.ring.replica import Replica
from microos.ring.store import EntryStore

BACKLOG_RECORDS = 2048
BACKLOG_MIN = 128 * limits.KIB
BACKLOG_MAX = 2 * limits.MIB
"""Workers may be about `BACKLOG_RECORDS` ahead of the table, within these bounds in bytes."""

REST_MIN = limits.MIB
"""A file that has less room than this gets no further segment."""


class JournalOwner:
    """The journals of one table, and the `Loan` of each of their segments.

    Args:
        entropy: Returns so many random bytes.
        on_ended: Called when a segment has ended. If it gets an error, the store lacks acknowledged
            writes, or workers can't be shut out, and it must raise.
    """

    _file: JournalFile
    _store: EntryStore
    _promises: Promises

    def __init__(
        self,
        tables: TableDirectory,
        table: str,
        entropy: Callable[[int], bytes],
        on_ended: Callable[[OSError | None], None],
    ) -> None:
        self._tables = tables
        self._table = table
        self._entropy = entropy
        self._on_ended = on_ended
        self.position: JournalPosition | None = None
        """What the table's next commit must say."""
        self.applied = 0
        """The number of records that have been applied."""
        self.is_spent = False
        """Whether the segment has ended or is mostly used, and so should be replaced."""
        self._spent_at = 0
        self._backlog = BACKLOG_MAX
        self._fenced: JournalPosition | None = None
        """The last segment, with the offset after its fence, if its file can be continued."""
        self._file_number = 0
        self._oldest_file = 1

    def begin(self, replica: Replica, now: float, room: int, reserved: frozenset[bytes]) -> bool:
        """Open a segment of up to `room` bytes, or return false if the file system is unfit.

        Raises:
            OSError: If a file can't be created. There is no segment then.
        """
        replica.take_back()
        last = self._continuable()
        if last is not None:
            identity, segment, offset = last.identity, last.segment + 1, last.offset
        else:
            identity, segment, offset = self._entropy(IDENTITY_SIZE), 1, HEAD_SIZE
            if not self._create_file(identity):
                return False

        self._store, self._promises = replica.lend(self)
        limit = min(offset + room, JOURNAL_MAX - 1)
        self.position = JournalPosition(
            file=self._file_number,
            identity=identity,
            segment=segment,
            prefix=version_bytes(replica.stamps.next(now), writer_of(replica.me.node_id))[:12],
            opened_ms=int(now * 1000.0),
            offset=offset,
            full_at=min(offset + self._backlog, limit),
            limit=limit,
            reserved=reserved,
        )
        self._spent_at = limit - (limit - offset) // 4
        self.is_spent = False
        return True

    def _continuable(self) -> JournalPosition | None:
        last, self._fenced = self._fenced, None
        if last is not None and last.segment < SEGMENTS_MAX:
            with suppress(OSError):  # It has been removed.
                if last.offset <= self._file.size() <= JOURNAL_MAX - REST_MIN:
                    return last
        return None

    def _create_file(self, identity: bytes) -> bool:
        self._file_number += 1
        head = bytes(IDENTITY_START) + identity
        try:
            file = self._tables.create_journal(self._table, self._file_number, head)
        except OSError:
            self._tables.remove_journal(self._table, self._file_number)
            raise
        if file is not None:
            self._file = file
        return file is not None

    def may_have_changed(self, name: bytes) -> bool:
        """Return whether a key may have records. Ask this before reading it. Threads: any."""
        return bool(self._file.head[touched_index(name)])

    def catch_up(self) -> None:
        """Apply the records so far, and move `position` past them. The segment stays open."""
        position = self.position
        if position is None:
            return
        try:
            self._file.size()  # A successor wouldn't find a file that has been removed.
            scanned = scan(self._file, position, position.offset)
            require_intact(self._file, position, scanned)
        except OSError:
            self.is_spent = True  # `end` finds out whether anything has been lost.
            return
        self._apply(scanned)
        self.is_spent = scanned.stop.ends_segment or scanned.offset >= self._spent_at
        if scanned.records:
            record_size = (scanned.offset - position.offset) // len(scanned.records)
            self._backlog = min(max(BACKLOG_RECORDS * record_size, BACKLOG_MIN), BACKLOG_MAX)
            full_at = min(scanned.offset + self._backlog, position.limit)
            self.position = replace(position, offset=scanned.offset, full_at=full_at)

    def end(self) -> None:
        """End the segment and apply the rest of it. Only `Replica.take_back` calls this."""
        position = self.position
        assert position is not None
        try:
            scanned = self._fence(position) or retire(self._file, position)
        except OSError as error:
            self._on_ended(error)
            raise
        self._apply(scanned)
        self.position = None
        self._on_ended(None)

    def _fence(self, position: JournalPosition) -> Scanned | None:
        """Append a fence, and return the records before it, or None if it can't be reached."""
        try:
            end = self._file.append(FENCE)
        except OSError:
            return None
        scanned = scan(self._file, position, position.offset)
        if scanned.stop is not ScanStop.FENCE or scanned.offset + len(FENCE) != end:
            return None
        require_intact(self._file, position, scanned)  # The file may have been cut short.
        self._fenced = replace(position, offset=end)
        return scanned

    def _apply(self, scanned: Scanned) -> None:
        store = self._store
        changes = fold_all(
            scanned.records, lambda name: store.entries_by_name(slot_of_name(name)).get(name)
        )
        conditional = {record.name for _, record in scanned.records if record.is_conditional}
        for name, entry in changes.items():
            slot = slot_of_name(name)
            is_stored = store.apply(slot, name, entry)
            assert is_stored, "the segment's versions are behind a stored one"
            if name in conditional:  # As in `SoleOwner`, a put with a lower version may be coming.
                self._promises.close(slot, name, version_of(entry))
        self.applied += len(scanned.records)

    def committed(self) -> None:
        """Remove the earlier files, now that the table has `position` and so names none of them."""
        with suppress(OSError):  # We try again after the next commit.
            while self._oldest_file < self._file_number:
                self._tables.remove_journal(self._table, self._oldest_file)
                self._oldest_file += 1
