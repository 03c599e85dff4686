"""Secrets in config documents, encrypted with a key derived from the cluster secret.

    {"password": {"microos.sealed": key ID + nonce + ciphertext}}

A secret is decrypted only in the process that reads it. The Raft log, snapshots, history, audit
trail and CLI output contain either the ciphertext or the placeholder `(secret)`.

Each ciphertext is bound to its namespace, document and field, so copying it to a path that other
accounts may read doesn't reveal it. As in the policy, `db@billing` counts as the document `db`.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Literal

import msgspec

from microos._base.encoding.codec import encode
from microos._base.security.keyring import DecryptionError, Keyring
from microos.errors import RejectedError

FIELD = "microos.sealed"
MASK = "(secret)"
_MARK = FIELD.encode()
_MASKED = encode(MASK)

SecretsMode = Literal["decrypted", "masked", "encrypted"]
"""How secrets are returned: as plaintext, as the placeholder `(secret)`, or as stored."""

SecretReader = Callable[[Any, Sequence[str]], Any]
"""A function that is applied to a secret and its location: the document's name and the fields."""


class LocatedSecret(dict[str, bytes]):
    """A secret that knows where it is stored, so that it decrypts after a read has moved it."""

    def __init__(self, secret: dict[str, bytes], location: Sequence[str]) -> None:
        super().__init__(secret)
        self.location = location


def is_encrypted(value: Any) -> bool:
    return isinstance(value, dict) and len(value) == 1 and isinstance(value.get(FIELD), bytes)


def encrypt_secret(
    data: bytes, keyring: Keyring, nonce: bytes, namespace: str, location: Sequence[str]
) -> bytes:
    """Encrypt an encoded value for storage at `location`, and return the encoded envelope."""
    return encode({FIELD: keyring.encrypt_value(data, nonce, _context(namespace, location))})


def _context(namespace: str, location: Sequence[str]) -> tuple[str, ...]:
    name, *fields = location
    return ("config secret", namespace, name.partition("@")[0], *fields)


def reencrypt_secrets(
    document: Any, keyring: Keyring, entropy: Callable[[int], bytes], namespace: str, name: str
) -> Any:
    """Return a plain document with its secrets re-encrypted under the current cluster secret."""

    def reencrypt(secret: Any, location: Sequence[str]) -> Any:
        if keyring.is_current(secret[FIELD]):
            return secret
        context = _context(namespace, location)
        try:
            data = keyring.decrypt_value(secret[FIELD], context)
        except DecryptionError:
            return secret  # The key was retired too early, or the ciphertext has been moved.
        return {FIELD: keyring.encrypt_value(data, entropy(12), context)}

    return map_secrets(document, [name], reencrypt)


def secret_reader(
    secrets: SecretsMode, keyring: Keyring | None, namespaces: Sequence[str]
) -> SecretReader:
    """Return the function that `resolve` applies to each secret from one of `namespaces`."""
    if secrets == "masked":
        return lambda secret, location: MASK
    if secrets == "encrypted":
        return lambda secret, location: dict(secret)
    return partial(_decrypt_secret, keyring, namespaces)


def _decrypt_secret(
    keyring: Keyring | None, namespaces: Sequence[str], secret: Any, location: Sequence[str]
) -> Any:
    """Return a secret's decoded plaintext, or raise a `RejectedError` that names the remedy."""
    if isinstance(secret, LocatedSecret):
        location = secret.location
    path = ".".join(location)
    if keyring is None:
        raise RejectedError(
            f"config {path!r} cannot be decrypted because no cluster secret is configured; "
            "set the MICROOS_SECRET environment variable"
        )

    try:
        data = keyring.decrypt_value(secret[FIELD], _context(namespaces[-1], location))
    except DecryptionError as error:
        # A merged document doesn't say where a secret came from. The caller may read all layers.
        if len(namespaces) > 1:
            return _decrypt_secret(keyring, namespaces[:-1], secret, location)
        # "forged" means that we have the key, but the ciphertext is not authentic for this path.
        if error.reason == "forged":
            raise RejectedError(
                f"config {path!r} cannot be decrypted because it was copied from another path, "
                "altered, or encrypted by another cluster; set the value again"
            ) from error
        raise RejectedError(
            f"config {path!r} was encrypted with a cluster secret that is not configured on "
            "this node; add the previous secret to the MICROOS_SECRET environment variable "
            "or set the value again"
        ) from error
    return msgspec.msgpack.decode(data)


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


def map_secrets(value: Any, location: Sequence[str], read_secret: SecretReader) -> Any:
    """Apply a function to each secret in a value that is stored at `location`."""
    if is_encrypted(value):
        return read_secret(value, location)
    if isinstance(value, dict):
        return {
            key: map_secrets(inner, (*location, str(key)), read_secret)
            for key, inner in value.items()
        }
    if isinstance(value, list):
        # No path has an empty segment, so a ciphertext that was moved into a list never decrypts.
        return [map_secrets(inner, (*location, ""), read_secret) for inner in value]
    return value
