"""Runs one case, and prints all of its problems, even the known ones.

    python -m tests.system.pairs gunicorn redis sqlite outage reload --seed 3

The log of the site's processes stays in `build/pairs`.
"""

import argparse
import sys
from functools import partial

from tests.support.pairs.defects import is_known
from tests.support.servers.programs import extend_path
from tests.system.pairs.cases import run
from tests.system.pairs.known import DEFECTS

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
parser.add_argument("circumstances", nargs="*")
parser.add_argument("--seed", type=int, default=0, help="chooses the events' order and overlap")
parser.add_argument("--in-order", action="store_true", help="start them as listed, a second apart")
arguments = parser.parse_args()

extend_path()
case = arguments.circumstances
problems = run(case, arguments.seed, partial(is_known, DEFECTS, case), in_order=arguments.in_order)
print("\n".join(map(str, problems)) or "ok")
sys.exit(bool(problems))
