"""Simulated tables (`_kernel/storage/tables.py`), which share the fate of a `MemoryDisk`."""

import errno
from collections.abc import Callable, Mapping

from microos._kernel.storage.memory import MemoryDisk
from microos._kernel.storage.tables import JOURNAL_MAX, AppendError, LoadedTable
from microos.testing._sim.gate import Gate


class SimulatedJournal:
    """The contents of a journal, which all processes share."""

    def __init__(self, head: bytes) -> None:
        self.head = memoryview(bytearray(head))
        self.tail = bytearray()
        """Everything after the head."""
        self.tears_next_append: int | None = None
        """Set this to make the next append fail after so many bytes."""
        self.is_half_visible: Callable[[], bool] = bool
        """Decides whether a read sees only part of the last append, if that hasn't returned."""
        self.unfinished = 0
        """The size of that append."""
        self.is_removed = False

    def resize(self, size: int) -> None:
        size -= len(self.head)
        self.tail[size:] = b""
        self.tail += bytes(size - len(self.tail))
        self.unfinished = 0


class SimulatedJournalFile:
    """One process's `JournalFile`."""

    def __init__(
        self, journal: SimulatedJournal, table: SimulatedTable, disk: MemoryDisk, process: Gate
    ) -> None:
        self._journal = journal
        self._table = table
        self._disk = disk
        self._process = process

    @property
    def head(self) -> memoryview:
        head = self._journal.head
        return memoryview(bytearray(head)) if self._process.dead else head

    def append(self, data: bytes) -> int:
        journal = self._journal
        self._table.on_step()
        if self._disk.full or self._process.dead:
            raise AppendError(errno.ENOSPC, "the disk is full")
        written = data[: journal.tears_next_append]
        journal.tears_next_append = None
        journal.tail += written
        journal.unfinished = len(written)
        end = len(journal.head) + len(journal.tail)
        try:
            self._table.on_step()
        finally:
            journal.unfinished = 0
        if written != data:
            raise AppendError(errno.ENOSPC, "the disk is full")
        return end

    def read(self, offset: int, size: int) -> bytes:
        journal = self._journal
        self._table.on_step()
        visible = len(journal.tail)
        if journal.unfinished and journal.is_half_visible():
            visible -= (journal.unfinished + 1) // 2
        else:
            journal.unfinished = 0  # What one reader has seen, all later ones see.
        start, end = (max(0, each - len(journal.head)) for each in (offset, offset + size))
        data = bytes(journal.head[offset : offset + size]) + journal.tail[start : min(end, visible)]
        self._table.on_step()
        return data

    def size(self) -> int:
        self._table.on_step()
        if self._journal.is_removed:
            raise FileNotFoundError(errno.ENOENT, "its journal has been removed")
        return len(self._journal.head) + len(self._journal.tail)

    def extend(self, size: int) -> None:
        self._table.on_step()
        if not self._process.dead:
            self._journal.resize(size)
        self._table.on_step()


