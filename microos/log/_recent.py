"""An in-memory ring buffer of the process's most recent log lines, which other nodes can query."""

import logging
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Annotated, Any

import msgspec

from microos._base import limits
from microos._base.telemetry.log_record import safe_str
from microos.log._formats import (
    IDENTITY,
    IMMUTABLE,
    ConsoleFormatter,
    EcsFormatter,
    ids_of,
    message_of,
    tracebacks_of,
)
from microos.log._logger import StructuredMessage, level_number

FIELDS_MAX = 20
"""A record with more fields than this is truncated before it is buffered."""


class LogLine(msgspec.Struct, frozen=True):
    """A log line, as returned by `node.logs.read`. Long values are truncated.

    Example:
        >>> await node.wait_ready()
        >>> line = (await node.logs.read(text="node.ready")).lines[-1]
        >>> line.level, line.logger, line.text
        ('info', 'microos', 'node.ready')
    """

    time: float
    """When the line was logged, as Unix time on its node's clock."""
    level: str
    """The level name in lowercase, such as `warning`."""
    logger: str
    """The logger name."""
    text: str
    """The message, without its fields."""
    fields: dict[str, Any]
    """The structured fields."""
    traceback: str = ""
    """The formatted traceback, or an empty string."""
    trace: str = ""
    """The ID of the trace in which the line was logged, or an empty string."""
    node: str = ""
    """The name of the node that returned the line."""

    @property
    def size(self) -> int:
        """The approximate length of the line, in characters."""
        fields = sum(len(key) + len(str(value)) for key, value in self.fields.items())
        return 100 + len(self.text) + fields + len(self.traceback)


class LogQuery(msgspec.Struct, frozen=True, array_like=True):
    """The filters of `Logs.read`, as sent to each node."""

    level: str = "info"
    """The minimum level."""
    after: dict[str, float] = {}
    """Maps node names to the time of the last line that the reader has seen from each."""
    text: str = ""
    """A substring that lines must contain."""
    limit: Annotated[int, msgspec.Meta(ge=1, le=limits.LOG_RECENT_MAX)] = 100
    """The maximum number of lines to return. If more lines match, the newest are returned."""
    trace: str = ""
    """The ID of the trace that lines must belong to, or a prefix of it."""


class RecentLines:
    """A thread-safe ring buffer of log lines."""

    def __init__(self) -> None:
        self._lines: deque[tuple[int, LogLine | logging.LogRecord]] = deque(
            maxlen=limits.LOG_RECENT_MAX
        )
        """(level number, line) pairs. Small records are converted to `LogLine` lazily, on read."""

    def add(self, record: logging.LogRecord) -> None:
        """Add a record to the buffer. The record's values must not be mutated afterward."""
        self._lines.append((record.levelno, record if _is_small(record) else line_of(record)))

    def read(self, query: LogQuery, node: str) -> list[LogLine]:
        """Return the lines that match `query`, oldest first.

        Args:
            node: This node's name.

        Raises:
            ValueError: If the level is unknown.
        """
        return take_newest(self._matching(query, node), query.limit)

    def _matching(self, query: LogQuery, node: str) -> Iterator[LogLine]:
        """Yield the matching lines, newest first, converting no more records than are consumed."""
        lowest = level_number(query.level)
        after = query.after.get(node, 0.0)
        # Iterate over a copy, because other threads keep adding lines.
        for level, entry in reversed(list(self._lines)):
            if level < lowest:
                continue
            line = line_of(entry) if isinstance(entry, logging.LogRecord) else entry
            is_candidate = line.time > after and line.trace.startswith(query.trace)
            if not is_candidate:
                continue
            if not query.text or query.text in f"{line.text} {line.fields} {line.traceback}":
                yield line


def _is_small(record: logging.LogRecord) -> bool:
    """Return whether a record is small enough to buffer without truncation."""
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


def take_newest(lines: Iterable[LogLine], limit: int) -> list[LogLine]:
    """Return as many of `lines` (given newest first) as fit in a response, oldest first."""
    newest: list[LogLine] = []
    size = 0
    for line in lines:
        size += line.size
        if len(newest) >= limit or size > limits.LOG_RESPONSE_MAX:
            break
        newest.append(line)
    return newest[::-1]


def line_of(record: logging.LogRecord) -> LogLine:
    """Convert a record to a `LogLine`.

    Only the formatted traceback is kept, because holding a reference to the exception would keep
    its stack frames alive.
    """
    event = message_of(record)

    # Keep the leading fields that fit into the budget, which is in characters.
    fields: dict[str, Any] = {}
    budget = limits.LOG_TEXT_MAX
    for key, value in event.fields.items():
        truncated = _truncate_value(value)
        budget -= len(key) + len(str(truncated))
        if budget < 0:
            break
        fields[safe_str(key)] = truncated

    traceback = safe_str("\n".join(tracebacks_of(record)))
    trace_id, _ = ids_of(record)
    return LogLine(
        time=record.created,
        level=record.levelname.lower(),
        logger=safe_str(record.name),
        text=safe_str(event.text)[: limits.LOG_TEXT_MAX],
        fields=fields,
        traceback=traceback[-limits.LOG_TEXT_MAX :],  # The end names the exception.
        trace=trace_id,
    )


def format_line(line: LogLine, *, as_json: bool) -> str:
    """Format a `LogLine` like regular log output, adding the name of the node that logged it."""
    name = line.logger if as_json else f"{line.node} {line.logger}"
    event: Any = StructuredMessage(line.text, line.fields)
    record = logging.LogRecord(name, logging.NOTSET, "", 0, event, (), None)
    record.levelname = line.level
    record.stack_info = line.traceback
    record.process = None
    record.created = line.time
    record.msecs = line.time % 1 * 1000 // 1
    setattr(record, IDENTITY, {"service.node.name": line.node})
    if as_json:
        return EcsFormatter({"trace.id": line.trace} if line.trace else {}).format(record)
    return ConsoleFormatter(has_colors=False).format(record)


def _truncate_value(value: Any) -> Any:
    """Convert a value to a type that JSON and MessagePack support, truncating long strings."""
    if isinstance(value, float | bool | None):
        return value
    if isinstance(value, int) and abs(value) < 1 << 63:
        return value
    return safe_str(value)[: limits.LOG_TEXT_MAX // 2]


recent = RecentLines()
"""The process-wide buffer of recent log lines.

It always captures diagnostic events and the records of child processes, and captures all others
once `setup` has been called.
"""
