"""Sends a task's log records to its worker, for whatever can't happen in the task's own process.

    record ─▶ the child's own filters and handlers, as in any process
                │    └─▶ a queue handler's prepared record ─▶ the same handler's queue in the worker
                └─▶ a copy ─▶ the worker's buffer for `microos logs`
                          └─▶ the handlers that only the worker has

A child has the handlers that importing the application creates. The worker may have more, from its
`main` function, its server or a test runner. To emit each record once, the two compare their
handlers by `LogKey`. The worker's own filters and formatters see the task's simple context
variables, which travel with the copy.
"""

import logging
import pickle
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from functools import lru_cache, partial
from logging.handlers import QueueHandler
from os import register_at_fork
from types import ModuleType
from typing import Any, NamedTuple
from uuid import UUID

import trio
from tblib import pickling_support  # type: ignore[import-untyped]

from microos._base import limits
from microos._base.process import platform
from microos._base.python.new_types import DICTS
from microos._base.telemetry import sentry
from microos._base.telemetry.log_record import describe_error
from microos._base.telemetry.tracebacks import printable_traceback
from microos.log._formats import (
    BUFFERED,
    IMMUTABLE,
    NODE_LOGGER,
    SPAN,
    add_ids,
    new_record,
    snapshot_record,
    snapshot_value,
    tracebacks_of,
)
from microos.log._handlers import all_loggers, reopen_if_moved, running_listeners
from microos.log._levels import own_level
from microos.log._logger import StructuredMessage
from microos.log._output import BackgroundHandler, resume_logging, uninstall
from microos.log._recent import recent
from microos.log._reconfiguration import LastingHandler, guard_configuration

DATAGRAM_MAX = 1 << 20
"""The size that we ask for the socket buffer in which a task's own forks leave their records."""

LogKey = tuple[str, str, int]
"""Names a handler or filter across processes: its logger, its kind, and its number among those."""


class ForwardedRecord(NamedTuple):
    attributes: dict[str, Any]
    recipient: LogKey | None = None
    """The one handler that the record is for, whose filters it has passed in the child."""
    handled: frozenset[LogKey] = frozenset()
    """The handlers and filters that the child has, or has had until a task removed them."""
    last_logger: str = ""
    """The logger at which the record stopped propagating in the child."""
    has_handlers: bool = False
    was_captured: bool = False
    """Whether Sentry has seen the record."""
    variables: Sequence[tuple[str, object]] = ()
    """The names and values of the context variables."""


def log_levels() -> dict[str, int]:
    """Return the levels that the application has set in this process, by logger name.

    Overrides are left out. A new process would take them for its own levels, and keep them forever.
    """
    return {logger.name: level for logger in all_loggers() if (level := own_level(logger))}


def handler_keys() -> frozenset[LogKey]:
    return frozenset(key for each in all_loggers() for key in _keyed(each, each.handlers))


def _keyed[T](logger: logging.Logger, parts: Iterable[T]) -> dict[LogKey, T]:
    """Return a logger's handlers or filters by their keys."""
    keyed = {}
    counts: Counter[str] = Counter()
    for part in list(parts):
        # Ignore the digits in a path, which may be a process ID or the time of the import.
        path = re.sub(r"\d+", "", str(getattr(part, "baseFilename", "")))
        kind = f"{getattr(part, '__qualname__', type(part).__qualname__)} {path}"
        keyed[logger.name, kind, counts[kind]] = part
        counts[kind] += 1
    return keyed


def _keys_of(logger: logging.Logger) -> set[LogKey]:
    return {*_keyed(logger, logger.handlers), *_keyed(logger, logger.filters)}


def _propagation(logger: logging.Logger) -> Iterator[logging.Logger]:
    yield logger
    while logger.propagate and logger.parent is not None:
        logger = logger.parent
        yield logger


