"""Moves a bucket's keys between the cluster and an external engine, for `microos kv move`.

Values are copied without being decoded, along with their remaining TTLs. A key is deleted from the
source only after the destination has acknowledged it, and only if it hasn't changed meanwhile, so
an interrupted move loses nothing and can be repeated.

A durable bucket only answers at its recorded location (`DurableNames`). From the first deletion
until the source is empty, that is neither end, because each has only some of the keys.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any

import trio

from microos._base.failures.exceptions import MultiStepChange
from microos._base.types import Version
from microos.errors import ConflictError, MicroosError, RejectedError, UncertainError
from microos.kv._bucket import Bucket
from microos.kv._buckets import Buckets
from microos.kv._durable.state_machine import CLUSTER
from microos.ring.entry import expiry_of, is_tombstone, value_of, version_to_int, visible_version_of
from microos.ring.scan import ScanPage

CONCURRENCY = 32

BATCH_SIZE = 1000


async def discard_source(buckets: Buckets, name: str, to_engine: bool, wait: float) -> None:
    """Make a durable bucket answer at a move's destination, with the keys that are there now."""
    store = buckets.durable
    if await store.current_location(name, buckets.driver.deadline_after(wait)) is None:
        raise RejectedError(f"--discard only applies to durable buckets, and {name!r} isn't one")
    if not to_engine:  # The engine may be gone, so we leave its keys alone.
        await store.relocate(name, CLUSTER, wait)
        return
    # The marker comes first, so that nothing is deleted in favor of an engine that is unusable.
    markers = buckets.markers_of(name)
    await markers.add(name, wait)
    await store.relocate(name, markers.kind, wait)
    source, _ = buckets.ends_of_move(name, to_engine, durable=True)
    await source.delete_many(await source.list_keys(b"", timeout=wait), timeout=wait)


