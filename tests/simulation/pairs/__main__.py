"""Runs one case, and prints all of its problems, even the known ones: `make pairs CASE=...`."""

from __future__ import annotations

import argparse
import sys

from tests.simulation.pairs.cases import run

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("circumstances", nargs="*")
parser.add_argument("--seed", type=int, default=0)
arguments = parser.parse_args()

problems = run(arguments.circumstances, arguments.seed)
print("\n".join(map(str, problems)) or "ok")
sys.exit(bool(problems))
