"""Background tasks against Celery and taskiq on Redis, and the cost of tasks that wait.

    python benchmarks/tasks_vs_peers.py [--quick] [--rounds N] [--json] [--save] [WORD...]

| claim | measured | compared with |
|---|---|---|
| `task.noop` | no-op tasks per second, until their results are stored | Celery and taskiq |
| `task.noop.sequential` | the same, from a producer that awaits each `enqueue` | Celery |
| `task.def` | the same as `task.noop`, in one child process per core | Celery's prefork pool |
| `task.celery` | the peer's own Celery application, with `microos://` as its URL | the same |
| `task.celery.one_machine` | the same, but the worker stores the data itself | the same |
| `task.commits` | the Raft entries that a lone task costs | 2 |
| `task.waiting.mb` | the RSS that 100,000 tasks add to the largest daemon | 100 MB |
| `task.waiting.restarted.mb` | the same, after all daemons were killed and restarted | 100 MB |
| `task.waiting.cpu_percent` | the idle CPU time that those tasks add per daemon | 0.2% of a core |
| `task.waiting.stall_ms` | the slowest `enqueue`, which includes snapshots | the election timeout |

microos runs as three `microos-node` daemons that commit every task to disk, and the peers use one
Redis server without persistence. Each side has one producer and one worker, which acknowledges a
task after running it. The producer enqueues a batch of 500 tasks and then waits for all of their
results, so the latencies in the table are those of a batch. Celery's producer is sequential, and
the asyncio producers keep 64 operations in flight. Celery runs both with its default pool, which
has one process per core, and with the `solo` pool, which has less overhead. The CPU time per task
includes all of a side's processes, and depends less on the machine's other load than the rate does.

The waiting tasks are measured first, in a cluster of their own, and are due in a week. Arguments
are 100 bytes throughout, in a pydantic model for microos and taskiq.

To run only some of the claims, pass their names or parts of their names. `task.waiting` selects all
of the claims that have a budget rather than a peer.
"""

import asyncio
import os
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from importlib import import_module
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from statistics import median
from typing import Any

sys.path.append(str(Path(__file__).parents[1]))  # For `tests`.

from itertools import pairwise

import _goals
import _harness
import _redis
import import_and_idle
import msgspec
import uvloop
from _chart import RESULTS
from _harness import (
    HOST,
    Claim,
    Comparison,
    Options,
    Round,
    Side,
    free_ports,
    is_listening,
    running,
    server,
    worker,
)
from _slowdown import children
from client_vs_peers import client_settings, serve_forever
from import_and_idle import Measurement, cpu_time
from pydantic import BaseModel

import microos.aio
import microos.blocking
from microos._admin.control.client import ControlClient
from microos.integrations.celery import celery_services
from tests.support.processes import eventually
from tests.support.servers.programs import extend_path


class Mail(BaseModel):
    text: str


ARGUMENT = Mail(text="x" * 100)
BATCH = 500
IN_FLIGHT = 64
WAITING = 100_000
TIMEOUT = 120.0
PEERS = ("celery-prefork", "celery-solo", "taskiq")
CLAIMS = [
    *(Claim("task.noop", "ours", peer, 1) for peer in PEERS),
    Claim("task.noop.sequential", "ours-sequential", "celery-prefork", 1),
    Claim("task.def", "ours-def", "celery-prefork", 1),
]
BRIDGE_CLAIMS = [
    Claim("task.celery", "bridge", "celery-prefork", 1),
    Claim("task.celery.one_machine", "bridge-alone", "celery-prefork", 1),
]

service = microos.Service("bench")


@service.task(concurrency=IN_FLIGHT)
async def noop(argument: Mail) -> None:
    pass


processes = microos.Service("processes")


@processes.task
def blocking_noop(argument: Mail) -> None:
    pass


async def map_concurrently(
    function: Callable[[Any], Awaitable[Any]], items: Iterable[Any], in_flight: int = IN_FLIGHT
) -> list[Any]:
    remaining = iter(items)

    async def drain() -> list[Any]:
        return [await function(item) for item in remaining]

    parts = await asyncio.gather(*(drain() for _ in range(in_flight)))
    return [result for part in parts for result in part]


