"""Tables on standard output, printed once or updated live. The only importer of rich."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence

from rich.console import Console
from rich.live import Live
from rich.table import Table
from rich.text import Text

from microos._telemetry.log_record import escape_for_terminal


def print_table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a table. Only a terminal wraps cells; a pipe gets exactly one full line per row."""
    cells = [[_cell(value) for value in row] for row in rows]
    if not sys.stdout.isatty():
        lines = [columns, *([cell.replace("\n    ", "\\n") for cell in row] for row in cells)]
        widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
        for line in lines:
            sys.stdout.write("  ".join(map(str.ljust, line, widths)).rstrip() + "\n")
        sys.stdout.flush()
        return
    table = Table(box=None, pad_edge=False, header_style="bold")
    for column in columns:
        table.add_column(column, overflow="fold")
    for row in cells:
        table.add_row(*map(Text, row))  # rich would parse brackets in a plain string as markup.
    Console().print(table)


class LiveScreen(Live):
    """A full-screen view on the terminal's alternate screen."""

    def __init__(self) -> None:
        console = Console(force_terminal=sys.stdout.isatty())
        super().__init__(console=console, screen=True, auto_refresh=False)
        self.is_supported = console.is_terminal and not console.is_dumb_terminal

    def draw(self, lines: Iterable[str]) -> None:
        """Replace the content of the screen, cropping whatever doesn't fit."""
        self.update(Text("\n".join(lines), no_wrap=True, overflow="crop"), refresh=True)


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
    # Names and labels come from other nodes, so they could contain terminal escape sequences.
    return escape_for_terminal(text)
