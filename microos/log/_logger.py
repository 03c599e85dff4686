"""Loggers that take fields.

    logger = log.get(__name__).bind(shop="berlin")
    with log.context(request="r-17"):
        logger.info("order placed", order="o-1")

    order placed request=r-17 shop=berlin order=o-1

Each line is an ordinary record of `logging`, so all its handlers, levels and filters work.

A place in the program that writes very many lines is limited by a token bucket. The next line of
that place says how many were left out: `suppressed=4200`.
"""

from __future__ import annotations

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

from microos._telemetry.log_record import quoted, text_of

ExceptionInfo = (
    tuple[type[BaseException], BaseException, TracebackType | None] | tuple[None, None, None]
)

RATE = 100.0
"""Lines of one place, unless `setup` changes it [1/s]."""

BURST = 200
"""Lines of one place that may come at once."""

PLACES_MAX = 10_000
"""Places that are remembered. Only generated code has more."""

EXIT_TIMEOUT = 3.0
"""Longest wait for the outputs when `fatal` ends the process [s]."""

_context: ContextVar[tuple[dict[str, Any], ...]] = ContextVar("microos_log_fields", default=())
"""The fields of the enclosing `context` blocks, outermost first. A block's end empties its own."""


class StructuredMessage:
    """The message of a record: a text and its fields."""

    __slots__ = ("fields", "text")

    def __init__(self, text: str, fields: dict[str, Any]) -> None:
        self.text = text
        self.fields = fields

    def __str__(self) -> str:
        fields = (
            f"{quoted(key)}={value if isinstance(value, float) else quoted(value)}"
            for key, value in self.fields.items()
        )
        return " ".join([self.text, *fields])


def level_number(level: str) -> int:
    """Return the number of a level name in any case, or raise `ValueError`."""
    number = logging.getLevelNamesMapping().get(str(level).upper())
    if number is None:
        raise ValueError(f"unknown level {level!r}; use debug, info, warning or error")
    return number


def inserted(text: object, arguments: Any) -> str:
    """Return a text with its arguments inserted by `%`. It never raises."""
    try:
        return f"{str(text) % arguments}"
    except Exception as error:
        return f"{text_of(text)} with {text_of(arguments)}: {text_of(error)}"


class CallSite:
    """A place in the program that writes lines."""

    __slots__ = ("file", "full_at", "function", "line", "module", "path", "suppressed")

    def __init__(self, frame: FrameType) -> None:
        self.path = frame.f_code.co_filename
        file = PurePath(self.path)
        self.file, self.module = file.name, file.stem
        self.line = frame.f_lineno
        self.function = frame.f_code.co_name
        self.full_at = -inf
        """When it may write a whole burst again [s]."""
        self.suppressed = 0
        """Lines that were left out since the last one."""


_places: dict[tuple[str, int], CallSite] = {}
"""By file and line."""

_interval = 1.0 / RATE


def set_rate(rate: float) -> None:
    """Set how many lines one place may write [1/s]."""
    global _interval
    _interval = 1.0 / rate


def _place_of(frame: FrameType) -> CallSite | None:
    """Return the place that writes a line, or None if it has written too many."""
    key = frame.f_code.co_filename, frame.f_lineno
    place = _places.get(key)
    if place is None:
        if len(_places) >= PLACES_MAX:
            _places.clear()
        place = _places[key] = CallSite(frame)
    now = monotonic()
    # A token bucket needs a single number: the time when it is full (generic cell rate algorithm).
    # Half a line covers rounding errors.
    if place.full_at < now:
        place.full_at = now
    elif place.full_at > now + (BURST - 0.5) * _interval:
        place.suppressed += 1
        return None
    place.full_at += _interval
    return place


class FastLogRecord(logging.LogRecord):
    """A record of `logging` with its usual attributes, made in a third of the usual time."""

    def __init__(
        self,
        name: str,
        level: int,
        place: CallSite,
        event: StructuredMessage,
        error: ExceptionInfo | None,
    ) -> None:
        now = time()
        self.name = name
        self.msg = event
        self.args = ()
        self.levelno = level
        self.levelname = logging.getLevelName(level)
        self.pathname = place.path
        self.filename = place.file
        self.module = place.module
        self.lineno = place.line
        self.funcName = place.function
        self.exc_info = error
        self.exc_text = self.stack_info = None
        self.created = now
        self.msecs = float(int(now * 1000) % 1000)
        self.relativeCreated = (now - _began) * 1000
        self.thread = get_ident()
        self.threadName = current_thread().name
        processes = sys.modules.get("multiprocessing")
        self.processName = processes.current_process().name if processes else "MainProcess"
        self.process = _process
        self.taskName = None


_began = time()
_process = os.getpid()
"""The system call would take a tenth of the time of a line."""


def _continue_in_child() -> None:
    global _process
    _process = os.getpid()


os.register_at_fork(after_in_child=_continue_in_child)


