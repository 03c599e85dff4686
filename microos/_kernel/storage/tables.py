"""The interface to *tables*: files that map bytes to bytes, with one writer and many readers.

    the directory's member ── write ──▶ table ◀── read ── other processes on the machine

A write is atomic, and readers see it as soon as it returns. It isn't synced, so it survives the
death of every process, but not a power cut. Only the process that has created a table writes to it.

Other processes may append to a table's *journals* instead, which last as long as its writes do.

The calls are synchronous, because they take microseconds. Every failure is an `OSError`.
`lmdb_tables.py` implements the interface, and `testing/_sim/tables.py` simulates it.
"""

from collections.abc import Mapping
from typing import NamedTuple, Protocol

from microos._base import limits

TABLE_PREFIX = "keys-"
"""A table's name is this, followed by two numbers (see `is_numbered`)."""

JOURNAL_MAX = 4 * limits.MIB
"""Nothing counts that reaches this offset, so extending a journal to it shuts out all writers."""


class AppendError(OSError):
    """An append has certainly not written its last byte, although it may have written others."""


class JournalFile(Protocol):
    """A file that many processes append to. It is thread-safe, and closes with its last reference.

    Appends and `extend` have one order. A reader may see the first part of an append in progress.
    """

    @property
    def head(self) -> memoryview:
        """The first bytes of the file, which all processes share and may change."""

    def append(self, data: bytes) -> int:
        """Add to the file, and return the offset at which `data` ends, or raise `AppendError`.

        After any other `OSError`, all of `data` may be in the file.
        """

    def read(self, offset: int, size: int) -> bytes:
        """Return `size` bytes, or fewer at the end of the file."""

    def size(self) -> int:
        """Return the file's size, or raise if it has been removed."""

    def extend(self, size: int) -> None:
        """Set the file's size, filling it with zeros. This works on a full disk."""


class TableWriter(Protocol):
    """A table that this process has created."""

    name: str

    def write(self, changes: Mapping[bytes, bytes | None]) -> None:
        """Store all of the values or none. None deletes a key."""

    def take_mark(self, key: bytes) -> bool:
        """Return whether a reader has marked a key since the last call. Keys may share a mark."""

    def needs_replacing(self) -> bool:
        """Return whether the file is mostly garbage, or is known to be damaged or gone."""

    def is_intact(self) -> bool:
        """Check all of the contents. This blocks, so call it through `Runtime.work`."""

    def disown(self) -> None:
        """Make `load` reject the table, even if it turns up again after its removal."""

    def sync(self) -> None:
        """Make the table durable. This blocks, so call it through `Runtime.work`."""

    def close(self) -> None: ...


class TableReader(Protocol):
    """Another process's table. It is thread-safe, and closes with its last reference."""

    def exists(self) -> bool:
        """Return false if the table has been removed, or must be opened again."""

    def read(self, key: bytes) -> tuple[int, bytes | None]:
        """Return a number that identifies the latest write, and the key's value after it."""

    def wait_for_write(self, latest: int, timeout: float) -> bool:
        """Block until `read` gives another number than `latest`, and return whether it does."""

    def mark(self, key: bytes) -> None:
        """Let the writer know that a key is in use."""


class LoadedTable(NamedTuple):
    """The contents of a table as they were after one of its writes."""

    values: Mapping[bytes, bytes]
    """A view of the file, which keeps nothing in memory. Use `items` to read all of it."""
    is_latest: bool
    """Whether that was certainly the last write, and `Clock.timer` has kept running since."""


class TableDirectory(Protocol):
    """The tables in a data directory."""

    def names(self) -> list[str]:
        """Return the names of the tables, sorted."""

    def free_space(self) -> float:
        """Return the bytes that are available on the disk."""

    def is_in_memory(self) -> bool:
        """Return whether the files take up memory that the system can't reclaim, as on a tmpfs."""

    def restore_attempts(self) -> int:
        """Return the number that any process has last given to `set_restore_attempts`, or 0."""

    def set_restore_attempts(self, count: int) -> None:
        """Record a small number that outlives this process. This needs no space on the disk."""

    def create(self, name: str, size: int) -> TableWriter:
        """Create an empty table for up to `size` bytes of keys and values."""

    def open(self, name: str) -> TableReader:
        """Open a table whose writer is running, and has the same `Clock.timer` as this process."""

    def load(self, name: str) -> LoadedTable:
        """Check a table that may be damaged. This blocks, so call it through `Runtime.work`."""

    def remove(self, name: str) -> None:
        """Remove a table if it exists. This works on a full disk.

        Its journals are extended to `JOURNAL_MAX` first, and removed last.
        """

    def create_journal(self, table: str, number: int, head: bytes) -> JournalFile | None:
        """Create a journal that begins with `head`, or return None if the file system is unfit."""

    def open_journal(self, table: str, number: int, head_size: int) -> JournalFile: ...

    def remove_journal(self, table: str, number: int) -> None:
        """Remove a journal if it exists."""
