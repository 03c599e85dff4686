"""The cache backend, which keeps values in the key-value store.

Django only warns about a key that is too long or unprintable, so such a key is stored under its
hash. `delete_pattern` has to match the original, and each payload therefore starts with it:

    payload = the key as JSON, a newline, the pickled value
"""

import glob
import json
import pickle
import re
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from datetime import datetime
from fnmatch import fnmatchcase
from math import ceil, inf
from secrets import token_hex
from typing import Any

from asgiref.sync import sync_to_async
from django import conf
from django.core import checks
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.utils.module_loading import import_string

from microos._base import limits
from microos._base.values import copy_data
from microos._base.values.times import to_seconds
from microos.errors import UnavailableError, UncertainError
from microos.integrations._buckets import HASHED, hashed, require_usable_name
from microos.integrations._frameworks import logger
from microos.integrations._pickles import load_pickle
from microos.integrations._signed_bucket import PAYLOAD_MAX
from microos.integrations.django._cache_lock import CacheLock
from microos.integrations.django._signing import signed_bucket

_DEFAULT_BUCKET = "django.cache"

_REDIS_ONLY = {
    "client _cache": "use the cache's own methods or a bucket from `node.kv.bucket`",
    "sadd scard sdiff sdiffstore sinter sinterstore sismember smembers smismember smove spop "
    "srandmember srem sscan sscan_iter sunion sunionstore": (
        "store a set as one value of a `node.kv.bucket`, and change it with `update`"
    ),
    "hdel hexists hkeys hlen hset": "store each field under a key of its own, and use `keys`",
    "zadd zcard zcount zincrby zpopmax zpopmin zrange zrangebyscore zrank zrem zremrangebyscore "
    "zrevrange zrevrangebyscore zscore": "store the scores in a model with an index",
}
"""The attributes that only the backends for Redis have, and what to do instead."""


