"""Health checks: a service tests its dependencies, and callers avoid it while a check fails.

pip install .
python examples/monitor.py
"""

import asyncio

import microos.aio

stock = microos.Service("stock")
database = {"reachable": True}


@stock.check(every=0.1)
async def database_connection() -> None:
    if not database["reachable"]:
        raise OSError("the database is unreachable")


async def wait_for_health(node: microos.Node, health: str) -> None:
    """Wait until `node` sees the stock instance with the given health."""
    async with node.discovery.watch("stock") as states:
        async for instances in states:
            if [instance.health for instance in instances] == [health]:
                print("stock is", health)
                return


async def main() -> None:
    async with microos.aio.open(stock) as a, microos.aio.open(seeds=[a.address]) as b:
        await wait_for_health(b, "passing")
        database["reachable"] = False
        await wait_for_health(b, "critical")
        found = await b.monitor.checks(service="stock", timeout=10)
        for check in found.checks:
            print(check.name, "on", check.node, "is", check.state, "-", check.note)
        for name in found.missing:
            print(name, "didn't respond in time")
        database["reachable"] = True
        await wait_for_health(b, "passing")


if __name__ == "__main__":
    asyncio.run(main())
