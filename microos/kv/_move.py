"""Moves a bucket's keys between the cluster and an external engine, for `microos kv move`.

Values are copied without being decoded, along with their remaining TTLs. A key is deleted from the
source only after the destination has acknowledged it, and only if it hasn't changed meanwhile, so
an interrupted move loses nothing and can be repeated.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Iterator
from functools import partial
from typing import Any

import trio

from microos._base.types import Version
from microos.errors import ConflictError, MicroosError
from microos.kv._bucket import Bucket
from microos.ring.entry import expiry_of, is_tombstone, value_of, version_to_int, visible_version_of
from microos.ring.scan import ScanPage

CONCURRENCY = 32

REPORT_INTERVAL = 1000
"""The most keys that are moved between two progress reports."""


async def move_keys(
    source: Bucket[Any], destination: Bucket[Any], *, overwrite: bool, wait: float
) -> AsyncIterator[tuple[int, int]]:
    """Move all keys, and yield the running totals of moved keys and of conflicts."""
    outcomes: Counter[str] = Counter()
    failures: list[MicroosError] = []

    async def move(keys: Iterator[bytes]) -> None:
        try:
            for key in keys:
                outcomes[await _move_key(source, destination, key, overwrite, wait)] += 1
        except MicroosError as error:
            failures.append(error)

    yield 0, 0  # The command's timeout applies to its first report.
    page, after = ScanPage([], False), b""
    while not page.is_last:
        page = await source._scan_page(b"", after, wait)
        after = page.names[-1] if page.names else after
        for start in range(0, len(page.names), REPORT_INTERVAL):
            keys = iter(page.names[start : start + REPORT_INTERVAL])
            async with trio.open_nursery() as nursery:
                for _ in range(CONCURRENCY):
                    nursery.start_soon(move, keys)
            if failures:
                raise failures[0]
            yield outcomes["moved"], outcomes["conflict"]


async def _move_key(
    source: Bucket[Any], destination: Bucket[Any], key: bytes, overwrite: bool, wait: float
) -> str:
    entry = await source._read(key, False, wait)
    if entry is None or is_tombstone(entry):
        return "absent"
    options: dict[str, Any] = {"version": None, "consistency_one": False, "wait": wait}
    write = partial(destination._write, key, value_of(entry), expiry_of(entry), **options)
    try:
        await write(condition=None if overwrite else Version(0))
    except ConflictError:
        found = await destination._read(key, False, wait)
        if found is None or value_of(found) != value_of(entry):
            return "conflict"
    try:
        version = version_to_int(visible_version_of(entry))
        await source._write(key, None, 0, condition=version, **options)
    except ConflictError as error:
        if error.reason != "absent":  # Otherwise, it has just expired.
            return "conflict"
    return "moved"
