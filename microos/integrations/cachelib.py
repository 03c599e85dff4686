"""A cachelib backend, which Flask-Session uses directly and Flask-Caching through a factory.

SESSION_TYPE = "cachelib"
SESSION_CACHELIB = BucketCache("sessions", secret_key=SECRET_KEY)
CACHE_TYPE = "microos.integrations.flask.create_cache"
"""

import pickle
from collections.abc import Iterable, Mapping
from datetime import timedelta
from math import inf
from typing import Any

from microos._base.python.exports import dir_of_exports
from microos._base.python.extras import missing_extra
from microos.errors import LimitError
from microos.integrations._buckets import HASHED, hashed, require_usable_name
from microos.integrations._frameworks import logger
from microos.integrations._pickles import load_pickle
from microos.integrations._signed_bucket import PAYLOAD_MAX, SignedBucket

try:
    from cachelib import BaseCache
    from cachelib.serializers import BaseSerializer, RedisSerializer
except ImportError as error:
    raise ImportError(missing_extra(__name__, "cachelib")) from error

__all__ = ["BucketCache"]
__dir__ = dir_of_exports(globals())


class _Serializer(RedisSerializer):
    def loads(self, value: bytes | None) -> Any:
        if value is None or not value.startswith(b"!"):  # This prefix marks a pickle.
            return super().loads(value)
        try:
            return load_pickle(value[1:])
        except pickle.PickleError:
            return None


