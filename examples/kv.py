"""The key-value store: typed buckets, atomic updates, compare-and-set, TTLs and scans.

pip install .
python examples/kv.py
"""

import asyncio

import microos.aio


async def main() -> None:
    async with microos.aio.open() as a, microos.aio.open(seeds=[a.address]) as b:
        await b.wait_ready()
        carts = a.kv.bucket("carts", list[str], ttl=3600.0)

        # `update` is atomic, so no item is lost when both nodes change the key concurrently.
        def add(node: microos.Node, item: str) -> asyncio.Future[list[str]]:
            bucket = node.kv.bucket("carts", list[str])
            change = bucket.update("ann", lambda items: [*items, item], initial=[])
            return asyncio.ensure_future(change)

        await asyncio.gather(add(a, "book"), add(b, "pen"), add(a, "lamp"), add(b, "cup"))
        read = await carts.read("ann")
        assert read is not None
        print("ann has", sorted(read.value))

        await carts.put("ann", [], if_version=read.version)
        try:
            await carts.put("ann", ["vase"], if_version=read.version)
        except microos.ConflictError as error:
            print("a write based on a stale version fails:", error)

        await carts.put_many({"bob": ["pen"], "cid": ["cup"]})
        print("all carts:", [item async for item in b.kv.bucket("carts").scan()])


if __name__ == "__main__":
    asyncio.run(main())
