"""Passes a child process's log records to its parent, whose handlers then emit them.

The child imports the application, and so may configure the same handlers as its parent. Those are
removed, or each line would appear twice. Handlers that the child adds later stay in place.
"""

from __future__ import annotations

import logging
import os
import pickle
from collections.abc import Callable
from contextlib import suppress

from tblib import pickling_support  # type: ignore[import-untyped]

from microos._base import limits
from microos._base.telemetry import sentry
from microos._base.telemetry.log_record import describe_error
from microos.log._formats import (
    IMMUTABLE,
    NODE_LOGGER,
    SPAN,
    add_ids,
    snapshot_record,
    snapshot_value,
    tracebacks_of,
)
from microos.log._levels import own_level
from microos.log._logger import StructuredMessage
from microos.log._output import uninstall


def _loggers() -> list[logging.Logger]:
    registered = list(logging.root.manager.loggerDict.values())
    return [logging.root, *(each for each in registered if isinstance(each, logging.Logger))]


def log_levels() -> dict[str, int]:
    """Return the levels that the application has set in this process, by logger name.

    Overrides are left out. A new process would take them for its own levels, and keep them forever.
    """
    return {logger.name: level for logger in _loggers() if (level := own_level(logger))}


def reopen_moved_logs() -> None:
    """Have the file handlers let go of the files that logrotate has moved."""
    for logger in _loggers():
        for handler in logger.handlers:
            if isinstance(handler, logging.FileHandler):
                with suppress(OSError, ValueError):  # The old file is better than none.
                    _reopen_if_moved(handler)


def _reopen_if_moved(handler: logging.FileHandler) -> None:
    old = handler.stream
    if old is None:
        return  # The handler opens its file when it needs it.
    with suppress(FileNotFoundError):
        if os.path.samestat(os.fstat(old.fileno()), os.stat(handler.baseFilename)):
            return
    new = open(handler.baseFilename, "a", encoding=old.encoding, errors=old.errors)  # noqa: SIM115
    handler.setStream(new)
    old.close()


def forward_logs(send: Callable[[bytes], None], levels: dict[str, int]) -> None:
    """Replace this process's log handlers with one that calls `send`, from any thread."""
    uninstall()
    for name, level in levels.items():
        logging.getLogger(name).setLevel(level)
    handler = _ForwardingHandler(send)
    for logger in _loggers():
        logger.handlers.clear()
        if logger is logging.root or not logger.propagate:
            logger.addHandler(handler)


class _ForwardingHandler(logging.Handler):
    def __init__(self, send: Callable[[bytes], None]) -> None:
        super().__init__()
        self._send = send
        # A filter runs outside the handler's lock. A task may hold that lock while it waits for the
        # node to open, because formatting a message runs the application's code.
        self.addFilter(lambda record: not _is_routine(record))

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self._send(pickle.dumps((_portable_attributes(record), sentry.captures_logs())))
        except Exception:
            self.handleError(record)


def _is_routine(record: logging.LogRecord) -> bool:
    """Return whether the child's node merely says what its parent's node says too."""
    if record.name != NODE_LOGGER or not isinstance(record.msg, StructuredMessage):
        return False
    return record.levelno < logging.WARNING or record.msg.text.startswith(("gossip.", "ring."))


def _portable_attributes(record: logging.LogRecord) -> dict[str, object]:
    """Return a record's attributes in a form that the parent is certain to unpickle."""
    add_ids(record)
    attributes = {}
    for name, value in vars(record).items():
        if name == SPAN:
            attributes[name] = value  # `snapshot_value` would turn the trace ID into base64.
        elif name not in ("msg", "args", "exc_info"):
            attributes[name] = snapshot_value(value)
    attributes.update(_portable_message(record))
    error = record.exc_info[1] if record.exc_info else None
    if error is not None:
        attributes["exc_text"] = tracebacks_of(record)[0]
        attributes["exc_info"] = pack_exception(error)
    return attributes


def _portable_message(record: logging.LogRecord) -> dict[str, object]:
    """Return a record's `msg` and, if they can be sent separately, its `args`."""
    arguments = record.args or ()
    if isinstance(record.msg, StructuredMessage):
        return {"msg": snapshot_record(record).msg}
    if isinstance(record.msg, dict) and not arguments:  # structlog
        return {"msg": {str(key): snapshot_value(value) for key, value in record.msg.items()}}
    is_plain = isinstance(arguments, tuple) and all(type(each) in IMMUTABLE for each in arguments)
    if type(record.msg) is str and is_plain:
        # Error trackers group records by their template.
        return {"msg": record.msg, "args": arguments}
    return {"msg": record.getMessage()}


def emit_forwarded(data: bytes) -> None:
    """Pass a record from `forward_logs` to this process's handlers."""
    attributes, was_captured = pickle.loads(data)
    if packed := attributes.get("exc_info"):
        error = unpack_exception(packed)
        attributes["exc_info"] = (type(error), error, error.__traceback__)
    logger = logging.getLogger(attributes["name"])
    # An exception in the application's filter or handler must not stop the node.
    with suppress(Exception):
        record = logging.makeLogRecord(attributes)
        if not was_captured:
            logger.handle(record)
        elif not logger.disabled and logger.filter(record):
            _call_handlers(logger, record)


def _call_handlers(logger: logging.Logger, record: logging.LogRecord) -> None:
    """Do the work of `Logger.callHandlers`, where Sentry would capture the record a second time."""
    handlers = list(logger.handlers)
    while logger.propagate and logger.parent is not None:
        logger = logger.parent
        handlers += logger.handlers
    if not handlers and logging.lastResort is not None:
        handlers.append(logging.lastResort)
    for handler in handlers:
        if record.levelno >= handler.level:
            handler.handle(record)


def pack_exception(error: BaseException) -> bytes:
    """Serialize an exception with its traceback and its causes, as far as that is possible."""
    substitute = RuntimeError(describe_error(error, limits.HANDLER_ERROR_LENGTH))
    substitute.__traceback__ = error.__traceback__
    pickles: list[bytes] = []
    for each in (error, substitute):
        with suppress(Exception):  # Its attributes may be anything, such as a lock.
            pickling_support.install(each)
            pickles.append(pickle.dumps(each))
    return pickle.dumps(pickles)


def unpack_exception(data: bytes) -> BaseException:
    for candidate in pickle.loads(data):
        with suppress(Exception):  # Its class may not exist here, or reject its own arguments.
            error: BaseException = pickle.loads(candidate)
            return error
    return RuntimeError("the exception could not be transferred from the child process")
