"""The harness for comparison benchmarks: interleaved rounds, medians and the result table.

A "side" is one of the systems under test. Its servers run for the whole benchmark. Its load
generator is a process that reads `IN_FLIGHT SECONDS [OPERATION]` lines from stdin and responds to
each with a JSON-encoded `Round`. The sides take turns, so that background load on the machine
affects both alike. Only ratios within a single run are meaningful.

The previous release takes its turns too (`_previous.py`), and a benchmark fails if it has become
much slower than that (`_regressions.py`).
"""

import argparse
import json
import os
import platform
import signal
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, contextmanager, nullcontext, suppress
from math import ceil
from pathlib import Path
from typing import Protocol

import _chart
import _goals
import _previous
import _regressions
import _slowdown
import msgspec

SEED = 1
HOST = "127.0.0.1"

SUSPECT_SECONDS_MIN = 2.0
"""The least length of the further rounds of a row that looks slower than it was."""


Work = Callable[[int], Awaitable[object]]
"""Performs the nth operation."""


class Round(msgspec.Struct, frozen=True):
    """The throughput and latency of one side in one round."""

    per_second: float
    p50_ms: float
    p99_ms: float


class Side(Protocol):
    """A system under test that is ready to be measured."""

    name: str

    def round(self, in_flight: int, seconds: float) -> Round: ...


class Claim(msgspec.Struct, frozen=True):
    """One row of the result table: two sides, compared at a given concurrency."""

    name: str
    ours: str
    peer: str
    in_flight: int


class Options(msgspec.Struct, frozen=True):
    """What the command line asks for."""

    rounds: int
    seconds: float
    json: bool
    save: bool
    selected: list[str]
    """The names of the claims to measure."""

    @property
    def method(self) -> str:
        return f"medians of {self.rounds} rounds of {self.seconds:g} s"


class Comparison(msgspec.Struct, frozen=True):
    """The measurements for one claim: each side's medians over all rounds."""

    claim: Claim
    ours: Round
    peer: Round
    shares: list[float]
    """Our speed relative to the previous release's, in each pair of rounds."""

    @property
    def ratio(self) -> float:
        return self.ours.per_second / self.peer.per_second


def summarize(latencies: list[float], seconds: float) -> Round:
    """Compute a round's throughput and percentiles from its latencies, given in seconds."""
    ordered = sorted(latencies)
    percentiles = [ordered[ceil(share * len(ordered)) - 1] * 1000 for share in (0.5, 0.99)]
    return Round(len(ordered) / seconds, *percentiles)


def median_of(rounds: list[Round]) -> Round:
    return Round(
        statistics.median(r.per_second for r in rounds),
        statistics.median(r.p50_ms for r in rounds),
        statistics.median(r.p99_ms for r in rounds),
    )


# The load generator process.


async def repeat_work(
    work: Work, first: int, step: int, until: float, latencies: list[float]
) -> None:
    """Perform the operations `first`, `first + step`, … until the time is up."""
    number = first
    started = time.perf_counter()
    while started < until:
        await work(number)
        now = time.perf_counter()
        latencies.append(now - started)
        started = now
        number += step


def print_round(done: Round) -> None:
    print(msgspec.json.encode(done).decode(), flush=True)


RoundSetup = Callable[..., AbstractAsyncContextManager[Work]]
"""Returns a context manager that spans one round. Receives the operation's name, if there is
one.
"""


def always(work: Work) -> RoundSetup:
    """Return a `RoundSetup` for rounds that need no preparation."""
    return lambda: nullcontext(work)


async def serve_rounds_with_trio(setup: RoundSetup) -> None:
    """Run the rounds requested on stdin until EOF."""
    import trio  # Deferred, because the load generators for other libraries don't need it.

    while line := await trio.to_thread.run_sync(sys.stdin.readline):
        in_flight, seconds = line.split()
        latencies: list[float] = []
        started = time.perf_counter()
        until = started + float(seconds)
        async with setup() as work, trio.open_nursery() as nursery:
            for first in range(int(in_flight)):
                nursery.start_soon(repeat_work, work, first, int(in_flight), until, latencies)
        print_round(summarize(latencies, time.perf_counter() - started))


