"""Finds the missed goals in a benchmark's output, whether it is new or saved.

A missed goal is a loss to report, and never fails a benchmark. `_chart.py` lists those of the saved
results in docs/comparison.md.
"""

import re
import sys
from collections.abc import Iterator
from fnmatch import fnmatchcase

RATIOS_MIN = {
    "db_engines": {"db.*": 0.7},
    "db_overhead": {"db.*.read.64": 0.6},
    "event_engines": {"kafka.publish": 0.7, "kafka.consume": 0.2},
    "event_vs_peers": {
        "event.publish.64": 0.5,
        "event.handled": 0.5,
        "event.consume": 0.25,
        "message.100": 1.0,
        "lock.busy": 0.67,
    },
    "typed_values": {"values.models.100": 0.5},
}
"""The least share of its peer's rate that each claim should reach, by benchmark."""

ADDED_MS_MAX = {"db.sqlite.read.1": 0.5, "db.postgresql.read.1": 0.5}
MEDIAN_MS_MAX = {"db.sqlite.search.1": 50.0}

RATES = re.compile(r"(\S+) +\d+/s +\d+/s +([\d.]+) +([\d.]+)/ *[\d.]+ ms +([\d.]+)/")
TIMES = re.compile(r"(\S+) +[\d.]+ [nµ]s +[\d.]+ [nµ]s +([\d.]+) +([\d.]+)$")
BUDGETS = re.compile(r"(\S+) +([\d.]+) (\S*) +([\d.]+) ")
LIMIT = re.compile(r".*?([\d.]+)\D*(?:, maximum [\d.]+ s )?\(goal: ([\d.]+)")
"""Matches a figure that is followed by the most that it should be."""

MARK = "  MISSED"
"""Ends a line whose benchmark has judged it."""


def missed(benchmark: str, output: str) -> Iterator[str]:
    """Describe each missed goal in one line.

    Args:
        benchmark: The name of its file in `results/`, without the suffix.
    """
    case = ""
    for line in output.splitlines():
        if line.endswith(" on microos"):
            case = f"`{line.split()[0]}`, "
        if line.endswith(MARK):
            yield case + " ".join(line.removesuffix(MARK).split()).replace(" goal:", "; goal:")
        elif row := RATES.match(line):
            yield from _missed_rates(benchmark, row[1], *map(float, row.groups()[1:]))
        elif (row := TIMES.match(line)) and float(row[2]) > float(row[3]):
            yield f"`{row[1]}` takes {row[2]} of the peer's time; goal: at most {row[3]}"
        elif (row := LIMIT.match(line)) and float(row[1]) > float(row[2]):
            yield " ".join(line.split())
        elif benchmark in ("lock_latency", "tasks_waiting"):
            row = BUDGETS.match(line)
            if row and float(row[2]) > float(row[4]):
                yield f"`{row[1]}` is {row[2]}; goal: at most {row[4]}"


def _missed_rates(
    benchmark: str, claim: str, ratio: float, our_ms: float, peer_ms: float
) -> Iterator[str]:
    for pattern, goal in RATIOS_MIN.get(benchmark, {}).items():
        if fnmatchcase(claim, pattern) and ratio < goal:
            yield f"`{claim}` reaches {ratio:.2f} of the peer's rate; goal: at least {goal:g}"
    if claim in ADDED_MS_MAX and our_ms - peer_ms > ADDED_MS_MAX[claim]:
        yield f"`{claim}` adds {our_ms - peer_ms:.2f} ms; goal: at most {ADDED_MS_MAX[claim]:g}"
    if claim in MEDIAN_MS_MAX and our_ms > MEDIAN_MS_MAX[claim]:
        yield f"`{claim}` takes {our_ms:.2f} ms; goal: at most {MEDIAN_MS_MAX[claim]:g}"


def report(benchmark: str, output: str) -> None:
    for goal in missed(benchmark, output):
        print(f"Missed goal: {goal}", file=sys.stderr, flush=True)
