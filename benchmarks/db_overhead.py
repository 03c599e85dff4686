"""The overhead of database reads and searches through a node, compared with the bare driver.

    python benchmarks/db_overhead.py [--quick] [--json] [--save]

    node    another process serves the database, and this one reads through a table handle
    driver  the application uses `sqlite3` or `psycopg` directly, in eight worker threads

| claim | operation | goal for the node |
|---|---|---|
| `db.KIND.read.1` | read a 100-byte record | adds at most 0.5 ms to the median |
| `db.KIND.read.64` | the same, 64 concurrently | at least 60% of the driver's throughput |
| `db.sqlite.search.1` | find 100 of 100,000 records by a field | a median of at most 50 ms |

Both sides use the same SQLite file or PostgreSQL server, and both decode what they read. Run
`tests/support/servers/fetch` to download PostgreSQL. `db_engines.py` covers the other deployment,
in which an application serves its own database.
"""

import json
import shutil
import sqlite3
import sys
import tempfile
import threading
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[1]))  # For `tests`.

from _harness import (
    Claim,
    Comparison,
    Side,
    always,
    free_ports,
    machine,
    measure,
    run,
    serve_rounds_with_trio,
    server,
    worker,
)

from microos.db._backends.backend import NEVER, RowWrite, StoredRow, open_backend
from tests.support.servers.databases import running
from tests.support.servers.programs import extend_path

RECORDS = 1000
RECORD: dict[str, str | int] = {"customer": "ann", "total": 12, "note": "x" * 60}
THREADS = 8

CUSTOMERS, ORDERS = 1000, 100
"""The search table has `ORDERS` orders for each customer."""

KINDS = ("sqlite", "postgresql")

READS = [
    Claim(f"db.{kind}.read.{in_flight}", f"{kind} by node", f"{kind} driver", in_flight)
    for kind in KINDS
    for in_flight in (1, 64)
]
CLAIMS = (*READS, Claim("db.sqlite.search.1", "search by node", "search by driver", 1))


@dataclass
class Order:
    """A record in the search table."""

    customer: str
    total: int


def key(number: int) -> str:
    return f"order-{number % RECORDS:04}"


def customer(number: int) -> str:
    return f"customer-{number % CUSTOMERS:03}"


def write_orders(url: str) -> None:
    """Populate the search table."""
    backend = open_backend(url, 1)
    backend.prepare("found", {"customer": "text"})
    for first in range(0, CUSTOMERS * ORDERS, CUSTOMERS):
        backend.write(
            [
                RowWrite(
                    "found",
                    StoredRow(key, 1, 1, NEVER, json.dumps({"customer": customer(n), "total": n})),
                    {"customer": customer(n)},
                    0,
                )
                for n in range(first, first + CUSTOMERS)
                for key in [f"order-{n:06}"]
            ]
        )
    backend.close()


def serving(port: str, url: str) -> None:
    import trio

    import microos

    async def main() -> None:
        settings = microos.Settings.load(bind=f"127.0.0.1:{port}")
        async with microos.open(settings=settings) as node:
            await node.wait_ready(60.0)
            await node.db.serve("bench", url, threads=THREADS)
            print("ready", flush=True)
            await trio.sleep_forever()

    trio.run(main)


def node(port: str, operation: str) -> None:
    import trio

    import microos

    async def main() -> None:
        async with microos.open(seeds=[f"127.0.0.1:{port}"], client=True) as node:
            table = node.db.table("orders", dict[str, str | int], database="bench")
            found = node.db.table("found", Order, database="bench")

            async def read(number: int) -> object:
                return await table.read(key(number))

            async def search(number: int) -> None:
                page = await found.search(customer=customer(number), limit=ORDERS)
                assert len(page) == ORDERS

            if operation == "read":
                for number in range(RECORDS):
                    await table.put(key(number), RECORD)
            await serve_rounds_with_trio(always(read if operation == "read" else search))

    trio.run(main)


def driver(url: str, operation: str) -> None:
    import psycopg
    import trio

    local = threading.local()
    is_sqlite = url.startswith("sqlite")
    place = "?" if is_sqlite else "%s"
    if operation == "read":
        select, value = f"SELECT _data FROM orders WHERE _id = {place}", key
    else:
        select, value = f"SELECT _data FROM found WHERE customer = {place}", customer

    def connect() -> Any:
        if is_sqlite:
            return sqlite3.connect(url.removeprefix("sqlite:///"))
        return psycopg.connect(url, autocommit=True)

    def read_records(value: str) -> object:
        if not hasattr(local, "connection"):
            local.connection = connect()
        return [json.loads(data) for (data,) in local.connection.execute(select, (value,))]

    async def main() -> None:
        limiter = trio.CapacityLimiter(THREADS)

        async def read(number: int) -> object:
            return await trio.to_thread.run_sync(read_records, value(number), limiter=limiter)

        await serve_rounds_with_trio(always(read))

    trio.run(main)


WORKERS: dict[str, Callable[..., None]] = {"serving": serving, "node": node, "driver": driver}


def benchmark(rounds: int, seconds: float, report: Callable[[str], None]) -> list[Comparison]:
    extend_path()
    folder = Path(tempfile.mkdtemp(prefix="microos-bench-"))
    try:
        with ExitStack() as stack:
            urls = (f"sqlite:///{folder}/bench.db", stack.enter_context(running("postgresql")).url)
            sides: dict[str, Side] = {}
            for kind, url, port in zip(KINDS, urls, map(str, free_ports(2)), strict=True):
                inner = folder / kind
                inner.mkdir()
                server(stack, inner, __file__, "serving", port, url)
                # The `node` worker writes the records first, and `driver` reads the same ones.
                by_node = worker(stack, inner, __file__, "node", port, "read")
                by_node.round(1, 0.1)
                sides[f"{kind} by node"] = by_node
                sides[f"{kind} driver"] = worker(stack, inner, __file__, "driver", url, "read")
                if kind == "sqlite":
                    write_orders(url)
                    found = folder / "search"
                    found.mkdir()
                    by_node = worker(stack, found, __file__, "node", port, "search")
                    sides["search by node"] = by_node
                    sides["search by driver"] = worker(
                        stack, found, __file__, "driver", url, "search"
                    )
            return measure(CLAIMS, sides, rounds, seconds, report)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def main() -> int:
    if sys.argv[1:2] == ["--worker"]:
        WORKERS[sys.argv[2]](*sys.argv[3:])
        return 0
    about = machine(f"SQLite {sqlite3.sqlite_version}")
    return run("Measure the overhead of database access.", "db_overhead.txt", about, benchmark)


if __name__ == "__main__":
    sys.exit(main())
