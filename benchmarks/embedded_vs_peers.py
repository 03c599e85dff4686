"""The README's example under uvicorn, against the same application on Redis and taskiq.

    python benchmarks/embedded_vs_peers.py [--quick] [--rounds N] [--json] [--save] [WORD...]

microos runs as the README shows it: three uvicorn workers share a data directory and call
`install(app)`, and nothing else is running (`_shop.py`). Its peers have three uvicorn workers too,
plus one Redis server and one taskiq worker (`_shop_on_redis.py`).

| claim | microos | peers |
|---|---|---|
| `web.orders` | a call, a durable `update` and a task | DECRBY and a taskiq task |
| `web.read` | an endpoint that reads one key from the in-memory store | GET |
| `web.install` | an empty endpoint with `install` | the same without microos |

The number in a claim is the number of wrk's connections. microos syncs each order to disk before it
responds, and so does `redis-fsync` (`appendfsync always`), whereas `redis` keeps it in memory.
Orders are spread over 1,000 items, and a round fails unless all of their tasks run.

`web.install` calls the ASGI application directly, without sockets, and counts requests per second
of CPU time. The inverse of its ratio is therefore the factor by which `install` multiplies the CPU
time of an empty request.

To run only some of the claims, pass their names or parts of their names.
"""

import asyncio
import os
import shutil
import sys
import tempfile
import time
import urllib.request
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[1]))  # For `tests`.

import _harness
import _redis
import uvloop
from _harness import HOST, Claim, Comparison, Options, Round, Side, free_ports
from _wrk import Wrk
from fastapi import FastAPI

import microos
from microos.integrations.fastapi import install
from tests.support.processes import eventually
from tests.support.servers.programs import extend_path

WORKERS = 3
TIMEOUT = 120.0
"""Seconds to wait for the servers to start, or for the tasks of a round to run."""

CLAIMS = [
    Claim("web.orders.1", "ours:orders", "redis-fsync:orders", 1),
    Claim("web.orders.1", "ours:orders", "redis:orders", 1),
    Claim("web.orders.32", "ours:orders", "redis-fsync:orders", 32),
    Claim("web.orders.32", "ours:orders", "redis:orders", 32),
    Claim("web.read.1", "ours:read", "redis:read", 1),
    Claim("web.read.32", "ours:read", "redis:read", 32),
    Claim("web.install", "installed:empty", "fastapi:empty", 1),
]

ORDERS_SCRIPT = """
wrk.method = "POST"
wrk.headers["Content-Type"] = "application/json"

function request()
  return wrk.format(nil, nil, nil, string.format('{"item": "item%d"}', math.random(1000)))
end
"""

HEADERS = [(name, b"x") for name in (b"host", b"user-agent", b"accept", b"accept-encoding")]


# The shops.


class Shop:
    """A side that places orders, and then waits until each one has been shipped by a task."""

    def __init__(self, stack: ExitStack, folder: Path, name: str) -> None:
        self.name = name
        self._stack = stack
        self._folder = folder / name
        self._folder.mkdir()
        self._shipments = self._folder / "shipments"
        """A file to which each task appends one byte."""
        self._shipments.touch()
        if name == "ours":
            # The port is arbitrary, so that other nodes on this machine don't get in the way.
            self._serve("_shop", {"MICROOS_DATA_DIR": "data", "MICROOS_BIND": f"{HOST}:0"})
        else:
            options = _redis.FSYNC_ALWAYS if name == "redis-fsync" else ()
            port = _redis.start(stack, self._folder, options)
            variables = {"REDIS_URL": f"redis://{HOST}:{port}"}
            taskiq = ["worker", "_shop_on_redis:broker", "--workers=1", "--log-level=ERROR"]
            self._run("taskiq", taskiq, variables)
            self._serve("_shop_on_redis", variables)
        script = self._folder / "orders.lua"
        script.write_text(ORDERS_SCRIPT, encoding="utf-8")
        self._orders = Wrk(name, f"{self._url}/orders", script)
        self.reads = Wrk(name, f"{self._url}/price")

    def _run(self, module: str, arguments: Sequence[str], variables: Mapping[str, str]) -> None:
        environment = {**os.environ, **variables, "SHIPMENTS": str(self._shipments)}
        environment["PYTHONPATH"] = str(Path(__file__).parent.absolute())
        command = [sys.executable, "-m", module, *arguments]
        self._stack.enter_context(
            _harness.running_group(command, self._folder / module, environment)
        )

    def _serve(self, module: str, variables: Mapping[str, str]) -> None:
        [port] = free_ports(1)
        arguments = [f"{module}:app", f"--workers={WORKERS}", f"--port={port}", "--no-access-log"]
        self._run("uvicorn", arguments, variables)
        self._url = f"http://{HOST}:{port}"

    def wait_ready(self) -> None:
        log = self._folder / "uvicorn" / "log"
        eventually(
            lambda: log.read_bytes().count(b"Application startup complete") >= WORKERS,
            f"all workers have started, according to {log}",
            timeout=TIMEOUT,
        )
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        opener.open(f"{self._url}/prices", b"", TIMEOUT).close()

    def round(self, in_flight: int, seconds: float) -> Round:
        before = self._shipments.stat().st_size
        done = self._orders.round(in_flight, seconds)
        eventually(
            lambda: self._shipments.stat().st_size - before >= self._orders.responses,
            f"each order's task has run; see the logs in {self._folder}",
            timeout=TIMEOUT,
        )
        return done


