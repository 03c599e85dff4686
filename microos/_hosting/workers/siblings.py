"""How the processes that share a directory locate it and discover each other.

    DIRECTORY/lock                 held by the process that runs the directory's member
    DIRECTORY/served               exists once a process with services has used the directory
    DIRECTORY/workers/             locked briefly to add or remove a process record
    DIRECTORY/workers/PID-RANDOM   a process's `ProcessRecord`, locked while its node is open
    DIRECTORY/workers/spare-N      a blank file, which keeps room for a future process record
    DIRECTORY/workers/NAME.lock    held by a companion (`_hosting/companions/companion.py`)

The directory is `data_dir`. If that setting is absent, a server's workers share a temporary
directory under the user's private runtime directory (`_kernel/net/local.py`). Its name is derived
from the workers' parent process and services.

The OS releases a lock when the process that holds it exits, even after a crash. A process record is
therefore live for exactly as long as it is locked, and neither a reused PID nor a leftover file can
be mistaken for a running worker.

The lock also proves that no code runs under the worker's leases any longer:

    exclusive   the node is open, or a child that runs its tasks has yet to die
    shared      the node has closed, but left application code running (`keep_in_use`)
    unlocked    all of that has ended, provided that the file is the original (`lock_fingerprint`)
"""

import fcntl
import hashlib
import os
import shutil
import sys
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager, asynccontextmanager, closing, suppress
from itertools import count, filterfalse
from pathlib import Path
from typing import Literal, Self

import msgspec
import trio

from microos._base.process import platform
from microos._base.process.forks import close_in_children
from microos._hosting.servers import gunicorn
from microos._kernel.net.local import WORKERS_DIRECTORY, private_directory, process_record_files
from microos._kernel.storage.system import DiskThread, SystemDisk, lock_fingerprint
from microos._kernel.workers.registry import ProcessRecord, ProcessRecords, WorkerRegistry
from microos.errors import StorageError
from microos.settings import Settings

SERVED = "served"
"""Marks a directory as an application's, so that scripts may enqueue tasks and relay in it."""

SPARES = 8
SPARE_SIZE = 4096

READ_ATTEMPTS = 3
"""How often to read a record that seems garbled, because it may be in the middle of a write.

Readers take no lock, since one that is paused or holds its GIL would then block all the others.
"""

TEST_RUNNERS = ("django.test.runner", "nose2.plugins.mp", "unittest_parallel")
"""Test runner modules, whose child processes look like workers but must not share a cluster."""


