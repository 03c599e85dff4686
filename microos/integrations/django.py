"""Django cache and session backends, which keep their data in the key-value store.

    CACHES = {"default": {"BACKEND": "microos.integrations.django.MicroosCache"}}
    SESSION_ENGINE = "microos.integrations.django"

Unpickling runs code, and by default every process in the cluster can write to a bucket. Each value
therefore carries an HMAC, keyed with `SECRET_KEY`, of its bucket, key and content. A value that was
forged or copied from another key counts as missing.

Every write that depends on the stored value is a `Bucket.update`, and so is a deletion, because an
update may overlook a concurrent unconditional write and would then resurrect a deleted session.
"""

from __future__ import annotations

import asyncio
import logging
import pickle
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from hashlib import sha256
from hmac import compare_digest
from math import inf
from typing import Any, TypeVar

from microos._base import limits
from microos._base.exports import dir_of_exports
from microos._base.extras import missing_extra
from microos.http._probes import PATHS, run_probe
from microos.integrations._frameworks import logger, process_node

try:
    from asgiref.sync import iscoroutinefunction, markcoroutinefunction, sync_to_async
    from django import conf
    from django.contrib.sessions.backends.base import CreateError, SessionBase, UpdateError
    from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
    from django.http import HttpRequest, HttpResponse
    from django.utils import timezone
    from django.utils.crypto import salted_hmac
except ImportError as error:
    raise ImportError(missing_extra(__name__, "django")) from error

__all__ = ["MicroosCache", "ProbeMiddleware", "SessionStore"]
__dir__ = dir_of_exports(globals())

_T = TypeVar("_T")

_SIGNATURE_BYTES = 32

_PAYLOAD_MAX = limits.KV_VALUE_MAX - _SIGNATURE_BYTES - 16
"""The largest payload that fits into a value, allowing for the codec's header."""

_KEY_CHARS_MAX = limits.KV_KEY_MAX // 4
"""The length up to which a string fits into a key, whichever characters it contains."""

_HASHED = "sha256:"

_DELETED, _DELETED_TTL = b"", 0.001
"""An update can't remove a key, so it writes this marker, which expires immediately."""

_SESSION_GRACE = 600.0
"""Seconds to retain an expired session, so that a request that loaded it in time can save it."""


class _DeclinedError(Exception):
    """Aborts an update, leaving the stored value unchanged."""


def _hashed(key: str) -> str:
    return _HASHED + sha256(key.encode(errors="surrogatepass")).hexdigest()


