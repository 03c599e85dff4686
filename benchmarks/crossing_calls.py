"""What a call costs if it crosses to another cluster, beside a direct call to the same instance.

    python benchmarks/crossing_calls.py [--save]

    direct     caller ─────────────────────────────────────────▶ service
    crossing   caller ─▶ a member of eu ─ HTTP ─▶ a member of us ─▶ service

Each box is a process on loopback, and the CPU time is that of all of them. Both clusters have a
secret, so their own links use TLS. The HTTP hop doesn't, because a proxy would end it.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from _harness import repeat_work
from import_and_idle import cpu_time, machine

import microos.aio
from microos.testing import eventually, free_port

RESULT = Path(__file__).parent / "results" / "crossing_calls.txt"
PROGRAMS = Path(sys.executable).parent
SECRET = microos.auth.generate_secret()

ROUNDS = 5
SECONDS = 2.0
CONCURRENCIES = (1, 32)
GOAL = 4.0
"""The most CPU time that a crossing call should take, as a multiple of a direct one's."""

service = microos.Service("rate")


@service.rpc
async def echo(text: str) -> str:
    return text


class Cost(NamedTuple):
    cpu_us: float
    p50_ms: float
    per_second: float


class Cluster:
    def __init__(self, name: str, folder: Path) -> None:
        self.name = name
        self.address = f"127.0.0.1:{free_port()}"
        self.folder = folder
        self._environment = {
            **os.environ,
            "MICROOS_CLUSTER": name,
            "MICROOS_SECRET": SECRET,
            "MICROOS_SEEDS": self.address,
        }

    @contextmanager
    def running(self, program: str, *arguments: str) -> Iterator[int]:
        command = [str(PROGRAMS / program), *arguments]
        options: dict[str, Any] = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        here = Path(__file__).parent
        with subprocess.Popen(command, cwd=here, env=self._environment, **options) as process:
            try:
                yield process.pid
            finally:
                process.kill()

    def command(self, *arguments: str) -> str:
        """Repeat a `microos` command until it succeeds, and return its output."""
        command = [str(PROGRAMS / "microos"), *arguments]

        def attempt() -> str:
            done = subprocess.run(command, env=self._environment, capture_output=True, check=False)
            return "" if done.returncode else done.stdout.decode()

        return eventually(attempt, f"{arguments} succeeds")

    def open_caller(self) -> Any:
        settings = microos.Settings.lan(cluster=self.name, secret=SECRET, seeds=[self.address])
        return microos.aio.open(settings=settings, client=True)


async def measure_round(node: microos.aio.Node, concurrency: int, pids: list[int]) -> Cost:
    async def work(number: int) -> None:
        await node.call(echo, "x" * 100)

    latencies: list[float] = []
    before = sum(map(cpu_time, pids))
    until = time.perf_counter() + SECONDS
    await asyncio.gather(*[repeat_work(work, 0, 1, until, latencies) for _ in range(concurrency)])
    used = sum(map(cpu_time, pids)) - before
    calls = len(latencies)
    return Cost(1e6 * used / calls, 1e3 * statistics.median(latencies), calls / SECONDS)


async def measure(eu: Cluster, us: Cluster, pids: list[int]) -> dict[int, list[Cost]]:
    """Return the median costs of a direct and of a crossing call, by concurrency."""
    results = {}
    async with us.open_caller() as direct, eu.open_caller() as crossing:
        for node in (direct, crossing):
            async with node.discovery.watch("rate") as changes:
                while not any(each.health == "passing" for each in await anext(changes)):
                    pass
        for concurrency in CONCURRENCIES:
            rounds: dict[Any, list[Cost]] = {direct: [], crossing: []}
            for _ in range(ROUNDS):
                for node, costs in rounds.items():
                    costs.append(await measure_round(node, concurrency, pids))
            results[concurrency] = [
                Cost(*map(statistics.median, zip(*costs, strict=True))) for costs in rounds.values()
            ]
    return results


def main() -> int:
    parser = argparse.ArgumentParser(description="Measure the cost of calls between clusters.")
    parser.add_argument("--save", action="store_true", help=f"save it in results/{RESULT.name}")
    options = parser.parse_args()
    lines = [machine(), f"medians of {ROUNDS} rounds of {SECONDS:g} s", ""]

    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        folder = Path(name)
        eu = Cluster("eu", folder)
        us = Cluster("us", folder)
        http = f"127.0.0.1:{free_port()}"
        programs = [
            eu.running("microos-node", "--bind", eu.address),
            us.running("microos-node", "--bind", us.address, "--http", http),
            us.running("microos", "run", "crossing_calls:service", "--client"),
        ]
        pids = [os.getpid(), *map(stack.enter_context, programs)]
        credential = folder / "credential"
        credential.write_text(us.command("peering", "export", "eu", "--service", "rate"))
        imported = ("--service", "rate", "--credential-file", str(credential))
        eu.command("peering", "add", "us", f"http://{http}", *imported)
        results = asyncio.run(measure(eu, us, pids))

    lines.append("in flight  call       CPU time  median latency    calls/s")
    for concurrency, (direct, crossing) in results.items():
        for kind, cost in (("direct", direct), ("crossing", crossing)):
            figures = f"{cost.cpu_us:7.0f} µs {cost.p50_ms:12.2f} ms {cost.per_second:10.0f}"
            lines.append(f"{concurrency:9}  {kind:8} {figures}")
        lines.append(
            f"{'':9}  {crossing.cpu_us / direct.cpu_us:.1f} times the CPU time (goal: {GOAL:g}), "
            f"and {crossing.p50_ms - direct.p50_ms:.2f} ms more"
        )
    text = "\n".join([*lines, ""])
    print(text)
    if options.save:
        RESULT.write_text(text, encoding="utf-8")
    is_met = all(crossing.cpu_us <= GOAL * direct.cpu_us for direct, crossing in results.values())
    return 0 if is_met else 1


if __name__ == "__main__":
    sys.exit(main())
