"""Structured loggers, which attach key-value fields to each message.

    logger = log.get(__name__).bind(shop="berlin")
    with log.context(request="r-17"):
        logger.info("order placed", order="o-1")

    order placed request=r-17 shop=berlin order=o-1

Each message is an ordinary `logging` record, so handlers, levels and filters work as usual.

Every call site is rate-limited by a token bucket. If messages are dropped, the next message from
the same call site reports the number dropped, as in `suppressed=4200`.
"""

import logging
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from math import inf
from pathlib import PurePath
from threading import Thread, current_thread, get_ident
from time import monotonic, time
from types import FrameType, TracebackType
from typing import Any, NoReturn

from microos._base.failures.excerpts import quoted
from microos._base.telemetry.log_record import (
    escape_for_terminal,
    format_value,
    is_too_large_to_show,
    safe_str,
)

ExceptionInfo = (
    tuple[type[BaseException], BaseException, TracebackType | None] | tuple[None, None, None]
)

RATE = 100.0
"""The default rate limit per call site, in messages per second."""

BURST = 200
"""The number of messages that a call site may log in a burst."""

CALL_SITES_MAX = 10_000
"""The maximum number of call sites to track. Only generated code should reach this limit."""

EXIT_TIMEOUT = 3.0
"""Seconds that `fatal` waits for the handlers to flush before it exits."""

_context: ContextVar[tuple[dict[str, Any], ...]] = ContextVar("microos_log_fields", default=())
"""The fields of the enclosing `context` blocks, outermost first.

Each block's dictionary is cleared when the block exits.
"""


class StructuredMessage:
    """The `msg` of a structured record: a message and its fields."""

    __slots__ = ("fields", "text")

    def __init__(self, text: str, fields: dict[str, Any]) -> None:
        self.text = text
        self.fields = fields

    def __str__(self) -> str:
        fields = (
            f"{format_value(key)}={value if isinstance(value, float) else format_value(value)}"
            for key, value in self.fields.items()
        )
        return " ".join([escape_for_terminal(self.text), *fields])


def level_number(level: str) -> int:
    """Return the number for a case-insensitive level name, or raise `ValueError`."""
    number = logging.getLevelNamesMapping().get(str(level).upper())
    if number is None:
        raise ValueError(f"unknown level {quoted(level)}; use debug, info, warning or error")
    return number


def format_message(text: object, arguments: Any) -> str:
    """Return `text % arguments`, or a description of the problem if formatting fails."""
    try:
        if type(arguments) is tuple:
            arguments = tuple([_printable(each) for each in arguments])
        elif is_too_large_to_show(arguments):  # `logging` unpacks a lone mapping.
            return f"{safe_str(text)} with {safe_str(arguments)}"
        return f"{str(text) % arguments}"
    except Exception as error:
        return f"{safe_str(text)} with {safe_str(arguments)}: {safe_str(error)}"


def _printable(argument: object) -> object:
    is_scalar = type(argument) in (str, int, float)  # This test only saves time.
    return argument if is_scalar or not is_too_large_to_show(argument) else safe_str(argument)


class CallSite:
    """The source location of a logging call, and its rate limiter state."""

    __slots__ = ("file", "full_at", "function", "line", "module", "path", "suppressed")

    def __init__(self, frame: FrameType) -> None:
        self.path = frame.f_code.co_filename
        file = PurePath(self.path)
        self.file = file.name
        self.module = file.stem
        self.line = frame.f_lineno
        self.function = frame.f_code.co_name
        self.full_at = -inf
        """The monotonic time at which the token bucket will be full again."""
        self.suppressed = 0
        """The number of messages dropped since the last one that was logged."""


_call_sites: dict[tuple[str, int], CallSite] = {}
"""Call sites, keyed by file name and line number."""

_interval = 1.0 / RATE


def set_rate(rate: float) -> None:
    """Set the rate limit per call site, in messages per second."""
    global _interval
    _interval = 1.0 / rate


def _admit_call_site(frame: FrameType) -> CallSite | None:
    """Return the call site for `frame`, or None if it has exceeded its rate limit."""
    key = frame.f_code.co_filename, frame.f_lineno
    call_site = _call_sites.get(key)
    if call_site is None:
        if len(_call_sites) >= CALL_SITES_MAX:
            _call_sites.clear()
        call_site = _call_sites[key] = CallSite(frame)
    now = monotonic()
    # This is the generic cell rate algorithm (GCRA), which stores only the time at which the token
    # bucket will be full again. The extra half token absorbs floating-point rounding errors.
    if call_site.full_at < now:
        call_site.full_at = now
    elif call_site.full_at > now + (BURST - 0.5) * _interval:
        call_site.suppressed += 1
        return None
    call_site.full_at += _interval
    return call_site


