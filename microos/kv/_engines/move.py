"""Moves a bucket's keys between the cluster and an external engine, for `microos kv move`.

Values are copied without being decoded, along with their remaining TTLs. An interrupted move loses
nothing, and can be repeated.

Before the first key is copied, the cluster records the marker of the engine's data (`markers.py`),
and every later step requires it. So a move can't be continued on an unrelated server.

A durable bucket only answers at its recorded location (`DurableNames`), and moves in these steps:

    record both ends, seal the source ─▶ copy ─▶ record the destination ─▶ delete the source's keys

The source stays whole until the destination is, and a resumed move copies everything again, so it
doesn't matter if either end has been restored meanwhile. Keys that the last step leaves behind are
outdated, and every move begins by deleting them. The log says where they may be: in the cluster if
the location is an engine, and on the engine if it is the cluster but a marker is still recorded.

An in-memory bucket refuses to answer too, at both ends for as long as a marker is recorded, and at
the source from then on (`DurableNames.moved`). But its writes don't pass through the log. So
nothing is copied until every node has heard of the move, or would find its fence
(`kv/_move_fence.py`), and a node doesn't acknowledge a write during which it has done either. Such
a write may still land, so the bucket moves in rounds, until one finds no key:

    note and copy every key ─▶ for each batch: release ─▶ seal ─▶ delete the source's keys

Until a key's note (`move_notes.py`) says that it is released, the source is what counts. If a
writer changes or deletes it there, its copy is withdrawn. Sealing the marker before each deletion
rules out every dump that is older than the release. A resumed move seals it too, which stops an
earlier one that is still running. It then completes the releases, and withdraws all other copies.

Keys that an operator has discarded on the engine stay there, because it may be gone. The log says
so (`DISCARDED`), and a later move to the engine deletes them instead of adding to them.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any

import trio
from msgspec.structs import replace

from microos._base.failures.exceptions import MultiStepChange
from microos._base.types import Version
from microos.errors import (
    ConflictError,
    MicroosError,
    RejectedError,
    UnavailableError,
    UncertainError,
)
from microos.kv._bucket import Bucket
from microos.kv._buckets import Buckets
from microos.kv._durable.bucket import DurableBucket
from microos.kv._durable.state_machine import CLUSTER
from microos.kv._engines.backend import missing_marker_error
from microos.kv._engines.bucket import EngineBucket
from microos.kv._engines.markers import DISCARDED
from microos.kv._engines.move_notes import CopyNote, CopyNotes
from microos.kv._engines.primaries import LOG_WAIT
from microos.ring.entry import (
    VERSION_SIZE,
    expiry_of,
    is_tombstone,
    value_of,
    version_to_int,
    visible_version_of,
)
from microos.ring.scan import ScanPage

CONCURRENCY = 32

BATCH_SIZE = 1000

PASSES_MAX = 10
"""How many passes over the source may find keys before we conclude that it still has a writer."""


async def discard_source(buckets: Buckets, name: str, to_engine: bool, wait: float) -> None:
    """Make a bucket answer at a move's destination, with the keys that are there now."""
    store = buckets.durable
    deadline = buckets.driver.deadline_after
    is_durable = await store.current_location(name, deadline(wait)) is not None
    if not to_engine:  # The engine may be gone, so we leave its keys alone.
        if is_durable:
            await store.relocate(name, CLUSTER, wait, DISCARDED)
        elif name in store.declared.markers or name in store.declared.moved:
            recorded = store.declared.markers.get(name)
            await store.record_marker(
                name, None, DISCARDED, deadline(wait), recorded, is_on_engine=False
            )
            await _open_only(buckets, name, to_engine, wait)
        else:
            raise RejectedError(
                f"bucket {name!r} isn't durable, and has never been moved; check its name"
            )
        return

    # The marker comes first, so that nothing is deleted in favor of an engine that is unusable.
    markers = buckets.markers_of(name)
    is_known = is_durable or name in store.declared.markers or name in store.declared.moved
    found = None
    try:
        found = await markers.find(name, wait)
    except UnavailableError:
        if not markers.primary.is_refusing:
            raise
        await markers.primary.accept(wait)
        is_known = True
    source, destination = buckets.ends_of_move(name, to_engine, durable=True)
    if not is_known:
        pages = [await each._scan_page(b"", b"", wait) for each in (source, destination)]
        if not any(page.names for page in pages):
            raise _no_keys_error(name)
    await CopyNotes(markers.engine_client, name, wait).clear()
    if found is not None and not found.is_whole:
        await markers.remove(name, wait)
    marker = await markers.add(name, wait, is_durable=is_durable)
    if is_durable:
        await store.relocate(name, markers.kind, wait, marker if markers.are_kept else None)
        await store.seal(name, True, wait)
    else:
        await store.record_marker(name, None, None, deadline(wait), is_on_engine=True)
        await markers.remove(name, wait)
    await source.delete_many(await source.list_keys(b"", timeout=wait), timeout=wait)
    await _open_only(buckets, name, to_engine, wait)


