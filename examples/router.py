"""Canary release: send a share of the traffic to a new version, and then all of it.

pip install .
python examples/router.py
"""

import asyncio
from collections import Counter

import microos.aio

left = microos.remote("stock.left", returns=str)


def stock(version: str) -> microos.Service:
    """Return a service whose endpoint reports which version handled the call."""
    service = microos.Service("stock", version=version)

    @service.rpc
    async def left(item: str) -> str:
        return version

    return service


async def main() -> None:
    new = stock("2.0")
    async with microos.aio.open(stock("1.0")) as a, microos.aio.open(new, seeds=[a.address]) as b:
        await b.wait_ready()
        for share in (0.25, 1.0):
            await b.routes.split("stock", {"2.0": share})
            calls = [b.call(left, "book") for _ in range(200)]
            print(f"{share:.0%} for 2.0:", dict(Counter(await asyncio.gather(*calls))))
        for ranked in b.router.explain("stock.left"):
            print(ranked.version, ranked.reasons)
        await b.routes.split("stock", {})  # The next version would otherwise get no calls.


if __name__ == "__main__":
    asyncio.run(main())
