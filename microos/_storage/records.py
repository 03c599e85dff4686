"""The binary format of one log segment: a header, batches of records, then zeros.

    header │ batch 1: record record │ batch 2: record │ … │ reserve │ seal │ zeros

Header, 64 bytes. All numbers are little-endian:

| offset | size | field |
|---|---|---|
| 0 | 8 | magic `MICROWAL` |
| 8 | 2 | version, 1 |
| 10 | 2 | size of the header, 64 |
| 12 | 4 | cluster epoch |
| 16 | 16 | cluster id |
| 32 | 16 | node id |
| 48 | 8 | sequence of the segment, from 1, without gaps |
| 56 | 4 | CRC of the previous segment's seal, 0 in the first segment |
| 60 | 4 | CRC-32 of bytes 0–59; also the *salt* of all records in this segment |

Record, aligned to 8 bytes:

| offset | size | field |
|---|---|---|
| 0 | 4 | length of the payload |
| 4 | 4 | CRC-32, started with the salt, over bytes 0–3, 8–15 and the payload |
| 8 | 1 | kind: 1 hard state, 2 entries, 3 snapshot mark, 4 seal |
| 9 | 1 | flags: 1 last of its batch, 2 reset (marks only: ignore the log before it) |
| 10 | 2 | low half of the CRC-32, started with the salt, over bytes 0–3, 8–9 and 12–15 |
| 12 | 4 | batch number, from 1 in each segment; one batch is one sync |
| 16 | … | payload: MessagePack of the value, padded with zeros |
| end | 1 | 0xA5, the last byte of the record |

A batch is valid only as a whole. Batch n + 1 is written only after the sync of batch n has
returned, and it overwrites zeros. Power loss can therefore damage only the last batch. The damaged
part is then zero, either from some byte to the end or in whole sectors. Such a batch is *torn*; it
was never acknowledged. Any other invalid byte is *damage*.

The salt invalidates records left over from other segments. The CRC of the record header confirms
the length of an invalid record. Its last byte, which is never zero, shows whether the end of the
record was written.

If a whole sector of the last batch is zero, damage cannot be distinguished from tearing.
"""

import struct
from collections.abc import Sequence
from enum import IntEnum

import msgspec

from microos._base.hashing import crc32
from microos._storage.files import DirectoryIdentity

MAGIC = b"MICROWAL"
VERSION = 1
HEADER_SIZE = 64
HEAD_SIZE = 16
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
    """One record without its position."""

    kind: int
    payload: bytes
    reset: bool = False


class SegmentSeal(msgspec.Struct, frozen=True, array_like=True):
    """The last record of a full segment. The next header contains its CRC and so links both."""

    sequence: int
    """Sequence of the next segment."""
    last: int
    """CRC of the batch before the seal. It differs between copies of a segment with other
    contents."""


class WalBatch(msgspec.Struct, frozen=True):
    """The records that became durable with one sync."""

    number: int
    start: int
    end: int
    records: tuple[WalRecord, ...]


class SegmentHeader(msgspec.Struct, frozen=True):
    """The owner of a segment and its position in the log."""

    epoch: int
    cluster: bytes
    node: str
    sequence: int
    previous: int
    """CRC of the previous segment's seal."""
    salt: int


class SegmentContents(msgspec.Struct, frozen=True):
    """The contents of one segment."""

    batches: tuple[WalBatch, ...]
    end: int
    """Offset after the last valid batch."""
    used: int
    """Offset after the last byte that is not zero. Greater than `end` only if torn or damaged."""
    damaged: int | None
    """Offset of damage that power loss cannot explain. None if the segment is intact or torn."""


def encode_header(identity: DirectoryIdentity, sequence: int, previous: int) -> bytes:
    """Return the first 64 bytes of a segment."""
    assert sequence > 0
    head = _HEADER.pack(
        MAGIC,
        VERSION,
        HEADER_SIZE,
        identity.epoch,
        identity.cluster.ljust(16, b"\0"),
        bytes.fromhex(identity.node_id),
        sequence,
        previous,
    )
    return head + _CRC.pack(crc32(head))


def decode_header(data: bytes) -> SegmentHeader | None:
    """Return the header of a segment, or None if it is invalid."""
    if len(data) < HEADER_SIZE or data[60:64] != _CRC.pack(crc32(data[:60])):
        return None
    magic, version, size, epoch, cluster, node, sequence, previous = _HEADER.unpack_from(data)
    if (magic, version, size) != (MAGIC, VERSION, HEADER_SIZE):
        return None
    return SegmentHeader(epoch, cluster, node.hex(), sequence, previous, salt_of(data))


