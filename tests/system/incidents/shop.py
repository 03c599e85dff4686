"""An asyncio application under steady load, into which the incident tests inject faults.

    python -m tests.system.incidents.shop --service shop [OPTIONS OF microos-node]

`--service shop` runs orders, stock, payments, mailer and invoicer, and generates the load.
`--service shipping` only runs shipping. A fault is active while a file with its name exists in the
directory `$FAULTS`, so faults don't depend on the cluster that they break.

Even without faults, the shop does what a naive monitor would mistake for trouble: it rejects
orders, sheds calls that are then retried, contends for a lock, and holds leadership indefinitely.
"""

import asyncio
import os
import signal
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from pydantic import BaseModel

import microos
import microos.aio
from microos import log, metrics
from microos._base.types import Address
from microos._cli.daemon import _settings_from, parser

orders = microos.Service("orders", version="1.0")
stock = microos.Service("stock", version="1.3")
payments = microos.Service("payments", version="2.1")
mailer = microos.Service("mailer", version="1.0")
invoicer = microos.Service("invoicer", version="1.0")
shipping = microos.Service("shipping", version="0.9")

SERVICES = {"shop": (orders, stock, payments, mailer, invoicer), "shipping": (shipping,)}

mishaps = metrics.Counter("shop_mishaps", "Harmless failures.", ["kind"])
logger = log.get("shop")
arrivals = count(1)


class Order(BaseModel):
    number: int
    item: str = "book"
    email: str = "ann@example.com"
    country: str = "DE"


def is_active(fault: str) -> bool:
    return Path(os.environ["FAULTS"], fault).exists()


@orders.rpc
async def place(order: Order) -> None:
    node = microos.aio.current_node()
    if order.number % 8 == 0:
        mishaps.labels("rejected").inc()
        raise microos.RejectedError(f"{order.item} is sold out")
    await node.call(take, order)
    await node.kv.bucket("orders", Order).put(str(order.number % 100), order)


@stock.rpc
async def take(order: Order) -> None:
    await asyncio.sleep(0.8 if is_active(f"slow-{os.getpid()}") else 0.005)


@payments.rpc
async def charge(order: Order) -> None:
    if is_active("failing-handler"):
        contact_bank()


def contact_bank() -> None:
    raise ConnectionError("the bank's certificate has expired")


@shipping.rpc
async def quote(order: Order) -> int:
    return 495


@mailer.on("order.placed", group="mailer", durable=True)
async def confirm(order: Order) -> None:
    if "@" not in order.email and is_active("poison-event"):
        raise ValueError("the address has no domain")


@invoicer.on("order.paid", group="invoicer", durable=True, attempts=1)
async def invoice(order: Order) -> None:
    if order.country != "DE" and is_active("dead-letter"):
        raise LookupError("no tax rate is configured")


@stock.leader_task
async def reorder() -> None:
    await asyncio.Event().wait()


@microos.middleware("handler")
async def shed(call: Any, proceed: Callable[[Any], Awaitable[Any]]) -> Any:
    if call.endpoint == "stock.take" and next(arrivals) % 12 == 0:
        mishaps.labels("retried").inc()
        raise microos.OverloadedError("try another instance", reason="rate_limit")
    return await proceed(call)


async def buy(node: Any, order: Order) -> None:
    for endpoint in (place, charge, quote):
        with suppress(microos.MicroosError):  # One broken service mustn't hide the others.
            await node.call(endpoint, order)


async def announce(node: Any, order: Order) -> None:
    for topic in ("order.placed", "order.paid"):
        await node.events.topic(topic, Order).publish(order, key=f"o-{order.number}")


async def count_inventory(node: Any, _: Order) -> None:
    async with node.sync.lock("inventory", wait=3600.0):
        await asyncio.sleep(0.05)
        while is_active(f"stuck-{os.getpid()}"):  # noqa: ASYNC110
            await asyncio.sleep(0.1)


async def schedule(node: Any, _: Order) -> None:
    async with node.sync.leader("scheduler"):
        await asyncio.Event().wait()


async def repeat(step: Callable[[Order], Awaitable[None]], interval: float) -> None:
    for number in count(1):
        try:
            await step(Order(number=number))
        except microos.MicroosError as error:
            logger.info("step failed", error=str(error))
        await asyncio.sleep(interval)


async def serve_http(address: Address) -> None:
    """Serve the node's HTTP application on a port that all workers share."""
    import uvicorn

    from microos.http import create_app

    server = uvicorn.Server(uvicorn.Config(create_app(), lifespan="off", log_level="warning"))
    with socket.create_server((address.host, address.port), reuse_port=True) as listener:
        await server._serve([listener])  # `serve` would take over the signal handlers.


async def main() -> None:
    arguments = parser()
    arguments.add_argument("--client", action="store_true")
    options = arguments.parse_args()
    given = _settings_from(options)
    given.pop("client", None)
    if options.client:
        del given["data_dir"]
    settings = microos.Settings.load(**given)
    ((role, _),) = options.service
    log.setup()
    stopped = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
    async with (
        microos.aio.open(
            *SERVICES[role], settings=settings, client=options.client, middleware=[shed]
        ) as node,
        asyncio.TaskGroup() as group,
    ):
        tasks = [group.create_task(serve_http(options.http))] if options.http else []
        await node.wait_ready(300.0)
        Path(os.environ["FAULTS"]).with_name(f"ready-{os.getpid()}").write_text(node.name)
        if role == "shop":
            while not node.discovery.instances("shipping") and not stopped.is_set():  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            load = ((buy, 0.2), (announce, 1.0), (count_inventory, 1.0), (schedule, 1.0))
            tasks += [group.create_task(repeat(partial(s, node), every)) for s, every in load]
        await stopped.wait()
        for task in tasks:
            task.cancel()


if __name__ == "__main__":
    asyncio.run(main())