async def serve_rounds_with_asyncio(setup: RoundSetup) -> None:
    """Like `serve_rounds_with_trio`, but for asyncio clients."""
    import asyncio  # Deferred, because the trio load generators don't need it.

    while line := await asyncio.to_thread(sys.stdin.readline):
        in_flight, seconds, *operation = line.split()
        latencies: list[float] = []
        started = time.perf_counter()
        until = started + float(seconds)
        steps = int(in_flight)
        async with setup(*operation) as work:
            tasks = (repeat_work(work, n, steps, until, latencies) for n in range(steps))
            await asyncio.gather(*tasks)
        print_round(summarize(latencies, time.perf_counter() - started))


def serve_rounds_with_threads(
    works: Callable[[int], object] | Mapping[str, Callable[[int], object]],
) -> None:
    """Like `serve_rounds_with_trio`, but for blocking clients, with one operation in flight."""
    while line := sys.stdin.readline():
        in_flight, seconds, *operation = line.split()
        work = works if callable(works) else works[operation[0]]
        assert int(in_flight) == 1
        latencies: list[float] = []
        round_start = started = time.perf_counter()
        while started < round_start + float(seconds):
            work(len(latencies))
            now = time.perf_counter()
            latencies.append(now - started)
            started = now
        print_round(summarize(latencies, started - round_start))


# The main process.


class Worker:
    """A side whose load generator is a separate process."""

    def __init__(self, name: str, process: subprocess.Popen[bytes], operation: str = "") -> None:
        self.name = name
        self._process = process
        self._operation = operation

    def for_operation(self, operation: str) -> Worker:
        """Return a side that runs one of this process's named operations."""
        return Worker(self.name, self._process, operation)

    def round(self, in_flight: int, seconds: float) -> Round:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(f"{in_flight} {seconds} {self._operation}\n".encode())
        self._process.stdin.flush()
        line = self._process.stdout.readline()
        if not line:
            raise RuntimeError(
                f"the load generator for {self.name} exited before reporting a round"
            )
        return msgspec.json.decode(line, type=Round)


@contextmanager
def running(
    command: Sequence[str], folder: Path, **pipes: int
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a process that logs to `folder`, and kill it at the end of the block."""
    folder.mkdir()
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(command, cwd=folder, stderr=log, **{"stdout": log, **pipes})  # type: ignore[call-overload]
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


@contextmanager
def running_group(
    command: Sequence[str], folder: Path, environment: Mapping[str, str]
) -> Iterator[None]:
    """Like `running`, but also kill the processes that the command starts."""
    folder.mkdir()
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen(
            command, cwd=folder, env=environment, stdout=log, stderr=log, start_new_session=True
        )
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def worker(stack: ExitStack, folder: Path, script: str, name: str, *arguments: str) -> Worker:
    """Start `script --worker name arguments…` as a side's load generator."""
    command = [sys.executable, script, "--worker", name, *arguments]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    return Worker(name, stack.enter_context(running(command, folder / name, **pipes)))


def server(stack: ExitStack, folder: Path, script: str, name: str, *arguments: str) -> None:
    """Start `script --worker name arguments…` as a server, and wait for its first line of
    output.
    """
    command = [sys.executable, script, "--worker", name, *arguments]
    process = stack.enter_context(running(command, folder / name, stdout=subprocess.PIPE))
    assert process.stdout is not None
    if not process.stdout.readline():
        raise RuntimeError(f"{name} exited during startup; see {folder / name / 'log'}")


def free_ports(count: int) -> list[int]:
    """Return ports that are currently free."""
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(count)]
        for held in sockets:
            held.bind((HOST, 0))
        return [held.getsockname()[1] for held in sockets]


def is_listening(port: str) -> bool:
    with socket.socket() as sock:
        return sock.connect_ex((HOST, int(port))) == 0


def wait_listening(ports: Sequence[str], folder: Path) -> None:
    """Wait until the servers that log to `folder` accept connections."""
    until = time.monotonic() + 60.0
    while not all(map(is_listening, ports)):
        if time.monotonic() > until:
            raise TimeoutError(f"nothing listens on one of the ports {ports}; see {folder}")
        time.sleep(0.05)


def sides_of(claims: Sequence[Claim]) -> list[str]:
    """Return the names of the sides that the claims compare, in order of appearance."""
    return list(dict.fromkeys(side for claim in claims for side in (claim.ours, claim.peer)))


