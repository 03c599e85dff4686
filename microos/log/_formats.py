"""Two formats of a log record: a line for people, and ECS JSON for Elasticsearch.

    12:00:00.123 info    shop: order placed order=o-1 total=995
    {"@timestamp":"2026-01-02T12:00:00.123Z","log.level":"info","message":"order placed",...}

Both also accept records of `logging` itself and of structlog.

Source: Elastic Common Schema 1.6, as the library ecs-logging writes it.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from typing import Any

import msgspec

from microos._base import limits
from microos._telemetry.identity import identity
from microos._telemetry.log_record import LogRecord, shown, text_of
from microos._telemetry.span_recorder import current_span
from microos.log._logger import StructuredMessage, inserted, level_number

NODE = "microos"
"""The logger of nodes."""

TEXT_MAX = 1024
"""The text of a value without a JSON form is cut at this length [characters]."""

COLORS = {"debug": "2", "warning": "33", "error": "31", "critical": "1;31"}
"""ANSI colors by level."""

IMMUTABLE = {str, int, float, bool, type(None)}
"""Types whose values are immutable."""

PLAIN = {float, bool, type(None)}
"""Types of values that always have a JSON form."""


SPAN = "microos_span"
"""Attribute of a record: the ids of the trace and of the span in which it was written."""

IDENTITY = "microos_identity"
"""Attribute of a node's record: `identity` when it was logged, so that all outputs agree."""

USUAL = {
    *vars(logging.makeLogRecord({})),
    "message",
    "asctime",
    "taskName",
    "color_message",
    SPAN,
    IDENTITY,
}
"""Attributes of every record. Others were passed as `extra`."""


def add_ids(record: logging.LogRecord) -> None:
    """Note the current span in a record that is written now."""
    span = current_span()
    if span is not None:
        record.__dict__[SPAN] = span._trace.id, span._id


def ids_of(record: logging.LogRecord) -> tuple[str, str]:
    """Return the ids of the trace and of the span in which a record was written, or empty texts."""
    found = record.__dict__.get(SPAN)
    return (found[0].hex(), f"{found[1]:016x}") if found else ("", "")


def event_of(record: logging.LogRecord) -> StructuredMessage:
    """Return the text and the fields of a record."""
    message: Any = record.msg
    if isinstance(message, StructuredMessage):
        return message
    if isinstance(message, dict):  # structlog, with `wrap_for_formatter` as its last processor.
        fields = {str(key): value for key, value in message.items()}
        return StructuredMessage(str(fields.pop("event", "")), fields)
    extra = {key: value for key, value in vars(record).items() if key not in USUAL}
    return StructuredMessage(
        inserted(message, record.args) if record.args else text_of(message), extra
    )


def record_of_node(found: LogRecord) -> logging.LogRecord:
    """Return a line of a node as a record of `logging`."""
    fields = dict(found.fields)
    traceback = fields.pop("traceback", None)
    message: Any = StructuredMessage(found.event, fields)
    record = logging.LogRecord(NODE, level_number(found.level), "", 0, message, (), None)
    record.stack_info = traceback and traceback.rstrip()
    return record


def immutable(record: logging.LogRecord) -> logging.LogRecord:
    """Return a record whose values the program cannot change before they are written."""
    message: Any = record.msg
    if type(message) is StructuredMessage:
        for value in message.fields.values():
            if type(value) not in IMMUTABLE:
                break
        else:
            return record
    event = event_of(record)
    fields = {key: _frozen(value) for key, value in event.fields.items()}
    # The module `copy` does not work while Python ends.
    copied = object.__new__(logging.LogRecord)
    copied.__dict__ = {**record.__dict__, "msg": StructuredMessage(event.text, fields), "args": ()}
    return copied


def _frozen(value: Any) -> Any:
    if type(value) in IMMUTABLE:
        return value
    try:
        return msgspec.to_builtins(value)
    except Exception:  # Classes of the user raise what they like.
        return text_of(value)


