"""The on-disk format of a WAL segment: a header, batches of records, and then zeros.

    header │ batch 1: record record │ batch 2: record │ … │ reserve │ seal │ zeros

All integers are little-endian. The header is 64 bytes long:

| offset | size | field |
|---|---|---|
| 0 | 8 | magic `MICROWAL` |
| 8 | 2 | the directory's format, except that formats 1 to 6 all have 1 here |
| 10 | 2 | header size, 64 |
| 12 | 4 | cluster epoch |
| 16 | 16 | cluster ID |
| 32 | 16 | node ID |
| 48 | 8 | segment sequence number, consecutive from 1 |
| 56 | 4 | CRC of the previous segment's seal, or 0 in the first segment |
| 60 | 4 | CRC-32 of bytes 0–59, which is also the *salt* for this segment's records |

Records are aligned to 8 bytes:

| offset | size | field |
|---|---|---|
| 0 | 4 | payload length |
| 4 | 4 | CRC-32, seeded with the salt, of bytes 0–3, 8–15 and the payload |
| 8 | 1 | kind: 1 hard state, 2 entries, 3 snapshot mark, 4 seal |
| 9 | 1 | flags: 1 last in its batch, 2 reset (marks only: ignore the preceding log) |
| 10 | 2 | low half of the CRC-32, seeded with the salt, of bytes 0–3, 8–9 and 12–15 |
| 12 | 4 | batch number, from 1 in each segment; each batch is one fsync |
| 16 | … | MessagePack payload, padded with zeros |
| end | 1 | 0xA5, the record's last byte |

Batches are atomic: a batch is valid only if all of its records are. Batch n + 1 is written to
zero-filled space, and not until the fsync of batch n has returned, so power loss can affect only
the last batch. The unwritten part of that batch reads as zeros, either from some offset to the end
of the batch or in whole sectors. Such a batch is a *torn write*, and was never acknowledged. Any
other invalid data is corruption.

The salt invalidates leftover records from other segments. Each record header has its own CRC, so
recovery can trust the length field even if the payload is invalid. The nonzero last byte shows
whether the end of the record was written.

A segment has its full size before it is used, so no crash can make the file end within the log.
Corruption that zeroes the end of the log does look like a torn write, unless `log_end.py` knows
better.
"""

import struct
from collections.abc import Iterator, Sequence
from enum import IntEnum
from itertools import pairwise

import msgspec

from microos._base.encoding.hashing import crc32
from microos._kernel.storage.files import FORMAT, DirectoryIdentity

MAGIC = b"MICROWAL"
UNKNOWN_FORMAT = 1
"""What a header has in place of its format, up to format 6."""
HEADER_SIZE = 64
HEAD_SIZE = 16
SEAL_SIZE = 32
SECTOR = 512
END = b"\xa5"
LAST = 1
RESET = 2

_HEADER = struct.Struct("<8sHHI16s16sQI")
_CRC = struct.Struct("<I")
_HEAD = struct.Struct("<IIBBHI")
_CHECKED = struct.Struct("<IBBI")
assert _HEADER.size + _CRC.size == HEADER_SIZE
assert _HEAD.size == HEAD_SIZE


class RecordKind(IntEnum):
    """The type of a record's payload."""

    HARD_STATE = 1
    ENTRIES = 2
    MARK = 3
    SEAL = 4


class WalRecord(msgspec.Struct, frozen=True, gc=False):
    """A WAL record, without the framing that depends on its position in a segment."""

    kind: int
    payload: bytes
    reset: bool = False


class SegmentSeal(msgspec.Struct, frozen=True, array_like=True):
    """The last record of a full segment. The next segment's header links to it by its CRC."""

    sequence: int
    """Sequence number of the next segment."""
    last: int
    """CRC of the preceding batch, used to detect copies of a segment that have diverged."""


class WalBatch(msgspec.Struct, frozen=True):
    """The records that were made durable by a single fsync."""

    number: int
    start: int
    end: int
    records: tuple[WalRecord, ...]


class SegmentHeader(msgspec.Struct, frozen=True):
    """Identifies the node that wrote a segment, and the segment's position in the WAL."""

    epoch: int
    cluster: bytes
    node: str
    sequence: int
    previous: int
    """CRC of the previous segment's seal."""
    salt: int
    format: int


class SegmentContents(msgspec.Struct, frozen=True):
    """The contents of one segment."""

    batches: tuple[WalBatch, ...]
    end: int
    """The offset just past the last valid batch."""
    used: int
    """The offset just past the last nonzero byte. Exceeds `end` if the tail is torn or corrupt."""
    corrupt_at: int | None
    """The offset of the first corrupt record, or None. A torn write doesn't count as corruption."""
    is_cut_off: bool
    """Whether the file ends within a record, or lacks the room that is kept for a seal."""


