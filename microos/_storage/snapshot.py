"""Snapshot files: the state of all state machines at one log index.

The state and its index are in one file, so a crash cannot separate them (etcd#13766). A snapshot
has the same format on disk and on the network. Its file name is `snap-<index>-<term>.snap`, each
number with 16 hexadecimal digits. Format, little-endian:

| offset | size | field |
|---|---|---|
| 0 | 8 | magic `MICROSNP` |
| 8 | 2 | version, 2 |
| 10 | 2 | size of this header, 32 |
| 12 | 4 | zero |
| 16 | 8 | index |
| 24 | 4 | zero |
| 28 | 4 | CRC-32 of bytes 0–27 |

Chunks follow, each aligned to 8. The first chunk contains the mark as MessagePack:

| offset | size | field |
|---|---|---|
| 0 | 4 | length |
| 4 | 4 | number, from 0 |
| 8 | 8 | xxh3-64 of the payload, seeded with the chunk's offset in the file |
| 16 | … | payload, padded with zeros to 8 |

The file ends with a trailer of 32 bytes:

| offset | size | field |
|---|---|---|
| 0 | 8 | size of the file |
| 8 | 8 | xxh3-64 of everything before the trailer |
| 16 | 8 | magic `SNAPDONE` |
| 24 | 4 | number of chunks, including the mark |
| 28 | 4 | CRC-32 of the trailer's first 28 bytes |

A file is valid only as a whole, and it is used only after the log refers to it. The steps are:
write a temporary file, sync, rename, sync the directory, write the mark to the log, delete older
snapshots.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from itertools import chain

import xxhash

from microos._base import limits
from microos._base.codec import Decoder, encode
from microos._base.hashing import crc32, xxh3
from microos._storage.disk import Disk
from microos._storage.files import CorruptionError, read_file, replace_file, wrap_os_errors
from microos.errors import RemoteProtocolError
from microos.raft.entry import SnapshotMark

MAGIC = b"MICROSNP"
DONE = b"SNAPDONE"
VERSION = 2
HEAD_SIZE = 32
TRAILER_SIZE = 32
CHUNK_MAX = 4 * limits.MIB
"""Longest chunk accepted. State machines produce chunks of at most `limits.SNAPSHOT_CHUNK`."""

WRITE_BYTES = 1 * limits.MIB
"""Size of one write, so that writes to the log can run in between."""

_HEAD = struct.Struct("<8sHHIQI")
_CHUNK = struct.Struct("<IIQ")
_TRAILER = struct.Struct("<QQ8sI")
_CRC = struct.Struct("<I")
assert _HEAD.size + _CRC.size == HEAD_SIZE
assert _TRAILER.size + _CRC.size == TRAILER_SIZE

_decode_mark: Decoder[SnapshotMark] = Decoder(SnapshotMark)


def snapshot_name(mark: SnapshotMark) -> str:
    """Return the file name for `mark`. Names sort by index."""
    return f"snap-{mark.index:016x}-{mark.term:016x}.snap"


def encode_snapshot(mark: SnapshotMark, chunks: Iterable[bytes]) -> bytes:
    """Return a whole snapshot file as bytes, for the disk or the network."""
    return b"".join(_pieces(mark, chunks))


def decode_snapshot(data: bytes, name: str = "snapshot") -> tuple[SnapshotMark, tuple[bytes, ...]]:
    """Return (mark, chunks) of a whole snapshot file.

    Args:
        name: The file name to use in errors.

    Raises:
        DamagedError: The file is incomplete or damaged, or has another format (`foreign`).
    """
    end = len(data) - TRAILER_SIZE
    head = data[: _HEAD.size]
    if end < HEAD_SIZE or data[_HEAD.size : HEAD_SIZE] != _CRC.pack(crc32(head)):
        raise _corruption_error(name, 0, "an intact head")
    magic, version, size, _, index, _ = _HEAD.unpack(head)
    if (magic, size) != (MAGIC, HEAD_SIZE):
        raise _corruption_error(name, 0, "the head of a snapshot")
    if version != VERSION:
        raise CorruptionError(
            f"{name} has format {version}, but this version of microos reads format {VERSION}; "
            "use the version that wrote it",
            reason="foreign",
        )
    payloads = _payloads(data, name)
    if not payloads:
        raise _corruption_error(name, end, "the mark of a snapshot")
    try:
        mark = _decode_mark(payloads[0])
    except RemoteProtocolError as error:
        raise _corruption_error(name, HEAD_SIZE, "the mark of a snapshot") from error
    if mark.index != index:
        raise _corruption_error(name, HEAD_SIZE, f"the mark of index {index}")
    return mark, tuple(payloads[1:])


async def write_snapshot(disk: Disk, mark: SnapshotMark, chunks: Iterable[bytes]) -> str:
    """Write a snapshot file, durable on return; return its name.

    Raises:
        StorageError: `full`, `failed`. The log is unchanged, and the partial file was removed.
    """
    name = snapshot_name(mark)
    with wrap_os_errors(name):
        await replace_file(disk, name, _joined(_pieces(mark, chunks)))
    return name


async def read_snapshot_bytes(disk: Disk, mark: SnapshotMark) -> bytes:
    """Return the raw snapshot file for `mark`. It is not validated; `decode_snapshot` does that.

    Raises:
        StorageError: `damaged`: the file does not exist. `failed`.
    """
    name = snapshot_name(mark)
    with wrap_os_errors(name):
        try:
            return await read_file(disk, name)
        except FileNotFoundError as error:
            raise CorruptionError(
                f"expected the snapshot {name} that the log refers to, found none", file=name
            ) from error


async def read_snapshot(disk: Disk, mark: SnapshotMark) -> tuple[bytes, ...]:
    """Return the saved state for `mark`, in the chunks in which it was written.

    Raises:
        StorageError: `damaged`: the file is missing, damaged, or has another mark. `failed`.
    """
    name = snapshot_name(mark)
    found, chunks = decode_snapshot(await read_snapshot_bytes(disk, mark), name)
    if found != mark:
        raise _corruption_error(name, HEAD_SIZE, "the mark that the log has")
    return chunks


async def drop_older(disk: Disk, mark: SnapshotMark) -> None:
    """Delete the snapshots older than `mark`. The log must already refer to `mark`.

    Raises:
        StorageError: `failed`.
    """
    await _drop(disk, lambda name: name < snapshot_name(mark))


async def drop_others(disk: Disk, mark: SnapshotMark | None) -> None:
    """Delete all snapshots except the one for `mark`. Called at start, when they are unused.

    Raises:
        StorageError: `failed`.
    """
    await _drop(disk, lambda name: mark is None or name != snapshot_name(mark))


async def _drop(disk: Disk, unwanted: Callable[[str], bool]) -> None:
    with wrap_os_errors("an obsolete snapshot"):
        names = [n for n in await disk.names() if n.startswith("snap-") and unwanted(n)]
        for name in names:
            await disk.remove(name)
        if names:
            await disk.sync()


def _pieces(mark: SnapshotMark, chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the file in pieces, so that memory never holds it twice."""
    head = _HEAD.pack(MAGIC, VERSION, HEAD_SIZE, 0, mark.index, 0)
    head += _CRC.pack(crc32(head))
    whole = xxhash.xxh3_64(head)
    offset, count = len(head), 0
    yield head
    for payload in chain([encode(mark)], chunks):
        assert len(payload) <= CHUNK_MAX
        check = xxh3(payload, offset)
        piece = _CHUNK.pack(len(payload), count, check) + payload + bytes(-len(payload) % 8)
        whole.update(piece)
        offset += len(piece)
        count += 1
        yield piece
    trailer = _TRAILER.pack(offset + TRAILER_SIZE, whole.intdigest(), DONE, count)
    yield trailer + _CRC.pack(crc32(trailer))