class _SignedBucket:
    """A bucket of authenticated byte strings. Writing with a TTL of 0 or less deletes the key."""

    def __init__(self, name: str, **options: bool) -> None:
        self._name = name
        self._options = options

    def read(self, key: str) -> bytes | None:
        return self._verify(key, self._run(lambda bucket: bucket.get(key)))

    def read_many(self, keys: list[str]) -> dict[str, bytes]:
        found = self._run(lambda bucket: bucket.get_many(keys))
        payloads = {key: self._verify(key, value) for key, value in found.items()}
        return {key: payload for key, payload in payloads.items() if payload is not None}

    def write_many(self, payloads: Mapping[str, bytes], ttl: float) -> None:
        if ttl <= 0:
            for key in payloads:
                self.delete(key)
        elif payloads:
            values = {key: self._sign(key, payload) for key, payload in payloads.items()}
            self._run(lambda bucket: bucket.put_many(values, ttl=ttl))

    def add(self, key: str, payload: bytes, ttl: float) -> bool:
        """Write a key unless it exists, and return whether it was written."""
        return self._update(key, lambda old: payload if old is None else None, ttl) is not None

    def replace(
        self, key: str, change: Callable[[bytes], bytes], ttl: float | None
    ) -> bytes | None:
        """Change a key if it exists, and return its new payload. A TTL of None keeps the expiry."""
        return self._update(key, lambda old: None if old is None else change(old), ttl)

    def delete(self, key: str) -> bool:
        def remove(value: object) -> bytes:
            # Also remove a value we can't verify, which a worker with a newer key may accept.
            if value is None or value == _DELETED:
                raise _DeclinedError
            return _DELETED

        return self._apply(key, remove, _DELETED_TTL) is not None

    def clear(self) -> None:
        def delete_all(bucket: Any) -> None:
            for key, _ in bucket.scan(b""):
                bucket.delete(key)

        self._run(delete_all)

    def _update(
        self, key: str, change: Callable[[bytes | None], bytes | None], ttl: float | None
    ) -> bytes | None:
        is_deletion = ttl is not None and ttl <= 0

        def apply(value: object) -> bytes:
            payload = change(self._verify(key, value))
            if payload is None:
                raise _DeclinedError
            return _DELETED if is_deletion else self._sign(key, payload)

        return self._apply(key, apply, _DELETED_TTL if is_deletion else ttl)

    def _apply(self, key: str, apply: Callable[[object], bytes], ttl: float | None) -> bytes | None:
        try:
            value: bytes = self._run(
                lambda bucket: bucket.update(key, apply, initial=None, ttl=ttl)
            )
        except _DeclinedError:
            return None
        return value[_SIGNATURE_BYTES:]

    def _run(self, operation: Callable[[Any], _T]) -> _T:
        def run() -> _T:
            # A handle isn't kept, because it wouldn't survive a fork or a restart of the node.
            return operation(process_node().kv.bucket(self._name, **self._options))

        if asyncio._get_running_loop() is None:
            return run()
        # `cache_page` calls the synchronous methods even for an `async def` view. Django's backends
        # block the event loop in that case, whereas the node's blocking API would raise an error.
        with ThreadPoolExecutor(1) as executor:
            return executor.submit(copy_context().run, run).result()

    def _sign(self, key: str, payload: bytes) -> bytes:
        return self._signature(key, payload, conf.settings.SECRET_KEY) + payload

    def _verify(self, key: str, value: object) -> bytes | None:
        if value is None or value == _DELETED:
            return None
        if isinstance(value, bytes):
            signature, payload = value[:_SIGNATURE_BYTES], value[_SIGNATURE_BYTES:]
            for secret in (conf.settings.SECRET_KEY, *conf.settings.SECRET_KEY_FALLBACKS):
                if compare_digest(signature, self._signature(key, payload, secret)):
                    return payload
        logging.getLogger("django.security.SuspiciousOperation").warning(
            "bucket %r, key %r: ignoring a value that wasn't signed with this project's SECRET_KEY",
            self._name,
            key,
        )
        return None

    def _signature(self, key: str, payload: bytes, secret: str) -> bytes:
        # Neither a bucket name nor one of our keys can contain a null byte.
        message = f"{self._name}\0{key}\0".encode() + payload
        signature: bytes = salted_hmac(__name__, message, secret, algorithm="sha256").digest()
        return signature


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
        self._bucket = _SignedBucket(location or "django.cache", evict=True)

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
        if len(payload) <= _PAYLOAD_MAX:
            return payload
        logger.warning(
            "not caching %r: its size (%d bytes) exceeds the limit of %d bytes",
            *(name, len(payload), _PAYLOAD_MAX),
        )
        return None

    def _stored_key(self, key: Any, version: int | None) -> str:
        """Return the bucket's key. Django only warns about long keys, so they have to work."""
        name: str = self.make_and_validate_key(key, version)
        fits = 0 < len(name) <= _KEY_CHARS_MAX and name.isprintable()
        return name if fits and not name.startswith(_HASHED) else _hashed(name)

    def _ttl(self, timeout: Any) -> float:
        timeout = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return inf if timeout is None else float(timeout)


