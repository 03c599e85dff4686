"""Tables (`tables.py`) in LMDB, a B-tree in a memory-mapped file whose readers never wait.

    NAME            the B-tree, in which each value has a checksum
    NAME-lock       LMDB's list of readers
    NAME-state      digests of the contents, the identity of the files, and the readers' marks
    NAME-N-journal  what other processes have appended (`journal_file.py`)
    restoring-N     one for each attempt to restore; empty, so that it fits on a full disk

| Hazard | Remedy |
|---|---|
| LMDB can crash on a damaged file | `load` checks it in Python first; `open` needs a live writer |
| Damage can hide a key, or the last commit | the digest, which is kept outside the B-tree |
| A paused reader keeps pages from being reused | `needs_replacing` |
| A killed reader stays in the list | the next one removes it |
| A forked child would release its parent's snapshot | readers are closed before a fork |
| Touching a hole in a mapped file is fatal on a full disk | the small files have none |
| Keys have at most 511 bytes | a longer one is hashed, and continues in its record |

Source: Chu, "MDB: A Memory-Mapped Database and Backend for OpenLDAP" (LDAPCon 2011), and the
caveats in `lmdb.h`.
"""

import errno
import fcntl
import mmap
import os
import re
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property
from hashlib import sha256
from itertools import starmap
from pathlib import Path
from struct import Struct
from weakref import ref

import lmdb
from lmdb.verify import verify

from microos._base import limits
from microos._base.encoding.hashing import xxh3
from microos._base.process import platform
from microos._base.process.forks import close_in_children
from microos._kernel.storage.files import is_numbered
from microos._kernel.storage.journal_file import FILE_SYSTEMS, AppendedFile
from microos._kernel.storage.tables import JOURNAL_MAX, TABLE_PREFIX, LoadedTable

LOCK_SUFFIX = "-lock"
STATE_SUFFIX = "-state"
ATTEMPT_PREFIX = "restoring-"

_JOURNAL_SUFFIX = re.compile(r"-\d+-journal\Z")

READ_BYTES = 256 * limits.KIB
"""How much of a saved table is read at a time."""

LOCK_SIZE = 128 * limits.KIB
"""This has room for about 2,000 concurrent readers."""

POLL_INTERVAL = 0.0001
"""Seconds between looks for the next commit, which LMDB doesn't announce."""

KEY_MAX = 511
KEY_START = KEY_MAX - sha256().digest_size
"""How much of a long key precedes its hash."""

GROWTH_MAX = 4
GARBAGE_MIN = 32 * limits.MIB
"""A file is replaced once it exceeds `GROWTH_MAX` times its contents by this many bytes."""

MARKS = 512 * limits.KIB
"""The state file starts with this many marks of one byte, and ends with six 64-bit numbers."""

STATE_SIZE = MARKS + 6 * 8
DIGEST = 0
"""The XOR of all records' checksums."""
NEXT_DIGEST = 1
"""The same after the commit in progress, because the writer may be killed on either side of it."""
FILE_IDENTITY = 2
LOCK_IDENTITY = 3
MOUNT_ID = 4
IS_DAMAGED = 5
"""Set by a reader that has found a wrong checksum."""

_RECORD_HEAD = Struct("<QH")
"""A record's checksum, and how many bytes of a long key precede the value."""


