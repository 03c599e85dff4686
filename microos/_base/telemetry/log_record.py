"""Converts a node's diagnostic events into log records with a level, an event name and fields.

    gossip.joined node=3f… name=b address=127.0.0.1:7947

To log a line, call `log_event`. A class is only needed for an event that a core emits, or that
other code acts on.

Such an event is logged only if its class declares `_logged_as = (level, event_name)`. The event
name is declared explicitly so that renaming the class doesn't break operators' log searches. If the
severity depends on the event's fields, a `_log_level` property returns the actual level, or None to
suppress the record.

Threads: any.
"""

import gc
import json
from collections import ChainMap, UserDict, UserList, deque
from collections.abc import Callable
from enum import Enum
from itertools import repeat
from operator import is_
from types import MappingProxyType, SimpleNamespace
from typing import Any, Literal

import msgspec

from microos._base import limits
from microos._base.addresses.urls import redact_strictly, redact_urls
from microos._base.failures.exceptions import redact_pydantic_input
from microos._base.python.new_types import FrozenDict
from microos.errors import MicroosError

NAMES_MAX = 4096
"""The maximum number of cached node names. Any additional nodes are logged by ID instead."""

ITEMS_MAX = 16
"""The maximum number of list items to show in text output.

Longer lists end with `+n`, where n is the number of omitted items. JSON output is never truncated.
"""

REDACTION_MARGIN = 4096
"""The length of the longest secret that `safe_excerpt` hides wherever it occurs in a text."""

_NUMBERS = frozenset((type(None), bool, int, float))
_WRAPPERS = (ChainMap, MappingProxyType, SimpleNamespace, UserDict, UserList)
_MARKS_OF_RECORDS = (
    "__dataclass_fields__",
    "__struct_fields__",
    "__attrs_attrs__",
    "__pydantic_fields__",
)

_SEPARATORS = frozenset(' "=')
"""The characters that delimit `name=value` pairs, so a value that contains one is quoted."""


class LogRecord(msgspec.Struct, frozen=True):
    """A structured log entry, without a timestamp."""

    level: str
    """`info`, `warning` or `error`."""
    event: str
    """The event name, in the form `source.what_happened`."""
    fields: dict[str, Any]
    """Values are limited to strings, numbers, booleans, None, and lists of those."""
    exception: BaseException | None = None
    """Becomes the `exc_info` of the `logging` record, from which error trackers report it."""

    def __str__(self) -> str:
        pairs = [f"{name}={format_value(value)}" for name, value in self.fields.items()]
        return " ".join([self.event, *pairs])


def record(level: str, event: str, fields: dict[str, Any]) -> LogRecord:
    """Build a record, converting its fields to primitive values."""
    return LogRecord(level, event, {key: _to_primitive(value) for key, value in fields.items()})


def log_event(
    observe: Callable[[str, LogRecord], None],
    level: Literal["info", "warning", "error"],
    event: str,
    /,
    *,
    exc_info: BaseException | None = None,
    **fields: object,
) -> None:
    """Log a line by passing its record to a node's observer.

    Args:
        observe: Receives the event's source and the record.
        level: The record's level.
        event: The event name, in the form `source.what_happened`.
        exc_info: The application's exception, whose redacted text is the field `traceback`.
        fields: The values to log, in order. The node replaces the IDs of members with their names.
    """
    source = event.partition(".")[0]
    primitive_fields = record(level, event, fields).fields
    observe(source, LogRecord(level, event, primitive_fields, exc_info))


def kind_of(event: object) -> str:
    """Return what distinguishes a diagnostic event from the others of its source."""
    if isinstance(event, LogRecord):
        return event.event.partition(".")[2]
    return type(event).__name__


def record_of(source: str, event: object) -> LogRecord | None:
    """Return the log record for a diagnostic event, or None if it isn't logged."""
    if isinstance(event, LogRecord):
        return event
    logged_as = getattr(event, "_logged_as", None)
    if logged_as is None or not isinstance(event, msgspec.Struct):
        return None
    level, name = logged_as
    level = getattr(event, "_log_level", level)
    return None if level is None else record(level, f"{source}.{name}", _fields(event))


class DiagnosticConverter:
    """Converts one node's diagnostic events to log records, replacing node IDs with names."""

    def __init__(self) -> None:
        self._names: dict[str, str] = {}

    def record_of(self, source: str, event: object) -> LogRecord | None:
        """Return the log record for a diagnostic event, or None if it isn't logged."""
        logged = record_of(source, event)
        if logged is None:
            return None
        fields = logged.fields
        if "node" in fields and "name" in fields:
            # A member has joined. Log both its ID and its name; later events only show the name.
            if len(self._names) < NAMES_MAX:
                self._names[fields["node"]] = fields["name"]
            return logged
        resolved = {name: self._resolve_names(value) for name, value in fields.items()}
        return LogRecord(logged.level, logged.event, resolved, logged.exception)

    def forget(self, node_id: str) -> None:
        """Discard the name of a node that has been removed from the member table."""
        self._names.pop(node_id, None)

    def _resolve_names(self, value: Any) -> Any:
        if isinstance(value, list):
            return [self._resolve_names(item) for item in value]
        return self._names.get(value, value) if isinstance(value, str) else value


def _fields(event: msgspec.Struct) -> dict[str, Any]:
    """Return an event's fields, flattening nested structs that don't define `__str__`."""
    fields: dict[str, Any] = {}
    for name in event.__struct_fields__:
        value = getattr(event, name)
        if isinstance(value, msgspec.Struct) and type(value).__str__ is object.__str__:
            fields |= _fields(value)
        else:
            # Log `node_id` as `node`, because the converter replaces the ID with the node's name.
            fields["node" if name == "node_id" else name] = value
    return fields


