"""Fuzzes the decoders, protocol cores and file readers for a given time.

    python -m tests.security.fuzz --minutes 10      start rounds with new seeds until the time is up
    python -m tests.security.fuzz --seed 4711       repeat one round

In each round, pytest runs the tests marked `fuzz` with seeds that count up from the round's own.
A seed that gets stuck fails after `faulthandler_timeout`, like any other test.
"""

import argparse
import random
import subprocess
import sys
import time
from pathlib import Path

ROOT = Path(__file__).parents[2]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.security.fuzz")
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, help="run only the round with this seed")
    options = parser.parse_args()

    # Collecting the whole suite would take up much of each round.
    modules = sorted(ROOT.glob("tests/**/test_*.py"))
    targets = [str(path) for path in modules if b"pytest.mark.fuzz" in path.read_bytes()]
    command = [sys.executable, "-m", "pytest", "-qx", "-m", "fuzz", *targets]

    end = time.monotonic() + 60.0 * options.minutes
    while True:
        seed = random.randrange(1 << 40) if options.seed is None else options.seed
        done = subprocess.run([*command, f"--seed={seed}"], cwd=ROOT, check=False)
        if done.returncode != 0:
            print(f"the round failed; reproduce it with: {parser.prog} --seed {seed}")
            return 1
        if options.seed is not None or time.monotonic() >= end:
            return 0


if __name__ == "__main__":
    sys.exit(main())