async def _open_only(buckets: Buckets, name: str, to_engine: bool, wait: float) -> None:
    """Remove the fence at a bucket's destination, and make sure that its source has one."""
    if not to_engine:
        await buckets.set_ring_fence(name, wait, is_closed=False)
        # A move has set it long ago. This is for discarded keys, whose engine may be gone.
        with suppress(MicroosError):
            await buckets.markers_of(name).set_fence(name, min(wait, LOG_WAIT), is_closed=True)
        return
    await buckets.markers_of(name).set_fence(name, wait, is_closed=False)
    if name in buckets.durable.declared.moved:
        await buckets.set_ring_fence(name, wait, is_closed=True)


def _no_keys_error(name: str) -> RejectedError:
    return RejectedError(
        f"bucket {name!r} has no keys in the cluster or in the engine; run `microos kv list` to "
        "check its name"
    )


class BucketMove:
    """One bucket's move. Call `begin`, then `move_batch` until it returns False, then `finish`."""

    def __init__(
        self, buckets: Buckets, name: str, to_engine: bool, *, overwrite: bool, wait: float
    ) -> None:
        self._buckets = buckets
        self._name = name
        self._to_engine = to_engine
        self._markers = buckets.markers_of(name)
        self._notes = CopyNotes(self._markers.engine_client, name, wait)
        self._engine = self._markers.kind
        self._both_ends = f"{CLUSTER} and {self._engine}"
        self._declared = buckets.durable.declared
        self._marker: bytes | None = None
        """The version that the engine's marker has, once `_close_source` has recorded it."""
        self._is_durable = False
        self._had_marker = False
        """Whether the writers on the engine require a marker, so that sealing it stops them."""
        self._has_keys_to_copy = True
        self._passes = 0
        self._is_pass_final = False
        """Whether the source was closed when this pass began, and has had no writer since."""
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
        if location is not None and location not in (CLUSTER, self._engine, self._both_ends):
            raise RejectedError(
                f"the keys of bucket {self._name!r} are on {location.split()[-1]}, not on "
                f"{self._engine}; first move them to the cluster, on a node that has that setting"
            )
        ends = self._buckets.ends_of_move(self._name, self._to_engine, durable)
        self.source, self.destination = ends
        self._is_durable = any(isinstance(each, DurableBucket) for each in ends)
        await self._find_marker()
        self._had_marker = location == self._engine and self._is_marker_recorded()
        if location == self._engine or (location == CLUSTER and self._is_marker_recorded()):
            self._has_keys_to_copy = not self._has_arrived()
            await self._delete_leftovers(location)
        if self._to_engine and await self._has_outdated_keys(location):
            await self._clear_former_home(location)
        if location is None and self._is_marker_recorded() and not self._is_durable:
            await self._close_source()
            with self._change:
                await self._advance_marker()
            await self._for_noted_keys(self._take_over)
        elif location is None:  # Any notes are those of a move that was given up.
            await self._notes.clear()
            if not self._is_durable and await self._is_worth_recording():
                with self._change:
                    await self._close_source()

    async def _is_worth_recording(self) -> bool:
        """Return whether an in-memory bucket's source must be closed even if it has no keys."""
        is_on_engine = self._declared.moved.get(self._name)
        if is_on_engine is not None:
            return is_on_engine != self._to_engine
        return bool((await self.destination._scan_page(b"", b"", self._wait)).names)

    async def _find_marker(self) -> bytes | None:
        """Return the version of the engine's marker, or raise if this is the wrong server."""
        found = await self._markers.find(self._name, self._wait)
        recorded = self._recorded_marker()
        location = self._declared.location_of(self._name)
        if recorded is not None:
            is_right = found is not None and found.continues(recorded)
        elif found is not None or location in (None, CLUSTER):
            is_right = True
        elif location == self._both_ends:  # In format 6, a move wrote the marker last.
            is_right = bool((await self._external._scan_page(b"", b"", self._wait)).names)
        else:
            is_right = not self._markers.are_kept
        if is_right:
            return None if found is None else found.version
        if location == self._engine:
            raise missing_marker_error(self._name)
        raise UnavailableError(
            f"a move of bucket {self._name!r} is unfinished, but the server in this node's "
            "settings has no trace of it; finish it on the server that it began with, or restore "
            "that server's data. If its keys are lost, go on with those in the cluster by running "
            f"`microos kv move {self._name} cluster --discard`",
            reason="misplaced",
        )

    @property
    def _external(self) -> EngineBucket[Any]:
        bucket = self.destination if self._to_engine else self.source
        assert isinstance(bucket, EngineBucket)
        return bucket

    async def _close_source(self) -> None:
        """Record that the move is under way, which stops the bucket's writers."""
        store, name, wait = self._buckets.durable, self._name, self._wait
        if isinstance(self.destination, DurableBucket):
            await self.destination._begin(wait, writes=True)  # It reserves the name.
        deadline = self._buckets.driver.deadline_after
        is_durable = await store.current_location(name, deadline(wait)) is not None

        replaced = self._declared.markers.get(name)
        await self._find_marker()
        marker = await self._markers.add(
            name, wait, is_durable=is_durable and self._to_engine, is_evictable=not self._to_engine
        )
        recorded = self._recorded_marker() or marker
        self._change.progress = "the move has begun"
        if not is_durable:
            await self._find_marker()  # A new marker must not take the place of a lost one.
            await store.record_marker(name, None, marker, deadline(wait), replaced)
            await self._fence_both_ends()
        else:
            await store.relocate(name, self._both_ends, wait, recorded)
            await store.seal(name, True, wait)
            if not self._to_engine and not self._had_marker:
                await self._fence_both_ends()
            if marker == recorded and not self._to_engine:
                marker = await self._markers.seal(name, marker, wait)
        # This catches a loss before `add`, and a move that has begun on another server.
        if await self._find_marker() != marker:
            raise missing_marker_error(name)
        self._require_marker(marker)

    async def _fence_both_ends(self) -> None:
        """Stop the nodes that haven't heard of the move, where no marker does."""
        await self._markers.set_fence(self._name, self._wait, is_closed=True)
        if not self._is_durable:
            await self._buckets.set_ring_fence(self._name, self._wait, is_closed=True)
        await self._buckets.outwait_other_nodes()

    def _require_marker(self, marker: bytes) -> None:
        self._marker = self._external.marker_of_move = self._notes.marker = marker

    def _recorded_marker(self) -> bytes | None:
        recorded = self._declared.markers.get(self._name)
        return None if recorded == DISCARDED else recorded

    def _is_marker_recorded(self) -> bool:
        return self._recorded_marker() is not None

    def _is_source_closed(self) -> bool:
        # A concurrent move that finishes opens the bucket again.
        is_recorded = self._is_marker_recorded()
        location = self._declared.location_of(self._name)
        return self._marker is not None and is_recorded and location in (None, self._both_ends)

    def _has_arrived(self) -> bool:
        """Return whether the log needs no change, provided that the source is empty."""
        location = self._declared.location_of(self._name)
        if location is None:
            return not self._is_marker_recorded()
        return location == (self._engine if self._to_engine else CLUSTER)

    async def _has_outdated_keys(self, location: str | None) -> bool:
        """Return whether the engine has the bucket from another time than the cluster."""
        has_marker = await self._markers.find(self._name, self._wait) is not None
        if self._declared.markers.get(self._name) != DISCARDED:
            return has_marker and location == CLUSTER
        return has_marker or bool((await self._external._scan_page(b"", b"", self._wait)).names)

    async def _clear_former_home(self, location: str | None) -> None:
        """Delete the engine's keys, if told to. After a restore, they may be the newer ones."""
        if not self._overwrite:
            move = f"microos kv move {self._name} engine"
            raise ConflictError(
                f"bucket {self._name!r} has been on {self._engine} before, so one side is "
                "outdated, and nothing was moved. If you have restored a backup from before its "
                f"move, keep the engine's keys with `{move} --discard`. If the cluster's keys are "
                f"the newer ones, replace all of the engine's with `{move} --overwrite`"
            )
        with self._change:
            self._change.progress = "the engine's outdated keys are being deleted"
            await self._retire_engine_keys(location)
            await self._markers.remove(self._name, self._wait)

    async def move_batch(self) -> bool:
        """Move the next keys, or return False if there are none left."""
        with self._change:
            if self._is_durable and self._marker is not None:
                await self._require_location(self._both_ends)
            batch = await self._next_batch() if self._has_keys_to_copy else []
            if not batch:
                return False
            if not self._is_source_closed():
                await self._close_source()
                if self._is_durable:  # Its only pass must begin after the last write.
                    self._rewind()
                    batch = await self._next_batch()
            await self._copy_batch(batch)
            return True

    async def finish(self) -> None:
        """Let the bucket answer at the destination, or raise if not all of its keys are there."""
        # Finding nothing to move is no error, because an earlier run may have moved everything. But
        # if the destination has no keys either, the name is probably misspelled.
        is_durable = self._declared.location_of(self._name) is not None
        if not self.outcomes and not is_durable and self._marker is None:
            page = await self.destination._scan_page(prefix=b"", after=b"", wait=self._wait)
            if not page.names:
                raise _no_keys_error(self._name)
        if conflicts := self.outcomes["conflict"]:
            raise ConflictError(
                f"{conflicts} keys of {self._name!r} have another value in the "
                f"{'engine' if self._to_engine else 'cluster'}, and were not moved; stop all "
                "writers, and pass --overwrite to replace those values"
            )
        store, name, wait = self._buckets.durable, self._name, self._wait
        if is_durable and self._marker is not None:
            with self._change:
                await self._open_destination(self._marker)
        elif is_durable:
            if not self._to_engine:
                await self._require_location(CLUSTER)
                await store.seal(name, False, wait)
        elif self._marker is not None:
            await self._find_marker()
            deadline = self._buckets.driver.deadline_after(wait)
            await store.record_marker(name, None, None, deadline, is_on_engine=self._to_engine)
            await self._markers.remove(name, wait)
        # Repeating a move that was interrupted right here only does this.
        if self._to_engine or self._declared.moved.get(name) is False:
            with self._change:
                await _open_only(self._buckets, name, self._to_engine, wait)

    async def _open_destination(self, marker: bytes) -> None:
        """Make the destination a durable bucket's location, and then empty the source."""
        store, name, wait = self._buckets.durable, self._name, self._wait
        await self._require_location(self._both_ends)
        if await self._find_marker() != marker:
            raise missing_marker_error(name)
        if self._to_engine and marker == self._declared.markers.get(name):
            # A dump from during the move lacks keys, so it must not have the final marker.
            marker = await self._markers.seal(name, marker, wait, is_durable=True)
        location = self._engine if self._to_engine else CLUSTER
        is_recorded = self._markers.are_kept or not self._to_engine
        await store.relocate(name, location, wait, marker if is_recorded else None)
        self._change.progress = "the bucket has moved, but its old keys aren't all deleted"
        await self._delete_leftovers(location)

    async def _delete_leftovers(self, location: str) -> None:
        """Delete the keys that a durable bucket has at the end that isn't its location."""
        store, name, wait = self._buckets.durable, self._name, self._wait
        if location != CLUSTER:
            await self._empty(self.source if self._to_engine else self.destination, location)
            return
        await self._retire_engine_keys(location)
        await store.record_marker(name, CLUSTER, None, self._buckets.driver.deadline_after(wait))
        await self._markers.remove(name, wait)

    async def _retire_engine_keys(self, location: str | None) -> None:
        # A backup of the cluster may count on these keys. Sealing the marker once more tells a
        # cluster that has restored it that they are no longer complete.
        marker, recorded = await self._find_marker(), self._recorded_marker()
        if marker is not None and recorded in (marker, None):
            marker = await self._markers.seal(self._name, marker, self._wait)
        self._external.marker_of_move = marker if recorded else None
        await self._empty(self._external, location)
        self._external.marker_of_move = None

    async def _empty(self, end: Bucket[Any], location: str | None) -> None:
        page, after = ScanPage([], is_last=False), b""
        while not page.is_last:
            page = await end._scan_page(b"", after, self._wait)
            if page.names:
                await self._require_location(location)
                await end.delete_many(page.names, timeout=self._wait)
                after = page.names[-1]

    async def _require_location(self, location: str | None) -> None:
        deadline = self._buckets.driver.deadline_after(self._wait)
        if await self._buckets.durable.current_location(self._name, deadline) != location:
            raise ConflictError(
                f"another move has changed the location of bucket {self._name!r}; run one at a time"
            )

    async def _for_each(
        self, keys: Iterable[bytes], step: Callable[[bytes], Awaitable[None]]
    ) -> None:
        remaining = iter(keys)  # The tasks share this iterator, so that each key is taken once.
        errors: list[MicroosError] = []

        async def work() -> None:
            try:
                for key in remaining:
                    await step(key)
            except MicroosError as error:  # It must not cancel another task's write.
                errors.append(error)

        async with trio.open_nursery() as nursery:
            for _ in range(CONCURRENCY):
                nursery.start_soon(work)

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

    async def _next_batch(self) -> list[bytes]:
        """Take the next keys of the source, or return an empty list if there are none left."""
        while not self._page.names:
            if self._page.is_last and not await self._begin_another_pass():
                return []
            self._page = await self.source._scan_page(b"", self._after, self._wait)
        batch = self._page.names[:BATCH_SIZE]
        self._page = ScanPage(self._page.names[BATCH_SIZE:], self._page.is_last)
        self._after = batch[-1]
        return batch

    async def _begin_another_pass(self) -> bool:
        """Go back to the first key, unless no writer can have added one behind our back."""
        if not self._is_durable and self._marker is not None:
            await self._for_noted_keys(self._release)
        if self.outcomes["conflict"]:  # `finish` fails anyway, and those keys would come up again.
            return False
        if self._is_source_closed():
            if self._is_pass_final:
                return False
        elif self._has_arrived() and (self._is_pass_final or not self.outcomes):
            return False
        elif not self._has_arrived():
            await self._close_source()

        self._passes += 1
        if self._passes > PASSES_MAX:
            raise ConflictError(
                f"bucket {self._name!r} keeps getting new keys in the "
                f"{'cluster' if self._to_engine else 'engine'}, so the move is incomplete; stop "
                "its writers, and run the move again"
            )
        self._rewind()
        return True

    def _rewind(self) -> None:
        self._page = ScanPage([], is_last=False)
        self._after = b""
        self._is_pass_final = True

    async def _copy_batch(self, batch: list[bytes]) -> None:
        # This holds `CONCURRENCY` values at a time, because each may be large.
        for start in range(0, len(batch), CONCURRENCY):
            await self._copy_keys(batch[start : start + CONCURRENCY])

    async def _copy_keys(self, keys: list[bytes]) -> None:
        entries: dict[bytes, bytes] = {}
        versions: dict[bytes, Version | None] = {}

        async def read(key: bytes) -> None:
            entry = await self.source._read(key, consistency_one=False, wait=self._wait)
            if entry is None or is_tombstone(entry):
                self.outcomes["absent"] += 1
            else:
                entries[key] = entry

        async def copy(key: bytes) -> None:
            versions[key] = version = await self._copy(key, entries[key])
            self.outcomes["conflict" if version is None else "moved"] += 1
            if version is not None:
                self._change.progress = "some keys have reached the destination"

        await self._for_each(keys, read)
        if self._is_durable or not entries:
            await self._for_each(entries, copy)
            return

        self._is_pass_final = False
        notes = {key: CopyNote.of(entry, self._to_engine) for key, entry in entries.items()}
        await self._notes.write(notes)
        await self._for_each(entries, copy)
        await self._notes.write(
            {
                key: None
                if version is None
                else replace(notes[key], copy_version=version.to_bytes(VERSION_SIZE))
                for key, version in versions.items()
            }
        )

    async def _for_noted_keys(
        self, settle: Callable[[dict[bytes, CopyNote]], Awaitable[None]]
    ) -> None:
        """Pass all notes, in batches, to a function that removes them."""
        with self._change:
            while keys := await self._notes.list_keys():
                for start in range(0, len(keys), BATCH_SIZE):
                    await settle(await self._notes.read(keys[start : start + BATCH_SIZE]))

    async def _take_over(self, notes: dict[bytes, CopyNote]) -> None:
        async def settle(key: bytes) -> None:
            note = notes[key]
            if note.is_released:
                conflict = await self._delete_original(key, note)
                if conflict is None or conflict.reason == "absent":
                    return
            await self._withdraw(key, note)

        await self._for_each(notes, settle)
        await self._notes.remove(notes)

    async def _delete_original(self, key: bytes, note: CopyNote) -> ConflictError | None:
        end = self.source if note.to_engine == self._to_engine else self.destination
        try:
            await self._write(end, key, None, 0, version_to_int(note.version))
        except ConflictError as error:
            return error
        return None

    async def _withdraw(self, key: bytes, note: CopyNote) -> None:
        """Delete a key's copy, unless a writer has replaced it."""
        end = self.destination if note.to_engine == self._to_engine else self.source
        copy = await end._read(key, consistency_one=False, wait=self._wait)
        if copy is not None and not is_tombstone(copy) and note.is_copy(copy):
            with suppress(ConflictError):
                await self._write(end, key, None, 0, version_to_int(visible_version_of(copy)))

    async def _release(self, notes: dict[bytes, CopyNote]) -> None:
        """Delete copied keys at the source, or their copies if a writer has come in between."""
        unchanged: list[bytes] = []

        async def withdraw(key: bytes) -> None:
            await self._withdraw(key, notes[key])
            self.outcomes["moved"] -= 1

        # `delete` would notice the same, but an interruption before it would leave the copy.
        async def compare(key: bytes) -> None:
            entry = await self.source._read(key, consistency_one=False, wait=self._wait)
            if entry is not None and visible_version_of(entry) == notes[key].version:
                unchanged.append(key)
            else:
                await withdraw(key)

        async def delete(key: bytes) -> None:
            if await self._delete_original(key, notes[key]):
                await withdraw(key)

        await self._for_each(notes, compare)
        released = {key: replace(notes[key], is_released=True) for key in unchanged}
        await self._notes.write(released)
        await self._advance_marker()
        await self._for_each(unchanged, delete)
        await self._notes.remove(notes)

    async def _advance_marker(self) -> None:
        name, previous = self._name, self._marker
        assert previous is not None
        if await self._find_marker() != previous:
            raise missing_marker_error(name)
        marker = await self._markers.seal(name, previous, self._wait)
        deadline = self._buckets.driver.deadline_after(self._wait)
        await self._buckets.durable.record_marker(name, None, marker, deadline, previous)
        if self._recorded_marker() != marker:
            raise ConflictError(f"bucket {name!r} has another move under way; run one at a time")
        self._require_marker(marker)

    async def _copy(self, key: bytes, entry: bytes) -> Version | None:
        """Return the version of an entry's new copy, or None if another value is in its way."""
        write = partial(self._write, self.destination, key, value_of(entry), expiry_of(entry))
        condition = None if self._overwrite else Version(0)
        with suppress(ConflictError):
            return await write(condition)

        existing = await self.destination._read(key, consistency_one=False, wait=self._wait)
        if existing is None or value_of(existing) != value_of(entry):
            return None
        # Rewrite an equal value, because it may expire sooner, or be about to be deleted by a move
        # in the opposite direction.
        try:
            return await write(version_to_int(visible_version_of(existing)))
        except ConflictError:
            return None

    async def _write(
        self,
        bucket: Bucket[Any],
        key: bytes,
        value: bytes | None,
        ttl_ms: int,
        condition: Version | None,
    ) -> Version:
        return await bucket._write(
            key,
            value,
            ttl_ms,
            condition=condition,
            version=None,
            consistency_one=False,
            wait=self._wait,
        )
