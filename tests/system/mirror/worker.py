"""A worker that reads and writes a few keys from two threads, and records what it does."""

import json
import os
import random
import threading
import time
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import cast

import microos.blocking
from microos import MicroosError

KEYS = ["a", "b", "long" * 200]


def work(node: microos.blocking.Node, name: str) -> None:
    bucket = node.kv.bucket("history", str)
    history = os.open(f"{name}.history", os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def record(**fields: object) -> None:
        """Record a step, or add to what is known of it."""
        line = json.dumps({"label": label, "key": KEYS.index(key), **fields})
        os.write(history, f"{line}\n".encode())

    for number in count():
        key = random.choice(KEYS)
        label = f"{name} read {number}"
        with suppress(MicroosError):
            begun = time.monotonic()
            item = bucket.read(key)
            value = item and item.value
            record(begun=begun, ended=time.monotonic(), requires=value)

            label = f"{name} write {number}"
            if number % 20 == 0:
                record(begun=time.monotonic(), leaves=label)
                bucket.put(key, label, ttl=3600.0)
                record(ended=time.monotonic())
        if number % 10 == 0:
            time.sleep(0.005)


def reads_in_place(node: microos.blocking.Node | microos.Node) -> int:
    [reads] = [each for each in node.metrics.collect() if each.name == "microos_kv_reads_in_place"]
    return int(sum(cast(float, sample.value) for sample in reads.samples))


def main() -> None:
    with microos.blocking.open() as node:
        node.wait_ready()
        for thread in range(2):
            threading.Thread(target=work, args=(node, f"{os.getpid()}-{thread}")).start()
        while True:
            with suppress(MicroosError):
                Path(f"{os.getpid()}.new").write_text(str(reads_in_place(node)))
                Path(f"{os.getpid()}.new").rename(f"{os.getpid()}.reads")
            time.sleep(0.1)


if __name__ == "__main__":
    main()
