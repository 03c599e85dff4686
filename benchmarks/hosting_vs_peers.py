"""A Flask site under gunicorn, with its keys in the agent, against the same site on Redis.

    python benchmarks/hosting_vs_peers.py [--quick] [--rounds N] [--json] [--save] [WORD...]

Five sync workers serve `_site.py`, which holds 50,000 values of 1 KB. A page increments a counter,
reads five keys and renders for 5 ms. Any failed request or missing key fails the run.

| claim | measures |
|---|---|
| `site.get`, `site.put`, `site.incr` | requests with that one operation, on one connection |
| `site.page` | pages, on four connections |
| `site.recycled` | the same, while gunicorn replaces each worker after 200 to 300 requests |
| `site.three` | pages, with two more members as on three machines; Redis still has one server |
| `bucket.get.*` | reads of the site's keys by another process of its machine, without HTTP |
| `bucket.put.*` | writes of those keys, likewise; `bucket.put.4` from four processes |
| `bucket.incr.*`, `bucket.update.*` | adding 1 to one of 100 counters; Redis updates with WATCH |

The last line has the proportional set size (PSS) of all of a site's processes once the keys are
loaded, which includes the agent and its whole file, or the Redis server. This needs Linux.
"""

import asyncio
import os
import random
import re
import shutil
import sys
import tempfile
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, nullcontext, suppress
from functools import cache, partial
from importlib.metadata import version
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple

sys.path.append(str(Path(__file__).parents[1]))  # For `tests`.

import _harness
import _redis
import redis.asyncio
from _harness import HOST, Claim, Comparison, Options, Round
from _members import wait_for_members
from _wrk import Wrk

import microos.aio
import microos.blocking
from tests.support.processes import eventually, free_port
from tests.support.servers.programs import extend_path

CLUSTER = "site"
WORKERS = 5
PROCESSES = 4
TIMEOUT = 120.0
KEYS = [f"key:{number}" for number in range(50_000)]
COUNTERS = [f"counter:{number}" for number in range(100)]
VALUE = bytes(1000)
MAPPING = re.compile(r"^([0-9a-f]+-.*)\n(?:.*\n)*?Pss: +(\d+)", re.MULTILINE)

RECYCLED = Claim("site.recycled", "ours:page", "redis:page", 4)
THREE = Claim("site.three", "ours:page", "redis:page", 4)
CLAIMS = [
    Claim("bucket.get.threads", "ours:threads", "redis:threads", 1),
    Claim("bucket.get.asyncio", "ours:asyncio", "redis:asyncio", 1),
    Claim("bucket.put.threads", "ours:threads.put", "redis:threads.put", 1),
    Claim("bucket.put.asyncio", "ours:asyncio.put", "redis:asyncio.put", 1),
    Claim("bucket.put.4", "ours:processes.put", "redis:processes.put", PROCESSES),
    Claim("bucket.incr.threads", "ours:threads.incr", "redis:threads.incr", 1),
    Claim("bucket.update.threads", "ours:threads.update", "redis:threads.update", 1),
    Claim("bucket.update.asyncio", "ours:asyncio.update", "redis:asyncio.update", 1),
    Claim("site.get", "ours:get", "redis:get", 1),
    Claim("site.put", "ours:put", "redis:put", 1),
    Claim("site.incr", "ours:incr", "redis:incr", 1),
    Claim("site.page", "ours:page", "redis:page", 4),
    RECYCLED,
    THREE,
]

RECYCLED_ROUND_FACTOR = 4
"""Rounds with recycling are longer, so that each sees every worker replaced."""


class Site(NamedTuple):
    url: str
    store: str
    """The URL of its Redis server, or its data directory."""


