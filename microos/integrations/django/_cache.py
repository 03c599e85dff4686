"""The cache backend, which keeps values in the key-value store."""

from __future__ import annotations

import pickle
from collections.abc import Iterable, Mapping
from math import inf
from typing import Any

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

from microos._base import limits
from microos.integrations._frameworks import logger
from microos.integrations.django._signed_bucket import HASHED, PAYLOAD_MAX, SignedBucket, hashed

_KEY_CHARS_MAX = limits.KV_KEY_MAX // 4
"""The length up to which a string fits into a key, whichever characters it contains."""


class MicroosCache(BaseCache):  # type: ignore[misc]
    """A Django cache backend that all processes in the cluster share.

    The methods are those of Django's cache API. When memory runs short, the least recently used
    values are evicted. A value larger than 1 MiB isn't cached, as with Memcached.

    While the store is unavailable, methods raise `microos.UnavailableError` or
    `microos.UncertainError`. A cancelled async write may still take effect.

    Args:
        location: The cache's `LOCATION`, which names its bucket. Defaults to `django.cache`.
        params: The rest of the cache's entry in `CACHES`.

    Example:
        >>> CACHES = {"default": {"BACKEND": "microos.integrations.django.MicroosCache"}}
    """

    def __init__(self, location: str, params: Mapping[str, Any]) -> None:
        super().__init__(params)
        self._bucket = SignedBucket(location or "django.cache", evict=True)

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        """Return a key's value, or `default` if it is missing."""
        payload = self._bucket.read(self._stored_key(key, version))
        return default if payload is None else pickle.loads(payload)

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """Return the values of the keys that exist, using batched requests."""
        stored = {key: self._stored_key(key, version) for key in keys}
        found = self._bucket.read_many(list(stored.values()))
        return {key: pickle.loads(found[name]) for key, name in stored.items() if name in found}

    def has_key(self, key: Any, version: int | None = None) -> bool:
        """Return whether a key exists."""
        return self._bucket.read(self._stored_key(key, version)) is not None

    def set(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> None:
        """Store a value."""
        self._set_all([(key, value)], timeout, version)

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """Store values using batched requests, and return the keys of those that are too large."""
        return self._set_all(data.items(), timeout, version)

    def add(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Atomically store a value unless its key exists, and return whether it was stored."""
        name = self._stored_key(key, version)
        payload = self._pickled(name, value)
        return payload is not None and self._bucket.add(name, payload, self._ttl(timeout))

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Set a key's timeout, and return whether the key exists."""
        name = self._stored_key(key, version)
        return self._bucket.replace(name, bytes, self._ttl(timeout)) is not None

    def incr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        """Atomically add `delta` to a value, keeping its expiry, and return the result."""
        name = self._stored_key(key, version)
        new = self._bucket.replace(name, lambda old: pickle.dumps(pickle.loads(old) + delta), None)
        if new is None:
            raise ValueError(f"Key '{self.make_key(key, version)}' not found")
        return pickle.loads(new)

    def delete(self, key: Any, version: int | None = None) -> bool:
        """Delete a key, and return whether it existed."""
        return self._bucket.delete(self._stored_key(key, version))

    def clear(self) -> None:
        """Delete every key in this cache's bucket, whatever its prefix and version."""
        self._bucket.clear()

    # Django's defaults for these methods work key by key, and its `aincr` isn't atomic.

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> Any:
        """Return the result of `get_many`, without blocking the event loop."""
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """Return the result of `set_many`, without blocking the event loop."""
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def aincr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        """Return the result of `incr`, without blocking the event loop."""
        return await sync_to_async(self.incr)(key, delta, version)

    def _set_all(
        self, items: Iterable[tuple[Any, Any]], timeout: Any, version: int | None
    ) -> list[Any]:
        payloads, too_large = {}, []
        for key, value in items:
            name = self._stored_key(key, version)
            if (payload := self._pickled(name, value)) is not None:
                payloads[name] = payload
            else:
                too_large.append(key)
                self._bucket.delete(name)  # The previous value is stale now.
        self._bucket.write_many(payloads, self._ttl(timeout))
        return too_large

    def _pickled(self, name: str, value: Any) -> bytes | None:
        payload = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
        if len(payload) <= PAYLOAD_MAX:
            return payload
        logger.warning(
            "not caching %r: its size (%d bytes) exceeds the limit of %d bytes",
            *(name, len(payload), PAYLOAD_MAX),
        )
        return None

    def _stored_key(self, key: Any, version: int | None) -> str:
        """Return the bucket's key. Django only warns about long keys, so they have to work."""
        name: str = self.make_and_validate_key(key, version)
        fits = 0 < len(name) <= _KEY_CHARS_MAX and name.isprintable()
        return name if fits and not name.startswith(HASHED) else hashed(name)

    def _ttl(self, timeout: Any) -> float:
        timeout = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return inf if timeout is None else float(timeout)
