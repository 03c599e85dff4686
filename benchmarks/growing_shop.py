"""Hold a durable key and a reminder for each of a million orders, with PostgreSQL as the way out.

    python benchmarks/growing_shop.py [--count 1000000] [--quota MIB] [--save]

    shop, a client ─▶ PostgreSQL, with the buckets and the outbox ─▶ member, which relays and works

Each order has a durable key of 200 bytes, and a reminder with an ID that is due in a day. The first
fifth of the reminders must fill their share of `task.quota`, so give a small run a small quota. The
benchmark fails unless the member's memory stays level from then on, the keys read back, new tasks
run, and a reminder that is waiting in the table can be cancelled. PostgreSQL runs without
fsync, so the rates are optimistic.

This needs Linux, because the peaks come from /proc, and `tests/support/servers/fetch`.
"""

import argparse
import asyncio
import re
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[1]))  # For `tests`.

import _goals
import sqlalchemy as sa
from _chart import RESULTS
from _harness import HOST, free_ports, machine, running, wait_listening

import microos.aio
from tests.support.servers import databases
from tests.support.servers.programs import extend_path

RESULT = RESULTS / "growing_shop.txt"
STAGES = 5
BATCH_SIZE = 1000
DAY = 86_400
PATIENCE = 120.0

GROWTH_MAX = 1.15
"""How much more memory the member may need for five times the orders."""

PROMPT = 2.0
"""The most seconds that a new task or a cancellation should take."""

OUTBOX = microos.db.outbox_table(sa.MetaData())
service = microos.Service("shop")


@service.task
async def remind(number: int) -> int:
    return number


def value_of(number: int) -> bytes:
    return f"{number:0200}".encode()