async def serve_batches(
    enqueue: Callable[[Mail], Awaitable[Any]],
    wait: Callable[[Any], Awaitable[object]],
    in_flight: int = IN_FLIGHT,
) -> None:
    async def run_batch(_: int) -> None:
        await map_concurrently(wait, await map_concurrently(enqueue, [ARGUMENT] * BATCH, in_flight))

    await _harness.serve_rounds_with_asyncio(_harness.always(run_batch))


# microos.


@asynccontextmanager
async def connect(seeds: str, *services: microos.Service) -> AsyncIterator[microos.Node]:
    async with microos.aio.open(*services, settings=client_settings(seeds), client=True) as node:
        await node.wait_ready(TIMEOUT)
        yield node


async def our_worker(seeds: str, served: microos.Service = service) -> None:
    async with connect(seeds, served):
        await serve_forever()


async def our_producer(
    seeds: str, in_flight: int = IN_FLIGHT, task: Callable[[Mail], Any] = noop
) -> None:
    async with connect(seeds) as node:
        await serve_batches(
            lambda argument: node.tasks.enqueue(task, argument),
            lambda handle: handle.result(timeout=TIMEOUT),
            in_flight,
        )


async def enqueue_for_next_week(seeds: str, count: int) -> tuple[float, str]:
    """Return the number of seconds that the slowest call took, and its task's ID."""
    async with connect(seeds) as node:

        async def enqueue(_: int) -> tuple[float, str]:
            started = time.perf_counter()
            handle = await node.tasks.enqueue(noop, ARGUMENT, delay=7 * 86400.0, timeout=TIMEOUT)
            return time.perf_counter() - started, handle.id

        slowest: tuple[float, str] = max(await map_concurrently(enqueue, range(count), 256))
        return slowest


async def commits_per_task(seeds: str, count: int = 100) -> float:
    address = seeds.partition(",")[0]
    cluster = client_settings(seeds).cluster
    async with connect(seeds, service) as node:
        lengths: list[int] = []
        with ControlClient(address, cluster=cluster, timeout=TIMEOUT) as daemon:
            for _ in range(count):
                await (await node.tasks.enqueue(noop, ARGUMENT)).result(timeout=TIMEOUT)
                lengths.append(daemon.call("status")["raft_last_index"])
        return median(after - before for before, after in pairwise(lengths))


async def state_of(seeds: str, id: str) -> str:
    async with connect(seeds) as node:
        return (await node.tasks.get(id).status(timeout=TIMEOUT)).state


# The peers. They are imported by name because type checking doesn't install them.


def celery_task(url: str) -> Any:
    module = import_module("_celery_app")
    module.app.conf.update(broker_url=url, result_backend=url)
    return module.noop


def celery_worker(pool: str, url: str) -> None:
    print("ready", flush=True)
    celery_task(url).app.worker_main(["--quiet", "worker", f"--pool={pool}", "--without-mingle"])


def celery_producer(url: str) -> None:
    task = celery_task(url)

    def run_batch(_: int) -> None:
        for result in [task.delay(ARGUMENT.model_dump()) for _ in range(BATCH)]:
            result.get(TIMEOUT, interval=0.005)

    _harness.serve_rounds_with_threads(run_batch)


def bridge_worker(seeds: str, *, stores_data: bool = False) -> None:
    settings = client_settings(seeds)
    if stores_data:  # It is the whole cluster, as `microos run` is on one machine.
        settings = settings.replace(bind=seeds, data_dir=Path("data").absolute())
    services = celery_services("_celery_app:app", settings)
    with microos.blocking.open(*services, settings=settings, client=not stores_data) as node:
        node.wait_ready(TIMEOUT)
        print("ready", flush=True)
        threading.Event().wait()


def bridge_producer(seeds: str) -> None:
    with microos.blocking.open(settings=client_settings(seeds), client=True):
        celery_producer("microos://")


async def taskiq_task(url: str, *, is_worker: bool) -> Any:
    async def noop(argument: Mail) -> None:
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

    async def wait(handle: Any) -> None:
        (await handle.wait_result(0.02, TIMEOUT)).raise_for_error()

    await serve_batches(task.kiq, wait)


