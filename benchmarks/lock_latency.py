"""The latency of acquiring and releasing an uncontended lock with three voters.

    python benchmarks/lock_latency.py [--quick] [--json] [--save]

| claim | measured | budget |
|---|---|---|
| `sync.lock_ms` | the median on three nodes without data directories | 10 ms |
| `sync.lock.durable_ms` | the same when a majority fsyncs each change | 10 ms |

Each node runs in its own process, and one of them takes the lock in a loop. These claims have no
peer, so `ratio` is the measurement divided by the budget. Lower is better.
"""

import argparse
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import _goals
from _harness import always, free_ports, serve_rounds_with_trio, server, worker
from import_and_idle import Measurement, as_json, machine, table

NODES = 3
BUDGET = 10.0
"""The budget for the median latency, in milliseconds."""

STARTUP_TIMEOUT = 60.0
"""Seconds to wait for the cluster to have three voters."""

RESULT = Path(__file__).parent / "results" / "lock_latency.txt"


def member(kind: str, port: str, seeds: str, data: str) -> None:
    """Run a node. If `kind` is "client", it also generates the load."""
    import trio

    import microos

    async def main() -> None:
        settings = microos.Settings.load(
            name=f"n{port}",
            bind=f"127.0.0.1:{port}",
            seeds=tuple(seeds.split(",")),
            data_dir=Path(data) if data else None,
            preset="local",
            raft={"dead_after": 10.0},  # The last node becomes a voter after a third of this time.
        )
        async with microos.open(settings=settings) as node:
            if kind == "server":
                print("open", flush=True)
                await trio.sleep_forever()
            with trio.fail_after(STARTUP_TIMEOUT):
                while len(node.statistics().voters) < NODES:  # noqa: ASYNC110 - there is no event
                    await trio.sleep(0.1)

            async def lock(_: int) -> None:
                async with node.sync.lock("bench"):
                    pass

            await serve_rounds_with_trio(always(lock))

    trio.run(main)


def measure(claim: str, seconds: float, *, durable: bool) -> Measurement:
    """Start a cluster and measure one round."""
    data = "data" if durable else ""
    with tempfile.TemporaryDirectory(prefix="microos-bench-") as name, ExitStack() as stack:
        folder, ports = Path(name), free_ports(NODES)
        seeds = ",".join(f"127.0.0.1:{port}" for port in ports)
        for port in ports[:-1]:
            server(stack, folder, __file__, f"n{port}", "server", str(port), seeds, data)
        client = worker(stack, folder, __file__, "client", "client", str(ports[-1]), seeds, data)
        client.round(1, min(1.0, seconds))  # Warm up.
        found = client.round(1, seconds)
    detail = f"p99 {found.p99_ms:.2f} ms; {found.per_second:.0f}/s sequentially"
    return Measurement(claim, found.p50_ms, BUDGET, "ms", detail)


def main() -> int:
    if sys.argv[1:2] == ["--worker"]:
        member(*sys.argv[3:])
        return 0
    parser = argparse.ArgumentParser(description="Measure the time to take and release a lock.")
    parser.add_argument("--quick", action="store_true", help="measure for 1 s instead of 10 s")
    parser.add_argument("--json", action="store_true", help="print one JSON line per claim")
    parser.add_argument(
        "--save", action="store_true", help=f"save the table in results/{RESULT.name}"
    )
    options = parser.parse_args()
    about, seconds = machine(), 1.0 if options.quick else 10.0
    measurements = [
        measure("sync.lock_ms", seconds, durable=False),
        measure("sync.lock.durable_ms", seconds, durable=True),
    ]
    text = f"{about}\n\n{table(measurements)}\n"
    print("\n".join(map(as_json, measurements)) if options.json else f"\n{text}")
    _goals.report(RESULT.stem, text)
    if options.save:
        RESULT.write_text(text, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
