"""What a call costs if it crosses to another cluster, beside a direct call to the same instance.

    python benchmarks/crossing_calls.py [--save]

    direct     caller ──────────────────────────────────────────────▶ service
    crossing   caller ─▶ a member of eu ─ WebSocket ─▶ a member of us ─▶ service

Each box is a process on loopback, and the CPU time is that of all of them. Both clusters have a
secret, so their own links use TLS. The WebSocket doesn't, because a proxy would end it.

The peering first runs over a link with a round trip of 150 ms, where bursts of calls follow idle
periods. The CPU time is then compared without the delay, because a delay leaves the processes idle
for most of the time, and what they spend on gossip and timers would count as the calls' cost.
"""

import argparse
import asyncio
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import _goals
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
CPU_GOAL = 6.0
"""The most CPU time that a crossing call may take with 32 in flight, relative to a direct one's."""

ROUND_TRIP = 0.15
BURSTS = 7
BURST_SIZE = 32
IDLE_SECONDS = 3.0
LATENCY_GOAL = 1.25
"""The most round trips that the slowest call of a burst may take."""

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


async def relay(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, opens_at: float
) -> None:
    """Deliver each piece of data half a round trip after it could have been sent."""
    loop = asyncio.get_running_loop()
    in_flight: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

    async def receive() -> None:
        with suppress(OSError):
            while data := await reader.read(65536):
                in_flight.put_nowait((max(loop.time(), opens_at) + ROUND_TRIP / 2, data))
        in_flight.put_nowait((loop.time() + ROUND_TRIP / 2, b""))

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(receive())
        while True:
            arrives_at, data = await in_flight.get()
            await asyncio.sleep(arrives_at - loop.time())
            if not data:
                break
            writer.write(data)
        writer.close()


def start_delayed_link(to_port: int) -> int:
    """Return a port that leads to another one in `ROUND_TRIP`. This needs no privileges."""
    port = free_port()

    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        # Loopback has completed TCP's handshake at once, so the first bytes wait instead.
        opens_at = asyncio.get_running_loop().time() + ROUND_TRIP
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", to_port)
        await asyncio.gather(relay(reader, far_writer, opens_at), relay(far_reader, writer, 0.0))

    async def serve() -> None:
        server = await asyncio.start_server(connect, "127.0.0.1", port)
        await server.serve_forever()

    threading.Thread(target=asyncio.run, args=(serve(),), daemon=True).start()
    return port


async def wait_for_service(node: microos.aio.Node) -> None:
    async with node.discovery.watch("rate") as changes:
        while not any(each.health == "passing" for each in await anext(changes)):
            pass


async def measure_bursts(eu: Cluster) -> list[float]:
    """Return the seconds until the last call of each burst has returned."""
    durations = []
    async with eu.open_caller() as node:
        await wait_for_service(node)
        for _ in range(BURSTS):
            await asyncio.sleep(IDLE_SECONDS)
            started = time.perf_counter()
            await asyncio.gather(*[node.call(echo, "x" * 100) for _ in range(BURST_SIZE)])
            durations.append(time.perf_counter() - started)
    return durations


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
            await wait_for_service(node)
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
    lines = [machine(), ""]

    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        folder = Path(name)
        eu = Cluster("eu", folder)
        us = Cluster("us", folder)
        http_port = free_port()
        http = f"127.0.0.1:{http_port}"
        programs = [
            eu.running("microos-node", "--bind", eu.address),
            us.running("microos-node", "--bind", us.address, "--http", http),
            us.running("microos", "run", "crossing_calls:service", "--client"),
        ]
        pids = [os.getpid(), *map(stack.enter_context, programs)]
        credential = folder / "credential"
        credential.write_text(us.command("peering", "export", "eu", "--service", "rate"))
        imported = ("--service", "rate", "--credential-file", str(credential))
        far_away = f"http://127.0.0.1:{start_delayed_link(http_port)}"
        eu.command("peering", "add", "us", far_away, *imported)
        bursts = asyncio.run(measure_bursts(eu))
        eu.command("peering", "add", "us", f"http://{http}", *imported)
        results = asyncio.run(measure(eu, us, pids))

    burst = statistics.median(bursts)
    lines += [
        f"{BURST_SIZE} calls after {IDLE_SECONDS:g} idle seconds, over a link of "
        f"{1e3 * ROUND_TRIP:g} ms; the slowest call, in {BURSTS} bursts:",
        f"{1e3 * min(bursts):.0f} to {1e3 * max(bursts):.0f} ms, and a median of "
        f"{burst / ROUND_TRIP:.2f} round trips (goal: {LATENCY_GOAL:g})",
        "",
        f"without the delay; medians of {ROUNDS} rounds of {SECONDS:g} s:",
    ]
    lines.append("in flight  call       CPU time  median latency    calls/s")
    for concurrency, (direct, crossing) in results.items():
        for kind, cost in (("direct", direct), ("crossing", crossing)):
            figures = f"{cost.cpu_us:7.0f} µs {cost.p50_ms:12.2f} ms {cost.per_second:10.0f}"
            lines.append(f"{concurrency:9}  {kind:8} {figures}")
        goal = f" (goal: {CPU_GOAL:g})" if concurrency == max(CONCURRENCIES) else ""
        lines.append(
            f"{'':9}  {crossing.cpu_us / direct.cpu_us:.1f} times the CPU time{goal}, "
            f"and {crossing.p50_ms - direct.p50_ms:.2f} ms more"
        )
    text = "\n".join([*lines, ""])
    print(text)
    _goals.report(RESULT.stem, text)
    if options.save:
        RESULT.write_text(text, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
