"""The storage layer of `microos.cached`, with cluster-wide protection against cache stampedes.

    (nothing) ── find ──▶ claim ── store ──▶ value
        ▲                   │                  │
        └───────────────────┴──────────────────┘ expiry, invalidation, release of the claim

A *claim* is a lease on a missing key. Only the caller that holds the claim loads the value, while
other callers watch the key until the claim is replaced or removed. Claims and values are
conditional writes. A loader can store its result only if it still holds the claim, so a load that
started before an invalidation never populates the cache with a stale value.

A claim names its loader's process, so that another caller can replace it as soon as that process is
known to have ended. Claims also have a TTL, for loaders that hang or whose end goes unnoticed.

When a load fails, the claim is replaced with a failure marker. Callers that were already waiting
treat the marker as a shared claim and load the value concurrently; otherwise, each of them would
have to wait for all earlier callers to fail one after another. A caller that arrives later replaces
the marker with a new claim.

When a loader is cancelled or crashes, the callers that have waited least get the first chance to
take over. One that has waited long is probably close to its own deadline, so it would be cancelled
too, and the others would have waited in vain once more.

The store runs a key's conditional writes one after another. If every caller wrote a claim, a slow
store would queue them faster than it can refuse them, and the loader's result would wait behind
them all. So each node writes only one claim per key at a time. Claims and values are written in the
background, because cancelling a write would leave its outcome unknown and take more to clean up.

In a slow store, a claim can use up so much of its caller's time that the load is cancelled. If each
caller started over, the value would never be stored, and their writes would keep the store slow. So
while the cluster is slow, an unused claim is kept briefly, as a spare for the node's next caller.

A store whose replicas have just crashed doesn't fail, but stays silent. Inside a handler, each step
therefore gets only part of the time that is left, so that the caller can still load and respond.

| content | meaning |
|---|---|
| `=` and the encoded value | a value, which may be evicted |
| `!`, a nonce and the loader's name | a claim; the nonce identifies it after an uncertain write |
| `?` | the marker of a failed load |

Source: the leases in Nishtala et al., "Scaling Memcache at Facebook" (NSDI 2013), §3.2.1.
"""

import logging
from contextlib import suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING, cast

import msgspec
import trio

from microos._base.types import Version
from microos._kernel.execution.handle import current_deadline, in_caller, in_node
from microos._kernel.kernel import Kernel
from microos._kernel.writes.queue import never_refused
from microos.errors import (
    ConflictError,
    LimitError,
    MicroosError,
    UnauthorizedError,
    UncertainError,
)
from microos.kv._bucket import TIMEOUT_MAX, Bucket, Item
from microos.kv._caching.loaders import LoaderWatch

if TYPE_CHECKING:
    from microos.kv._caching.near_cached_bucket import NearCachedBucket
    from microos.kv._engines.bucket import EngineBucket
    from microos.kv._memory.bucket import RingBucket

_logger = logging.getLogger("microos.kv")

VALUE = b"="
CLAIM = b"!"
FAILED = b"?"

NONCE_LENGTH = 8

_ABSENT = Version(0)
"""As the condition of a write, this version requires that the key doesn't exist."""

RELEASE_RETRY_DELAY = 0.1
"""Seconds to wait before retrying a failed attempt to release a claim."""

TAKEOVER_DELAY_RATIO = 0.1
TAKEOVER_DELAY_MAX = 0.5
"""Once a claim is gone, a caller holds back for 10% of the time it has waited, up to 500 ms."""

STORE_TIME_RATIO = 0.5
STORE_TIME_MIN = 0.5
"""A handler waits for the store for half of its remaining time, but for at least 500 ms.

Without the minimum, a caller that is nearly out of time would give up on a healthy store, and load
the value alongside the claim's holder. It therefore doesn't apply once the value has been loaded.
"""

SPARE_TIME_RATIO = 8
"""A slow cluster keeps a spare claim this many times as long as its write, up to `kv.timeout`.

The callers that are already waiting can't use a spare. If a new claim is quick to get, keeping the
old one for seconds would make them time out for nothing.
"""


class _ClaimWrite:
    """A write of a claim that is in flight, for which the node's other callers wait too."""

    def __init__(self) -> None:
        self.ended = trio.Event()
        self.has_failed = False
        """Whether the store has failed, as opposed to granting or refusing the claim."""


