"""Writes the log of a process without delaying it.

    record ─▶ bounded queue ─▶ thread ─▶ standard error, file

If an output hangs or its disk is full, further lines are dropped, and the next line says how many.

Nothing here takes a lock that a signal handler or a fork could find taken: the queue has none, and
the thread writes to descriptors, without the buffers of Python.
"""

from __future__ import annotations

import atexit
import fcntl
import logging
import math
import os
import stat
import sys
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from queue import SimpleQueue
from types import TracebackType
from typing import Any, Protocol

import msgspec

from microos._base import limits
from microos._telemetry.log_record import text_of
from microos.log._formats import NODE, ConsoleFormatter, EcsFormatter, add_ids, immutable
from microos.log._logger import RATE, Event, set_rate
from microos.log._recent import recent

DAY = 86_400.0
FILES = 7
"""Older files are removed."""

NODE_FILE_SIZE = 1_000_000
"""Length of the log file of `microos-node`. Its data directory may be on a small disk [bytes]."""

LOOK = 1.0
"""How often a file is checked: another program may have moved or deleted it [s]."""

CLOSE_TIMEOUT = 2.0
"""Longest wait for the remaining lines when the process ends [s]."""

PAUSE = 0.02
"""How long the first line waits for others [s]. Otherwise the thread would interrupt the program
for each line. That takes more time than to write it."""

SERVERS = ("uvicorn", "uvicorn.error", "uvicorn.access", "gunicorn.error", "gunicorn.access")
"""Loggers that write elsewhere unless they are told not to."""


class Target(Protocol):
    """A destination of log lines."""

    @property
    def name(self) -> str: ...

    def write(self, data: bytes) -> None:
        """Write all of it, or raise OSError."""

    def reopen(self) -> None:
        """Open it again in a forked process."""

    def close(self) -> None: ...


class Console:
    """Standard error."""

    name = "standard error"

    def __init__(self) -> None:
        # A copy: the program may close its standard error, and open another file in its place.
        self._descriptor = os.dup(2)

    def write(self, data: bytes) -> None:
        _write_all(self._descriptor, data)

    def reopen(self) -> None:
        pass

    def close(self) -> None:
        os.close(self._descriptor)


class File:
    """A file that is replaced by a new one when it is too long or too old.

    A file belongs to one process. Further processes write to files of their own, with their id in
    the name. It is opened by the first line, or by `reopen`.
    """

    def __init__(self, path: Path, size_max: int, age_max: float) -> None:
        self._wanted = self._path = path
        self._descriptor = -1
        self._is_regular = True
        self._looked_at = -math.inf
        self._size = 0
        self._size_max = size_max
        self._age_max = age_max

    @property
    def name(self) -> str:
        return str(self._path)

    def _open(self) -> None:
        self._path = self._wanted
        self._descriptor = _opened(self._path)
        self._is_regular = stat.S_ISREG(os.fstat(self._descriptor).st_mode)
        if not self._is_regular:  # Such as /dev/stdout.
            return
        try:
            fcntl.flock(self._descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            self.close()
            name = f"{self._wanted.stem}.{os.getpid()}{self._wanted.suffix}"
            self._path = self._wanted.with_name(name)
            self._descriptor = _opened(self._path)
            self._remove_old()
        self._size = os.fstat(self._descriptor).st_size
        self._began = _first_time(self._path)
        self._looked_at = time.monotonic()

    def _remove_old(self) -> None:
        """Remove the files of other processes that have not been written for long."""
        oldest, stem = time.time() - FILES * self._age_max, f"{self._wanted.stem}."
        for file in self._wanted.parent.iterdir():
            is_ours = file.name.startswith(stem) and file.name[len(stem) : len(stem) + 1].isdigit()
            with suppress(OSError):
                if is_ours and file.stat().st_mtime < oldest:
                    file.unlink()

    def write(self, data: bytes) -> None:
        now = time.monotonic()
        if self._is_regular and now >= self._looked_at + LOOK:
            self._looked_at = now
            if not self._is_in_place():
                self.close()
                self._open()
        if not self._is_regular:
            _write_all(self._descriptor, data)
            return
        is_long = self._size + len(data) > self._size_max
        if self._size and (is_long or time.time() >= self._began + self._age_max):
            self._replace()
        end = os.lseek(self._descriptor, 0, os.SEEK_END)
        try:
            _write_all(self._descriptor, data)
        except OSError:
            with suppress(OSError):  # Leave no part of a line.
                os.ftruncate(self._descriptor, end)
            raise
        self._size += len(data)

    def _is_in_place(self) -> bool:
        try:
            return os.path.samestat(os.stat(self._path), os.fstat(self._descriptor))
        except OSError:
            return False

    def _replace(self) -> None:
        """Rename the files to `.1`, `.2` and so on, and begin a new one."""
        try:
            for number in range(FILES, 0, -1):
                older = f"{self._path}.{number}"
                with suppress(FileNotFoundError):
                    os.replace(f"{self._path}.{number - 1}" if number > 1 else self._path, older)
        except OSError:  # The folder is read-only. Continue, and try again after as much.
            self._size, self._began = 0, time.time()
            return
        self.close()
        self._open()

    def reopen(self) -> None:
        self.close()
        self._open()

    def close(self) -> None:
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1  # Another file may get the number.


def _opened(path: Path) -> int:
    return os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o644)