class FastLogRecord(logging.LogRecord):
    """A drop-in replacement for `logging.LogRecord` that is three times as fast to create."""

    def __init__(
        self,
        name: str,
        level: int,
        call_site: CallSite,
        event: StructuredMessage,
        error: ExceptionInfo | None,
    ) -> None:
        # This sets the same attributes as `LogRecord.__init__`, which it doesn't call. One saving
        # is that `call_site` has already split up the source path.
        now = time()
        self.name = name
        self.msg = event
        self.args = ()
        self.levelno = level
        self.levelname = logging.getLevelName(level)

        self.pathname = call_site.path
        self.filename = call_site.file
        self.module = call_site.module
        self.lineno = call_site.line
        self.funcName = call_site.function
        self.exc_info = error
        self.exc_text = None
        self.stack_info = None

        self.created = now
        self.msecs = float(int(now * 1000) % 1000)
        self.relativeCreated = (now - _imported_at) * 1000

        self.thread = get_ident()
        self.threadName = current_thread().name
        # If nothing has imported `multiprocessing`, this can't be one of its child processes.
        multiprocessing = sys.modules.get("multiprocessing")
        if multiprocessing:
            self.processName = multiprocessing.current_process().name
        else:
            self.processName = "MainProcess"
        self.process = _process_id
        self.taskName = None


_imported_at = time()
"""When this module was imported, as Unix time, from which `relativeCreated` counts."""

_process_id = os.getpid()
"""The process ID, cached because calling `os.getpid` would add about 10% to each log call."""


def _continue_in_child() -> None:
    global _process_id
    _process_id = os.getpid()


os.register_at_fork(after_in_child=_continue_in_child)