class ResultCache(msgspec.Struct, eq=False):
    """The cached, encoded results of one function. Its coroutines run in the node's thread.

    Args:
        loaders: Knows which loaders' processes have ended.
        name: The function's name, for log messages.
        values: A bucket with eviction enabled, and with a near cache if the function uses one.
        claims: The same bucket with both disabled.
        ttl: Seconds until a value expires.
        timeout: Seconds until a claim expires, and the total time a caller waits for other loaders.
        claim_writes: The claims that this node is writing, by key.
        spare_claims: The lookups that have ended without using their claim, by key and claim.
    """

    kernel: Kernel
    loaders: LoaderWatch
    name: str
    values: Bucket[bytes]
    claims: RingBucket[bytes] | EngineBucket[bytes]
    ttl: float
    timeout: float
    claim_writes: dict[bytes, _ClaimWrite] = {}
    spare_claims: dict[tuple[bytes, Version], CacheLookup] = {}
    _reported: set[type] = set()

    def report_unstored(self, error: Exception) -> None:
        """Log a failure to store a result, once per exception class."""
        if type(error) not in self._reported:
            self._reported.add(type(error))
            _logger.warning("failed to cache the result of %s: %s", self.name, error)

    def find_near(self, key: bytes) -> bytes | None:
        """Return a value from the near cache, which must be enabled, or None. Thread-safe."""
        data = cast("NearCachedBucket[bytes]", self.values)._get_cached(key)
        return data[len(VALUE) :] if data is not None and data.startswith(VALUE) else None

    async def invalidate(self, key: bytes) -> None:
        """Remove a key's value, or the claim of a load in progress."""
        with never_refused():  # Load shedding must not leave a stale value behind.
            await self.claims.delete(key, consistency="quorum")

    async def clear(self, prefix: bytes) -> None:
        """Invalidate every key that starts with `prefix`."""
        try:
            keys = await self.claims.list_keys(prefix)
            with never_refused():
                await self.claims.delete_many(keys, consistency="quorum")
        finally:
            # The near cache may hold keys that weren't listed, because another process had just
            # removed them or because the listing failed.
            self.claims._invalidate_prefix(prefix)


