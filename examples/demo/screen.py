"""The demo's output: a line per finished step or a live display, followed by a summary table."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field

from demo.processes import Cluster, Node
from microos.errors import MicroosError


@dataclass
class Row:
    """A step of the demo: its name, duration and result."""

    what: str
    seconds: float = 0.0
    detail: str = ""
    done: bool = False


@dataclass
class Screen:
    """Records the steps and prints a line for each finished one."""

    print_line: Callable[[str], None]
    rows: list[Row] = field(default_factory=list)

    @contextmanager
    def step(self, what: str) -> Iterator[Row]:
        """Time the block as one step. The block should store its result in `row.detail`."""
        row = Row(what)
        self.rows.append(row)
        started = time.monotonic()
        yield row
        self.finish(row, time.monotonic() - started)

    def add(self, what: str, seconds: float, detail: str) -> None:
        """Add a step that the caller has already timed."""
        row = Row(what, detail=detail)
        self.rows.append(row)
        self.finish(row, seconds)

    def finish(self, row: Row, seconds: float) -> None:
        row.seconds, row.done = seconds, True
        self.print_line(f"{row.seconds:7.2f} s  {row.what}: {row.detail}")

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
            text = str(error)[:40] if node.is_running else "killed"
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
            Text(f"{row.seconds:7.2f} s  {row.what}: {row.detail}", style="green")
            if row.done
            else Text(f"     …     {row.what}", style="bold")
            for row in screen.rows
        )
        return Group(Text("microos: a cluster on one machine\n", style="bold"), nodes, "", steps)

    return Live(get_renderable=render, refresh_per_second=2, transient=True)
