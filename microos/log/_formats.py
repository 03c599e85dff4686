"""Log formatters: human-readable text, and ECS JSON for Elasticsearch.

    12:00:00.123 info    shop: order placed order=o-1 total=995
    {"@timestamp":"2026-01-02T12:00:00.123Z","log.level":"info","message":"order placed",...}

Both formatters also accept plain `logging` records and structlog records.

Source: Elastic Common Schema 1.6, as written by the ecs-logging library.
"""

import logging
import threading
import time
from collections.abc import Mapping
from typing import Any

import msgspec

from microos._base import limits
from microos._base.addresses.urls import redact_urls
from microos._base.failures.exceptions import redact_pydantic_input
from microos._base.python.new_types import DICTS
from microos._base.telemetry.identity import identity
from microos._base.telemetry.log_record import (
    LogRecord,
    escape_for_terminal,
    escape_line,
    is_too_large_to_show,
    safe_str,
)
from microos._base.telemetry.recorded_span import current_span
from microos.log._logger import StructuredMessage, format_message, level_number

NODE_LOGGER = "microos"
"""The name of the logger that nodes use."""

TEXT_MAX = 1024
"""Values that can't be serialized as JSON are truncated to this many characters."""

COLORS = {"debug": "2", "warning": "33", "error": "31", "critical": "1;31"}
"""ANSI colors by level."""

IMMUTABLE = {str, int, float, bool, type(None)}
"""Field types that can be queued without copying."""


SPAN = "microos_span"
"""The record attribute that holds the IDs of the trace and span in which it was logged."""

IDENTITY = "microos_identity"
"""The record attribute that holds a copy of `identity`, so that all outputs log the same values."""

BUFFERED = "microos_buffered"
"""The attribute that marks a task's record as already being in the buffer for `node.logs`."""

TRACEBACK = "microos_traceback"
"""The record attribute that holds a traceback of ours before it was escaped."""

STANDARD_ATTRIBUTES = {
    *vars(logging.makeLogRecord({})),
    "message",
    "asctime",
    "taskName",
    "color_message",
    SPAN,
    IDENTITY,
    BUFFERED,
    TRACEBACK,
}
"""The standard attributes of a log record. Any other attribute was passed in `extra`."""


def add_ids(record: logging.LogRecord) -> None:
    """Attach the IDs of the current trace and span to a record."""
    span = current_span()
    if span is not None:
        record.__dict__[SPAN] = span.trace.id, span.id


def ids_of(record: logging.LogRecord) -> tuple[str, str]:
    """Return a record's trace ID and span ID, or empty strings if it has none."""
    ids = record.__dict__.get(SPAN)
    if not ids:
        return "", ""
    trace_id, span_id = ids
    return trace_id.hex(), f"{span_id:016x}"


def message_of(record: logging.LogRecord) -> StructuredMessage:
    """Return a record's message and fields."""
    message: Any = record.msg
    if isinstance(message, StructuredMessage):
        return message
    if isinstance(message, DICTS):  # structlog, with `wrap_for_formatter` as its last processor.
        fields = {str(key): value for key, value in message.items()}
        return StructuredMessage(str(fields.pop("event", "")), fields)
    extra = {key: value for key, value in vars(record).items() if key not in STANDARD_ATTRIBUTES}
    text = format_message(message, record.args) if record.args else safe_str(message)
    return StructuredMessage(text, extra)


def new_record(name: str, level: int, message: object) -> logging.LogRecord:
    """Create a record with the attributes that the application's formatters expect."""
    try:
        return logging.getLogRecordFactory()(name, level, "", 0, message, (), None, None, None)
    except Exception:  # The application's factory may need a request or a task.
        return logging.LogRecord(name, level, "", 0, message, (), None)


def to_logging_record(entry: LogRecord) -> logging.LogRecord:
    """Convert a node's log entry to a `logging` record."""
    fields = dict(entry.fields)
    traceback = fields.pop("traceback", None)
    message: Any = StructuredMessage(entry.event, fields)
    record = new_record(NODE_LOGGER, level_number(entry.level), message)
    if traceback:
        # An exception's message may quote a visitor, and Python's own formatter prints it as it is.
        setattr(record, TRACEBACK, traceback.rstrip())
        traceback = escape_for_terminal(traceback.rstrip())
    error = entry.exception
    if error is None:
        record.stack_info = traceback
    else:
        record.exc_info = (type(error), error, error.__traceback__)
        # Formatters then use this text, from which the request's values have been removed.
        record.exc_text = traceback
    return record


