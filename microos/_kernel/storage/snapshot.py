"""Snapshot files, which hold the state of all state machines at one log index.

The state and its log index are stored in the same file, so that a crash can't leave them
inconsistent with each other (etcd#13766). The same format is used for storage and for network
transfer. Files are named `snap-<index>-<term>.snap`, with 16 hexadecimal digits for each number.
All integers are little-endian. The header comes first:

| offset | size | field |
|---|---|---|
| 0 | 8 | magic `MICROSNP` |
| 8 | 2 | version, 2; format 1 has the same layout under version 1 |
| 10 | 2 | header size, 32 |
| 12 | 4 | zero |
| 16 | 8 | index |
| 24 | 4 | zero |
| 28 | 4 | CRC-32 of bytes 0–27 |

The header is followed by 8-byte-aligned chunks. The first chunk contains the MessagePack-encoded
`SnapshotMark`:

| offset | size | field |
|---|---|---|
| 0 | 4 | length |
| 4 | 4 | chunk number, from 0 |
| 8 | 8 | xxh3-64 of the payload, seeded with the chunk's file offset |
| 16 | … | payload, zero-padded to a multiple of 8 |

The file ends with a 32-byte trailer:

| offset | size | field |
|---|---|---|
| 0 | 8 | file size |
| 8 | 8 | xxh3-64 of everything before the trailer |
| 16 | 8 | magic `SNAPDONE` |
| 24 | 4 | number of chunks, including the mark |
| 28 | 4 | CRC-32 of the trailer's first 28 bytes |

A snapshot is used only if the whole file is valid and the WAL references it. To save a snapshot, we
write a temporary file, sync it, rename it, sync the directory, record the snapshot's mark in the
WAL, and finally delete older snapshots.
"""

import struct
from collections.abc import Callable, Iterable, Iterator
from itertools import chain

import xxhash

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode
from microos._base.encoding.hashing import crc32, xxh3
from microos._kernel.storage.disk import Disk
from microos._kernel.storage.files import (
    CorruptionError,
    is_numbered,
    read_file,
    replace_file,
    wrap_os_errors,
)
from microos.errors import RemoteProtocolError
from microos.raft.entry import SnapshotMark

MAGIC = b"MICROSNP"
DONE = b"SNAPDONE"
VERSION = 2
HEAD_SIZE = 32
TRAILER_SIZE = 32
CHUNK_MAX = 4 * limits.MIB
"""Maximum accepted chunk size. State machines produce at most `limits.SNAPSHOT_CHUNK` bytes."""

WRITE_BYTES = 1 * limits.MIB
"""Bytes per write, kept small so that writing a snapshot doesn't hold up WAL writes."""

RELEASE_MEMORY_ABOVE = 1 * limits.MIB
"""Bytes of snapshot, or of log that it replaces, above which its buffers are worth releasing."""

_HEAD = struct.Struct("<8sHHIQI")
_CHUNK = struct.Struct("<IIQ")
_TRAILER = struct.Struct("<QQ8sI")
_CRC = struct.Struct("<I")
assert _HEAD.size + _CRC.size == HEAD_SIZE
assert _TRAILER.size + _CRC.size == TRAILER_SIZE

_decode_mark: Decoder[SnapshotMark] = Decoder(SnapshotMark)


def snapshot_name(mark: SnapshotMark) -> str:
    """Return the file name of the snapshot at `mark`. Names sort by log index."""
    return f"snap-{mark.index:016x}-{mark.term:016x}.snap"


def encode_snapshot(mark: SnapshotMark, chunks: Iterable[bytes]) -> bytes:
    """Encode a complete snapshot file, for the disk or the network."""
    return b"".join(_pieces(mark, chunks))


def decode_snapshot(data: bytes, name: str = "snapshot") -> tuple[SnapshotMark, tuple[bytes, ...]]:
    """Decode a complete snapshot file into its mark and chunks.

    Args:
        name: The file name to use in error messages.

    Raises:
        CorruptionError: If the file is incomplete or corrupt, or, with reason `foreign`, if it has
            a different format version.
    """
    index_in_header = _parse_header(data, name)
    payloads = _parse_chunks(data, name)

    # The first chunk is the mark, which must agree with the header. The rest are the state.
    if not payloads:
        raise _corruption_error(name, len(data) - TRAILER_SIZE, "a snapshot mark")
    try:
        mark = _decode_mark(payloads[0])
    except RemoteProtocolError as error:
        raise _corruption_error(name, HEAD_SIZE, "a snapshot mark") from error
    if mark.index != index_in_header:
        raise _corruption_error(name, HEAD_SIZE, f"the mark for index {index_in_header}")
    return mark, tuple(payloads[1:])