# The cost of `install`.


async def request_empty(app: FastAPI) -> None:
    statuses = []

    async def receive() -> Any:
        raise AssertionError("the endpoint has no body to read")

    async def send(message: Mapping[str, Any]) -> None:
        if "status" in message:
            statuses.append(message["status"])

    scope = {"type": "http", "method": "GET", "path": "/", "query_string": b"", "headers": HEADERS}
    await app(scope, receive, send)
    assert statuses == [200]


async def serve_empty_rounds(name: str) -> None:
    """Run the rounds requested on stdin, and report requests per second of CPU time."""
    app = FastAPI()

    @app.get("/")
    async def empty() -> int:
        return 0

    if name == "installed":
        install(app, settings=microos.Settings.local())
    async with app.router.lifespan_context(app):
        while line := await asyncio.to_thread(sys.stdin.readline):
            until = time.perf_counter() + float(line.split()[1])
            latencies: list[float] = []
            cpu_before = time.process_time()  # This includes the node's thread.
            while (started := time.perf_counter()) < until:
                await request_empty(app)
                latencies.append(time.perf_counter() - started)
                if len(latencies) % 100 == 0:
                    await asyncio.sleep(0)  # Work that was left to the event loop counts too.
            _harness.print_round(_harness.summarize(latencies, time.process_time() - cpu_before))


# The main process.


def benchmark(claims: Sequence[Claim], options: Options) -> list[Comparison]:
    folder = Path(tempfile.mkdtemp(prefix="microos-bench-"))  # A failed run leaves its logs here.
    with ExitStack() as stack:
        shops: dict[str, Shop] = {}
        sides: dict[str, Side] = {}
        for side in _harness.sides_of(claims):
            name, operation = side.split(":")
            if operation == "empty":
                sides[side] = _harness.worker(stack, folder, __file__, name)
                continue
            if name not in shops:
                shops[name] = Shop(stack, folder, name)
                # One at a time, because uvicorn kills workers that start too slowly.
                shops[name].wait_ready()
            sides[side] = shops[name] if operation == "orders" else shops[name].reads
        time.sleep(5.0)  # Let the startup's background work end.
        results = _harness.measure(claims, sides, options.rounds, options.seconds)
    shutil.rmtree(folder)
    return results


def main() -> int:
    if sys.argv[1:2] == ["--worker"]:
        uvloop.run(serve_empty_rounds(sys.argv[2]))
        return 0
    description = "Compare the README's example with the same application on Redis and taskiq."
    options = _harness.parse_options(description, 1.0, [claim.name for claim in CLAIMS])
    extend_path()
    packages = ("redis", "hiredis", "taskiq", "taskiq-redis", "fastapi", "uvicorn", "httptools")
    try:
        about = _harness.machine(
            _redis.version(), *(f"{each} {version(each)}" for each in packages)
        )
    except (FileNotFoundError, PackageNotFoundError) as error:
        print(f"a peer is not installed ({error}); run `make chart`", file=sys.stderr)
        return 1
    found = benchmark([claim for claim in CLAIMS if claim.name in options.selected], options)
    _harness.publish(found, options, about, "embedded_vs_peers.txt", CLAIMS)
    return 0


if __name__ == "__main__":
    sys.exit(main())
