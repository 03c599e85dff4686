"""Runs many seeds on all CPU cores: either a range of them, or as many as fit into some minutes.

An interrupted range resumes where it stopped. For that, each verdict is one line of
`build/sim/<layer>-<seconds>s-<nodes>-<source>.jsonl`, where `source` is a hash of all files in
`microos/`. Seeds with a verdict are skipped. After any change to the code, all seeds run again.
"""

import multiprocessing
import os
import signal
import sys
import time
import traceback
from collections import Counter
from collections.abc import Generator, Iterable
from contextlib import closing
from itertools import count
from pathlib import Path
from random import Random

import msgspec
import xxhash

from microos.testing._sim.simulation import SimulationFailure
from tests.support.simulator.report import Verdict, run_seed
from tests.support.simulator.swarm import has_fault

FOLDER = Path("build/sim")
RUNS_PER_PROCESS = 50
TIME_LIMIT = 300
"""CPU time limit per run, in seconds."""

PROGRESS_EVERY = 5.0
"""Seconds between progress lines."""


class Job(msgspec.Struct, frozen=True):
    seed: int
    nodes: int
    seconds: int
    layer: str


def size_of(seed: int) -> int:
    """Return the default cluster size for a seed."""
    return Random(f"{seed}/size").choice((3, 3, 5, 5, 5, 7))


def run_seeds(
    seeds: Iterable[int], nodes: int | None, seconds: int, layer: str, fault: str | None = None
) -> int:
    """Run the seeds that have no verdict yet, and return the exit code of the lowest failing one.

    Args:
        fault: Skip seeds whose plan has no fault of this kind.
    """
    if fault is not None:
        seeds = [s for s in seeds if has_fault(fault, s, nodes or size_of(s), seconds, layer)]
    seeds = tuple(seeds)
    path = FOLDER / f"{layer}-{seconds}s-{nodes or 'any'}-{_source()}.jsonl"
    done = {verdict.seed: verdict for verdict in _read(path) if verdict.seed in seeds}
    jobs = [Job(seed, nodes or size_of(seed), seconds, layer) for seed in seeds if seed not in done]
    if done:
        print(f"{len(done)} of {len(seeds)} seeds have a verdict already: {path}")
    path.parent.mkdir(parents=True, exist_ok=True)
    workers = min(len(jobs), os.cpu_count() or 1)
    with path.open("ab") as file:
        for verdict in _progress(_run(jobs, workers), seconds, f"/{len(jobs)}"):
            done[verdict.seed] = verdict
            file.write(msgspec.json.encode(verdict) + b"\n")
            file.flush()
    return _summary(done, nodes, seconds, layer)


def run_for(minutes: float, first_seed: int, nodes: int | None, seconds: int, layer: str) -> int:
    """Run consecutive seeds until the time is up, and return the exit code of the lowest failure.

    The first run to end after that is the last one, and those still in progress are abandoned.
    """
    print(f"running seeds from {first_seed} for {minutes:g} minutes", flush=True)
    end = time.monotonic() + 60.0 * minutes
    jobs = (Job(seed, nodes or size_of(seed), seconds, layer) for seed in count(first_seed))
    done: dict[int, Verdict] = {}
    with closing(_run(jobs, os.cpu_count() or 1)) as verdicts:
        for verdict in _progress(verdicts, seconds):
            done[verdict.seed] = verdict
            if time.monotonic() >= end:
                break
    return _summary(done, nodes, seconds, layer)


def _run(jobs: Iterable[Job], workers: int) -> Generator[Verdict]:
    if workers <= 1:
        yield from map(_run_job, jobs)
        return
    context = multiprocessing.get_context("spawn")
    with context.Pool(workers, maxtasksperchild=RUNS_PER_PROCESS) as pool:
        # `jobs` may be endless. The pool takes no more while the pipe to its workers is full.
        yield from pool.imap_unordered(_run_job, jobs)


class SpinError(BaseException):
    """A run exceeded the CPU time limit because a busy loop kept virtual time from advancing."""


def _run_job(job: Job) -> Verdict:
    """Run one seed. An exception or exceeding the time limit is a failure, with a traceback."""

    def stuck(*_: object) -> None:
        raise SpinError(f"the run took more than {TIME_LIMIT} s of CPU time")

    before = signal.signal(signal.SIGPROF, stuck)
    signal.setitimer(signal.ITIMER_PROF, TIME_LIMIT)
    try:
        return run_seed(job.seed, job.nodes, job.seconds, job.layer)
    except (SpinError, Exception) as error:
        # If the exception escaped, it would end all other runs without saying which seed raised it.
        cause = ("storm", "spin") if isinstance(error, SpinError) else ("simulator", "exception")
        failure = SimulationFailure(*cause, traceback.format_exc(), 0)
        return Verdict(
            seed=job.seed, failure=failure, trace_hash="", events=0, operations=0, counts={}
        )
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)


def _progress(verdicts: Iterable[Verdict], seconds: int, of_total: str = "") -> Iterable[Verdict]:
    began = printed = time.monotonic()
    failed = 0
    for ended, verdict in enumerate(verdicts, 1):
        if verdict.failure is not None:
            failed += 1
            print(f"seed {verdict.seed} failed", flush=True)
        now = time.monotonic()
        if now - printed >= PROGRESS_EVERY:
            printed = now
            pace = ended * seconds / (now - began)
            print(
                f"{ended:>6}{of_total} seeds  {failed} failed  {pace:.0f} virtual s per s",
                flush=True,
            )
        yield verdict


def _summary(done: dict[int, Verdict], nodes: int | None, seconds: int, layer: str) -> int:
    failing = [done[seed] for seed in sorted(done) if done[seed].failure is not None]
    counts: Counter[str] = Counter()
    for verdict in done.values():
        counts.update(verdict.counts)
    events = sum(verdict.events for verdict in done.values())
    operations = sum(verdict.operations for verdict in done.values())
    print(
        f"{len(done)} runs of {seconds} s: {len(failing)} failed; {events} events, "
        f"{operations} operations, {counts['raft.BecameLeader']} leaders elected, "
        f"{counts['process.Crashed']} crashes, {counts['ring.epoch']} ring epochs, "
        f"{_acknowledged(counts)} KV operations and {counts['call.ok']} calls succeeded",
        flush=True,
    )
    for verdict in failing:
        print(verdict.report(), file=sys.stderr)
    # Unlike a plan file, a seed also replays the run on another machine.
    if failing:
        print("to replay the failures on this commit:", file=sys.stderr)
    for verdict in failing:
        print(
            f"python -m tests.simulation.sim --seed {verdict.seed} "
            f"--nodes {nodes or size_of(verdict.seed)} --seconds {seconds} --layer {layer}",
            file=sys.stderr,
        )
    return failing[0].exit_code if failing else 0


def _acknowledged(counts: Counter[str]) -> int:
    return sum(counts[f"kv.{kind} ok"] for kind in ("get", "put", "delete"))


def _read(path: Path) -> Iterable[Verdict]:
    if path.exists():
        for line in path.read_bytes().splitlines():
            try:
                yield msgspec.json.decode(line, type=Verdict)
            except msgspec.DecodeError:
                continue  # An interrupted run may leave an incomplete last line.


def _source() -> str:
    """Return a hash of all source files of the package and its tests."""
    root = Path(__file__).parents[3]
    found = xxhash.xxh3_64()
    for path in sorted([*root.glob("microos/**/*.py"), *root.glob("tests/**/*.py")]):
        found.update(path.relative_to(root).as_posix().encode())
        found.update(path.read_bytes())
    return found.hexdigest()