class BucketMove:
    """One bucket's move. Call `begin`, then `move_batch` until it returns False, then `finish`."""

    def __init__(
        self, buckets: Buckets, name: str, to_engine: bool, *, overwrite: bool, wait: float
    ) -> None:
        self._buckets = buckets
        self._name = name
        self._to_engine = to_engine
        self._markers = buckets.markers_of(name)
        self._engine = self._markers.kind
        self._both_ends = f"{CLUSTER} and {self._engine}"
        self._was_durable = False
        self.source: Bucket[Any]
        self.destination: Bucket[Any]
        self._overwrite = overwrite
        self._wait = wait
        self._change = MultiStepChange()
        self._page = ScanPage([], is_last=False)
        """The keys that have been listed, but not yet moved."""
        self._after = b""
        self.outcomes: Counter[str] = Counter()
        """The number of keys by outcome: `moved`, `conflict` or `absent`."""

    async def begin(self, *, durable: bool = False) -> None:
        """Open both ends. `durable` asks for a durable bucket in the cluster."""
        deadline = self._buckets.driver.deadline_after(self._wait)
        location = await self._buckets.durable.current_location(self._name, deadline)
        self._was_durable = location is not None
        if location is not None and location not in (CLUSTER, self._engine, self._both_ends):
            raise RejectedError(
                f"the keys of bucket {self._name!r} are on {location.split()[-1]}, not on "
                f"{self._engine}; first move them to the cluster, on a node that has that setting"
            )
        if location == self._engine:
            await self._markers.require(self._name, self._wait)
        elif location == CLUSTER and self._to_engine and not self._overwrite:
            await self._reject_former_home()
        ends = self._buckets.ends_of_move(self._name, self._to_engine, durable)
        self.source, self.destination = ends

    async def _reject_former_home(self) -> None:
        """After a restore, the cluster has old keys, and moving them would undo later writes."""
        if await self._markers.exists(self._name, self._wait):
            move = f"microos kv move {self._name} engine"
            raise ConflictError(
                f"bucket {self._name!r} has been on {self._engine} before, so one side is "
                "outdated, and nothing was moved. If you have restored a backup from before its "
                f"move, keep the engine's keys with `{move} --discard`. If the cluster's keys are "
                f"the newer ones, write them over the engine's with `{move} --overwrite`"
            )

    async def move_batch(self) -> bool:
        """Move the next keys, or return False if there are none left."""
        with self._change:
            batch = await self._next_batch()
            if not batch:
                return False
            await self._move_concurrently(batch)
            return True

    async def finish(self) -> None:
        """Let the bucket answer at the destination, or raise if not all of its keys are there."""
        # Finding nothing to move is no error, because an earlier run may have moved everything. But
        # if the destination has no keys either, the name is probably misspelled.
        if not self.outcomes and not self._was_durable:
            page = await self.destination._scan_page(prefix=b"", after=b"", wait=self._wait)
            if not page.names:
                raise RejectedError(
                    f"bucket {self._name!r} has no keys in the cluster or in the engine; run "
                    "`microos kv list` to check its name"
                )
        if conflicts := self.outcomes["conflict"]:
            raise ConflictError(
                f"{conflicts} keys of {self._name!r} have another value in the "
                f"{'engine' if self._to_engine else 'cluster'}, and were not moved; stop all "
                "writers, and pass --overwrite to replace those values"
            )
        store = self._buckets.durable
        if store.declared.location_of(self._name) is None and not self._was_durable:
            return
        if self._to_engine:
            await self._markers.add(self._name, self._wait)
            await store.relocate(self._name, self._engine, self._wait)
        else:
            await store.relocate(self._name, CLUSTER, self._wait)
            await self._markers.remove(self._name, self._wait)

    async def _move_concurrently(self, batch: list[bytes]) -> None:
        keys = iter(batch)  # The tasks share this iterator, so that each key is moved once.
        errors: list[MicroosError] = []
        async with trio.open_nursery() as nursery:
            for _ in range(CONCURRENCY):
                nursery.start_soon(self._move_until_error, keys, errors)

        # An unconfirmed write takes precedence, because any other error would claim that nothing
        # was written. Its own advice, to read the key, doesn't apply to a move.
        unconfirmed = [error for error in errors if isinstance(error, UncertainError)]
        if unconfirmed:
            raise UncertainError(
                "the move is incomplete because a write wasn't confirmed; run it again",
                reason=unconfirmed[-1].reason,
            )
        if errors:
            raise errors[0]

    async def _move_until_error(self, keys: Iterator[bytes], errors: list[MicroosError]) -> None:
        """Move keys one by one, and add a failure to `errors`, so that it cancels no other task."""
        try:
            for key in keys:
                outcome = await self._move_key(key)
                self.outcomes[outcome] += 1
        except MicroosError as error:
            errors.append(error)

    async def _next_batch(self) -> list[bytes]:
        """Take the next keys of the source, or return an empty list if there are none left."""
        while not self._page.names:
            if self._page.is_last:
                return []
            self._page = await self.source._scan_page(b"", self._after, self._wait)
        batch = self._page.names[:BATCH_SIZE]
        self._page = ScanPage(self._page.names[BATCH_SIZE:], self._page.is_last)
        self._after = batch[-1]
        return batch

    async def _move_key(self, key: bytes) -> str:
        """Move one key, and return the outcome."""
        entry = await self.source._read(key, consistency_one=False, wait=self._wait)
        if entry is None or is_tombstone(entry):
            return "absent"
        if not await self._copy(key, entry):
            return "conflict"
        self._change.progress = "some keys have reached the destination"
        await self._buckets.durable.relocate(self._name, self._both_ends, self._wait)
        # Without the condition, the delete would lose a write that came after the read above.
        copied_version = version_to_int(visible_version_of(entry))
        try:
            await self._write(self.source, key, value=None, ttl_ms=0, condition=copied_version)
        except ConflictError as error:
            if error.reason != "absent":  # Otherwise, it has just expired.
                return "conflict"
        return "moved"

    async def _copy(self, key: bytes, entry: bytes) -> bool:
        """Write an entry to the destination, or return False if another value is in its way."""
        write = partial(self._write, self.destination, key, value_of(entry), expiry_of(entry))
        condition = None if self._overwrite else Version(0)
        with suppress(ConflictError):
            await write(condition)
            return True

        existing = await self.destination._read(key, consistency_one=False, wait=self._wait)
        if existing is None or value_of(existing) != value_of(entry):
            return False
        # Rewrite an equal value, because it may expire sooner, or be about to be deleted by a move
        # in the opposite direction.
        try:
            await write(version_to_int(visible_version_of(existing)))
        except ConflictError:
            return False
        return True

    async def _write(
        self,
        bucket: Bucket[Any],
        key: bytes,
        value: bytes | None,
        ttl_ms: int,
        condition: Version | None,
    ) -> None:
        await bucket._write(
            key,
            value,
            ttl_ms,
            condition=condition,
            version=None,
            consistency_one=False,
            wait=self._wait,
        )