class _Snapshot(logging.LogRecord):
    """A copy of a record, which only the threads of our own outputs share."""

    __slots__ = ("lock",)
    lock: threading.Lock


def snapshot_record(record: logging.LogRecord) -> logging.LogRecord:
    """Snapshot a record, so that the application can't mutate its values while it is queued."""
    message: Any = record.msg
    if type(message) is StructuredMessage and not record.exc_info:
        for value in message.fields.values():
            if type(value) not in IMMUTABLE:
                break
        else:
            return record  # Nothing in it can change, which is the usual case.
    event = message_of(record)
    fields = {key: snapshot_value(value) for key, value in event.fields.items()}
    # Copy the record manually, because the `copy` module doesn't work during interpreter shutdown.
    copied = object.__new__(_Snapshot)
    copied.lock = threading.Lock()
    copied.__dict__ = {**record.__dict__, "msg": StructuredMessage(event.text, fields), "args": ()}
    return copied


def snapshot_value(value: Any) -> Any:
    if type(value) in IMMUTABLE:
        return value
    if is_too_large_to_show(value):
        return safe_str(value)
    try:
        return msgspec.to_builtins(value)
    except Exception:  # User-defined types can raise anything.
        return safe_str(value)


class ConsoleFormatter(logging.Formatter):
    """Formats records for a terminal.

    Args:
        has_colors: Whether to color the level with ANSI escape codes.
        has_date: Whether lines start with the UTC date and time instead of the local time of day.
    """

    def __init__(self, *, has_colors: bool, has_date: bool = False) -> None:
        super().__init__()
        self._has_colors = has_colors
        self._has_date = has_date

    def format(self, record: logging.LogRecord) -> str:
        """Return the formatted line, followed by the traceback if the record has one."""
        milliseconds = f"{int(record.msecs):03}"
        if self._has_date:
            clock = time.strftime(f"%Y-%m-%dT%H:%M:%S.{milliseconds}Z", time.gmtime(record.created))
        else:
            clock = time.strftime(f"%H:%M:%S.{milliseconds}", time.localtime(record.created))
        level = escape_line(record.levelname.lower())
        color = COLORS.get(level) if self._has_colors else None
        padded = f"{level:<7}" if color is None else f"\x1b[{color}m{level:<7}\x1b[0m"
        text = f"{escape_line(str(record.name))}: {message_of(record)}"
        for traceback in tracebacks_of(record):
            text += escape_for_terminal(f"\n{traceback}")
        return f"{clock} {padded} {redact_urls(text)}"


class EcsFormatter(logging.Formatter):
    """Formats each record as a single-line JSON object.

    Args:
        fields: Constant fields to add to each line. They override the service and node names.
    """

    def __init__(self, fields: Mapping[str, Any]) -> None:
        super().__init__()
        self._constant_fields = {
            "ecs.version": "1.6.0",
            **{k: _to_scalar(v) for k, v in fields.items()},
        }
        self._second = 0
        """The Unix time of the last record, in whole seconds."""
        self._second_text = ""
        """`_second` as a date and a time, which the records of the same second reuse."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the record as ECS JSON."""
        event = message_of(record)
        second = int(record.created)
        if second != self._second:  # Format the time only once per second, for speed.
            self._second = second
            self._second_text = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(second))

        # Non-ASCII text may contain lone surrogates, which the JSON encoder rejects.
        message = event.text if event.text.isascii() else safe_str(event.text)
        # A node's event carries the names of its service and node. Others get the current ones.
        service_and_node = getattr(record, IDENTITY, identity)
        # Later keys win, so the constant fields override the names of the service and the node.
        line: dict[str, Any] = {
            "@timestamp": f"{self._second_text}.{int(record.msecs):03}Z",
            "log.level": record.levelname.lower(),
            "message": message,
            **service_and_node,
            **self._constant_fields,
            "process.pid": record.process,
            "log.logger": record.name,
        }
        if record.process is None:  # Lines fetched from other nodes have no process ID.
            del line["process.pid"]
        if record.lineno:  # Diagnostic events have no source location.
            line["log.origin.file.name"] = record.filename
            line["log.origin.file.line"] = record.lineno
            line["log.origin.function"] = record.funcName
        trace_id, span_id = ids_of(record)
        if trace_id:
            line["trace.id"] = trace_id
            line["span.id"] = span_id

        # The record's own fields become labels. An identifier is a valid name and can't collide
        # with another, so only the rare other keys pay for `_label_name`.
        for key, value in event.fields.items():
            if type(key) is str and key.isidentifier():
                name = f"labels.{key}"
            else:
                name = _label_name(key, event.fields, line)
            line[name] = _to_label(value)

        # Outside an `except` block, `exc_info=True` results in a tuple of three Nones.
        if record.exc_info and record.exc_info[0] is not None:
            error_type, error = record.exc_info[:2]
            line["error.type"] = error_type.__name__
            line["error.message"] = redact_pydantic_input(safe_str(error))
        tracebacks = tracebacks_of(record)
        if tracebacks:
            line["error.stack_trace"] = safe_str("\n".join(tracebacks))
        return _encode_line(line)


