"""The format of the *journal*, to which workers append the writes that they make in place.

    worker ── one append ──▶ journal ──▶ the member applies batches ──▶ table, with `POSITION`
       └── reads the table, and the journal from `POSITION` on ──┘

`journal_view.py` is a worker's end, and `journal_owner.py` is the member's.

A record is an operation rather than its result, and its version is its place in the file. So one
append decides a write, and nobody needs a lock. Records count only within their *segment*, which
the member opens by committing a `JournalPosition`. It ends at the first of these: a *fence*, which
the member appends before it touches its store, and a worker when it gives up on a put; a bad frame;
its `limit`. An incomplete frame at the end of the file is no end yet, because its append may be in
progress.

The file begins with a head that all processes map, and continues with frames:

| part | size | meaning |
|---|---|---|
| flags | 2 | `IS_RETIRED` and `IS_DAMAGED`, in the place of the first mark |
| marks | 2 for each 32 of the file | a writer's word that its segment was open up to an offset |
| touched | 65,536 | set for a name's hash before any of its records is appended |
| identity | 8 | random; damage that reaches both marks and frames must cross it |
| a frame | 21 more than its record | magic, length, record, the record's checksum, terminator |

The terminator is neither zero nor in the magic, so neither later appends nor an extension of the
file can complete a torn frame. A failed append has therefore certainly had no effect.

Invariants:

- The truth is the table, folded with its segment's records from `POSITION` on. Workers, the member
  and its successor run the same `scan` and `fold` on the same bytes.
- Every commit writes or deletes `POSITION` along with its changes, as records aren't idempotent.
- Only the member decides that a key has expired, behind a fence.
- Whoever removes or loads a table shuts its journal's writers out first.
- A writer leaves a mark before it acknowledges. A torn frame never has one behind it, so a mark
  beyond the place where a scan stops proves damage.

Source: Balakrishnan et al., "Tango: Distributed Data Structures over a Shared Log" (SOSP 2013).

Threads: any. The functions keep no state.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import Enum, auto
from struct import Struct

import msgspec
from msgspec.structs import replace

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode_in_order
from microos._base.encoding.hashing import xxh3
from microos._kernel.storage.tables import JOURNAL_MAX, JournalFile, TableDirectory
from microos.ring.change import Outcome, apply_change
from microos.ring.entry import expiry_of, version_to_int
from microos.ring.increment import CounterValue
from microos.ring.messages import Increment
from microos.ring.mirror import POSITION

IS_RETIRED = 0
"""The byte that is set before the file's last scan."""
IS_DAMAGED = 1
"""The byte that a writer sets if it finds that the file has been cut short."""

MARK_SPAN = 32
"""The bytes for which there is one mark. No write's frame is shorter, so each has its own."""
SEGMENTS_MAX = (1 << 16) // MARK_SPAN - 1
"""A mark has 16 bits, for its segment and for the low bits of its offset."""

TOUCHED_START = 2 * JOURNAL_MAX // MARK_SPAN
TOUCHED_SIZE = 64 * limits.KIB
IDENTITY_START = TOUCHED_START + TOUCHED_SIZE
IDENTITY_SIZE = 8
HEAD_SIZE = IDENTITY_START + IDENTITY_SIZE

READ_SIZE = 64 * limits.KIB
"""How much of the file is read at a time. No frame is longer."""

_MAGIC = b"\xc1journal"
_TERMINATOR = 0xFF
_FRAME_START = Struct("<8sI")
_FRAME_END = Struct("<QB")
_BODY_OFFSET = _FRAME_START.size
_END_SIZE = _FRAME_END.size
_NO_MARKS = bytes(TOUCHED_START)


class JournalPosition(msgspec.Struct, frozen=True, array_like=True):
    """The table's account of its open segment."""

    file: int
    identity: bytes
    segment: int
    """Its number in the file, from 1 to `SEGMENTS_MAX`."""
    prefix: bytes
    """The first 12 bytes of its versions, which end with the offset of their record."""
    opened_ms: int
    """When it was opened, on the member's clock. None of its records is dated earlier."""
    offset: int
    """Where the first record starts that the table lacks."""
    full_at: int
    """The file size beyond which writers send requests, because the member has fallen behind."""
    limit: int
    """No record counts that ends beyond this offset. All others fit into the member's memory."""
    reserved: frozenset[bytes]
    """The names, and the buckets with their zero byte, that must not be written in place."""

    def version_at(self, offset: int) -> bytes:
        return self.prefix + offset.to_bytes(4)


class JournalRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An operation, with the arguments of `apply_change`."""

    segment: int
    """0 for a fence."""
    now_ms: int
    name: bytes
    entry: bytes
    condition: bytes | None
    increment: Increment | None

    @property
    def is_conditional(self) -> bool:
        return self.condition is not None or self.increment is not None


decode_position: Decoder[JournalPosition] = Decoder(JournalPosition)
_decode_record: Decoder[JournalRecord] = Decoder(JournalRecord)


class JournalDamagedError(OSError):
    """Writes that have been acknowledged can't be read back."""

    def __init__(self) -> None:
        super().__init__("its journal is damaged")


class ScanStop(Enum):
    """What a scan has stopped at."""

    END_OF_FILE = auto()
    INCOMPLETE_FRAME = auto()
    FENCE = auto()
    BAD_FRAME = auto()
    """This includes one that passes the limit."""

    @property
    def ends_segment(self) -> bool:
        return self is ScanStop.FENCE or self is ScanStop.BAD_FRAME


class Scanned(msgspec.Struct, frozen=True, gc=False):
    """The result of a scan."""

    records: list[tuple[bytes, JournalRecord]]
    """The segment's records, each after its version."""
    offset: int
    stop: ScanStop


def frame_of(record: JournalRecord) -> bytes:
    body = encode_in_order(record)
    return _FRAME_START.pack(_MAGIC, len(body)) + body + _FRAME_END.pack(xxh3(body), _TERMINATOR)


FENCE = frame_of(JournalRecord(0, 0, b"", b"", None, None))


def touched_index(name: bytes) -> int:
    """Return which byte of the head is set if a key may have records."""
    return TOUCHED_START + xxh3(name) % TOUCHED_SIZE


def scan(file: JournalFile, position: JournalPosition, offset: int) -> Scanned:
    """Read a segment's records from `offset`, up to which it must be known to have been open."""
    records: list[tuple[bytes, JournalRecord]] = []
    while True:
        data = file.read(offset, READ_SIZE)
        size = len(data)
        start = 0
        while (body_start := start + _BODY_OFFSET) <= size:
            magic, length = _FRAME_START.unpack_from(data, start)
            body_end = body_start + length
            end = body_end + _END_SIZE
            if magic != _MAGIC or end - start > READ_SIZE or offset + end > position.limit:
                return Scanned(records, offset + start, ScanStop.BAD_FRAME)
            if end > size:
                break
            body = data[body_start:body_end]
            if _FRAME_END.unpack_from(data, body_end) != (xxh3(body), _TERMINATOR):
                return Scanned(records, offset + start, ScanStop.BAD_FRAME)
            record = _decode_record(body)
            if record.segment == 0:
                return Scanned(records, offset + start, ScanStop.FENCE)
            # A writer that hadn't noticed a fence may have added a record of an earlier segment.
            if record.segment == position.segment:
                records.append((position.version_at(offset + start), record))
            start = end

        offset += start
        if size < READ_SIZE:
            stop = ScanStop.END_OF_FILE if start == size else ScanStop.INCOMPLETE_FRAME
            return Scanned(records, offset, stop)