class Logger:
    """Writes lines with fields.

    Fields of a call override those of the logger, which override those of the context. Arguments
    after the text are inserted into it, as in `logging`. `exc_info` adds a traceback, too.
    """

    __slots__ = ("_fields", "_logger")

    def __init__(self, logger: logging.Logger, fields: dict[str, Any]) -> None:
        self._logger = logger
        self._fields = fields

    def bind(self, **fields: Any) -> Logger:
        """Return a logger that adds these fields to each line."""
        return Logger(self._logger, {**self._fields, **fields})

    def debug(self, text: str, /, *arguments: Any, **fields: Any) -> None:
        """Write a line of the level `debug`."""
        if self._logger.isEnabledFor(logging.DEBUG):
            self._write(logging.DEBUG, text, arguments, fields)

    def info(self, text: str, /, *arguments: Any, **fields: Any) -> None:
        """Write a line of the level `info`."""
        if self._logger.isEnabledFor(logging.INFO):
            self._write(logging.INFO, text, arguments, fields)

    def warning(self, text: str, /, *arguments: Any, **fields: Any) -> None:
        """Write a line of the level `warning`."""
        if self._logger.isEnabledFor(logging.WARNING):
            self._write(logging.WARNING, text, arguments, fields)

    def error(self, text: str, /, *arguments: Any, **fields: Any) -> None:
        """Write a line of the level `error`."""
        if self._logger.isEnabledFor(logging.ERROR):
            self._write(logging.ERROR, text, arguments, fields)

    def critical(self, text: str, /, *arguments: Any, **fields: Any) -> None:
        """Write a line of the level `critical`."""
        if self._logger.isEnabledFor(logging.CRITICAL):
            self._write(logging.CRITICAL, text, arguments, fields)

    def exception(self, text: str, /, *arguments: Any, **fields: Any) -> None:
        """Write a line of the level `error`, with the traceback of the current exception."""
        if self._logger.isEnabledFor(logging.ERROR):
            self._write(logging.ERROR, text, arguments, {"exc_info": True, **fields})

    def fatal(self, text: str, /, *arguments: Any, exit_code: int = 1, **fields: Any) -> NoReturn:
        """Write a line of the level `critical`, and end the process with an exit code.

        All outputs of `logging` are written before. It works in every thread and task, because it
        ends the process as `os._exit` does: no `finally` and no `atexit` runs, and the other nodes
        see a crash. To write a line and continue, use `critical`.
        """
        try:
            if self._logger.isEnabledFor(logging.CRITICAL):
                self._write(logging.CRITICAL, text, arguments, fields)
            ending = Thread(target=_write_outputs, name="microos-log-end", daemon=True)
            ending.start()
            ending.join(EXIT_TIMEOUT)
        finally:
            os._exit(exit_code)

    def _write(
        self, level: int, text: str, arguments: tuple[Any, ...], fields: dict[str, Any]
    ) -> None:
        place = _place_of(sys._getframe(2))
        if place is None:
            return
        if place.suppressed:
            fields["suppressed"], place.suppressed = place.suppressed, 0
        error = fields.pop("exc_info", None)
        if isinstance(error, BaseException):
            error = (type(error), error, error.__traceback__)
        elif error and not isinstance(error, tuple):
            error = sys.exc_info()
        if arguments:
            text = inserted(text, arguments)
        elif type(text) is not str:  # Such as an exception.
            text = text_of(text)
        inherited: dict[str, Any] = {}
        for block in _context.get():
            inherited |= block
        event = StructuredMessage(text, {**inherited, **self._fields, **fields})
        name, make = self._logger.name, logging.getLogRecordFactory()
        record: logging.LogRecord
        if make is logging.LogRecord:
            record = FastLogRecord(name, level, place, event, error or None)
        else:  # Some libraries add attributes, such as OpenTelemetry.
            record = make(name, level, place.path, place.line, event, (), error, place.function)
        self._logger.handle(record)


def _write_outputs() -> None:
    """Write and close all outputs of `logging`, then those of Python."""
    logging.shutdown()
    # After `dictConfig`, `shutdown` no longer knows the handlers that were created before it.
    for output in (sys.stdout, sys.stderr, *logging.getLogger().handlers):
        with suppress(Exception):  # It may be closed, or replaced by any object.
            output.flush()


def get(name: str) -> Logger:
    """Return the logger of a module; `name` is its `__name__`."""
    return Logger(logging.getLogger(name), {})


@contextmanager
def context(**fields: Any) -> Iterator[None]:
    """Add these fields to all lines that are written in the block, also by its tasks.

    The fields end with the block, even in tasks that outlive it, because ASGI servers can start a
    connection's next request in a copy of the previous request's context.
    """
    token = _context.set((*filter(None, _context.get()), fields))
    try:
        yield
    finally:
        fields.clear()
        with suppress(ValueError):  # The block ends in another context, as in FastAPI's threads.
            _context.reset(token)
