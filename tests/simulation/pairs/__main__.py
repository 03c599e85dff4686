"""Runs one case, and prints all of its problems, even the known ones: `make pairs CASE=...`."""

import argparse
import sys
from functools import partial

from tests.simulation.pairs.cases import run, with_topology
from tests.simulation.pairs.known import DEFECTS
from tests.support.pairs.defects import is_known

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("circumstances", nargs="*")
parser.add_argument("--seed", type=int, default=0)
arguments = parser.parse_args()

# The judge doesn't wait for known problems to go, here as in the test that is being replayed.
is_known_here = partial(is_known, DEFECTS, with_topology(arguments.circumstances))
problems = run(arguments.circumstances, arguments.seed, is_known=is_known_here)

for problem in problems:
    print(f"(known) {problem}" if is_known_here(problem) else problem)
print(f"{len(problems)} problems" if problems else "ok")
sys.exit(bool(problems))
