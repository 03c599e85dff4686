"""The memcached backend for buckets, which requires the `memcached` extra."""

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
"""memcached's maximum key length in bytes. Longer keys are replaced with a hash."""

RELATIVE_TTL_MAX = 30 * 24 * 3600
"""memcached interprets an expiration time above this many seconds as a Unix time."""


class _MemcachedBackend(BucketBackend):
    """A client for one memcached server."""

    def __init__(self, address: str, timeout: float) -> None:
        try:
            # Imported lazily because it is an optional dependency.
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
            raise UncertainError(
                f"memcached failed to store {len(failed)} values; retry the operation"
            )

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
                # memcached has no conditional delete, so write a short-lived tombstone.
                if self._client.cas(name, to_tombstone(before), token, expire=1):
                    return found
            elif self._client.cas(name, entry, token, expire=_expiration_time(ttl_ms)):
                return found

    def delete(self, key: bytes) -> None:
        self._client.delete(_name(key))

    def scan(self, prefix: bytes) -> Iterable[bytes]:
        raise RejectedError(
            "memcached does not support listing keys; maintain an index under a separate key "
            "instead"
        )


def _name(key: bytes) -> str:
    """Escape a key for memcached, hashing it if it is too long."""
    name = quote(key, safe=":/@,;=+!$")
    return name if len(name) <= KEY_MAX else "#" + sha256(key).hexdigest()


def _expiration_time(ttl_ms: int) -> int:
    """Convert a TTL to memcached's expiration time: seconds, or a Unix time beyond 30 days."""
    seconds = ceil(ttl_ms / 1000.0)
    return seconds if seconds <= RELATIVE_TTL_MAX else int(time.time()) + seconds


class MemcachedBuckets(ServerBuckets):
    """Buckets stored on a memcached server, usable without a node.

    This class requires the `memcached` extra. memcached doesn't support listing keys, so
    `Bucket.scan` raises `RejectedError`. Connections are opened on first use.

    Args:
        address: The server's address, as `HOST:PORT`. Defaults to `localhost:11211`.
        timeout: Seconds to wait for a connection or a response. Defaults to 5.

    Raises:
        ImportError: If the `memcached` extra isn't installed.

    Example:
        >>> server = microos.kv.MemcachedBuckets("localhost:11211")
        >>> carts = server.bucket("carts", list[str], ttl=3600.0)
        >>> version = await carts.put("ann", ["book"])  # doctest: +SKIP
    """

    def __init__(self, address: str = "localhost:11211", *, timeout: float = 5.0) -> None:
        super().__init__(_MemcachedBackend(address, timeout))
