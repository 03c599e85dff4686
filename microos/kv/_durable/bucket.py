"""Durable buckets, which delegate their operations to the node's `DurableStore`.

Threads: any. Operations start in their caller's thread, and a bucket's attributes never change.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from microos._base import limits
from microos._base.types import NodeId, Version
from microos._kernel.calls.data_path import DataPath
from microos._kernel.execution.handle import Executor, in_caller, in_node, run_inline
from microos._kernel.kernel import Kernel
from microos.errors import (
    MicroosError,
    NoQuorumError,
    RejectedError,
    UnavailableError,
    UncertainError,
)
from microos.kv._bucket import Bucket, BucketOptions, Item, require_access
from microos.kv._bulk import BulkWrite, batches, bulk_operation_of
from microos.kv._durable.state_machine import (
    CLUSTER,
    DurableConflict,
    DurableCounted,
    DurableIncrement,
    DurableWrite,
    DurableWritten,
)
from microos.kv._durable.store import BeginUpdateTurn, DurableStore, unmoved_error
from microos.kv._iterators import watched_state
from microos.kv._memory.driver import StoreDriver
from microos.ring.conditional_write import conflict
from microos.ring.core import StoreCore
from microos.ring.entry import (
    VERSION_SIZE,
    expiry_of,
    is_tombstone,
    name_of,
    ttl_to_ms,
    value_of,
    version_bytes,
    version_of,
    version_to_int,
)
from microos.ring.increment import NOT_AN_INTEGER, OVERFLOW
from microos.ring.ring import seed_of, slot_of
from microos.ring.scan import ScanPage


class DurableBucket[T](Bucket[T]):
    """A bucket stored in the Raft log. It is always linearizable and ignores `consistency`."""

    def __init__(
        self,
        options: BucketOptions,
        kernel: Kernel,
        driver: StoreDriver,
        store: DurableStore,
        *,
        is_for_move: bool = False,
    ) -> None:
        super().__init__(options, kernel.log_writes, kernel.runtime.clock)
        self._kernel = kernel
        self._driver = driver
        self._store = store
        self._is_for_move = is_for_move
        self._prefix = name_of(self.name, b"")

    def _span(self, operation: str) -> Any:
        name = f"{operation} {self.name}"
        return self._kernel.telemetry.recorder.span("store", name, durations=self._driver.durations)

    async def _begin(self, wait: float, *, writes: bool, reads: bool = False) -> float:
        """Check that an operation may proceed, and return its deadline.

        The first write reserves the bucket's name, so that no node can use that name for an
        in-memory bucket afterward.

        Args:
            reads: Whether a write also reveals the stored value, and so requires `kv.read` too.
        """
        deadline = self._clock.now() + wait
        store = self._store
        await self._kernel.log.wait_joined(deadline)
        operation = "kv.write" if writes else "kv.read"
        require_access(self._kernel.access, operation, self.name)
        if reads:
            require_access(self._kernel.access, "kv.read", self.name)

        location = store.declared.location_of(self.name)
        if location is None or (location != CLUSTER and not self._is_for_move):
            location = await store.current_location(self.name, deadline)  # Ours may be stale.
        is_declared = location is not None
        self._require_in_cluster()
        if writes or not is_declared:
            what = f"a key in the durable bucket {self.name!r}"
            await self._kernel.log.require_data_dirs(what, self._time_left(deadline))
        if not is_declared:
            await self._reject_keys_in_memory(deadline)
            if writes:
                await self._declare(deadline)
        return deadline

    def _require_in_cluster(self) -> None:
        """Reads check this afterward too, because a move may have taken their keys meanwhile."""
        location = self._store.declared.location_of(self.name)
        if location not in (None, CLUSTER) and not self._is_for_move:
            raise unmoved_error(self.name, location, expected=CLUSTER)

    async def _declare(self, deadline: float) -> None:
        """Threads: node only."""
        try:
            await self._store.declare(self.name, deadline)
        except UncertainError as error:
            # Only the name's reservation is in doubt. The caller's write hasn't been submitted.
            raise NoQuorumError(f"nothing was written: {error}") from error

    @in_caller
    async def _begin_write(self, wait: float, *, reads: bool = False) -> float:
        """Like `_begin`, but involve the node's thread only if something has to be prepared."""
        if not self._store.is_writable(self.name):
            return await in_node(self._begin(wait, writes=True, reads=reads))
        require_access(self._kernel.access, "kv.write", self.name)
        if reads:
            require_access(self._kernel.access, "kv.read", self.name)
        return self._clock.now() + wait

    def _time_left(self, deadline: float) -> float:
        return max(0.0, deadline - self._clock.now())

    async def _has_keys_in_memory(self, deadline: float) -> bool:
        """Return whether the ring holds any live key in an in-memory bucket of the same name.

        Threads: node only.
        """
        after = b""
        while True:
            page = await self._scan_ring(after, deadline)
            # A replica that hasn't received a delete yet still lists the key, so only a quorum
            # read can tell whether it exists.
            for name in page.names:
                if await self._exists_in_ring(name, deadline):
                    return True
            if page.is_last or not page.names:
                return False
            after = page.names[-1]

    async def _scan_ring(self, after: bytes, deadline: float) -> ScanPage:
        """Threads: node only."""

        def begin(core: StoreCore, now: float) -> int:
            return core.scan(self._prefix, after, deadline=deadline, now=now)

        page = await self._driver.run(f"scan {self.name}", begin, deadline)
        assert isinstance(page, ScanPage)
        return page

    async def _exists_in_ring(self, name: bytes, deadline: float) -> bool:
        """Threads: node only."""
        slot = slot_of(seed_of(self.name), name.removeprefix(self._prefix))

        def begin(core: StoreCore, now: float) -> int:
            return core.get(slot, name, consistency_one=False, deadline=deadline, now=now)

        entry = await self._driver.run(f"scan {self.name}", begin, deadline)
        assert entry is None or isinstance(entry, bytes)
        return entry is not None and not is_tombstone(entry)

    async def _reject_keys_in_memory(self, deadline: float) -> None:
        """Threads: node only."""
        if self._kernel.ring.current()[0].number and await self._has_keys_in_memory(deadline):
            raise RejectedError(
                f"bucket {self.name!r} already contains in-memory keys and cannot be opened with "
                "durable=True; copy the keys to a durable bucket with a different name, or "
                "delete them",
                reason="bucket_kind",
            )

    async def _read_all(
        self, keys: Sequence[bytes], consistency_one: bool, wait: float
    ) -> Sequence[bytes | None]:
        """Threads: node only."""
        with self._span("get" if len(keys) == 1 else "get_many"):
            deadline = await self._begin(wait, writes=False)
            names = [self._prefix + key for key in keys]
            entries = await self._store.get(names, self._time_left(deadline))
            self._require_in_cluster()
            return entries

    @in_caller
    async def _write(
        self,
        key: bytes,
        value: bytes | None,
        ttl_ms: int,
        *,
        condition: Version | None,
        version: Version | None,
        consistency_one: bool,
        wait: float,
    ) -> Version:
        """Commit one put, or a delete if `value` is None, and return the key's new version."""
        if version is not None:
            raise RejectedError(
                f"bucket {self.name!r}: durable buckets do not support the version argument "
                "because versions are assigned on commit; use if_version for a conditional write"
            )

        required_version = None if condition is None else condition.to_bytes(VERSION_SIZE, "big")
        with self._span("delete" if value is None else "put"):
            deadline = await self._begin_write(wait)
            name = self._prefix + key
            write = DurableWrite(
                items=((name, value),),
                ttl=ttl_ms,
                condition=required_version,
                is_for_move=self._is_for_move,
            )
            (new_version,) = await _commit(self._store, write, deadline)
            return new_version

    @in_caller
    async def _write_all(
        self, values: Sequence[BulkWrite], ttl_ms: int, consistency_one: bool, wait: float
    ) -> Sequence[Version | MicroosError]:
        results: list[Version | MicroosError] = []
        with self._span(bulk_operation_of(values)):
            deadline = await self._begin_write(wait)
            items = [(self._prefix + key, value) for key, value in values]
            for batch, _ in batches(items, limits.KV_DURABLE_BATCH_BYTES):
                write = DurableWrite(tuple(batch), ttl_ms, is_for_move=self._is_for_move)
                try:
                    results += await _commit(self._store, write, deadline)
                except MicroosError as error:
                    results += [error] * len(batch)
                deadline = self._clock.now() + wait  # The timeout applies to each batch.
        return results

    @in_caller
    async def _read_modify_write(
        self, key: bytes, change: Callable[[bytes | None], bytes], wait: float, run: Executor
    ) -> None:
        driver = self._driver
        name = self._prefix + key
        queue = self._store, name

        async def update(path: DataPath | None) -> None:
            scheduler = driver.scheduler if path is None else path.scheduler
            target = _DurableUpdateTarget(self._store, path, name)
            time_left = self._time_left(deadline)
            await driver.updates.update(scheduler, queue, target, change, time_left, run=run)

        with self._span("update"):
            deadline = await self._begin_write(wait, reads=True)
            await self._kernel.paths.run(update, needs_loop=True)

    @in_caller
    async def _increment(
        self, key: str | bytes, encoded_key: bytes, amount: int, ttl: float | None, wait: float
    ) -> int:
        """Have the state machine add `amount` to a counter, and return the new total."""
        # An explicit TTL replaces the counter's. The bucket's default only applies if it has none.
        ttl_ms = ttl_to_ms(ttl or self._ttl)
        name = self._prefix + encoded_key
        increment = DurableIncrement(name, amount, ttl_ms, keeps_expiry=ttl is None)
        with self._span("incr"):
            deadline = await self._begin_write(wait, reads=True)
            try:
                result = await self._store.submit(increment, deadline)
            except RejectedError as error:
                if error.reason == OVERFLOW:
                    # `update` also raises `TypeError` for a sum that can't be encoded.
                    raise TypeError(f"bucket {self.name!r}, key {key!r}: {error}") from None
                if error.reason == NOT_AN_INTEGER:
                    raise RejectedError(f"bucket {self.name!r}, key {key!r}: {error}") from None
                raise

            assert isinstance(result, DurableCounted)
            if result.total is not None:
                return result.total
            # The key is contended, so the state machine has added nothing.
            return await in_node(self._increment_in_turn(key, amount, ttl, deadline))

    async def _increment_in_turn(
        self: DurableBucket[Any], key: str | bytes, amount: int, ttl: float | None, deadline: float
    ) -> int:
        """Add to a contended counter as an update, which queues behind the key's other updates."""
        time_left = self._time_left(deadline)
        if not time_left:
            raise UnavailableError(
                f"bucket {self.name!r}, key {key!r}: the increment timed out waiting for updates "
                "of the key; nothing was written, so it is safe to retry"
            )
        # The increment has been admitted, and mustn't wait for the room that it takes itself.
        turn = self._turn(None, time_left)
        total: int = await self._update(key, lambda n: n + amount, 0, ttl, turn, run_inline)
        return total

    async def _scan_page(self, prefix: bytes, after: bytes, wait: float) -> ScanPage:
        """Threads: node only."""
        with self._span("scan"):
            deadline = await self._begin(wait, writes=False)
            last = self._prefix + after if after else b""
            names = await self._store.scan(self._prefix + prefix, last, deadline)
            self._require_in_cluster()
        keys = [name.removeprefix(self._prefix) for name in names]
        return ScanPage(keys, len(keys) < limits.KV_BULK_KEYS)

    async def _wait_for_newer(self, key: bytes, known: bytes) -> bytes:
        """Threads: node only."""
        # Ignore errors here. The next read reports them and rechecks the authorization policy.
        with (
            self._kernel.access_control.until_rules_change(),
            self._store.watching(self.name, self._prefix + key) as changed,
            suppress(UnavailableError),
        ):
            # Read again now that the watch is registered, because it reports only later changes.
            current = await self._read(key, consistency_one=False, wait=self._timeout)
            if watched_state(current) == watched_state(known):
                await changed.wait()
        return b""

    def __repr__(self) -> str:
        return f"<Bucket {self.name} durable>"