class LmdbTables:
    """A `TableDirectory` in the file system."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory.resolve()

    def names(self) -> list[str]:
        names = os.listdir(self._directory)
        return sorted(name for name in names if is_numbered(name, TABLE_PREFIX))

    def free_space(self) -> float:
        usage = os.statvfs(self._directory)
        return usage.f_bavail * usage.f_frsize

    def is_in_memory(self) -> bool:
        return platform.is_in_memory(self._directory)

    def restore_attempts(self) -> int:
        count = 0
        while os.path.lexists(self._attempt_file(count)):
            count += 1
        return count

    def set_restore_attempts(self, count: int) -> None:
        recorded = self.restore_attempts()
        for number in range(recorded, count):
            _create_file(self._attempt_file(number), b"")
        for number in reversed(range(count, recorded)):
            os.unlink(self._attempt_file(number))

    def _attempt_file(self, number: int) -> str:
        return str(self._directory / f"{ATTEMPT_PREFIX}{number}")

    def create(self, name: str, size: int) -> LmdbWriter:
        with _as_os_errors():
            return LmdbWriter(self._directory / name, size)

    def open(self, name: str) -> LmdbReader:
        with _as_os_errors():
            return LmdbReader(str(self._directory / name))

    def load(self, name: str) -> LoadedTable:
        path = str(self._directory / name)
        _require_sound_structure(path)
        _, state = _map_state(path)
        values = _SavedValues(path)
        if _digest_of(values.items()) not in (state[DIGEST], state[NEXT_DIGEST]):
            raise OSError("it is damaged, or has missed a write")
        is_same_file = bool(platform.boot_id()) and state[FILE_IDENTITY] == _identity_of(path)
        return LoadedTable(values, is_latest=is_same_file and _has_stayed_mounted(path, state))

    def remove(self, name: str) -> None:
        with suppress(FileNotFoundError):
            for each in os.listdir(self._directory):
                if each.startswith(name) and _JOURNAL_SUFFIX.match(each, len(name)):
                    os.truncate(self._directory / each, JOURNAL_MAX)
        (self._directory / name).unlink(missing_ok=True)
        # This also finds the files that a crash has left behind in the middle of a removal.
        with suppress(OSError):
            names = os.listdir(self._directory)
            for each in names:
                table = each.removesuffix(LOCK_SUFFIX).removesuffix(STATE_SUFFIX)
                table = _JOURNAL_SUFFIX.sub("", table)
                if is_numbered(table, TABLE_PREFIX) and table not in names:
                    (self._directory / each).unlink()

    def create_journal(self, table: str, number: int, head: bytes) -> AppendedFile | None:
        if self._file_system not in FILE_SYSTEMS:
            return None
        _create_file(self._journal_path(table, number), head)
        return self.open_journal(table, number, len(head))

    def open_journal(self, table: str, number: int, head_size: int) -> AppendedFile:
        return AppendedFile(self._journal_path(table, number), head_size)

    def remove_journal(self, table: str, number: int) -> None:
        with suppress(FileNotFoundError):
            os.unlink(self._journal_path(table, number))

    def _journal_path(self, table: str, number: int) -> str:
        return str(self._directory / f"{table}-{number}-journal")

    @cached_property
    def _file_system(self) -> bytes:
        return platform.file_system_of(self._directory)


class _SavedValues(Mapping[bytes, bytes]):
    """The contents of a table whose writer has exited, read from the file on demand."""

    def __init__(self, path: str) -> None:
        self._path = path
        # `verify` overlooks a large value that is cut short, and reading past the end is fatal.
        # Being short is no proof of damage, because LMDB doesn't write pages that it has freed.
        with self._open() as environment:
            size = (environment.info()["last_pgno"] + 1) * environment.stat()["psize"]
        if os.stat(path).st_size < size:
            os.truncate(path, size)

    @contextmanager
    def _open(self) -> Iterator[lmdb.Environment]:
        # Nobody writes to it any longer, so its lock file doesn't matter.
        with (
            _as_os_errors(),
            lmdb.open(self._path, subdir=False, readonly=True, lock=False) as environment,
        ):
            yield environment

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __iter__(self) -> Iterator[bytes]:
        return (key for key, _ in self.items())

    def __getitem__(self, key: bytes) -> bytes:
        stored_key, _ = _split(key)
        with self._open() as environment, environment.begin() as transaction:
            record = transaction.get(stored_key)
            if record is None:
                raise KeyError(key)
            return _item_of(stored_key, record)[1]

    def items(self) -> Iterator[tuple[bytes, bytes]]:  # type: ignore[override]
        start: bytes | None = b""
        while start is not None:
            batch, start = self._read_from(start)
            yield from batch.items()

    def _read_from(self, start: bytes) -> tuple[dict[bytes, bytes], bytes | None]:
        """Return a batch of items, and the stored key at which the next one starts, if any."""
        batch: dict[bytes, bytes] = {}
        size = 0
        # Map the file anew each time, or all of it would end up in this process's resident set.
        with self._open() as environment, environment.begin() as transaction:
            cursor = transaction.cursor()
            if not cursor.set_range(start):
                return batch, None
            for stored_key, record in cursor:
                if size >= READ_BYTES:
                    return batch, bytes(stored_key)
                key, value = _item_of(stored_key, record)
                batch[key] = value
                size += len(stored_key) + len(record)
        return batch, None


class LmdbWriter:
    """A `TableWriter`."""

    def __init__(self, path: Path, size: int) -> None:
        self.name = path.name
        self._path = str(path)
        self._content_size = 0

        _create_file(self._path + LOCK_SUFFIX, bytes(LOCK_SIZE))
        _create_file(self._path + STATE_SUFFIX, bytes(STATE_SIZE))
        self._marks, self._state = _map_state(self._path)

        with ExitStack() as on_failure:
            self._state_file = on_failure.enter_context(open(self._path + STATE_SUFFIX, "r+b", 0))
            fcntl.flock(self._state_file, fcntl.LOCK_EX)  # See `_require_live_writer`.
            _create_file(self._path, b"")
            self._environment = on_failure.enter_context(
                lmdb.open(self._path, subdir=False, map_size=_map_size_for(size), sync=False)
            )
            self._file = on_failure.enter_context(path.open("rb", buffering=0))
            self._statuses = self._stat_files()
            platform.tag_in_memory(self._file.fileno())
            self._state[MOUNT_ID] = platform.mount_id(self._path)
            # Readers stay away until now, so that none can be paused while we wait for its lock.
            self._state[FILE_IDENTITY] = _identity_of(self._path)
            self._state[LOCK_IDENTITY] = _identity_of(self._path + LOCK_SUFFIX)
            on_failure.pop_all()
        close_in_children(self, lambda writer: writer._state_file.close())

    def write(self, changes: Mapping[bytes, bytes | None]) -> None:
        state = self._state
        digest = state[DIGEST]
        try:
            with self._environment.begin(write=True) as transaction:
                for key, value in changes.items():
                    stored_key, rest_of_key = _split(key)
                    if value is None:
                        old_record = transaction.pop(stored_key)
                    else:
                        checksum = xxh3(value, xxh3(key))
                        record = _RECORD_HEAD.pack(checksum, len(rest_of_key)) + rest_of_key + value
                        old_record = transaction.replace(stored_key, record)
                        digest ^= checksum
                        self._content_size += len(stored_key) + len(record)
                    if old_record is not None:
                        digest ^= int.from_bytes(old_record[:8], "little")
                        self._content_size -= len(stored_key) + len(old_record)
                state[NEXT_DIGEST] = digest
        except lmdb.Error as error:
            raise OSError(str(error)) from error
        state[DIGEST] = digest

    def take_mark(self, key: bytes) -> bool:
        index = xxh3(key) % MARKS
        if not self._marks[index]:
            return False
        self._marks[index] = 0
        return True

    def needs_replacing(self) -> bool:
        """Return whether a file is gone, swapped, cut short or damaged, or the tree is bloated."""
        try:
            statuses = self._stat_files()
        except OSError:
            return True
        for before, now in zip(self._statuses, statuses, strict=True):
            if now.st_ino != before.st_ino or now.st_size < before.st_size:
                return True
        self._statuses = statuses
        # The first file is the B-tree, which grows while a paused reader holds on to old pages.
        is_bloated = statuses[0].st_size > GROWTH_MAX * self._content_size + GARBAGE_MIN
        return is_bloated or bool(self._state[IS_DAMAGED])

    def _stat_files(self) -> list[os.stat_result]:
        return [os.stat(self._path + suffix) for suffix in ("", LOCK_SUFFIX, STATE_SUFFIX)]

    def is_intact(self) -> bool:
        try:
            records = self._environment.begin().cursor()
            return _digest_of(starmap(_item_of, records)) == self._state[DIGEST]
        except lmdb.Error:
            return False

    def disown(self) -> None:
        # Zero the state with `pwrite`. On a full copy-on-write file system, writing to the memory
        # map instead would kill the process.
        with suppress(OSError):
            os.pwrite(self._state_file.fileno(), bytes(STATE_SIZE - MARKS), MARKS)

    def sync(self) -> None:
        platform.sync_file(self._file.fileno())
        self._marks.flush()
        platform.sync_file(self._state_file.fileno())

    def close(self) -> None:
        self._state_file.close()
        self._environment.close()
        self._file.close()


class LmdbReader:
    """A `TableReader`."""

    def __init__(self, path: str) -> None:
        self._path = os.fsencode(path)
        _require_live_writer(path)
        self._marks, self._state = _map_state(path)
        # With another lock file than the writer's, we would never see a new commit.
        identities = (_identity_of(path), _identity_of(path + LOCK_SUFFIX))
        if identities != (self._state[FILE_IDENTITY], self._state[LOCK_IDENTITY]):
            raise OSError("its writer has other files, or another clock")

        # A spare transaction keeps its place in the list of readers, which saves taking a mutex.
        environment = lmdb.open(
            path, subdir=False, readonly=True, map_size=0, max_spare_txns=1, mode=0o600
        )
        environment.reader_check()
        self._environment: lmdb.Environment | None = environment
        _readers.add(ref(self, _readers.discard))

    def exists(self) -> bool:
        return self._environment is not None and os.access(self._path, os.F_OK)

    def read(self, key: bytes) -> tuple[int, bytes | None]:
        environment = self._environment
        if environment is None:
            raise OSError("it was closed for a fork")
        stored_key, rest_of_key = _split(key)
        try:
            transaction = environment.begin()  # Dropping it ends it.
            commit = transaction.id()
            record = transaction.get(stored_key)
        except lmdb.Error as error:
            raise OSError(str(error)) from error
        if record is None:
            return commit, None
        value = bytes(record[_RECORD_HEAD.size + len(rest_of_key) :])
        if int.from_bytes(record[:8], "little") != xxh3(value, xxh3(key)):
            self._state[IS_DAMAGED] = 1
            raise OSError("a value is damaged")
        return commit, value

    def wait_for_write(self, latest: int, timeout: float) -> bool:
        deadline = time.monotonic() + timeout
        while time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL)
            if self.read(b"any key")[0] != latest:
                return True
        return False

    def mark(self, key: bytes) -> None:
        index = xxh3(key) % MARKS
        if not self._marks[index]:  # Writing it again would make the page dirty.
            self._marks[index] = 1


_readers: set[ref[LmdbReader]] = set()


def _close_readers() -> None:
    """Drop each reader's environment, which closes with its last reference.

    A thread that is reading keeps it open. In the child, that thread never runs again, so the
    environment leaks there, and the parent's place in the list of readers is left alone.
    """
    for reference in _readers.copy():
        if reader := reference():
            reader._environment = None


os.register_at_fork(before=_close_readers)


def _map_size_for(size: int) -> int:
    """Return how many addresses to reserve, which leaves room to grow during a replacement."""
    wanted = 4 * (GROWTH_MAX * size + GARBAGE_MIN)
    return int(min(wanted, platform.address_space_limit() / 8))


def _split(key: bytes) -> tuple[bytes, bytes]:
    """Return the key to use in LMDB, and the rest of a key that is too long for it."""
    if len(key) < KEY_MAX:
        return key, b""
    return key[:KEY_START] + sha256(key).digest(), key[KEY_START:]


def _item_of(stored_key: bytes | memoryview, record: bytes | memoryview) -> tuple[bytes, bytes]:
    key = bytes(stored_key)
    value_start = _RECORD_HEAD.size + int.from_bytes(record[8:10], "little")
    if len(key) == KEY_MAX:
        key = key[:KEY_START] + record[_RECORD_HEAD.size : value_start]
    return key, bytes(record[value_start:])


def _digest_of(items: Iterable[tuple[bytes, bytes]]) -> int:
    digest = 0
    for key, value in items:
        digest ^= xxh3(value, xxh3(key))
    return digest


def _require_sound_structure(path: str) -> None:
    try:
        problems = verify(path, subdir=False)  # type: ignore[no-untyped-call]
    except OSError:
        raise  # Its number tells whether the file is to blame.
    except Exception as error:  # Whatever it stumbles over, the node must start.
        problems = [str(error)]
    if problems:
        raise OSError(f"it is damaged or in another format ({problems[0]})")


def _require_live_writer(path: str) -> None:
    """Raise unless the writer holds its lock. Without it, anything may have befallen the file."""
    with open(path + STATE_SUFFIX, "rb", buffering=0) as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return
    raise OSError("its writer has exited")


def _has_stayed_mounted(path: str, state: memoryview) -> bool:
    mount_id = platform.mount_id(path)
    if mount_id and state[MOUNT_ID]:
        return mount_id == state[MOUNT_ID]
    # Fall back on a tag that Linux keeps only in memory, and so loses on unmounting. This may give
    # a false alarm, because the tag is also lost when Linux shrinks its caches.
    return not platform.has_lost_tag(path)


def _identity_of(path: str) -> int:
    """Return a number that differs for a copy, after a reboot, and on another clock."""
    status = os.stat(path)
    return xxh3(f"{platform.clock_id()} {status.st_dev} {status.st_ino}".encode())


def _create_file(path: str, contents: bytes) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with open(descriptor, "wb") as file:
        file.write(contents)


def _map_state(path: str) -> tuple[mmap.mmap, memoryview]:
    """Map a table's state file. Return all of it, and a view of the 64-bit numbers at its end."""
    descriptor = os.open(path + STATE_SUFFIX, os.O_RDWR | os.O_NOFOLLOW)
    try:
        if os.fstat(descriptor).st_size != STATE_SIZE:
            raise OSError("its state file is damaged")
        mapped = mmap.mmap(descriptor, STATE_SIZE)
    finally:
        os.close(descriptor)
    return mapped, memoryview(mapped)[MARKS:].cast("Q")


@contextmanager
def _as_os_errors() -> Iterator[None]:
    try:
        yield
    except lmdb.Error as error:
        # It has the system's message, but not its number.
        for number in errno.errorcode:
            if str(error).endswith(f": {os.strerror(number)}"):
                raise OSError(number, str(error)) from error
        raise OSError(str(error)) from error
