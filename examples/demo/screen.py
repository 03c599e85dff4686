"""The demo's output: lines of text or a live display, followed by a summary table."""

import json
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field

from demo.processes import Cluster, Node
from microos.errors import MicroosError

PROGRESS_INTERVAL = 3.0
"""Seconds between the lines that show that a step is still running."""


@dataclass
class Row:
    """A step of the demo: its name, duration and result."""

    what: str
    seconds: float = 0.0
    detail: str = ""
    done: bool = False
    started: float = field(default_factory=time.monotonic)

    def line(self) -> str:
        """Describe the step's result, or how long it has been running."""
        if self.done:
            return f"{self.seconds:7.2f} s  {self.what}: {self.detail}"
        return f"     …     {self.what} ({time.monotonic() - self.started:.0f} s so far)"


@dataclass
class Screen:
    """Records the steps and prints the progress and the result of each."""

    print_line: Callable[[str], None]
    rows: list[Row] = field(default_factory=list)

    @contextmanager
    def step(self, what: str) -> Iterator[Row]:
        """Time the block as one step. The block should store its result in `row.detail`."""
        row = Row(what)
        self.rows.append(row)
        ended = threading.Event()

        def report_progress() -> None:
            while not ended.wait(PROGRESS_INTERVAL):
                self.print_line(row.line())

        reporter = threading.Thread(target=report_progress, daemon=True)
        reporter.start()
        try:
            yield row
        finally:
            ended.set()
            reporter.join()
        self.finish(row, time.monotonic() - row.started)

    def add(self, what: str, seconds: float, detail: str) -> None:
        """Add a step that the caller has already timed."""
        row = Row(what, detail=detail)
        self.rows.append(row)
        self.finish(row, seconds)

    def finish(self, row: Row, seconds: float) -> None:
        row.seconds, row.done = seconds, True
        self.print_line(row.line())

    def table(self) -> str:
        """Return all steps as a text table."""
        width = max((len(row.what) for row in self.rows), default=0)
        lines = [f"{row.what:<{width}}  {row.seconds:6.2f} s  {row.detail}" for row in self.rows]
        return "\n".join(["", f"{'step':<{width}}    time   result", *lines])

    def json(self) -> str:
        """Return one JSON object per step."""
        rows = [
            {"what": row.what.strip(), "seconds": round(row.seconds, 3), "found": row.detail}
            for row in self.rows
        ]
        return "\n".join(json.dumps(row, ensure_ascii=False) for row in rows)


def live_display(cluster: Cluster, screen: Screen) -> AbstractContextManager[object]:
    """Return a context manager that shows the nodes and steps live on the terminal."""
    from rich.console import Group  # Imported here because `rich` is optional.
    from rich.live import Live
    from rich.table import Table
    from rich.text import Text

    def columns(node: Node) -> list[str]:
        try:
            status = node.ask("status", timeout=0.3)
        except MicroosError as error:
            problem = str(error)[:40] if node.in_service else "starting"
            text = problem if node.is_running else "killed"
            return [node.name, text, "", "", "", ""]
        alive = f"{status['members_alive']} alive, {status['members_dead']} dead"
        applied = str(status["raft_applied_index"])
        entries = f"{status['store'].get('entries', 0)} entries"
        return [node.name, status["role"], alive, f"{status['raft_term']}", applied, entries]

    def render() -> Group:
        nodes = Table(
            "node", "role", "members", "term", "applied", "store", box=None, padding=(0, 2)
        )
        for node in cluster.all:
            if node.starts:
                nodes.add_row(*columns(node))
        steps = Text("\n").join(
            Text(row.line(), style="green" if row.done else "bold") for row in screen.rows
        )
        return Group(Text("microos: a cluster on one machine\n", style="bold"), nodes, "", steps)

    return Live(get_renderable=render, refresh_per_second=2, transient=True)