class ConsoleFormatter(logging.Formatter):
    """Formats a record for a terminal.

    Args:
        has_colors: Whether the terminal shows colors.
        has_date: Whether lines start with the UTC date and time instead of the local time of day.
    """

    def __init__(self, *, has_colors: bool, has_date: bool = False) -> None:
        super().__init__()
        self._has_colors = has_colors
        self._has_date = has_date

    def format(self, record: logging.LogRecord) -> str:
        """Return the line, followed by the traceback if there is one."""
        milliseconds = f"{int(record.msecs):03}"
        if self._has_date:
            clock = time.strftime(f"%Y-%m-%dT%H:%M:%S.{milliseconds}Z", time.gmtime(record.created))
        else:
            clock = time.strftime(f"%H:%M:%S.{milliseconds}", time.localtime(record.created))
        level = record.levelname.lower()
        color = COLORS.get(level) if self._has_colors else None
        padded = f"{level:<7}" if color is None else f"\x1b[{color}m{level:<7}\x1b[0m"
        text = shown("\n".join([f"{record.name}: {event_of(record)}", *traces_of(record)]))
        return f"{clock} {padded} {text}"


class EcsFormatter(logging.Formatter):
    """Formats a record as one JSON object.

    Args:
        fields: Added to each line. They override the names of the service and the node.
    """

    def __init__(self, fields: Mapping[str, Any]) -> None:
        super().__init__()
        self._fields = {"ecs.version": "1.6.0", **{k: _plain(v) for k, v in fields.items()}}
        self._second = 0
        self._time = ""
        """The text of that second."""

    def format(self, record: logging.LogRecord) -> str:
        """Return the line."""
        event = event_of(record)
        second = int(record.created)
        if second != self._second:
            self._second = second
            self._time = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(second))
        line: dict[str, Any] = {
            "@timestamp": f"{self._time}.{int(record.msecs):03}Z",
            "log.level": record.levelname.lower(),
            "message": event.text if event.text.isascii() else text_of(event.text),
            **getattr(record, IDENTITY, identity),
            **self._fields,
            "process.pid": record.process,
            "log.logger": record.name,
        }
        if record.process is None:  # Lines that were read from other nodes have no process id.
            del line["process.pid"]
        if record.lineno:  # Lines of a node have none.
            line["log.origin.file.name"] = record.filename
            line["log.origin.file.line"] = record.lineno
            line["log.origin.function"] = record.funcName
        trace, span = ids_of(record)
        if trace:
            line["trace.id"], line["span.id"] = trace, span
        for key, value in event.fields.items():
            name = f"labels.{key}"
            if not name.isascii():
                name = text_of(name)
            line[name] = value if type(value) in PLAIN else _plain(value)
        if record.exc_info and record.exc_info[0] is not None:
            line["error.type"] = record.exc_info[0].__name__
            line["error.message"] = text_of(record.exc_info[1])
        traces = traces_of(record)
        if traces:
            line["error.stack_trace"] = text_of("\n".join(traces))
        return _encoded(line)


_formatter = logging.Formatter()


def traces_of(record: logging.LogRecord) -> list[str]:
    """Return the traceback and the stack of a record, if it has them."""
    traces = []
    if record.exc_info and record.exc_info[0] is not None:
        traces.append(_formatter.formatException(record.exc_info))
    if record.stack_info:
        traces.append(record.stack_info)
    return traces


def _encoded(line: dict[str, Any]) -> str:
    text = msgspec.json.encode(line).decode()
    while len(text) > limits.LOG_LINE_MAX:
        longest = max(line, key=lambda key: len(line[key]) if isinstance(line[key], str) else 0)
        if isinstance(line[longest], str) and len(line[longest]) > TEXT_MAX:
            line[longest] = f"{line[longest][: len(line[longest]) // 2]}…"
        else:  # There are too many fields.
            line = dict(list(line.items())[: len(line) // 2])
        text = msgspec.json.encode(line).decode()
    return text


def _plain(value: Any) -> Any:
    """Return a value as ECS labels have it: a text, a number or a boolean. It never raises."""
    if type(value) is str and value.isascii():
        return value
    if isinstance(value, int):
        return value if -(1 << 63) <= value < 1 << 64 else str(value)
    if isinstance(value, str):
        return text_of(value)
    try:
        return msgspec.json.encode(value).decode()
    except Exception:  # Classes of the user raise what they like.
        return text_of(value)[:TEXT_MAX]