def encode_header(
    identity: DirectoryIdentity, sequence: int, previous: int, format: int = FORMAT
) -> bytes:
    """Encode a segment's 64-byte header."""
    assert sequence > 0
    head = _HEADER.pack(
        MAGIC,
        format,
        HEADER_SIZE,
        identity.epoch,
        identity.cluster.ljust(16, b"\0"),
        bytes.fromhex(identity.node_id),
        sequence,
        previous,
    )
    return head + _CRC.pack(crc32(head))


def decode_header(data: bytes) -> SegmentHeader | None:
    """Decode a segment's header, or return None if it is invalid."""
    if len(data) < HEADER_SIZE or data[60:64] != _CRC.pack(crc32(data[:60])):
        return None
    magic, format, size, epoch, cluster, node, sequence, previous = _HEADER.unpack_from(data)
    if (magic, size) != (MAGIC, HEADER_SIZE):
        return None
    return SegmentHeader(epoch, cluster, node.hex(), sequence, previous, salt_of(data), format)


def salt_of(header: bytes) -> int:
    """Return the CRC salt for the records in the segment with this header."""
    return int(_CRC.unpack_from(header, 60)[0])


def encode_batch(records: Sequence[WalRecord], number: int, salt: int) -> bytes:
    """Encode a batch, which must be written and synced in a single operation.

    Args:
        records: One or more records, the last of which is flagged as ending the batch.
        number: The batch number within the segment, starting at 1.
    """
    assert records
    assert number > 0
    parts: list[bytes] = []
    for position, record in enumerate(records, 1):
        flags = RESET if record.reset else 0
        if position == len(records):
            flags |= LAST
        parts += _encode(record, flags, number, salt)
    return b"".join(parts)


def batch_crc(batch: bytes) -> int:
    """Return the CRC of an encoded batch's first record, which identifies the batch."""
    _, crc, *_ = _HEAD.unpack_from(batch)
    return int(crc)


def read_segment(data: bytes, salt: int) -> SegmentContents:
    """Return a segment's valid batches, and whether the remainder is empty, torn or corrupt.

    Cost:
        O(bytes used). After an invalid record, every subsequent 8-byte offset is examined.
    """
    batches, records_end = _read_batches(data, salt)
    batches_end = batches[-1].end if batches else HEADER_SIZE

    # The unused part of a segment is filled with zeros. Valid data, such as the header's CRC, can
    # end in zeros too, and `max` keeps those from counting as unused.
    data_end = max(batches_end, zeros_start(data))

    # Any data after the last valid record is either a torn write of the next batch, or corruption.
    corrupt_at = None
    if data_end > records_end:
        next_number = len(batches) + 1
        if not _is_torn(data, records_end, data_end, next_number, salt):
            corrupt_at = records_end

    next_size = _size(_length(data, records_end, salt) or 0)
    is_cut_off = records_end + max(next_size, SEAL_SIZE) > len(data)
    return SegmentContents(
        tuple(batches), end=batches_end, used=data_end, corrupt_at=corrupt_at, is_cut_off=is_cut_off
    )


def zeros_start(data: bytes) -> int:
    """Return the offset at which the zeros at the end of a segment begin."""
    # Most of the last segment is unused. `rstrip` alone would look at each of those bytes, and
    # delay every start by tens of milliseconds, so skip whole blocks first.
    block = bytes(16 * SECTOR)
    end = len(data)
    while data.endswith(block, 0, end):
        end -= len(block)
    return len(data[:end].rstrip(b"\0"))


def intact_records(data: bytes, identity: DirectoryIdentity) -> list[WalRecord | None]:
    """Return a damaged segment's valid records, with None wherever some may be missing."""
    if len(data) < HEADER_SIZE:
        return [None]
    # The salt is the CRC of the header, which may be damaged. Try the stored CRC, then that of the
    # header's other 60 bytes, and then that of the header that a log's first segment would have.
    first_headers = [encode_header(identity, 1, 0, format) for format in range(FORMAT, 0, -1)]
    for salt in (salt_of(data), crc32(data[:60]), *map(salt_of, first_headers)):
        records = list(_scan(data, salt))
        if any(records):
            return records
    return [None]


def _scan(data: bytes, salt: int) -> Iterator[WalRecord | None]:
    used = zeros_start(data)
    offset = HEADER_SIZE
    record = None
    is_at_boundary = True
    while offset < used:
        parsed = _record(data, offset, salt)
        record = None if parsed is None else parsed[0]
        # Arbitrary bytes often pass a header's short CRC, so that alone only counts at a boundary.
        length = None
        if record is not None or is_at_boundary:
            yield record
            length = _length(data, offset, salt)
        is_at_boundary = length is not None
        offset += 8 if length is None else _size(length)
    if record is None or record.kind != RecordKind.SEAL:
        yield None