class Logger:
    """A structured logger. Don't instantiate this class; call `microos.log.get`.

    Keyword arguments become the fields of the record. They override the fields bound to the logger,
    which in turn override those from `microos.log.context`. As in `logging`, positional arguments
    are merged into the message with `%`, and `exc_info` adds a traceback.

    Each call site is rate-limited; see `rate_max` in `microos.log.setup`.

    Example:
        >>> logger = microos.log.get("shop").bind(region="eu")
        >>> logger.info("order placed", order="o-1", total=995)
        >>> logger.debug("%d items left", 3)
    """

    __slots__ = ("_fields", "_logger")

    def __init__(self, logger: logging.Logger, fields: dict[str, Any]) -> None:
        self._logger = logger
        self._fields = fields

    def bind(self, **fields: Any) -> Logger:
        """Return a new logger that adds fields to every record. This logger is unchanged.

        Args:
            fields: The fields to add.
        """
        return Logger(self._logger, {**self._fields, **fields})

    def debug(self, text: str, /, *arguments: Any, **fields: Any) -> None:
        """Log a message at level `debug`.

        Args:
            text: The message, optionally with `%` placeholders.
            arguments: Values for the placeholders.
            fields: Fields to attach to the record.
        """
        if self._logger.isEnabledFor(logging.DEBUG):
            self._write(logging.DEBUG, text, arguments, fields)

    def info(self, text: str, /, *arguments: Any, **fields: Any) -> None:
        """Log a message at level `info`.

        Args:
            text: The message, optionally with `%` placeholders.
            arguments: Values for the placeholders.
            fields: Fields to attach to the record.
        """
        if self._logger.isEnabledFor(logging.INFO):
            self._write(logging.INFO, text, arguments, fields)

    def warning(self, text: str, /, *arguments: Any, **fields: Any) -> None:
        """Log a message at level `warning`.

        Args:
            text: The message, optionally with `%` placeholders.
            arguments: Values for the placeholders.
            fields: Fields to attach to the record.
        """
        if self._logger.isEnabledFor(logging.WARNING):
            self._write(logging.WARNING, text, arguments, fields)

    def error(self, text: str, /, *arguments: Any, **fields: Any) -> None:
        """Log a message at level `error`.

        Args:
            text: The message, optionally with `%` placeholders.
            arguments: Values for the placeholders.
            fields: Fields to attach to the record.
        """
        if self._logger.isEnabledFor(logging.ERROR):
            self._write(logging.ERROR, text, arguments, fields)

    def critical(self, text: str, /, *arguments: Any, **fields: Any) -> None:
        """Log a message at level `critical`.

        Args:
            text: The message, optionally with `%` placeholders.
            arguments: Values for the placeholders.
            fields: Fields to attach to the record.
        """
        if self._logger.isEnabledFor(logging.CRITICAL):
            self._write(logging.CRITICAL, text, arguments, fields)

    def exception(self, text: str, /, *arguments: Any, **fields: Any) -> None:
        """Log a message at level `error`, with the traceback of the exception being handled.

        Args:
            text: The message, optionally with `%` placeholders.
            arguments: Values for the placeholders.
            fields: Fields to attach to the record.
        """
        if self._logger.isEnabledFor(logging.ERROR):
            self._write(logging.ERROR, text, arguments, {"exc_info": True, **fields})

    def fatal(self, text: str, /, *arguments: Any, exit_code: int = 1, **fields: Any) -> NoReturn:
        """Log a message at level `critical`, flush the log, and terminate the process.

        This works from any thread or task because it exits with `os._exit`. As a result, `finally`
        clauses and `atexit` handlers don't run, and other nodes treat the exit as a crash. The
        flush times out after three seconds. To log a message without exiting, use `critical`.

        Args:
            text: The message, optionally with `%` placeholders.
            arguments: Values for the placeholders.
            exit_code: The exit status of the process. Defaults to 1.
            fields: Fields to attach to the record.
        """
        try:
            if self._logger.isEnabledFor(logging.CRITICAL):
                self._write(logging.CRITICAL, text, arguments, fields)
            # Flush in another thread, so that a hung output can't prevent the exit.
            ending = Thread(target=_flush_outputs, name="microos-log-end", daemon=True)
            ending.start()
            ending.join(EXIT_TIMEOUT)
        finally:
            os._exit(exit_code)

    def _write(
        self, level: int, text: str, arguments: tuple[Any, ...], fields: dict[str, Any]
    ) -> None:
        """Build a record and pass it to the handlers, unless its call site is rate-limited."""
        # Two frames up is the application, so the public methods must call this one directly.
        call_site = _admit_call_site(sys._getframe(2))
        if call_site is None:
            return
        if call_site.suppressed:
            fields["suppressed"] = call_site.suppressed
            call_site.suppressed = 0

        # As in `logging`, `exc_info` is an exception, a `sys.exc_info()` tuple or a flag.
        exc_info = fields.pop("exc_info", None)
        error: Any
        if isinstance(exc_info, BaseException):
            error = (type(exc_info), exc_info, exc_info.__traceback__)
        elif exc_info and not isinstance(exc_info, tuple):
            error = sys.exc_info()  # A true flag asks for the exception that is being handled.
        else:
            error = exc_info  # It is a tuple already, or false if no traceback is wanted.

        if arguments:
            text = format_message(text, arguments)
        elif type(text) is not str:  # The caller passed another object, such as an exception.
            text = safe_str(text)

        # The call's fields override the logger's, which override those of the `context` blocks.
        inherited: dict[str, Any] = {}
        for block in _context.get():
            inherited |= block
        event = StructuredMessage(text, {**inherited, **self._fields, **fields})

        name = self._logger.name
        factory = logging.getLogRecordFactory()
        record: logging.LogRecord
        if factory is logging.LogRecord:
            record = FastLogRecord(name, level, call_site, event, error or None)
        else:  # Libraries such as OpenTelemetry install a custom log record factory.
            record = factory(
                name, level, call_site.path, call_site.line, event, (), error, call_site.function
            )
        self._logger.handle(record)


def _flush_outputs() -> None:
    """Flush and close all `logging` handlers, then flush the standard streams."""
    logging.shutdown()
    # After `dictConfig`, `shutdown` skips the handlers that were created before it.
    for output in (sys.stdout, sys.stderr, *logging.getLogger().handlers):
        with suppress(Exception):  # The stream may be closed or replaced by an arbitrary object.
            output.flush()


def get(name: str) -> Logger:
    """Return a structured logger that wraps `logging.getLogger(name)`.

    Args:
        name: The logger name, usually the module's `__name__`.
    """
    return Logger(logging.getLogger(name), {})


@contextmanager
def context(**fields: Any) -> Iterator[None]:
    """Return a context manager that adds fields to every message logged inside its block.

    Tasks started in the block inherit the fields, but only until the block exits. Otherwise, fields
    could leak between requests, because an ASGI server can start a connection's next request in a
    copy of the previous request's context.

    Args:
        fields: The fields to add. They override any fields set by enclosing blocks.

    Example:
        >>> logger = microos.log.get("shop")
        >>> with microos.log.context(request="r-17"):
        ...     logger.info("order placed")
    """
    # Omit the blocks that have exited, or a chain of copied contexts would grow without bound.
    open_blocks = [block for block in _context.get() if block]
    _context.set((*open_blocks, fields))
    try:
        yield
    finally:
        # Don't reset the variable. If this is a generator that is closed late, it has the fields of
        # another request by now.
        fields.clear()
