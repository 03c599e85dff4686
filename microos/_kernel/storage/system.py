"""A real data directory, protected by a lock, with all I/O serialized on one thread.

    task ──▶ queue ──▶ thread: pwritev, fdatasync ──pipe──▶ task

A write and the subsequent sync are submitted to the thread as a single job. The dedicated thread
preserves the order of operations and is faster than `trio.to_thread`: a synced 300-byte write takes
160–185 µs instead of 217–401 µs. The queue doesn't need a size limit, because it holds at most one
job per waiting or cancelled task, and the hints that accompany it.

A cancelled task resumes immediately, but the job that it submitted still runs to completion. The
caller must not modify the buffers until that job has finished.
"""

import errno
import fcntl
import os
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import Any, NamedTuple
from weakref import finalize

import outcome
import trio

from microos._base.ordered_set import OrderedSet
from microos._base.process import platform
from microos._base.process.forks import close_in_children
from microos._base.security.paths import why_untrusted
from microos._kernel.storage.disk import Buffer
from microos.errors import StorageError

LOCK = "lock"
LOCK_SIZE = 200
"""An upper bound on the size of the lock file, which holds a PID and a fingerprint."""

BUFFERS_MAX = 512
"""Buffers per pwritev call. Linux and macOS allow 1024."""

ZEROS = 64 * 1024


class SystemDisk:
    """A directory in the file system, which stays locked until `close` or process exit."""

    def __init__(
        self, path: Path, thread: DiskThread, directory: int, lock: int, predecessor_ended: bool
    ) -> None:
        self.path = path
        self.predecessor_ended = predecessor_ended
        self._thread = thread
        self._directory = directory
        self._lock = lock
        self._open: OrderedSet[int] = OrderedSet()
        """The open file descriptors, which are accessed only from the I/O thread."""
        self._closed = False
        close_in_children(self, SystemDisk._close_copies)

    def _close_copies(self) -> None:
        if not self._closed:
            os.close(self._lock)
            os.close(self._directory)

    @staticmethod
    async def acquire(path: Path) -> SystemDisk:
        """Lock the directory `path` for this process, creating it with mode 0700 if necessary.

        Raises:
            StorageError: With reason `locked` if another process is using the directory, `full` if
                there is no space for the lock file, or `failed` if the directory is unusable.
        """
        thread = DiskThread()
        try:
            opened = await thread.run(partial(_open_and_lock, path))
        except BaseException:
            thread.stop()
            raise
        return SystemDisk(path, thread, *opened)

    async def open(self, name: str, *, create: bool = False) -> SystemFile:
        return SystemFile(self, await self._run(partial(self._open_blocking, name, create)))

    async def rename(self, old: str, new: str) -> None:
        rename = partial(os.rename, src_dir_fd=self._directory, dst_dir_fd=self._directory)
        await self._run(partial(rename, _file_name(old), _file_name(new)))

    async def remove(self, name: str) -> None:
        await self._run(partial(os.unlink, _file_name(name), dir_fd=self._directory))

    async def names(self) -> Sequence[str]:
        return await self._run(lambda: sorted(n for n in os.listdir(self._directory) if n != LOCK))

    async def sync(self) -> None:
        await self._run(partial(platform.sync_file, self._directory))

    async def space(self) -> tuple[float, float]:
        usage = await self._run(partial(os.fstatvfs, self._directory))
        return usage.f_bavail * usage.f_frsize, usage.f_blocks * usage.f_frsize

    def keep_in_use(self) -> None:
        """Mark the directory as in use until this process exits, even after `close`.

        While this process is running, any subsequent `acquire` of the directory sets
        `predecessor_ended` to False. This is needed when application threads may still be running
        after their node has stopped.
        """
        with suppress(OSError):  # If flock is unsupported, `_is_unused` returns False anyway.
            # This descriptor is deliberately leaked, so that the lock is held until process exit.
            fcntl.flock(os.dup(self._directory), fcntl.LOCK_SH | fcntl.LOCK_NB)

    async def close(self) -> None:
        """Close the directory and release its lock once pending operations finish. Idempotent."""
        if self._closed:
            return
        self._closed = True
        # Queue the job before waiting, so that the disk is closed even if this task is cancelled.
        job = self._thread.begin(self._close_blocking)
        self._thread.stop()
        await job.wait()

    async def _run[T](self, work: Callable[[], T]) -> T:
        if self._closed:
            raise OSError(errno.EBADF, "the disk was closed")
        return await self._thread.run(work)

    # Blocking helpers, which run on the I/O thread.

    def _open_blocking(self, name: str, create: bool) -> int:
        flags = os.O_RDWR | os.O_CLOEXEC | (os.O_CREAT if create else 0)
        # With a symlink, the directory's owner could make root's `recover` overwrite any file.
        descriptor = os.open(_file_name(name), flags | os.O_NOFOLLOW, 0o600, dir_fd=self._directory)
        self._open.add(descriptor)
        return descriptor

    def _close_file_blocking(self, descriptor: int) -> None:
        if descriptor in self._open:
            self._open.remove(descriptor)
            os.close(descriptor)

    def _close_blocking(self) -> None:
        for descriptor in [*self._open, self._directory, self._lock]:
            with suppress(OSError):
                os.close(descriptor)
        self._open.clear()


