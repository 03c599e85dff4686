"""The harness for overload benchmarks: an open-loop load in phases, its goodput, and the goals.

Requests arrive at random and are never retried, however slowly the servers respond. A phase's
*goodput* is the number of its requests that succeed in time, as a share of those that could have:
all of them, or as many as the measured capacity allows. It can exceed 1, because a busy server
batches more, and because a phase's last requests are served during the next one.

The servers share one core and the load has another, so that the load doesn't slow down with them.
"""

import argparse
import asyncio
import random
import re
import resource
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import NamedTuple

import _goals
import _harness
from _chart import RESULTS

from tests.support.resource_usage import available_cores, confined_to

OURS = "microos"
"""The side to which the goals apply."""

OK = "ok"

UNCERTAIN_MAX = 0.05
"""The share of the failures that may leave the caller unsure whether the request had an effect."""

SERVER_CORES = available_cores()[-1:]
LOAD_CORES = available_cores()[:1]

OPEN_FILES = 20_000
"""Each waiting customer holds a socket."""

LOG_EVENT = re.compile(r"(?m)^(?:\S.*?[ :])??([a-z]+\.[a-z_]+)(?: |$)")
"""Matches the first name like `gossip.suspected` in a line that isn't a traceback's frame."""

Request = Callable[[float], Awaitable[str]]
"""Sends the request that was due at the given time, and returns `OK` or the kind of failure."""


class Phase(NamedTuple):
    name: str
    load: float
    """The rate of requests, as a multiple of the capacity."""
    seconds: float
    goal: float | None = None


class Outcome(NamedTuple):
    kind: str
    seconds: float


class Row(NamedTuple):
    text: str
    goal: str = ""
    is_met: bool = True
    has_collapsed: bool = False
    """Whether the goodput is below half of its goal. That is a regression, not a loss."""


Outcomes = Mapping[Phase, list[Outcome]]


async def offer(request: Request, capacity: float, phases: Sequence[Phase]) -> Outcomes:
    """Send each phase's requests as a Poisson process, and wait for their outcomes."""
    outcomes: Outcomes = {phase: [] for phase in phases}
    arrivals = random.Random(_harness.SEED)

    async def send(phase: Phase, due: float) -> None:
        kind = await request(due)
        outcomes[phase].append(Outcome(kind, time.monotonic() - due))

    due = time.monotonic()
    async with asyncio.TaskGroup() as tasks:
        for phase in phases:
            end = due + phase.seconds
            while (due := due + arrivals.expovariate(phase.load * capacity)) < end:
                await asyncio.sleep(max(0.0, due - time.monotonic()))
                tasks.create_task(send(phase, due))
    return outcomes


def judge(
    outcomes: Outcomes, capacity: float, is_uncertain: Callable[[str], bool]
) -> Iterator[Row]:
    yield Row(f"capacity: {capacity:.0f}/s")
    failures: list[str] = []
    for phase, ended in outcomes.items():
        latencies = [each.seconds for each in ended if each.kind == OK]
        possible = min(len(ended), capacity * phase.seconds)
        goodput = len(latencies) / max(1, possible)
        text = (
            f"{phase.name:<6} at {phase.load:.1f} times that: goodput {goodput:.3f}, "
            f"median {1000 * median(latencies or [0.0]):.0f} ms"
        )
        if phase.goal is None:
            yield Row(text)
        else:
            has_collapsed = goodput < phase.goal / 2
            yield Row(text, f"at least {phase.goal}", goodput >= phase.goal, has_collapsed)
        kinds = [each.kind for each in ended if each.kind != OK]
        yield from most_common(kinds)
        failures += kinds

    share = sum(map(is_uncertain, failures)) / max(1, len(failures))
    text = f"uncertain: {share:.1%} of {len(failures):,} failures"
    yield Row(text, f"at most {UNCERTAIN_MAX:.0%}", share <= UNCERTAIN_MAX)


