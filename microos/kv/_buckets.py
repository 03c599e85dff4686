"""Opens and lists buckets, which live in the ring, in the Raft log or on an external engine.

Threads: node only.
"""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from microos._kernel.kernel import Kernel
from microos.errors import RejectedError
from microos.kv._bucket import Bucket, BucketOptions, is_visible
from microos.kv._caching.near_cache import NearCache
from microos.kv._caching.near_cached_bucket import NearCachedBucket
from microos.kv._durable.bucket import DurableBucket, InternalDurableBucket
from microos.kv._durable.store import DurableStore
from microos.kv._memory.bucket import (
    BUCKETS_MAX,
    InternalBucket,
    MovingBucket,
    RingBucket,
    find_buckets,
)
from microos.kv._memory.driver import StoreDriver
from microos.kv._move_fence import MoveFences, outwait_other_nodes, ring_fence_keys
from microos.ring.entry import FENCES_BUCKET, is_evictable, is_tombstone

if TYPE_CHECKING:
    from microos.kv._engines.bucket import BucketEngines
    from microos.kv._engines.markers import BucketMarkers


CACHE_SAMPLE = 16
"""How many of a bucket's keys are read to find out whether it is a cache."""


class Buckets:
    """All of a node's buckets, including the platform's own. Applications use them through `Kv`.

    Args:
        timeout: The default timeout of an operation, in seconds.
    """

    def __init__(
        self,
        kernel: Kernel,
        driver: StoreDriver,
        durable: DurableStore,
        near_cache: NearCache,
        timeout: float,
        engines: BucketEngines | None = None,
    ) -> None:
        self.driver = driver
        self.durable = durable
        self.timeout = timeout
        self._kernel = kernel
        self._engines = engines
        self._near_cache = near_cache
        self._fences = MoveFences(kernel, self._has_ring_fence)
        self._ring_fences = self.internal(FENCES_BUCKET, bool)

    async def _has_ring_fence(self, name: str, wait: float, slot: int) -> bool:
        key = next(key for each, key in ring_fence_keys(name) if each == slot)
        return bool(await self._ring_fences.get(key, timeout=wait))

    async def set_ring_fence(self, name: str, wait: float, *, is_closed: bool) -> None:
        keys = [key for _, key in ring_fence_keys(name)]
        if is_closed:
            await self._ring_fences.put_many(dict.fromkeys(keys, True), timeout=wait)
        else:
            await self._ring_fences.delete_many(keys, timeout=wait)

    async def outwait_other_nodes(self) -> None:
        await outwait_other_nodes(self._kernel)

    def is_external(self, name: str) -> bool:
        """Return whether the settings put a bucket on an external engine. Threads: any."""
        return self._engines is not None and self._engines.is_external(name)

    def open(
        self, options: BucketOptions, durable: bool, evict: bool, near_cache: bool
    ) -> Bucket[Any]:
        """Return one of the application's buckets, wherever the settings put it. Threads: any."""
        if self._engines is not None and self._engines.is_external(options.name):
            return self._engines.bucket(options, self.durable, durable, evict, near_cache)
        if durable:
            return DurableBucket(options, self._kernel, self.driver, self.durable)
        kind = NearCachedBucket if near_cache else RingBucket
        return self._ring_bucket(kind, options, evict=evict)

    def _ring_bucket(
        self, kind: type[RingBucket[Any]], options: BucketOptions, *, evict: bool
    ) -> Bucket[Any]:
        """Threads: any."""
        return kind(
            options,
            self.driver,
            self._kernel.access,
            self.durable.declared,
            self._near_cache,
            self._fences,
            evict=evict,
        )

    def internal[T](
        self, name: str, type: type[T], ttl: float | None = None, *, evict: bool = False
    ) -> Bucket[T]:
        """Return one of the platform's own buckets, which applications can't open. Threads: any."""
        options = BucketOptions(name, type, ttl, "quorum", self.timeout)
        return self._ring_bucket(InternalBucket, options, evict=evict)

    def internal_durable[T](
        self, name: str, type: type[T], ttl: float | None = None, resource: str = ""
    ) -> InternalDurableBucket[T]:
        """Like `internal`, for a bucket in the Raft log. Threads: any."""
        options = BucketOptions(name, type, ttl, "quorum", self.timeout)
        return InternalDurableBucket(options, self._kernel, self.driver, self.durable, resource)

    def markers_of(self, name: str) -> BucketMarkers:
        """Return the markers of the engine that the settings put a bucket on, for a move."""
        engine_client = None if self._engines is None else self._engines.engine_client_of(name)
        if engine_client is None:
            raise RejectedError(
                f"node {self._kernel.name!r} has no external engine for bucket {name!r}; run the "
                "command on a node whose kv.backend or kv.backends setting names one"
            )
        assert self._engines is not None
        return self._engines.markers[engine_client]

    def ends_of_move(
        self, name: str, to_engine: bool, durable: bool
    ) -> tuple[Bucket[Any], Bucket[Any]]:
        """Return the source and the destination for moving an external bucket's keys."""
        assert self._engines is not None
        options = BucketOptions(name, Any, None, "quorum", self.timeout)
        # A name that was once durable stays reserved, so its keys can't go into memory. Nor may
        # they move to an engine that doesn't persist them.
        was_durable = name in self.durable.declared.names
        embedded: Bucket[Any]
        if was_durable or (durable and not to_engine):
            embedded = DurableBucket(
                options, self._kernel, self.driver, self.durable, is_for_move=True
            )
        else:
            embedded = self._ring_bucket(MovingBucket, options, evict=False)
        external = self._engines.bucket(options, None, durable=was_durable and to_engine)
        return (embedded, external) if to_engine else (external, embedded)

    async def unmoved_in_memory(self, wait: float) -> list[str]:
        """Return the external buckets that still have keys in the ring, other than caches."""
        if self._engines is None:
            return []
        names = await find_buckets(
            self.driver, self._kernel.access, self.driver.deadline_after(wait)
        )
        unmoved = []
        for name in filter(self.is_external, names):
            if name in self.durable.declared.names:
                continue
            options = BucketOptions(name, Any, None, "quorum", self.timeout)
            bucket = self._ring_bucket(MovingBucket, options, evict=False)
            keys = (await bucket._scan_page(b"", b"", wait)).names[:CACHE_SAMPLE]
            entries = await bucket._read_all(keys, consistency_one=False, wait=wait)
            live = [each for each in entries if each is not None and not is_tombstone(each)]
            # Only its keys say that a bucket is a cache, and a few of a cache's aren't evictable.
            if 2 * sum(map(is_evictable, live)) < len(live):
                unmoved.append(name)
        return unmoved

    async def lost(self, wait: float) -> tuple[str, ...]:
        """Return the durable buckets that refuse to answer, because an engine lacks their data."""
        if self._engines is None:
            return ()
        return self.visible(await self._engines.lost_buckets(self.durable.declared, wait))

    async def names(self, wait: float, problems: list[str] | None = None) -> list[str]:
        """Return the names of the non-empty buckets, as described in `Kv.buckets`."""
        deadline = self.driver.deadline_after(wait)
        names = await find_buckets(self.driver, self._kernel.access, deadline)
        durable: Iterable[str] = self.durable.declared.names
        if durable and self._kernel.log.has_leader:  # Only then can empty ones be filtered out.
            durable = (await self.durable.usage(deadline)).buckets
        if self._engines is not None:
            names += await self._engines.find_buckets(self.durable.declared.markers, wait, problems)
        return sorted({*names, *self.visible(durable)})[:BUCKETS_MAX]

    def visible(self, buckets: Iterable[str]) -> tuple[str, ...]:
        """Return those of the buckets that the caller may know about."""
        return tuple(name for name in buckets if is_visible(self._kernel.access, name))
