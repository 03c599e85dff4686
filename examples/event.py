"""Durable events: an event is redelivered to its consumer until the handler succeeds.

pip install .
python examples/event.py
"""

import asyncio
from tempfile import TemporaryDirectory
from typing import Any

import microos.aio

mailer = microos.Service("mailer")


@mailer.on("order.placed", group="mailer", durable=True)
async def confirm(total_cents: int, event: microos.Event[Any]) -> None:
    """Send a confirmation. If this raises or its node is killed, the event is redelivered."""
    print(f"{event.key}: attempt {event.attempt}")
    if event.attempt == 1:
        raise OSError("the mail server is not responding")
    sent = microos.current_node().events.topic("mail.sent")
    await sent.publish(total_cents, key=event.key, id=event.id)  # The ID makes this idempotent.


async def main(folder: str) -> None:
    settings = microos.Settings.load(data_dir=folder)  # Durable events need a data directory.
    async with microos.aio.open(mailer, settings=settings) as node:
        await node.wait_ready()
        async with node.events.topic("mail.sent", int).subscribe() as sent:
            await node.events.topic("order.placed", int).publish(995, key="o-1")
            print("sent:", (await anext(sent)).value)
        for event in await node.events.chain("o-1"):
            print("in the log:", event.topic, event.value)


if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        asyncio.run(main(folder))
