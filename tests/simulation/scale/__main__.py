"""Measures how microos behaves with thousands of nodes, in virtual time.

    python -m tests.simulation.scale [--sizes 100 1000 5000] [--full-nodes 200]

    gossip.py      the gossip core alone: traffic and propagation delay
    full_nodes.py  full nodes under load and faults
    regions.py     operation latency across two regions

The table is saved to `benchmarks/results/` and its chart to `docs/images/`. The results are
identical on every machine. A run takes about 15 minutes, and 5,000 nodes need 4 GB of memory.
"""

import argparse
import gc
from pathlib import Path

from tests.simulation.scale import full_nodes, gossip, regions
from tests.simulation.scale.chart import parse, render, table
from tests.support.seeds import DEFAULT_SEED

RESULTS = Path("benchmarks/results")
CHART = Path("docs/images/scale.svg")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.scale", description=__doc__)
    parser.add_argument("--sizes", type=int, nargs="*", default=[100, 1000, 5000])
    parser.add_argument(
        "--full-nodes", type=int, default=200, help="number of full nodes (0 to skip)"
    )
    options = parser.parse_args()

    # The garbage collector would repeatedly traverse millions of objects.
    gc.disable()
    found = []
    for size in options.sizes:
        found.append(gossip.measure(size, seed=DEFAULT_SEED))
        print(table(found).splitlines()[-1], flush=True)
        gc.collect()
    text = table(found)
    gc.enable()
    gc.set_threshold(200_000, 50, 100)
    if options.full_nodes:
        outcome = full_nodes.measure(options.full_nodes, seed=DEFAULT_SEED)
        text += f"\n{outcome.summary()}\n\n{regions.measure()}\n"
    print(f"\n{text}", end="")
    (RESULTS / "scale.txt").write_text(text, encoding="utf-8")
    CHART.write_text(render(parse(text)), encoding="utf-8")


if __name__ == "__main__":
    main()
