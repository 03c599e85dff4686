"""Distributed locks: two nodes take turns with increasing fencing tokens, then elect a leader.

pip install .
python examples/sync.py
"""

import asyncio

import microos.aio


async def work(node: microos.Node, name: str) -> None:
    """Hold the lock briefly. If the lease is lost, the block is cancelled."""
    async with node.sync.lock("ledger", ttl=5.0) as lease:
        print(f"{name} writes with token {lease.token}")
        await asyncio.sleep(0.1)


async def main() -> None:
    async with microos.aio.open() as a, microos.aio.open(seeds=[a.address]) as b:
        await b.wait_ready()
        await asyncio.gather(work(a, "a"), work(b, "b"), work(a, "a again"))

        async with a.sync.lock("ledger"):
            try:
                async with b.sync.lock("ledger", wait=0):
                    pass
            except microos.UnavailableError as error:
                print("b does not wait:", error)

        async with a.sync.leader("scheduler"):
            leader = a.sync.leader_of("scheduler")
            print("a leads:", leader is not None and leader.node == a.name)


if __name__ == "__main__":
    asyncio.run(main())