class SystemFile:
    """An open file."""

    def __init__(self, disk: SystemDisk, descriptor: int) -> None:
        self._disk = disk
        self._descriptor = descriptor
        self._closed = False

    async def read(self, offset: int, size: int) -> bytes:
        return await self._run(partial(_read, self._descriptor, offset, size))

    async def write(self, data: Sequence[Buffer], offset: int, *, sync: bool = False) -> None:
        await self._run(partial(_write, self._descriptor, data, offset, sync))

    def write_hint(self, data: bytes) -> None:
        if not (self._closed or self._disk._closed):
            self._disk._thread.post(partial(_write_hint, self._descriptor, data))

    async def sync(self) -> None:
        await self._run(partial(platform.sync_file, self._descriptor, data_only=True))

    async def size(self) -> int:
        return await self._run(lambda: os.fstat(self._descriptor).st_size)

    async def resize(self, size: int, *, allocate: bool = False) -> None:
        await self._run(partial(_resize, self._descriptor, size, allocate))

    async def close(self) -> None:
        if self._closed or self._disk._closed:
            return
        self._closed = True
        work = partial(self._disk._close_file_blocking, self._descriptor)
        await self._disk._thread.begin(work).wait()

    async def _run[T](self, work: Callable[[], T]) -> T:
        # File descriptors are reused, so a closed descriptor could now refer to a different file.
        if self._closed:
            raise OSError(errno.EBADF, "the file is closed")
        return await self._disk._run(work)


class DiskThread:
    """A thread that runs jobs one at a time, in FIFO order."""

    def __init__(self) -> None:
        self._jobs: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._writer, False)
        # Defer closing the pipe until neither the thread nor a task can be using it.
        finalize(self, os.close, self._reader).atexit = False
        finalize(self, os.close, self._writer).atexit = False
        self._is_listening = False
        # Use a daemon thread, so that a hung disk can't keep the process from exiting.
        threading.Thread(target=self._work, name="microos-disk", daemon=True).start()

    async def run[T](self, work: Callable[[], T]) -> T:
        """Run `work` on the thread, and return its result or raise its exception."""
        await trio.lowlevel.checkpoint_if_cancelled()
        result: T
        if self._is_listening:  # Another task is waiting on the pipe.
            result = await self.begin(work).wait()
        else:
            result = await self._listen(work)
        return result

    async def _listen(self, work: Callable[[], Any]) -> Any:
        """Run a job and wait for it on the pipe, which only one task can do at a time.

        Compared with `run_sync_soon`, this saves an event loop iteration and a system call.
        """
        ended: list[outcome.Outcome[Any]] = []

        def job() -> None:
            ended.append(outcome.capture(work))
            with suppress(BlockingIOError):  # A full pipe is readable anyway.
                os.write(self._writer, b"\0")

        self._is_listening = True
        try:
            self._jobs.put(job)
            while True:  # A wakeup may stem from a job whose task was cancelled.
                await trio.lowlevel.wait_readable(self._reader)
                os.read(self._reader, 64)
                if ended:
                    return ended.pop().unwrap()
        finally:
            self._is_listening = False

    def begin(self, work: Callable[[], Any]) -> _DiskJob:
        job = _DiskJob(work)
        self._jobs.put(job.run)
        return job

    def post(self, work: Callable[[], None]) -> None:
        """Queue a job that nobody waits for, and that therefore must not raise."""
        self._jobs.put(work)

    def stop(self) -> None:
        """Stop the thread once the jobs queued so far have run."""
        self._jobs.put(None)

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            job()


