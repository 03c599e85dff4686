"""An in-memory disk that distinguishes durable data from data that is merely visible.

This disk stores the files of nodes that have no data directory, and the simulator uses it to inject
disk faults. A `MemoryDisk` represents the device and outlives the processes that use it. Each
process obtains its own handle by calling `attach()`. Unsynced changes are recorded in order:

    write ──▶ visible ──(sync)──▶ durable       file contents
    create, rename, remove ──(Disk.sync)──▶     directory entries

`crash` models power loss. An unsynced write may be persisted, lost, truncated at any byte, or left
with some of its 512-byte sectors missing. It may also extend the file with zeros without storing
any data. Writes may reach the disk in any order, and an unsynced directory change is either
persisted or lost. After a failed sync, the data remains visible until the next crash, but no later
sync makes it durable (see `disk.py`). `kill` terminates the process without a power loss, so all of
the process's writes remain visible.

To inject faults:

- Set the `before` hook, which is awaited before each operation and can delay the operation or raise
  `OSError`.
- Set `full` to fail every operation that needs more space, or `capacity` to limit the total size of
  the files.

If no `before` hook is set, operations complete without yielding to the event loop.
"""

import errno
from collections.abc import Awaitable, Callable, Mapping, Sequence
from itertools import pairwise
from math import inf

import msgspec

from microos._base.types import RandomSource
from microos._kernel.storage.disk import Buffer
from microos.errors import StorageError

SECTOR = 512

_FATES = ("lost", "kept", "truncated", "holes", "extended")
"""What a power loss can do to an unsynced write. The last two lose some of its sectors."""

_FATES_THAT_KEEP_A_RESIZE = ("kept", "holes")
"""A resize is atomic, so it is either kept or lost. All that matters is how many fates keep it."""


class _WriteOp(msgspec.Struct, frozen=True):
    offset: int
    data: bytes


class _ResizeOp(msgspec.Struct, frozen=True):
    size: int


class _CreateOp(msgspec.Struct, frozen=True):
    name: str
    inode: _Inode


class _RenameOp(msgspec.Struct, frozen=True):
    old: str
    new: str


class _RemoveOp(msgspec.Struct, frozen=True):
    name: str


class MemoryDisk:
    """A simulated disk with a single directory, used by one process at a time."""

    def __init__(self) -> None:
        self.before: Callable[[str, str], Awaitable[None]] | None = None
        """A fault injection hook, which is awaited with (operation, name) before each operation.

        The hook can raise `OSError` to make the operation fail. The file operations are `open`,
        `read`, `write`, `sync`, `resize` and `close`. The directory operations are `rename`,
        `remove`, `names` and `syncdir`; for the last two, the name is empty. A write with
        `sync=True` counts as a `write` followed by a `sync`.
        """
        self.full = False
        """If true, every operation that needs more space fails with ENOSPC."""
        self.capacity = inf
        """Limit on the total size of all files, in bytes."""
        self.restore_attempts = 0
        """The simulator's `TableDirectory.restore_attempts`."""
        self.tables: dict[str, object] = {}
        """The simulator's tables (`testing/_sim/tables.py`), which aren't made of bytes."""
        self.power_cuts = 0
        self._names: dict[str, _Inode] = {}
        self._durable: dict[str, _Inode] = {}
        self._unsynced: list[_CreateOp | _RenameOp | _RemoveOp] = []
        self._owner: MemoryHandle | None = None
        self._was_killed = False
        """Whether the previous process exited without a simulated power loss."""

    def attach(self) -> MemoryHandle:
        """Return a handle for a new process.

        Raises:
            StorageError: With reason `locked`, if another process is using the disk.
        """
        if self._owner is not None:
            raise StorageError(
                "the in-memory disk is in use by another process; stop that process first",
                reason="locked",
            )
        self._owner = MemoryHandle(self, predecessor_ended=self._was_killed)
        return self._owner

    def kill(self) -> None:
        """Simulate killing the process. Its handle becomes invalid, but its writes survive."""
        self._owner = None
        self._was_killed = True

    def crash(self, random: RandomSource) -> None:
        """Simulate power loss. Each unsynced change is kept, lost or torn at random."""
        self._owner = None
        self._was_killed = False
        self.power_cuts += 1
        for change in self._unsynced:
            if random.random() < 0.5:
                _apply_to_names(self._durable, change)
        self._unsynced.clear()
        for _, inode in sorted(self._durable.items()):
            inode.power_loss(random)
        self._names = dict(self._durable)

    @property
    def used(self) -> int:
        """The total size of all files, in bytes."""
        return sum(len(inode.seen) for inode in self._names.values())

    def durable(self) -> dict[str, bytes]:
        """Return the contents of each file as they would be if all unsynced changes were lost."""
        return {name: bytes(inode.durable) for name, inode in sorted(self._durable.items())}

    def seen(self) -> dict[str, bytes]:
        """Return the contents of each file as a process would read them now."""
        return {name: bytes(inode.seen) for name, inode in sorted(self._names.items())}

    def add(self, name: str, data: bytes) -> None:
        """Create a file atomically and durably, as a process that hasn't attached the disk.

        Raises:
            OSError: With ENOSPC, if the file doesn't fit.
        """
        if self.full or self.used + len(data) > self.capacity:
            raise OSError(errno.ENOSPC, "no space left on device", name)
        self._names[name] = self._durable[name] = _Inode(data)

    def restore(self, files: Mapping[str, bytes]) -> None:
        """Detach the process and replace all files, for example with an old backup."""
        self._owner = None
        self._was_killed = False
        self._unsynced.clear()
        self.tables = {}
        self._durable = {name: _Inode(data) for name, data in files.items()}
        self._names = dict(self._durable)

    def check(self) -> None:
        """Assert that visible and durable data are equal wherever no changes are unsynced."""
        if not self._unsynced:
            assert self._names.keys() == self._durable.keys()
        for inode in self._names.values():
            if not inode.unsynced and not inode.sync_failed:
                assert inode.seen == inode.durable


