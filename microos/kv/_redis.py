"""Buckets on Redis, with the extra `redis`.

carts = microos.kv.RedisBuckets("redis://localhost").bucket("carts", Cart)
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any

from microos._base.extras import missing_extra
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
"""Writes an entry if the key has a version. An entry begins with its version."""


class _RedisBucketBackend(BucketBackend):
    """The client of one Redis server."""

    def __init__(self, url: str, timeout: float) -> None:
        try:
            import redis  # Only programs that use it have installed it.
        except ImportError as error:
            raise ImportError(missing_extra("the Redis backend", "redis")) from error
        self.timeout = timeout
        self.errors = (redis.RedisError,)
        self.rejections = (redis.ResponseError,)
        self._client: Any = redis.Redis.from_url(
            url, socket_timeout=timeout, socket_connect_timeout=timeout
        )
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

    def find(self, prefix: bytes) -> Iterable[bytes]:
        pattern = re.sub(rb"([*?\[\]\\])", rb"\\\1", prefix) + b"*"
        found: Iterable[bytes] = self._client.scan_iter(match=pattern, count=1000)
        return found


class RedisBuckets(ServerBuckets):
    """Buckets on one Redis server.

    Args:
        url: As for `redis.Redis.from_url`, with user, password and database.
        timeout: Longest wait for an answer [s].
    """

    def __init__(self, url: str = "redis://localhost:6379", *, timeout: float = 5.0) -> None:
        super().__init__(_RedisBucketBackend(url, timeout))
