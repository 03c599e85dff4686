"""What the conversion of one format to the next is given, and what it has to provide."""

import hashlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from microos._base.encoding.codec import Decoder, encode, encode_in_order
from microos._base.security.keyring import DecryptionError, Keyring, key_id
from microos.errors import RemoteProtocolError
from microos.raft.entry import CommandStamp, LogCommand


class Part(NamedTuple):
    """One state machine's share of a snapshot."""

    version: int
    data: bytes


type Parts = dict[int, Part]
"""A snapshot, by state machine. Number 0 is the system state, which a backup lacks."""


class StoredKeys:
    """The keys that stored values may be encrypted with. There may be none.

    Args:
        secret: The keys of the `secret` setting, primary key first.
        from_file: The keys in the file `member`, of a cluster that had join tokens.
        exposed: Those that a revoked machine knows.
    """

    def __init__(
        self,
        label: str,
        secret: Sequence[bytes],
        from_file: Sequence[bytes] = (),
        exposed: Sequence[bytes] = (),
    ) -> None:
        # Each key has a keyring of its own, because IDs are only distinct within one source.
        keys = dict.fromkeys((*secret, *from_file, *exposed))
        self._keyrings = [Keyring([key], label) for key in keys]
        self._exposed_ids = {key_id(key) for key in exposed}

        self.encrypted_again = 0
        """The number of values for which `encrypt_again` has succeeded."""
        self.unreadable: set[tuple[str, ...]] = set()
        """The new contexts of those for which it has failed."""

    def decrypt(self, ciphertext: bytes, context: Sequence[str] | None) -> bytes:
        """Return a value's plaintext, or raise `DecryptionError`. Format 1 has no context."""
        error = DecryptionError("no key has the value's key ID", reason="unknown_key")
        for keyring in self._keyrings:
            if keyring.is_current(ciphertext):
                try:
                    return keyring.decrypt_value(ciphertext, context)
                except DecryptionError as failure:
                    error = failure
        raise error

    def encrypt_again(
        self, ciphertext: bytes, old: Sequence[str] | None, new: Sequence[str]
    ) -> bytes:
        """Return a value under the primary key and the context `new`, or unchanged if we can't."""
        try:
            data = self.decrypt(ciphertext, old)
        except DecryptionError:
            self.unreadable.add(tuple(new))
            return ciphertext
        self.encrypted_again += 1
        # All members must compute the same bytes, so the nonce can't be random. Nor can it be the
        # old one, because two messages with one key and nonce let anyone forge values.
        nonce = hashlib.sha256(ciphertext + encode(new)).digest()[:12]
        return self._keyrings[0].encrypt_value(data, nonce, new)

    def is_exposed(self, ciphertext: bytes) -> bool:
        """Return whether a value has the ID of a key that a revoked machine knows."""
        return bool(ciphertext) and ciphertext[0] in self._exposed_ids


class Step:
    """Converts one format to the next. An instance serves one snapshot and the log after it."""

    def __init__(self, keys: StoredKeys, format: int = 4) -> None:
        self.keys = keys
        self.format = format
        """The format that the conversion has started from, which may be an earlier one."""
        self.dropped: set[str] = set()
        """What the next format has no place for, in words. The operator is told of each."""

    def snapshot(self, parts: Parts) -> Parts:
        """Return the converted snapshot. This is called once, before `command`."""
        return parts

    def command(self, command: LogCommand, stamp: CommandStamp) -> LogCommand:
        """Return a converted command. This is called in log order, for the well-formed ones.

        To drop a command, give it an empty body. Its session still has to count it.
        """
        return command


# Secrets in config documents.

type Change = Callable[[bytes, tuple[str, ...]], bytes]
"""Returns a secret's new ciphertext, given the stored one and the context of its location."""

_SEALED = "microos.sealed"
_PUT_DOCUMENT = 1
_PATCH_DOCUMENT = 2

_decode: Decoder[Any] = Decoder(Any)


def in_config_state(data: bytes, change: Change) -> bytes:
    """Apply `change` to each secret in a config state of format 2 or later, and in its history."""
    if _SEALED.encode() not in data:
        return data
    state = _decode(data)
    documents, _audit, earlier, *_ = state
    for item in (*documents, *earlier):
        namespace, name, document, *_ = item
        item[2] = _in_encoded(document, _context(namespace, name), change)
    return encode_in_order(state)


def in_config_command(body: bytes, change: Change) -> bytes:
    """Apply `change` to each secret that a well-formed config command writes."""
    if _SEALED.encode() not in body:
        return body
    command = _decode(body)
    tag, namespace, name, *_ = command
    if tag == _PUT_DOCUMENT:
        command[3] = _in_encoded(command[3], _context(namespace, name), change)
    elif tag == _PATCH_DOCUMENT:
        command[4] = _in_encoded(command[4], (*_context(namespace, name), *command[3]), change)
    return encode_in_order(command)


def _context(namespace: str, name: str) -> tuple[str, ...]:
    return ("config secret", namespace, name.partition("@")[0])


def _in_encoded(data: bytes, context: tuple[str, ...], change: Change) -> bytes:
    if _SEALED.encode() not in data:
        return data
    try:
        value = _decode(data)
        changed = _in_value(value, context, change)
    except RemoteProtocolError, TypeError, RecursionError:
        return data  # The state machine has rejected this value, and does so again.
    return data if changed == value else encode_in_order(changed)


def _in_value(value: Any, context: tuple[str, ...], change: Change) -> Any:
    if isinstance(value, list):
        return [_in_value(inner, (*context, ""), change) for inner in value]
    if not isinstance(value, dict):
        return value
    if len(value) == 1 and isinstance(value.get(_SEALED), bytes):
        return {_SEALED: change(value[_SEALED], context)}
    return {key: _in_value(inner, (*context, str(key)), change) for key, inner in value.items()}
