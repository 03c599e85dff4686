"""Puts `worker.py` through its faults. It runs in namespaces of its own, which end with it."""

import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import microos.blocking
from microos._admin.control.client import ControlClient
from microos._hosting.workers.siblings import live_processes
from tests.support.processes import eventually, persistently, suspend

TIMEOUT = 120.0
DISK = Path("disk")
DATA = DISK / "data"
SEED = "127.0.0.1:7000"


def start_worker(data_dir: Path = DATA, port: int = 7000) -> int:
    variables = {
        "MICROOS_DATA_DIR": str(data_dir),
        "MICROOS_AGENT": "true",
        "MICROOS_BIND": f"127.0.0.1:{port}-{port + 9}",
    }
    if data_dir != DATA:
        variables["MICROOS_SEEDS"] = SEED
    command = [sys.executable, "-m", "tests.system.mirror.worker"]
    return subprocess.Popen(command, env={**os.environ, **variables}).pid


def agent() -> int:
    [pid] = [each.pid for each in live_processes(DATA) if each.is_member]
    return pid


def has_table() -> bool:
    return any(DATA.glob("keys-*[0-9]"))


def has_three_replicas() -> bool:
    with ControlClient(
        str(DATA), cluster=microos.Settings.local().cluster, timeout=TIMEOUT
    ) as control:
        ring = control.call("ring")
    return len(ring["members"]) == 3 and not ring["under_replicated"]


def wait_for_writes(workers: list[int]) -> None:
    """Wait until each worker has had some more writes acknowledged."""

    def count(pid: int) -> int:
        path = Path(f"{pid}-0.history")
        lines = path.read_text().splitlines() if path.exists() else []
        return sum("ended" in line and "begun" not in line for line in lines)

    goals = {pid: count(pid) + 10 for pid in workers}
    eventually(lambda: all(count(pid) > goals[pid] for pid in workers), "writes", timeout=TIMEOUT)


def wait_for_work_in_place(workers: list[int]) -> None:
    def count(pid: int, operations: str) -> int:
        path = Path(f"{pid}.{operations}")
        return int(path.read_text()) if path.exists() else 0

    wait_for_writes(workers)
    more = {"reads": 200, "writes": 20}
    goals = {(pid, each): count(pid, each) + more[each] for pid in workers for each in more}
    eventually(
        lambda: all(count(*counter) > goal for counter, goal in goals.items()),
        "reads and writes in place",
        timeout=TIMEOUT,
    )


def fill_the_disk() -> None:
    """Leave no space, and then make the table grow."""
    settings = microos.Settings.local(data_dir=DATA, agent=True, bind=f"{SEED}-7009")
    with microos.blocking.open(settings=settings) as node:
        node.wait_ready()
        bucket = node.kv.bucket("ballast", bytes)
        with suppress(OSError), (DISK / "filler").open("wb", buffering=0) as filler:
            while True:
                filler.write(bytes(2**20))
        while has_table():
            persistently(lambda: bucket.put(os.urandom(8), bytes(500_000)), "a large write")


def main() -> None:
    DISK.mkdir()
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=300m,mode=700", "tmpfs", DISK], check=True)
    workers = [start_worker(), start_worker()]
    wait_for_work_in_place(workers)

    for _ in range(int(sys.argv[1])):
        # A worker sleeps through the replacement of the agent.
        suspend(workers[0])
        wait_for_work_in_place(workers[1:])
        workers.append(start_worker())
        os.kill(workers[0], signal.SIGCONT)
        wait_for_work_in_place(workers)
        suspend(workers[2])
        os.kill(agent(), signal.SIGKILL)
        wait_for_work_in_place(workers[:2])
        os.kill(workers[2], signal.SIGCONT)
        os.kill(workers.pop(0), signal.SIGKILL)

        for _ in range(5):
            suspend(agent())
            time.sleep(0.1)  # This is the fault, and nothing depends on its length.
            os.kill(agent(), signal.SIGCONT)
            wait_for_work_in_place(workers)

    fill_the_disk()
    wait_for_writes(workers)
    (DISK / "filler").unlink()
    eventually(has_table, "the table is back", timeout=TIMEOUT)
    wait_for_work_in_place(workers)

    # Another worker sleeps while the cluster grows.
    suspend(workers[1])
    others = [start_worker(Path("second"), 7010), start_worker(Path("third"), 7020)]
    wait_for_writes(others)
    eventually(has_three_replicas, "the ring has settled", timeout=TIMEOUT)
    assert not has_table()
    suspend(agent())
    wait_for_writes(others)
    os.kill(workers[1], signal.SIGCONT)
    time.sleep(0.5)  # It still believes that its agent is alone, and has nobody else to ask.
    os.kill(agent(), signal.SIGCONT)
    wait_for_writes(workers)


if __name__ == "__main__":
    main()