class _DiskJob:
    """A function to run on the I/O thread, whose result a trio task waits for."""

    def __init__(self, work: Callable[[], Any]) -> None:
        self._work = work
        self._token = trio.lowlevel.current_trio_token()
        self._ended = trio.Event()
        self._outcome: outcome.Outcome[Any]

    def run(self) -> None:
        """Run the function. This is called on the I/O thread."""
        self._outcome = outcome.capture(self._work)
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self._ended.set)

    async def wait(self) -> Any:
        await self._ended.wait()
        return self._outcome.unwrap()


def claim_directory(path: Path) -> None:
    """Create a node's data directory if it is missing, and check that it isn't another user's.

    Whoever controls it decides which tasks the node runs, and which accounts it accepts.

    Raises:
        StorageError: With reason `failed`.
    """
    _require_trusted(path)
    with suppress(OSError):  # `acquire` will say what is wrong with it.
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
    _require_trusted(path)  # Someone else may have created it first.
    _refuse_root_in_foreign_directory(path)
    with suppress(OSError):
        if not any(path.iterdir()):  # Otherwise, this could hide the user's own files from git.
            (path / ".gitignore").write_text("*\n")


def _require_trusted(path: Path) -> None:
    if problem := why_untrusted(path):
        raise StorageError(f"data directory {path}: {problem}", reason="failed", path=str(path))


def _refuse_root_in_foreign_directory(path: Path) -> None:
    """Raise if root would leave files in a data directory that its usual user couldn't open.

    Raises:
        StorageError: With reason `failed`.
    """
    if os.geteuid() != platform.ROOT:
        return
    try:
        owner = (path / LOCK).stat().st_uid
        if owner == platform.ROOT:
            return
        import tempfile  # Keeps the command line fast.

        # Some file systems, such as NFS and shared folders, give root's files to another user.
        with tempfile.TemporaryFile(dir=path) as trial:
            new_owner = os.fstat(trial.fileno()).st_uid
    except OSError:
        return  # The directory is new, or `acquire` will say what is wrong with it.
    if new_owner != owner:
        raise StorageError(
            f"data directory {path} belongs to user {owner}, who couldn't open the files that root "
            f"would add; run this process as that user (`sudo -u '#{owner}'`), or give the "
            "directory to root (`chown -R`)",
            reason="failed",
            path=str(path),
        )


def _open_and_lock(path: Path) -> tuple[int, int, bool]:
    """Lock `path`, and return (directory descriptor, lock descriptor, `predecessor_ended`)."""
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except OSError as error:
        raise _unusable(path, error) from error
    try:
        return directory, *_lock(path, directory)
    except BaseException:
        os.close(directory)
        raise


def _lock(path: Path, directory: int) -> tuple[int, bool]:
    """Acquire the directory's lock file, and return its descriptor and `predecessor_ended`.

    `predecessor_ended` is true only if we can prove that the previous holder no longer runs any
    code.
    """
    try:
        flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW
        lock = os.open(LOCK, flags, 0o600, dir_fd=directory)
    except OSError as error:
        raise _unusable(path, error) from error

    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        fingerprint = lock_fingerprint(lock)
        predecessor = _read_holder(lock)
        _write_holder(lock, fingerprint)
    except BlockingIOError as error:  # Another process holds the lock.
        holder = _read_holder(lock)
        os.close(lock)
        raise _in_use(path, holder.pid) from error
    except OSError as error:
        os.close(lock)
        raise _unusable(path, error) from error

    # Getting the lock only proves something if the predecessor held this very file, and hasn't left
    # threads behind (`keep_in_use`). An empty fingerprint proves nothing.
    is_same_lock = bool(fingerprint) and fingerprint == predecessor.fingerprint
    predecessor_ended = is_same_lock and _is_unused(directory)
    return lock, predecessor_ended