def _write_all(descriptor: int, data: bytes) -> None:
    while data:
        data = data[os.write(descriptor, data) :]


def _first_time(path: Path) -> float:
    """Return the time of the first line of a file, or now if there is none."""
    try:
        with path.open(encoding="utf-8") as file:
            text = msgspec.json.decode(file.readline(limits.LOG_LINE_MAX))["@timestamp"]
        return datetime.fromisoformat(text).timestamp()
    except (OSError, ValueError, LookupError, TypeError):
        return time.time()


class Sink:
    """Formats records and writes them to a target. It never raises."""

    def __init__(self, formatter: logging.Formatter, target: Target) -> None:
        self._formatter = formatter
        self.target = target
        self._lost = 0
        """Lines that were not written since the last one that was."""

    def write(self, record: logging.LogRecord) -> None:
        try:
            data = self._formatted(record)
            if self._lost:
                data = self._formatted(_notice(self._lost)) + data
            self.target.write(data)
            self._lost = 0
        except OSError as error:
            if not self._lost:
                _report_to_stderr(f"cannot write the log to {self.target.name}: {error.strerror}")
            self._lost += 1

    def _formatted(self, record: logging.LogRecord) -> bytes:
        try:
            text = self._formatter.format(record)
        except Exception as error:
            event = Event("a log line has no text", {"logger": record.name, "why": text_of(error)})
            text = self._formatter.format(_record(event))
        return f"{text}\n".encode("utf-8", "backslashreplace")


def _notice(count: int) -> logging.LogRecord:
    return _record(Event("log lines were dropped", {"count": count}))


def _record(event: Event) -> logging.LogRecord:
    return logging.LogRecord("microos.log", logging.WARNING, __file__, 0, event, (), None)


def _report_to_stderr(text: str) -> None:
    with suppress(Exception):  # It may be closed, or replaced by any object.
        sys.stderr.write(f"microos.log: {text}\n")


class DroppingQueueHandler(logging.Handler):
    """Passes records to a thread, and never waits."""

    def __init__(self, sinks: list[Sink]) -> None:
        super().__init__()
        self.sinks = sinks
        self._start()

    def handle(self, record: logging.LogRecord) -> bool:
        """Pass a record on, without the lock that other handlers take."""
        if self.filter(record):
            self.emit(record)
        return True

    def _start(self) -> None:
        self._queue: SimpleQueue[logging.LogRecord | None] = SimpleQueue()
        self._dropped = 0
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="microos-log", daemon=True)
        self._thread.start()

    def emit(self, record: logging.LogRecord) -> None:
        """Queue a record."""
        record = immutable(record)
        add_ids(record)
        if self._is_closed:  # The process is ending.
            self._write(record)
        elif self._queue.qsize() < limits.LOG_LINES_MAX or (
            # The last line of `fatal` must not be dropped.
            record.levelno >= logging.CRITICAL and self._queue.qsize() < 2 * limits.LOG_LINES_MAX
        ):
            if self._dropped:
                count, self._dropped = self._dropped, 0
                self._queue.put(_notice(count))
            self._queue.put(record)
        else:
            self._dropped += 1

    def _run(self) -> None:
        while (record := self._queue.get()) is not None:
            if self._queue.empty():
                time.sleep(PAUSE)
            self._write(record)

    def _write(self, record: logging.LogRecord) -> None:
        for sink in self.sinks:
            sink.write(record)
        if record.name != NODE:  # Its lines are there already.
            with suppress(Exception):  # Classes of the user raise what they like.
                recent.add(record)

    def finish(self) -> None:
        """Write all lines that wait. Later ones are written at once."""
        if not self._is_closed:
            self._is_closed = True
            self._queue.put(None)
            self._thread.join(CLOSE_TIMEOUT)

    def close(self) -> None:
        self.finish()
        sinks, self.sinks = self.sinks, []
        for sink in sinks:
            sink.target.close()
        super().close()

    def continue_in_child(self) -> None:
        """Start the thread again, which a fork does not copy."""
        for sink in self.sinks:
            with suppress(OSError):
                sink.target.reopen()
        self._start()
        processes = sys.modules.get("multiprocessing.util")
        if processes is not None:
            # Children of multiprocessing do not call the functions of `atexit`.
            processes.register_after_fork(
                self, lambda handler: processes.Finalize(None, handler.finish, exitpriority=0)
            )


