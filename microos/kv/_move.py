"""Moves a bucket's keys between the cluster and an external engine, for `microos kv move`.

Values are copied without being decoded, along with their remaining TTLs. A key is deleted from the
source only after the destination has acknowledged it, and only if it hasn't changed meanwhile, so
an interrupted move loses nothing and can be repeated.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Any

import trio

from microos._base.exceptions import MultiStepChange
from microos._base.types import Version
from microos.errors import ConflictError, MicroosError, UncertainError
from microos.kv._bucket import Bucket
from microos.ring.entry import expiry_of, is_tombstone, value_of, version_to_int, visible_version_of
from microos.ring.scan import ScanPage

CONCURRENCY = 32

BATCH_SIZE = 1000


class BucketMove:
    """The progress of one bucket's move."""

    def __init__(
        self, source: Bucket[Any], destination: Bucket[Any], *, overwrite: bool, wait: float
    ) -> None:
        self._list = partial(source._scan_page, b"", wait=wait)
        self._list_destination = partial(destination._scan_page, b"", b"", wait)
        self._change = MultiStepChange()
        self._move = partial(_move_key, source, destination, overwrite, wait, self._change)
        self._page, self._after = ScanPage([], False), b""
        self.outcomes: Counter[str] = Counter()
        """The number of keys by outcome: `moved`, `conflict` or `absent`."""

    async def move_batch(self) -> bool:
        """Move the next keys, or return False if there are none left."""
        with self._change:
            return await self._move_batch()

    async def is_bucket_unknown(self) -> bool:
        """Return whether neither end had any keys. Call this once the move has finished."""
        return not self.outcomes and not (await self._list_destination()).names

    async def _move_batch(self) -> bool:
        while not self._page.names:
            if self._page.is_last:
                return False
            self._page = await self._list(self._after)
        batch, rest = self._page.names[:BATCH_SIZE], self._page.names[BATCH_SIZE:]
        self._page, self._after = ScanPage(rest, self._page.is_last), batch[-1]
        keys = iter(batch)
        failures: list[MicroosError] = []

        async def work() -> None:
            try:
                for key in keys:
                    outcome = await self._move(key)
                    self.outcomes[outcome] += 1
            except UncertainError as error:  # Its own advice, to read the key, doesn't apply.
                advice = "the move is incomplete because a write wasn't confirmed; run it again"
                # It takes precedence over errors that would deny any effect.
                failures.insert(0, UncertainError(advice, reason=error.reason))
            except MicroosError as error:
                failures.append(error)

        async with trio.open_nursery() as nursery:
            for _ in range(CONCURRENCY):
                nursery.start_soon(work)
        if failures:
            raise failures[0]
        return True


async def _move_key(
    source: Bucket[Any],
    destination: Bucket[Any],
    overwrite: bool,
    wait: float,
    change: MultiStepChange,
    key: bytes,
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
        # Rewrite an equal value, because it may expire sooner, or be about to be deleted by a move
        # in the opposite direction.
        try:
            await write(condition=version_to_int(visible_version_of(found)))
        except ConflictError:
            return "conflict"
    change.progress = "some keys have reached the destination"
    try:
        version = version_to_int(visible_version_of(entry))
        await source._write(key, None, 0, condition=version, **options)
    except ConflictError as error:
        if error.reason != "absent":  # Otherwise, it has just expired.
            return "conflict"
    return "moved"
