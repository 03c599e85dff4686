"""How the results of admin operations are converted for JSON and printed by their commands.

The `show` argument of `@operation` is a format string, which receives the fields of the result and
the arguments, or a `Renderer`. Renderers are pure functions: they see the result as decoded JSON
and describe the output, which the command line then prints. With `--json` it prints the result
itself, and only the `StderrNotice` parts of the description.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple, TypeVar

import msgspec

Result = TypeVar("Result", bound=msgspec.Struct)
Cell = Callable[[Any], object]


class StderrNotice(NamedTuple):
    """A line for standard error."""

    text: str


class TextTable:
    """A table of the space-separated `columns` of `rows`. `cells` compute columns from a row."""

    def __init__(self, rows: Iterable[Mapping[str, Any]], columns: str, **cells: Cell) -> None:
        self.columns = columns.split()
        self.rows = [
            [cells[name](row) if name in cells else row.get(name) for name in self.columns]
            for row in rows
        ]


Output = Iterable[str | bytes | TextTable | StderrNotice]
"""Control characters in strings are escaped. Bytes are JSON, which is printed unchanged."""

Renderer = Callable[[Any, Mapping[str, Any]], Output]
"""Describes the output for a result, or for one item of a stream, and the request's arguments."""

AbsenceCheck = Callable[[Any, Mapping[str, Any]], str]
"""Returns an error message if a result shows that the requested item doesn't exist, else ""."""


class Acknowledged(msgspec.Struct):
    """The operation has succeeded."""


def if_empty(message: str, *, field: str = "", only_with: str = "") -> AbsenceCheck:
    """Return a `not_found` check that fails if the result, or its `field`, is empty.

    Args:
        message: The error message, formatted with the request's arguments.
        only_with: An optional argument without which the command lists rather than looks up, so
            that an empty result isn't an error.
    """

    def check(result: Any, arguments: Mapping[str, Any]) -> str:
        is_lookup = not only_with or arguments[only_with]
        is_empty = not (result[field] if field else result)
        return message.format_map(arguments) if is_lookup and is_empty else ""

    return check


def table(columns: str, **cells: Cell) -> Renderer:
    """Return a renderer that prints a list as a `TextTable`."""
    return lambda rows, _: [TextTable(rows, columns, **cells)]


def properties(values: Mapping[str, Any]) -> TextTable:
    """Return a table with one row per name and value."""
    return TextTable(({"name": name, "value": values[name]} for name in values), "name value")


def render_by_shape(result: Any, _: Mapping[str, Any]) -> Output:
    """The default renderer: tables for a struct or a list of structs, and otherwise JSON."""
    if isinstance(result, dict):
        return [properties(result)] if result else []
    if isinstance(result, list) and all(isinstance(row, dict) for row in result):
        return [TextTable(result, " ".join(result[0]))] if result else []
    return [msgspec.json.encode(result)]


def value_only(result: Any, _: Mapping[str, Any]) -> Output:
    """Render the field `value` as JSON, and nothing if there is no result."""
    return [] if result is None else [msgspec.json.encode(result["value"])]


def missing_notice(nodes: Iterable[str]) -> Iterator[StderrNotice]:
    """Yield a warning that names the nodes that didn't respond, if there are any."""
    if nodes:
        yield StderrNotice(f"no response from {', '.join(nodes)}")


def json_text(value: Any) -> str:
    return msgspec.json.encode(value).decode()


def local_time(unix_time: float, layout: str = "%Y-%m-%d %H:%M:%S") -> str:
    return time.strftime(layout, time.localtime(unix_time))


def time_cell(field: str, layout: str = "%Y-%m-%d %H:%M:%S") -> Cell:
    """Return a cell that shows the Unix time in a field as local time."""
    return lambda row: local_time(row[field], layout)


def project(result: type[Result], source: object, **given: Any) -> Result:
    """Build a result from the `given` fields, and take the others from attributes of `source`."""
    copied = {name: getattr(source, name) for name in result.__struct_fields__ if name not in given}
    return result(**copied, **given)


def to_jsonable(value: Any) -> Any:
    """Convert a value to JSON types. Keys, bytes (as base64) and times become strings."""
    try:
        return msgspec.to_builtins(value, str_keys=True, enc_hook=_read_only_mapping)
    except TypeError:  # A key is None, a boolean or a tuple, or there is a MessagePack extension.
        if isinstance(value, msgspec.Struct):
            fields = msgspec.structs.asdict(value)
            value = {name: part for name, part in fields.items() if part is not msgspec.UNSET}
        if isinstance(value, msgspec.msgpack.Ext):
            value = [value.code, value.data]
        if isinstance(value, Mapping):
            return {_json_key(key): to_jsonable(part) for key, part in value.items()}
        return [to_jsonable(part) for part in value]


def _read_only_mapping(value: Any) -> Any:
    if not isinstance(value, Mapping):
        raise TypeError(f"{type(value).__name__} has no JSON representation")
    return dict(value)


def _json_key(key: Any) -> str:
    converted = to_jsonable(key)
    return converted if isinstance(converted, str) else json_text(converted)
