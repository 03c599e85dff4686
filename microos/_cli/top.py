"""`microos top`, a live terminal display of the cluster's services, endpoints and nodes.

    control connection ─▶ reports from all nodes ─▶ rows ─▶ lines that fit the terminal

`rich.live` draws on the alternate screen, so the terminal's previous output reappears on exit.
"""

from __future__ import annotations

import os
import select
import signal
import sys
import termios
import time
import tty
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import count
from typing import Any, NamedTuple

import msgspec

from microos._admin.cluster_view import CallRates, TrafficSummary, rates_of
from microos._cli.signals import signal_handlers
from microos._cli.tables import LiveScreen
from microos._cli.target import CommandTarget
from microos._telemetry.log_record import escape_for_terminal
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
)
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
        target.show(statistics, "\n".join(format_tables(statistics, None, width)))
        return
    sort: int | None = None
    help = f"q quit   1-{len(CALLS) + 1} sort by a column"
    with _full_screen(screen) as read_key:
        while True:
            started, statistics = time.monotonic(), fetch_statistics(target)
            pressed: str | None = ""
            while pressed is not None:
                width, height = screen.console.size
                screen.draw([*format_tables(statistics, sort, width, height - 2), "", help])
                pressed = read_key(started + REFRESH_INTERVAL - time.monotonic())
                if pressed == "q":
                    return
                if pressed and pressed in "12345":
                    sort = int(pressed) - 1


# Statistics.


def fetch_statistics(target: CommandTarget) -> dict[str, Any]:
    """Fetch the rows for the service, endpoint and node tables."""
    with target.client() as client:
        members = client.call("members")
        known = [each["service"] for each in client.call("services")]
        reports = msgspec.convert(client.call("history"), TrafficHistory)
    traffic = TrafficSummary(reports, PERIODS[0], is_live=True)
    services, nodes = dict.fromkeys([*known, *traffic.services]), []
    for member in members:
        row = {"name": member["name"], "state": member["state"]}
        report = reports.nodes.get(member["name"])
        if report is not None:
            row["cpu"] = traffic.cpu[member["name"]][-1]
            row |= {"memory_bytes": report.memory, "running": sum(report.running.values())}
        nodes.append(row)
    return {
        "services": [_row(name, traffic.of_service(name)) for name in services],
        "endpoints": [_row(name, series) for name, series in traffic.endpoints.items()],
        "nodes": nodes,
        "missing": reports.missing,
    }


def _row(name: str, series: CallSeries) -> Row:
    return {"name": name, **msgspec.structs.asdict(CallRates(*rates_of(series)))}


# Formatting.


def format_tables(
    statistics: dict[str, Any], sort: int | None, width: int, height: int | None = None
) -> list[str]:
    """Format the service, endpoint and node tables as lines of text.

    Args:
        sort: The index of the column to sort calls by, where 0 is the name. By default, the busiest
            services and the slowest endpoints come first.
        height: If given, the tables are truncated to fit this many lines.
    """
    tables = (
        ("SERVICE", _sorted(statistics["services"], 1 if sort is None else sort), CALLS),
        ("ENDPOINT", _sorted(statistics["endpoints"], 3 if sort is None else sort), CALLS),
        (
            "NODE",
            sorted(statistics["nodes"], key=lambda row: (row["state"] == "alive", row["name"])),
            NODES,
        ),
    )
    sizes = [len(rows) for _, rows, _ in tables]
    limit = max(sizes)
    if height is not None:
        # Each table needs a heading, and a blank line separates it from the next.
        room = height - 2 * len(tables) + 1 - 2 * bool(statistics["missing"])
        limit = next(n for n in count() if n == limit or sum(min(s, n + 1) for s in sizes) > room)
    lines: list[str] = []
    for heading, rows, columns in tables:
        lines += ["", *_table(heading, rows[:limit], columns, width)]
    if statistics["missing"]:
        lines += ["", f"no response from {', '.join(statistics['missing'])}"[:width]]
    return lines[1:]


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
    formatted = [
        [
            column.heading,
            *(
                "-" if row.get(column.field) is None else column.write(row[column.field])
                for row in rows
            ),
        ]
        for column in columns
    ]
    # Escape the names, because they come from other nodes and may contain control characters.
    names = [heading, *(escape_for_terminal(row["name"]).replace("\n", " ") for row in rows)]
    widths = [max(map(len, column)) + 2 for column in formatted]
    while widths and width - sum(widths) < NAME_MIN:
        widths.pop()
    first = min(max(map(len, names)), width - sum(widths))
    lines = []
    for number, name in enumerate(names):
        cut = name if len(name) <= first else f"{name[: first - 1]}…"
        cells = (each[number].rjust(size) for each, size in zip(formatted, widths, strict=False))
        lines.append(f"{cut:<{first}}{''.join(cells)}")
    return lines


# Terminal handling.


@contextmanager
def _full_screen(screen: LiveScreen) -> Iterator[Callable[[float], str | None]]:
    """Enter full-screen mode with unbuffered key input, and restore the terminal on exit.

    Yields a function that waits for a key press and returns the key, or None on timeout.
    """
    terminal = sys.stdin.fileno()
    before = termios.tcgetattr(terminal)

    def key(timeout: float) -> str | None:
        if not select.select([terminal], [], [], max(0.0, timeout))[0]:
            return None
        # End of file means that the terminal was closed.
        return os.read(terminal, 1).decode("ascii", "replace") or "q"

    # These signals would otherwise terminate the process without restoring the terminal.
    with signal_handlers({signal.SIGTERM: _exit_on_signal, signal.SIGHUP: _exit_on_signal}):
        try:
            tty.setcbreak(terminal)
            # Disable Ctrl-Z, because a suspended process would leave the alternate screen active.
            changed = termios.tcgetattr(terminal)
            changed[6][termios.VSUSP] = b"\0"
            termios.tcsetattr(terminal, termios.TCSANOW, changed)
            screen.start()
            yield key
        finally:
            # The terminal may have been closed.
            with signal_handlers({signal.SIGINT: signal.SIG_IGN}), suppress(OSError, termios.error):
                termios.tcsetattr(terminal, termios.TCSADRAIN, before)
                screen.stop()


def _exit_on_signal(number: int, frame: object) -> None:
    sys.exit(128 + number)
