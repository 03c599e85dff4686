"""A log of simulation events in fixed columns, so that `diff` can compare two runs.

 seconds    event node boot source   what
12.340171 00018233 n3   b2   raft     BecameLeader(term=7)
"""

from collections import deque

from microos.testing._sim.simulation import Simulation

LINES_MAX = 200
"""Number of lines kept for a failure report."""


class Columns:
    """Keeps the latest lines."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self.printed = False
        """Whether to print each line as it is added."""
        self._lines: deque[tuple[int, int, str, int, str, object]] = deque(maxlen=LINES_MAX)

    def add(self, node: str, boot: int, source: str, what: object) -> None:
        """Add a line. `what` is formatted only when the line is printed or reported."""
        line = (self._sim.now, self._sim.executed, node, boot, source, what)
        self._lines.append(line)
        if self.printed:
            print(_line(*line))

    def lines(self) -> list[str]:
        return [_line(*line) for line in self._lines]


def _line(now: int, event: int, node: str, boot: int, source: str, what: object) -> str:
    return f"{now / 1e9:>14.6f} {event:08d} {node:<4} b{boot:<3} {source:<8} {what}"