class MemoryHandle:
    """A process's handle to a `MemoryDisk`. It is invalidated by `crash`, `kill` or `close`."""

    def __init__(self, memory_disk: MemoryDisk, *, predecessor_ended: bool) -> None:
        self._memory_disk = memory_disk
        self.predecessor_ended = predecessor_ended

    async def open(self, name: str, *, create: bool = False) -> MemoryFile:
        memory_disk = await self._begin_operation("open", name)
        inode = memory_disk._names.get(name)
        if inode is None:
            if not create:
                raise FileNotFoundError(errno.ENOENT, "no such file", name)
            self._require_space(name)
            inode = memory_disk._names[name] = _Inode()
            memory_disk._unsynced.append(_CreateOp(name, inode))
        return MemoryFile(self, name, inode)

    async def rename(self, old: str, new: str) -> None:
        memory_disk = await self._begin_operation("rename", old)
        self._change(memory_disk, old, _RenameOp(old, new))

    async def remove(self, name: str) -> None:
        memory_disk = await self._begin_operation("remove", name)
        self._change(memory_disk, name, _RemoveOp(name))

    async def names(self) -> Sequence[str]:
        memory_disk = await self._begin_operation("names", "")
        return sorted(memory_disk._names)

    async def space(self) -> tuple[float, float]:
        memory_disk = await self._begin_operation("space", "")
        free = 0 if memory_disk.full else memory_disk.capacity - memory_disk.used
        return free, memory_disk.capacity

    async def sync(self) -> None:
        memory_disk = await self._begin_operation("syncdir", "")
        memory_disk._durable = dict(memory_disk._names)
        memory_disk._unsynced.clear()

    async def close(self) -> None:
        if self._memory_disk._owner is self:
            self._memory_disk._owner = None

    @staticmethod
    def _change(memory_disk: MemoryDisk, name: str, change: _RenameOp | _RemoveOp) -> None:
        if name not in memory_disk._names:
            raise FileNotFoundError(errno.ENOENT, "no such file", name)
        _apply_to_names(memory_disk._names, change)
        memory_disk._unsynced.append(change)

    async def _begin_operation(self, operation: str, name: str) -> MemoryDisk:
        """Await the `before` hook, and return the disk if the process is still attached."""
        assert "/" not in name
        self._require_attached()
        if self._memory_disk.before is not None:
            await self._memory_disk.before(operation, name)
            self._require_attached()
        return self._memory_disk

    def _require_attached(self) -> None:
        if self._memory_disk._owner is not self:
            raise OSError(errno.EBADF, "the disk was closed, or its process has exited")

    def _require_space(self, name: str, more: int = 0) -> None:
        """Raise ENOSPC unless the disk has space for `more` additional bytes."""
        if self._memory_disk.full or self._memory_disk.used + more > self._memory_disk.capacity:
            raise OSError(errno.ENOSPC, "no space left on the in-memory disk", name)


class MemoryFile:
    """An open file."""

    def __init__(self, handle: MemoryHandle, name: str, inode: _Inode) -> None:
        self._handle = handle
        self._name = name
        self._inode = inode
        self._closed = False

    async def read(self, offset: int, size: int) -> bytes:
        await self._begin_operation("read")
        return self._inode.seen.read(offset, size)

    async def write(self, data: Sequence[Buffer], offset: int, *, sync: bool = False) -> None:
        await self._begin_operation("write")
        written = _WriteOp(offset, b"".join(data))
        more = offset + len(written.data) - len(self._inode.seen)
        if more > 0:
            self._handle._require_space(self._name, more)
        self._inode.apply(written)
        if sync:
            await self.sync()

    def write_hint(self, data: bytes) -> None:
        # Simulate the worst case: the hint is durable before the writes that it describes.
        if not self._closed and self._handle._memory_disk._owner is self._handle:
            self._inode.apply(_WriteOp(0, data))
            self._inode.sync()

    async def sync(self) -> None:
        try:
            await self._begin_operation("sync")
        except OSError:
            self._inode.fail_sync()
            raise
        self._inode.sync()

    async def size(self) -> int:
        await self._begin_operation("read")
        return len(self._inode.seen)

    async def resize(self, size: int, *, allocate: bool = False) -> None:
        await self._begin_operation("resize")
        more = size - len(self._inode.seen)
        if more > 0 and allocate:
            self._handle._require_space(self._name, more)
        self._inode.apply(_ResizeOp(size))

    async def close(self) -> None:
        self._closed = True

    async def _begin_operation(self, operation: str) -> None:
        if self._closed:
            raise OSError(errno.EBADF, "the file is closed", self._name)
        await self._handle._begin_operation(operation, self._name)