def most_common(names: Sequence[str]) -> Iterator[Row]:
    for name, count in Counter(names).most_common(8):
        yield Row(f"{count:>10,}  {name}")


class Logs:
    """What the servers in a folder log from now on."""

    def __init__(self, folder: Path) -> None:
        self._sizes = {log: log.stat().st_size for log in folder.glob("*/log")}

    def judge(self, lines_max: int | None = None) -> Iterator[Row]:
        added = b"".join(log.read_bytes()[size:] for log, size in self._sizes.items())
        lines = len(added.splitlines())
        text = f"log lines: {lines:,}"
        if lines_max is None:
            yield Row(text)
        else:
            yield Row(text, f"at most {lines_max}", lines <= lines_max)
        yield from most_common(LOG_EVENT.findall(added.decode(errors="replace")))


class Trial(NamedTuple):
    """One case on one side. Its servers log to `folder`, and run until `stack` is closed."""

    case: str
    side: str
    stack: ExitStack
    folder: Path
    is_quick: bool

    def shortened(self, phases: Sequence[Phase]) -> list[Phase]:
        scale = 0.1 if self.is_quick else 1.0
        return [phase._replace(seconds=scale * phase.seconds) for phase in phases]


def run(
    description: str,
    result: str,
    sides: Mapping[str, Sequence[str]],
    default_cases: Sequence[str],
    measure: Callable[[Trial], list[Row]],
) -> int:
    """Measure what the command line selects, and return 1 if our goodput has collapsed.

    Args:
        result: The name of the file in `results/`.
        sides: The sides that each case has.
    """
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("cases", nargs="*", default=default_cases, help=", ".join(sides))
    all_sides = sorted({side for each in sides.values() for side in each})
    parser.add_argument("--side", choices=all_sides, help="only measure this side")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--quick", action="store_true", help="only check that the benchmark works")
    mode.add_argument("--save", action="store_true", help=f"update the cases in results/{result}")
    options = parser.parse_args()
    selected: list[tuple[str, str]] = []
    for case in options.cases:
        if case not in sides:
            parser.error(f"there is no case {case!r}; choose from {', '.join(sides)}")
        selected += [(case, side) for side in sides[case] if options.side in (None, side)]
    if not selected:
        parser.error(f"none of these cases has the side {options.side!r}")
    if len(available_cores()) < 2:
        parser.error("this benchmark needs Linux and two cores")

    # Unwind the stack when terminated, so that the servers are stopped.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(OPEN_FILES, hard_limit), hard_limit))
    about = _harness.machine()
    status = 0
    for case, side in selected:
        folder = Path(tempfile.mkdtemp(prefix="microos-bench-"))
        with confined_to(LOAD_CORES), ExitStack() as stack:
            rows = measure(Trial(case, side, stack, folder, options.quick))
        if side != OURS or options.quick:
            rows = [Row(row.text) for row in rows]
        paragraph = "\n  ".join([f"{case} on {side}", about, *map(_format, rows)])
        print(paragraph, end="\n\n", flush=True)
        _goals.report(Path(result).stem, paragraph)
        if any(row.has_collapsed for row in rows):
            print(f"REGRESSION: the goodput of {case} is below half of its goal", file=sys.stderr)
            status = 1
        elif options.save:
            _save(paragraph, RESULTS / result)
        if all(row.is_met for row in rows):
            shutil.rmtree(folder)
        else:
            print(f"The logs are in {folder}\n", file=sys.stderr)
    return status


def _format(row: Row) -> str:
    if not row.goal:
        return row.text
    return f"{row.text:<60}  goal: {row.goal}" + ("" if row.is_met else _goals.MARK)


def _save(paragraph: str, path: Path) -> None:
    """Add a paragraph to the file, in place of any with the same first line."""
    saved = path.read_text(encoding="utf-8").strip().split("\n\n") if path.exists() else []
    newest = {each.splitlines()[0]: each for each in (*saved, paragraph)}
    path.write_text("\n\n".join(sorted(newest.values())) + "\n", encoding="utf-8")
