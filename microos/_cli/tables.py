"""Prints static and live-updating tables. This is the only module that imports rich."""

import re
import sys
from collections.abc import Iterable, Sequence

from rich.console import Console
from rich.live import Live
from rich.table import Table
from rich.text import Text

from microos._base.telemetry.log_record import escape_line

NODE_ID = re.compile("[0-9a-f]{32}")

SHORT_ID_LENGTH = 8

GAP = "  "
"""What separates two columns."""


def print_table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a table.

    When output is piped, each row is printed on a single line without truncation. If the table is
    too wide for a terminal, node IDs are abbreviated (commands accept ID prefixes) and other cells
    are wrapped.
    """
    columns = [escape_line(column) for column in columns]
    cells = [[_cell(value) for value in row] for row in rows]
    if sys.stdout.isatty():
        _print_to_terminal(columns, cells)
    else:
        _print_to_pipe(columns, cells)


def _print_to_pipe(columns: Sequence[str], cells: list[list[str]]) -> None:
    lines = [columns, *cells]
    widths = _column_widths(lines)
    for line in lines:
        padded = [cell.ljust(width) for cell, width in zip(line, widths, strict=True)]
        sys.stdout.write(GAP.join(padded).rstrip() + "\n")
    sys.stdout.flush()


def _column_widths(lines: Sequence[Sequence[str]]) -> list[int]:
    return [max(map(len, column)) for column in zip(*lines, strict=True)]


def _print_to_terminal(columns: Sequence[str], cells: list[list[str]]) -> None:
    console = Console()
    width = sum(_column_widths([columns, *cells])) + len(GAP) * (len(columns) - 1)
    if width > console.width and "NODE" in columns:
        index = columns.index("NODE")
        for row in cells:
            if NODE_ID.fullmatch(row[index]):
                row[index] = row[index][:SHORT_ID_LENGTH]
    table = Table(box=None, pad_edge=False, header_style="bold")
    for column in columns:
        table.add_column(Text(column), overflow="fold")
    for row in cells:
        table.add_row(*map(Text, row))  # rich would parse brackets in a plain string as markup.
    console.print(table)


class LiveScreen(Live):
    """A full-screen display on the terminal's alternate screen."""

    def __init__(self) -> None:
        console = Console(force_terminal=sys.stdout.isatty())
        super().__init__(console=console, screen=True, auto_refresh=False)
        self.is_supported = console.is_terminal and not console.is_dumb_terminal

    def draw(self, lines: Iterable[str]) -> None:
        """Replace the content of the screen, cropping whatever doesn't fit."""
        text = "\n".join(map(escape_line, lines))
        self.update(Text(text, no_wrap=True, overflow="crop"), refresh=True)


def _cell(value: object) -> str:
    match value:
        case None:
            text = "-"
        case bool():
            text = "yes" if value else "no"
        case dict():
            text = " ".join(f"{key}={item}" for key, item in value.items())
        case list() | tuple():
            text = " ".join(str(item) for item in value)
        case _:
            text = str(value)
    return escape_line(text)
