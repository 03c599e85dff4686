"""The interface between storage code and the disk: one directory, owned by one process.

`_storage/system.py` implements it with real files and one thread for I/O. `_storage/memory.py`
simulates a disk that can lose, tear or corrupt data, or fill up. The code above this interface is
the same in both cases, so the simulator tests the real recovery code.

Written bytes are durable after `write(..., sync=True)` or `DiskFile.sync()` has returned. A created,
renamed or removed file name is durable after `Disk.sync()` has returned. A crash before that may
keep any part of the changes.

A failed sync is never retried. Linux marks the pages as clean after the failure, so a second sync
would succeed without writing them. Source: Rebello et al., "Can Applications Recover from fsync
Failures?" (USENIX ATC 2020).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

Buffer = bytes | bytearray | memoryview


class DiskFile(Protocol):
    """An open file."""

    async def read(self, offset: int, size: int) -> bytes:
        """Return up to `size` bytes, fewer at the end of the file."""

    async def write(self, data: Sequence[Buffer], offset: int, *, sync: bool = False) -> None:
        """Write the buffers one after the other, starting at `offset`.

        Raises:
            OSError: For example ENOSPC or EIO. Any part of the data may have reached the disk.
        """

    async def sync(self) -> None: ...
    async def size(self) -> int: ...

    async def resize(self, size: int, *, allocate: bool = False) -> None:
        """Truncate the file, or extend it with zeros.

        Args:
            allocate: Reserve the disk blocks now. This may raise ENOSPC.
        """

    async def close(self) -> None: ...


class Disk(Protocol):
    """A directory. All names are plain file names."""

    predecessor_ended: bool
    """Whether the last process that used the directory has certainly ended. It is unknown after a
    restart of the machine: that process may run on another one, with a copy of the directory."""

    async def open(self, name: str, *, create: bool = False) -> DiskFile:
        """Open a file for reading and writing.

        Raises:
            FileNotFoundError: The file does not exist and `create` is False.
        """

    async def rename(self, old: str, new: str) -> None: ...
    async def remove(self, name: str) -> None: ...

    async def names(self) -> Sequence[str]:
        """Return the file names in the directory, sorted."""

    async def sync(self) -> None:
        """Make all creations, renames and removals so far durable."""

    async def space(self) -> tuple[float, float]:
        """Return how much of the disk is free, and its size [bytes]."""

    async def close(self) -> None:
        """Release the directory and its lock."""
