"""Inject faults into clusters of real processes, and check the guarantees.

    python -m tests.system.chaos [--seconds N] [--seed N] [--topology NAME]     run, then check
    python -m tests.system.chaos --check build/chaos/7/embedded/history.jsonl   recheck a history

    plan.py ──▶ cluster.py ──▶ machine.py ──▶ worker.py ──────────▶ history ──▶ checkers.py
    faults      injects them   processes      clients.py, service.py

The exit status is the verdict:

    0   all guarantees held, or the machine lacks the required tools or privileges
    1   safety was violated, which is a bug however busy the machine was
    2   the harness itself failed
    3   only liveness was violated: something was slow, exited or didn't recover
"""

import argparse
import os
import shutil
import signal
import sys
import traceback
from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path
from random import SystemRandom

import trio

from microos._base.security.keyring import format_key
from tests.support.servers.programs import extend_path
from tests.system.chaos.bridge import Bridge
from tests.system.chaos.checkers import Violation, check_liveness, check_safety, unchecked
from tests.system.chaos.cluster import Cluster
from tests.system.chaos.history import Operation, Recorder, read_history, table
from tests.system.chaos.isolation import enter, reason_to_skip
from tests.system.chaos.machine import Machine, Run, host
from tests.system.chaos.plan import KINDS, TOPOLOGIES, Topology, rounds

FOLDER = Path("build/chaos").absolute()

SAFETY_VIOLATED = 1
HARNESS_FAILED = 2
LIVENESS_VIOLATED = 3

VIOLATIONS_PRINTED = 10
OPERATIONS_PRINTED = {"SAFETY": 60, "LIVENESS": 8}
"""Maximum number of operations printed per violation, counting back from the most recent."""

WORKLOADS = ("plain", "atomic", "durable", "config", "lock", "call", "publish", "task")


def main() -> int:
    options = _options()
    if options.check is not None:
        return report(read_history(options.check))
    if not options.isolated:
        extend_path()
        if reason := reason_to_skip():
            print(f"skipped: {reason}")
            return 0
        enter(
            ["-m", "tests.system.chaos", *sys.argv[1:], "--isolated", "--seed", str(options.seed)]
        )
    # Shells start background jobs with SIGINT ignored.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))

    topologies = [TOPOLOGIES[name] for name in options.topology]
    bridge = Bridge(prefix=())
    for number in range(max(topology.machines for topology in topologies)):
        bridge.attach(f"n{number}", f"{host(number)}/24")

    status = 0
    for topology in topologies:
        history = trio.run(run, topology, bridge, options)
        status = report(read_history(history)) or status
        if status == SAFETY_VIOLATED:
            break
    return status


async def run(topology: Topology, bridge: Bridge, options: argparse.Namespace) -> Path:
    """Exercise one cluster, and return the path of its history."""
    folder = FOLDER / str(options.seed) / topology.name
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    print(f"\n{topology.name}, seed {options.seed}; history and logs in {folder}", flush=True)
    with (folder / "history.jsonl").open("ab", buffering=0) as file:
        async with trio.open_nursery() as nursery:
            shared = Run(
                topology=topology,
                seed=options.seed,
                secret=format_key(os.urandom(32)),
                folder=folder,
                recorder=Recorder(file, "chaos"),
                nursery=nursery,
            )
            machines = [Machine(shared, number) for number in range(topology.machines)]
            cluster = Cluster(shared, bridge, machines)
            await cluster.exercise(rounds(topology, options.seed, options.faults), options.seconds)
    return shared.history


def report(history: Sequence[Operation]) -> int:
    """Print a summary, the violations and both verdicts, and return the exit status."""
    safety = check_safety(history)
    liveness = check_liveness(history)
    print(_summary(history))
    for violation in liveness:
        _print_violation("LIVENESS", violation, history)
    for violation in safety[:VIOLATIONS_PRINTED]:
        _print_violation("SAFETY", violation, history)

    print(f"\nsafety:   {_verdict(safety)}")
    for gap in unchecked(history):
        print(f"          not checked: {gap}")
    print(f"liveness: {_verdict(liveness)}", flush=True)
    if safety:
        return SAFETY_VIOLATED
    if liveness:
        print("          a busy machine can cause this; repeat the seed on an idle one", flush=True)
        return LIVENESS_VIOLATED
    return 0


def _verdict(violations: Sequence[Violation]) -> str:
    if not violations:
        return "ok"
    rules = Counter(violation.rule for violation in violations)
    return "VIOLATED (" + ", ".join(f"{rule}: {count}" for rule, count in rules.items()) + ")"


def _print_violation(label: str, violation: Violation, history: Sequence[Operation]) -> None:
    """Print the operations that demonstrate a violation, and the faults at that time."""
    shown = sorted(violation.operations, key=lambda operation: operation.begun)
    shown = shown[-OPERATIONS_PRINTED[label] :]
    first = shown[0].begun
    last = max(operation.ended or operation.begun for operation in shown)
    shown += [
        fault
        for fault in history
        if fault.kind == "fault" and fault.begun <= last and (fault.ended or last) >= first
    ]
    shown.sort(key=lambda operation: operation.begun)
    print(f"\n{label} ({violation.rule}) {violation.detail}")
    print("\n".join(table(shown, history[0].begun)))


def _summary(history: Sequence[Operation]) -> str:
    """Return a table of outcomes by key type, followed by the longest recovery times."""
    outcomes: defaultdict[str, Counter[str]] = defaultdict(Counter)
    longest: defaultdict[str, float] = defaultdict(float)
    for operation in history:
        name = operation.key.partition("/")[0]
        if operation.kind == "recover" and operation.ended is not None:
            longest[name] = max(longest[name], operation.ended - operation.begun)
        elif operation.kind not in ("handle", "retained", "result"):
            outcomes[name][operation.outcome] += 1
    lines = [f"\n{'':10}{'ok':>9}{'nothing':>9}{'unknown':>9}"]
    for name in WORKLOADS:
        numbers = (outcomes[name][outcome] for outcome in ("ok", "nothing", "unknown"))
        lines.append(f"{name:10}" + "".join(f"{number:9}" for number in numbers))
    waits = ", ".join(f"{name} {seconds:.1f} s" for name, seconds in longest.items())
    lines.append(f"longest waits: {waits}")
    return "\n".join(lines)


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.system.chaos", description=__doc__.split("\n")[0]
    )
    parser.add_argument("--seconds", type=float, default=600.0, help="per topology; default 600")
    seed = SystemRandom().randrange(1000)
    parser.add_argument("--seed", type=int, default=seed, help="selects the faults; default random")
    parser.add_argument(
        "--topology",
        nargs="+",
        choices=TOPOLOGIES,
        default=list(TOPOLOGIES),
        help="default both, one after the other",
    )
    parser.add_argument(
        "--faults",
        nargs="+",
        choices=KINDS,
        default=KINDS,
        help="kinds of fault to inject; default all",
    )
    parser.add_argument(
        "--check", type=Path, metavar="FILE", help="check the history of an earlier run"
    )
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    return parser.parse_args()


if __name__ == "__main__":
    exit_status = HARNESS_FAILED
    try:
        exit_status = main()
    except* KeyboardInterrupt:
        print("interrupted; all workers have been killed", file=sys.stderr)
        exit_status = 130
    except* Exception:
        # Python's own status for an uncaught exception would pass for a safety violation.
        traceback.print_exc()
    sys.exit(exit_status)
