"""Buckets on memcached, with the extra `memcached`.

    carts = microos.kv.MemcachedBuckets("localhost:11211").bucket("carts", Cart)

memcached cannot list its keys, so `scan` is refused.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from hashlib import sha256
from math import ceil
from typing import Any
from urllib.parse import quote

from microos._base.extras import missing_extra
from microos.errors import RejectedError, UncertainError
from microos.kv._server_bucket import BucketBackend, ServerBuckets, current_version
from microos.ring.entry import to_tombstone

KEY_MAX = 250
"""Longest key of memcached [bytes]. Longer ones are replaced by a hash."""

RELATIVE_MAX = 30 * 24 * 3600
"""memcached takes a longer lifetime for a date [s]."""


class _MemcachedBackend(BucketBackend):
    """The client of one memcached server."""

    def __init__(self, address: str, timeout: float) -> None:
        try:
            # Only programs that use it have installed it.
            from pymemcache import PooledClient
            from pymemcache.exceptions import MemcacheClientError, MemcacheError
        except ImportError as error:
            raise ImportError(missing_extra("the memcached backend", "memcached")) from error
        self.timeout = timeout
        self.errors = (MemcacheError, OSError)
        self.rejections = (MemcacheClientError,)
        self._client: Any = PooledClient(
            address, timeout=timeout, connect_timeout=timeout, default_noreply=False
        )

    def read(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        names = [_name(key) for key in keys]
        found = self._client.get_many(names)
        return [found.get(name) for name in names]

    def write(self, entries: Iterable[tuple[bytes, bytes]], ttl_ms: int) -> None:
        failed = self._client.set_many(
            {_name(key): entry for key, entry in entries}, expire=_expiration_time(ttl_ms)
        )
        if failed:
            raise UncertainError(f"memcached has not stored {len(failed)} values; write them again")

    def write_if(self, key: bytes, entry: bytes | None, ttl_ms: int, version: bytes) -> bytes:
        name = _name(key)
        while True:
            before, token = self._client.gets(name)
            found = current_version(before)
            if found != version:
                return found
            if before is None:
                if entry is None or self._client.add(name, entry, expire=_expiration_time(ttl_ms)):
                    return found
            elif entry is None:
                # There is no conditional delete.
                if self._client.cas(name, to_tombstone(before), token, expire=1):
                    return found
            elif self._client.cas(name, entry, token, expire=_expiration_time(ttl_ms)):
                return found

    def delete(self, key: bytes) -> None:
        self._client.delete(_name(key))

    def find(self, prefix: bytes) -> Iterable[bytes]:
        raise RejectedError("memcached cannot list its keys; keep a list of them under a key")


def _name(key: bytes) -> str:
    """Return a key as memcached accepts it: short, and without spaces."""
    name = quote(key, safe=":/@,;=+!$")
    return name if len(name) <= KEY_MAX else "#" + sha256(key).hexdigest()


def _expiration_time(ttl_ms: int) -> int:
    """Return a lifetime [ms] for memcached, in whole seconds or as a date."""
    seconds = ceil(ttl_ms / 1000.0)
    return seconds if seconds <= RELATIVE_MAX else int(time.time()) + seconds


class MemcachedBuckets(ServerBuckets):
    """Buckets on one memcached server.

    Args:
        address: HOST:PORT.
        timeout: Longest wait for an answer [s].
    """

    def __init__(self, address: str = "localhost:11211", *, timeout: float = 5.0) -> None:
        super().__init__(_MemcachedBackend(address, timeout))
