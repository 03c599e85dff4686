"""The simulator's command line.

    python -m tests.simulation.sim --seed N [--nodes N] [--seconds S] [--layer cores|node|streams]
    python -m tests.simulation.sim --seeds A:B [--fault KIND]    run many seeds, resumably
    python -m tests.simulation.sim --minutes M [--seed N]        run new seeds, or those from N on
    python -m tests.simulation.sim --plan FILE          replay a failed run from its plan file

The exit code identifies the kind of failure: 0 passed, 2 usage error, 10 safety,
11 linearizability, 12 liveness, 13 exception in a node, 14 event storm, 16 error in the simulator
itself.
"""

import argparse
import random
import sys
from pathlib import Path

from microos.testing._sim.simulation import SECOND
from tests.simulation.sim.seed_runner import run_for, run_seeds, size_of
from tests.support.simulator.report import Verdict, load, run, run_seed
from tests.support.simulator.swarm import TAIL_MIN

SECONDS = 20


def main(arguments: list[str] | None = None) -> int:
    """Run the simulations selected on the command line and return the exit code."""
    parser = _parser()
    options = parser.parse_args(arguments)
    if options.plan is not None:
        for name in ("seed", "seeds", "minutes", "nodes", "seconds", "layer"):
            if getattr(options, name) is not None:
                parser.error(f"--{name} cannot be combined with --plan: the file sets it")
        try:
            found = load(options.plan)
        except (OSError, ValueError) as error:
            parser.error(str(error))
        return _print_verdict(run(found.config, found.plan, printed=options.columns), options)
    seconds = options.seconds or SECONDS
    if seconds * SECOND <= TAIL_MIN:
        parser.error(
            f"--seconds must be more than {TAIL_MIN // SECOND}, because the cluster gets that long "
            "to recover after the last fault"
        )
    layer = options.layer or "node"
    if options.minutes is not None:
        if options.seeds is not None or options.fault is not None:
            parser.error("--minutes cannot be combined with --seeds or --fault")
        first_seed = random.randrange(1 << 40) if options.seed is None else options.seed
        return run_for(options.minutes, first_seed, options.nodes, seconds, layer)
    if options.seeds is not None:
        return run_seeds(options.seeds, options.nodes, seconds, layer, options.fault)
    if options.seed is None:
        parser.error("expected --seed, --seeds, --minutes or --plan")
    nodes = options.nodes or size_of(options.seed)
    verdict = run_seed(options.seed, nodes, seconds, layer, printed=options.columns)
    return _print_verdict(verdict, options)


def _print_verdict(verdict: Verdict, options: argparse.Namespace) -> int:
    passed = f"passed: {verdict.events} events, {verdict.operations} operations"
    print(passed if verdict.failure is None else verdict.report(), file=sys.stderr)
    if options.trace_hash:
        print(verdict.trace_hash)
    return verdict.exit_code


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tests.simulation.sim", description="Run simulated clusters."
    )
    parser.add_argument("--seed", type=int, help="run this seed")
    parser.add_argument("--seeds", type=_range, metavar="A:B", help="run the seeds A to B-1")
    parser.add_argument(
        "--minutes", type=float, help="run seeds for this long, from --seed or a random one"
    )
    parser.add_argument("--nodes", type=_positive, help="number of nodes (default: random, 3 to 7)")
    parser.add_argument("--seconds", type=_positive, help=f"virtual time (default {SECONDS})")
    parser.add_argument("--layer", choices=("cores", "node", "streams"), help="default: node")
    parser.add_argument(
        "--fault", metavar="KIND", help="with --seeds: run only seeds with this kind of fault"
    )
    parser.add_argument("--plan", type=Path, metavar="FILE", help="replay a failed run")
    parser.add_argument("--trace-hash", action="store_true", help="print the trace hash on a line")
    parser.add_argument("--columns", action="store_true", help="print every event as it happens")
    return parser


def _range(text: str) -> range:
    begin, _, end = text.partition(":")
    if not begin.isdigit() or not end.isdigit() or int(begin) >= int(end):
        raise argparse.ArgumentTypeError(f"expected A:B with A < B, got {text!r}")
    return range(int(begin), int(end))


def _positive(text: str) -> int:
    if not text.isdigit() or int(text) == 0:
        raise argparse.ArgumentTypeError(f"expected a positive integer, got {text!r}")
    return int(text)


if __name__ == "__main__":
    sys.exit(main())