class _LockHolder(NamedTuple):
    """The two lines in a lock file, which describe its latest holder. Both are empty at first."""

    pid: str
    """The process ID, for the error message of a process that finds the directory locked."""
    fingerprint: bytes
    """The result of `lock_fingerprint` in that process."""


def _read_holder(lock: int) -> _LockHolder:
    pid, _, fingerprint = os.pread(lock, LOCK_SIZE, 0).partition(b"\n")
    return _LockHolder(pid.decode("ascii", "replace"), fingerprint)


def _write_holder(lock: int, fingerprint: bytes) -> None:
    """Record this process as the holder, in place of the previous one."""
    # Emptying the file first would free its block, which a full disk might not give back. Then the
    # node couldn't restart. A kill between these steps is safe, because the leftover tail matches
    # no fingerprint.
    length = os.pwrite(lock, f"{os.getpid()}\n".encode() + fingerprint, 0)
    os.truncate(lock, length)


def _is_unused(directory: int) -> bool:
    """Return whether every process that has called `keep_in_use` has exited."""
    try:
        fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
        fcntl.flock(directory, fcntl.LOCK_UN)
    except OSError:
        return False
    return True


def lock_fingerprint(lock: int) -> bytes:
    """Return an identifier for this lock file that is unique until the next reboot.

    Acquiring the lock doesn't prove that the previous holder has exited, because that process may
    have locked a copy of the file, or locked the same file from another machine. Comparing
    fingerprints detects both cases. The fingerprint is empty if the system has no boot ID.
    """
    if not (boot := platform.boot_id()):
        return b""
    status = os.fstat(lock)
    return f"{boot} {status.st_dev} {status.st_ino}\n".encode()


def _in_use(path: Path, holder_pid: str) -> StorageError:
    user = f"process {holder_pid}" if holder_pid else "another process"
    return StorageError(
        f"data directory {path} is in use by {user}; stop that process or specify a different "
        "--data-dir",
        reason="locked",
        path=str(path),
        holder=holder_pid,
    )


def _unusable(path: Path, error: OSError) -> StorageError:
    is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
    remedy = "free some space" if is_full else "make it writable"
    return StorageError(
        f"data directory {path} cannot be used: {error.strerror}; {remedy} or specify a different "
        "--data-dir",
        reason="full" if is_full else "failed",
        path=str(path),
    )


def _read(descriptor: int, offset: int, size: int) -> bytes:
    parts: list[bytes] = []
    while size > 0 and (part := os.pread(descriptor, size, offset)):
        parts.append(part)
        offset += len(part)
        size -= len(part)
    return b"".join(parts)


def _write(descriptor: int, data: Sequence[Buffer], offset: int, sync: bool) -> None:
    buffers = [memoryview(part).cast("B") for part in data if len(part)]
    while buffers:
        written = platform.write_at(descriptor, buffers[:BUFFERS_MAX], offset)
        offset += written
        # The write may have been partial, and may even have ended in the middle of a buffer.
        while buffers and written >= len(buffers[0]):
            written -= len(buffers.pop(0))
        if written:
            buffers[0] = buffers[0][written:]
    if sync:
        platform.sync_file(descriptor, data_only=True)
        if not os.fstat(descriptor).st_nlink:  # Another process has deleted the file.
            raise FileNotFoundError(errno.ENOENT, "the file was deleted")


def _write_hint(descriptor: int, data: bytes) -> None:
    with suppress(OSError):
        os.pwrite(descriptor, data, 0)


def _resize(descriptor: int, size: int, allocate: bool) -> None:
    old = os.fstat(descriptor).st_size
    if size <= old or not allocate:
        os.ftruncate(descriptor, size)
    elif not platform.preallocate(descriptor, old, size - old):
        # Writing zeros allocates the blocks too.
        for offset in range(old, size, ZEROS):
            _write(descriptor, [bytes(min(ZEROS, size - offset))], offset, sync=False)


def _file_name(name: str) -> str:
    assert name not in ("", ".", "..", LOCK)
    assert "/" not in name
    return name