class InternalDurableBucket[T](DurableBucket[T]):
    """One of the buckets in `limits.KV_INTERNAL_QUOTAS`.

    Applications can't open a bucket of that name, so it needs no reservation, and never moves. As
    with the platform's other commands, a write doesn't require the voters to have data directories.

    Args:
        resource: The name by which the access policy guards the bucket, or empty if it doesn't.
    """

    def __init__(
        self,
        options: BucketOptions,
        kernel: Kernel,
        driver: StoreDriver,
        store: DurableStore,
        resource: str,
    ) -> None:
        assert options.name in limits.KV_INTERNAL_QUOTAS
        super().__init__(options, kernel, driver, store)
        self._resource = resource

    async def count(self, prefix: str = "") -> int:
        """Return how many keys have a prefix, which may include some that have just expired."""
        deadline = await self._begin(self._timeout, writes=False)
        return await self._store.count(self._prefix + prefix.encode(), deadline)

    async def read_many(self, keys: Sequence[str]) -> dict[str, Item[T]]:
        """Like `get_many`, but with each key's version and remaining TTL."""
        items: dict[str, Item[T]] = {}
        for start in range(0, len(keys), limits.KV_BULK_KEYS):
            batch = keys[start : start + limits.KV_BULK_KEYS]
            entries = await self._read_all([key.encode() for key in batch], False, self._timeout)
            for key, entry in zip(batch, entries, strict=True):
                if (item := self._item(key, entry)) is not None:
                    items[key] = item
        return items

    async def _begin(self, wait: float, *, writes: bool, reads: bool = False) -> float:
        deadline = self._clock.now() + wait
        await self._kernel.log.wait_joined(deadline)
        if self._resource:
            require_access(self._kernel.access, "kv.write" if writes else "kv.read", self._resource)
        return deadline

    @in_caller
    async def _begin_write(self, wait: float, *, reads: bool = False) -> float:
        return await in_node(self._begin(wait, writes=True))

    def _kind(self, operations: str) -> None:
        """Exempt the platform's writes from being refused."""


