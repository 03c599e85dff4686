"""Non-blocking log output for the whole process.

                       ┌─▶ sender ─▶ standard error (standard output for `microos-node`)
    record ─▶ handler ─┼─▶ sender ─▶ file
                       └─▶ sender ─▶ in-memory buffer for `node.logs`

Each output has its own `BackgroundSender`. If an output hangs or runs out of disk space, it drops
lines without affecting the other outputs. The number of dropped lines is logged once the output
recovers.

Logging can't deadlock in a signal handler or a forked child, because the queues need no locks and
the outputs bypass Python's buffered I/O.
"""

import logging
import os
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, NamedTuple

from microos._base import limits
from microos._base.concurrency.callbacks import do_nothing
from microos._base.encoding.text import check_location
from microos._base.telemetry.background_sender import BackgroundSender, drain, flush
from microos._base.telemetry.identity import identity
from microos._base.telemetry.log_record import LogRecord, safe_str
from microos.log._formats import (
    BUFFERED,
    IDENTITY,
    NODE_LOGGER,
    ConsoleFormatter,
    EcsFormatter,
    add_ids,
    snapshot_record,
    to_logging_record,
)
from microos.log._logger import RATE, StructuredMessage, level_number, set_rate
from microos.log._recent import recent
from microos.log._reconfiguration import (
    LastingHandler,
    guard_configuration,
    remove_console_handlers,
)

if TYPE_CHECKING:
    from microos.log._file import RotatingLogFile

DAY = 86_400.0
SERVERS = ("uvicorn", "uvicorn.error", "uvicorn.access", "gunicorn.error", "gunicorn.access")
"""Web server loggers that have their own handlers and don't propagate by default."""

_STDERR = 2
"""The file descriptor of standard error."""


class StandardStream:
    """Standard output or standard error as a destination for formatted lines.

    Args:
        descriptor: The file descriptor, or None if the process was started without this stream, in
            which case every line is dropped.
    """

    def __init__(self, descriptor: int | None, name: str) -> None:
        # Duplicate the descriptor, because the application may close the original and the number
        # could then be reused for another file.
        self._descriptor = -1 if descriptor is None else os.dup(descriptor)
        self.original = descriptor
        self._name = name
        self._is_torn = False

    def __str__(self) -> str:
        return self._name

    def write(self, data: bytes) -> None:
        """Write all of `data`, or raise `OSError`.

        If the previous write was incomplete, a newline is written first to terminate the partial
        line.
        """
        if self._is_torn:
            data = b"\n" + data
        while data:
            written = os.write(self._descriptor, data)
            data = data[written:]
            self._is_torn = bool(data)

    def close(self) -> None:
        descriptor = self._descriptor
        self._descriptor = -1
        if descriptor >= 0:
            os.close(descriptor)


class LogOutput:
    """Formats records and writes them to one destination, in the background."""

    def __init__(
        self, formatter: logging.Formatter, destination: StandardStream | RotatingLogFile
    ) -> None:
        self.formatter = formatter
        self.destination = destination
        self._reported_drops = 0
        self.sender = BackgroundSender(
            "microos-log",
            self._write,
            self._report_failure,
            capacity=limits.LOG_LINES_MAX,
            after_fork=self._detach_from_parent,
        )

    def _write(self, record: logging.LogRecord) -> None:
        data = self._encode(record)
        dropped = self.sender.dropped  # Read it once, because other threads keep incrementing it.
        if count := dropped - self._reported_drops:
            data = self._encode(_warning("log lines were dropped", count=count)) + data
        self.destination.write(data)
        self._reported_drops = dropped  # If the write fails, the next one reports them instead.

    def _encode(self, record: logging.LogRecord) -> bytes:
        try:
            line = self.formatter.format(record)
        except Exception as error:
            notice = _warning(
                "cannot format a log record", logger=record.name, reason=safe_str(error)
            )
            line = self.formatter.format(notice)
        return f"{line}\n".encode("utf-8", "backslashreplace")

    def _report_failure(self, error: Exception) -> None:
        reason = getattr(error, "strerror", None) or repr(error)
        message = f"microos.log: cannot write the log to {self.destination}: {reason}\n"
        # Standard error may be closed or replaced. Bypass its buffer, because Python would
        # otherwise retry the failed write at exit and change the process's exit code.
        with suppress(Exception):
            os.write(sys.stderr.fileno(), message.encode())

    def _detach_from_parent(self) -> None:
        self._reported_drops = 0
        if not isinstance(self.destination, StandardStream):
            self.destination.close()  # The child opens its own file on its first write.


