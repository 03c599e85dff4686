"""A table's journal (`tables.py`) as a file that is opened with `O_APPEND`.

Linux holds the inode's lock for the whole of an append or a truncation, so these have one order in
all processes. It doesn't stop a process in the middle of one, so a paused writer holds up nobody.

Source: write(2), on `O_APPEND` and the atomicity of file offsets.

Threads: any. They share a file offset, so a lock keeps each append together with reading it.
"""

import errno
import mmap
import os
from threading import Lock
from weakref import finalize

from microos._base.process.forks import close_in_children
from microos._kernel.storage.tables import AppendError

FILE_SYSTEMS = (b"ext2", b"ext3", b"ext4", b"xfs", b"tmpfs", b"overlay")
"""Where journals work. A network file system doesn't order appends, and on a copy-on-write one, a
store to the mapped head is fatal when the disk is full."""

REJECTIONS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.EBADF)
"""The errors of a write that hasn't happened. Any other may come after the data is in the file,
from a failing disk or from the application's signal handler."""

LOCK_TIMEOUT = 0.02
"""Seconds to wait for another thread's append, which may be stalled, or interrupted by a signal."""


class AppendedFile:
    """A `JournalFile`."""

    def __init__(self, path: str, head_size: int) -> None:
        self._descriptor = os.open(path, os.O_RDWR | os.O_APPEND | os.O_NOFOLLOW)
        self._finalizer = finalize(self, os.close, self._descriptor)
        self._finalizer.atexit = False  # A daemon thread may still be using it.
        close_in_children(self, AppendedFile._close)
        if self.size() < head_size:
            raise OSError("its journal has been cut short")
        self.head = memoryview(mmap.mmap(self._descriptor, head_size, trackfd=False))
        self._lock = Lock()

    def _close(self) -> None:
        self._descriptor = -1
        self._finalizer()

    def append(self, data: bytes) -> int:
        if not self._lock.acquire(True, LOCK_TIMEOUT):
            raise AppendError("another thread's append hasn't returned")
        try:
            try:
                size = os.write(self._descriptor, data)
            except OSError as error:
                if error.errno not in REJECTIONS:
                    raise
                raise AppendError(error.errno, error.strerror) from error
            if size < len(data):
                raise AppendError("the disk is full")
            return os.lseek(self._descriptor, 0, os.SEEK_CUR)
        finally:
            self._lock.release()

    def read(self, offset: int, size: int) -> bytes:
        return os.pread(self._descriptor, size, offset)

    def size(self) -> int:
        status = os.fstat(self._descriptor)
        if not status.st_nlink:
            raise FileNotFoundError("its journal has been removed")
        return status.st_size

    def extend(self, size: int) -> None:
        os.ftruncate(self._descriptor, size)