class BucketCache(BaseCache):
    """A cachelib backend that all processes in the cluster share.

    The methods are those of cachelib's `BaseCache`. A timeout is a number of seconds or a
    `timedelta`, and 0 means no expiry. Values are pickled, so they are signed as well, and one with
    the wrong signature counts as missing. Keys are hashed, because they may contain a session ID.

    While the store is unavailable, methods raise `microos.UnavailableError` or
    `microos.UncertainError` after `kv.timeout` seconds at most.

    Args:
        bucket: The name of the bucket. Defaults to `cachelib`.
        secret_key: The key that signs the values, usually the application's `SECRET_KEY`.
        secret_key_fallbacks: Earlier keys whose signatures are still accepted. Defaults to none.
        default_timeout: The timeout of a value that isn't given one. Defaults to 300 seconds.
        key_prefix: Separates the caches that share a bucket. Defaults to no prefix.
        evict: If true, drop the least recently used values when memory runs short, and don't store
            a value larger than 1 MiB. By default, writes raise `microos.LimitError` instead, so
            that nobody is logged out unnoticed.
        durable: If true, use a durable bucket, which survives a crash of the whole cluster.
            Defaults to false.
        ignore_delete_many_errors: Has no effect, because `delete_many` either deletes all the keys
            or raises an error. Defaults to true.

    Raises:
        ValueError: If there is no secret key, the bucket's name is invalid, or `evict` is combined
            with `durable`.

    Example:
        >>> from microos.integrations.cachelib import BucketCache
        >>> sessions = BucketCache("sessions", secret_key="a long random string")
        >>> config = {"SESSION_TYPE": "cachelib", "SESSION_CACHELIB": sessions}
    """

    serializer: BaseSerializer = _Serializer()
    """Converts values to bytes, like cachelib's Redis backend. `CACHE_SERIALIZER` replaces it."""

    def __init__(
        self,
        bucket: str = "cachelib",
        *,
        secret_key: str | bytes | None = None,
        secret_key_fallbacks: Iterable[str | bytes] = (),
        default_timeout: Any = 300,
        key_prefix: str | None = None,
        evict: bool = False,
        durable: bool = False,
        ignore_delete_many_errors: bool = True,
    ) -> None:
        super().__init__(default_timeout)
        require_usable_name(bucket)
        if not secret_key:
            raise ValueError(
                "BucketCache needs a key to sign its pickles with; pass secret_key, or with "
                "Flask-Caching, set SECRET_KEY and "
                'CACHE_TYPE = "microos.integrations.flask.create_cache"'
            )
        if evict and durable:
            raise ValueError(f"bucket {bucket!r}: a durable cache can't evict; pass evict=False")

        # The first key signs, and all of them verify.
        secret_keys = [secret_key, *secret_key_fallbacks]
        self._bucket = SignedBucket(
            bucket, lambda: secret_keys, logger, evict=evict, durable=durable
        )
        self._key_prefix = key_prefix or ""
        self._evicts = evict

    def get(self, key: str) -> Any:
        """Return a key's value, or None if it is missing."""
        return self._loads(self._bucket.read(self._stored_key(key)))

    def get_many(self, *keys: str) -> list[Any]:
        """Return the value of each key or None, using batched requests."""
        names = [self._stored_key(key) for key in keys]
        payloads = self._bucket.read_many(names)
        return [self._loads(payloads.get(name)) for name in names]

    def has(self, key: str) -> bool:
        """Return whether a key exists."""
        return self._bucket.read(self._stored_key(key)) is not None

    def set(self, key: str, value: Any, timeout: int | timedelta | None = None) -> bool:
        """Store a value, and return whether it was stored."""
        return bool(self.set_many({key: value}, timeout))

    def set_many(
        self, mapping: Mapping[str, Any], timeout: int | timedelta | None = None
    ) -> list[Any]:
        """Store values using batched requests, and return the keys of those that were stored."""
        payloads = {key: self._dumps(key, value) for key, value in mapping.items()}
        stored = {self._stored_key(key): payload for key, payload in payloads.items()}
        self._bucket.write_many(stored, self._ttl(timeout))
        return [key for key, payload in payloads.items() if payload is not None]

    def add(self, key: str, value: Any, timeout: int | timedelta | None = None) -> bool:
        """Atomically store a value unless its key exists, and return whether it was stored."""
        payload = self._dumps(key, value)
        if payload is None:
            return False
        return self._bucket.add(self._stored_key(key), payload, self._ttl(timeout))

    def inc(self, key: str, delta: int = 1) -> Any:
        """Atomically add `delta` to a value, keeping its expiry, and return the result.

        As with Redis, a missing key counts as 0, and the new counter never expires.
        """

        def add_delta(payload: bytes | None) -> Any:
            return self.serializer.dumps(delta if payload is None else self._loads(payload) + delta)

        return self._loads(self._bucket.update(self._stored_key(key), add_delta, None))

    def dec(self, key: str, delta: int = 1) -> Any:
        """Atomically subtract `delta` from a value, and return the result."""
        return self.inc(key, -delta)

    def delete(self, key: str) -> bool:
        """Delete a key, and return whether it existed."""
        return self._bucket.delete(self._stored_key(key))

    def delete_many(self, *keys: str) -> list[Any]:
        """Delete keys using batched requests, and return them."""
        self._bucket.delete_many([self._stored_key(key) for key in keys])
        return list(keys)

    def clear(self) -> bool:
        """Delete every key that has this cache's prefix, and return True."""
        self._bucket.clear(self._key_prefix + HASHED)
        return True

    def _stored_key(self, key: object) -> str:
        return self._key_prefix + hashed(str(key))

    def _dumps(self, key: str, value: Any) -> bytes | None:
        """Return a value's payload, or None if it can't be stored."""
        payload = self.serializer.dumps(value)
        if payload is None or len(payload) <= PAYLOAD_MAX:
            return payload
        problem = f"its size ({len(payload)} bytes) exceeds the limit of {PAYLOAD_MAX} bytes"
        if not self._evicts:
            raise LimitError(f"cannot store the value: {problem}; keep large data elsewhere")
        logger.warning("not caching %r: %s", key, problem)
        return None

    def _loads(self, payload: bytes | None) -> Any:
        return None if payload is None else self.serializer.loads(payload)

    def _ttl(self, timeout: int | timedelta | None) -> float:
        return self._normalize_timeout(timeout) or inf