def _warning(message: str, **fields: Any) -> logging.LogRecord:
    event = StructuredMessage(message, fields)
    return logging.LogRecord("microos.log", logging.WARNING, __file__, 0, event, (), None)


def _add_to_buffer(record: logging.LogRecord) -> None:
    # `log_node_event` has already buffered the node's own events.
    if record.name != NODE_LOGGER and not hasattr(record, BUFFERED):
        recent.add(record)


class BackgroundHandler(LastingHandler):
    """A non-blocking handler that queues records for the outputs and the in-memory buffer."""

    def __init__(self, outputs: Sequence[LogOutput]) -> None:
        super().__init__(
            prints=any(isinstance(each.destination, StandardStream) for each in outputs)
        )
        self.outputs = outputs
        buffer = BackgroundSender(
            "microos-log",
            _add_to_buffer,
            do_nothing,  # Formatting errors are already reported by the log outputs.
            capacity=limits.LOG_LINES_MAX,
            after_fork=do_nothing,
        )
        self._senders = [*(output.sender for output in outputs), buffer]

    def handle(self, record: logging.LogRecord) -> bool:
        """Emit a record without taking the handler's lock."""
        if self.filter(record):
            self.emit(record)
        return True

    def emit(self, record: logging.LogRecord) -> None:
        """Queue a record for output.

        Extra queue space is reserved for critical records, so that `fatal` messages aren't dropped.
        """
        record = snapshot_record(record)
        add_ids(record)
        is_urgent = record.levelno >= logging.CRITICAL
        for sender in self._senders:
            if sender.has_exited:
                sender.send_now(record)
            else:
                sender.put(record, is_urgent)

    def flush(self) -> None:
        """Wait for the queued lines to be written. Called by `logging.shutdown`."""
        drain(self._senders)

    def stop(self) -> None:
        """Write the queued lines, stop the threads, and close the outputs.

        This method is deliberately not named `close`. uvicorn and Django call
        `logging.config.dictConfig`, which closes all existing handlers but leaves them installed.
        """
        flush(self._senders)
        for output in self.outputs:
            output.destination.close()


def log_node_event(event: LogRecord, *, emit: bool = True) -> None:
    """Buffer a diagnostic event for `node.logs` and, if `emit` is true, pass it to `logging`."""
    record = to_logging_record(event)
    add_ids(record)
    setattr(record, IDENTITY, identity.copy())
    recent.add(record)
    logger = logging.getLogger(NODE_LOGGER)
    if logger.disabled:
        guard_configuration()  # See `keep_logging`.
    if emit and logger.isEnabledFor(record.levelno):
        logger.handle(record)


_handler: BackgroundHandler | None = None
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
    """Configure logging for the process, covering both `logging` and `microos.log`.

    Call this once, at startup. It replaces any handlers installed by uvicorn, gunicorn, or an
    earlier call to `setup` or `logging.basicConfig`. Its outputs, its level and the existing
    loggers outlast a later `fileConfig`, `dictConfig` or `basicConfig`. Output is written from
    background threads, so logging never blocks.

    Args:
        level: The root logger's level, as a number or as `debug`, `info`, `warning` or `error`.
            Defaults to `info`.
        console: Whether to write human-readable lines to standard error. Defaults to true.
        file: The path of a file to write ECS JSON to, or None (the default) for no file. If several
            processes use the same path, all but the first add their process ID to the file name.
        fields: Constant fields to add to each line of the file, such as `{"service.name": "shop"}`.
            An open node adds `service.name`, `service.version` and `service.node.name`
            automatically.
        size_max: The size in bytes at which the file is rotated. Seven backups are kept. Defaults
            to 100 MB.
        age_max: The age in seconds at which the file is rotated. Defaults to one day.
        rate_max: The per-call-site rate limit for `microos.log` loggers, in messages per second,
            with a burst size of 200. Excess messages are dropped, and the next message from that
            call site reports the number of dropped messages. Defaults to 100; `math.inf` disables
            the limit.

    Raises:
        ValueError: If `level` is unknown, `rate_max` is not positive, or `file` has stray quotes or
            control characters.
        OSError: If the file can't be opened for writing.
    """
    root_level = level if isinstance(level, int) else level_number(level)
    if not rate_max > 0.0:  # This rejects NaN too.
        raise ValueError(f"rate_max must be positive (or math.inf for no limit), got {rate_max}")
    if file is not None:
        check_location(os.fspath(file), "the path of the log file")

    with _setup_lock:
        # Close the previous outputs first, or their lock would keep us from reopening the file.
        uninstall()
        set_rate(rate_max)

        outputs: list[LogOutput] = []
        if file is not None:
            outputs.append(_open_file_output(Path(file), fields or {}, size_max, age_max))
        if console and sys.stderr is not None:
            formatter = ConsoleFormatter(has_colors=os.isatty(_STDERR))
            outputs.append(LogOutput(formatter, StandardStream(_STDERR, "standard error")))

        install(outputs, root_level)
        guard_configuration()
        if sys.excepthook is sys.__excepthook__:  # Leave anyone else's hook in place.
            sys.excepthook = _log_uncaught