def _to_primitive(value: Any) -> Any:
    match value:
        case Enum():
            return value.name.lower()
        case None | bool() | int() | float():
            return value
        case bytes():
            return value.hex()
        case tuple() | list() | set() | frozenset():
            return [_to_primitive(item) for item in value]
        case _:
            return redact_strictly(str(value))


def safe_str(value: Any) -> str:
    """Return `str(value)` as valid Unicode without URL credentials, or else a placeholder."""
    text = redact_urls(value if type(value) is str else _str_or_placeholder(value))
    return text if text.isascii() else text.encode("utf-8", "backslashreplace").decode()


def safe_excerpt(value: Any, length: int) -> str:
    """Return the first `length` characters of `safe_str(value)`, without pydantic's inputs.

    The text may quote a request of any size, so only its beginning is processed.
    """
    text = _str_or_placeholder(value)
    redacted = redact_pydantic_input(safe_str(text[: length + 2 * REDACTION_MARGIN]))
    if len(text) > length + 2 * REDACTION_MARGIN:
        # A secret is recognized by what follows it, such as the `@` after a password. One that we
        # have cut in two is therefore still there, and the excerpt must end before it.
        redacted = redacted[:-REDACTION_MARGIN]
    return redacted[:length]


def describe_error(error: BaseException, length: int) -> str:
    """Return an exception's class name and redacted message, in at most `length` characters."""
    name = error.error_name if isinstance(error, MicroosError) else type(error).__name__
    return f"{name}: {redact_strictly(safe_excerpt(error, length))}"[:length]


def is_too_large_to_show(value: Any) -> bool:
    """Return whether a value has so many items, or repeats them so often, that it isn't printed."""
    if type(value) in _NUMBERS:  # This test only saves time.
        return False
    try:
        return _room_after(value, limits.SHOWN_VALUE_MAX, []) < 0
    except Exception:  # A subclass may raise anything, and printing it will fail in the same way.
        return False


def _room_after(value: Any, room: int, parents: list[Any]) -> int:
    """Subtract the size that printing a value expands it to, until the room is used up.

    Unlike a codec, `repr` shows every field of a record, and cuts a cycle short.
    """
    cls = type(value)  # Not `isinstance`, which would evaluate Django's lazy objects.
    parts: Any
    if issubclass(cls, (str, bytes, bytearray)):
        return room - len(value)
    if issubclass(cls, (list, tuple, set, frozenset, deque)):
        parts = value
    elif issubclass(cls, dict):
        parts = [*dict.keys(value), *dict.values(value)]
    elif issubclass(cls, FrozenDict):
        parts = [*FrozenDict.keys(value), *FrozenDict.values(value)]
    elif issubclass(cls, _WRAPPERS) or any(hasattr(cls, name) for name in _MARKS_OF_RECORDS):
        parts = gc.get_referents(value)  # This runs none of the application's code.
    else:
        return room
    if any(map(is_, parents, repeat(value))):
        return room

    room -= 64 + len(parts)  # About what an empty collection takes in memory.
    parents.append(value)
    for part in parts:
        if room < 0:
            break
        if type(part) not in _NUMBERS:
            room = _room_after(part, room, parents)
    parents.pop()
    return room


def _str_or_placeholder(value: Any) -> str:
    # A class with a `__str__` of its own chooses what to show, but pydantic's shows every field.
    cls: Any = type(value)
    shows_all = cls.__str__ is object.__str__ or hasattr(cls, "__pydantic_fields__")
    if (shows_all or cls is MappingProxyType) and is_too_large_to_show(value):
        return f"<{cls.__name__} of more than {limits.SHOWN_VALUE_MAX} bytes>"
    try:
        return str(value)
    except Exception as error:
        return f"<unprintable {type(value).__name__}: {type(error).__name__}>"


def escape_for_terminal(text: str) -> str:
    """Escape a message, and indent its continuation lines so that none looks like a new one."""
    return "\n    ".join(map(escape_line, text.split("\n")))


def escape_line(text: str) -> str:
    """Escape whatever isn't printable, such as line breaks, controls and bidirectional overrides.

    Compact JSON in the text stays valid, and keeps its value.
    """
    return text if text.isprintable() else "".join(map(_escape_character, text))


def _escape_character(character: str) -> str:
    if character.isprintable():
        return character
    if character < " ":  # JSON never contains these, so they get Python's shorter escapes.
        return character.encode("unicode_escape").decode()
    return json.dumps(character)[1:-1]


def format_value(value: Any) -> str:
    """Format a value for a `name=value` pair. The result never contains a line break."""
    match value:
        case None:
            return "-"
        case bool():
            return "yes" if value else "no"
        case float():
            return f"{value:g}"
        case list() if not is_too_large_to_show(value):
            return _format_list(value)
    text = safe_str(value)
    # Strings may come from other nodes, so quote them where necessary to prevent log injection.
    if text and text.isprintable() and _SEPARATORS.isdisjoint(text):
        return text
    return escape_line(msgspec.json.encode(text).decode())


def _format_list(values: list[Any]) -> str:
    items = [format_value(item) for item in values[:ITEMS_MAX]]
    if len(values) > ITEMS_MAX:
        items.append(f"+{len(values) - ITEMS_MAX}")
    return ",".join(items) or "-"