def report_progress(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


def measure(
    claims: Sequence[Claim],
    sides: Mapping[str, Side],
    rounds: int,
    seconds: float,
    report: Callable[[str], None] = report_progress,
) -> list[Comparison]:
    """Measure all claims in `rounds` rounds of `seconds`, alternating between the sides.

    Claims that need the same side at the same concurrency share one measurement per round.
    """
    named = {claim.name: claim for claim in claims}
    shares: _regressions.Shares = {name: [] for name in named}
    found: dict[tuple[str, int], list[Round]] = {}

    def measure_pair(claim: Claim, number: int, seconds: float) -> tuple[Round, float | None]:
        """Return our round, and its share of the previous release's speed if that has the claim."""
        # A round may leave work behind that slows the next one, so the order alternates.
        name, is_first = compared.get((claim.ours, claim.in_flight)), number % 2 == 0
        rate = previous.rate(name, seconds) if name and not is_first else None
        with _slowdown.if_planted(spared=previous.pid):
            ours = sides[claim.ours].round(claim.in_flight, seconds)
        if name and is_first:
            rate = previous.rate(name, seconds)
        return ours, None if rate is None else ours.per_second / rate

    def measure_suspects(names: list[str]) -> dict[str, float]:
        # These rounds stay out of the table, where the peer would have nothing to match them.
        more = {}
        for name in names:
            _, share = measure_pair(
                named[name], len(shares[name]), max(seconds, SUSPECT_SECONDS_MIN)
            )
            assert share is not None
            more[name] = share
        return more

    with _previous.running(list(named)) as previous:
        compared = {(named[name].ours, named[name].in_flight): name for name in previous.claims}
        for name, side in sides.items():
            most = max(claim.in_flight for claim in claims if name in (claim.ours, claim.peer))
            side.round(most, min(1.0, seconds))  # Warm up.

        for number in range(rounds):
            pairs: dict[tuple[str, int], tuple[Round, float | None]] = {}
            for claim in claims:
                key = claim.ours, claim.in_flight
                if key not in pairs:
                    pairs[key] = measure_pair(claim, number, seconds)
                ours, share = pairs[key]
                if share is not None and len(shares[claim.name]) == number:
                    shares[claim.name].append(share)

                rates = []
                for name in (claim.ours, claim.peer):
                    kept = found.setdefault((name, claim.in_flight), [])
                    if len(kept) == number:
                        is_ours = name == claim.ours
                        kept.append(
                            ours if is_ours else sides[name].round(claim.in_flight, seconds)
                        )
                    rates.append(f"{name} {kept[-1].per_second:8.0f}/s")
                if share is not None:
                    rates.append(f"{_previous.version()} {ours.per_second / share:8.0f}/s")
                report(f"round {number + 1}  {claim.name:<22} {'  '.join(rates)}")
        _regressions.pursue_suspects(shares, measure_suspects, _regressions.ROUND_PAIRS_MAX)

    medians = {key: median_of(kept) for key, kept in found.items()}
    return [
        Comparison(
            claim,
            medians[claim.ours, claim.in_flight],
            medians[claim.peer, claim.in_flight],
            shares[claim.name],
        )
        for claim in claims
    ]


def machine(*about: str) -> str:
    """Return a description of the machine and the software versions."""
    load = os.getloadavg()[0]
    parts = (
        f"{platform.system()} {platform.machine()}",
        f"{os.cpu_count()} cores",
        f"load {load:.1f} at the start",
        f"Python {platform.python_version()}",
        *about,
        f"seed {SEED}",
    )
    return ", ".join(parts)


def table(found: Sequence[Comparison]) -> str:
    lines = [
        f"{'claim':<22} {'ours':>12} {'peer':>12} {'ratio':>6}   "
        f"{'ours p50/p99':>18}   {'peer p50/p99':>18}   peer"
    ]
    for result in found:
        ours, peer = result.ours, result.peer
        lines.append(
            f"{result.claim.name:<22} {ours.per_second:>10.0f}/s {peer.per_second:>10.0f}/s "
            f"{result.ratio:>6.2f}   {ours.p50_ms:>7.2f}/{ours.p99_ms:>7.2f} ms   "
            f"{peer.p50_ms:>7.2f}/{peer.p99_ms:>7.2f} ms   {result.claim.peer}"
        )
    return "\n".join(lines)


def as_json(result: Comparison) -> str:
    return json.dumps(
        {
            "claim": result.claim.name,
            "against": result.claim.peer,
            "ours": round(result.ours.per_second, 1),
            "peer": round(result.peer.per_second, 1),
            "ratio": round(result.ratio, 3),
            "better": "higher",
            "unit": "ops/s",
        }
    )


def parse_options(
    description: str,
    seconds: float,
    names: Sequence[str] = (),
    parents: Sequence[argparse.ArgumentParser] = (),
) -> Options:
    """Parse the command line.

    Args:
        seconds: The length of a round, unless `--quick` halves it.
        names: The names of the claims, if the user may select some of them.
        parents: Parsers for further options, which the benchmark reads itself.
    """
    parser = argparse.ArgumentParser(description=description, parents=parents)
    parser.add_argument(
        "--quick", action="store_true", help="run 2 short rounds instead of 5 long ones"
    )
    parser.add_argument("--rounds", type=int, metavar="N", help="run this many rounds instead")
    parser.add_argument("--json", action="store_true", help="print one JSON line per claim")
    parser.add_argument("--save", action="store_true", help="save the table in results/")
    parser.set_defaults(words=[])
    if names:
        parser.add_argument("words", nargs="*", help="claims to run, or parts of their names")
    given = parser.parse_args()
    selected = [] if given.words else list(names)
    for word in given.words:
        matches = [word] if word in names else [name for name in names if word in name]
        if not matches:
            parser.error(f"no claim contains {word!r}; choose from {sorted(set(names))}")
        selected += matches
    # Unwind the stack when terminated, so that the servers are stopped.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    return Options(
        rounds=given.rounds or (2 if given.quick else 5),
        seconds=seconds / 2 if given.quick else seconds,
        json=given.json,
        save=given.save and not _slowdown.IS_PLANTED,
        selected=selected,
    )


