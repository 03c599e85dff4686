"""Dynamic configuration: a typed value shared by all nodes, with a watch, history and rollback.

pip install .
python examples/config.py
"""

import asyncio
from datetime import timedelta
from tempfile import TemporaryDirectory

import msgspec

import microos.aio


class Limits(msgspec.Struct):
    per_minute: int = 600
    retry_delay: timedelta = timedelta(seconds=1)


async def main(folder: str) -> None:
    settings = microos.Settings.load(data_dir=folder)  # Config needs a data directory.
    async with microos.aio.open(settings=settings) as a, microos.aio.open(seeds=[a.address]) as b:
        await b.wait_ready()
        limits = b.config.value("orders.limits", Limits)
        print("initially:", limits.current)

        async with limits.watch() as values:
            await a.config.set("orders.limits", {"per_minute": 900, "retry_delay": "1m30s"})
            async for value in values:
                if value.per_minute == 900:
                    print("after a change on another node:", value)
                    break

        await a.config.set("orders.limits.per_minute", 5, reason="a mistake")
        await a.config.rollback("orders", 1, reason="900 was right")
        for change in a.config.history("orders"):
            print(f"version {change.version}: {change.value} {change.reason}")


if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        asyncio.run(main(folder))
