"""Simulated tables (`_kernel/storage/tables.py`), which share the fate of a `MemoryDisk`."""

import errno
from collections.abc import Mapping

from microos._kernel.storage.memory import MemoryDisk
from microos._kernel.storage.tables import LoadedTable
from microos.testing._sim.gate import Gate


class SimulatedTable:
    """A `TableWriter` and its `TableReader`."""

    def __init__(self, name: str, disk: MemoryDisk, writer: Gate) -> None:
        self.name = name
        self.values: dict[bytes, bytes] = {}
        self.is_bloated = False
        """Set this to simulate a reader that has been paused for long."""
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
        if self._disk.full:
            raise OSError(errno.ENOSPC, "the disk is full")
        if self.has_writer:
            self._undo = {key: self.values.get(key) for key in changes}
            _apply(changes, self.values)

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

    def get(self, key: bytes) -> bytes | None:
        return self.values.get(key)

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
        if not self._process.dead:
            self._disk.tables.pop(name, None)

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
