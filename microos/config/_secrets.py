"""Secrets in config documents, encrypted with a key derived from the cluster secret.

    {"password": {"microos.sealed": key ID + nonce + ciphertext}}

A secret is decrypted only in the process that reads it. The Raft log, snapshots, history, audit
trail and CLI output contain either the ciphertext or the placeholder `(secret)`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal

import msgspec

from microos._base.codec import encode
from microos._security.keyring import DecryptionError, Keyring
from microos.errors import RejectedError

FIELD = "microos.sealed"
MASK = "(secret)"
_MARK = FIELD.encode()
_MASKED = encode(MASK)

SecretsMode = Literal["decrypted", "masked", "encrypted"]
"""How secrets are returned: as plaintext, as the placeholder `(secret)`, or as stored."""


def is_encrypted(value: Any) -> bool:
    return isinstance(value, dict) and len(value) == 1 and isinstance(value.get(FIELD), bytes)


def encrypt_secret(data: bytes, keyring: Keyring, nonce: bytes) -> bytes:
    """Encrypt an encoded value, and return the encoded envelope."""
    return encode({FIELD: keyring.encrypt_value(data, nonce)})


def reencrypt_secrets(value: Any, keyring: Keyring, entropy: Callable[[int], bytes]) -> Any:
    """Return a plain value with its secrets re-encrypted under the current cluster secret."""

    def reencrypt(secret: Any) -> Any:
        ciphertext = secret[FIELD]
        if keyring.is_current(ciphertext):
            return secret
        try:
            return {FIELD: keyring.encrypt_value(keyring.decrypt_value(ciphertext), entropy(12))}
        except DecryptionError:
            return secret  # The encryption key was retired too early, so decryption is impossible.

    return resolve(value, [], reencrypt)


def secret_reader(secrets: SecretsMode, keyring: Keyring | None, path: str) -> Callable[[Any], Any]:
    """Return the function that `resolve` applies to each secret. `path` is for error messages."""

    def read_secret(value: Any) -> Any:
        if secrets == "masked":
            return MASK
        if secrets == "encrypted":
            return value
        if keyring is None:
            raise RejectedError(
                f"config {path!r} cannot be decrypted because no cluster secret is configured; "
                "set the MICROOS_SECRET environment variable"
            )
        try:
            return msgspec.msgpack.decode(keyring.decrypt_value(value[FIELD]))
        except DecryptionError as error:
            raise RejectedError(
                f"config {path!r} was encrypted with a cluster secret that is not configured on "
                "this node; add the previous secret to the MICROOS_SECRET environment variable "
                "or set the value again"
            ) from error

    return read_secret


def may_contain_secrets(document: bytes) -> bool:
    """Check an encoded document for secrets by substring search. May return false positives."""
    return _MARK in document


def contains_mask(document: bytes) -> bool:
    """Return whether an encoded value contains the `(secret)` placeholder."""
    return _MASKED in document


def preserves_secrets(old: Any, new: Any) -> bool:
    """Return whether `new` avoids replacing any of the secrets in `old` with plaintext."""
    if is_encrypted(old):
        return new is None or is_encrypted(new)
    if isinstance(old, dict) and isinstance(new, dict):
        return all(preserves_secrets(value, new.get(key)) for key, value in old.items())
    return True


def resolve(value: Any, fields: list[str], read_secret: Callable[[Any], Any]) -> Any:
    """Return a field of a document, with the given function applied to each secret in it."""
    for field in fields:
        if is_encrypted(value):
            value = read_secret(value)
            if value == MASK or is_encrypted(value):
                return value
        value = value.get(field) if isinstance(value, dict) else None
    return _map_secrets(value, read_secret)


def _map_secrets(value: Any, read_secret: Callable[[Any], Any]) -> Any:
    if is_encrypted(value):
        return read_secret(value)
    if isinstance(value, dict):
        return {key: _map_secrets(inner, read_secret) for key, inner in value.items()}
    return (
        [_map_secrets(inner, read_secret) for inner in value] if isinstance(value, list) else value
    )
