"""A log file that rotates by size and age, and has a single writer process.

`logging.handlers` renames the backups, and reopens the file after logrotate has moved it. That
module doesn't support multiple writers, so the first process locks the file, and every other
process writes to a separate file whose name includes the process ID. Those are locked too, which
tells them from the files of the processes that have exited.
"""

import fcntl
import glob
import os
import re
import stat
import time
from contextlib import suppress
from datetime import datetime
from functools import partial
from logging.handlers import RotatingFileHandler, WatchedFileHandler
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from microos._base import limits

BACKUP_COUNT = 7

EXITED_FILES_MAX = 3000
"""The number of files of exited processes to keep: two days of a job that runs every minute."""

WATCH_INTERVAL = 1.0
"""Seconds between checks for whether another process has moved or deleted the file."""


class RotatingLogFile(RotatingFileHandler, WatchedFileHandler):
    """A rotating log file that accepts preformatted lines and is opened lazily.

    Use `write` instead of `emit`, because `emit` formats each record twice, swallows errors, and
    leaves a partial line in the file when the disk fills up.
    """

    stream: Any
    _is_regular: bool
    """False for a pipe or a device, such as /dev/stdout, which is neither locked nor rotated."""
    _rotate_at: float
    """The Unix time from which the open file is due for rotation."""
    _rotate_above: int
    """The size in bytes above which the open file is due for rotation."""

    def __init__(self, path: Path, size_max: int, age_max: float) -> None:
        super().__init__(path, maxBytes=size_max, backupCount=BACKUP_COUNT, delay=True)
        self._path = Path(self.baseFilename)
        self._age_max = age_max
        self._next_watch = 0.0

    def __str__(self) -> str:
        return self.baseFilename

    def _open(self) -> Any:
        """Open the configured file, or one for this process alone if another has locked it."""
        shared = _open_for_appending(self._path)
        self._is_regular = stat.S_ISREG(os.fstat(shared.fileno()).st_mode)
        stream = shared
        if self._is_regular:
            if not _try_lock(shared):
                shared.close()
                own_path = self._path.with_stem(f"{self._path.stem}.pid{os.getpid()}")
                stream = _open_for_appending(own_path)
                # Share the lock, because a process in another container may have the same ID.
                # This only waits while `_is_in_use` looks at the file.
                with suppress(OSError):
                    fcntl.flock(stream, fcntl.LOCK_SH)
            self._remove_stale_files()
        self._track(stream)
        return stream

    def _track(self, stream: BinaryIO) -> None:
        """Make a newly opened file the one that is watched and rotated."""
        self.baseFilename = os.fspath(stream.name)
        status = os.fstat(stream.fileno())
        # `reopenIfNeeded` compares these with the path, to notice that the file has been moved.
        self.dev = status.st_dev
        self.ino = status.st_ino
        if self._is_regular:
            # Count the age from the file's first line, so that a restart doesn't reset it.
            self._rotate_at = _first_timestamp(self.baseFilename) + self._age_max
            self._rotate_above = self.maxBytes

    def _remove_stale_files(self) -> None:
        """Delete the files of exited processes, which nobody rotates, by the limits on backups."""
        stem = self._path.stem
        # Match only the names that we give, because the folder may hold other files too. Without
        # the word "pid", a number could just as well be a date or a port.
        backup = rf"(\.[1-{BACKUP_COUNT}])?"
        own_name = rf"({re.escape(stem)}\.pid\d+{re.escape(self._path.suffix)}){backup}"
        exited: list[tuple[float, int, Path]] = []
        with suppress(OSError):  # We may be allowed to write to the folder, but not to list it.
            for file in self._path.parent.glob(f"{glob.escape(stem)}.pid*"):
                match = re.fullmatch(own_name, file.name)
                if match and not _is_in_use(file.with_name(match[1])):
                    with suppress(OSError):
                        status = file.stat()
                        exited.append((status.st_mtime, status.st_size, file))

        # Keep the newest files that fit. A small limit on their number would let a frequent cron
        # job displace the log of last night's crash before anyone has read it.
        cutoff = time.time() - BACKUP_COUNT * self._age_max
        room = BACKUP_COUNT * self.maxBytes
        for number, (last_write, size, file) in enumerate(sorted(exited, reverse=True)):
            room -= size
            if last_write < cutoff or room < 0 or number >= EXITED_FILES_MAX:
                with suppress(OSError):
                    file.unlink()

    def open(self) -> None:
        """Open the file if it isn't already open, raising `OSError` on failure."""
        self.stream = self.stream or self._open()

    def write(self, data: bytes) -> None:
        """Append all of `data`. On failure, roll back the partial write and raise `OSError`."""
        self.open()
        if self._is_regular:
            now = time.monotonic()
            if now >= self._next_watch:
                self._next_watch = now + WATCH_INTERVAL
                self.reopenIfNeeded()
        size = self.stream.seek(0, os.SEEK_END) if self._is_regular else 0
        # An empty file is never rotated, even for a line that exceeds the limit by itself.
        if size and (size + len(data) > self._rotate_above or time.time() >= self._rotate_at):
            size = self._rotate()
        try:
            while data:
                written = self.stream.write(data)
                data = data[written:]
        except OSError:
            with suppress(OSError):
                self.stream.truncate(size)
            raise

    def _rotate(self) -> int:
        """Start a new file if possible, and return the size of the file that is now open."""
        with suppress(OSError):  # In a read-only directory, keep appending and retry later.
            self.doRollover()
        self.open()
        size: int = self.stream.seek(0, os.SEEK_END)
        # Count from the current size, so that a failed rotation isn't retried for every line.
        self._rotate_above = size + self.maxBytes
        self._rotate_at = time.time() + self._age_max
        return size


def _try_lock(stream: Any) -> bool:
    """Lock a file without waiting, and return whether that has succeeded."""
    try:
        fcntl.flock(stream, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


def _is_in_use(path: Path) -> bool:
    """Return whether a process has locked a file, or may have, because we can't look."""
    try:
        with open(path, "r+b", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            fcntl.flock(file, fcntl.LOCK_UN)  # A child forked just now would keep it otherwise.
    except BlockingIOError, PermissionError:
        return True
    except OSError:  # Only its backups are left, or the file system has no locks.
        return False
    return False


def _open_for_appending(path: Path) -> BinaryIO:
    """Open a log file. A new one is private, because log lines and tracebacks quote users' data."""
    # Disable buffering, or a forked child would inherit pending data and write it again.
    return open(path, "ab", buffering=0, opener=partial(os.open, mode=0o600))


def _first_timestamp(path: str) -> float:
    """Return the Unix time of the first line of a file, or the current time if it has none."""
    try:
        with open(path, encoding="utf-8") as file:
            timestamp = msgspec.json.decode(file.readline(limits.LOG_LINE_MAX))["@timestamp"]
        return datetime.fromisoformat(timestamp).timestamp()
    except OSError, ValueError, LookupError, TypeError:
        return time.time()
