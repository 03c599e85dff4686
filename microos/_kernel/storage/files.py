"""Small, atomically replaced files, the node's identity, and the quarantine of corrupt logs.

Each file is written under a temporary name, synced and renamed into place, and then the directory
is synced. A crash therefore leaves either the old version of the file or the new one. The file
format uses little-endian integers:

| offset | size | field |
|---|---|---|
| 0 | 8 | magic `MICROFIL` |
| 8 | 4 | content length |
| 12 | 4 | CRC-32 of bytes 0–11 and the content |
| 16 | … | content |

**Quarantine.** A corrupt Raft log is never truncated. Instead, its files are renamed and the node
restarts with a new node ID. A crash between these two steps must not leave a voter without its log,
so a marker file remains in the directory until the new identity has been saved:

    quarantine: marker ─▶ rename all logs and snapshots ─▶ (caller) save_identity ─▶ remove marker

`WriteAheadLog.open` fails while the marker exists. After a crash, calling `quarantine` again
completes the interrupted operation.
"""

import errno
import re
import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Annotated

import msgspec

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode
from microos._base.encoding.hashing import crc32
from microos._base.types import NodeId
from microos._kernel.storage.disk import Disk, DiskFile
from microos.errors import RemoteProtocolError, StorageError

MAGIC = b"MICROFIL"
UNSYNCED_BYTES_MAX = 4 * limits.MIB
"""A large file is synced in steps, because the Raft log's writes wait for each sync to finish."""

TEMPORARY_SUFFIX = ".new"
"""The suffix of temporary files, which are incomplete and safe to delete."""

IDENTITY = "identity"
QUARANTINE = "quarantine"
FIRST_STATE = "first-state"
"""The file that holds a new epoch's initial snapshot, until the Raft log has its own copy."""

RECOVERY_ADVICE = (
    "if other machines hold the cluster's data, use an empty data directory with the other "
    "machines as seeds; otherwise, run `microos-node recover` to salvage what is intact"
)

SMALL_MAX = 4 * limits.MIB
FORMAT = 7
"""The version of data directories and backups. Raising it keeps earlier releases out of them.

Every earlier format is converted (`_kernel/formats`). The entries, snapshots and values of formats
5 and 6 need no change for that, nor did those of format 4 that such a directory has inherited.
"""

_NUMBERS_AND_SUFFIXES = re.compile(r"[0-9a-f]{16}(-[0-9a-f]{16})?(\.(wal|snap|broken))?(\.new)?")

_HEAD = struct.Struct("<8sI")
_CRC = struct.Struct("<I")
HEAD_SIZE = _HEAD.size + _CRC.size


class CorruptionError(StorageError):
    """Data on disk is corrupt. The affected files have been left unmodified."""

    reason = "damaged"