def has_marks(file: JournalFile, start: int, end: int) -> bool:
    """Return whether a record that started at or after `start` has been marked up to `end`."""
    return not _NO_MARKS.startswith(
        file.head[2 * (start // MARK_SPAN + 1) : 2 * (end // MARK_SPAN + 1)]
    )


def require_intact(file: JournalFile, position: JournalPosition, scanned: Scanned) -> None:
    """Raise `JournalDamagedError` if a scan has been stopped by damage."""
    _require_head(file, position)
    if has_marks(file, scanned.offset, position.limit):
        # The marks may be younger than the scan. Then another one gets further, or finds the fence
        # that separates us from their segment.
        again = scan(file, position, scanned.offset)
        has_new_fence = again.stop is ScanStop.FENCE and scanned.stop is not ScanStop.FENCE
        if again.offset == scanned.offset and not has_new_fence:
            raise JournalDamagedError


def _require_head(file: JournalFile, position: JournalPosition) -> None:
    # Read the identity from the file, because touching a part of the map that is gone is fatal.
    if file.read(IDENTITY_START, IDENTITY_SIZE) != position.identity or file.head[IS_DAMAGED]:
        raise JournalDamagedError


def retire(file: JournalFile, position: JournalPosition) -> Scanned:
    """End a segment, and its file, without needing any space. Return its remaining records."""
    _require_head(file, position)
    file.head[IS_RETIRED] = 1  # A writer whose mark comes too late for us checks for damage itself.
    file.extend(JOURNAL_MAX)
    scanned = scan(file, position, position.offset)
    require_intact(file, position, scanned)
    return scanned


def fold(
    stored: bytes | None, record: JournalRecord, version: bytes
) -> tuple[bytes | None, Outcome | None]:
    """Return a key's entry after a record, and the outcome, which is None if the record is void."""
    condition = None
    if record.increment is not None or record.condition is not None:
        if stored is not None and 0 < expiry_of(stored) <= record.now_ms + 1:
            return stored, None  # Whether it has expired is up to the member.
        if record.condition is not None:
            condition = version_to_int(record.condition)
    entry, outcome = apply_change(
        stored, record.entry, condition, record.increment, version, record.now_ms
    )
    return entry or stored, outcome


def fold_many(stored: bytes | None, records: Sequence[tuple[bytes, JournalRecord]]) -> bytes | None:
    """Return a key's entry after several of its records, each of which follows its version."""
    if len(records) > 1 and (entry := _fold_as_sum(stored, records)):
        return entry
    for version, record in records:
        stored, _ = fold(stored, record, version)
    return stored


def _fold_as_sum(
    stored: bytes | None, records: Sequence[tuple[bytes, JournalRecord]]
) -> bytes | None:
    """Fold equal increments in one step, or return None if that might give another entry.

    This only saves time. Every worker that uses a counter has to fold all the others' records.
    """
    version, last = records[-1]
    increment = last.increment
    if increment is None:
        return None
    if increment.ttl_ms and not (increment.keeps_expiry and stored and expiry_of(stored)):
        return None  # The expiry would depend on the time of each record.
    now_ms = 0
    for _, record in records:
        if record.increment != increment:
            return None
        now_ms = max(now_ms, record.now_ms)
    # If the sum is in range, and isn't void at the latest time, the same goes for each part.
    total = replace(increment, amount=increment.amount * len(records))
    entry, outcome = fold(stored, replace(last, now_ms=now_ms, increment=total), version)
    return entry if isinstance(outcome, CounterValue) else None


def fold_all(
    records: Iterable[tuple[bytes, JournalRecord]], look_up: Callable[[bytes], bytes | None]
) -> dict[bytes, bytes]:
    """Return the new entries by name. This only looks up what a conditional record needs."""
    by_name: defaultdict[bytes, list[tuple[bytes, JournalRecord]]] = defaultdict(list)
    for item in records:
        by_name[item[1].name].append(item)

    changes: dict[bytes, bytes] = {}
    for name, items in by_name.items():
        _, first = items[0]
        stored = look_up(name) if first.is_conditional else None
        entry = fold_many(stored, items)
        if entry is not None and entry is not stored:
            changes[name] = entry
    return changes


def recover(
    tables: TableDirectory, table: str, contents: Mapping[bytes, bytes]
) -> dict[bytes, bytes]:
    """Retire the journal of a table whose writer has exited, and return what the table lacks.

    Raises:
        OSError: If the journal is missing, unreadable or damaged.
    """
    encoded = contents.get(POSITION)
    if encoded is None:
        return {}
    position = decode_position(encoded)
    file = tables.open_journal(table, position.file, HEAD_SIZE)
    return fold_all(retire(file, position).records, contents.get)