def snapshot_version(data: bytes) -> int:
    """Return the version of a file that `decode_snapshot` has accepted."""
    return int(_HEAD.unpack_from(data)[1])


def repair_padding(data: bytes) -> bytes:
    """Return a snapshot file with zeros in the padding of its intact chunks.

    The result still has to pass the file's checksum, because only that rules out a chunk of
    another snapshot at the same offset.
    """
    repaired = bytearray(data)
    offset = HEAD_SIZE
    number = 0
    while (payload := _payload_at(data, offset, len(data) - TRAILER_SIZE, number)) is not None:
        payload_end = offset + _CHUNK.size + len(payload)
        offset = payload_end + _padding(payload)
        repaired[payload_end:offset] = bytes(_padding(payload))
        number += 1
    return bytes(repaired)


def check_snapshot(data: bytes, mark: SnapshotMark) -> None:
    """Raise `CorruptionError` if a snapshot file is damaged, without copying its chunks."""
    name = snapshot_name(mark)
    _parse_header(data, name)
    file_hash, _ = _parse_trailer(data, name)
    _check_file_hash(data, file_hash, name)


async def write_snapshot(disk: Disk, mark: SnapshotMark, chunks: Iterable[bytes]) -> str:
    """Write a snapshot file durably, and return its name.

    Raises:
        StorageError: With reason `full` or `failed`. The WAL is unchanged, and the partial file has
            been removed.
    """
    name = snapshot_name(mark)
    with wrap_os_errors(name):
        await replace_file(disk, name, _coalesce(_pieces(mark, chunks)))
    return name


async def read_snapshot_bytes(disk: Disk, mark: SnapshotMark) -> bytes:
    """Return the raw snapshot file for `mark`, leaving validation to `decode_snapshot`.

    Raises:
        StorageError: With reason `damaged` if the file is missing, or `failed` on an I/O error.
    """
    name = snapshot_name(mark)
    with wrap_os_errors(name):
        try:
            return await read_file(disk, name)
        except FileNotFoundError as error:
            raise CorruptionError(
                f"the snapshot {name} referenced by the Raft log is missing", file=name
            ) from error


async def read_snapshot(disk: Disk, mark: SnapshotMark) -> tuple[bytes, ...]:
    """Read and validate the snapshot at `mark`, and return its chunks.

    Raises:
        StorageError: With reason `damaged` if the file is missing, corrupt or doesn't match `mark`,
            or `failed` on an I/O error.
    """
    name = snapshot_name(mark)
    stored_mark, chunks = decode_snapshot(await read_snapshot_bytes(disk, mark), name)
    if stored_mark != mark:
        raise _corruption_error(name, HEAD_SIZE, "the mark recorded in the log")
    return chunks


async def drop_older(disk: Disk, mark: SnapshotMark) -> None:
    """Delete the snapshots older than `mark`, which must already be recorded in the WAL.

    Raises:
        StorageError: With reason `failed`.
    """
    await _drop(disk, lambda name: name < snapshot_name(mark))


async def drop_others(disk: Disk, mark: SnapshotMark | None) -> None:
    """Delete all snapshots except the one for `mark`. Called at startup, when none is in use.

    Raises:
        StorageError: With reason `failed`.
    """
    await _drop(disk, lambda name: mark is None or name != snapshot_name(mark))


async def _drop(disk: Disk, unwanted: Callable[[str], bool]) -> None:
    with wrap_os_errors("an obsolete snapshot"):
        snapshots = [name for name in await disk.names() if is_numbered(name, "snap-")]
        names = [name for name in snapshots if unwanted(name)]
        for name in names:
            await disk.remove(name)
        if names:
            await disk.sync()