def start_site(stack: ExitStack, folder: Path, *, recycles: bool, is_replicated: bool) -> Site:
    """Start the side that `folder` is named after, and load its keys."""
    folder.mkdir()
    [port] = _harness.free_ports(1)
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parent.absolute())}
    command = [sys.executable, "-m", "gunicorn", "_site:app", f"--bind={HOST}:{port}"]
    command += [f"--workers={WORKERS}", f"--timeout={TIMEOUT:.0f}"]
    if recycles:
        command += ["--max-requests=200", "--max-requests-jitter=100"]
    seeds: list[str] = []
    if folder.name == "redis":
        store = environment["REDIS_URL"] = f"redis://{HOST}:{_redis.start(stack, folder)}"
    else:
        store = environment["MICROOS_DATA_DIR"] = str(folder / "data")
        command.append("--config=python:microos.integrations.gunicorn")
        if is_replicated:
            seeds = [f"127.0.0.{number}:{free_port()}" for number in (1, 2, 3)]
            environment |= start_other_members(stack, folder, seeds)
    stack.enter_context(_harness.running_group(command, folder / "gunicorn", environment))
    _harness.wait_listening([str(port)], folder)

    url = f"http://{HOST}:{port}"
    workers = set()

    def have_all_responded() -> bool:
        workers.add(fetch(f"{url}/worker"))
        return len(workers) >= WORKERS

    eventually(have_all_responded, "all workers have started", timeout=TIMEOUT)
    wait_for_members(seeds, CLUSTER, folder)
    fetch(f"{url}/load")
    return Site(url, store)


def start_other_members(stack: ExitStack, folder: Path, seeds: list[str]) -> dict[str, str]:
    """Start a daemon for each seed but the first, and return the variables for that one."""
    shared = {"MICROOS_CLUSTER": CLUSTER, "MICROOS_SEEDS": ",".join(seeds), "MICROOS_PRESET": "lan"}
    daemon = str(Path(sys.executable).with_name("microos-node"))
    for seed in seeds[1:]:
        command = [daemon, "--bind", seed, "--data-dir", "data"]
        stack.enter_context(_harness.running_group(command, folder / seed, os.environ | shared))
    return shared | {"MICROOS_BIND": seeds[0]}


def fetch(url: str) -> bytes:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(url, timeout=TIMEOUT) as response:
        return bytes(response.read())


def megabytes_of(folder: Path) -> float:
    """Return the PSS of the processes that run in a folder, and the size of their key files."""
    kilobytes = sum(file.stat().st_size for file in folder.glob("data/keys-*")) // 1024
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if (process / "cwd").readlink().is_relative_to(folder.resolve()):
                for mapping, size in MAPPING.findall((process / "smaps").read_text()):
                    if "/keys-" not in mapping:
                        kilobytes += int(size)
    return kilobytes / 1024


type Operations = dict[str, Callable[[int], Any]]
"""What a worker can do, by name. Under asyncio, each returns an awaitable."""


def bucket_operations(node: Any) -> Operations:
    fragments = node.kv.bucket("fragments", bytes)
    counters = node.kv.bucket("counters", int)
    return {
        "get": lambda _: fragments.get(random.choice(KEYS)),
        "put": lambda _: fragments.put(random.choice(KEYS), VALUE),
        "incr": lambda _: counters.incr(random.choice(COUNTERS)),
        "update": lambda _: counters.update(random.choice(COUNTERS), lambda n: n + 1, initial=0),
    }


def redis_operations(client: Any, add_one: Callable[..., Any]) -> Operations:
    def update(_: int) -> Any:
        key = random.choice(COUNTERS)
        return client.transaction(partial(add_one, key), key)

    return {
        "get": lambda _: client.get(random.choice(KEYS)),
        "put": lambda _: client.set(random.choice(KEYS), VALUE),
        "incr": lambda _: client.incr(random.choice(COUNTERS)),
        "update": update,
    }


def work_in_a_thread(store: str) -> None:
    def add_one(key: str, pipeline: Any) -> None:
        count = int(pipeline.get(key) or 0)
        pipeline.multi()
        pipeline.set(key, count + 1)

    with ExitStack() as stack:
        if store.startswith("redis:"):
            operations = redis_operations(redis.Redis.from_url(store), add_one)
        else:
            opening = microos.blocking.open(settings=worker_settings(store))
            operations = bucket_operations(stack.enter_context(opening))
        get = operations["get"]
        operations["get"] = lambda number: len(get(number))  # A missing key fails the run.
        _harness.serve_rounds_with_threads(operations)


