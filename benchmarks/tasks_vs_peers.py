"""Background tasks against Celery and taskiq on Redis, and the cost of tasks that wait.

    python benchmarks/tasks_vs_peers.py [--quick] [--json] [--save]

| claim | measured | compared with |
|---|---|---|
| `task.noop` | no-op tasks per second, until their results are stored | Celery and taskiq |
| `task.waiting.mb_per_node` | private memory (USS) of the largest daemon | 100 MB |
| `task.waiting.cpu_percent` | the idle CPU time that those tasks add per daemon | 0.2% of a core |

microos runs as three `microos-node` daemons that commit every task to disk, and the peers use one
Redis server without persistence. Each side has one producer and one worker, which acknowledges a
task after running it. The producer enqueues a batch of 500 tasks and then waits for all of their
results, so the latencies in the table are those of a batch. Celery's producer and its `solo` worker
are sequential; the asyncio producers keep 64 operations in flight.

The other two claims are measured first, in a cluster of their own, with 100,000 tasks that are due
in a week. Arguments are 100 bytes throughout.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import ExitStack, asynccontextmanager
from importlib import import_module
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[1]))  # For `tests`.

import _harness
import import_and_idle
import msgspec
import uvloop
from _chart import RESULTS
from _harness import Claim, Comparison, Round, Side, free_ports, running, server, worker
from client_vs_peers import HOST, client_settings, is_listening, serve_forever
from import_and_idle import Measurement, cpu_time, private_memory

import microos.aio
from tests.proc.processes import eventually
from tests.servers.programs import extend_path

ARGUMENT = "x" * 100
BATCH = 500
IN_FLIGHT = 64
WAITING = 100_000
TIMEOUT = 120.0
PEERS = ("celery", "taskiq")
RESULT = RESULTS / "tasks_vs_peers.txt"

service = microos.Service("bench")


@service.task(concurrency=IN_FLIGHT)
async def noop(argument: str) -> None:
    pass


async def map_concurrently(
    function: Callable[[Any], Awaitable[Any]], items: Iterable[Any]
) -> list[Any]:
    remaining = iter(items)

    async def drain() -> list[Any]:
        return [await function(item) for item in remaining]

    parts = await asyncio.gather(*(drain() for _ in range(IN_FLIGHT)))
    return [result for part in parts for result in part]


async def serve_batches(
    enqueue: Callable[[str], Awaitable[Any]], wait: Callable[[Any], Awaitable[object]]
) -> None:
    async def run_batch(_: int) -> None:
        await map_concurrently(wait, await map_concurrently(enqueue, [ARGUMENT] * BATCH))

    await _harness.serve_rounds_with_asyncio(_harness.always(run_batch))


# microos.


@asynccontextmanager
async def connect(seeds: str, *services: microos.Service) -> AsyncIterator[microos.Node]:
    async with microos.aio.open(*services, settings=client_settings(seeds), client=True) as node:
        await node.wait_ready(TIMEOUT)
        yield node


async def our_worker(seeds: str) -> None:
    async with connect(seeds, service):
        await serve_forever()


async def our_producer(seeds: str) -> None:
    async with connect(seeds) as node:
        await serve_batches(
            lambda argument: node.tasks.enqueue(noop, argument),
            lambda handle: handle.result(timeout=TIMEOUT),
        )


async def enqueue_for_next_week(seeds: str, count: int) -> None:
    async with connect(seeds) as node:
        await map_concurrently(
            lambda _: node.tasks.enqueue(noop, ARGUMENT, delay=7 * 86400.0), range(count)
        )


# The peers. They are imported by name because type checking doesn't install them.


def celery_task(url: str) -> Any:
    app = import_module("celery").Celery(broker=url, backend=url)
    app.conf.update(task_acks_late=True, worker_prefetch_multiplier=IN_FLIGHT)
    return app.task(name="noop")(lambda argument: None)


def celery_worker(url: str) -> None:
    print("ready", flush=True)
    celery_task(url).app.worker_main(["worker", "--pool=solo", "--without-mingle"])


def celery_producer(url: str) -> None:
    task = celery_task(url)

    def run_batch(_: int) -> None:
        for result in [task.delay(ARGUMENT) for _ in range(BATCH)]:
            result.get(TIMEOUT, interval=0.005)

    _harness.serve_rounds_with_threads(run_batch)


async def taskiq_task(url: str, *, is_worker: bool) -> Any:
    async def noop(argument: str) -> None:
        pass

    redis = import_module("taskiq_redis")
    broker = redis.RedisStreamBroker(url).with_result_backend(redis.RedisAsyncResultBackend(url))
    broker.is_worker_process = is_worker
    task = broker.register_task(noop, "noop")
    await broker.startup()
    return task


async def taskiq_worker(url: str) -> None:
    broker = (await taskiq_task(url, is_worker=True)).broker
    print("ready", flush=True)
    await import_module("taskiq.api").run_receiver_task(
        broker, max_async_tasks=IN_FLIGHT, max_prefetch=IN_FLIGHT
    )


async def taskiq_producer(url: str) -> None:
    task = await taskiq_task(url, is_worker=False)
    await serve_batches(task.kiq, lambda handle: handle.wait_result(0.02, TIMEOUT))


PROGRAMS: dict[str, Callable[[str], Any]] = {
    "ours": our_producer,
    "ours-worker": our_worker,
    "celery": celery_producer,
    "celery-worker": celery_worker,
    "taskiq": taskiq_producer,
    "taskiq-worker": taskiq_worker,
}


# The main process.


class Producer:
    """A side whose load generator counts batches rather than tasks."""

    def __init__(self, batches: Side) -> None:
        self.name = batches.name
        self._batches = batches

    def round(self, in_flight: int, seconds: float) -> Round:
        done = self._batches.round(in_flight, seconds)
        return msgspec.structs.replace(done, per_second=done.per_second * BATCH)


def start_daemons(stack: ExitStack, folder: Path) -> tuple[str, list[int]]:
    """Start three daemons, and return their seed list and their process IDs."""
    ports = [str(port) for port in free_ports(3)]
    seeds = ",".join(f"{HOST}:{port}" for port in ports)
    daemon = [str(Path(sys.executable).with_name("microos-node")), "--preset", "lan"]
    daemon += ["--join", seeds, "--data-dir", "data", "--bind"]
    pids = [
        stack.enter_context(running([*daemon, f"{HOST}:{port}"], folder / port)).pid
        for port in ports
    ]
    eventually(lambda: all(map(is_listening, ports)), f"the daemons in {folder} listen")
    return seeds, pids


def idle_cpu_percent(pids: list[int], seconds: float) -> float:
    time.sleep(seconds)  # Let elections and snapshots finish.
    before = sum(map(cpu_time, pids))
    time.sleep(seconds)
    return 100 * (sum(map(cpu_time, pids)) - before) / seconds / len(pids)


def measure_waiting(folder: Path, seconds: float) -> list[Measurement]:
    with ExitStack() as stack:
        seeds, pids = start_daemons(stack, folder)
        uvloop.run(enqueue_for_next_week(seeds, 0))  # This waits until the cluster has formed.
        cpu_before, memory_before = idle_cpu_percent(pids, seconds), max(map(private_memory, pids))
        uvloop.run(enqueue_for_next_week(seeds, WAITING))
        cpu, memory = idle_cpu_percent(pids, seconds), max(map(private_memory, pids))
    cpu_detail = f"{cpu:.2f}% with {WAITING:,} tasks, {cpu_before:.2f}% without"
    return [
        Measurement(
            "task.waiting.mb_per_node", memory, 100.0, "MB", f"{memory_before:.0f} without"
        ),
        Measurement("task.waiting.cpu_percent", max(0.0, cpu - cpu_before), 0.2, "%", cpu_detail),
    ]


def measure_rates(folder: Path, rounds: int, seconds: float) -> list[Comparison]:
    with ExitStack() as stack:
        port = str(free_ports(1)[0])
        redis = ["redis-server", "--bind", HOST, "--port", port, "--save", ""]
        stack.enter_context(running(redis, folder / "redis"))
        eventually(lambda: is_listening(port), f"Redis in {folder} listens")
        addresses = {peer: f"redis://{HOST}:{port}/{number}" for number, peer in enumerate(PEERS)}
        addresses["ours"], _ = start_daemons(stack, folder)
        sides = {}
        for name, address in addresses.items():
            server(stack, folder, __file__, f"{name}-worker", address)
            sides[name] = Producer(worker(stack, folder, __file__, name, address))
        claims = [Claim("task.noop", "ours", peer, 1) for peer in PEERS]
        return _harness.measure(
            claims, sides, rounds, seconds, lambda line: print(line, file=sys.stderr, flush=True)
        )


def main() -> int:
    if sys.argv[1:2] == ["--worker"]:
        if (coroutine := PROGRAMS[sys.argv[2]](sys.argv[3])) is not None:
            uvloop.run(coroutine)
        return 0
    parser = argparse.ArgumentParser(description="Compare tasks with Celery and taskiq on Redis.")
    parser.add_argument(
        "--quick", action="store_true", help="run 2 short rounds instead of 5 long ones"
    )
    parser.add_argument("--json", action="store_true", help="print one JSON line per claim")
    parser.add_argument(
        "--save", action="store_true", help=f"save the tables in results/{RESULT.name}"
    )
    options = parser.parse_args()
    extend_path()
    try:
        redis = subprocess.check_output(["redis-server", "--version"], text=True).split()[2]
        peers = [f"{name} {version(name)}" for name in (*PEERS, "taskiq-redis")]
    except (FileNotFoundError, PackageNotFoundError) as error:
        print(f"a peer is not installed ({error}); run `make bench`", file=sys.stderr)
        return 1
    about = _harness.machine(f"redis-server {redis.removeprefix('v=')}", *peers)
    rounds, seconds = (2, 1.0) if options.quick else (5, 5.0)
    folder = Path(tempfile.mkdtemp(prefix="microos-bench-"))  # A failed run leaves its logs here.
    waiting = measure_waiting(folder, 5 * seconds)
    rates = measure_rates(folder, rounds, seconds)
    shutil.rmtree(folder)
    text = (
        f"{about}\nmedians of {rounds} rounds of {seconds:g} s\n\n{_harness.table(rates)}\n\n"
        f"{import_and_idle.table(waiting)}\n"
    )
    lines = [*map(_harness.as_json, rates), *map(import_and_idle.as_json, waiting)]
    print("\n".join(lines) if options.json else f"\n{text}")
    if options.save:
        RESULT.write_text(text, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
