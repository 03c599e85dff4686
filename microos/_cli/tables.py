"""Tables on standard output, printed once or updated live. The only importer of rich."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence

from rich.console import Console
from rich.live import Live
from rich.table import Table
from rich.text import Text

from microos._telemetry.log_record import escape_for_terminal

WIDTH = 200
"""Width of a table that is not printed to a terminal [columns]."""


def print_table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a table with these column headings and rows."""
    table = Table(box=None, pad_edge=False, header_style="bold")
    for column in columns:
        table.add_column(column, overflow="fold")
    for row in rows:
        table.add_row(*(_cell(value) for value in row))
    console = Console()
    if not console.is_terminal:
        console = Console(width=WIDTH)
    console.print(table)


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
    # Names and labels come from other nodes. Their control characters could command the terminal,
    # and rich would read brackets as markup.
    return escape_for_terminal(text).replace("[", "\\[")