async def work_under_asyncio(store: str) -> None:
    async def add_one(key: str, pipeline: Any) -> None:
        count = int(await pipeline.get(key) or 0)
        pipeline.multi()
        pipeline.set(key, count + 1)

    async with AsyncExitStack() as stack:
        if store.startswith("redis:"):
            operations = redis_operations(redis.asyncio.Redis.from_url(store), add_one)
        else:
            opening = microos.aio.open(settings=worker_settings(store))
            operations = bucket_operations(await stack.enter_async_context(opening))
        get = operations["get"]

        async def read(number: int) -> int:
            return len(await get(number))

        operations["get"] = read
        await _harness.serve_rounds_with_asyncio(lambda name: nullcontext(operations[name]))


class Processes:
    """A side whose operations in flight each have a process of their own."""

    def __init__(self, name: str, workers: list[_harness.Worker]) -> None:
        self.name = name
        self.workers = workers

    def round(self, in_flight: int, seconds: float) -> Round:
        with ThreadPoolExecutor(in_flight) as pool:
            rounds = list(pool.map(lambda each: each.round(1, seconds), self.workers[:in_flight]))
        typical = _harness.median_of(rounds)
        return Round(sum(each.per_second for each in rounds), typical.p50_ms, typical.p99_ms)


def worker_settings(data_dir: str) -> microos.Settings:
    return microos.Settings.local(data_dir=data_dir)


def compare(claims: list[Claim], options: Options) -> tuple[list[Comparison], str]:
    """Return the throughput of both sites, and a description of their memory."""
    folder = Path(tempfile.mkdtemp(prefix="microos-bench-"))  # A failed run leaves its logs here.
    recycles = RECYCLED in claims
    seconds = options.seconds * (RECYCLED_ROUND_FACTOR if recycles else 1)
    with ExitStack() as stack:
        names = ("ours", "redis")
        sites = {
            name: start_site(stack, folder / name, recycles=recycles, is_replicated=THREE in claims)
            for name in names
        }
        ours, peer = (megabytes_of(folder / name) for name in names)

        @cache
        def worker(name: str, kind: str) -> _harness.Worker:
            return _harness.worker(stack, folder, __file__, f"{name}:{kind}", sites[name].store)

        sides: dict[str, _harness.Side] = {}
        for side in _harness.sides_of(claims):
            name, workload = side.split(":")
            kind, _, operation = workload.partition(".")
            if kind in ("threads", "asyncio"):
                sides[side] = worker(name, kind).for_operation(operation or "get")
            elif kind == "processes":
                workers = [worker(name, f"process{number}") for number in range(PROCESSES)]
                sides[side] = Processes(side, [each.for_operation(operation) for each in workers])
            else:
                sides[side] = Wrk(side, f"{sites[name].url}/{workload}")
        found = _harness.measure(claims, sides, options.rounds, seconds)
    shutil.rmtree(folder)
    return found, f"Memory: {ours:.0f} MB against {peer:.0f} MB, a ratio of {ours / peer:.2f}"


def main() -> int:
    description = "Compare a Flask site under gunicorn with the same site on Redis."
    options = _harness.parse_options(description, 3.0, [claim.name for claim in CLAIMS])
    extend_path()
    packages = (f"{each} {version(each)}" for each in ("redis", "hiredis", "flask", "gunicorn"))
    about = _harness.machine(_redis.version(), *packages)
    selected = [claim for claim in CLAIMS if claim.name in options.selected]
    setups = groupby(selected, lambda claim: (claim is RECYCLED, claim is THREE))
    results = [compare(list(claims), options) for _, claims in setups]
    comparisons = [comparison for found, _ in results for comparison in found]
    _, memory = results[0]
    _harness.publish(comparisons, options, about, "hosting_vs_peers.txt", CLAIMS, memory)
    return 0


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["--worker", side, store] if side.endswith("asyncio"):
            asyncio.run(work_under_asyncio(store))
        case ["--worker", _, store]:
            work_in_a_thread(store)
        case _:
            sys.exit(main())
