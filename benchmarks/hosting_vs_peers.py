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
from contextlib import AsyncExitStack, ExitStack, suppress
from importlib.metadata import version
from itertools import groupby
from pathlib import Path
from typing import Any, NamedTuple

sys.path.append(str(Path(__file__).parents[1]))  # For `tests`.

import _harness
import _redis
import redis.asyncio
from _harness import HOST, Claim, Comparison, Options
from _members import wait_for_members
from _wrk import Wrk

import microos.aio
import microos.blocking
from tests.support.processes import eventually, free_port
from tests.support.servers.programs import extend_path

CLUSTER = "site"
WORKERS = 5
TIMEOUT = 120.0
KEYS = [f"key:{number}" for number in range(50_000)]
MAPPING = re.compile(r"^([0-9a-f]+-.*)\n(?:.*\n)*?Pss: +(\d+)", re.MULTILINE)

RECYCLED = Claim("site.recycled", "ours:page", "redis:page", 4)
THREE = Claim("site.three", "ours:page", "redis:page", 4)
CLAIMS = [
    Claim("bucket.get.threads", "ours:threads", "redis:threads", 1),
    Claim("bucket.get.asyncio", "ours:asyncio", "redis:asyncio", 1),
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


def read_in_a_thread(store: str) -> None:
    with ExitStack() as stack:
        client: Any
        if store.startswith("redis:"):
            client = redis.Redis.from_url(store)
        else:
            node = stack.enter_context(microos.blocking.open(settings=worker_settings(store)))
            client = node.kv.bucket("fragments", bytes)
        _harness.serve_rounds_with_threads(lambda _: len(client.get(random.choice(KEYS))))


async def read_under_asyncio(store: str) -> None:
    async with AsyncExitStack() as stack:
        client: Any
        if store.startswith("redis:"):
            client = redis.asyncio.Redis.from_url(store)
        else:
            opening = microos.aio.open(settings=worker_settings(store))
            client = (await stack.enter_async_context(opening)).kv.bucket("fragments", bytes)

        async def read(number: int) -> int:
            return len(await client.get(random.choice(KEYS)))

        await _harness.serve_rounds_with_asyncio(_harness.always(read))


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

        sides: dict[str, _harness.Side] = {}
        for side in _harness.sides_of(claims):
            name, workload = side.split(":")
            if workload in ("threads", "asyncio"):
                sides[side] = _harness.worker(stack, folder, __file__, side, sites[name].store)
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
        case ["--worker", side, store] if side.endswith("threads"):
            read_in_a_thread(store)
        case ["--worker", _, store]:
            asyncio.run(read_under_asyncio(store))
        case _:
            sys.exit(main())