class UninheritedFile:
    """An open file that forked children don't inherit, because they would keep its lock alive."""

    def __init__(self, path: Path, flags: int = os.O_RDONLY) -> None:
        self.number = os.open(path, flags | os.O_CLOEXEC, 0o600)
        close_in_children(self, UninheritedFile.close)

    @classmethod
    def adopt(cls, number: int) -> Self:
        """Wrap a descriptor that this process has inherited."""
        file = cls.__new__(cls)
        file.number = number
        os.set_inheritable(number, False)
        close_in_children(file, UninheritedFile.close)
        return file

    def is_locked(self, *, even_shared: bool = False) -> bool:
        """Return whether the file is locked exclusively through another descriptor."""
        mode = fcntl.LOCK_EX if even_shared else fcntl.LOCK_SH
        try:
            fcntl.flock(self.number, mode | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        fcntl.flock(self.number, fcntl.LOCK_UN)
        return False

    def close(self) -> None:
        # Forget the number first, so that a fork can't close it again after it has been reused.
        number = self.number
        self.number = -1
        if number >= 0:
            os.close(number)


class SiblingRegistry(WorkerRegistry):
    """The registry of real processes, which keeps each process record in a locked file."""

    def __init__(self, directory: Path, own: ProcessRecord, *, is_temporary: bool) -> None:
        super().__init__(directory, own)
        self._folder = directory / WORKERS_DIRECTORY
        self._path = self._folder / f"{own.pid}-{os.urandom(8).hex()}"
        self._file: UninheritedFile | None = None
        self._reader: DiskThread | None = None
        """Polling in trio's threads would keep a handler's thread, and its connections, alive."""
        self._writing = threading.Lock()
        self._is_temporary = is_temporary
        self._stays_in_use = False
        self.recent_pids: set[int] = set()
        """The processes that have had a node here, and were still running when last checked."""

    @asynccontextmanager
    async def enter(
        self, *, holds: Literal["always", "if_first", "never"]
    ) -> AsyncIterator[SystemDisk | None]:
        """Register this process for the duration of a block, and yield the disk if it holds it.

        Raises:
            StorageError: If the directory is unusable, or is in use by an unrelated process.
            OSError: If the process record can't be written.
        """
        disk = None
        try:
            # A cancellation halfway through would leave locks held that nobody releases.
            with trio.CancelScope(shield=True), closing(await _in_thread(self._lock_folder)):
                live = (await _in_thread(self._read)).live
                for other in live:
                    self._check(other)
                is_first = not any(each.has_node or each.is_member for each in live)
                if holds == "always" or (holds == "if_first" and is_first):
                    disk = await SystemDisk.acquire(self.directory)
                    self.own = msgspec.structs.replace(self.own, is_member=True)
                await _in_thread(self._register)
            self._reader = DiskThread()
            yield disk
        finally:
            if self._reader is not None:
                self._reader.stop()
                self._reader = None
            with trio.CancelScope(shield=True):
                # The disk comes first, because the others start an agent once we are unregistered.
                if disk is not None:
                    await disk.close()
                await _in_thread(self._unregister)

    def _check(self, other: ProcessRecord) -> None:
        if other.protocol != self.own.protocol:
            problem = (
                "that process runs an incompatible release of microos; a reload can't upgrade it, "
                "so stop the server and everything else that uses the directory, and start it again"
            )
        elif conflict := self.own.conflict(other):
            problem = (
                f"{conflict}; only workers of the same application can share a data directory, so "
                "stop that process, choose a different data_dir, or connect with client=True"
            )
        else:
            return
        raise StorageError(
            f"data directory {self.directory} is in use by process {other.pid}, and {problem}",
            reason="locked",
            path=str(self.directory),
            holder=str(other.pid),
        )

    async def read(self) -> ProcessRecords:
        if self._reader is None:
            return await _in_thread(self._read)
        others = await self._reader.run(self._read)
        namespace = self.own.pid_namespace
        registered = {each.pid for each in others.all() if each.pid_namespace == namespace}
        exiting = filter(platform.is_running, self.recent_pids - registered)
        self.recent_pids = registered.union(exiting)
        return others

    async def remove(self, path: Path) -> None:
        await trio.to_thread.run_sync(self._remove, path, abandon_on_cancel=True)

    def is_server_running(self, server: str) -> bool:
        pid = int(server.partition(" ")[0])
        return platform.is_running(pid) and server_id(pid) == server

    def lock_descriptor(self) -> int | None:
        return None if self._file is None else self._file.number

    def keep_in_use(self) -> None:
        """Keep this worker's sessions from being closed before its process has exited."""
        self._stays_in_use = True

    async def _store(self) -> None:
        await _in_thread(self._write)

    # The methods below block, so they run in a worker thread.

    def _lock_folder(self, *, create: bool = True) -> UninheritedFile:
        """Wait for the lock on the process records' folder. Closing the result releases it."""
        # A lock on a folder that has since been removed excludes nobody, so start over until the
        # locked folder is the one at the path.
        while True:
            try:
                if create:
                    self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
                    self._folder.mkdir(mode=0o700, exist_ok=True)
                folder = UninheritedFile(self._folder)
            except FileNotFoundError:
                if create and self._is_temporary:
                    continue  # The last worker to exit has just removed the directory.
                raise

            try:
                fcntl.flock(folder.number, fcntl.LOCK_EX)
                is_current = self._is_current_folder(folder)
            except OSError:
                folder.close()
                raise
            if is_current:
                return folder
            folder.close()  # The last worker to exit removed it while we were waiting for the lock.

    def _is_current_folder(self, folder: UninheritedFile) -> bool:
        """Return whether an open folder is still the one at the process records' path."""
        try:
            return os.path.samestat(os.fstat(folder.number), self._folder.stat())
        except FileNotFoundError:
            return False

    def _locked(self) -> AbstractContextManager[UninheritedFile]:
        return closing(self._lock_folder(create=False))

    def _register(self) -> None:
        if not self.own.is_member:
            self._create_spares()
        if spare := next(filter(Path.exists, self._spares()), None):
            spare.rename(self._path)
        self._file = UninheritedFile(self._path, os.O_RDWR | os.O_CREAT)
        fcntl.flock(self._file.number, fcntl.LOCK_EX)
        fingerprint = lock_fingerprint(self._file.number).decode()
        self.own = msgspec.structs.replace(self.own, fingerprint=fingerprint)
        self._write()
        if self.own.services or self.own.role == "worker":
            (self.directory / SERVED).touch(0o600)

    def _spares(self) -> list[Path]:
        return [self._folder / f"spare-{number}" for number in range(SPARES)]

    def _create_spares(self) -> None:
        """Create blank files, so that new workers can register even once the disk is full."""
        for spare in filterfalse(Path.exists, self._spares()):
            try:
                _blank(spare)
            except OSError:
                spare.unlink(missing_ok=True)
                return

    def _unregister(self) -> None:
        """Unlock our process record. The last process also removes a temporary directory."""
        self._unlock()
        with suppress(OSError):
            # If a node was opened, the file stays behind, so that the member cleans up after it.
            if not self.own.node_id:
                self._path.unlink(missing_ok=True)
            if self._is_temporary:
                with self._locked():
                    if not live_processes(self.directory) and not self._is_awaited():
                        _remove_directory(self.directory)
        _claims.pop(self.directory, None)

    def _is_awaited(self) -> bool:
        """Return whether the server may yet start a worker that needs the directory's data."""
        own = self.own
        return own.is_supervised and own.phase == "closed" and self.is_server_running(own.server)

    def _write(self) -> None:
        assert self._file is not None
        with self._writing:
            data = msgspec.json.encode(self.own)
            # Pad rather than truncate, so that a kill between two steps can't leave a garbled file.
            os.pwrite(self._file.number, data.ljust(os.fstat(self._file.number).st_size), 0)

    def _read(self) -> ProcessRecords:
        paths = process_record_files(self.directory)
        if self._file is not None and self._path not in paths:
            raise FileNotFoundError(self._path)

        others = ProcessRecords([], {})
        for path in paths:
            if path == self._path:
                continue
            with suppress(FileNotFoundError), closing(UninheritedFile(path)) as file:
                is_live = file.is_locked()  # If it isn't, what we read next is final.
                record = _decode(path)
                if not is_live:
                    # Only who cleans up needs the proof, whose test makes the file look live.
                    if record is not None and self.cleans_up:
                        record = _with_proof(record, file)
                    others.ended[path] = record
                elif record is not None:
                    others.live.append(record)
        return others

    def _remove(self, path: Path) -> None:
        with self._locked(), suppress(FileNotFoundError):
            if _is_locked(path):  # We may have read it between its creation and its lock.
                return
            spare = next(filterfalse(Path.exists, self._spares()), None)
            if spare is None or path.stat().st_size != SPARE_SIZE:
                path.unlink()
            else:
                _blank(path)
                path.rename(spare)

    def _unlock(self) -> None:
        if self._file is None:
            return
        if self._stays_in_use:
            with suppress(OSError):
                fcntl.flock(self._file.number, fcntl.LOCK_SH)
            _in_use.append(self._file)
        else:
            self._file.close()


_in_use: list[UninheritedFile] = []
"""The process records that stay locked until this process exits."""


def _blank(path: Path) -> None:
    # Overwrite the file. Truncating would free its block, which a full disk wouldn't give back.
    with closing(UninheritedFile(path, os.O_WRONLY | os.O_CREAT)) as file:
        os.pwrite(file.number, b" " * SPARE_SIZE, 0)


def _decode(path: Path) -> ProcessRecord | None:
    for _ in range(READ_ATTEMPTS):
        with suppress(msgspec.DecodeError):
            return msgspec.json.decode(path.read_bytes(), type=ProcessRecord)
    return None


def _with_proof(stale: ProcessRecord, file: UninheritedFile) -> ProcessRecord:
    """Return a stale process record with what its file proves about the worker's exit."""
    if not stale.fingerprint or stale.fingerprint != lock_fingerprint(file.number).decode():
        # The worker may be running elsewhere, with the original of this directory.
        return msgspec.structs.replace(stale, boots=())
    return msgspec.structs.replace(stale, may_still_run=file.is_locked(even_shared=True))


async def _in_thread[T](function: Callable[[], T]) -> T:
    with trio.CancelScope(shield=True):
        result = await trio.to_thread.run_sync(function)
    return result


def _is_locked(path: Path) -> bool:
    with closing(UninheritedFile(path)) as file:
        return file.is_locked()


def live_processes(directory: Path) -> list[ProcessRecord]:
    """Return the records of the processes that are using a directory, without joining it."""
    live = []
    with suppress(OSError):
        for path in process_record_files(directory):
            with suppress(FileNotFoundError):
                if _is_locked(path) and (record := _decode(path)):
                    live.append(record)
    return live


def server_id(pid: int) -> str:
    """Identify a process, even among earlier ones with its PID and those of other containers."""
    return f"{pid} {_start_time(pid)} {platform.pid_namespace()}"


def parent_server() -> int | None:
    """Return the PID of the parent application server, or None if this process isn't a worker.

    A worker is either started by `multiprocessing` (uvicorn) or forked from the same application
    (gunicorn, Celery). Shells, systemd and pytest-xdist exec their children instead, so those
    children are treated as unrelated.
    """
    if any(runner in sys.modules for runner in TEST_RUNNERS):
        return None
    multiprocessing = sys.modules.get("multiprocessing")
    spawner = None if multiprocessing is None else multiprocessing.parent_process()
    if spawner is not None:
        return int(spawner.pid)

    own = platform.process_info(os.getpid())
    if own is None or not own.is_forked:
        return None
    # A daemonized process is also forked, but is reparented to init, so check that the parent is
    # running the same executable.
    if _shares_executable_with_parent(own) or gunicorn.has_loaded_master():
        return own.parent_pid
    return None


def _shares_executable_with_parent(process: platform.ProcessInfo) -> bool:
    parent = platform.process_info(process.parent_pid)
    if parent is None:
        return False
    # No single heuristic is reliable: dropping privileges hides the parent's stack address, and
    # setting a process title changes the command line.
    has_same_stack = process.stack_address != "" and parent.stack_address == process.stack_address
    return has_same_stack or parent.command_line == process.command_line


def _start_time(pid: int) -> str:
    """Return when a process started, which distinguishes it from others with the same PID."""
    process = platform.process_info(pid)
    return "0" if process is None else f"{process.started_at:.2f}"


def temporary_directory(parent: int, own: ProcessRecord, settings: Settings) -> Path:
    """Return the temporary directory for `parent`'s workers, and clean up orphaned directories."""
    # Processes only share a directory if they run the same application in the same way.
    identity = (
        (own.network, own.cluster, own.secrets, own.services),
        (settings.name, settings.bind, settings.seeds),
        (sys.argv, os.environ.get("PYTEST_CURRENT_TEST")),
    )
    digest = hashlib.sha256(repr(identity).encode()).hexdigest()[:16]
    prefix = directory_of_server(parent, digest)
    # Each additional node in this process uses a separate directory, and therefore forms a separate
    # cluster.
    for number in count():
        directory = Path(f"{prefix}-{number}")
        if _claims.setdefault(directory, own) is own:
            return directory
    raise AssertionError("unreachable")


def directory_of_server(pid: int, name: str) -> Path:
    """Return a private path that becomes an orphan when a process exits, and clean up orphans."""
    root = private_directory()
    _remove_orphans(root)
    return root / f"workers-{pid}-{_start_time(pid)}-{name}"


def _remove_orphans(root: Path) -> None:
    """Remove the temporary directories whose server and workers have all exited."""
    for directory in root.glob("workers-*"):
        with suppress(OSError, ValueError):
            _, server_pid, started_at, _ = directory.name.split("-", 3)
            if _start_time(int(server_pid)) == started_at:
                continue
            records = directory.glob(f"{WORKERS_DIRECTORY}/*")
            if not any(map(_is_locked, records)):
                _remove_directory(directory)


_claims: dict[Path, ProcessRecord] = {}
"""The temporary directories that the nodes of this process use."""

os.register_at_fork(after_in_child=_claims.clear)


def _remove_directory(directory: Path) -> None:
    """Remove a directory, renaming it first so that no worker sees it partially deleted."""
    # The new name is that of an orphan, so another worker finishes the job if this one is killed.
    removed = directory.with_name(f"workers-0-1-{os.urandom(8).hex()}")
    directory.rename(removed)
    shutil.rmtree(removed, ignore_errors=True)
