"""Converts the results of admin operations to JSON, and renders them for the CLI.

The `show` argument of `@operation` is either a `Renderer` or a format string whose placeholders
refer to the result's fields and the request's arguments. A renderer is a pure function that takes
the result as decoded JSON and returns the lines and tables for the CLI to print. With `--json`, the
CLI prints the raw result instead, and ignores all renderer output except `StderrNotice` items.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import msgspec

Cell = Callable[[Any], object]


class StderrNotice(NamedTuple):
    """A message to print to standard error."""

    text: str


class TextTable:
    """A table to print.

    `columns` is a space-separated list of column names. Each cell shows the row field with the same
    name as the column, unless `cells` provides a function that computes the cell's value.
    """

    def __init__(self, rows: Iterable[Mapping[str, Any]], columns: str, **cells: Cell) -> None:
        self.columns = columns.split()
        self.rows = [
            [cells[name](row) if name in cells else row.get(name) for name in self.columns]
            for row in rows
        ]


Output = Iterable[str | bytes | TextTable | StderrNotice]
"""The items to print.

A string is exactly one line, so a renderer needn't escape what it quotes: the CLI does, line breaks
included. Bytes are a document, such as JSON, which a pipe receives unchanged.
"""

Renderer = Callable[[Any, Mapping[str, Any]], Output]
"""A function that renders a result or stream item, given the request's arguments."""

AbsenceCheck = Callable[[Any, Mapping[str, Any]], str]
"""A function that returns an error message if the requested item wasn't found, or "" otherwise."""


class Acknowledged(msgspec.Struct):
    """The empty result of an operation that succeeded and has nothing to return."""


def if_empty(message: str, *, field: str = "", only_with: str = "") -> AbsenceCheck:
    """Return a `not_found` check that fails if the result, or its `field`, is empty.

    Args:
        message: The error message, formatted with the request's arguments.
        only_with: The name of an optional argument. If the user omits that argument, the command
            lists all items, so an empty result isn't an error.
    """

    def check(result: Any, arguments: Mapping[str, Any]) -> str:
        is_lookup = not only_with or arguments[only_with]
        content = result[field] if field else result
        return message.format_map(arguments) if is_lookup and not content else ""

    return check


def table(columns: str, **cells: Cell) -> Renderer:
    """Return a renderer that prints a list as a `TextTable`."""
    return lambda rows, _: [TextTable(rows, columns, **cells)]


def properties(values: Mapping[str, Any]) -> TextTable:
    """Return a two-column table of names and values."""
    return TextTable(({"name": name, "value": values[name]} for name in values), "name value")


def render_by_shape(result: Any, _: Mapping[str, Any]) -> Output:
    """Render a struct or a list of structs as a table, and any other result as JSON."""
    if isinstance(result, dict):
        return [properties(result)] if result else []
    if isinstance(result, list) and all(isinstance(row, dict) for row in result):
        return [TextTable(result, " ".join(result[0]))] if result else []
    return [msgspec.json.encode(result)]


def value_only(result: Any, _: Mapping[str, Any]) -> Output:
    """Render only the result's `value` field as JSON. A result of None produces no output."""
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
    """Return a cell function that formats the Unix time in `field` as local time."""
    return lambda row: local_time(row[field], layout)


def project[Result: msgspec.Struct](
    result: type[Result], source: object, /, **given: Any
) -> Result:
    """Build a `result` struct from `given`, copying the remaining fields from `source`."""
    copied = {name: getattr(source, name) for name in result.__struct_fields__ if name not in given}
    return result(**copied, **given)