class MicroosCache(BaseCache):  # type: ignore[misc]
    """A Django cache backend that all processes in the cluster share.

    The methods are those of Django's cache API. When memory runs short, the least recently used
    values are evicted. A value larger than 1 MiB isn't cached, as with Memcached.

    While the store is unavailable, methods raise `microos.UnavailableError` or
    `microos.UncertainError` after `kv.timeout` seconds at most. With `IGNORE_EXCEPTIONS` in the
    cache's `OPTIONS`, they log a warning instead, and a read is a miss. A cancelled async write may
    still take effect.

    Args:
        location: The cache's `LOCATION`, which names its bucket. Defaults to `django.cache`.
        params: The rest of the cache's entry in `CACHES`.

    Example:
        >>> CACHES = {"default": {"BACKEND": "microos.integrations.django.MicroosCache"}}
    """

    def __init__(self, location: str, params: Mapping[str, Any]) -> None:
        super().__init__(params)
        self._bucket = signed_bucket(location or _DEFAULT_BUCKET, evict=True)
        self._ignores_outages = bool(params.get("OPTIONS", {}).get("IGNORE_EXCEPTIONS"))

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        """Return a key's value, or `default` if it is missing."""
        payload = self._read(key, version)
        return default if payload is None else _value_of(payload)

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """Return the values of the keys that exist, using batched requests."""
        names = {key: self._stored_key(key, version) for key in keys}
        payloads: dict[str, bytes] = {}
        with self._outage_policy():
            payloads = self._bucket.read_many(list(names.values()))
        return {key: _value_of(payloads[name]) for key, name in names.items() if name in payloads}

    def has_key(self, key: Any, version: int | None = None) -> bool:
        """Return whether a key exists."""
        return self._read(key, version) is not None

    def set(
        self,
        key: Any,
        value: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        nx: bool = False,
        xx: bool = False,
    ) -> bool:
        """Store a value, and return whether it was stored, like django-redis.

        Args:
            key: The key.
            value: Anything that can be pickled.
            timeout: Seconds until it expires, or None for never. Defaults to the cache's `TIMEOUT`.
            version: The version of the key. Defaults to the cache's `VERSION`.
            nx: Whether to store it only if the key is missing, as `add` does. Defaults to False.
            xx: Whether to store it only if the key exists. Defaults to False.

        Raises:
            ValueError: If both `nx` and `xx` are true.
        """
        if nx and xx:
            raise ValueError("nx and xx exclude each other; pass only one of them")
        if nx:
            return self.add(key, value, timeout, version)
        if not xx:
            return not self._set_all([(key, value)], timeout, version)

        name = self._stored_key(key, version)
        payload = self._cacheable_payload(key, value, version)
        with self._outage_policy():
            if payload is not None:
                return self._bucket.replace(name, lambda _: payload, self._ttl(timeout)) is not None
            self._bucket.delete(name)  # The previous value is stale now.
        return False

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """Store values using batched requests, and return the keys of those that weren't stored."""
        return self._set_all(list(data.items()), timeout, version)

    def add(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Atomically store a value unless its key exists, and return whether it was stored."""
        name = self._stored_key(key, version)
        payload = self._cacheable_payload(key, value, version)
        with self._outage_policy():
            return payload is not None and self._bucket.add(name, payload, self._ttl(timeout))
        return False

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Set a key's timeout, and return whether the key exists."""
        name = self._stored_key(key, version)
        with self._outage_policy():
            return self._bucket.replace(name, lambda same: same, self._ttl(timeout)) is not None
        return False

    def ttl(self, key: Any, version: int | None = None) -> int | None:
        """Return the seconds until a key expires: 0 if it is missing, and None if it won't.

        Args:
            key: The key.
            version: The version of the key. Defaults to the cache's `VERSION`.
        """
        milliseconds = self.pttl(key, version)
        return None if milliseconds is None else ceil(milliseconds / 1000)

    def pttl(self, key: Any, version: int | None = None) -> int | None:
        """Return the same as `ttl`, but in milliseconds.

        Args:
            key: The key.
            version: The version of the key. Defaults to the cache's `VERSION`.
        """
        with self._outage_policy():
            seconds = self._bucket.ttl(self._stored_key(key, version))
            return None if seconds == inf else ceil(seconds * 1000)
        return 0  # `IGNORE_EXCEPTIONS` has turned an outage into a miss.

    def persist(self, key: Any, version: int | None = None) -> bool:
        """Remove a key's timeout, and return whether it had one.

        Args:
            key: The key.
            version: The version of the key. Defaults to the cache's `VERSION`.
        """
        return bool(self.pttl(key, version)) and self.touch(key, None, version)

    def expire(self, key: Any, timeout: Any, version: int | None = None) -> bool:
        """Set a key's timeout, like django-redis, and return whether the key exists.

        Args:
            key: The key.
            timeout: In seconds or as a `timedelta`. With 0 or less, the key is deleted.
            version: The version of the key. Defaults to the cache's `VERSION`.
        """
        return self.touch(key, to_seconds(timeout), version)

    def pexpire(self, key: Any, timeout: Any, version: int | None = None) -> bool:
        """Set a key's timeout, and return whether the key exists.

        Args:
            key: The key.
            timeout: In milliseconds or as a `timedelta`.
            version: The version of the key. Defaults to the cache's `VERSION`.
        """
        is_number = isinstance(timeout, (int, float))
        return self.expire(key, timeout / 1000 if is_number else timeout, version)

    def expire_at(self, key: Any, when: float | datetime, version: int | None = None) -> bool:
        """Set when a key expires, and return whether it exists.

        Args:
            key: The key.
            when: A Unix time in seconds, or a `datetime`.
            version: The version of the key. Defaults to the cache's `VERSION`.
        """
        unix_time = when.timestamp() if isinstance(when, datetime) else when
        return self.expire(key, unix_time - time.time(), version)

    def pexpire_at(self, key: Any, when: float | datetime, version: int | None = None) -> bool:
        """Set when a key expires, and return whether it exists.

        Args:
            key: The key.
            when: A Unix time in milliseconds, or a `datetime`.
            version: The version of the key. Defaults to the cache's `VERSION`.
        """
        return self.expire_at(key, when if isinstance(when, datetime) else when / 1000, version)

    def lock(
        self,
        key: Any,
        version: int | None = None,
        timeout: float | None = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        *,
        thread_local: bool = True,
    ) -> CacheLock:
        """Return a lock like that of django-redis, which is a key that is never evicted.

        Args:
            key: The lock's key. Deleting it frees the lock.
            version: The version of the key. Defaults to the cache's `VERSION`.
            timeout: Seconds after which the lock expires. By default, it lasts until you release
                it, or for up to 30 seconds after your process has died.
            sleep: Seconds between attempts to acquire it. Defaults to 0.1.
            blocking: Whether to wait for it. Defaults to True.
            blocking_timeout: The most seconds to wait. By default there is no limit.
            thread_local: Whether only the acquiring thread owns the lock. Defaults to True.

        Raises:
            ValueError: If `timeout` is negative.
        """
        if timeout is not None and not timeout >= 0:
            raise ValueError(f"a lock's timeout must not be negative, got {timeout}")
        return CacheLock(
            bucket=signed_bucket(self._bucket.name),
            name=self._stored_key(key, version),
            new_payload=lambda: _payload_of(self.make_key(key, version), token_hex()),
            timeout=timeout,
            sleep=sleep,
            blocking=blocking,
            blocking_timeout=blocking_timeout,
            thread_local=thread_local,
        )

    def incr(
        self,
        key: Any,
        delta: Any = 1,
        version: int | None = None,
        *,
        ignore_key_check: bool = False,
    ) -> Any:
        """Atomically add `delta` to a value, keeping its expiry, and return the result.

        As with django-redis, the result is None if an outage is ignored, and with
        `ignore_key_check`, a missing key starts at 0 and never expires.
        """
        if ignore_key_check:
            self.add(key, 0, None, version)

        def add_delta(payload: bytes) -> bytes:
            return _payload_of(_key_of(payload), _value_of(payload) + delta)

        with self._outage_policy():
            new = self._bucket.replace(self._stored_key(key, version), add_delta, None)
            if new is None:
                raise ValueError(f"Key '{self.make_key(key, version)}' not found")
            return _value_of(new)
        return None

    def incr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Move a value to another version, keeping its expiry, and return that version."""
        if version is None:
            version = self.version
        timeout = self.ttl(key, version)
        payload = self._read(key, version)
        if payload is None or timeout == 0:
            raise ValueError(f"Key '{key}' not found")
        self.set(key, _value_of(payload), timeout, version + delta)
        self.delete(key, version)
        return version + delta

    def delete(self, key: Any, version: int | None = None) -> bool:
        """Delete a key, and return whether it existed."""
        with self._outage_policy():
            return self._bucket.delete(self._stored_key(key, version))
        return False

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """Delete keys using batched requests."""
        names = [self._stored_key(key, version) for key in keys]
        with self._outage_policy():
            self._bucket.delete_many(names)

    def delete_pattern(
        self,
        pattern: str,
        version: int | None = None,
        prefix: str | None = None,
        itersize: int | None = None,
    ) -> int:
        """Delete the keys that match a pattern, like django-redis, and return how many there were.

        Args:
            pattern: A glob in Redis's syntax, with `*`, `?`, `[a-z]`, `[^a-z]` and backslash
                escapes. The more characters precede its first wildcard, the fewer keys are listed.
            version: The version of the keys. Defaults to the cache's `VERSION`.
            prefix: The prefix of the keys. Defaults to the cache's `KEY_PREFIX`.
            itersize: The number of keys to delete at a time. Defaults to 1,024.
        """
        full_pattern = self._full_pattern(pattern, version, prefix)
        batch_size = itersize or limits.KV_BULK_KEYS
        deleted = 0
        with self._outage_policy():
            # A hashed name doesn't show whether its key matches, so these are only candidates.
            # `_delete_matches` reads the original key from the payload to decide.
            names = self._candidates(full_pattern)
            for start in range(0, len(names), batch_size):
                deleted += self._delete_matches(names[start : start + batch_size], full_pattern)
        return deleted

    def keys(self, search: str, version: int | None = None) -> list[str]:
        """Return the keys that match a pattern, like django-redis. This also reads their values.

        Args:
            search: A pattern, as for `delete_pattern`.
            version: The version of the keys. Defaults to the cache's `VERSION`.
        """
        pattern = self._full_pattern(search, version, None)
        before, _, after = self.make_key("\0", version).partition("\0")
        full_keys: list[str] = []
        with self._outage_policy():
            names = self._candidates(pattern)
            for start in range(0, len(names), limits.KV_BULK_KEYS):
                payloads = self._bucket.read_many(names[start : start + limits.KV_BULK_KEYS])
                full_keys += map(_key_of, payloads.values())
        matches = (each for each in full_keys if fnmatchcase(each, pattern))
        return [each.removeprefix(before).removesuffix(after) for each in matches]

    def iter_keys(
        self, search: str, itersize: int | None = None, *, version: int | None = None
    ) -> Iterator[str]:
        """Return an iterator over the result of `keys`.

        Args:
            search: A pattern, as for `delete_pattern`.
            itersize: Has no effect. Defaults to None.
            version: The version of the keys. Defaults to the cache's `VERSION`.
        """
        return iter(self.keys(search, version))

    def clear(self) -> None:
        """Delete every key in this cache's bucket, whatever its prefix and version."""
        with self._outage_policy():
            self._bucket.clear()

    # Django's defaults for these methods work key by key, aren't atomic, or reset the expiry. They
    # also only read a value in their thread, by which time another task may have changed it.

    async def aset(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """Return the result of `set`, without blocking the event loop."""
        return await sync_to_async(self.set)(key, _copy_of(value), timeout, version)

    async def aadd(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """Return the result of `add`, without blocking the event loop."""
        return await sync_to_async(self.add)(key, _copy_of(value), timeout, version)

    async def aget_or_set(
        self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """Return the result of `get_or_set`, without blocking the event loop."""
        default = default if callable(default) else _copy_of(default)
        return await super().aget_or_set(key, default, timeout, version)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> Any:
        """Return the result of `get_many`, without blocking the event loop."""
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """Return the result of `set_many`, without blocking the event loop."""
        return await sync_to_async(self.set_many)(_copy_of(data), timeout, version)

    async def aincr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        """Return the result of `incr`, without blocking the event loop."""
        return await sync_to_async(self.incr)(key, delta, version)

    async def aincr_version(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        """Return the result of `incr_version`, without blocking the event loop."""
        return await sync_to_async(self.incr_version)(key, delta, version)

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """Call `delete_many` without blocking the event loop."""
        await sync_to_async(self.delete_many)(keys, version)

    def __getattr__(self, name: str) -> Any:
        # Libraries probe for django-redis with `hasattr`, so these must not exist as methods.
        message = f"{type(self).__name__!r} object has no attribute {name!r}"
        for names, remedy in _REDIS_ONLY.items():
            if name in names.split():
                message += f", because it isn't Redis; {remedy}, or keep a Redis cache for this"
        raise AttributeError(message, name=name, obj=self)

    @contextmanager
    def _outage_policy(self) -> Iterator[None]:
        """Skip the rest of the block during an outage, if `IGNORE_EXCEPTIONS` allows it."""
        try:
            yield
        except (UnavailableError, UncertainError) as error:
            if not self._ignores_outages:
                raise
            logger.warning("ignoring an outage of the cache %r: %s", self._bucket.name, error)

    def _read(self, key: Any, version: int | None) -> bytes | None:
        with self._outage_policy():
            return self._bucket.read(self._stored_key(key, version))
        return None

    def _set_all(
        self, items: list[tuple[Any, Any]], timeout: Any, version: int | None
    ) -> list[Any]:
        """Store values, and return the keys of those that weren't stored."""
        payloads = {}
        too_large = []
        for key, value in items:
            payload = self._cacheable_payload(key, value, version)
            payloads[self._stored_key(key, version)] = payload
            if payload is None:
                too_large.append(key)
        with self._outage_policy():
            self._bucket.write_many(payloads, self._ttl(timeout))
            return too_large
        return [key for key, _ in items]  # An outage was ignored.

    def _cacheable_payload(self, key: Any, value: Any, version: int | None) -> bytes | None:
        full_key = self.make_key(key, version)
        payload = _payload_of(full_key, value)
        if len(payload) <= PAYLOAD_MAX:
            return payload
        logger.warning(
            "not caching %r: its size (%d bytes) exceeds the limit of %d bytes",
            full_key,
            len(payload),
            PAYLOAD_MAX,
        )
        return None

    def _full_pattern(self, pattern: str, version: int | None, prefix: str | None) -> str:
        if prefix is None:
            prefix = self.key_prefix
        if version is None:
            version = self.version
        # Stored keys include the prefix and the version, so build the pattern as a key is built.
        # Wildcards in the prefix must only match themselves.
        return str(self.key_func(_fnmatch_pattern_of(pattern), glob.escape(str(prefix)), version))

    def _candidates(self, pattern: str) -> list[str]:
        """Return the stored keys that match a pattern, and the hashed ones, which might."""
        literal_start = re.split(r"[*?[]", pattern)[0]
        prefix = literal_start if _is_storable(literal_start) else ""
        unhashed = [name for name in self._bucket.list_keys(prefix) if not name.startswith(HASHED)]
        matches = [name for name in unhashed if fnmatchcase(name, pattern)]
        return matches + self._bucket.list_keys(HASHED)

    def _delete_matches(self, names: list[str], pattern: str) -> int:
        payloads = self._bucket.read_many(names)
        matches = {name for name in payloads if fnmatchcase(_key_of(payloads[name]), pattern)}
        # Also delete a value that we can't verify, which a worker with a newer key may accept.
        self._bucket.delete_many(
            [name for name in names if name in matches or name not in payloads]
        )
        return len(matches)

    def _stored_key(self, key: Any, version: int | None) -> str:
        full_key: str = self.make_and_validate_key(key, version)
        return full_key if _is_storable(full_key) else hashed(full_key)

    def _ttl(self, timeout: Any) -> float:
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        return inf if timeout is None else float(timeout)


def _is_storable(key: str) -> bool:
    """Return whether a key can be stored as it is, rather than under its hash."""
    if not key.isprintable() or key.startswith(HASHED):
        return False
    return 0 < len(key.encode()) <= limits.KV_KEY_MAX


def _payload_of(key: str, value: Any) -> bytes:
    return json.dumps(key).encode() + b"\n" + pickle.dumps(value, pickle.HIGHEST_PROTOCOL)


def _copy_of(value: Any) -> Any:
    """Return a copy of a value for another thread to store, from within an event loop."""
    try:
        return pickle.loads(pickle.dumps(value, pickle.HIGHEST_PROTOCOL))
    except Exception:
        # Pickling a queryset runs a query, which Django only allows in that thread. If the value
        # can't be pickled there either, the write raises the error.
        return copy_data(value)


def _key_of(payload: bytes) -> Any:
    return json.loads(payload[: payload.index(b"\n")])


def _value_of(payload: bytes) -> Any:
    return load_pickle(payload.partition(b"\n")[2])


def _fnmatch_pattern_of(pattern: str) -> str:
    """Translate Redis's escapes and negated sets, which `fnmatch` writes as `[*]` and `[!a]`."""

    def translate(match: re.Match[str]) -> str:
        escaped = match[1]
        return "[!" if escaped is None else glob.escape(escaped)

    return re.sub(r"\\(.)|\[\^", translate, pattern, flags=re.DOTALL)


def check_caches(**_: Any) -> list[Any]:
    """The system check for the entries in `CACHES` that use this backend."""
    errors = []
    for alias, entry in conf.settings.CACHES.items():
        try:
            backend = import_string(entry.get("BACKEND", ""))
        except ImportError:
            continue  # Django reports this.
        if isinstance(backend, type) and issubclass(backend, MicroosCache):
            for problem, hint in _problems_of(alias, entry):
                errors.append(
                    checks.Error(f"CACHES[{alias!r}]: {problem}", hint, id="microos.E101")
                )
    return errors


def _problems_of(alias: str, entry: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield what is wrong with a cache's settings, and the remedy."""
    try:
        require_usable_name(entry.get("LOCATION") or _DEFAULT_BUCKET)
    except ValueError as error:
        yield f"invalid LOCATION: {error}", f"Remove it to use the bucket {_DEFAULT_BUCKET!r}."

    options = entry.get("OPTIONS", {})
    for name in options:
        if name != "IGNORE_EXCEPTIONS":
            yield (
                f"unknown option {name!r}",
                "Remove it. The only option is IGNORE_EXCEPTIONS; the microos settings kv.memory "
                "and kv.timeout limit the cache's size and its waits.",
            )

    ignores_outages = options.get("IGNORE_EXCEPTIONS", False)
    if not isinstance(ignores_outages, bool):
        yield f"invalid IGNORE_EXCEPTIONS: {ignores_outages!r}", "Use True or False."

    sessions_use_cache = conf.settings.SESSION_ENGINE == "django.contrib.sessions.backends.cache"
    if ignores_outages and sessions_use_cache and alias == conf.settings.SESSION_CACHE_ALIAS:
        yield (
            "the sessions are in a cache with IGNORE_EXCEPTIONS, so an outage would log users out, "
            "and Django would retry each new session 10,000 times",
            'Set SESSION_ENGINE = "microos.integrations.django".',
        )
