"""In-memory buckets, which delegate their operations to the node's `StoreDriver`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, TypeVar, cast

from microos._base import limits
from microos._base.types import Version
from microos._execution.handle import Executor, in_caller, run_inline
from microos._security.access import RESERVED_PREFIXES, Authorizer
from microos.errors import MicroosError, RejectedError, UncertainError
from microos.kv._bucket import (
    Bucket,
    BucketOptions,
    BulkWrite,
    batches,
    bulk_operation_of,
    is_visible,
    require_access,
)
from microos.kv._coordinator import StoreCoordinator
from microos.kv._driver import StoreDriver
from microos.kv._durable_state_machine import DurableNames
from microos.kv._near_cache import NearCache
from microos.kv._update import RingUpdateTarget
from microos.ring.core import StoreCore
from microos.ring.entry import EVICTABLE, HEADER_SIZE, SEPARATOR, name_of, ttl_to_ms
from microos.ring.get import UNDECIDED
from microos.ring.increment import NOT_AN_INTEGER, OVERFLOW, CounterValue
from microos.ring.messages import AMOUNT_MAX, Increment
from microos.ring.ring import seed_of, slot_of
from microos.ring.scan import ScanPage

T = TypeVar("T")

BUCKETS_MAX = 100
"""The maximum number of bucket names that `Kv.buckets` returns."""

_run, _run_all = StoreCoordinator.run, StoreCoordinator.run_all


class RingBucket(Bucket[T]):
    """A bucket that is replicated in memory on the ring."""

    def __init__(
        self,
        options: BucketOptions,
        driver: StoreDriver,
        access: Authorizer,
        durable: DurableNames,
        near_cache: NearCache,
        *,
        evict: bool,
    ) -> None:
        super().__init__(options)
        self._driver = driver
        self._access = access
        self._durable = durable
        self._cache = near_cache
        self._flags = EVICTABLE if evict else 0
        self._is_reserved = self.name.startswith(RESERVED_PREFIXES)
        self._seed = seed_of(self.name)
        self._prefix = name_of(self.name, b"")

    def _check(self, operation: str) -> None:
        if self._access.guards_data or self._is_reserved:
            require_access(self._access, operation, self.name)
        if self.name in self._durable.names:
            raise durable_bucket_error(self.name)

    def _invalidate(self, keys: Iterable[bytes]) -> None:
        """Drop keys from the near cache. Every write must call this, whatever its outcome."""
        if self._cache.is_enabled:
            self._cache.invalidate([self._prefix + key for key in keys])

    def _invalidate_prefix(self, prefix: bytes) -> None:
        if self._cache.is_enabled:
            self._cache.clear(self._prefix + prefix)

    @in_caller
    async def _read(self, key: bytes, consistency_one: bool, wait: float) -> bytes | None:
        self._check("kv.read")
        deadline = self._driver.deadline_after(wait)
        begin = self._read_starter(key, consistency_one, deadline)
        entry = await self._driver.run_on_path(
            _run, f"get {self.name}", begin, deadline, consistency_one=consistency_one, is_get=True
        )
        assert entry is None or isinstance(entry, bytes)
        return entry

    @in_caller
    async def _read_all(
        self, keys: Sequence[bytes], consistency_one: bool, wait: float
    ) -> Sequence[bytes | None]:
        self._check("kv.read")
        entries: list[Any] = []
        for start in range(0, len(keys), limits.KV_BULK_KEYS):
            batch = keys[start : start + limits.KV_BULK_KEYS]
            entries += await self._read_batch(batch, consistency_one, wait)
        return entries

    async def _read_batch(
        self, keys: Sequence[bytes], consistency_one: bool, wait: float
    ) -> list[Any]:
        """Read keys in batches, then reread individually any whose result was inconclusive."""
        names = [(slot_of(self._seed, key), self._prefix + key) for key in keys]
        deadline = self._driver.deadline_after(wait)

        def begin(start: int, core: StoreCore, now: float) -> int:
            group = names[start : start + limits.KV_BATCH_MAX]
            return core.get_many(group, consistency_one=consistency_one, deadline=deadline, now=now)

        groups = range(0, len(names), limits.KV_BATCH_MAX)
        found = await self._run_all(
            [partial(begin, start) for start in groups], consistency_one, deadline
        )
        entries = [entry for group in found for entry in group]
        rest = [index for index, entry in enumerate(entries) if entry is UNDECIDED]
        if rest:
            deadline = self._driver.deadline_after(wait)
            reads = [self._read_starter(keys[index], consistency_one, deadline) for index in rest]
            found = await self._run_all(reads, consistency_one, deadline)
            for index, entry in zip(rest, found, strict=True):
                entries[index] = entry
        return entries

    async def _run_all(
        self,
        begin: Sequence[Callable[[StoreCore, float], int]],
        consistency_one: bool,
        deadline: float,
    ) -> list[Any]:
        """Run reads concurrently, and raise the first error if any of them fails."""
        results = await self._driver.run_on_path(
            _run_all, f"get_many {self.name}", begin, deadline, consistency_one=consistency_one
        )
        for result in results:
            if isinstance(result, MicroosError):
                raise result
        return results

    def _read_starter(
        self, key: bytes, consistency_one: bool, deadline: float
    ) -> Callable[[StoreCore, float], int]:
        slot, name = slot_of(self._seed, key), self._prefix + key

        def begin(core: StoreCore, now: float) -> int:
            return core.get(slot, name, consistency_one=consistency_one, deadline=deadline, now=now)

        return begin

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
        self._check("kv.write")
        deadline = self._driver.deadline_after(wait)
        if condition is None:
            begin = self._write_starter(key, value, ttl_ms, version, consistency_one, deadline)
        else:
            required = condition
            slot, name, flags = slot_of(self._seed, key), self._prefix + key, self._flags

            def begin(core: StoreCore, now: float) -> int:
                return core.write_if(
                    slot,
                    name,
                    value,
                    ttl_ms=ttl_ms,
                    condition=required,
                    deadline=deadline,
                    now=now,
                    flags=flags,
                )

        operation = "delete" if value is None else "put"
        try:
            written = await self._driver.run_on_path(
                _run,
                f"{operation} {self.name}",
                begin,
                deadline,
                len(value or b""),
                consistency_one=consistency_one,
            )
        finally:
            self._invalidate((key,))
        assert isinstance(written, int)
        return Version(written)

    @in_caller
    async def _write_all(
        self, values: Sequence[BulkWrite], ttl_ms: int, consistency_one: bool, wait: float
    ) -> Sequence[Version | MicroosError]:
        self._check("kv.write")
        results: list[Any] = []
        for batch, size in batches(values, limits.KV_BULK_BYTES):
            deadline = self._driver.deadline_after(wait)
            begin = [
                self._write_starter(key, value, ttl_ms, None, consistency_one, deadline)
                for key, value in batch
            ]
            try:
                results += await self._driver.run_on_path(
                    _run_all,
                    f"{bulk_operation_of(batch)} {self.name}",
                    begin,
                    deadline,
                    size,
                    consistency_one=consistency_one,
                )
            except MicroosError as error:  # It says nothing about the earlier batches.
                results += [error] * len(batch)
            finally:
                self._invalidate(key for key, _ in batch)
        return results

    def _write_starter(
        self,
        key: bytes,
        value: bytes | None,
        ttl_ms: int,
        version: Version | None,
        consistency_one: bool,
        deadline: float,
    ) -> Callable[[StoreCore, float], int]:
        slot, name, flags = slot_of(self._seed, key), self._prefix + key, self._flags

        def begin(core: StoreCore, now: float) -> int:
            return core.put(
                slot,
                name,
                value,
                ttl_ms=ttl_ms,
                consistency_one=consistency_one,
                version=version,
                deadline=deadline,
                now=now,
                flags=flags,
            )

        return begin

    @in_caller
    async def _read_modify_write(
        self,
        key: bytes,
        change: Callable[[bytes | None], bytes],
        wait: float,
        run: Executor,
    ) -> None:
        self._check("kv.write")
        self._check("kv.read")
        slot, name = slot_of(self._seed, key), self._prefix + key
        driver, deadline = self._driver, self._driver.deadline_after(wait)

        async def update(store: StoreCoordinator) -> None:
            run_operation = partial(store.run, f"update {self.name}")
            target = RingUpdateTarget(run_operation, slot, name, self._flags)
            left = deadline - driver.deadline_after(0.0)
            await driver.updates.update(store.scheduler, name, target, change, left, run=run)

        try:
            # A thread that ran the application's function itself couldn't give up at the deadline.
            await driver.run_on_path(update, needs_loop=run is not run_inline)
        finally:
            self._invalidate((key,))

    def _can_increment(self, amount: int) -> bool:
        # The coordinator doesn't know the bucket's type, so it can't enforce any constraints.
        return self._codec.hint is int and type(amount) is int and abs(amount) <= AMOUNT_MAX

    @in_caller
    async def _increment(
        self, key: str | bytes, encoded_key: bytes, amount: int, ttl: float | None, wait: float
    ) -> int:
        self._check("kv.write")
        self._check("kv.read")
        slot, name = slot_of(self._seed, encoded_key), self._prefix + encoded_key
        increment = Increment(amount, ttl_to_ms(ttl or self._ttl), ttl is None, bool(self._flags))
        deadline = self._driver.deadline_after(wait)

        def begin(core: StoreCore, now: float) -> int:
            return core.increment(slot, name, increment, deadline=deadline, now=now)

        try:
            counter = await self._driver.run_on_path(_run, f"incr {self.name}", begin, deadline)
        except RejectedError as error:
            if error.reason not in (NOT_AN_INTEGER, OVERFLOW):
                raise
            kind = TypeError if error.reason == OVERFLOW else RejectedError
            raise kind(f"bucket {self.name!r}, key {key!r}: {error}") from None
        except UncertainError as error:
            raise UncertainError(
                f"bucket {self.name!r}, key {key!r}: the increment was sent but not confirmed, so "
                "it may or may not have been applied; a retry may count it twice",
                reason=error.reason,
            ) from error
        finally:
            self._invalidate((encoded_key,))
        assert isinstance(counter, CounterValue)
        return counter.value

    async def _scan_page(self, prefix: bytes, after: bytes, wait: float) -> ScanPage:
        self._check("kv.read")
        first, last = self._prefix + prefix, self._prefix + after if after else b""
        deadline = self._driver.deadline_after(wait)

        def begin(core: StoreCore, now: float) -> int:
            return core.scan(first, last, deadline=deadline, now=now)

        page = await self._driver.run(f"scan {self.name}", begin, deadline)
        assert isinstance(page, ScanPage)
        cut = len(self._prefix)
        return ScanPage([name[cut:] for name in page.names], page.is_last)

    async def _wait_for_newer(self, key: bytes, known: bytes) -> bytes:
        self._check("kv.read")
        slot, name = slot_of(self._seed, key), self._prefix + key
        return await self._driver.wait_for_newer(slot, name, known[:HEADER_SIZE])

    def _now(self) -> float:
        return self._driver.deadline_after(0.0)

    async def _sleep(self, seconds: float) -> None:
        await self._driver.sleep(seconds)


class InternalBucket(RingBucket[T]):
    """One of the platform's own buckets. The feature that uses it authorizes its callers."""

    def _check(self, operation: str) -> None:
        pass


async def find_buckets(driver: StoreDriver, access: Authorizer, deadline: float) -> list[str]:
    """Return the first names of the in-memory buckets that the current actor may read."""
    found: list[str] = []
    after, page = b"", ScanPage([], False)
    while not page.is_last and len(found) < BUCKETS_MAX:

        def begin(core: StoreCore, now: float, after: bytes = after) -> int:
            return core.scan(b"", after, deadline=deadline, now=now)

        page = cast(ScanPage, await driver.run("find buckets", begin, deadline))
        names = sorted({name.partition(SEPARATOR)[0] for name in page.names})
        found += [name for name in map(bytes.decode, names) if is_visible(access, name)]
        # Skip past all remaining keys of the last bucket.
        after = names[-1] + b"\1" if names else after
    return found


def durable_bucket_error(bucket: str) -> RejectedError:
    return RejectedError(
        f"bucket {bucket!r} is durable; open it with durable=True, or choose a different name for "
        "the in-memory bucket",
        reason="bucket_kind",
    )
