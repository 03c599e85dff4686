"""A workflow with three steps, against DBOS on PostgreSQL.

    python benchmarks/sagas_vs_peers.py [--quick] [--rounds N] [--json] [--save]

| claim | microos stores the workflow on | workflows in flight |
|---|---|---|
| `workflow.1`, `workflow.32` | one daemon | 1 and 32 |
| `replicated.1`, `replicated.32` | three daemons | 1 and 32 |

Each side has one asyncio process, which starts a workflow, runs it and waits for its result. Each
step returns a pydantic model of 100 bytes. DBOS's workflow is called directly, which spares it the
polling of a queue, whereas ours goes through the queue. DBOS has one PostgreSQL server in every
row, and both sides sync each commit to the same disk.
"""

import shutil
import sys
import tempfile
from collections.abc import Callable
from contextlib import ExitStack, redirect_stdout
from importlib import import_module
from importlib.metadata import version
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1]))  # For `tests`.

import _harness
import uvloop
from _harness import Claim, Comparison, free_ports, worker
from tasks_vs_peers import ARGUMENT, TIMEOUT, Mail, connect, start_daemons

import microos
from tests.support.servers import databases
from tests.support.servers.programs import extend_path

STEPS = ("price", "charge", "ship")
CLAIMS = [
    Claim(f"{name}.{in_flight}", ours, "dbos", in_flight)
    for name, ours in (("workflow", "ours"), ("replicated", "ours-replicated"))
    for in_flight in (1, 32)
]


async def echo(value: Mail) -> Mail:
    return value


async def run_ours(seeds: str) -> None:
    service = microos.Service("sagas")

    @service.task
    async def workflow(value: Mail) -> Mail:
        task = microos.current_task()
        for name in STEPS:
            value = await task.step(name, echo, value)
        return value

    async with connect(seeds, service) as node:

        async def run(_: int) -> None:
            handle = await node.tasks.enqueue(workflow, ARGUMENT, timeout=TIMEOUT)
            assert await handle.result(timeout=TIMEOUT) == ARGUMENT

        await _harness.serve_rounds_with_asyncio(_harness.always(run))


async def run_dbos(url: str) -> None:
    dbos = import_module("dbos").DBOS  # Type checking doesn't install the peers.
    dbos(config={"name": "bench", "system_database_url": url, "sys_db_pool_size": 32})
    step = dbos.step()(echo)

    async def run_steps(value: Mail) -> Mail:
        for _ in STEPS:
            value = await step(value)
        return value

    workflow = dbos.workflow()(run_steps)
    with redirect_stdout(sys.stderr):  # The standard output is for the rounds.
        dbos.launch()

    async def run(_: int) -> None:
        assert await workflow(ARGUMENT) == ARGUMENT

    await _harness.serve_rounds_with_asyncio(_harness.always(run))


def benchmark(rounds: int, seconds: float, report: Callable[[str], None]) -> list[Comparison]:
    folder = Path(tempfile.mkdtemp(prefix="microos-bench-"))  # A failed run leaves its logs here.
    with ExitStack() as stack:
        postgresql = stack.enter_context(databases.running("postgresql", "-c", "fsync=on"))
        sides = {"dbos": worker(stack, folder, __file__, "dbos", postgresql.url)}
        for name, daemons in (("ours", 1), ("ours-replicated", 3)):
            seeds, _ = start_daemons(stack, folder, free_ports(daemons))
            sides[name] = worker(stack, folder, __file__, name, seeds)
        found = _harness.measure(CLAIMS, sides, rounds, seconds, report)
    shutil.rmtree(folder)
    return found


def main() -> int:
    if sys.argv[1:2] == ["--worker"]:
        _, _, name, address = sys.argv
        uvloop.run(run_dbos(address) if name == "dbos" else run_ours(address))
        return 0
    extend_path()
    about = _harness.machine(f"dbos {version('dbos')}")
    return _harness.run("Compare steps with DBOS.", "sagas_vs_peers.txt", about, benchmark)


if __name__ == "__main__":
    sys.exit(main())
