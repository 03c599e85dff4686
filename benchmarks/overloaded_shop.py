"""The goodput of the README's example at twice its capacity and afterward, beside Redis and taskiq.

    python benchmarks/overloaded_shop.py [--side microos|redis] [--quick | --save] [CASE...]

The cases `one` and `three` are that many machines, each with a data directory and two uvicorn
workers (`_shop.py`). `wsgi` is one machine with Flask under two gunicorn workers
(`_shop_on_flask.py`). All of them have their server's default listen queue. The peer has one
uvicorn, a taskiq worker, and a Redis server that syncs each write to disk (`_shop_on_redis.py`).
Nothing sheds its requests, so it gets a short listen queue instead.

Customers open a connection for each order, and give up after five seconds. A failure counts as
uncertain unless the response was 429 or 503, or the customer never got a connection.

A case takes about 80 seconds on each side. `_goodput.py` explains the method.
"""

import asyncio
import os
import random
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from urllib.request import urlopen

sys.path.append(str(Path(__file__).parents[1]))  # For `tests`.

import _goodput
import _harness
import _redis
import aiohttp
from _goodput import OK, OURS, Phase, Request, Row, Trial
from _harness import HOST
from _members import wait_for_members

from microos._admin.web.listener import BACKLOG
from tests.support.processes import eventually, free_port
from tests.support.resource_usage import confined_to
from tests.support.servers.programs import extend_path

PHASES = [
    Phase("before", load=0.6, seconds=5),
    Phase("peak", load=2.0, seconds=30, goal=0.8),
    Phase("after", load=0.6, seconds=15, goal=0.95),
]
LOG_LINES_MAX = 500

SIDES = {"one": [OURS, "redis"], "three": [OURS], "wsgi": [OURS]}

CLUSTER = "spike"
WORKERS = 2
ITEMS = 1000
START_TIMEOUT = 120.0

PATIENCE = aiohttp.ClientTimeout(total=5.0, sock_connect=4.9, ceil_threshold=60.0)
"""Connecting times out first, which tells us that the order was never sent.

aiohttp would round a timeout above the threshold up to a full second.
"""

REJECTIONS = ("status 429", "status 503", "ConnectionTimeoutError", "ClientConnectorError")


# The servers.


def start(trial: Trial, name: str, arguments: Sequence[str], variables: Mapping[str, str]) -> None:
    environment = {**os.environ, **variables, "SHIPMENTS": str(trial.folder / "shipments")}
    benchmarks = Path(__file__).parent
    environment["PYTHONPATH"] = f"{benchmarks}{os.pathsep}{benchmarks.parent}"
    command = [sys.executable, "-m", *arguments]
    trial.stack.enter_context(_harness.running_group(command, trial.folder / name, environment))


def serve(trial: Trial, module: str, machines: Sequence[Mapping[str, str]]) -> list[int]:
    """Start a uvicorn with each of these environments, and return their ports once they serve."""
    command = ["uvicorn", f"{module}:app", f"--workers={WORKERS}", "--no-access-log"]
    # By default, uvicorn kills a worker that takes five seconds to start or to respond.
    command.append("--timeout-worker-healthcheck=60")
    if trial.side != OURS:
        command.append(f"--backlog={BACKLOG}")
    ports = [free_port() for _ in machines]
    for port, variables in zip(ports, machines, strict=True):
        start(trial, f"uvicorn-{port}", [*command, f"--port={port}"], variables)

    def have_started() -> bool:
        logs = [log.read_bytes() for log in trial.folder.glob("uvicorn-*/log")]
        return all(log.count(b"Application startup complete") >= WORKERS for log in logs)

    eventually(have_started, f"all workers have started; see {trial.folder}", timeout=START_TIMEOUT)
    return ports


def serve_flask(trial: Trial, variables: Mapping[str, str]) -> list[int]:
    """Start gunicorn with this environment, and return its port once it serves."""
    port = free_port()
    command = ["gunicorn", "_shop_on_flask:app", f"--workers={WORKERS}", f"--bind={HOST}:{port}"]
    start(trial, "gunicorn", command, variables)

    def is_ready() -> bool:
        with suppress(OSError), urlopen(f"http://{HOST}:{port}/microos/health/ready", timeout=5):
            return True
        return False

    eventually(is_ready, f"the site is ready; see {trial.folder}", timeout=START_TIMEOUT)
    return [port]


