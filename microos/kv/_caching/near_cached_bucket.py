"""Buckets opened with `near_cache=True`, which read through the node's `NearCache`.

Threads: any.
"""

from collections.abc import Collection, Mapping
from typing import Any

from microos._kernel.execution.handle import in_caller
from microos.kv._arguments import encode_key
from microos.kv._bucket import BucketOptions, ConsistencyLevel
from microos.kv._bulk import values_of
from microos.kv._caching.near_cache import NearRecord
from microos.kv._memory.bucket import RingBucket
from microos.ring.ring import slot_of


class NearCachedBucket[T](RingBucket[T]):
    """An in-memory bucket that serves `get`, `get_many` and `exists` from the near cache."""

    def __init__(self, options: BucketOptions, *arguments: Any, evict: bool) -> None:
        super().__init__(options, *arguments, evict=evict)
        self._cache.enable()
        self._count_hit = self._cache.hits.labels(self.name).inc
        self._count_miss = self._cache.misses.labels(self.name).inc

    def _find(
        self, key: str | bytes, consistency: ConsistencyLevel | None, timeout: float | None
    ) -> NearRecord | None:
        """Return the key's record on a hit. An explicit consistency level bypasses the cache."""
        if consistency is not None:
            return None
        if timeout is not None:
            self._resolve_timeout(timeout)  # An invalid timeout is an error even on a hit.
        record = self._cache.get(self._prefix + encode_key(key))
        if record is None:
            self._count_miss()
        else:
            self._check("kv.read")
            self._count_hit()
        return record

    def _get_cached(self, key: bytes) -> T | None:
        """Return the cached value, or None if there is none."""
        record = self._find(key, None, None)
        if record is None or record.value is None:
            return None
        return self._decode_value(key, record.value)

    @in_caller
    async def get(
        self,
        key: str | bytes,
        *,
        consistency: ConsistencyLevel | None = None,
        timeout: float | None = None,
    ) -> T | None:
        """Like `Bucket.get`, but use the near cache unless `consistency` is given."""
        record = self._find(key, consistency, timeout)
        if record is None:
            return await super().get(key, consistency=consistency, timeout=timeout)
        return None if record.value is None else self._decode_value(key, record.value)

    @in_caller
    async def exists(
        self,
        key: str | bytes,
        *,
        consistency: ConsistencyLevel | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Like `Bucket.exists`, but use the near cache unless `consistency` is given."""
        record = self._find(key, consistency, timeout)
        if record is None:
            return await super().exists(key, consistency=consistency, timeout=timeout)
        return record.value is not None

    @in_caller
    async def get_many[K: str | bytes](
        self,
        keys: Collection[K],
        *,
        consistency: ConsistencyLevel | None = None,
        timeout: float | None = None,
    ) -> dict[K, T]:
        """Like `Bucket.get_many`, but use the near cache unless `consistency` is given."""
        if isinstance(keys, str | bytes) or not keys:  # Leave the validation to the base class.
            return await super().get_many(keys, consistency=consistency, timeout=timeout)
        records = {key: self._find(key, consistency, timeout) for key in keys}
        values: dict[K, T] = {}
        missed = [key for key, record in records.items() if record is None]
        if missed:
            values = await super().get_many(missed, consistency=consistency, timeout=timeout)
        for key, record in records.items():
            if record is not None and record.value is not None:
                values[key] = self._decode_value(key, record.value)
        return {key: values[key] for key in records if key in values}  # In the caller's order.

    # A read from a single replica never fills the cache, because it may miss a local write.

    @in_caller
    async def _read(self, key: bytes, consistency_one: bool, wait: float) -> bytes | None:
        if consistency_one:
            return await super()._read(key, consistency_one, wait)
        # Reserve before reading, so that a local write during the read prevents the fill.
        token = self._reserve(key)
        started = self._cache.timer()
        entry = await super()._read(key, consistency_one, wait)
        self._cache.fill(self._prefix + key, token, entry, started)
        return entry

    @in_caller
    async def _read_values[K: str | bytes](
        self, names: Mapping[K, bytes], consistency_one: bool, wait: float
    ) -> list[tuple[K, bytes]]:
        if consistency_one:
            return await super()._read_values(names, consistency_one, wait)
        keys = list(names.values())
        tokens = [self._reserve(key) for key in keys]
        started = self._cache.timer()
        entries = await self._read_all(keys, consistency_one, wait)
        for key, token, entry in zip(keys, tokens, entries, strict=True):
            self._cache.fill(self._prefix + key, token, entry, started)
        return values_of(names, entries)

    def _reserve(self, key: bytes) -> NearRecord:
        return self._cache.reserve(slot_of(self._seed, key), self._prefix + key)
