"""Service discovery: watch the instances of a service as they start and stop.

pip install .
python examples/discovery.py
"""

import asyncio

import microos.aio

stock = microos.Service("stock", version="1.2")


@stock.rpc
async def left(item: str) -> int:
    return 7


async def main() -> None:
    async with microos.aio.open() as node:
        async with node.discovery.subscribe("stock") as changes:
            async with microos.aio.open(stock, seeds=[node.address]):
                started = await anext(changes)
                assert started.after is not None
                print(started.kind, started.after.version, "at", started.after.address)
                print("endpoints:", node.discovery.endpoints("stock"))
                print("members:", len(node.members()))
            async for change in changes:
                print(change.kind)
                if change.kind == "removed":
                    break
        print("instances now:", node.discovery.instances("stock"))


if __name__ == "__main__":
    asyncio.run(main())