def start_on_microos(trial: Trial) -> list[int]:
    count = 3 if trial.case == "three" else 1
    seeds = [f"127.0.0.{number + 1}:{free_port()}" for number in range(count)]
    shared = {"MICROOS_DATA_DIR": "data", "MICROOS_CLUSTER": CLUSTER}
    if count > 1:
        shared |= {"MICROOS_SEEDS": ",".join(seeds), "MICROOS_PRESET": "lan"}
    machines = [shared | {"MICROOS_BIND": seed} for seed in seeds]
    is_wsgi = trial.case == "wsgi"
    ports = serve_flask(trial, machines[0]) if is_wsgi else serve(trial, "_shop", machines)
    wait_for_members(seeds, CLUSTER, trial.folder)
    return ports


def start_on_redis(trial: Trial) -> list[int]:
    if find_spec("taskiq_redis") is None:
        raise SystemExit("needs taskiq-redis: pip install --group bench")
    port = _redis.start(trial.stack, trial.folder, _redis.FSYNC_ALWAYS)
    variables = {"REDIS_URL": f"redis://{HOST}:{port}"}
    worker = ["taskiq", "worker", "_shop_on_redis:broker", "--workers=1", "--log-level=ERROR"]
    start(trial, "taskiq", worker, variables)
    return serve(trial, "_shop_on_redis", [variables])


# The customers.


async def closed_loop_rate(order: Request, customers: int, seconds: float) -> float:
    started = time.monotonic()
    kinds: list[str] = []

    async def keep_ordering() -> None:
        while (now := time.monotonic()) < started + seconds:
            kinds.append(await order(now))

    await asyncio.gather(*(keep_ordering() for _ in range(customers)))
    if failed := len(kinds) - kinds.count(OK):
        # A capacity that is too low would flatter the goodput.
        _harness.report_progress(f"{failed} of {len(kinds)} orders failed before the spike")
    return kinds.count(OK) / (time.monotonic() - started)


async def spike(trial: Trial, ports: Sequence[int]) -> list[Row]:
    choices = random.Random(_harness.SEED)
    shipments = trial.folder / "shipments"

    async def order(due: float) -> str:
        url = f"http://{HOST}:{choices.choice(ports)}/orders"
        body = {"item": f"item{choices.randrange(ITEMS)}"}
        try:
            async with session.post(url, json=body) as response:
                return OK if response.status == 200 else f"status {response.status}"
        except (TimeoutError, aiohttp.ClientError) as error:
            return type(error).__name__

    connector = aiohttp.TCPConnector(limit=0, force_close=True)
    async with aiohttp.ClientSession(connector=connector, timeout=PATIENCE) as session:
        await closed_loop_rate(order, customers=1, seconds=3.0)  # Warm up.
        capacity = await closed_loop_rate(order, customers=96, seconds=6.0)
        if not capacity:
            raise RuntimeError(f"no order has succeeded; see {trial.folder}")
        await asyncio.sleep(3.0)  # The phases begin after a lull, in which the tasks catch up.
        logs = _goodput.Logs(trial.folder)
        shipped_before = shipments.stat().st_size
        outcomes = await _goodput.offer(order, capacity, trial.shortened(PHASES))

    accepted = sum(each.kind == OK for ended in outcomes.values() for each in ended)
    shipped = shipments.stat().st_size - shipped_before
    return [
        *_goodput.judge(outcomes, capacity, is_uncertain=lambda kind: kind not in REJECTIONS),
        Row(f"orders: {accepted:,} succeeded, and {shipped:,} were shipped meanwhile"),
        *logs.judge(LOG_LINES_MAX),
    ]


def measure(trial: Trial) -> list[Row]:
    (trial.folder / "shipments").touch()
    with confined_to(_goodput.SERVER_CORES):
        ports = start_on_microos(trial) if trial.side == OURS else start_on_redis(trial)
    return asyncio.run(spike(trial, ports))


def main() -> int:
    extend_path()
    description = "Measure the goodput of the README's example during a spike, beside Redis."
    return _goodput.run(description, "overloaded_shop.txt", SIDES, list(SIDES), measure)


if __name__ == "__main__":
    sys.exit(main())
