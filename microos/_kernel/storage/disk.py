"""The interface between the storage code and the disk: one directory, owned by one process.

`_kernel/storage/system.py` implements this interface with real files and a dedicated I/O thread,
while `_kernel/storage/memory.py` simulates a disk that is subject to data loss, torn writes,
corruption and running out of space. Both implementations run under the same storage code, so the
simulator exercises the real recovery code.

File contents are durable once `write(..., sync=True)` or `DiskFile.sync()` returns. File creations,
renames and removals are durable once `Disk.sync()` returns. After a crash, any subset of the
unsynced changes may remain on disk.

A failed fsync is never retried, because Linux marks the dirty pages as clean after the failure, so
a second fsync would succeed without writing them. Source: Rebello et al., "Can Applications Recover
from fsync Failures?" (USENIX ATC 2020).
"""

from collections.abc import Sequence
from typing import Protocol

Buffer = bytes | bytearray | memoryview


class DiskFile(Protocol):
    """An open file."""

    async def read(self, offset: int, size: int) -> bytes:
        """Return up to `size` bytes, fewer at the end of the file."""

    async def write(self, data: Sequence[Buffer], offset: int, *, sync: bool = False) -> None:
        """Write the buffers consecutively, starting at `offset`.

        Raises:
            OSError: For example, with ENOSPC or EIO. Any part of the data may have reached the
                disk.
        """

    def write_hint(self, data: bytes) -> None:
        """Overwrite the start of the file in the background, ignoring any error."""

    async def sync(self) -> None: ...
    async def size(self) -> int: ...

    async def resize(self, size: int, *, allocate: bool = False) -> None:
        """Truncate the file, or extend it with zeros.

        Args:
            allocate: Preallocate the disk blocks, which may fail with ENOSPC.
        """

    async def close(self) -> None: ...


class Disk(Protocol):
    """A directory of files, with no subdirectories."""

    predecessor_ended: bool
    """Whether the previous process that used this directory is known to have exited.

    This is False after a reboot, because the directory could be a copy whose original is still in
    use on another machine.
    """

    async def open(self, name: str, *, create: bool = False) -> DiskFile:
        """Open a file for reading and writing.

        Raises:
            FileNotFoundError: If the file doesn't exist and `create` is false.
        """

    async def rename(self, old: str, new: str) -> None: ...
    async def remove(self, name: str) -> None: ...

    async def names(self) -> Sequence[str]:
        """Return the file names in the directory, sorted."""

    async def sync(self) -> None:
        """Make all preceding file creations, renames and removals durable."""

    async def space(self) -> tuple[float, float]:
        """Return the disk's free space and total size, in bytes."""

    async def close(self) -> None:
        """Release the directory and its lock."""
