"""An in-process backend for buckets, for testing applications without a cluster."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Sequence

from microos.kv._server_bucket import BucketBackend, ServerBuckets, current_version


class _MemoryBucketBackend(BucketBackend):
    """A backend that stores entries in a dictionary and never removes expired ones."""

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

    def scan(self, prefix: bytes) -> Iterable[bytes]:
        with self._lock:
            return [key for key in self._entries if key.startswith(prefix)]


class MemoryBuckets(ServerBuckets):
    """Buckets stored in this process's memory, for testing code without starting a node.

    Each instance is an independent store. Buckets with the same name share their data only if they
    were created from the same instance.

    Example:
        >>> buckets = microos.kv.MemoryBuckets()
        >>> hits = buckets.bucket("hits", int)
        >>> await hits.incr("home")
        1
        >>> buckets.blocking_bucket("hits", int).get("home")
        1
    """

    def __init__(self) -> None:
        super().__init__(_MemoryBucketBackend())
