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
from microos import ConflictError, MicroosError
from microos.kv import Item

KEYS = ["a", "b", "long" * 200]
COUNTER = "counter"
ALL_KEYS = [*KEYS, COUNTER]


def work(node: microos.blocking.Node, name: str) -> None:
    bucket = node.kv.bucket("history", str)
    counters = node.kv.bucket("counters", int)
    history = os.open(f"{name}.history", os.O_WRONLY | os.O_CREAT | os.O_APPEND)

    def record(**fields: object) -> None:
        """Record a step, or add to what is known of it."""
        line = json.dumps({"label": label, "key": ALL_KEYS.index(key), **fields})
        os.write(history, f"{line}\n".encode())

    def put_if(item: Item[str] | None) -> None:
        record(begun=time.monotonic(), requires=item and item.value, leaves=label)
        try:
            bucket.put(key, label, if_version=item.version if item else 0)
        except ConflictError:
            record(is_void=True)
        else:
            record(ended=time.monotonic())

    def update() -> None:
        # After a timeout, `change` may still run while the loop has moved on to another step.
        step = {"label": label, "key": KEYS.index(key), "begun": time.monotonic(), "leaves": label}

        def change(value: str) -> str:
            record(**step, requires=value or None)  # The last attempt counts.
            return str(step["leaves"])

        bucket.update(key, change, initial="")
        record(ended=time.monotonic())

    for number in count():
        key = random.choice(KEYS)
        label = f"{name} read {number}"
        with suppress(MicroosError):
            begun = time.monotonic()
            item = bucket.read(key)
            value = item and item.value
            record(begun=begun, ended=time.monotonic(), requires=value)

            label = f"{name} write {number}"
            match number % 20:
                case 0:
                    record(begun=time.monotonic(), leaves=label)
                    bucket.put(key, label, ttl=3600.0)
                    record(ended=time.monotonic())
                case 5:
                    put_if(item)
                case 10:
                    update()
                case 15:
                    key = COUNTER
                    record(begun=time.monotonic())
                    total = counters.incr(key)
                    record(ended=time.monotonic(), total=total)
        if number % 10 == 0:
            time.sleep(0.005)


def in_place(node: microos.blocking.Node | microos.Node, operations: str) -> int:
    """Return how many "reads" or "writes" a node has made in place."""
    name = f"microos_kv_{operations}_in_place"
    [counter] = [each for each in node.metrics.collect() if each.name == name]
    return int(sum(cast(float, sample.value) for sample in counter.samples))


def main() -> None:
    with microos.blocking.open() as node:
        node.wait_ready()
        for thread in range(2):
            threading.Thread(target=work, args=(node, f"{os.getpid()}-{thread}")).start()
        while True:
            with suppress(MicroosError):
                for operations in ("reads", "writes"):
                    Path(f"{os.getpid()}.new").write_text(str(in_place(node, operations)))
                    Path(f"{os.getpid()}.new").rename(f"{os.getpid()}.{operations}")
            time.sleep(0.1)


if __name__ == "__main__":
    main()
