"""A consumer in the `mailer` group that crashes its process on the first event."""

import os
import sys

import trio

import microos

mailer = microos.Service("mailer")


@mailer.on(
    "order.*", group="mailer", durable=True, attempts=int(sys.argv[1]) if sys.argv[1:] else 20
)
async def mail(value: int) -> None:
    os._exit(1)


async def main() -> None:
    async with microos.open(mailer, client=True):
        await trio.sleep_forever()


if __name__ == "__main__":
    trio.run(main)