class SimulatedTable:
    """A `TableWriter` and its `TableReader`."""

    def __init__(self, name: str, disk: MemoryDisk, writer: Gate) -> None:
        self.name = name
        self.values: dict[bytes, bytes] = {}
        self.is_bloated = False
        """Set this to simulate a reader that has been paused for long."""
        self.journals: dict[int, SimulatedJournal] = {}
        self.on_step: Callable[[], object] = bool
        """Called around each access to the table or a journal, for a test to interleave them."""
        self._commit = 0
        self._disk = disk
        self._writer = writer
        self._power_cuts = disk.power_cuts
        self._undo: dict[bytes, bytes | None] = {}
        """What reverses the last write, unless it has been synced."""
        self._marks: set[bytes] = set()
        self._is_open = True
        self._is_disowned = False

    @property
    def has_writer(self) -> bool:
        return self._is_open and not self._writer.dead

    def write(self, changes: Mapping[bytes, bytes | None]) -> None:
        self.on_step()
        if self._disk.full:
            raise OSError(errno.ENOSPC, "the disk is full")
        if self.has_writer:
            self._undo = {key: self.values.get(key) for key in changes}
            _apply(changes, self.values)
            self._commit += 1
        self.on_step()

    def take_mark(self, key: bytes) -> bool:
        is_marked = key in self._marks
        self._marks.discard(key)
        return is_marked

    def needs_replacing(self) -> bool:
        return self.is_bloated or not self.exists()

    def is_intact(self) -> bool:
        return not self._is_disowned

    def disown(self) -> None:
        self._is_disowned |= self.has_writer

    def sync(self) -> None:
        if self.has_writer:
            self._undo = {}

    def close(self) -> None:
        self._is_open = False

    def exists(self) -> bool:
        return self.name in self._disk.tables

    def read(self, key: bytes) -> tuple[int, bytes | None]:
        self.on_step()
        result = (self._commit, self.values.get(key))
        self.on_step()
        return result

    def wait_for_write(self, latest: int, timeout: float) -> bool:
        return self.read(b"")[0] != latest  # No time passes, but a read lets others take a step.

    def mark(self, key: bytes) -> None:
        self._marks.add(key)

    def load(self) -> LoadedTable:
        """Return the contents. A power cut does the least visible harm, and loses one write."""
        if self._is_disowned:
            raise OSError("it has missed a write")
        values = dict(self.values)
        is_latest = self._disk.power_cuts == self._power_cuts
        if not is_latest:
            _apply(self._undo, values)
        return LoadedTable(values, is_latest)


class SimulatedTables:
    """One process's `TableDirectory`. Once the process has been killed, it changes nothing."""

    def __init__(self, disk: MemoryDisk, process: Gate) -> None:
        self._disk = disk
        self._process = process

    def names(self) -> list[str]:
        return sorted(self._disk.tables)

    def free_space(self) -> float:
        return 0 if self._disk.full else self._disk.capacity - self._disk.used

    def is_in_memory(self) -> bool:
        return False

    def restore_attempts(self) -> int:
        return self._disk.restore_attempts

    def set_restore_attempts(self, count: int) -> None:
        if not self._process.dead:
            self._disk.restore_attempts = count

    def create(self, name: str, size: int) -> SimulatedTable:
        table = SimulatedTable(name, self._disk, self._process)
        if not self._process.dead:
            self._disk.tables[name] = table
        return table

    def open(self, name: str) -> SimulatedTable:
        table = self._find(name)
        if not table.has_writer:
            raise OSError("its writer has exited")
        return table

    def load(self, name: str) -> LoadedTable:
        return self._find(name).load()

    def remove(self, name: str) -> None:
        if not self._process.dead and name in self._disk.tables:
            for number, journal in list(self._find(name).journals.items()):
                journal.resize(JOURNAL_MAX)
                self.remove_journal(name, number)
            del self._disk.tables[name]

    def create_journal(self, table: str, number: int, head: bytes) -> SimulatedJournalFile:
        if self._disk.full or self._process.dead:
            raise OSError(errno.ENOSPC, "the disk is full")
        self._find(table).journals[number] = SimulatedJournal(head)
        return self.open_journal(table, number, len(head))

    def open_journal(self, table: str, number: int, head_size: int) -> SimulatedJournalFile:
        found = self._find(table)
        if number not in found.journals:
            raise FileNotFoundError(errno.ENOENT, "no such journal", table)
        return SimulatedJournalFile(found.journals[number], found, self._disk, self._process)

    def remove_journal(self, table: str, number: int) -> None:
        if not self._process.dead and (journal := self._find(table).journals.pop(number, None)):
            journal.is_removed = True

    def _find(self, name: str) -> SimulatedTable:
        table = self._disk.tables.get(name)
        if not isinstance(table, SimulatedTable):
            raise FileNotFoundError(errno.ENOENT, "no such table", name)
        return table


def _apply(changes: Mapping[bytes, bytes | None], values: dict[bytes, bytes]) -> None:
    for key, value in changes.items():
        if value is None:
            values.pop(key, None)
        else:
            values[key] = value