PROGRAMS: dict[str, Callable[[str], Any]] = {
    "ours": our_producer,
    "ours-worker": our_worker,
    "ours-sequential": partial(our_producer, in_flight=1),
    "ours-def": partial(our_producer, task=blocking_noop),
    "ours-def-worker": partial(our_worker, served=processes),
    "bridge": bridge_producer,
    "bridge-worker": bridge_worker,
    "bridge-alone": bridge_producer,
    "bridge-alone-worker": partial(bridge_worker, stores_data=True),
    "celery-prefork": celery_producer,
    "celery-prefork-worker": partial(celery_worker, "prefork"),
    "celery-solo": celery_producer,
    "celery-solo-worker": partial(celery_worker, "solo"),
    "taskiq": taskiq_producer,
    "taskiq-worker": taskiq_worker,
}


# The main process.


class Producer:
    """A side whose load generator counts batches rather than tasks."""

    def __init__(self, batches: Side, pids: list[int]) -> None:
        self.name = batches.name
        self._batches = batches
        self._pids = pids
        self.cpu_per_task: list[float] = []
        """Seconds of CPU time per task, for each round."""

    def round(self, in_flight: int, seconds: float) -> Round:
        started, before = time.perf_counter(), sum(map(cpu_time_with_children, self._pids))
        done = self._batches.round(in_flight, seconds)
        rate, used = done.per_second * BATCH, sum(map(cpu_time_with_children, self._pids)) - before
        self.cpu_per_task.append(used / (rate * (time.perf_counter() - started)))
        return msgspec.structs.replace(done, per_second=rate)


def cpu_time_with_children(pid: int) -> float:
    """Include all descendants, because a task's process is the worker's great-grandchild."""
    return cpu_time(pid) + sum(map(cpu_time_with_children, children(pid)))


def largest_memory(pids: list[int], field: str = "VmRSS") -> float:
    """Return the highest value of a field of proc_pid_status(5), in MB."""
    reports = (Path(f"/proc/{pid}/status").read_text(encoding="utf-8") for pid in pids)
    return max(int(each.partition(f"{field}:")[2].split()[0]) for each in reports) * 1024 / 1e6


def start_daemons(
    stack: ExitStack, folder: Path, ports: list[int], run: str = "first"
) -> tuple[str, list[int]]:
    """Start three daemons, and return their seed list and their process IDs."""
    seeds, pids = ",".join(f"{HOST}:{port}" for port in ports), []
    for port in ports:
        daemon = [str(Path(sys.executable).with_name("microos-node")), "--preset", "lan"]
        daemon += ["--join", seeds, "--data-dir", f"../data-{port}", "--bind", f"{HOST}:{port}"]
        pids.append(stack.enter_context(running(daemon, folder / f"{run}-{port}")).pid)
    eventually(lambda: all(is_listening(str(port)) for port in ports), f"{folder} listens")
    return seeds, pids


def idle_cpu_percent(pids: list[int], seconds: float) -> float:
    time.sleep(3.0)  # Let the ring form, and snapshots finish.
    before = sum(map(cpu_time, pids))
    time.sleep(seconds)
    return 100 * (sum(map(cpu_time, pids)) - before) / seconds / len(pids)


def measure_waiting(folder: Path, seconds: float) -> list[Measurement]:
    ports = free_ports(3)

    def count_elections() -> int:
        return sum(log.read_bytes().count(b"raft.became_leader") for log in folder.glob("*/log"))

    def measure_memory(claim: str) -> Measurement:
        memory, peak = largest_memory(pids), largest_memory(pids, "VmHWM")
        detail = f"{memory:.0f} MB in total, {empty:.0f} without tasks, {peak:.0f} at the peak"
        return Measurement(claim, memory - empty, 100.0, "MB", detail)

    with ExitStack() as stack:
        seeds, pids = start_daemons(stack, folder, ports)
        uvloop.run(enqueue_for_next_week(seeds, 1))  # This waits until the cluster has formed.
        commits = uvloop.run(commits_per_task(seeds))
        cpu_before, empty = idle_cpu_percent(pids, seconds), largest_memory(pids)
        elections = count_elections()
        stall, id = uvloop.run(enqueue_for_next_week(seeds, WAITING))
        cpu, loaded = idle_cpu_percent(pids, seconds), measure_memory("task.waiting.mb")
        snapshot = max(file.stat().st_size for file in folder.glob("**/*.snap")) / 1e6
        stall_detail = f"snapshots of {snapshot:.0f} MB, {count_elections() - elections} elections"
    with ExitStack() as stack:
        seeds, pids = start_daemons(stack, folder, ports, "second")
        assert uvloop.run(state_of(seeds, id)) == "scheduled"
        time.sleep(3.0)  # Let the slowest daemon load its state.
        restarted = measure_memory("task.waiting.restarted.mb")
    cpu_detail = f"{cpu:.2f}% with {WAITING:,} tasks, {cpu_before:.2f}% without"
    timeout = client_settings(seeds).raft.election_timeout_max
    return [
        Measurement("task.commits", commits, 2.0, "", "for a task that is enqueued alone"),
        loaded,
        restarted,
        Measurement("task.waiting.cpu_percent", max(0.0, cpu - cpu_before), 0.2, "%", cpu_detail),
        Measurement("task.waiting.stall_ms", 1000 * stall, 1000 * timeout, "ms", stall_detail),
    ]