class _DurableUpdateTarget:
    """Adapts one key to the `UpdateCombiner`, with its entry as state. Threads: one at a time."""

    def __init__(self, store: DurableStore, path: DataPath | None, name: bytes) -> None:
        self._store = store
        self._path = path
        self._name = name
        self._member: NodeId | None = None
        """Where the current attempt has taken its turn. None stands for the nearest member."""
        self._is_retry = False
        """Whether the last attempt has failed, which a stale replica could cause forever."""

    async def read(self, deadline: float) -> bytes | None:
        turn = BeginUpdateTurn(self._name, self._is_retry)
        self._member = self._store.member_for_update(turn)
        entry = await self._store.begin_update(self._path, turn, self._member, deadline)
        # Nobody tells the target about a failed attempt, so assume one until it has succeeded.
        self._is_retry = True
        return entry

    async def write(self, before: bytes | None, after: bytes | None, deadline: float) -> None:
        assert after is not None
        ttl: int | None = expiry_of(after)
        value = None if is_tombstone(after) else value_of(after)
        if value is not None and before is not None and ttl == expiry_of(before):
            ttl = None  # Rewriting the TTL would extend it by the time that the update took.
        items = ((self._name, value),)
        write = DurableWrite(items, ttl, version_of(before), is_update=True)
        await _commit(self._store, write, deadline)
        self._is_retry = False

    async def confirm(self, before: bytes | None, deadline: float) -> None:
        current = await in_node(self._store.end_update(self._name, self._member, deadline))
        if version_of(current) != version_of(before):
            raise conflict(version_to_int(version_of(before)), version_to_int(version_of(current)))
        self._is_retry = False

    async def release(self) -> None:
        """Do nothing, because `confirm` has ended the turn."""


@in_caller
async def _commit(store: DurableStore, write: DurableWrite, deadline: float) -> list[Version]:
    """Commit a write, and return the new version of each of its keys."""
    result = await store.submit(write, deadline)
    if isinstance(result, DurableConflict):
        raise conflict(version_to_int(write.condition or b""), version_to_int(result.found))
    assert isinstance(result, DurableWritten)
    positions = range(len(write.items))
    return [version_to_int(version_bytes(result.revision, position)) for position in positions]
