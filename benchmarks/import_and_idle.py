"""The cost of an idle node: startup time, CPU usage and memory.

    python benchmarks/import_and_idle.py [--quick] [--json] [--save]

| claim | measured |
|---|---|
| `import.open_over_trio_ms` | time to import microos and open a solo node, best of ten |
| `import.asyncio_over_trio_ms` | the same under asyncio, with trio already imported |
| `import.asyncio_over_trio_mb` | the memory that this adds, best of ten |
| `client.asyncio_ms` | time until a client of three daemons is ready, best of ten |
| `client.asyncio_mb` | the memory that this adds |
| `client.threads_ms`, `client.threads_mb` | the same with `microos.blocking` |
| `dev.start_s`, `dev.restart_s` | until `microos dev` is ready with `examples/shop` |
| `dev.stop_s` | until Ctrl-C has ended it |
| `idle.cpu_percent_per_node` | five processes, `local` preset, mean per node |
| `idle.mb_per_node` | their private memory (USS), mean per node |

The baseline is a process that has imported trio and, except for threads, asyncio. A node builds
all of its features when it opens. To show that first use adds little, a client's `detail` also
gives the totals after one call and after a subsequent read.

The budget of each claim is what the previous release needs in the same run. Lower is better.
The benchmark fails if a claim stays far above it (see `_regressions.py`).
"""

import argparse
import json
import os
import platform
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import _previous
import _regressions
import msgspec

from tests.support.processes import Processes

TRIES = 10
NODES = 5
SETTLE = 10.0
"""Seconds to let the newly formed cluster settle before measuring."""

ROW = re.compile(r"^(\w+\.\S+) +([\d.]+) ", re.MULTILINE)

RESULT = Path(__file__).parent / "results" / "import_and_idle.txt"
SHOP = Path(__file__).parents[1] / "examples" / "shop"

OPENING = """
import asyncio, os, time
began = time.perf_counter()
import trio
trio_took = time.perf_counter() - began
def memory():
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 1e6
memory_before = memory()
began = time.perf_counter()
import {module}
{module}.open
imported = time.perf_counter()
async def main():
    async with {module}.open(settings=microos.Settings.local()):
        opened = time.perf_counter()
        print((imported - began) * 1000, (opened - began) * 1000, memory() - memory_before,
              trio_took * 1000)
{run}(main{call})
"""
"""A script that opens an in-memory solo node after trio has already been imported."""


CONNECTING = """
import os, sys, time, trio
{prelude}
def memory():
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 1e6
def report():
    print((time.perf_counter() - began) * 1000, memory() - memory_before)
memory_before, began = memory(), time.perf_counter()
import {module}
{async_}def main():
    settings = microos.Settings(cluster=sys.argv[1], seeds=tuple(sys.argv[2:]))
    {async_}with {module}.open(client=True, settings=settings) as node:
        {await_}node.wait_ready(10)
        report()
        {await_}node.call(microos.remote("microos.health", returns=str))
        report()
        {await_}node.kv.bucket("carts").get("ann")
        report()
{run}(main())
"""
"""A script that connects a client to running daemons, makes one call, and reads one key."""

CLIENTS = {
    "asyncio": CONNECTING.format(
        prelude="import asyncio",
        module="microos.aio",
        async_="async ",
        await_="await ",
        run="asyncio.run",
    ),
    "threads": CONNECTING.format(
        prelude="", module="microos.blocking", async_="", await_="", run=""
    ),
}


class Measurement(msgspec.Struct, frozen=True):
    """The measurement for one claim, and its budget."""

    claim: str
    ours: float
    budget: float
    unit: str
    detail: str


class Cost(msgspec.Struct, frozen=True):
    """The measurement for one claim, before it has been compared with anything."""

    claim: str
    value: float
    unit: str
    detail: str


def costs_in(output: str) -> dict[str, float]:
    return {claim: float(value) for claim, value in ROW.findall(output)}


def speeds_in(output: str) -> dict[str, float]:
    return {claim: 1 / cost for claim, cost in costs_in(output).items()}


def measure_opening() -> list[Cost]:
    """Open nodes in fresh interpreters. The best run is the one least affected by noise."""
    of_trio, _ = _opened("import.open_over_trio", module="microos", run="trio.run", call="")
    return [
        of_trio,
        *_opened("import.asyncio_over_trio", module="microos.aio", run="asyncio.run", call="()"),
    ]


def _opened(claim: str, **program: str) -> tuple[Cost, Cost]:
    """Measure the time and memory that opening a node takes."""
    imports, opens, memories, trios = _run_repeatedly(OPENING.format(**program))
    detail = f"{min(imports):.1f} ms of it in imports; trio itself takes {min(trios):.1f} ms"
    return (
        Cost(f"{claim}_ms", min(opens), "ms", detail),
        Cost(f"{claim}_mb", min(memories), "MB", f"worst of {TRIES}: {max(memories):.1f}"),
    )


def measure_clients() -> list[Cost]:
    """Measure the time and memory that a client needs until it is ready."""
    found = []
    with (
        tempfile.TemporaryDirectory(prefix="microos-bench-") as folder,
        Processes(Path(folder)) as nodes,
    ):
        seeds = [str(node.address) for node in nodes.form(3)]
        for name, script in CLIENTS.items():
            best = [min(each) for each in _run_repeatedly(script, nodes.cluster, *seeds)]
            for unit, values in (("ms", best[::2]), ("MB", best[1::2])):
                ready, call, read = values
                detail = f"{call:.1f} after a call, {read:.1f} after a read"
                found.append(Cost(f"client.{name}_{unit.lower()}", ready, unit, detail))
    return found


