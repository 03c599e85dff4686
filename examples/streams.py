"""Streaming RPC: an export, an upload, and progress updates from a slow job.

pip install .
python examples/streams.py        starts a single-node cluster, runs each stream, and exits
"""

from collections.abc import AsyncIterator
from dataclasses import dataclass

import trio

import microos

reports = microos.Service("reports", version="1.0")


@dataclass(frozen=True)
class Sale:
    number: int
    item: str
    total_cents: int


@dataclass(frozen=True)
class Progress:
    done: int
    total: int


@reports.rpc
async def export(month: str) -> AsyncIterator[Sale]:
    """Yield a month's sales. Backpressure from a slow reader keeps memory use bounded."""
    for number in range(100_000):
        yield Sale(number, f"book {month}", 1995)


@reports.rpc
async def load(sales: AsyncIterator[Sale]) -> int:
    """Read a stream of sales and return their total."""
    return sum([sale.total_cents async for sale in sales])


@reports.rpc
async def build(pages: int) -> AsyncIterator[Progress]:
    """Build a report and stream its progress. The job is cancelled if the caller stops reading."""
    for page in range(1, pages + 1):
        await trio.sleep(0.05)
        yield Progress(page, pages)


async def main() -> None:
    async with microos.open(reports) as node:
        async with node.call(export, "2026-12") as sales:
            async for sale in sales:
                if sale.number == 3:
                    print("the fourth sale is", sale)
                    break  # Leaving the block cancels `export`.

        async def some_sales() -> AsyncIterator[Sale]:
            for number in range(3):
                yield Sale(number, "pen", 250)

        print("loaded", await node.call(load, some_sales()), "cents")

        async for progress in node.call(build, 20):
            bar = "#" * progress.done + "." * (progress.total - progress.done)
            print(f"\r[{bar}] {progress.done}/{progress.total}", end="", flush=True)
        print("\nthe report is ready")


if __name__ == "__main__":
    trio.run(main)