def node_file(path: Path, fields: Mapping[str, Any]) -> DroppingQueueHandler:
    """Return a handler that writes ECS JSON to a file, for the lines of one node.

    Args:
        fields: Added to each line.
    """
    return DroppingQueueHandler([Sink(EcsFormatter(fields), File(path, NODE_FILE_SIZE, DAY))])


_handler: DroppingQueueHandler | None = None
_setup_lock = threading.Lock()


def setup(
    *,
    level: str | int = "info",
    console: bool = True,
    file: str | os.PathLike[str] | None = None,
    fields: Mapping[str, Any] | None = None,
    size_max: int = 100_000_000,
    age_max: float = DAY,
    rate_max: float = RATE,
) -> None:
    """Write the log of this process: all records of `logging` and of `microos.log`.

    Call it once, when the program starts. It replaces an earlier `setup`, `logging.basicConfig`,
    and the separate logs of uvicorn and gunicorn.

    Args:
        level: Of all loggers without a level of their own: `debug`, `info`, `warning` or `error`.
        console: Write lines for people to standard error.
        file: Also write ECS JSON to this file. If several processes do so, each further one adds
            its id to the name.
        fields: Added to each line of the file, such as {"service.name": "shop"}. An open node adds
            `service.name`, `service.version` and `service.node.name` by itself.
        size_max: A file of this length is replaced by a new one [bytes]. The last seven are kept.
        age_max: The same for a file of this age [s].
        rate_max: Lines that one place in the program may write [1/s]. Twice as many may come at
            once. Others are left out, and the next line of that place says how many. It applies to
            the loggers of `microos.log`. `math.inf` sets no limit.

    Raises:
        ValueError: The level is unknown, or `rate_max` is not positive.
        OSError: The file cannot be written.
    """
    global _handler
    number = logging.getLevelNamesMapping().get(str(level).upper(), level)
    if not isinstance(number, int):
        raise ValueError(f"unknown level {level!r}; use debug, info, warning or error")
    if not rate_max > 0.0:
        raise ValueError(f"rate_max is {rate_max}; use a positive number, or math.inf for no limit")
    with _setup_lock:
        root = logging.getLogger()
        if _handler is not None:
            root.removeHandler(_handler)
            _handler.close()
            _handler = None
        set_rate(rate_max)
        sinks: list[Sink] = []
        if file is not None:
            target = File(Path(file), size_max, age_max)
            Path(file).parent.mkdir(parents=True, exist_ok=True)
            target.reopen()
            sinks.append(Sink(EcsFormatter(fields or {}), target))
        if console and sys.stderr is not None:
            formatter = ConsoleFormatter(has_colors=os.isatty(2))
            sinks.append(Sink(formatter, Console()))
        _handler = DroppingQueueHandler(sinks)
        for handler in list(root.handlers):
            if type(handler) is logging.StreamHandler:
                root.removeHandler(handler)
        for name in SERVERS:
            logger = logging.getLogger(name)
            logger.handlers.clear()
            logger.propagate = True
        root.addHandler(_handler)
        root.setLevel(number)
        if sys.excepthook is sys.__excepthook__:
            sys.excepthook = _log_uncaught


def _log_uncaught(
    kind: type[BaseException], error: BaseException, traceback: TracebackType | None
) -> None:
    """Log the exception that ends the program, as well as printing it."""
    if issubclass(kind, Exception) and _handler is not None:
        logger = logging.getLogger("microos.log")
        logger.critical("the program has ended", exc_info=(kind, error, traceback))
        if any(type(sink.target) is Console for sink in _handler.sinks):
            return
    sys.__excepthook__(kind, error, traceback)


def finish() -> None:
    """Write all lines that wait."""
    if _handler is not None:
        _handler.finish()


def _continue_in_child() -> None:
    global _setup_lock
    _setup_lock = threading.Lock()
    if _handler is not None:
        _handler.continue_in_child()


atexit.register(finish)
os.register_at_fork(after_in_child=_continue_in_child)
