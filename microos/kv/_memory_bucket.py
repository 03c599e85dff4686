"""Buckets in the memory of this process, for tests of programs without a cluster.

carts = microos.kv.MemoryBuckets().bucket("carts", Cart)
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Sequence

from microos.kv._server_bucket import BucketBackend, ServerBuckets, current_version


class _MemoryBucketBackend(BucketBackend):
    """A server that is a dictionary. Expired entries stay in it."""

    timeout = 5.0
    errors = rejections = ()

    def __init__(self) -> None:
        self._entries: dict[bytes, bytes] = {}
        self._lock = threading.Lock()

    def read(self, keys: Sequence[bytes]) -> Sequence[bytes | None]:
        return [self._entries.get(key) for key in keys]

    def write(self, entries: Iterable[tuple[bytes, bytes]], ttl_ms: int) -> None:
        with self._lock:
            self._entries.update(entries)

    def write_if(self, key: bytes, entry: bytes | None, ttl_ms: int, version: bytes) -> bytes:
        with self._lock:
            found = current_version(self._entries.get(key))
            if found == version:
                self._entries.pop(key, None)
                if entry is not None:
                    self._entries[key] = entry
            return found

    def delete(self, key: bytes) -> None:
        with self._lock:
            self._entries.pop(key, None)

    def find(self, prefix: bytes) -> Iterable[bytes]:
        with self._lock:
            return [key for key in self._entries if key.startswith(prefix)]


class MemoryBuckets(ServerBuckets):
    """Buckets in the memory of this process."""

    def __init__(self) -> None:
        super().__init__(_MemoryBucketBackend())
