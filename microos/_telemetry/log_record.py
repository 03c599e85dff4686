"""Converts the notes that a node's components report into log records: level, event, fields.

    gossip.joined node=3f… name=b address=127.0.0.1:7947

A diagnostic event is logged only if its class declares `_logged_as = (level, event_name)`. The name
is explicit so that renaming the class can't change what operators search for.
"""

from __future__ import annotations

from enum import Enum
from typing import Any

import msgspec

NAMES_MAX = 4096
"""Names that a `DiagnosticConverter` remembers. Further nodes appear with their ids."""

ITEMS_MAX = 16
"""Longest list in a text line; `+n` stands for the others. JSON lines are complete."""


class LogRecord(msgspec.Struct, frozen=True):
    """One log line without its time."""

    level: str
    """`info`, `warning` or `error`."""
    event: str
    """`source.what_happened`."""
    fields: dict[str, Any]
    """Plain values only: text, numbers, booleans, None, and lists of these."""

    def __str__(self) -> str:
        return " ".join([self.event, *(f"{key}={quoted(v)}" for key, v in self.fields.items())])


def record(level: str, event: str, fields: dict[str, Any]) -> LogRecord:
    """Return a record with its fields converted to plain values."""
    return LogRecord(level, event, {key: _plain(value) for key, value in fields.items()})


def record_of(source: str, note: object) -> LogRecord | None:
    """Return the log record for a note, or None if such notes are not logged."""
    logged_as = getattr(note, "_logged_as", None)
    if logged_as is None or not isinstance(note, msgspec.Struct):
        return None
    level, event = logged_as
    # An application that keeps nothing in memory loses nothing when all its workers restart.
    level = level if getattr(note, "application_data", True) else "info"
    return record(level, f"{source}.{event}", _fields(note))


class DiagnosticConverter:
    """Converts the notes of one node to log records, with the names of nodes in place of ids."""

    def __init__(self) -> None:
        self._names: dict[str, str] = {}

    def record_of(self, source: str, note: object) -> LogRecord | None:
        """Return the log record for a note, or None if such notes are not logged."""
        found = record_of(source, note)
        if found is None:
            return None
        fields = found.fields
        if "node" in fields and "name" in fields:
            # A member has joined: show both, and only the name from now on.
            if len(self._names) < NAMES_MAX:
                self._names[fields["node"]] = fields["name"]
            return found
        return LogRecord(found.level, found.event, {k: self._named(v) for k, v in fields.items()})

    def _named(self, value: Any) -> Any:
        if isinstance(value, list):
            return [self._named(item) for item in value]
        return self._names.get(value, value) if isinstance(value, str) else value


def _fields(note: msgspec.Struct) -> dict[str, Any]:
    """Return the fields of a note. A part without a text form is replaced by its own fields."""
    fields: dict[str, Any] = {}
    for name in note.__struct_fields__:
        value = getattr(note, name)
        if isinstance(value, msgspec.Struct) and type(value).__str__ is object.__str__:
            fields |= _fields(value)
        else:
            # The converter shows the name of a node in place of its ID.
            fields["node" if name == "node_id" else name] = value
    return fields


def _plain(value: Any) -> Any:
    match value:
        case Enum():
            return value.name.lower()
        case None | bool() | int() | float() | str():
            return value
        case bytes():
            return value.hex()
        case tuple() | list() | set() | frozenset():
            return [_plain(item) for item in value]
        case _:
            return str(value)


def text_of(value: Any) -> str:
    """Return the text of any value, in valid Unicode. It never raises."""
    try:
        text = str(value)
    except Exception as error:
        text = f"<{type(value).__name__} without a text: {type(error).__name__}>"
    return text.encode("utf-8", "backslashreplace").decode()


def shown(text: str) -> str:
    """Return a text for a terminal, without control characters, so that it cannot forge a line.

    Its further lines are indented.
    """
    if text.isprintable():
        return text
    return "".join(
        "\n    " if c == "\n" else c if c.isprintable() else c.encode("unicode_escape").decode()
        for c in text
    )


def quoted(value: Any) -> str:
    """Return a value as it appears after `name=` in a line. It contains no line break."""
    match value:
        case None:
            return "-"
        case bool():
            return "yes" if value else "no"
        case float():
            return f"{value:g}"
        case list():
            items = [quoted(item) for item in value[:ITEMS_MAX]]
            more = [f"+{len(value) - ITEMS_MAX}"] if len(value) > ITEMS_MAX else []
            return ",".join(items + more) or "-"
    text = text_of(value)
    # Quote text from other nodes, so that it cannot forge a log line or a field.
    plain = text.isprintable() and not any(c in ' "=' for c in text) and text
    return text if plain else msgspec.json.encode(text).decode()
