"""A bucket whose values are authenticated.

Unpickling runs code, and by default every process in the cluster can write to a bucket. Each value
therefore carries an HMAC, keyed with the application's secret, of its bucket, key and content. A
value that was forged or copied from another key counts as missing.
"""

import hmac
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from math import inf
from typing import Any

from microos._base import limits
from microos.integrations._buckets import run_with_node
from microos.kv._bucket import DELETE_KEY

_SALT = b"microos.integrations"
"""Keeps these signatures apart from any others that the application makes with its secret."""

_SIGNATURE_BYTES = 32

PAYLOAD_MAX = limits.KV_VALUE_MAX - _SIGNATURE_BYTES - 16
"""The largest payload that fits into a value, allowing for the codec's header."""


class _DeclinedError(Exception):
    """Aborts an update, leaving the stored value unchanged."""


class SignedBucket:
    """A bucket of authenticated byte strings. Writing with a TTL of 0 or less deletes the key.

    Args:
        secret_keys: Returns the secret to sign with, followed by any others that are accepted.
        logger: Receives a warning for each value with a wrong signature.
        options: Keyword arguments for `Kv.bucket`.
    """

    def __init__(
        self,
        name: str,
        secret_keys: Callable[[], Sequence[str | bytes]],
        logger: logging.Logger,
        **options: bool,
    ) -> None:
        self.name = name
        self._secret_keys = secret_keys
        self._logger = logger
        self._options = options

    def read(self, key: str) -> bytes | None:
        return self._verify(key, self._run(lambda bucket: bucket.get(key)))

    def ttl(self, key: str) -> float:
        """Return the seconds until a key expires: 0 if it is missing, and `inf` if it won't."""
        item = self._run(lambda bucket: bucket.read(key))
        if item is None or self._verify(key, item.value) is None:
            return 0.0
        return inf if item.expires is None else float(item.expires)

    def read_many(self, keys: list[str]) -> dict[str, bytes]:
        values = self._run(lambda bucket: bucket.get_many(keys))
        payloads = {key: self._verify(key, value) for key, value in values.items()}
        return {key: payload for key, payload in payloads.items() if payload is not None}

    def list_keys(self, prefix: str) -> list[str]:
        """Return the keys that start with `prefix`, including some that `read` would ignore."""
        keys: list[str] = self._run(lambda bucket: bucket.list_keys(prefix))
        return keys

    def write_many(self, payloads: Mapping[str, bytes | None], ttl: float) -> None:
        """Write keys. A payload of None deletes the key's previous value, which is stale now."""
        values = {
            key: self._sign(key, payload)
            for key, payload in payloads.items()
            if payload is not None and ttl > 0
        }
        self.delete_many(payloads.keys() - values.keys())
        if values:
            self._run(lambda bucket: bucket.put_many(values, ttl=ttl))

    def add(self, key: str, payload: bytes, ttl: float) -> bool:
        """Write a key unless it exists, and return whether it was written."""
        return self.update(key, lambda old: payload if old is None else None, ttl) is not None

    def replace(
        self, key: str, change: Callable[[bytes], bytes | None], ttl: float | None
    ) -> bytes | None:
        """Change a key if it exists, and return its new payload. A TTL of None keeps the expiry."""
        return self.update(key, lambda old: None if old is None else change(old), ttl)

    def delete(self, key: str) -> bool:
        """Delete a key, and return whether it existed, which only one of several callers learns."""

        def remove(value: object) -> object:
            # Also remove a value we can't verify, which a worker with a newer key may accept.
            if value is None:
                raise _DeclinedError
            return DELETE_KEY

        return self._try_update(key, remove, None)

    def delete_many(self, keys: Collection[str]) -> None:
        if keys:
            self._run(lambda bucket: bucket.delete_many(keys))

    def clear(self, prefix: str = "") -> None:
        self._run(lambda bucket: bucket.delete_many(bucket.list_keys(prefix.encode())))

    def update(
        self, key: str, change: Callable[[bytes | None], bytes | None], ttl: float | None
    ) -> bytes | None:
        """Atomically change a key's payload, and return the new one, or None if `change` declines.

        `change` receives None for a missing key, and declines by returning None. A TTL of None
        keeps the expiry, and gives a new key none.
        """
        is_deletion = ttl is not None and ttl <= 0
        payload = None

        def apply(value: object) -> object:
            nonlocal payload
            payload = change(self._verify(key, value))
            if payload is None:
                raise _DeclinedError
            return DELETE_KEY if is_deletion else self._sign(key, payload)

        return payload if self._try_update(key, apply, None if is_deletion else ttl) else None

    def _try_update(self, key: str, apply: Callable[[object], object], ttl: float | None) -> bool:
        try:
            self._run(lambda bucket: bucket.update(key, apply, initial=None, ttl=ttl))
        except _DeclinedError:
            return False
        return True

    def _run[T](self, operation: Callable[[Any], T]) -> T:
        return run_with_node(lambda node: operation(node.kv.bucket(self.name, **self._options)))

    def _sign(self, key: str, payload: bytes) -> bytes:
        return self._signature(key, payload, self._secret_keys()[0]) + payload

    def _verify(self, key: str, value: object) -> bytes | None:
        if value is None:
            return None
        if isinstance(value, bytes):
            signature = value[:_SIGNATURE_BYTES]
            payload = value[_SIGNATURE_BYTES:]
            for secret in self._secret_keys():
                if hmac.compare_digest(signature, self._signature(key, payload, secret)):
                    return payload
        self._logger.warning(
            "bucket %r, key %r: ignoring a value that wasn't signed with this project's SECRET_KEY",
            self.name,
            key,
        )
        return None

    def _signature(self, key: str, payload: bytes, secret: str | bytes) -> bytes:
        secret_bytes = secret if isinstance(secret, bytes) else secret.encode()
        derived_key = hmac.digest(secret_bytes, _SALT, "sha256")
        # Neither a bucket name nor one of our keys can contain a null byte.
        message = f"{self.name}\0{key}\0".encode() + payload
        return hmac.digest(derived_key, message, "sha256")
