"""Drain a backlog of tasks from an outbox in PostgreSQL, with default quotas.

    python benchmarks/task_backlog.py [--count 500000] [--save]

    PostgreSQL ─▶ relay ─▶ member, with a data directory ─▶ worker

Each is a process of its own. The worker counts how often each task runs, and the benchmark fails
unless that is once. It drains a twentieth of the backlog in one cluster, and all of it in another.

A member keeps tasks up to `task.quota` and `task.remembered_ids`, wherever they came from. The
relay and the worker keep nothing, so their memory must be the same in both runs.

This needs Linux, because the peaks come from /proc, and `tests/support/servers/fetch`.
"""

import argparse
import asyncio
import mmap
import re
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

sys.path.append(str(Path(__file__).parents[1]))  # For `tests`.

import sqlalchemy as sa
from _chart import RESULTS
from _harness import HOST, free_ports, machine, running, wait_listening

import microos.aio
from tests.support.servers import databases
from tests.support.servers.programs import extend_path

RESULT = RESULTS / "task_backlog.txt"
ROLES = ("member", "relay", "worker")
PAYLOAD = b"." * 100
BATCH_SIZE = 5000
PATIENCE = 60.0

GROWTH_MAX = 1.25
"""How much more memory a process may need for twenty times the backlog."""

OUTBOX = microos.db.outbox_table(sa.MetaData())
service = microos.Service("bench")

runs: mmap.mmap
"""A counter for each task, in a file that the worker shares with the benchmark."""


@service.task(concurrency=512)
async def count_run(number: int, payload: bytes) -> None:
    runs[number] += 1


class Measurement(NamedTuple):
    backlog: int
    done: int
    per_second: float
    peaks: dict[str, int]
    """Each role's highest RSS so far, in MiB."""

    def __str__(self) -> str:
        peaks = "".join(f"{self.peaks[role]:8}" for role in ROLES)
        return f"{self.backlog:8}{self.done:8}{self.per_second:9.0f}{peaks}"


async def serve(role: str, address: str, url: str) -> None:
    if role == "member":
        settings = microos.Settings.lan(bind=address, data_dir="data")
    else:
        settings = microos.Settings.lan(bind=f"{HOST}:0", seeds=[address], client=True)
    own_service = service if role == "worker" else microos.Service(role)
    async with microos.aio.open(own_service, settings=settings) as node:
        await node.wait_ready(PATIENCE)
        if role == "relay":
            await node.db.outbox(url, OUTBOX)
        await asyncio.Event().wait()


async def fill(engine: sa.Engine, backlog: int) -> None:
    # The transaction outlasts this node, so that the node's own relay never sees the rows.
    with engine.begin() as connection:
        async with microos.aio.open(settings=microos.Settings.local()) as node:
            outbox = await node.db.outbox(engine, OUTBOX)
            for start in range(0, backlog, BATCH_SIZE):
                numbers = range(start, min(start + BATCH_SIZE, backlog))
                calls = [(number, PAYLOAD) for number in numbers]
                await asyncio.to_thread(outbox.enqueue_many, connection, count_run, calls)


def peak_of(pid: int) -> int:
    (kib,) = re.findall(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    return int(kib) // 1024


def wait_for_runs(counters: Path, target: int) -> int:
    """Wait until at least `target` different tasks have run, and return how many have."""
    done = 0
    progressed_at = time.monotonic()
    while done < target:
        time.sleep(0.1)
        counts = counters.read_bytes()
        if (latest := len(counts) - counts.count(0)) > done:
            done = latest
            progressed_at = time.monotonic()
        elif time.monotonic() > progressed_at + PATIENCE:
            logs = "".join(log.read_text()[-2000:] for log in counters.parent.glob("*/log"))
            sys.exit(f"{logs}\nonly {done} of {len(counts)} tasks have run")
    return done


def drain(engine: sa.Engine, *milestones: int) -> list[Measurement]:
    """Drain as many tasks as the last milestone says, and measure at each milestone."""
    backlog = milestones[-1]
    OUTBOX.create(engine)
    asyncio.run(fill(engine, backlog))
    url = engine.url.render_as_string(hide_password=False)
    (port,) = free_ports(1)

    measurements = []
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="microos-bench-")))
        counters = folder / "runs"
        counters.write_bytes(bytes(backlog))
        pids = {}
        for role in ROLES:
            command = [sys.executable, __file__, "--worker", role, f"{HOST}:{port}", url]
            pids[role] = stack.enter_context(running(command, folder / role)).pid
            wait_listening([str(port)], folder)

        head_start = wait_for_runs(counters, 1)
        started = time.monotonic()
        for milestone in milestones:
            done = wait_for_runs(counters, milestone)
            per_second = (done - head_start) / (time.monotonic() - started)
            peaks = {role: peak_of(pid) for role, pid in pids.items()}
            measurements.append(Measurement(backlog, milestone, per_second, peaks))
            print(measurements[-1], flush=True)
        if repeated := backlog - counters.read_bytes().count(1):
            sys.exit(f"{repeated} tasks have run more than once")
    OUTBOX.drop(engine)
    return measurements


def main() -> None:
    parser = argparse.ArgumentParser(description="Drain a backlog of tasks from PostgreSQL.")
    parser.add_argument("--count", type=int, default=500_000, help="the size of the backlog")
    parser.add_argument("--save", action="store_true", help=f"write results/{RESULT.name}")
    options = parser.parse_args()
    extend_path()
    roles = "".join(f"{role:>8}" for role in ROLES)
    lines = [machine(), "", f"{'peak RSS in MiB':>49}", f" backlog    done  tasks/s{roles}"]
    print("\n".join(lines), flush=True)

    with databases.running("postgresql") as server:
        url = sa.make_url(server.url).set(drivername="postgresql+psycopg")
        engine = sa.create_engine(url, poolclass=sa.NullPool)
        (small,) = drain(engine, options.count // 20)
        early, final = drain(engine, small.backlog, options.count)

    for role in ("relay", "worker"):
        if final.peaks[role] > GROWTH_MAX * small.peaks[role]:
            sys.exit(f"the memory of the {role} depends on the backlog")
    quota = microos.Settings().task.quota / 2**20
    if early.peaks["member"] > small.peaks["member"] + 2 * quota:
        sys.exit("the backlog takes more of the member's memory than its quota and a snapshot")
    verdict = "Every task ran once. Only the member grows with the backlog, up to its quota."
    print(verdict)
    if options.save:
        lines += [str(small), str(early), str(final), "", verdict, ""]
        RESULT.write_text("\n".join(lines), encoding="utf-8")


if __name__ == "__main__":
    if sys.argv[1:2] == ["--worker"]:
        with Path("../runs").open("r+b") as file, mmap.mmap(file.fileno(), 0) as runs:
            asyncio.run(serve(*sys.argv[2:]))
    else:
        main()
