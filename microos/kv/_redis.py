"""The Redis backend for buckets, which requires the `redis` extra."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any

from microos._base.extras import missing_extra
from microos._base.urls import redact_url
from microos.kv._server_bucket import BucketBackend, ServerBuckets

WRITE_IF = """
local found = redis.call('GETRANGE', KEYS[1], 0, 15)
if found == '' then found = string.rep('\\0', 16) end
if found == ARGV[1] then
    if ARGV[2] == '' then redis.call('DEL', KEYS[1])
    elseif ARGV[3] == '0' then redis.call('SET', KEYS[1], ARGV[2])
    else redis.call('SET', KEYS[1], ARGV[2], 'PX', ARGV[3]) end
end
return found
"""
"""A Lua compare-and-set script, which relies on entries starting with their version."""


class _RedisBucketBackend(BucketBackend):
    """A client for one Redis server."""

    def __init__(self, url: str, timeout: float) -> None:
        try:
            import redis  # Imported lazily because it is an optional dependency.
        except ImportError as error:
            raise ImportError(missing_extra("the Redis backend", "redis")) from error
        self.timeout = timeout
        self.errors = (redis.RedisError,)
        self.rejections = (redis.ResponseError,)
        try:
            self._client: Any = redis.Redis.from_url(
                url, socket_timeout=timeout, socket_connect_timeout=timeout
            )
        except ValueError:  # The exception's message may contain part of the password.
            raise ValueError(
                f"invalid Redis URL {redact_url(url)!r}; expected "
                "redis://USER:PASSWORD@HOST:PORT/0, with special characters percent-encoded"
            ) from None
        self._write_if = self._client.register_script(WRITE_IF)

    def read(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        found: Sequence[bytes | None] = self._client.mget(keys)
        return found

    def write(self, entries: Iterable[tuple[bytes, bytes]], ttl_ms: int) -> None:
        with self._client.pipeline(transaction=False) as pipe:
            for key, entry in entries:
                pipe.set(key, entry, px=ttl_ms or None)
            pipe.execute()

    def write_if(self, key: bytes, entry: bytes | None, ttl_ms: int, version: bytes) -> bytes:
        found: bytes = self._write_if(keys=[key], args=[version, entry or b"", ttl_ms])
        return found

    def delete(self, key: bytes) -> None:
        self._client.delete(key)

    def scan(self, prefix: bytes) -> Iterable[bytes]:
        pattern = re.sub(rb"([*?\[\]\\])", rb"\\\1", prefix) + b"*"
        found: Iterable[bytes] = self._client.scan_iter(match=pattern, count=1000)
        return found


class RedisBuckets(ServerBuckets):
    """Buckets stored on a Redis server, usable without a node.

    This class requires the `redis` extra. Keys are stored as `BUCKET:KEY`, and connections are
    opened on first use.

    Args:
        url: A URL for `redis.Redis.from_url`, which may include a user, a password and a database
            number. Defaults to `redis://localhost:6379`.
        timeout: Seconds to wait for a connection or a response. Defaults to 5.

    Raises:
        ImportError: If the `redis` extra isn't installed.
        ValueError: If `url` is invalid.

    Example:
        >>> server = microos.kv.RedisBuckets("redis://localhost:6379/0")
        >>> carts = server.bucket("carts", list[str], ttl=3600.0)
        >>> version = await carts.put("ann", ["book"])  # doctest: +SKIP
    """

    def __init__(self, url: str = "redis://localhost:6379", *, timeout: float = 5.0) -> None:
        super().__init__(_RedisBucketBackend(url, timeout))