class LogShipper:
    """The child's side.

    Args:
        send: Passes data to `emit_forwarded` in the worker, from any thread.
    """

    def __init__(self, send: Callable[[bytes], None]) -> None:
        self._send: Callable[[bytes], object] = send
        self._imported: dict[str, set[LogKey]] = {}
        """The handlers and filters that each logger had once the application was imported."""

    def install(self, levels: dict[str, int], worker_handlers: frozenset[LogKey]) -> None:
        """Start forwarding. Call this once the application has been imported."""
        for name, level in levels.items():
            logging.getLogger(name).setLevel(level)
        logging.getLogger(NODE_LOGGER).addFilter(lambda record: not _is_routine(record))
        worker_has_output = any(key[0] == logging.root.name for key in worker_handlers)
        for logger in all_loggers():
            for key, handler in _keyed(logger, logger.handlers).items():
                if key in worker_handlers:
                    self._leave_writing_to_worker(key, handler)
                elif type(handler) is logging.StreamHandler and worker_has_output:
                    # The import has called `basicConfig`, say, and the worker has replaced that
                    # handler with one that prints our copy. Other loggers keep their handlers.
                    logging.root.removeHandler(handler)
        if any(kind.startswith(BackgroundHandler.__name__) for _, kind, _ in worker_handlers):
            # A task that runs a migration must not end the logs of this child's later tasks.
            logging.root.addHandler(LastingHandler(prints=True))
        guard_configuration()
        self._imported = {logger.name: _keys_of(logger) for logger in all_loggers()}
        resume_logging()

        # Without handlers, `logging` falls back on printing, which is the worker's decision here.
        logging.lastResort = logging.NullHandler()
        if worker_has_output and not logging.root.handlers:
            logging.root.addHandler(logging.NullHandler())  # Or `logging.info` would add one.

        # A task's own forks can't share our stream, in which a kill would leave half a message.
        self._from_forks, self._to_child = platform.datagram_pair(DATAGRAM_MAX)
        self._from_forks.setblocking(False)
        self._to_child.setblocking(True)  # The application may have set a default timeout.
        register_at_fork(before=_bypass_queues, after_in_child=self._continue_in_fork)

        # A handler of ours would be removed by `dictConfig`, would disable `basicConfig`, and would
        # miss the loggers that don't propagate. So wrap this method, as error trackers do.
        call_handlers = logging.Logger.callHandlers

        def call_and_forward(logger: logging.Logger, record: logging.LogRecord) -> None:
            self._handle(logger, record, call_handlers)

        logging.Logger.callHandlers = call_and_forward  # type: ignore[method-assign,assignment]

    def _leave_writing_to_worker(self, key: LogKey, handler: logging.Handler) -> None:
        """Redirect a handler that queues its records, because a kill would lose them here."""
        forward = partial(self._forward, recipient=key)
        if isinstance(handler, QueueHandler) and type(handler).enqueue is QueueHandler.enqueue:
            vars(handler)["enqueue"] = forward
        elif isinstance(handler, BackgroundHandler):
            uninstall()
            if handler.filters:  # Otherwise, the copy of each record is all that the worker needs.
                vars(handler)["emit"] = forward
                logging.root.addHandler(handler)

    def _handle(
        self,
        logger: logging.Logger,
        record: logging.LogRecord,
        call_handlers: Callable[[logging.Logger, logging.LogRecord], None],
    ) -> None:
        """Call this process's handlers, and send the worker a copy that says which those were."""
        loggers = list(_propagation(logger))
        handlers = [handler for each in loggers for handler in each.handlers]
        for handler in handlers:
            if type(handler).emit is logging.FileHandler.emit:
                reopen_if_moved(handler)  # type: ignore[arg-type]
            elif isinstance(handler, QueueHandler) and "enqueue" not in vars(handler):
                _bypass_queues()
        call_handlers(logger, record)

        handled: set[LogKey] = set()
        for each in loggers:
            handled.update(_keys_of(each), self._imported.get(each.name, ()))
        self._forward(
            record,
            handled=frozenset(handled),
            last_logger=loggers[-1].name,
            has_handlers=bool(handlers),
            was_captured=sentry.captures_logs(),
            variables=list(_portable_variables()),
        )

    def _forward(self, record: logging.LogRecord, **routing: Any) -> None:
        try:
            self._send(pickle.dumps(ForwardedRecord(_portable_attributes(record), **routing)))
        except Exception:
            logging.Handler().handleError(record)

    def _continue_in_fork(self) -> None:
        self._from_forks.close()
        self._send = self._to_child.send

    async def relay_forks(self) -> None:
        """Pass on the records of the processes that tasks fork, until cancelled."""
        while True:
            await trio.lowlevel.wait_readable(self._from_forks)
            self.relay_pending()

    def relay_pending(self) -> None:
        # The limit exceeds what the buffer holds, and keeps a flood from occupying this thread.
        with suppress(BlockingIOError):
            for _ in range(4096):
                self._send(self._from_forks.recv(2 * DATAGRAM_MAX))


def _bypass_queues() -> None:
    """Have the queue handlers that the worker lacks call their listeners directly.

    A task has created those. Their queues would be lost in a kill, and never be read in a fork.
    """
    for listener in running_listeners():
        for logger in all_loggers():
            for handler in logger.handlers:
                if isinstance(handler, QueueHandler) and handler.queue is listener.queue:
                    vars(handler).setdefault("enqueue", listener.handle)


def _is_routine(record: logging.LogRecord) -> bool:
    """Return whether the child's node merely says what its parent's node says too."""
    if record.name != NODE_LOGGER or not isinstance(record.msg, StructuredMessage):
        return False
    return record.levelno < logging.WARNING or record.msg.text.startswith(("gossip.", "ring."))


