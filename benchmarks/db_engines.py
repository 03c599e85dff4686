"""Tables on each database, compared with its client library used directly.

    python benchmarks/db_engines.py [--quick] [--json] [--save] [--only KIND]

    table  an asyncio application serves the database, and uses it through a table handle
    peer   the application uses the client library itself, with the same table and eight connections

| claim | operation, with 64 in flight | goal |
|---|---|---|
| `db.KIND.read` | read a pydantic model by its ID | 0.7 of the peer's rate |
| `db.KIND.create` | insert a new one | the same |
| `db.KIND.put` | replace one, which the peer does with an upsert | the same |
| `db.KIND.outbox` | commit and relay an event with a row; the peer inserts two rows | the same |

The peer is SQLAlchemy Core in autocommit mode: with asyncpg for PostgreSQL, and otherwise with the
synchronous driver in a thread pool. For Elasticsearch it is `AsyncElasticsearch`, with a connection
and a request for each operation in flight. Run `tests/support/servers/fetch` to download the
servers. `db_overhead.py` covers latency, searches, and a database that another process serves.
"""

import argparse
import asyncio
import sys
import tempfile
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from importlib import import_module
from itertools import count
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[1]))  # For `tests`.

import sqlalchemy as sa
from _harness import (
    Claim,
    Comparison,
    Side,
    Work,
    machine,
    measure,
    run,
    serve_rounds_with_asyncio,
    worker,
)
from elasticsearch import AsyncElasticsearch
from pydantic import BaseModel
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import microos.aio
from microos.db._backends.backend import NEVER
from microos.db._backends.search_engine import _hash
from tests.support.servers.databases import running
from tests.support.servers.programs import extend_path

RECORDS = 256
CONNECTIONS = 8
IN_FLIGHT = 64

OPERATIONS = {
    "sqlite": ("read", "create", "put"),
    "postgresql": ("read", "create", "put", "outbox"),
    "mariadb": ("read", "create", "put"),
    "elasticsearch": ("read", "create", "put"),
}


class Order(BaseModel):
    customer: str
    total: int
    note: str


ORDER = Order(customer="ann", total=12, note="x" * 60)

METADATA = sa.MetaData()
OUTBOX = microos.db.outbox_table(METADATA)
OWN_OUTBOX = microos.db.outbox_table(METADATA, "own_outbox")
INVOICES = sa.Table(
    "invoices",
    METADATA,
    sa.Column("id", sa.Integer, primary_key=True),
    sa.Column("cents", sa.Integer),
)


def key(number: int) -> str:
    return f"order-{number % RECORDS:04}"


def async_engine(url: str, **options: Any) -> Any:
    found = sa.make_url(url).set(drivername="postgresql+asyncpg")
    return create_async_engine(found, pool_size=CONNECTIONS, max_overflow=0, **options)


def commit_invoice(engine: Any, add_event: Callable[[AsyncSession, int], Awaitable[Any]]) -> Work:
    async def commit(number: int) -> None:
        async with AsyncSession(engine) as session, session.begin():
            await session.execute(INVOICES.insert(), {"cents": number})
            await add_event(session, number)

    return commit


async def serve(works: dict[str, Work]) -> None:
    await serve_rounds_with_asyncio(lambda operation: nullcontext(works[operation]))


async def table(kind: str, url: str) -> None:
    # The relayed events stay in memory, so that their fsyncs don't compete with the database's.
    settings = microos.Settings.local(kv={"require_data_dir": False})
    async with microos.aio.open(microos.Service("bench"), settings=settings) as node:
        await node.wait_ready(60.0)
        await node.db.serve("bench", url, threads=CONNECTIONS)
        orders, ids = node.db.table("orders", Order, database="bench"), count()
        for number in range(RECORDS):
            await orders.put(key(number), ORDER)
        works: dict[str, Work] = {
            "read": lambda number: orders.read(key(number)),
            "create": lambda _: orders.create(f"table-{next(ids)}", ORDER),
            "put": lambda number: orders.put(key(number), ORDER),
        }
        if "outbox" in OPERATIONS[kind]:
            engine, placed = async_engine(url), node.events.topic("order.placed", Order)
            async with engine.begin() as connection:
                await connection.run_sync(METADATA.create_all)
            outbox = await node.db.outbox(engine, OUTBOX)
            works["outbox"] = commit_invoice(
                engine, lambda session, n: outbox.publish(session, placed, ORDER, key=key(n))
            )
        await serve(works)


