"""`microos top`, a live terminal display of the cluster's services, endpoints and nodes.

    control connection ─▶ reports from all nodes ─▶ rows ─▶ lines that fit the terminal

`rich.live` draws on the alternate screen, so the terminal's previous output reappears on exit.
"""

import os
import select
import signal
import sys
import termios
import time
import tty
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import msgspec

from microos._admin.cluster_view import CallRates, TrafficSummary, rates_of
from microos._base.telemetry.log_record import escape_line
from microos._cli.signals import signal_handlers
from microos._cli.tables import LiveScreen
from microos._cli.target import CommandTarget
from microos.metrics._traffic import PERIODS, CallSeries, TrafficHistory

REFRESH_INTERVAL = 1.0
"""Seconds between refreshes."""

NAME_MIN = 16
"""The minimum width of the name column. In a narrow terminal, the rightmost columns are hidden."""

Row = dict[str, Any]


class TopColumn(NamedTuple):
    """A table column: its heading, the field to display, and a formatting function."""

    heading: str
    field: str
    write: Callable[[Any], str]


def _format_latency(milliseconds: float) -> str:
    return f"{milliseconds:.3g} ms" if milliseconds < 999.5 else f"{milliseconds / 1000:.3g} s"


CALLS = (
    TopColumn("CALLS/S", "rate", "{:.1f}".format),
    TopColumn("ERRORS", "error_rate", "{:.1%}".format),
    TopColumn("P99", "p99_ms", _format_latency),
    TopColumn("P50", "p50_ms", _format_latency),
    TopColumn("SHED", "shed_rate", "{:.1%}".format),
)
# The sort columns count from the name, which precedes those of `CALLS`.
RATE_COLUMN = 1
P99_COLUMN = 3
SORT_KEYS = [str(column + 1) for column in range(1 + len(CALLS))]
"""The key that sorts by each column."""

NODES = (
    TopColumn("STATE", "state", str),
    TopColumn("CPU", "cpu", "{:.0%}".format),
    TopColumn("MEMORY", "memory_bytes", lambda size: f"{size / 2**20:.0f} MiB"),
    TopColumn("RUNNING", "running", str),
)


def top(target: CommandTarget, *, once: bool) -> None:
    """Display live statistics until `q` is pressed, or print them once."""
    screen = LiveScreen()
    if target.as_json or once or not (sys.stdin.isatty() and screen.is_supported):
        statistics = fetch_statistics(target)
        width = screen.console.width if sys.stdout.isatty() else sys.maxsize
        target.show(statistics, *format_tables(statistics, None, width))
    else:
        _display(target, screen)


def _display(target: CommandTarget, screen: LiveScreen) -> None:
    """Redraw the tables with fresh statistics until `q` is pressed."""
    sort_column: int | None = None  # Each table has its default order until a column is chosen.
    footer = ["", f"q quit   1-{len(SORT_KEYS)} sort by a column"]
    with _full_screen(screen):
        refresh_at = time.monotonic() + REFRESH_INTERVAL
        statistics = fetch_statistics(target)
        while True:
            width, height = screen.console.size
            tables = format_tables(statistics, sort_column, width, height - len(footer))
            screen.draw([*tables, *footer])

            key = _read_key(timeout=refresh_at - time.monotonic())
            if key is None:
                refresh_at = time.monotonic() + REFRESH_INTERVAL
                statistics = fetch_statistics(target)
            elif key in SORT_KEYS:
                sort_column = SORT_KEYS.index(key)
            elif key == "q":
                return


# Statistics.


def fetch_statistics(target: CommandTarget) -> dict[str, Any]:
    """Fetch the rows for the service, endpoint and node tables."""
    with target.client() as client:
        members = client.call("members")
        registered = [each["service"] for each in client.call("services")]
        reports = msgspec.convert(client.call("history"), TrafficHistory)

    # Live rates come from the newest data points, which are finest in the shortest period.
    traffic = TrafficSummary(reports, PERIODS[0], is_live=True)
    services = dict.fromkeys([*registered, *traffic.services])  # Each name once, in order.

    # A node that sent no report is still listed, with only its name and state.
    nodes = []
    for member in members:
        row = {"name": member["name"], "state": member["state"]}
        report = reports.nodes.get(member["name"])
        if report is not None:
            row["cpu"] = traffic.cpu[member["name"]][-1]  # The newest data point.
            row["memory_bytes"] = report.memory
            row["running"] = sum(report.running.values())
        nodes.append(row)

    return {
        "services": [_row(name, traffic.of_service(name)) for name in services],
        "endpoints": [_row(name, series) for name, series in traffic.endpoints.items()],
        "nodes": nodes,
        "missing": reports.missing,
    }


def _row(name: str, series: CallSeries) -> Row:
    rates = msgspec.structs.asdict(CallRates(*rates_of(series)))
    return {"name": name, **rates, "shed_rate": series.shed_rate}


# Formatting.


