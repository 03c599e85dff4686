"""Replace all three nodes of a loaded cluster at the same time, and verify that no key is lost.

Three `microos-node` processes hold every key. Three new ones start, and as soon as they have joined
the old ones get SIGTERM, so the whole store moves during their shutdown. A client then reads every
key back. The exit code is 1 if a key is missing or an old node reports an incomplete handover.

    python benchmarks/replace_nodes.py --save
"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path

from _chart import RESULTS
from _harness import machine

from microos import blocking
from microos.settings import Settings
from microos.testing._daemons import Process, Processes, eventually, free_port

RESULT = RESULTS / "replace_nodes.txt"
BATCH_SIZE = 1000
VALUE_BYTES = 100
TIMEOUT = 120.0


def batches(count: int) -> Iterator[dict[str, bytes]]:
    for first in range(0, count, BATCH_SIZE):
        keys = [f"key:{number:08}" for number in range(first, min(count, first + BATCH_SIZE))]
        yield {key: key.encode().ljust(VALUE_BYTES, b".") for key in keys}


def mean_resident_bytes(nodes: Sequence[Process]) -> float:
    pids = ",".join(str(node.pid) for node in nodes)
    sizes = subprocess.check_output(["ps", "-o", "rss=", "-p", pids], text=True).split()
    return 1024 * sum(map(int, sizes)) / len(nodes)


def connect(nodes: Sequence[Process]) -> AbstractContextManager[blocking.Node]:
    settings = Settings.lan(cluster=Processes.cluster, bind="127.0.0.1:0")
    return blocking.open(seeds=[node.address for node in nodes], settings=settings, client=True)


def measure(cluster: Processes, count: int) -> tuple[dict[str, str], bool]:
    """Return the rows of the result table, and whether the replacement lost nothing."""
    old = cluster.form(3)
    empty = mean_resident_bytes(old)
    with connect(old) as client:
        client.wait_ready(TIMEOUT)
        bucket = client.kv.bucket("bench", bytes)
        for batch in batches(count):
            bucket.put_many(batch, timeout=TIMEOUT)
    loaded = mean_resident_bytes(old)
    charged = old[0].status()["store"]["bytes_kept"]

    seeds = ",".join(cluster.seeds)
    new = [cluster.add(name, free_port(), seeds, "--bootstrap", "join") for name in "xyz"]
    started = time.perf_counter()
    for node in new:
        node.start()
    eventually(lambda: all(len(node.states()) >= 6 for node in old), "the new nodes have joined")
    signalled = time.perf_counter()
    for node in old:
        os.kill(node.pid, signal.SIGTERM)
    codes = [node.wait(timeout=3600.0) for node in old]
    ended = time.perf_counter()

    lost = 0
    with connect(new) as client:
        client.wait_ready(TIMEOUT)
        client.config.set("bench", 1, timeout=TIMEOUT)  # The votes must have moved, too.
        bucket = client.kv.bucket("bench", bytes)
        for batch in batches(count):
            found = bucket.get_many(list(batch), timeout=TIMEOUT)
            lost += sum(found.get(key) != value for key, value in batch.items())
    rate = count / (ended - started)  # Slots may begin to move before the signal.
    rows = {
        "keys": f"{count:,} with values of {VALUE_BYTES} bytes, three replicas each",
        "keys lost": f"{lost:,}",
        "exit codes of the old nodes": " ".join(map(str, codes)),
        "SIGTERM to last exit": f"{ended - signalled:.1f} s",
        "first start to last exit": f"{ended - started:.1f} s",
        "transfer rate": f"{rate:,.0f} keys/s to each new node, {3 * rate:,.0f} in total",
        "memory per key and replica": f"{(loaded - empty) / count:.0f} bytes resident, "
        f"{charged / count:.0f} charged to kv.memory",
    }
    return rows, not lost and not any(codes)


def main() -> int:
    parser = argparse.ArgumentParser(description="Replace three loaded nodes with three new ones.")
    parser.add_argument("--keys", type=int, default=600_000, help="default: %(default)s")
    parser.add_argument("--save", action="store_true", help=f"write results/{RESULT.name}")
    options = parser.parse_args()
    about = machine()
    with (
        tempfile.TemporaryDirectory(prefix="microos-bench-") as folder,
        Processes(Path(folder), MICROOS_PRESET="lan") as cluster,
    ):
        rows, is_intact = measure(cluster, options.keys)
        if not is_intact:
            print(cluster.tails())
    table = "\n".join(f"{name:30}{value}" for name, value in rows.items())
    text = f"{about}\n\n{table}\n"
    print(text)
    if options.save:
        RESULT.write_text(text, encoding="utf-8")
    return 0 if is_intact else 1


if __name__ == "__main__":
    sys.exit(main())