def publish(
    found: Sequence[Comparison],
    options: Options,
    about: str,
    result: str,
    claims: Sequence[Claim] = (),
    footnote: str = "",
) -> None:
    """Print the results, and if requested save them as `result` and redraw the chart.

    If only some of the `claims` were measured, they replace their rows in the saved table, and a
    footnote says that they come from another run. A regression saves nothing, and ends the
    process with status 1.
    """
    text = _paragraphs(f"{about}\n{options.method}", table(found), footnote)
    print("\n".join(map(as_json, found)) if options.json else f"\n{text}")
    path = _chart.RESULTS / result
    _goals.report(path.stem, text)
    _regressions.conclude({each.claim.name: each.shares for each in found})
    if not options.save:
        return
    if len(found) < len(claims):
        header, saved, *footnotes = path.read_text(encoding="utf-8").strip().split("\n\n")
        names = ", ".join(dict.fromkeys(each.claim.name for each in found))
        origin = f"From a later run ({options.method}): {names}"
        text = _paragraphs(
            header, _merge(saved, table(found), claims), *footnotes, origin, footnote
        )
    path.write_text(text, encoding="utf-8")
    _chart.save()


def _paragraphs(*paragraphs: str) -> str:
    return "\n\n".join(filter(None, paragraphs)) + "\n"


def _merge(old_table: str, new_table: str, claims: Sequence[Claim]) -> str:
    """Return a table with the newest row for each claim."""
    heading, *new_rows = new_table.splitlines()
    rows = {}
    for claim in claims:
        for row in old_table.splitlines() + new_rows:
            if row.startswith(f"{claim.name} ") and row.rstrip().endswith(f" {claim.peer}"):
                rows[claim.name, claim.peer] = row
    return "\n".join([heading, *rows.values()])


def run(
    description: str,
    result: str,
    about: str,
    benchmark: Callable[[int, float, Callable[[str], None]], list[Comparison]],
    seconds: float = 2.0,
    parents: Sequence[argparse.ArgumentParser] = (),
) -> int:
    """Parse the command line, run the benchmark, print the results and return the exit code."""
    options = parse_options(description, seconds, parents=parents)
    publish(benchmark(options.rounds, options.seconds, report_progress), options, about, result)
    return 0
