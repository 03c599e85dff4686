"""Fill each quota of a cluster with a shop's orders, and print the traffic at which that happens.

    python benchmarks/ceilings.py [--save]

An order has a durable key of 200 bytes, a reminder with an ID, a session of 500 bytes and three
events of 200 bytes. All of them are kept for a day, so a quota that holds N orders is full at N
orders a day. The last row is the rate of complete orders that three voters and a client reach
on this machine.
"""

import asyncio
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from itertools import count
from pathlib import Path

from _chart import RESULTS
from _harness import HOST, free_ports, machine, running, wait_listening

import microos
import microos.aio

DAY = 86_400
PATIENCE = 120.0
BATCH_SIZE = 500
EVENT_SAMPLE = 32 * 2**20
"""Retention raises no error, so we fill a topic's quota of this size instead, and scale up."""

IN_FLIGHT = 64
SECONDS = 15.0

shop = microos.Service("shop")


@shop.task
async def remind(order: str) -> None: ...


def order_ids(first: int, size: int) -> list[str]:
    return [f"order-{number:018}" for number in range(first, first + size)]


async def capacity(store: Callable[[list[str]], Awaitable[object]]) -> tuple[int, Exception]:
    """Return how many orders fit, to within a batch, and the error that follows."""
    for stored in count(0, BATCH_SIZE):
        try:
            await store(order_ids(stored, BATCH_SIZE))
        except microos.MicroosError as error:
            cause = error.__cause__ or error  # A batch may have been stored in part.
            if not isinstance(cause, microos.LimitError):
                raise
            return stored, cause
    raise AssertionError


async def fill_quotas(folder: Path) -> list[tuple[str, int, object]]:
    """Return what fills, with how many orders, and what the user sees."""
    async with microos.aio.open(shop, settings=microos.Settings.local(data_dir=folder)) as node:
        await node.wait_ready(PATIENCE)
        orders = node.kv.bucket("orders", bytes, durable=True, ttl=DAY)
        sessions = node.kv.bucket("sessions", bytes, ttl=DAY)
        placed = node.events.topic("order.placed", bytes)
        policy = await node.events.retention(quotas={"order.placed": EVENT_SAMPLE})

        async def publish(ids: list[str]) -> None:
            await asyncio.gather(*[placed.publish(bytes(200), key=id) for id in ids * 3])

        reminders = await capacity(
            lambda ids: node.tasks.enqueue_many(
                remind, [(id,) for id in ids], ids=ids, delay=DAY, timeout=PATIENCE
            )
        )
        keys = await capacity(
            lambda ids: orders.put_many(dict.fromkeys(ids, bytes(200)), timeout=PATIENCE)
        )
        logins = await capacity(
            lambda ids: sessions.put_many(dict.fromkeys(ids, bytes(500)), timeout=PATIENCE)
        )
        sample, _ = await capacity(publish)
        return [
            ("waiting tasks", *reminders),
            ("durable keys", *keys),
            ("sessions in memory", *logins),
            ("task IDs", microos.Settings().task.remembered_ids, "a setting, which isn't measured"),
            ("events", sample * policy.size // EVENT_SAMPLE, "the oldest are removed"),
        ]


async def orders_per_second(seeds: list[str]) -> float:
    settings = microos.Settings.lan(bind=f"{HOST}:0", seeds=seeds, client=True)
    async with microos.aio.open(settings=settings) as node:
        await node.wait_ready(PATIENCE)
        orders = node.kv.bucket("orders", bytes, durable=True, ttl=DAY)
        sessions = node.kv.bucket("sessions", bytes, ttl=DAY)
        placed = node.events.topic("order.placed", bytes)
        await orders.put("first", b"", timeout=PATIENCE)
        await asyncio.sleep(10.0)  # Let all three members become voters.
        numbers = count()
        until = time.monotonic() + SECONDS

        async def place_orders() -> None:
            while time.monotonic() < until:
                (id,) = order_ids(next(numbers), 1)
                await sessions.put(id, bytes(500))
                await orders.put(id, bytes(200))
                await node.tasks.enqueue(remind, id, id=id, delay=DAY)
                for _ in range(3):
                    await placed.publish(bytes(200), key=id)

        await asyncio.gather(*[place_orders() for _ in range(IN_FLIGHT)])
        return next(numbers) / (time.monotonic() - until + SECONDS)


async def serve(address: str, *seeds: str) -> None:
    settings = microos.Settings.lan(bind=address, seeds=seeds, data_dir="data", bootstrap_expect=3)
    async with microos.aio.open(shop, settings=settings):
        await asyncio.Event().wait()


def main() -> None:
    lines = [machine(), "", "what fills              orders  per second  then"]
    with tempfile.TemporaryDirectory(prefix="microos-bench-") as name, ExitStack() as stack:
        folder = Path(name)
        for label, orders, outcome in asyncio.run(fill_quotas(folder / "alone")):
            lines.append(f"{label:20}{orders:10}{orders / DAY:12.1f}  {outcome}")

        ports = list(map(str, free_ports(3)))
        seeds = [f"{HOST}:{port}" for port in ports]
        for port, address in zip(ports, seeds, strict=True):
            command = [sys.executable, __file__, "--worker", address, *seeds]
            stack.enter_context(running(command, folder / port))
        wait_listening(ports, folder)
        lines.append(f"{'one Raft group':30}{asyncio.run(orders_per_second(seeds)):12.0f}")

    print(*lines, sep="\n")
    if "--save" in sys.argv:
        (RESULTS / "ceilings.txt").write_text("\n".join([*lines, ""]), encoding="utf-8")


if __name__ == "__main__":
    if sys.argv[1:2] == ["--worker"]:
        asyncio.run(serve(*sys.argv[2:]))
    else:
        main()