def measure_rates(
    folder: Path, rounds: int, seconds: float, claims: Sequence[Claim] = CLAIMS
) -> tuple[list[Comparison], str]:
    """Return the comparisons, and a line with each side's CPU time per task."""
    with ExitStack() as stack:
        port = str(free_ports(1)[0])
        command = ["redis-server", "--bind", HOST, "--port", port, "--save", ""]
        redis = stack.enter_context(running(command, folder / "redis")).pid
        eventually(lambda: is_listening(port), f"Redis in {folder} listens")
        seeds, daemons = start_daemons(stack, folder, free_ports(3))
        sides = {}
        workers = []
        ours = ("ours", "ours-sequential", "ours-def", "bridge", "bridge-alone")
        for number, name in enumerate((*PEERS, *ours)):
            is_measured = name in _harness.sides_of(claims)
            # The sequential producer has no worker of its own.
            if not is_measured and name != "ours":
                continue
            address = f"redis://{HOST}:{port}/{number}" if name in PEERS else seeds
            servers = [redis] if name in PEERS else daemons
            if name == "bridge-alone":
                address, servers = f"{HOST}:{free_ports(1)[0]}", []
            if f"{name}-worker" in PROGRAMS:
                server(stack, folder, __file__, f"{name}-worker", address)
                workers = children(os.getpid())[-1:]
            if not is_measured:
                continue
            batches = worker(stack, folder, __file__, name, address)
            sides[name] = Producer(batches, [*servers, *workers, children(os.getpid())[-1]])
        found = _harness.measure(claims, sides, rounds, seconds)
    costs = (f"{name} {1e3 * median(side.cpu_per_task[1:]):.2f}" for name, side in sides.items())
    return found, f"CPU time per task, in ms: {', '.join(costs)}"


def publish_waiting(waiting: list[Measurement], options: Options, about: str) -> None:
    text = f"{about}\n\n{import_and_idle.table(waiting)}\n"
    print("\n".join(map(import_and_idle.as_json, waiting)) if options.json else f"\n{text}")
    _goals.report("tasks_waiting", text)
    if options.save:
        (RESULTS / "tasks_waiting.txt").write_text(text, encoding="utf-8")


def main() -> int:
    if sys.argv[1:2] == ["--worker"]:
        if (coroutine := PROGRAMS[sys.argv[2]](sys.argv[3])) is not None:
            uvloop.run(coroutine)
        return 0
    description = "Compare tasks with Celery and taskiq on Redis."
    names = [*(claim.name for claim in CLAIMS + BRIDGE_CLAIMS), "task.waiting"]
    options = _harness.parse_options(description, 1.5, names)
    extend_path()
    try:
        redis = _redis.version()
        peers = [f"{name} {version(name)}" for name in ("celery", "taskiq", "taskiq-redis")]
    except (FileNotFoundError, PackageNotFoundError) as error:
        print(f"a peer is not installed ({error}); run `make bench`", file=sys.stderr)
        return 1
    about = _harness.machine(redis, *peers)
    folder = Path(tempfile.mkdtemp(prefix="microos-bench-"))  # A failed run leaves its logs here.
    if "task.waiting" in options.selected:
        publish_waiting(measure_waiting(folder, 6.0 * options.rounds), options, about)
    # The bridge gets a cluster of its own, because the workers of a machine divide its CPUs.
    for name, group in (("tasks_vs_peers", CLAIMS), ("celery_bridge", BRIDGE_CLAIMS)):
        if claims := [claim for claim in group if claim.name in options.selected]:
            (folder / name).mkdir()
            rates, costs = measure_rates(folder / name, options.rounds, options.seconds, claims)
            _harness.publish(rates, options, about, f"{name}.txt", group, costs)
    shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