class CacheLookup:
    """The state of a single cached call's lookup. Always call `close`, even if the call fails.

    A lookup can be created from any thread, but apart from `find`, its methods must run in the
    node's thread.
    """

    def __init__(self, cache: ResultCache, key: bytes) -> None:
        self._cache = cache
        self._key = key
        self._clock = cache.kernel.runtime.clock
        self._returned: Version | None = None
        """The version of the value that `find` last returned."""
        self._claim: Version | None = None
        """The version of the claim that this caller holds."""
        self._claim_latency = 0.0
        """The seconds that it took to write that claim."""
        self._marker: Version | None = None
        """The version of the failure marker that this caller treats as a shared claim."""
        self._waiting_since: float | None = None
        """When this caller began to wait for other loaders, or None if it hasn't waited yet."""
        self._is_storing = False
        self._is_closed = False
        self.has_failed = False
        """Whether the load raised an exception, or its result couldn't be stored."""
        self.is_settled = False
        """Whether the lookup neither holds nor is acquiring a claim, so `close` can be skipped."""

    @in_caller
    async def find(self) -> bytes | None:
        """Return the cached value, or None if the caller must load it.

        If another caller is already loading the value, this method waits for the result. If the
        returned value can't be decoded, the caller should call `find` again, which then treats that
        value as a cache miss. If a key-value store operation fails or the wait times out, this
        method returns None without acquiring a claim.
        """
        self.is_settled = False
        try:
            while True:
                # Use a quorum read, because a single replica may have missed an invalidation.
                item = await self._cache.values.read(self._key, timeout=self._read_timeout())
                if item is not None and self._is_hit(item):
                    self._returned = item.version
                    self.is_settled = True
                    return item.value[len(VALUE) :]

                must_load = await in_node(self._handle_miss(item))
                if must_load:
                    return None
        except MicroosError:
            return None  # The store has failed, so load without a claim.

    def _store_time(self, at_least: float = STORE_TIME_MIN) -> float:
        """Return the seconds that the caller's deadline leaves for one step, or `inf`."""
        handler = current_deadline.get()
        if handler is None:
            return inf
        return max(at_least, STORE_TIME_RATIO * handler.time_left())

    def _read_timeout(self) -> float:
        return min(self._store_time(), self._cache.kernel.settings.kv.timeout)

    def _is_hit(self, item: Item[bytes]) -> bool:
        """Return whether an item is a value, other than one that the caller couldn't decode."""
        is_value = not item.value.startswith(CLAIM) and item.value != FAILED
        return is_value and item.version != self._returned

    @in_caller
    async def _handle_miss(self, item: Item[bytes] | None) -> bool:
        """Claim the key or wait for its loader, and return whether this caller must load the value.

        If not, the key has changed, so read it again: another caller has claimed it first, or the
        claim that we waited for has ended.
        """
        own_name = self._cache.loaders.own_name
        if item is None:
            return await in_node(self._try_claim(_ABSENT, own_name))

        if item.value.startswith(CLAIM):
            return await in_node(self._wait_for_loader(item))

        has_waited = self._waiting_since is not None
        if item.value == FAILED and has_waited:
            # The load that we waited for has failed. All of its waiters now load together, rather
            # than each waiting its turn while the others fail.
            self._marker = item.version
            return True

        # Replace an earlier failure, or the value that the caller couldn't decode.
        return await in_node(self._try_claim(item.version, own_name))

    async def store(self, data: bytes) -> None:
        """Replace the claim with a value, unless the claim has expired or been invalidated."""
        claim = self._claim or self._marker
        if claim is None:
            return
        ended = trio.Event()
        if self._cache.kernel.tasks.spawn(partial(self._write_value, data, claim, ended)):
            self._is_storing = True
            # The caller already has its result, so a slow write goes on without it.
            longest = self._cache.kernel.settings.kv.timeout
            with self._clock.timeout(min(self._store_time(at_least=0.0), longest)):
                await ended.wait()

    async def _write_value(self, data: bytes, claim: Version, ended: trio.Event) -> None:
        """Replace our claim with the value. A conflict means that the claim is already gone."""
        cache = self._cache
        # In a slow store, this write waits behind the claims that the other nodes have lost. If we
        # gave up after `kv.timeout`, the next loader would meet the same queue, and so on forever.
        # The cache's timeout may be `inf`, which `put` rejects.
        timeout = min(max(cache.timeout, cache.kernel.settings.kv.timeout), TIMEOUT_MAX)
        try:
            # The condition is what keeps a load that predates an invalidation out of the cache.
            with suppress(ConflictError), never_refused():
                await cache.values.put(
                    self._key, VALUE + data, ttl=cache.ttl, if_version=claim, timeout=timeout
                )
        except MicroosError as error:
            self.has_failed = True
            cache.report_unstored(error)
        else:
            self._claim = None
            self.is_settled = True
        finally:
            self._is_storing = False
            ended.set()
        if self._is_closed:  # While we were storing, `close` left the claim's release to us.
            self.close()

    def close(self) -> None:
        """Release the claim, if there is one, in the background."""
        self._is_closed = True
        if self._is_storing:
            return
        claim = self._claim
        self._claim = None
        if claim is not None:
            give_up = self._keep_as_spare if self._spare_time() > 0.0 else self._release
            self._cache.kernel.tasks.spawn(partial(give_up, claim))

    def _spare_time(self) -> float:
        """Return the seconds for which to offer an unused claim to this node's next caller."""
        kernel = self._cache.kernel
        if self.has_failed:
            return 0.0
        if kernel.members.patience.factor > 1.0:
            return min(SPARE_TIME_RATIO * self._claim_latency, kernel.settings.kv.timeout)
        # The node takes a while to notice that the cluster is slow, so a slow claim counts too. But
        # it may have been a hiccup, after which a long delay would make the waiting callers time
        # out in a healthy cluster. So they wait only as long as this claim took to write.
        return self._claim_latency if self._claim_latency > STORE_TIME_MIN else 0.0

    async def _keep_as_spare(self, claim: Version) -> None:
        """Offer a claim to this node's next caller, and release it if none comes."""
        spares = self._cache.spare_claims
        spares[self._key, claim] = self
        await self._clock.sleep(self._spare_time())
        if spares.get((self._key, claim)) is self:  # A caller that takes the claim removes it.
            del spares[self._key, claim]
            await self._release(claim)

    async def _wait_for_loader(self, claim: Item[bytes]) -> bool:
        """Wait for another caller's claim to end, and return whether this caller must load."""
        previous_holder = self._cache.spare_claims.pop((self._key, claim.version), None)
        if previous_holder is not None:
            self._claim_latency = previous_holder._claim_latency
            self._claim = claim.version  # This load begins after the claim, so it may be stored.
            return True
        if self._waiting_since is None:
            self._waiting_since = self._clock.now()
        deadline = self._waiting_since + self._cache.timeout
        state: Item[bytes] | None = claim
        loader = claim.value[len(CLAIM) + NONCE_LENGTH :]
        with self._clock.timeout_at(deadline), self._cache.loaders.until_ended(loader) as wait:
            state = await self._wait_for_change(claim)

        has_loader_ended = wait.cancelled_caught
        if has_loader_ended:
            is_taken = await self._let_newer_callers_claim(claim, self._waiting_since, deadline)
            if is_taken:
                return False
            return await self._try_claim(claim.version, self._cache.loaders.successor_name(loader))

        if state is None:
            await self._let_newer_callers_claim(claim, self._waiting_since, deadline)
            return False
        return state.version == claim.version  # If the wait has timed out, load without a claim.

    async def _wait_for_change(self, claim: Item[bytes]) -> Item[bytes] | None:
        """Return what replaces a claim, or raise `MicroosError` if the store stops responding."""
        while True:
            with self._clock.timeout(self._store_time()):
                async for state in self._cache.claims.watch(self._key):
                    if state is None or state.version != claim.version:
                        return state
            # A watch can't tell a slow loader from a silent store, but a read can.
            await self._cache.claims.read(self._key, timeout=self._read_timeout())

    async def _let_newer_callers_claim(
        self, abandoned: Item[bytes], waiting_since: float, deadline: float
    ) -> bool:
        """Pause longer the longer we have waited, and return whether another caller took over."""
        now = self._clock.now()
        delay = min(TAKEOVER_DELAY_MAX, TAKEOVER_DELAY_RATIO * (now - waiting_since))
        with self._clock.timeout_at(min(deadline, now + delay)):
            async for state in self._cache.claims.watch(self._key):
                if state is not None and state.version != abandoned.version:
                    return True
        return False

    async def _try_claim(self, replaced: Version, loader: bytes) -> bool:
        """Replace this version with a claim, and return False if another caller was faster.

        If the store fails or takes too long, return True without holding a claim.
        """
        cache = self._cache
        write = cache.claim_writes.get(self._key)
        if write is None:
            write = _ClaimWrite()
            if not cache.kernel.tasks.spawn(partial(self._write_claim, write, replaced, loader)):
                return True  # The node has stopped.
            cache.claim_writes[self._key] = write
        with self._clock.timeout(self._store_time()):
            await write.ended.wait()
            return self._claim is not None or write.has_failed
        # Give up the claim if it still arrives. A load that began before it could have missed an
        # invalidation, so its result must not be stored.
        self.close()
        return True

    async def _write_claim(self, write: _ClaimWrite, replaced: Version, loader: bytes) -> None:
        """Try to claim the key, and then wake this node's callers, which all wait for `write`."""
        token = CLAIM + self._cache.kernel.runtime.entropy(NONCE_LENGTH) + loader
        sent_at = self._clock.now()
        try:
            self._claim = await self._put_claim(token, replaced)
            self._claim_latency = self._clock.now() - sent_at
        except ConflictError:
            pass  # Someone else has changed the key first.
        except MicroosError as error:
            write.has_failed = True
            if isinstance(error, UncertainError):
                # The write may still take effect, and only this lookup can release the claim.
                self._cache.kernel.tasks.spawn(partial(self._release, None, token, replaced))
        finally:
            del self._cache.claim_writes[self._key]
            write.ended.set()
        if self._is_closed:  # The caller has left in the meantime, so give up the new claim.
            self.close()

    async def _put_claim(self, token: bytes, replaced: Version) -> Version:
        cache = self._cache
        return await cache.claims.put(self._key, token, if_version=replaced, ttl=cache.timeout)

    async def _release(self, claim: Version | None, token: bytes = b"", replaced: int = 0) -> None:
        """Release a claim, retrying on store errors until the claim would have expired anyway.

        Args:
            claim: The claim's version, or None if the write that tried to replace version
                `replaced` with `token` had an unknown outcome.
        """
        expires_at = self._clock.now() + self._cache.timeout
        while self._clock.now() < expires_at:
            try:
                if claim is None:
                    claim = await self._find_claim(token, Version(replaced))
                if self.has_failed:
                    ttl = self._cache.timeout
                    with never_refused():
                        await self._cache.values.put(self._key, FAILED, ttl=ttl, if_version=claim)
                else:
                    await self._cache.claims.delete(self._key, if_version=claim)
                return
            except ConflictError, UnauthorizedError:
                return  # The claim is gone already, or retrying would only be denied again.
            except MicroosError as error:
                if isinstance(error, LimitError):
                    self.has_failed = False  # There is no room for the marker, so delete the claim.
                await self._clock.sleep(RELEASE_RETRY_DELAY)

    async def _find_claim(self, token: bytes, replaced: Version) -> Version:
        """Return the version of a claim whose write had an unknown outcome.

        The write is repeated so that the earlier attempt can't take effect later.

        Raises:
            ConflictError: If the key contains anything other than this claim.
        """
        try:
            return await self._put_claim(token, replaced)
        except ConflictError:
            item = await self._cache.claims.read(self._key)
            if item is None or item.value != token:
                raise
            return item.version