class _SparseBytes:
    """File contents, stored without allocating memory for trailing zeros."""

    __slots__ = ("_data", "_size")

    def __init__(self, data: bytes = b"") -> None:
        self._data = bytearray(data)
        self._size = len(data)

    def __len__(self) -> int:
        return self._size

    def __bytes__(self) -> bytes:
        return self.read(0, self._size)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _SparseBytes) and bytes(self) == bytes(other)

    def copy(self) -> _SparseBytes:
        copy = _SparseBytes()
        copy._data = bytearray(self._data)
        copy._size = self._size
        return copy

    def read(self, offset: int, size: int) -> bytes:
        end = min(offset + size, self._size)
        return bytes(self._data[offset:end]).ljust(end - offset, b"\0")

    def apply(self, change: _WriteOp | _ResizeOp) -> None:
        match change:
            case _WriteOp(offset=offset, data=written):
                if offset > len(self._data):
                    self._data.extend(bytes(offset - len(self._data)))
                self._data[offset : offset + len(written)] = written
                self._size = max(self._size, offset + len(written))
            case _ResizeOp(size=size):
                del self._data[size:]
                self._size = size


class _Inode:
    """The contents and sync state of a file, independent of its name."""

    __slots__ = ("durable", "seen", "sync_failed", "unsynced")

    def __init__(self, data: bytes = b"") -> None:
        self.durable = _SparseBytes(data)
        self.seen = _SparseBytes(data)
        self.unsynced: list[_WriteOp | _ResizeOp] = []
        self.sync_failed: list[_WriteOp | _ResizeOp] = []
        """Changes whose sync failed. They remain visible, and a crash may keep or lose them."""

    def apply(self, change: _WriteOp | _ResizeOp) -> None:
        self.seen.apply(change)
        self.unsynced.append(change)

    def sync(self) -> None:
        for change in self.unsynced:
            self.durable.apply(change)
            if change == _ResizeOp(0):
                # The file starts over, so a power loss can't bring back what failed before.
                self.sync_failed.clear()
        self.unsynced.clear()

    def fail_sync(self) -> None:
        self.sync_failed += self.unsynced
        self.unsynced.clear()

    def power_loss(self, random: RandomSource) -> None:
        changes = [*self.sync_failed, *self.unsynced]
        if random.random() < 0.5:
            random.shuffle(changes)
        for change in changes:
            for surviving in _after_power_loss(change, random):
                self.durable.apply(surviving)
        self.unsynced.clear()
        self.sync_failed.clear()
        self.seen = self.durable.copy()


def _apply_to_names(names: dict[str, _Inode], change: _CreateOp | _RenameOp | _RemoveOp) -> None:
    match change:
        case _CreateOp(name=name, inode=inode):
            names[name] = inode
        case _RenameOp(old=old, new=new):
            # The simulated power loss may also have discarded the creation of `old`.
            if old in names:
                names[new] = names.pop(old)
        case _RemoveOp(name=name):
            names.pop(name, None)


def _after_power_loss(
    change: _WriteOp | _ResizeOp, random: RandomSource
) -> Sequence[_WriteOp | _ResizeOp]:
    """Return the parts of an unsynced change that remain after power loss."""
    fate = _FATES[random.randrange(len(_FATES))]
    if isinstance(change, _ResizeOp):
        return [change] if fate in _FATES_THAT_KEEP_A_RESIZE else []

    if fate == "lost":
        return []
    if fate == "kept":
        return [change]
    if fate == "truncated":
        length = random.randrange(len(change.data) + 1)
        return [_WriteOp(change.offset, change.data[:length])]
    if fate == "holes":
        return _surviving_sectors(change, random)

    # The new file size was persisted, whatever became of the data. An empty write at the end
    # extends the file with zeros.
    assert fate == "extended"
    extension = _WriteOp(change.offset + len(change.data), b"")
    return [extension, *_surviving_sectors(change, random)]


def _surviving_sectors(write: _WriteOp, random: RandomSource) -> list[_WriteOp]:
    """Keep or lose each sector of a write, independently of the others."""
    return [sector for sector in _sectors(write.offset, write.data) if random.random() < 0.5]


def _sectors(offset: int, data: bytes) -> list[_WriteOp]:
    """Split a write at the sector boundaries of the file."""
    first = SECTOR - offset % SECTOR
    cuts = [0, *range(first, len(data), SECTOR), len(data)]
    return [_WriteOp(offset + start, data[start:end]) for start, end in pairwise(cuts)]