def peak_of(pid: int) -> int:
    (kib,) = re.findall(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    return int(kib) // 1024


async def serve(address: str, url: str, quota: str) -> None:
    settings = microos.Settings.lan(
        bind=address, data_dir="data", kv={"backend": url}, task={"quota": int(quota)}
    )
    async with microos.aio.open(service, settings=settings) as node:
        await node.wait_ready(PATIENCE)
        await node.db.outbox(url, OUTBOX)
        await asyncio.Event().wait()


class Shop:
    """Places orders and checks on them, from a client."""

    def __init__(self, node: microos.Node, outbox: microos.db.Outbox, engine: sa.Engine) -> None:
        self.tasks = node.tasks
        self.orders = node.kv.bucket("orders", bytes, durable=True, ttl=DAY)
        self.outbox = outbox
        self.engine = engine

    async def place(self, numbers: range) -> None:
        """Store the orders' keys and reminders, and wait until the relay has dealt with them."""

        def add_reminders(batch: range) -> None:
            calls = [(number,) for number in batch]
            ids = [f"remind-{number}" for number in batch]
            with self.engine.begin() as connection:
                self.outbox.enqueue_many(connection, remind, calls, ids=ids, delay=DAY)

        for start in range(0, len(numbers), BATCH_SIZE):
            batch = numbers[start : start + BATCH_SIZE]
            values = {f"order-{number}": value_of(number) for number in batch}
            await asyncio.gather(
                self.orders.put_many(values, timeout=PATIENCE),
                asyncio.to_thread(add_reminders, batch),
            )
        # Tasks with an ID move in order, so this one has to wait for all of the reminders.
        await self.run_through_outbox(f"after-{numbers.stop}", timeout=3 * PATIENCE)

    async def run_directly(self, id: str) -> None:
        handle = await self.tasks.enqueue(remind, 0, id=id)
        await handle.result(timeout=PATIENCE)

    async def run_through_outbox(self, id: str, timeout: float = PATIENCE) -> None:
        with self.engine.begin() as connection:
            id = self.outbox.enqueue(connection, remind, 0, id=id)
        await self.tasks.get(id, remind).result(timeout=timeout)

    async def cancel(self, id: str) -> None:
        waiting = self.tasks.get(id, remind)
        before = (await waiting.status()).state
        await waiting.cancel()
        after = (await waiting.status()).state
        if (before, after) != ("scheduled", "cancelled"):
            sys.exit(f"{id} was {before}, and is {after} after its cancellation")

    async def check_keys(self, count: int) -> None:
        """Read about a thousand keys, from all over the range."""
        numbers = range(0, count, max(1, count // BATCH_SIZE))
        expected = {f"order-{number}": value_of(number) for number in numbers}
        if await self.orders.get_many(list(expected), timeout=PATIENCE) != expected:
            sys.exit("some keys didn't read back")

    def rows(self) -> int:
        with self.engine.connect() as connection:
            return connection.execute(sa.select(sa.func.count()).select_from(OUTBOX)).scalar_one()


async def measure(shop: Shop, count: int, pid: int, report: Callable[[str], None]) -> None:
    report("  orders  in the outbox  orders/s  member's peak RSS in MiB")
    peaks = []
    for stage in range(STAGES):
        numbers = range(count * stage // STAGES, count * (stage + 1) // STAGES)
        started = time.monotonic()
        await shop.place(numbers)
        per_second = len(numbers) / (time.monotonic() - started)
        peaks.append(peak_of(pid))
        rows = shop.rows()
        report(f"{numbers.stop:8}{rows:15}{per_second:10.0f}{peaks[-1]:26}")
        if rows <= 1:
            sys.exit("the reminders haven't filled their share; raise --count, or lower --quota")
    await shop.check_keys(count)

    report("")
    operations: dict[str, tuple[Callable[[str], Awaitable[Any]], str]] = {
        "run a task with an ID, directly": (shop.run_directly, "direct"),
        "run a task with an ID, through the outbox": (shop.run_through_outbox, "relayed"),
        "run a task without an ID, through the outbox": (shop.run_through_outbox, ""),
        "look up and cancel a waiting reminder": (shop.cancel, f"remind-{count // 2}"),
    }
    for label, (operation, id) in operations.items():
        started = time.monotonic()
        await operation(id)
        seconds = time.monotonic() - started
        verdict = f"  goal: at most {PROMPT:g} s{_goals.MARK}" if seconds > PROMPT else ""
        report(f"{label:46}{seconds * 1000:6.0f} ms{verdict}")
    if peak_of(pid) > GROWTH_MAX * peaks[0]:
        sys.exit("the member's memory grows with the orders")
    report("")
    report("The keys read back, and the member's memory stayed level.")


async def run_shop(
    address: str, url: str, engine: sa.Engine, count: int, pid: int, report: Callable[[str], None]
) -> None:
    settings = microos.Settings.lan(
        bind=f"{HOST}:0", seeds=[address], client=True, kv={"backend": url}
    )
    async with microos.aio.open(microos.Service("shop"), settings=settings) as node:
        await node.wait_ready(PATIENCE)
        # Let the member win the relay's election, so that its memory includes the relay's.
        await (await node.tasks.enqueue(remind, 0)).result(timeout=PATIENCE)
        await asyncio.sleep(3)
        outbox = await node.db.outbox(engine, OUTBOX)
        await measure(Shop(node, outbox, engine), count, pid, report)


def main() -> None:
    default_quota = microos.Settings().task.quota // 2**20
    parser = argparse.ArgumentParser(description="Hold a shop's keys and reminders in PostgreSQL.")
    parser.add_argument("--count", type=int, default=1_000_000, help="the number of orders")
    parser.add_argument("--quota", type=int, default=default_quota, help="`task.quota`, in MiB")
    parser.add_argument("--save", action="store_true", help=f"write results/{RESULT.name}")
    options = parser.parse_args()
    extend_path()
    lines: list[str] = []

    def report(line: str) -> None:
        lines.append(line)
        print(line, flush=True)

    report(machine())
    report("")
    with databases.running("postgresql") as server, ExitStack() as stack:
        engine = sa.create_engine(sa.make_url(server.url).set(drivername="postgresql+psycopg"))
        stack.callback(engine.dispose)
        OUTBOX.create(engine)
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="microos-bench-")))
        (port,) = free_ports(1)
        address = f"{HOST}:{port}"
        command = [sys.executable, __file__, "--worker", address, server.url]
        member = running([*command, str(options.quota * 2**20)], folder / "member")
        pid = stack.enter_context(member).pid
        wait_listening([str(port)], folder)
        asyncio.run(run_shop(address, server.url, engine, options.count, pid, report))
    _goals.report(RESULT.stem, "\n".join(lines))
    if options.save:
        RESULT.write_text("\n".join([*lines, ""]), encoding="utf-8")


if __name__ == "__main__":
    if sys.argv[1:2] == ["--worker"]:
        asyncio.run(serve(*sys.argv[2:]))
    else:
        main()