def _read_batches(data: bytes, salt: int) -> tuple[list[WalBatch], int]:
    """Return the complete batches, and the offset just past the last valid record.

    That record may belong to an incomplete batch, which isn't returned.
    """
    batches: list[WalBatch] = []
    records: list[WalRecord] = []  # Those of the batch that isn't complete yet.
    batch_start = HEADER_SIZE
    offset = HEADER_SIZE
    while (parsed := _record(data, offset, salt)) is not None:
        record, number, is_last = parsed
        if number != len(batches) + 1:  # Batches are consecutive, so this record is out of place.
            break
        records.append(record)
        offset += _size(len(record.payload))
        if is_last:
            batches.append(WalBatch(number, start=batch_start, end=offset, records=tuple(records)))
            records.clear()
            batch_start = offset
    return batches, offset


def _encode(record: WalRecord, flags: int, number: int, salt: int) -> tuple[bytes, bytes, bytes]:
    length = len(record.payload)
    check = _head_check(length, record.kind, flags, number, salt)
    crc = _crc(length, record.kind, flags, check, number, record.payload, salt)
    head = _HEAD.pack(length, crc, record.kind, flags, check, number)
    return head, record.payload, bytes(_size(length) - HEAD_SIZE - length - 1) + END


def _record(data: bytes, offset: int, salt: int) -> tuple[WalRecord, int, bool] | None:
    """Parse (record, batch number, is last in batch), or return None if the record is invalid."""
    length = _length(data, offset, salt)
    if length is None or offset + HEAD_SIZE + length > len(data):
        return None
    _, crc, kind, flags, check, number = _HEAD.unpack_from(data, offset)
    payload = data[offset + HEAD_SIZE : offset + HEAD_SIZE + length]
    if crc != _crc(length, kind, flags, check, number, payload, salt):
        return None
    return WalRecord(kind, payload, bool(flags & RESET)), number, bool(flags & LAST)


def _length(data: bytes, offset: int, salt: int) -> int | None:
    """Return the payload length of the record at `offset`, or None if its header is invalid."""
    if offset + HEAD_SIZE > len(data):
        return None
    length, _, kind, flags, check, number = _HEAD.unpack_from(data, offset)
    if number == 0 or check != _head_check(length, kind, flags, number, salt):
        return None
    return int(length)


def _number(data: bytes, offset: int) -> int:
    """Return the batch number in the header of the record at `offset`."""
    *_, number = _HEAD.unpack_from(data, offset)
    return int(number)


def _is_torn(data: bytes, offset: int, used: int, number: int, salt: int) -> bool:
    """Return whether the invalid record at `offset` can be explained by a torn write.

    Args:
        used: The offset just past the segment's last nonzero byte.
        number: The batch that the record should belong to.
    """
    # A later batch is written only once this one has been synced, so this one can't be torn.
    if _has_later_batch(data, offset, used, number, salt):
        return False
    # An all-zero header is never valid. It can result from a second power loss while recovery was
    # zeroing out a torn write.
    if _is_zero(data[offset : offset + HEAD_SIZE]):
        return True

    # Otherwise, the write must either stop short of the record's end, or lack a whole sector.
    length = _length(data, offset, salt)
    if length is None:
        # Without a valid header, the record could extend to any of the remaining data.
        return used <= offset + HEAD_SIZE or _has_zero_sector(data, offset, used)
    record_end = offset + _size(length)
    return used < record_end or _has_zero_sector(data, offset, record_end)


def _has_later_batch(data: bytes, offset: int, used: int, number: int, salt: int) -> bool:
    """Return whether any valid record between `offset` and `used` follows batch `number`."""
    # Skip over this batch's payloads, because a stored value may itself contain WAL records.
    while (length := _length(data, offset, salt)) is not None:
        if _number(data, offset) != number:
            break
        offset += _size(length)
    # From here on, no length can be trusted, so try every aligned offset.
    for candidate in range(offset, used, 8):
        if _record(data, candidate, salt) is not None and _number(data, candidate) > number:
            return True
    return False


def _has_zero_sector(data: bytes, start: int, end: int) -> bool:
    """Return whether any disk sector holds only zeros, as far as it lies within the range."""
    first_boundary = start - start % SECTOR + SECTOR
    cuts = [start, *range(first_boundary, end, SECTOR), end]
    return any(_is_zero(data[left:right]) for left, right in pairwise(cuts))


def _is_zero(data: bytes) -> bool:
    return not data.strip(b"\0")


def _size(length: int) -> int:
    """Return a record's size, including its header, end marker and alignment padding."""
    # Add 1 for the end marker, and 7 to round up to a multiple of 8.
    return (HEAD_SIZE + length + 8) & ~7


def _head_check(length: int, kind: int, flags: int, number: int, salt: int) -> int:
    return crc32(_CHECKED.pack(length, kind, flags, number), salt) & 0xFFFF


def _crc(
    length: int, kind: int, flags: int, check: int, number: int, payload: bytes, salt: int
) -> int:
    head = _HEAD.pack(length, 0, kind, flags, check, number)
    return crc32(payload, crc32(head, salt))
