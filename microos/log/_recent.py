"""Keeps the newest log lines of a process, so that other nodes can read them."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterable
from typing import Annotated, Any

import msgspec

from microos._base import limits
from microos._telemetry.log_record import text_of
from microos.log._formats import (
    IDENTITY,
    IMMUTABLE,
    ConsoleFormatter,
    EcsFormatter,
    event_of,
    ids_of,
    traces_of,
)
from microos.log._logger import StructuredMessage, level_number

FIELDS_MAX = 20
"""A record with more fields is not small."""


class Line(msgspec.Struct, frozen=True):
    """One log line."""

    time: float
    """Of the node's wall clock [s]."""
    level: str
    logger: str
    text: str
    fields: dict[str, Any]
    traceback: str = ""
    trace: str = ""
    """Id of the trace within which it was written."""
    node: str = ""
    """Name of the node."""

    @property
    def size(self) -> int:
        """Its length, roughly [characters]."""
        fields = sum(len(key) + len(str(value)) for key, value in self.fields.items())
        return 100 + len(self.text) + fields + len(self.traceback)


class LogQuery(msgspec.Struct, frozen=True, array_like=True):
    """Selects lines."""

    level: str = "info"
    """The lowest."""
    after: dict[str, float] = {}
    """Time of the last line that is known of each node, by name."""
    text: str = ""
    """Only lines that contain it."""
    limit: Annotated[int, msgspec.Meta(ge=1, le=limits.LOG_RECENT_MAX)] = 100
    """Return at most this many lines, the newest."""
    trace: str = ""
    """Only lines of this trace."""


class RecentLines:
    """The newest lines. Safe in every thread."""

    def __init__(self) -> None:
        self._lines: deque[tuple[int, Line | logging.LogRecord]] = deque(
            maxlen=limits.LOG_RECENT_MAX
        )
        """With the number of their level. A small record becomes a line when it is read."""

    def add(self, record: logging.LogRecord) -> None:
        """Keep a record, whose values must not change any more."""
        self._lines.append((record.levelno, record if _is_small(record) else line_of(record)))

    def read(self, query: LogQuery, node: str) -> list[Line]:
        """Return the selected lines, oldest first.

        Args:
            node: Name of this node.

        Raises:
            ValueError: The level is unknown.
        """
        lowest = level_number(query.level)
        after = query.after.get(node, 0.0)
        lines = (
            line_of(found) if isinstance(found, logging.LogRecord) else found
            for level, found in reversed(list(self._lines))
            if level >= lowest
        )
        return newest(
            (
                line
                for line in lines
                if line.time > after
                and query.trace in ("", line.trace)
                and (not query.text or query.text in f"{line.text} {line.fields} {line.traceback}")
            ),
            query.limit,
        )


def _is_small(record: logging.LogRecord) -> bool:
    """Return whether a record keeps only few and short values in memory."""
    event: Any = record.msg
    if (
        record.exc_info
        or record.stack_info
        or type(event) is not StructuredMessage
        or len(event.fields) > FIELDS_MAX
    ):
        return False
    length = len(event.text)
    for value in event.fields.values():
        if type(value) is str:
            length += len(value)
        elif type(value) not in IMMUTABLE:
            return False
    return length <= limits.LOG_TEXT_MAX


def newest(lines: Iterable[Line], limit: int) -> list[Line]:
    """Return the first lines that fit into an answer, in reverse order."""
    found: list[Line] = []
    size = 0
    for line in lines:
        size += line.size
        if len(found) >= limit or size > limits.LOG_RESPONSE_MAX:
            break
        found.append(line)
    return found[::-1]


def line_of(record: logging.LogRecord) -> Line:
    """Return a record without its exception, which would keep many objects in memory."""
    event = event_of(record)
    fields: dict[str, Any] = {}
    left = limits.LOG_TEXT_MAX
    for key, value in event.fields.items():
        short = _short(value)
        left -= len(key) + len(str(short))
        if left < 0:
            break
        fields[text_of(key)] = short
    return Line(
        record.created,
        record.levelname.lower(),
        text_of(record.name),
        text_of(event.text)[: limits.LOG_TEXT_MAX],
        fields,
        text_of("\n".join(traces_of(record)))[-limits.LOG_TEXT_MAX :],
        ids_of(record)[0],
    )


def format_line(line: Line, *, as_json: bool) -> str:
    """Format a line from any node as that node's own outputs do, and add the node's name."""
    name = line.logger if as_json else f"{line.node} {line.logger}"
    event: Any = StructuredMessage(line.text, line.fields)
    record = logging.LogRecord(name, logging.NOTSET, "", 0, event, (), None)
    record.levelname, record.stack_info, record.process = line.level, line.traceback, None
    record.created, record.msecs = line.time, line.time % 1 * 1000 // 1
    setattr(record, IDENTITY, {"service.node.name": line.node})
    if as_json:
        return EcsFormatter({"trace.id": line.trace} if line.trace else {}).format(record)
    return ConsoleFormatter(has_colors=False).format(record)


def _short(value: Any) -> Any:
    """Return a value as JSON and MessagePack can carry it, and no longer than the limit."""
    if isinstance(value, float | bool | None):
        return value
    if isinstance(value, int) and abs(value) < 1 << 63:
        return value
    return text_of(value)[: limits.LOG_TEXT_MAX // 2]


recent = RecentLines()
"""The lines of this process: those of its nodes, and all others after `setup`."""
