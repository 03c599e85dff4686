"""A bucket whose values are authenticated.

Unpickling runs code, and by default every process in the cluster can write to a bucket. Each value
therefore carries an HMAC, keyed with `SECRET_KEY`, of its bucket, key and content. A value that was
forged or copied from another key counts as missing.

Every write that depends on the stored value is a `Bucket.update`, and so is a deletion, because an
update may overlook a concurrent unconditional write and would then resurrect a deleted session.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from hashlib import sha256
from hmac import compare_digest
from typing import Any, TypeVar

from django import conf
from django.utils.crypto import salted_hmac

from microos._base import limits
from microos.integrations._frameworks import process_node

_T = TypeVar("_T")

_SALT = "microos.integrations.django"

_SIGNATURE_BYTES = 32

PAYLOAD_MAX = limits.KV_VALUE_MAX - _SIGNATURE_BYTES - 16
"""The largest payload that fits into a value, allowing for the codec's header."""

HASHED = "sha256:"

_DELETED, _DELETED_TTL = b"", 0.001
"""An update can't remove a key, so it writes this marker, which expires immediately."""


class _DeclinedError(Exception):
    """Aborts an update, leaving the stored value unchanged."""


def hashed(key: str) -> str:
    return HASHED + sha256(key.encode(errors="surrogatepass")).hexdigest()


class SignedBucket:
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
        signature: bytes = salted_hmac(
            "microos.integrations.django", message, secret, algorithm="sha256"
        ).digest()
        return signature
