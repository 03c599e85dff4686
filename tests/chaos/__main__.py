"""Inject faults into five real members and two asyncio clients, and check the guarantees.

    python -m tests.chaos [--seconds N] [--seed N]              run, then check
    python -m tests.chaos --check build/chaos/7/history.jsonl   recheck a saved history

    plan.py ──▶ cluster.py ──▶ worker.py, one per node ──▶ history ──▶ checkers.py
    faults      injects them   runs clients.py             history.py

The exit status is 0 if all guarantees held, or if the machine lacks the required tools or
privileges. It is 1 if there are anomalies, each of which is printed with the operations that
demonstrate it.
"""

from __future__ import annotations

import argparse
import shutil
import signal
import sys
from collections import Counter, defaultdict
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from random import SystemRandom
from time import monotonic

import trio

from tests.chaos.checkers import find_anomalies
from tests.chaos.cluster import Cluster
from tests.chaos.history import Operation, Recorder, read_history, table
from tests.chaos.isolation import enter, reason_to_skip
from tests.chaos.plan import KINDS, NODES, rounds
from tests.servers.programs import extend_path

FOLDER = Path("build/chaos")

OPERATIONS_PRINTED = 60
"""Maximum number of operations printed per anomaly, counting back from the most recent."""

PAUSE = 2.0
"""Fault-free seconds before each round."""


def main() -> int:
    options = _options()
    if options.check is not None:
        return report(read_history(options.check))
    if not options.isolated:
        extend_path()
        if reason := reason_to_skip():
            print(f"skipped: {reason}")
            return 0
        chosen = ["--seconds", str(options.seconds), "--seed", str(options.seed)]
        enter(["-m", "tests.chaos", "--isolated", *chosen, "--faults", *options.faults])
    signal.signal(
        signal.SIGINT, signal.default_int_handler
    )  # Shells start background jobs with SIGINT ignored.
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    folder = FOLDER.absolute() / str(options.seed)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    print(f"seed {options.seed}, {options.seconds:g} s, history and logs in {folder}", flush=True)
    history = folder / "history.jsonl"
    interrupted = False
    try:
        with history.open("ab", buffering=0) as file:
            recorder = Recorder(file, "chaos.1")
            trio.run(partial(run, folder, recorder, options.seed, options.seconds, options.faults))
    except* KeyboardInterrupt:
        interrupted = True
    if interrupted:
        print("interrupted; all nodes have been killed", file=sys.stderr)
        return 130
    return report(read_history(history))


async def run(
    folder: Path, recorder: Recorder, seed: int, seconds: float, kinds: Sequence[str]
) -> None:
    """Start a cluster and inject successive rounds of faults."""
    async with trio.open_nursery() as nursery:
        cluster = Cluster(folder, recorder, seed, nursery)
        await cluster.start()
        await cluster.recover()
        start = monotonic()
        for faults in rounds(seed, kinds):
            if monotonic() - start > seconds:
                break
            await trio.sleep(PAUSE)
            print(f"{monotonic() - start:6.1f} s  {', '.join(map(str, faults))}", flush=True)
            async with trio.open_nursery() as round:
                for fault in faults:
                    round.start_soon(cluster.inject, fault)
            await cluster.recover()
        await cluster.audit()
        await cluster.end(signal.SIGKILL, *range(NODES))
        nursery.cancel_scope.cancel()


def report(history: Sequence[Operation]) -> int:
    """Print a summary and every anomaly; return the exit status."""
    print(_summary(history))
    anomalies = find_anomalies(history)
    start = history[0].begun
    faults = [operation for operation in history if operation.kind == "fault"]
    for anomaly in anomalies:
        print(f"\nANOMALY ({anomaly.rule}) {anomaly.detail}")
        shown = sorted(anomaly.operations, key=lambda operation: operation.begun)[
            -OPERATIONS_PRINTED:
        ]
        first, last = shown[0].begun, max(operation.ended or operation.begun for operation in shown)
        near = [
            operation
            for operation in faults
            if operation.begun <= last and (operation.ended or last) >= first
        ]
        print(
            "\n".join(table(sorted([*near, *shown], key=lambda operation: operation.begun), start))
        )
    print(f"\n{len(anomalies)} anomalies" if anomalies else "\nno anomalies")
    return 1 if anomalies else 0


def _summary(history: Sequence[Operation]) -> str:
    """Return a table of outcomes by key type, followed by the longest recovery time."""
    outcomes: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for operation in history:
        if operation.kind not in ("handle", "audit"):
            outcomes[operation.key.partition("/")[0]][operation.outcome] += 1
    lines = [f"\n{'':10}{'ok':>9}{'nothing':>9}{'unknown':>9}"]
    for name, counts in outcomes.items():
        numbers = (counts[outcome] for outcome in ("ok", "nothing", "unknown"))
        lines.append(f"{name:10}" + "".join(f"{number:9}" for number in numbers))
    recoveries = [
        operation
        for operation in history
        if operation.kind == "recover" and operation.ended is not None
    ]
    longest = max(
        ((operation.ended or 0.0) - operation.begun for operation in recoveries), default=0.0
    )
    lines.append(f"longest recovery: {longest:.1f} s")
    return "\n".join(lines)


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.chaos", description=__doc__.split("\n")[0]
    )
    parser.add_argument("--seconds", type=float, default=600.0, help="default 600")
    seed = SystemRandom().randrange(1000)
    parser.add_argument("--seed", type=int, default=seed, help="selects the faults; default random")
    parser.add_argument(
        "--check", type=Path, metavar="FILE", help="check the history of an earlier run"
    )
    parser.add_argument(
        "--faults",
        nargs="+",
        choices=KINDS,
        default=KINDS,
        help="kinds of fault to inject; default all",
    )
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