def salt_of(header: bytes) -> int:
    """Return the salt of the records in the segment with this header."""
    return int(_CRC.unpack_from(header, 60)[0])


def encode_batch(records: Sequence[WalRecord], number: int, salt: int) -> bytes:
    """Return one encoded batch, to be written and synced in one operation.

    Args:
        records: At least one. The last one is marked as the end of the batch.
        number: The batch number within the segment, from 1.
    """
    assert records
    assert number > 0
    parts: list[bytes] = []
    for i, record in enumerate(records):
        flags = (LAST if i == len(records) - 1 else 0) | (RESET if record.reset else 0)
        parts += _encode(record, flags, number, salt)
    return b"".join(parts)


def check_of(batch: bytes) -> int:
    """Return the CRC of the first record of an encoded batch, which other records refer to."""
    return int(_HEAD.unpack_from(batch)[1])


def read_segment(data: bytes, salt: int) -> SegmentContents:
    """Return all valid batches of a segment, and whether the rest is empty, torn or damaged.

    Cost:
        O(bytes used). After an invalid record, every 8-byte offset behind it is examined.
    """
    batches: list[WalBatch] = []
    records: list[WalRecord] = []
    offset = end = HEADER_SIZE
    while (found := _record(data, offset, salt)) is not None and found[1] == len(batches) + 1:
        record, number, last = found
        records.append(record)
        offset += _size(len(record.payload))
        if last:
            batches.append(WalBatch(number, end, offset, tuple(records)))
            records.clear()
            end = offset
    used = max(end, len(data.rstrip(b"\0")))
    torn = used <= offset or _is_torn(data, offset, used, len(batches) + 1, salt)
    return SegmentContents(tuple(batches), end, used, None if torn else offset)


def _encode(record: WalRecord, flags: int, number: int, salt: int) -> tuple[bytes, bytes, bytes]:
    length = len(record.payload)
    check = _head_check(length, record.kind, flags, number, salt)
    crc = _crc(length, record.kind, flags, check, number, record.payload, salt)
    head = _HEAD.pack(length, crc, record.kind, flags, check, number)
    return head, record.payload, bytes(_size(length) - HEAD_SIZE - length - 1) + END


def _record(data: bytes, offset: int, salt: int) -> tuple[WalRecord, int, bool] | None:
    """Return (record, batch number, is last of its batch), or None if there is no valid record."""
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
    return int(_HEAD.unpack_from(data, offset)[5])


def _is_torn(data: bytes, offset: int, used: int, number: int, salt: int) -> bool:
    """Return whether power loss explains the invalid record at `offset` in the unfinished batch."""
    # Do not look into records of this batch: a user may have stored a value that looks like a log.
    after = offset
    while (length := _length(data, after, salt)) is not None and _number(data, after) == number:
        after += _size(length)
    for next_offset in range(after, used, 8):
        found = _record(data, next_offset, salt)
        if found is not None and found[1] > number:
            # A later batch exists, so the invalid record had been synced.
            return False
    # Power was lost again while a torn end was being zeroed. A valid header is never all zeros.
    if not data[offset : offset + HEAD_SIZE].strip(b"\0"):
        return True
    length = _length(data, offset, salt)
    if length is None:
        end = offset + HEAD_SIZE
        region = used
    else:
        end = region = offset + _size(length)
    # The end of the record and everything after it was not written.
    if used < end or (length is None and used == end):
        return True
    starts = [offset, *range(offset - offset % SECTOR + SECTOR, region, SECTOR)]
    ends = [*starts[1:], region]
    return any(
        not data[start:end_of_sector].strip(b"\0")
        for start, end_of_sector in zip(starts, ends, strict=True)
    )


def _size(length: int) -> int:
    """Return the size of a record: header, payload and last byte, aligned to 8."""
    return HEAD_SIZE + length + 8 & ~7


def _head_check(length: int, kind: int, flags: int, number: int, salt: int) -> int:
    return crc32(_CHECKED.pack(length, kind, flags, number), salt) & 0xFFFF


def _crc(
    length: int, kind: int, flags: int, check: int, number: int, payload: bytes, salt: int
) -> int:
    head = _HEAD.pack(length, 0, kind, flags, check, number)
    return crc32(payload, crc32(head, salt))