def _pieces(mark: SnapshotMark, chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the encoded snapshot incrementally, to avoid holding a second copy in memory."""
    head = _HEAD.pack(MAGIC, VERSION, HEAD_SIZE, 0, mark.index, 0)
    head += _CRC.pack(crc32(head))
    file_hash = xxhash.xxh3_64(head)
    offset = len(head)
    count = 0
    yield head
    for payload in chain([encode(mark)], chunks):
        assert len(payload) <= CHUNK_MAX
        check = xxh3(payload, offset)
        piece = _CHUNK.pack(len(payload), count, check) + payload + bytes(_padding(payload))
        file_hash.update(piece)
        offset += len(piece)
        count += 1
        yield piece
    trailer = _TRAILER.pack(offset + TRAILER_SIZE, file_hash.intdigest(), DONE, count)
    yield trailer + _CRC.pack(crc32(trailer))


def _coalesce(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Coalesce small pieces into writes of about `WRITE_BYTES`."""
    buffer = bytearray()
    for piece in pieces:
        buffer += piece
        if len(buffer) >= WRITE_BYTES:
            yield bytes(buffer)
            buffer.clear()
    yield bytes(buffer)


def _parse_header(data: bytes, name: str) -> int:
    """Validate the header, and return the log index that it states."""
    # Check the CRC before the fields, so that damage isn't mistaken for another version.
    head = data[: _HEAD.size]
    is_too_short = len(data) < HEAD_SIZE + TRAILER_SIZE
    if is_too_short or data[_HEAD.size : HEAD_SIZE] != _CRC.pack(crc32(head)):
        raise _corruption_error(name, 0, "an intact header")

    magic, version, header_size, _, index, _ = _HEAD.unpack(head)
    if magic != MAGIC or header_size != HEAD_SIZE:
        raise _corruption_error(name, 0, "a snapshot header")
    if not 1 <= version <= VERSION:
        raise CorruptionError(
            f"{name} uses format version {version}, but this release of microos only supports "
            f"versions 1 to {VERSION}; run the release that created the file",
            reason="foreign",
        )
    return int(index)


def _parse_trailer(data: bytes, name: str) -> tuple[int, int]:
    """Validate the trailer, and return the file's hash and the number of chunks."""
    trailer_start = len(data) - TRAILER_SIZE
    trailer = data[trailer_start : -_CRC.size]
    if data[-_CRC.size :] != _CRC.pack(crc32(trailer)):
        raise _corruption_error(name, trailer_start, "an intact trailer")
    file_size, file_hash, magic, chunk_count = _TRAILER.unpack(trailer)
    if magic != DONE or file_size != len(data):
        raise _corruption_error(name, trailer_start, f"a file of {file_size} bytes")
    return file_hash, chunk_count


def _parse_chunks(data: bytes, name: str) -> list[bytes]:
    """Validate the chunks against the trailer, and return their payloads."""
    file_hash, chunk_count = _parse_trailer(data, name)
    trailer_start = len(data) - TRAILER_SIZE
    payloads: list[bytes] = []
    offset = HEAD_SIZE
    while offset < trailer_start:
        payload = _payload_at(data, offset, end=trailer_start, number=len(payloads))
        if payload is None:
            raise _corruption_error(name, offset, "an intact chunk")
        payloads.append(payload)
        offset += _CHUNK.size + len(payload) + _padding(payload)
    if offset != trailer_start or len(payloads) != chunk_count:
        raise _corruption_error(name, trailer_start, f"{chunk_count} chunks up to the trailer")

    # The chunk checksums don't cover the padding, so the file has a checksum of its own.
    _check_file_hash(data, file_hash, name)
    return payloads


def _check_file_hash(data: bytes, file_hash: int, name: str) -> None:
    trailer_start = len(data) - TRAILER_SIZE
    if file_hash != xxhash.xxh3_64_intdigest(memoryview(data)[:trailer_start]):
        raise _corruption_error(name, trailer_start, "a matching file checksum")


def _payload_at(data: bytes, offset: int, end: int, number: int) -> bytes | None:
    """Return the payload of the chunk at `offset`, or None if it is corrupt."""
    start = offset + _CHUNK.size
    if start > end:
        return None
    length, stored_number, check = _CHUNK.unpack_from(data, offset)
    if length > CHUNK_MAX or start + length > end or stored_number != number:
        return None
    payload = data[start : start + length]
    return payload if xxh3(payload, offset) == check else None


def _padding(payload: bytes) -> int:
    """Return the number of zeros that align the next chunk to 8 bytes."""
    return -len(payload) % 8


def _corruption_error(name: str, offset: int, expected: str) -> CorruptionError:
    return CorruptionError(
        f"the snapshot is corrupt: expected {expected} in {name} at offset {offset}; "
        "the state must be restored from another member",
        file=name,
        offset=offset,
    )