_formatter = logging.Formatter()


def tracebacks_of(record: logging.LogRecord) -> list[str]:
    """Return a record's formatted traceback and stack, if it has them."""
    if traceback := record.__dict__.get(TRACEBACK):
        return [traceback]
    traces = []
    if record.exc_info and record.exc_info[0] is not None:
        if isinstance(record, _Snapshot):
            # A traceback costs more than a request, so one for each output would feed an overload.
            with record.lock:
                record.exc_text = record.exc_text or _formatter.formatException(record.exc_info)
        traces.append(record.exc_text or _formatter.formatException(record.exc_info))
    if record.stack_info:
        traces.append(record.stack_info)
    return traces


def _encode_line(line: dict[str, Any]) -> str:
    """Encode a line as JSON, shortening it until it fits into `LOG_LINE_MAX`.

    The fields may come from a request. Each round therefore halves all the long strings or the
    number of fields, so that the work doesn't grow with the square of that number.
    """
    text = _to_json(line)
    length = limits.LOG_LINE_MAX
    while len(text) > limits.LOG_LINE_MAX:
        if length > TEXT_MAX:
            length //= 2
            line = {key: _truncated(value, length) for key, value in line.items()}
        else:
            line = dict(list(line.items())[: len(line) // 2])
        text = _to_json(line)
    return text


def _to_json(line: dict[str, Any]) -> str:
    # JSON allows C1 controls and bidirectional overrides, and people read logs with `tail`.
    return escape_line(redact_urls(msgspec.json.encode(line).decode()))


def _truncated(value: Any, length: int) -> Any:
    if isinstance(value, str) and len(value) > length:
        return f"{value[:length]}…"
    return value


def _label_name(key: object, fields: Mapping[str, Any], line: Mapping[str, Any]) -> str:
    """Return an unused name for a field whose key might not be valid in Elasticsearch.

    A dot would make `a.b` a member of an object `a`, which conflicts with every label named `a`.
    """
    name = safe_str(key).replace(".", "_").strip() or "_"
    suffix = "_"
    while f"labels.{name}" in line or (name != key and name in fields):
        name += suffix
        # Adding one more underscore for each of many colliding keys would take quadratic time.
        suffix = str(len(line))
    return f"labels.{name}"


def _to_label(value: Any) -> str | None:
    """Convert a value to an ECS label, which is a string.

    If a label's first value were a number, Elasticsearch would reject all lines in which it isn't.
    """
    if type(value) is str and value.isascii():
        return value
    if type(value) is bool:
        return "true" if value else "false"
    if isinstance(value, int):
        return safe_str(int(value))
    if type(value) is float:
        return repr(value)
    return None if value is None else _to_scalar(value)


def _to_scalar(value: Any) -> Any:
    """Convert a value to a string, number or boolean, without ever raising."""
    if isinstance(value, int):
        return value if -(1 << 63) <= value < 1 << 64 else str(value)
    if isinstance(value, str) or is_too_large_to_show(value):
        return safe_str(value)
    try:
        return msgspec.json.encode(value).decode()
    except Exception:  # User-defined types can raise anything.
        return safe_str(value)[:TEXT_MAX]