class SessionStore(SessionBase):  # type: ignore[misc]
    """A Django session backend that behaves like the database backend.

    Sessions are stored in the bucket that the Django setting `SESSION_MICROOS_BUCKET` names
    (`django.sessions` by default). They are replicated in memory and never evicted. Set
    `SESSION_MICROOS_DURABLE = True` if they must survive a crash of the whole cluster, or the
    simultaneous restart of several machines.

    A session is stored under a hash of its key, so reading the bucket isn't enough to hijack it.

    Args:
        session_key: The key from the session cookie. By default, a new session is started.

    Example:
        >>> SESSION_ENGINE = "microos.integrations.django"
    """

    modified: bool
    """Whether the session middleware has to save the session and send its cookie."""

    def __init__(self, session_key: str | None = None) -> None:
        super().__init__(session_key)
        self._bucket = _SignedBucket(
            getattr(conf.settings, "SESSION_MICROOS_BUCKET", "django.sessions"),
            durable=getattr(conf.settings, "SESSION_MICROOS_DURABLE", False),
        )

    def load(self) -> Any:
        """Return the session's data. If the session doesn't exist, discard its key."""
        data = self._read(self.session_key)
        if data is None:
            self._session_key = None
        return {} if data is None else self.decode(data)

    def exists(self, session_key: str | None) -> bool:
        """Return whether a session exists and hasn't expired."""
        return self._read(session_key) is not None

    def create(self) -> None:
        """Save the session under a new, unique key."""
        while True:
            self._session_key = self._get_new_session_key()
            with suppress(CreateError):
                self.save(must_create=True)
                self.modified = True
                return

    def save(self, must_create: bool = False) -> None:
        """Atomically create or update the session, or else raise `CreateError` or `UpdateError`."""
        if self.session_key is None:
            return self.create()
        data = self._get_session(no_load=must_create)
        key = _hashed(self._get_or_create_session_key())
        expires = self.get_expiry_date().timestamp()
        payload = f"{expires} {self.encode(data)}".encode()
        ttl = max(0.0, expires - timezone.now().timestamp()) + _SESSION_GRACE
        if must_create:
            if not self._bucket.add(key, payload, ttl):
                raise CreateError
        elif self._bucket.replace(key, lambda _: payload, ttl) is None:
            raise UpdateError

    def delete(self, session_key: str | None = None) -> None:
        """Delete a session, which defaults to this one."""
        key = self.session_key if session_key is None else session_key
        if key is not None:
            self._bucket.delete(_hashed(key))

    @classmethod
    def clear_expired(cls) -> None:
        """Do nothing, because the store removes expired sessions by itself."""

    def _read(self, session_key: str | None) -> str | None:
        payload = self._bucket.read(_hashed(session_key)) if session_key else None
        if payload is None:
            return None
        expires, _, data = payload.decode().partition(" ")
        return data if float(expires) > timezone.now().timestamp() else None


class ProbeMiddleware:
    """Serves the health probes `live`, `ready` and `serving` under `/microos/health/`.

    List it first in `MIDDLEWARE`, so that a load balancer's requests needn't pass `ALLOWED_HOSTS`.

    Args:
        get_response: The next middleware, which Django provides.

    Example:
        >>> MIDDLEWARE = ["microos.integrations.django.ProbeMiddleware"]
    """

    sync_capable: bool = True
    """Tells Django that this middleware works under WSGI."""
    async_capable: bool = True
    """Tells Django that this middleware works under ASGI."""

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        self._get_response = get_response
        self._is_async = iscoroutinefunction(get_response)
        if self._is_async:
            markcoroutinefunction(self)

    def __call__(self, request: HttpRequest) -> Any:
        """Respond to a probe, or pass the request on."""
        probe = PATHS.get(request.path_info)
        if probe is None:
            return self._get_response(request)
        if self._is_async:
            return sync_to_async(_probe_response, thread_sensitive=False)(request, probe)
        return _probe_response(request, probe)


def _probe_response(request: HttpRequest, probe: str) -> HttpResponse:
    found = run_probe(probe, process_node)
    # Django leaves it to the server to drop the body, and gunicorn warns each time that it does.
    body = b"" if request.method == "HEAD" else found.body
    response = HttpResponse(body, status=found.status, headers=found.headers)
    response["Content-Length"] = len(found.body)
    response._has_been_logged = True  # Django would mail each failing probe to the `ADMINS`.
    return response