async def sqlalchemy_peer(kind: str, url: str) -> None:
    driver = {"postgresql": "postgresql+psycopg", "mariadb": "mysql+pymysql"}.get(kind, kind)
    engine = sa.create_engine(
        sa.make_url(url).set(drivername=driver),
        pool_size=CONNECTIONS,
        isolation_level="AUTOCOMMIT",
        pool_reset_on_return=None,
    )
    orders = sa.Table("orders", sa.MetaData(), autoload_with=engine)
    select = sa.select(orders.c._data).where(orders.c._id == sa.bindparam("id"))
    insert = import_module(f"sqlalchemy.dialects.{engine.name}").insert(orders)
    changed = ("_version", "_data", *Order.model_fields)
    if kind == "mariadb":
        upsert = insert.on_duplicate_key_update({name: insert.inserted[name] for name in changed})
    else:
        values = {name: insert.excluded[name] for name in changed}
        upsert = insert.on_conflict_do_update(index_elements=["_id"], set_=values)
    plain, ids, threads = orders.insert(), count(), ThreadPoolExecutor(CONNECTIONS)
    pool = async_engine(url, isolation_level="AUTOCOMMIT") if kind == "postgresql" else None

    def execute_here(statement: Any, values: dict[str, Any]) -> Any:
        with engine.connect() as connection:
            result = connection.execute(statement, values)
            return result.scalar() if result.returns_rows else None

    async def execute(statement: Any, values: dict[str, Any]) -> Any:
        if pool is None:
            loop = asyncio.get_running_loop()
            return await loop.run_in_executor(threads, execute_here, statement, values)
        async with pool.connect() as connection:
            result = await connection.execute(statement, values)
            return result.scalar() if result.returns_rows else None

    def row(id: str) -> dict[str, Any]:
        times = {"_version": next(ids) + 1, "_created": 1, "_expires": NEVER}
        return {"_id": id, **times, "_data": ORDER.model_dump_json(), **ORDER.model_dump()}

    async def read(number: int) -> Order:
        return Order.model_validate_json(await execute(select, {"id": key(number)}))

    def add_event(session: AsyncSession, number: int) -> Awaitable[Any]:
        event = {"id": key(number), "topic": 1, "record": ORDER.model_dump_json().encode()}
        return session.execute(OWN_OUTBOX.insert(), event)

    works: dict[str, Work] = {
        "read": read,
        "create": lambda _: execute(plain, row(f"peer-{next(ids)}")),
        "put": lambda number: execute(upsert, row(key(number))),
    }
    if "outbox" in OPERATIONS[kind]:
        works["outbox"] = commit_invoice(async_engine(url), add_event)
    await serve(works)


async def elasticsearch_peer(kind: str, url: str) -> None:
    index, ids = "microos-orders", count()
    hashes = [_hash(key(number)) for number in range(RECORDS)]

    def document(id: str) -> dict[str, Any]:
        times = {"_written": next(ids) + 1, "_created": 1, "_expires": NEVER}
        return {"_key": id, **times, "_data": ORDER.model_dump_json(), **ORDER.model_dump()}

    async def read(number: int) -> Order:
        found = await client.get(index=index, id=hashes[number % RECORDS])
        return Order.model_validate_json(found["_source"]["_data"])

    def create(_: int) -> Awaitable[Any]:
        id = f"peer-{next(ids)}"
        return client.create(index=index, id=id, document=document(id))

    def put(number: int) -> Awaitable[Any]:
        return client.index(
            index=index, id=hashes[number % RECORDS], document=document(key(number))
        )

    address = url.replace(kind, "http", 1)
    async with AsyncElasticsearch(address, connections_per_node=IN_FLIGHT) as client:
        await serve({"read": read, "create": create, "put": put})


PEERS = {
    **dict.fromkeys(("sqlite", "postgresql", "mariadb"), sqlalchemy_peer),
    "elasticsearch": elasticsearch_peer,
}


def compare(
    kind: str, rounds: int, seconds: float, report: Callable[[str], None]
) -> list[Comparison]:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="microos-bench-")))
        url = f"sqlite:///{folder}/bench.db"
        if kind != "sqlite":
            url = stack.enter_context(running(kind)).url
        ours = worker(stack, folder, __file__, "table", kind, url)
        ours.for_operation("read").round(1, 0.1)  # The peer needs its tables and records.
        peer = worker(stack, folder, __file__, "peer", kind, url)
        claims, sides = list[Claim](), dict[str, Side]()
        for name in OPERATIONS[kind]:
            claims.append(Claim(f"db.{kind}.{name}", f"table {name}", f"client {name}", IN_FLIGHT))
            sides[f"table {name}"] = ours.for_operation(name)
            sides[f"client {name}"] = peer.for_operation(name)
        return measure(claims, sides, rounds, seconds, report)


def main() -> int:
    if sys.argv[1:2] == ["--worker"]:
        side, kind, url = sys.argv[2:]
        asyncio.run((table if side == "table" else PEERS[kind])(kind, url))
        return 0
    extend_path()
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--only", choices=OPERATIONS, help="measure only this database")
    only = parser.parse_known_args()[0].only

    def benchmark(rounds: int, seconds: float, report: Callable[[str], None]) -> list[Comparison]:
        kinds = [only] if only else OPERATIONS
        return [found for kind in kinds for found in compare(kind, rounds, seconds, report)]

    about = machine(f"SQLAlchemy {sa.__version__}")
    description = "Compare tables with the databases' client libraries."
    return run(description, "db_engines.txt", about, benchmark, parents=[parser])


if __name__ == "__main__":
    sys.exit(main())