def _joined(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Join small pieces into writes of about `WRITE_BYTES`."""
    buffer = bytearray()
    for piece in pieces:
        buffer += piece
        if len(buffer) >= WRITE_BYTES:
            yield bytes(buffer)
            buffer.clear()
    yield bytes(buffer)


def _payloads(data: bytes, name: str) -> list[bytes]:
    """Validate the trailer, the chunks and the checksum of the file; return the payloads."""
    end = len(data) - TRAILER_SIZE
    trailer = data[end:-4]
    if data[-4:] != _CRC.pack(crc32(trailer)):
        raise _corruption_error(name, end, "an intact trailer")
    size, whole, magic, count = _TRAILER.unpack(trailer)
    if magic != DONE or size != len(data):
        raise _corruption_error(name, end, f"a file of {size} bytes")
    found: list[bytes] = []
    offset = HEAD_SIZE
    while offset < end:
        payload = _payload(data, offset, end, len(found))
        if payload is None:
            raise _corruption_error(name, offset, "an intact chunk")
        found.append(payload)
        offset += _CHUNK.size + len(payload) + -len(payload) % 8
    if offset != end or len(found) != count:
        raise _corruption_error(name, end, f"{count} chunks up to the trailer")
    # The chunks are intact, but not necessarily their padding.
    if whole != xxhash.xxh3_64_intdigest(memoryview(data)[:end]):
        raise _corruption_error(name, end, "the checksum of these chunks")
    return found


def _payload(data: bytes, offset: int, end: int, number: int) -> bytes | None:
    """Return the payload of the chunk at `offset`, or None if it is damaged."""
    if offset + _CHUNK.size > end:
        return None
    length, found, check = _CHUNK.unpack_from(data, offset)
    payload = data[offset + _CHUNK.size : offset + _CHUNK.size + length]
    fits = length <= CHUNK_MAX and offset + _CHUNK.size + length <= end
    return payload if fits and found == number and xxh3(payload, offset) == check else None


def _corruption_error(name: str, offset: int, wanted: str) -> CorruptionError:
    return CorruptionError(
        f"the snapshot is damaged: expected {wanted} in {name} at {offset}, found other bytes; "
        "the state must come from another member",
        file=name,
        offset=offset,
    )