def _run_repeatedly(script: str, *arguments: str) -> list[tuple[float, ...]]:
    """Run a script in fresh interpreters, and return the samples of each number that it prints."""
    with tempfile.TemporaryDirectory() as cache:
        environment = {**os.environ, "PYTHONPYCACHEPREFIX": cache}
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        command = [sys.executable, "-c", script, *arguments]
        outputs = [
            subprocess.check_output(command, env=environment, text=True) for _ in range(1 + TRIES)
        ]
    # The first run compiles the bytecode, as installation would. It must not count, because the
    # memory that the compiler frees before the baseline is taken hides part of the growth.
    return list(zip(*(map(float, output.split()) for output in outputs[1:]), strict=True))


def measure_dev() -> list[Cost]:
    """Run the shop with `microos dev`, first without its data directory and then with it."""
    runs = []
    with tempfile.TemporaryDirectory(prefix="microos-bench-") as folder:
        shutil.copytree(SHOP, folder, ignore=shutil.ignore_patterns(".*"), dirs_exist_ok=True)
        project = Path(folder, "pyproject.toml")
        project.write_text(project.read_text().replace("port = 8000", "port = 0"))
        command = [str(Path(sys.executable).with_name("microos")), "dev"]
        for _ in range(2):
            began = time.monotonic()
            with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE) as dev:
                is_ready = any(b"ready in" in line for line in dev.stdout or ())
                ready = time.monotonic()
                dev.send_signal(signal.SIGINT)
                dev.communicate()
            assert is_ready and dev.returncode == 0, f"run `microos dev` in {SHOP} to see the error"
            runs.append((ready - began, time.monotonic() - ready))
    return [
        Cost("dev.start_s", runs[0][0], "s", "without a data directory"),
        Cost("dev.restart_s", runs[1][0], "s", "with a data directory"),
        Cost("dev.stop_s", max(stop for _, stop in runs), "s", "worse of both runs"),
    ]


def measure_idle(seconds: float, report: Callable[[str], None]) -> list[Cost]:
    """Measure the CPU and memory usage of an idle cluster."""
    with (
        tempfile.TemporaryDirectory(prefix="microos-bench-") as folder,
        Processes(Path(folder)) as nodes,
    ):
        nodes.form(NODES, "--preset", "local")
        report(f"{NODES} nodes have joined; settling for {SETTLE:g} s, measuring for {seconds:g} s")
        time.sleep(SETTLE)
        cpu_before = [cpu_time(node.pid) for node in nodes.all]
        started = time.monotonic()
        time.sleep(seconds)
        took = time.monotonic() - started
        cpu_after = [cpu_time(node.pid) for node in nodes.all]
        memory = [private_memory(node.pid) for node in nodes.all]
        assert len(nodes.running) == NODES, nodes.tails()
    percentages = [100 * (b - a) / took for a, b in zip(cpu_before, cpu_after, strict=True)]
    return [
        _mean("idle.cpu_percent_per_node", percentages, "%"),
        _mean("idle.mb_per_node", memory, "MB"),
    ]


def _mean(claim: str, each: list[float], unit: str) -> Cost:
    detail = "each " + " ".join(f"{value:.2f}" for value in sorted(each)) + f" {unit}"
    return Cost(claim, sum(each) / len(each), unit, detail)


def cpu_time(pid: int) -> float:
    """Return a process's user and system CPU time, in seconds."""
    stat = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8")
    fields = stat.rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def private_memory(pid: int) -> float:
    """Return a process's private memory (USS), in MB."""
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text(encoding="utf-8").splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith("Private_")) * 1024 / 1e6


def machine() -> str:
    return (
        f"{platform.system()} {platform.machine()}, {os.cpu_count()} cores, "
        f"load {os.getloadavg()[0]:.1f} at the start, Python {platform.python_version()}, no seed"
    )


def table(measurements: list[Measurement]) -> str:
    head = f"{'claim':<28} {'ours':>9} {'budget':>9} {'ratio':>6}   detail"
    lines = [
        f"{row.claim:<28} {row.ours:>6.2f} {row.unit:<2} {row.budget:>6.2f} {row.unit:<2} "
        f"{row.ours / row.budget:>6.2f}   {row.detail}"
        for row in measurements
    ]
    return "\n".join([head, *lines])


def as_json(measurement: Measurement) -> str:
    return json.dumps(
        {
            "claim": measurement.claim,
            "ours": round(measurement.ours, 3),
            "peer": measurement.budget,
            "ratio": round(measurement.ours / measurement.budget, 3),
            "better": "lower",
            "unit": measurement.unit,
        }
    )


def main() -> int:
    parser = argparse.ArgumentParser(description="Measure the cost of an idle node.")
    parser.add_argument(
        "--quick", action="store_true", help="measure the idle cluster for 10 s instead of 30 s"
    )
    parser.add_argument("--json", action="store_true", help="print one JSON line per claim")
    parser.add_argument(
        "--save", action="store_true", help=f"save the table in results/{RESULT.name}"
    )
    options = parser.parse_args()
    about = machine()

    def report(line: str) -> None:
        print(line, file=sys.stderr, flush=True)

    costs = [
        *measure_opening(),
        *measure_clients(),
        *measure_dev(),
        *measure_idle(10.0 if options.quick else 30.0, report),
    ]
    previous = _previous.run_previous()
    budgets = {each.claim: each.value for each in costs} | costs_in(previous)
    measurements = [
        Measurement(each.claim, each.value, budgets[each.claim], each.unit, each.detail)
        for each in costs
    ]
    text = f"{about}; the budget is {_previous.version()}\n\n{table(measurements)}\n"
    print("\n".join(map(as_json, measurements)) if options.json else f"\n{text}")
    _regressions.compare_runs(text, previous, speeds_in)
    if options.save:
        RESULT.write_text(text, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