def _portable_variables() -> Iterator[tuple[str, object]]:
    for variable, value in copy_context().items():
        if variable.name.startswith("microos"):
            continue
        if type(value) in IMMUTABLE or type(value) is UUID:
            yield variable.name, value
        elif type(value) in DICTS:
            items = list(value.items())
            kept = {k: v for k, v in items if {type(k), type(v)} <= IMMUTABLE}
            yield variable.name, type(value)(kept)


@lru_cache(maxsize=1024)
def _variables_named(name: str) -> list[ContextVar[object]]:
    """Find the global context variables with a name, of which Python keeps no registry."""
    found: list[ContextVar[object]] = []
    for module in list(sys.modules.values()):
        if type(module) is ModuleType:  # Looking at a lazy module would load it.
            values = list(vars(module).values())
            found += [each for each in values if type(each) is ContextVar and each.name == name]
    return found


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
        attributes["exc_text"] = record.exc_text or tracebacks_of(record)[0]
        attributes["exc_info"] = pack_exception(error)
    return attributes


def _portable_message(record: logging.LogRecord) -> dict[str, object]:
    """Return a record's `msg` and, if they can be sent separately, its `args`."""
    arguments = record.args or ()
    if isinstance(record.msg, StructuredMessage):
        return {"msg": snapshot_record(record).msg}
    if isinstance(record.msg, DICTS) and not arguments:  # structlog
        return {"msg": {str(key): snapshot_value(value) for key, value in record.msg.items()}}
    is_plain = isinstance(arguments, tuple) and all(type(each) in IMMUTABLE for each in arguments)
    if type(record.msg) is str and is_plain:
        # Error trackers group records by their template.
        return {"msg": record.msg, "args": arguments}
    return {"msg": record.getMessage()}


def emit_forwarded(data: bytes) -> None:
    """Do what remains to be done with a record from a `LogShipper`."""
    try:
        Context().run(_emit, pickle.loads(data))
    except Exception as error:
        _report_failure(error)


def _emit(forwarded: ForwardedRecord) -> None:
    """Emit a record. Call this in an empty context, because it sets the task's variables."""
    for name, value in forwarded.variables:
        for variable in _variables_named(name):
            variable.set(value)
    record = new_record("", logging.NOTSET, "")  # The child may lack the worker's record factory.
    vars(record).update(forwarded.attributes)
    if packed := forwarded.attributes.get("exc_info"):
        error = unpack_exception(packed)
        record.exc_info = (type(error), error, error.__traceback__)

    if forwarded.recipient is None:
        _emit_copy(record, forwarded)
        return
    logger = logging.getLogger(forwarded.recipient[0])
    handler = _keyed(logger, logger.handlers).get(forwarded.recipient)
    if isinstance(handler, QueueHandler):
        handler.enqueue(record)
    elif handler is not None:
        setattr(record, BUFFERED, True)  # Its copy goes to the buffer.
        handler.emit(record)


def _emit_copy(record: logging.LogRecord, forwarded: ForwardedRecord) -> None:
    """Buffer a record, and pass it through the filters and handlers that the child lacks."""
    logger = logging.getLogger(record.name)
    remainder = logging.Logger(record.name)  # It isn't registered, and has no parent.
    for key, each in _keyed(logger, logger.filters).items():
        if key not in forwarded.handled:
            remainder.addFilter(each)
    if logger.disabled or not remainder.filter(record):
        return
    if record.name != NODE_LOGGER:  # The child's node has a buffer for its own events.
        recent.add(snapshot_record(record))
        setattr(record, BUFFERED, True)

    handlers: dict[LogKey, logging.Handler] = {}
    for ancestor in _propagation(logger):
        handlers |= _keyed(ancestor, ancestor.handlers)
        if ancestor.name == forwarded.last_logger:
            break
    missing = [handler for key, handler in handlers.items() if key not in forwarded.handled]
    if not (handlers or forwarded.has_handlers) and logging.lastResort is not None:
        missing.append(logging.lastResort)
    for handler in missing:
        try:
            if record.levelno >= handler.level:
                handler.handle(record)
        except Exception as error:
            _report_failure(error)
    if not forwarded.was_captured:
        remainder.addHandler(logging.NullHandler())
        remainder.callHandlers(record)  # This is where Sentry listens.


def _report_failure(error: Exception) -> None:
    """Print the exception of an application's filter or handler, which must not stop the node."""
    with suppress(Exception):
        sys.stderr.write(
            "microos.log: a task's log record failed in the worker; a filter or handler that needs "
            f"the task's context must be set up on import\n{printable_traceback(error)}"
        )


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