def format_tables(
    statistics: dict[str, Any], sort_column: int | None, width: int, height: int | None = None
) -> list[str]:
    """Format the service, endpoint and node tables as lines of text.

    Args:
        sort_column: The index of the column to sort calls by, where 0 is the name. By default, the
            busiest services and the slowest endpoints come first.
        height: If given, the tables are truncated to fit this many lines.
    """
    if sort_column is None:
        services = _sorted(statistics["services"], RATE_COLUMN)
        endpoints = _sorted(statistics["endpoints"], P99_COLUMN)
    else:
        services = _sorted(statistics["services"], sort_column)
        endpoints = _sorted(statistics["endpoints"], sort_column)
    # Nodes that aren't alive come first, so that truncation doesn't hide them.
    nodes = sorted(statistics["nodes"], key=lambda row: (row["state"] == "alive", row["name"]))
    footer = []
    if statistics["missing"]:
        footer = ["", f"no response from {', '.join(statistics['missing'])}"[:width]]

    if height is not None:
        headings = 3
        blank_lines = 2
        room = height - headings - blank_lines - len(footer)
        limit = _row_limit([len(services), len(endpoints), len(nodes)], room)
        services = services[:limit]
        endpoints = endpoints[:limit]
        nodes = nodes[:limit]
    return [
        *_table("SERVICE", services, CALLS, width),
        "",
        *_table("ENDPOINT", endpoints, CALLS, width),
        "",
        *_table("NODE", nodes, NODES, width),
        *footer,
    ]


def _row_limit(sizes: Sequence[int], room: int) -> int:
    """Return how many rows each table may keep, so that together they have at most `room`."""
    limit = 0
    while limit < max(sizes) and sum(min(size, limit + 1) for size in sizes) <= room:
        limit += 1
    return limit


def _sorted(rows: Sequence[Row], column: int) -> list[Row]:
    by_name = sorted(rows, key=lambda row: row["name"])
    if not column:
        return by_name
    field = CALLS[column - 1].field
    return sorted(by_name, key=lambda row: row[field] or 0.0, reverse=True)


def _table(
    heading: str, rows: Sequence[Row], columns: Sequence[TopColumn], width: int
) -> list[str]:
    """Format a table to fit `width`, truncating names and dropping columns from the right."""
    formatted = [_format_column(column, rows) for column in columns]
    # Printing would escape the names too, but only after we have measured them.
    names = [heading, *(escape_line(row["name"]) for row in rows)]
    widths = [max(map(len, column)) + 2 for column in formatted]
    while widths and width - sum(widths) < NAME_MIN:
        widths.pop()
    name_width = min(max(map(len, names)), width - sum(widths))
    lines = []
    for number, name in enumerate(names):
        line = name if len(name) <= name_width else f"{name[: name_width - 1]}…"
        line = line.ljust(name_width)
        # This leaves out the columns whose widths were dropped.
        for cells, column_width in zip(formatted, widths, strict=False):
            line += cells[number].rjust(column_width)
        lines.append(line)
    return lines


def _format_column(column: TopColumn, rows: Sequence[Row]) -> list[str]:
    cells = [column.heading]
    for row in rows:
        value = row.get(column.field)
        cells.append("-" if value is None else column.write(value))
    return cells


# Terminal handling.


@contextmanager
def _full_screen(screen: LiveScreen) -> Iterator[None]:
    """Enter full-screen mode with unbuffered key input, and restore the terminal on exit."""
    terminal = sys.stdin.fileno()
    original_mode = termios.tcgetattr(terminal)

    # These signals would otherwise terminate the process without restoring the terminal.
    with signal_handlers({signal.SIGTERM: _exit_on_signal, signal.SIGHUP: _exit_on_signal}):
        try:
            tty.setcbreak(terminal)  # Deliver each key immediately, without echoing it.
            _disable_suspend_key(terminal)
            screen.start()
            yield
        finally:
            # Ctrl-C must not interrupt the cleanup, which fails if the terminal has been closed.
            with signal_handlers({signal.SIGINT: signal.SIG_IGN}), suppress(OSError, termios.error):
                termios.tcsetattr(terminal, termios.TCSADRAIN, original_mode)
                screen.stop()


def _disable_suspend_key(terminal: int) -> None:
    """Disable Ctrl-Z, because a suspended process would leave the alternate screen active."""
    mode = termios.tcgetattr(terminal)
    mode[tty.CC][termios.VSUSP] = b"\0"
    termios.tcsetattr(terminal, termios.TCSANOW, mode)


def _read_key(timeout: float) -> str | None:
    """Wait for a key press in full-screen mode, and return the key, or None on timeout."""
    terminal = sys.stdin.fileno()
    readable, _, _ = select.select([terminal], [], [], max(0.0, timeout))
    if not readable:
        return None
    data = os.read(terminal, 1)
    if not data:
        return "q"  # The terminal was closed, so quit.
    return data.decode("ascii", "replace")


def _exit_on_signal(number: int, frame: object) -> None:
    sys.exit(128 + number)