def _open_file_output(
    path: Path, fields: Mapping[str, Any], size_max: int, age_max: float
) -> LogOutput:
    """Return an output that writes ECS JSON to a rotating file. See `setup` for the arguments."""
    # Import this late, so that a process without a log file needn't load `logging.handlers`.
    from microos.log._file import RotatingLogFile

    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    destination = RotatingLogFile(path, size_max, age_max)
    destination.open()  # Raise `OSError` now, rather than in the background thread.
    return LogOutput(EcsFormatter(fields), destination)


def install(outputs: Sequence[LogOutput], level: int) -> None:
    """Send all records of the process to `outputs`, and set the level of the root logger."""
    global _handler
    root = logging.getLogger()
    remove_console_handlers()
    for name in SERVERS:
        logger = logging.getLogger(name)
        logger.handlers.clear()
        logger.propagate = True
    _handler = BackgroundHandler(outputs)
    root.addHandler(_handler)
    root.setLevel(level)


def keep_logging() -> None:
    """Protect the outputs that the process has now, when the application has had its say."""
    # The guard is slow to import. A script that has no use for it yet gets it once a library has
    # disabled the node's logger.
    if _handler is not None or "logging.config" in sys.modules:
        guard_configuration()


def uninstall() -> None:
    """Remove the handler that `install` added, and flush its queued lines."""
    global _handler
    if _handler is not None:
        logging.getLogger().removeHandler(_handler)
        _handler.stop()
        _handler = None


def pause_logging() -> None:
    """Put aside the threads, connections and lock files of all handlers, in order to fork."""
    from microos.log._handlers import pause_handlers  # This loads `logging.handlers`.

    pause_handlers()
    if _handler is not None:
        flush(_handler._senders)


def resume_logging() -> None:
    from microos.log._handlers import resume_handlers

    resume_handlers()
    if _handler is not None:
        for output in _handler.outputs:
            if output.sender.has_exited:
                output._reported_drops = 0
        for sender in _handler._senders:
            sender.restart()


class ConsoleSetup(NamedTuple):
    """How a process prints its node's events, for another process that shares its output."""

    formatter: logging.Formatter
    descriptor: int | None
    level: int

    def install(self) -> None:
        stream = StandardStream(self.descriptor, "the server's output")
        install([LogOutput(self.formatter, stream)], logging.WARNING)
        logging.getLogger(NODE_LOGGER).setLevel(self.level)


def console_setup() -> ConsoleSetup:
    level = logging.getLogger(NODE_LOGGER).getEffectiveLevel()
    for output in () if _handler is None else _handler.outputs:
        if isinstance(output.destination, StandardStream):
            return ConsoleSetup(output.formatter, output.destination.original, level)
    return ConsoleSetup(ConsoleFormatter(has_colors=False, has_date=True), _STDERR, level)


def _log_uncaught(
    kind: type[BaseException], error: BaseException, traceback: TracebackType | None
) -> None:
    """Log an uncaught exception, and make sure that it is also printed exactly once."""
    if issubclass(kind, Exception) and _handler is not None:
        logger = logging.getLogger("microos.log")
        logger.critical("uncaught exception", exc_info=(kind, error, traceback))
        if _handler.prints:
            return
    sys.__excepthook__(kind, error, traceback)


def _reset_lock_in_child() -> None:
    global _setup_lock
    _setup_lock = threading.Lock()


os.register_at_fork(after_in_child=_reset_lock_in_child)
