"""Measure a daemon's memory with every default quota full, which the Helm chart must request.

One `microos-node` is filled with in-memory keys, durable keys, waiting tasks, config documents and
events, and takes snapshots throughout. A second one then joins, and receives all of that. It is
suspended until it has fallen so far behind that it needs a snapshot on top of its full state, which
is the worst case. With three replicas, each node of a larger cluster holds at most as much.

    python benchmarks/full_quotas.py --save

This needs Linux, because the peaks come from /proc.
"""

import argparse
import re
import tempfile
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from pathlib import Path

from _chart import RESULTS
from _harness import machine

import microos
from microos import blocking
from microos._base import limits
from microos._base.limits import KIB, MIB
from microos.settings import Settings
from microos.testing._daemons import Process, Processes, eventually, free_port

RESULT = RESULTS / "full_quotas.txt"
VALUE = b"." * (8 * KIB)
LARGE_VALUE = b"." * (512 * KIB)
BATCH_SIZE = 32
TIMEOUT = 600.0
RESTORED = "raft.snapshot_restored"

ENVIRONMENT = {
    "MICROOS_PRESET": "lan",
    # Without this, the leader would keep its log for the suspended node, and send no snapshot.
    "MICROOS_RAFT__CATCH_UP_BYTES": "0",
}

service = microos.Service("absent")


@service.task
def waiting(payload: bytes) -> None:
    """No worker ever runs this."""


@service.task
def also_waiting(payload: bytes) -> None:
    """One function alone can only use 7/8 of the quota."""


def until_full(add: Callable[[int], object]) -> None:
    with suppress(microos.LimitError):
        for number in count():
            add(number)


def batch(number: int) -> dict[str, bytes]:
    return {f"{number}/{index}": VALUE for index in range(BATCH_SIZE)}


def publish(client: blocking.Node, size: int) -> None:
    topic = client.events.topic("bench", bytes)
    for _ in range(size // len(LARGE_VALUE)):
        topic.publish(LARGE_VALUE, timeout=TIMEOUT)


def fill(client: blocking.Node) -> None:
    publish(client, limits.EVENTS_IN_MEMORY)
    tasks = client.tasks.with_options(timeout=TIMEOUT)
    until_full(lambda _: tasks.enqueue(waiting, LARGE_VALUE))
    until_full(lambda _: tasks.enqueue(also_waiting, LARGE_VALUE))
    durable = client.kv.bucket("durable", bytes, durable=True)
    until_full(lambda number: durable.put_many(batch(number), timeout=TIMEOUT))
    text = LARGE_VALUE.decode()
    until_full(lambda number: client.config.set(f"bench{number}", {"v": text}, timeout=TIMEOUT))
    volatile = client.kv.bucket("volatile", bytes)
    with suppress(microos.UncertainError):  # This is how a write that only partly fits ends.
        until_full(lambda number: volatile.put_many(batch(number), timeout=TIMEOUT))


def row(name: str, node: Process) -> str:
    """Report the current RSS, and its peak since the node's previous row."""
    status = Path(f"/proc/{node.pid}/status").read_text()
    sizes = dict(re.findall(r"(\w+):\s+(\d+) kB", status))
    Path(f"/proc/{node.pid}/clear_refs").write_text("5")  # This resets the peak.
    line = f"{name:44}{int(sizes['VmRSS']) // KIB:10}{int(sizes['VmHWM']) // KIB:8}"
    print(line, flush=True)
    return line


def wait_caught_up(node: Process, leader: Process, marker: int) -> None:
    leader.set("bench0", {"v": marker}, timeout=TIMEOUT)

    def is_caught_up() -> bool:
        has_log = node.read("bench0.v", latest=False)["value"] == marker
        return has_log and node.status()["ready"] and not node.ring()["under_replicated"]

    eventually(is_caught_up, f"{node.name} has caught up", timeout=TIMEOUT)


def measure(cluster: Processes) -> list[str]:
    (first,) = cluster.form(1)
    rows = [row("empty", first)]
    settings = Settings.lan(cluster=Processes.cluster, bind="127.0.0.1:0")
    with blocking.open(seeds=[first.address], settings=settings, client=True) as client:
        client.wait_ready(TIMEOUT)
        fill(client)
        assert first.status()["store"]["bytes_kept"] > 0.99 * settings.kv.memory
        publish(client, 3 * settings.raft.snapshot_after_bytes)
        rows.append(row("full, and taking snapshots", first))

        second = cluster.add("b", free_port(), first.address, "--bootstrap", "join")
        second.start()
        wait_caught_up(second, first, marker=1)
        rows.append(row("sending everything to a new node", first))
        rows.append(row("receiving everything as a new node", second))

        publish(client, limits.EVENTS_IN_MEMORY)  # A new node has yet to cache any events.
        wait_caught_up(second, first, marker=2)
        restored = second.log_text().count(RESTORED)
        with second.suspended():
            # A snapshot is due after half of the last one's size, so this takes at least two.
            publish(client, 256 * limits.MIB)
        wait_caught_up(second, first, marker=3)
        assert second.log_text().count(RESTORED) > restored, "the node needed no snapshot"
        rows.append(row("receiving a snapshot while full", second))

    second.kill()
    second.start()
    wait_caught_up(second, first, marker=4)
    return [*rows, row("restarting", second)]


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure a daemon whose quotas are all full.")
    parser.add_argument("--save", action="store_true", help=f"write results/{RESULT.name}")
    options = parser.parse_args()
    defaults = Settings.lan()
    quotas = {
        "kv.memory": defaults.kv.memory,
        "kv.durable_quota": defaults.kv.durable_quota,
        "task.quota": defaults.task.quota,
        "config documents": limits.DOCUMENTS_BYTES_MAX,
        "cached events": limits.EVENTS_IN_MEMORY,
    }
    lines = [machine(), "", "Quotas in MiB"]
    lines += [f"{name:44}{size // MIB:10}" for name, size in quotas.items()]
    lines += ["", f"{'RSS in MiB':44}{'afterwards':>10}{'peak':>8}"]
    print("\n".join(lines))
    with (
        tempfile.TemporaryDirectory(prefix="microos-bench-") as folder,
        Processes(Path(folder), **ENVIRONMENT) as cluster,
    ):
        lines += measure(cluster)
    if options.save:
        RESULT.write_text("\n".join([*lines, ""]), encoding="utf-8")


if __name__ == "__main__":
    main()