class DirectoryIdentity(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """The node and cluster that own a data directory."""

    format: int = FORMAT
    node_id: Annotated[NodeId, msgspec.Meta(pattern="^[0-9a-f]{32}$")]
    cluster: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    """The 16-byte cluster ID, or empty until the node has joined a cluster."""
    epoch: Annotated[int, msgspec.Meta(ge=0, lt=1 << 25)] = 0
    """The cluster epoch, starting at 1, or 0 until the node has joined a cluster."""
    label: str | None = ""
    """The cluster label from the settings, or None if it was lost with a damaged file."""
    is_log_pending: bool = False
    """Whether this ID has yet to create its log in this epoch. If not, a missing log is lost."""


_decode_identity: Decoder[DirectoryIdentity] = Decoder(DirectoryIdentity)
_decode_number: Decoder[int] = Decoder(int)


def is_numbered(name: str, prefix: str) -> bool:
    """Return whether `name` is one of our numbered files with this prefix, complete or not.

    The prefix alone doesn't tell, because an operator may keep `snap-before-upgrade` next to them.
    """
    return name.startswith(prefix) and bool(_NUMBERS_AND_SUFFIXES.fullmatch(name, len(prefix)))


def is_part_of_log(name: str) -> bool:
    """Return whether a file belongs to the write-ahead log or is a snapshot."""
    return is_numbered(name, "wal-") or is_numbered(name, "snap-")


async def load_identity(disk: Disk) -> DirectoryIdentity | None:
    """Return the identity saved in the directory, or None if the directory is new.

    Raises:
        StorageError: With reason `damaged` or `failed`, or `foreign` if the directory has an
            unsupported format version.
    """
    data = await read_small(disk, IDENTITY)
    if data is None:
        await _require_no_log(disk)
        return None
    return parse_identity(data)


def parse_identity(data: bytes) -> DirectoryIdentity:
    """Decode the content of the identity file, or raise like `load_identity`."""
    try:
        identity = _decode_identity(data)
    except RemoteProtocolError as error:
        raise CorruptionError(
            f"the file {IDENTITY} does not contain a valid node identity: {error}; "
            f"{RECOVERY_ADVICE}",
            file=IDENTITY,
        ) from error

    require_readable_format(identity.format, "the data directory")
    return identity


def require_readable_format(format: int, what: str) -> None:
    """Raise `StorageError` with reason `foreign` unless this release reads a format version."""
    if not 1 <= format <= FORMAT:
        raise StorageError(
            f"{what} is from a later release (format version {format}), but this release only "
            f"reads versions 1 to {FORMAT}; run that release, or a later one",
            reason="foreign",
        )


async def _require_no_log(disk: Disk) -> None:
    """Raise if the directory has a log, which a node with a new identity could never open."""
    with wrap_os_errors("the data directory"):
        names = await disk.names()
    if any(map(is_part_of_log, names)):
        raise CorruptionError(
            f"the data directory contains a Raft log, but the file {IDENTITY} is missing; "
            f"{RECOVERY_ADVICE}",
            file=IDENTITY,
        )


async def save_identity(disk: Disk, identity: DirectoryIdentity) -> None:
    """Save the node's identity, completing any quarantine that is in progress.

    Raises:
        StorageError: With reason `full` or `failed`.
    """
    assert len(identity.node_id) == 32
    await write_small(disk, IDENTITY, encode(msgspec.structs.replace(identity, format=FORMAT)))
    with wrap_os_errors(QUARANTINE):
        if QUARANTINE in await disk.names():
            await disk.remove(QUARANTINE)
            await disk.sync()


async def read_small(disk: Disk, name: str) -> bytes | None:
    """Return the content of a small file, or None if it doesn't exist.

    Raises:
        StorageError: With reason `damaged` or `failed`.
    """
    with wrap_os_errors(name):
        try:
            # The extra byte makes a file that is too long fail the check below.
            data = await read_file(disk, name, HEAD_SIZE + SMALL_MAX + 1)
        except FileNotFoundError:
            return None
    return unpack_small(name, data)


def unpack_small(name: str, data: bytes) -> bytes:
    """Return the content that follows a small file's header, or raise `CorruptionError`."""
    content = data[HEAD_SIZE:]
    if data[:HEAD_SIZE] != _header_for(content):
        raise CorruptionError(
            f"the file {name} ({len(data)} bytes) is corrupt (checksum mismatch); "
            f"{RECOVERY_ADVICE}",
            file=name,
            offset=0,
        )
    return content


async def read_file(disk: Disk, name: str, size_max: int | None = None) -> bytes:
    """Return the contents of a file, up to `size_max` bytes.

    Raises:
        FileNotFoundError: If the file doesn't exist.
        OSError: If reading fails.
    """
    file = await disk.open(name)
    try:
        if size_max is None:
            size_max = await file.size()
        return await file.read(0, size_max)
    finally:
        await file.close()


async def write_small(disk: Disk, name: str, content: bytes) -> None:
    """Replace a small file atomically and durably.

    Args:
        content: At most `SMALL_MAX` bytes.

    Raises:
        StorageError: With reason `full` or `failed`. The old file is unchanged.
    """
    assert len(content) <= SMALL_MAX
    data = _header_for(content) + content
    with wrap_os_errors(name):
        await replace_file(disk, name, [data])


async def replace_file(disk: Disk, name: str, parts: Iterable[bytes]) -> None:
    """Write a temporary file, sync it, rename it to `name`, and sync the directory.

    Raises:
        OSError: If writing fails, in which case the temporary file is removed to free its space.
    """
    file = await write_temporary(disk, name, parts)
    await file.close()
    await disk.rename(name + TEMPORARY_SUFFIX, name)
    await disk.sync()


async def write_temporary(
    disk: Disk, name: str, parts: Iterable[bytes], allocated: int = 0
) -> DiskFile:
    """Write and sync a temporary file for `name`, and return it still open.

    Args:
        allocated: Bytes to preallocate before writing.

    Raises:
        OSError: If writing fails, in which case the temporary file is removed to free its space.
    """
    temporary_name = name + TEMPORARY_SUFFIX
    try:
        return await _create_synced(disk, temporary_name, parts, allocated)
    except OSError:
        # The removal may fail too, but the original error is the one to report.
        with suppress(OSError):
            await disk.remove(temporary_name)
        raise


async def _create_synced(disk: Disk, name: str, parts: Iterable[bytes], allocated: int) -> DiskFile:
    """Create or overwrite a file, sync it, and return it still open."""
    file = await disk.open(name, create=True)
    try:
        await file.resize(0)  # A crash may have left an earlier file of this name behind.
        if allocated > 0:
            await file.resize(allocated, allocate=True)
        offset = 0
        synced = 0
        for part in parts:
            if offset - synced >= UNSYNCED_BYTES_MAX:
                await file.sync()
                synced = offset
            await file.write([part], offset)
            offset += len(part)
        await file.sync()
    except BaseException:  # The caller won't get the file, so it couldn't close it.
        await file.close()
        raise
    return file


async def quarantine(disk: Disk) -> int:
    """Rename all WAL and snapshot files to `quarantine-<n>-…`, and return n, which starts at 1.

    The caller must then save a new identity, because a node that has lost its Raft log must never
    vote again under the same ID. If the operation is interrupted, the next call resumes it and
    reuses the same value of n.

    Raises:
        StorageError: With reason `full` or `failed`.
    """
    number = await _interrupted_quarantine(disk) or await _highest_quarantine(disk) + 1
    # The marker comes first. Otherwise, a crash could leave the old identity with an empty log.
    await write_small(disk, QUARANTINE, encode(number))
    with wrap_os_errors(QUARANTINE):
        for name in await disk.names():
            if is_part_of_log(name):
                await disk.rename(name, f"{QUARANTINE}-{number}-{name}")
        await disk.sync()
    return number


async def is_quarantined(disk: Disk) -> bool:
    """Return whether a quarantine has started and no new identity has been saved yet."""
    with wrap_os_errors(QUARANTINE):
        return QUARANTINE in await disk.names()


async def last_quarantine(disk: Disk) -> int:
    """Return the number of the latest quarantine, finished or not, or 0 if there is none."""
    return await _interrupted_quarantine(disk) or await _highest_quarantine(disk)


async def _interrupted_quarantine(disk: Disk) -> int | None:
    with suppress(CorruptionError, RemoteProtocolError):
        saved = await read_small(disk, QUARANTINE)
        if saved is not None:
            return _decode_number(saved)
    return None


async def _highest_quarantine(disk: Disk) -> int:
    with wrap_os_errors(QUARANTINE):
        names = await disk.names()
    parts = [name.split("-")[1] for name in names if name.startswith(f"{QUARANTINE}-")]
    numbers = [int(part) for part in parts if part.isascii() and part.isdigit()]
    return max(numbers, default=0)


@contextmanager
def wrap_os_errors(what: str) -> Iterator[None]:
    """Convert an `OSError` in the block to a `StorageError` with reason `full` or `failed`."""
    try:
        yield
    except OSError as error:
        raise storage_error(error, what) from error


def storage_error(error: OSError, what: str) -> StorageError:
    """Convert an `OSError` that occurred while accessing `what` to a `StorageError`.

    Its reason is `full` if a resource has run out, so that a retry may succeed, or else `failed`.
    """
    if error.errno in (errno.EMFILE, errno.ENFILE):
        # As with a full disk, nothing was written and a retry may succeed.
        return StorageError(
            f"cannot open {what}: too many open files; increase the file descriptor limit "
            "(`ulimit -n`)",
            reason="full",
            file=what,
        )
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return StorageError(
            f"cannot write {what}: the disk is full; free up disk space",
            reason="full",
            file=what,
        )
    if isinstance(error, PermissionError):
        return StorageError(
            f"{error.filename or what}: permission denied; all files in the data directory must be "
            "owned by the user who runs the node (`chown -R`)",
            reason="failed",
            file=what,
        )
    return StorageError(
        f"disk I/O error while accessing {what}: {error.strerror or error}; unsynced writes may be "
        "lost",
        reason="failed",
        file=what,
    )


def without_advice(error: Exception | str) -> str:
    """Return the problem that an error states, without the remedy after its semicolon."""
    return str(error).partition(";")[0]


def _header_for(content: bytes) -> bytes:
    """Return the magic number, length and checksum that precede `content` in a small file."""
    head = _HEAD.pack(MAGIC, len(content))
    return head + _CRC.pack(crc32(content, crc32(head)))
