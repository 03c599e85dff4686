"""The time that one scrape of `/metrics/cluster` takes for 50 processes.

    python benchmarks/cluster_scrape.py [--processes N] [--quick] [--save]

Three daemons and 47 asyncio clients run on this machine, so the result includes the time that all
of them spend on responding. The clients host five services with four endpoints each, and have the
metrics of calls to two services, plus a counter and a histogram of their own. Each client replaces
a predecessor that had the same traffic, and all of its metrics change between scrapes. They start
changing once all clients have joined, because two cores are too few for both at the same time.

The goal is a median below one second. The benchmark also reports the longest time for which the
scraped node was unable to respond to a liveness request.
"""

import argparse
import asyncio
import random
import statistics
import sys
import tempfile
import threading
import time
import urllib.request
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import _goals
import _harness as harness

import microos
import microos.aio
from microos import metrics
from microos._kernel.execution.portal.proxy import handle_of

RESULT = Path(__file__).parent / "results" / "cluster_scrape.txt"
GOAL = 1.0
DAEMONS, SERVICES = 3, 5
ENDPOINTS = ("create", "read", "update", "delete")
SAMPLES = 2000
"""The number of latencies per endpoint, which stand for the traffic of a long-running process."""


def make_service(number: int) -> microos.Service:
    service = microos.Service(f"service{number % SERVICES}")
    for name in ENDPOINTS:

        async def handle() -> None: ...

        handle.__name__ = name
        service.rpc(handle)
    return service


def record_traffic(node: Any, number: int, count: int) -> None:
    """Record calls, attempts and handlers with a realistic spread of latencies and some errors."""
    registry = handle_of(node)._kernel.telemetry.metrics
    rpc, attempt, handler = (
        registry.by_name[f"microos_{kind}_duration_seconds"]
        for kind in ("rpc", "attempt", "handler")
    )
    orders = metrics.Counter("orders", "Orders placed.", ["shop"])
    checkout = metrics.Histogram("checkout_seconds", "Duration of a checkout.")
    peers = [member.name for member in node.members() if member.is_client][:20] or [node.name]
    for sample in range(count):
        error = None if sample % 50 else OSError()
        for name in ENDPOINTS:
            seconds = random.lognormvariate(-5.0, 1.0)
            handler.add(f"service{number % SERVICES}.{name}", error, seconds)
            for offset in (1, 2):
                rpc.add(f"service{(number + offset) % SERVICES}.{name}", error, seconds)
            attempt.add(("service", random.choice(peers)), None, seconds)
        orders.labels(sample % 20).inc()
        checkout.observe(random.lognormvariate(-2.0, 1.0))


async def run_client(number: int, seed: str, all_started: Path) -> None:
    settings = microos.Settings.load(bind="127.0.0.1:0")
    for is_predecessor in (True, False):
        opening = microos.aio.open(
            make_service(number), client=True, seeds=[seed], settings=settings
        )
        async with opening as node:
            await node.wait_ready(60.0)
            record_traffic(node, number, SAMPLES)
            if not is_predecessor:
                print("ready", flush=True)
                await keep_recording(node, number, all_started)


async def keep_recording(node: Any, number: int, all_started: Path) -> None:
    """Change the metrics every two seconds, from when the file `all_started` exists."""
    has_started = False
    while True:
        await asyncio.sleep(2.0)
        has_started = has_started or await asyncio.to_thread(all_started.exists)
        if has_started:
            record_traffic(node, number, 20)


def get(url: str) -> tuple[float, str]:
    """Return the seconds that a request took, and its response."""
    request = urllib.request.Request(url, headers={"X-Prometheus-Scrape-Timeout-Seconds": "10"})
    started = time.perf_counter()
    with urllib.request.urlopen(request, timeout=30.0) as response:
        text = response.read().decode()
    return time.perf_counter() - started, text


def scrape(url: str, stalls: list[float]) -> tuple[float, str]:
    """Scrape the cluster while pinging the node's event loop."""
    done = threading.Event()

    def ping() -> None:
        while not done.wait(0.05):
            stalls.append(get(f"{url}/health/live")[0])

    thread = threading.Thread(target=ping)
    thread.start()
    try:
        return get(f"{url}/metrics/cluster")
    finally:
        done.set()
        thread.join()


def measure(processes: int, rounds: int) -> str:
    about = harness.machine()
    ports = harness.free_ports(2 * DAEMONS)
    seeds, servers = ([f"127.0.0.1:{port}" for port in ports[start::2]] for start in (0, 1))
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        folder, daemon = Path(name), str(Path(sys.executable).with_name("microos-node"))
        for number, (bind, http) in enumerate(zip(seeds, servers, strict=True)):
            options = ["--bind", bind, "--http", http, "--join", ",".join(seeds)]
            command = [daemon, "--name", f"daemon{number}", *options]
            stack.enter_context(harness.running(command, folder / f"daemon{number}"))
        for server in servers:
            for _ in range(300):
                with suppress(OSError):
                    get(f"http://{server}/health/ready")
                    break
                time.sleep(0.2)
        all_started = folder / "all-started"
        for number in range(processes - DAEMONS):
            arguments = (str(number), seeds[0], str(all_started))
            harness.server(stack, folder, __file__, f"client{number}", *arguments)
        all_started.touch()
        stalls, times, text = [0.0], [], ""
        for server in servers:
            get(f"http://{server}/metrics/cluster")  # Warm up.
        for number in range(rounds):
            time.sleep(2.5)
            seconds, text = scrape(f"http://{servers[number % DAEMONS]}", stalls)
            times.append(seconds)
    lines = text.splitlines()
    up = sum(line.startswith("microos_instance_up") and line.endswith(" 1") for line in lines)
    has_ledger = 'microos_collector_up{collector="ledger",instance="cluster"} 1' in lines
    median = statistics.median(times)
    # Fifty processes may saturate the cores, and the scrape then leaves out the slowest ones.
    if up < processes / 2:
        raise SystemExit(f"Only {up} of {processes} processes responded to the scrape.")
    responded = f"{up} of {processes}{'' if has_ledger else ', without ledger'}"
    if up < processes or not has_ledger:
        responded += _goals.MARK
    return (
        f"{about}\n\n"
        f"processes that responded  {responded}\n"
        f"response                  {len(lines)} lines, {len(text) / 1e6:.1f} MB\n"
        f"scrape                    median {median:.3f} s, maximum {max(times):.3f} s "
        f"(goal: {GOAL:g} s)\n"
        f"slowest liveness request  {max(stalls):.3f} s\n"
    )


def main() -> int:
    if sys.argv[1:2] == ["--worker"]:
        asyncio.run(run_client(int(sys.argv[3]), sys.argv[4], Path(sys.argv[5])))
        return 0
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--processes", type=int, default=50, help="including the three daemons")
    parser.add_argument("--quick", action="store_true", help="run 8 processes and 3 scrapes")
    parser.add_argument("--save", action="store_true", help="write the result to results/")
    options = parser.parse_args()
    report = measure(*((8, 3) if options.quick else (options.processes, 9)))
    print(report)
    _goals.report(RESULT.stem, report)
    if options.save:
        RESULT.write_text(report, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
