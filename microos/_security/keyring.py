"""The cluster's keys for encryption, and the detection of replayed datagrams.

    secret "B,A" ─▶ encrypt with B, decrypt with A or B

    To rotate from A to B, apply each step on all nodes before the next one:  A ▶ A,B ▶ B,A ▶ B

| derived from a key | how | used for |
|---|---|---|
| key id, 1..255 | 1 + first byte of SHA-256("microos key id 1" + key) mod 255 | choosing the key |
| subkey of a sender | HKDF, info = "microos gossip 1" + boot id in 8 bytes | datagrams |
| seed of the certificate authority | HKDF, info = "microos ca 1" | certificates |
| subkey of values | HKDF, info = "microos config 1" | secrets of the config, certificates |

HKDF is HKDF-SHA256 of the key with the cluster label as salt.

Datagrams are sealed with AES-256-GCM under the subkey of their sender. The nonce is 4 zero bytes
and the packet counter. The associated data is the packet header. Each subkey belongs to one start
of one process, so nonces never repeat. A shared key with random nonces would approach its bound of
2^32 packets within a month. A holder of a cluster key can impersonate any member.

The keyring stores a subkey only after a packet from that sender was authenticated. A packet from an
outsider therefore costs one key derivation and no memory. The first `Keyring` loads `cryptography`,
so nodes without a secret never load it.

Source: RFC 5869 (HKDF), NIST SP 800-38D (GCM), RFC 6479 (replay window).
"""

from __future__ import annotations

import base64
import binascii
import hashlib
from collections.abc import Callable, Sequence
from typing import Any

from microos._base import limits
from microos._base.types import BootId
from microos.errors import RemoteProtocolError


class DecryptionError(RemoteProtocolError):
    """The data was not encrypted or authenticated with a key of this cluster.

    Reasons: `plain`, `sealed` (this node has no key), `unknown_key`, `forged`, `unauthenticated`.
    """

    reason = "forged"


# Keys as texts.


def format_key(key: bytes) -> str:
    """Return a key in base64, as users write it."""
    assert len(key) == limits.KEY_SIZE
    return base64.b64encode(key).decode()


def parse_keys(secret: str) -> tuple[bytes, ...]:
    """Return the keys in a secret; the first one encrypts.

    Raises:
        ValueError: The secret is invalid. The message is one line and shows no part of the secret.
    """
    parts = [part.strip() for part in secret.split(",")]
    if len(parts) > limits.KEYS_MAX:
        raise ValueError(f"expected at most {limits.KEYS_MAX} keys, found {len(parts)}")
    position_of: dict[int, int] = {}
    keys = tuple(_parse_key(part, position) for position, part in enumerate(parts, 1))
    for position, key in enumerate(keys, 1):
        first = position_of.setdefault(key_id(key), position)
        if first != position:
            raise ValueError(
                f"keys {first} and {position} have the same id {key_id(key)}; "
                "remove one of them, or create another with `microos keygen`"
            )
    return keys


def _parse_key(text: str, position: int) -> bytes:
    try:
        # 64 hex digits would be base64 of 48 bytes, so the length identifies the encoding.
        is_hex = len(text) == 2 * limits.KEY_SIZE
        key = bytes.fromhex(text) if is_hex else base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError):
        key = b""
    if len(key) != limits.KEY_SIZE:
        raise ValueError(
            f"expected {limits.KEY_SIZE} bytes as base64 or hex for key {position}, "
            f"found a text of {len(text)} characters; create a key with `microos keygen`"
        )
    return key


def key_id(key: bytes) -> int:
    """Return a number that identifies the key without revealing it. Range 1..255."""
    return 1 + hashlib.sha256(b"microos key id 1" + key).digest()[0] % 255


class Keyring:
    """The keys of one node.

    Args:
        keys: The result of `parse_keys`.
        label: The cluster label. Clusters with different labels cannot read each other, even with
            the same key.

    Cost:
        The first instance loads `cryptography`: 20 ms, 8 MB. Sealing takes 1 µs, a new sender 10
        µs.
    """

    def __init__(self, keys: Sequence[bytes], label: str) -> None:
        # Imported here so that only nodes with a secret load it, before they open a socket.
        from cryptography.exceptions import InvalidTag
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF

        self._salt = label.encode()
        self._invalid = InvalidTag
        self._cipher: Callable[[bytes], Any] = AESGCM
        self._derive: Callable[[bytes, bytes], bytes] = lambda key, info: HKDF(
            SHA256(), limits.KEY_SIZE, self._salt, info
        ).derive(key)
        self._keys: dict[int, bytes] = {}
        self._ciphers: dict[tuple[int, BootId], Any] = {}
        self.version = 0
        """Incremented by `replace`. Objects derived from the keys must then be created again."""
        self.replace(keys)

    def __repr__(self) -> str:
        return f"<Keyring seals with {self.primary_id}, opens {', '.join(map(str, self._keys))}>"

    @property
    def primary_id(self) -> int:
        """The id of the key that encrypts."""
        return next(iter(self._keys))

    @property
    def first(self) -> bytes:
        """The key that encrypts."""
        return self._keys[self.primary_id]

    def replace(self, keys: Sequence[bytes]) -> None:
        """Use these keys from now on; the first one encrypts. Open connections are not affected."""
        assert 0 < len(keys) <= limits.KEYS_MAX
        self._keys = {key_id(key): key for key in keys}
        assert len(self._keys) == len(keys)
        self._ciphers.clear()
        self.version += 1

    def encrypt(self, sender: BootId, counter: int, head: bytes, payload: bytes) -> bytes:
        """Return the payload encrypted with the first key; it is 16 bytes longer.

        Args:
            sender: The boot id of this process.
            counter: The packet counter. It must never repeat within one boot id.
            head: The plaintext header. It is authenticated together with the payload.
        """
        cipher = self._cipher_of(self.primary_id, sender)
        self._remember((self.primary_id, sender), cipher)
        sealed: bytes = cipher.encrypt(_nonce(counter), payload, head)
        return sealed

    def decrypt(self, key: int, sender: BootId, counter: int, head: bytes, sealed: bytes) -> bytes:
        """Return the decrypted payload.

        Raises:
            DecryptionError: `unknown_key`: this keyring has no key with this id. `forged`: authentication
                failed.
        """
        if key not in self._keys:
            raise DecryptionError(f"expected a key of {self!r}, found {key}", reason="unknown_key")
        cipher = self._cipher_of(key, sender)
        try:
            payload: bytes = cipher.decrypt(_nonce(counter), sealed, head)
        except self._invalid:
            raise DecryptionError(
                f"expected a datagram sealed with key {key}, found another"
            ) from None
        self._remember((key, sender), cipher)
        return payload

    def encrypt_value(self, data: bytes, nonce: bytes) -> bytes:
        """Return data sealed for storage: key id, nonce and ciphertext.

        Args:
            nonce: 12 random bytes. There are far fewer stored values than 2^32.
        """
        cipher = self._cipher(self._derive(self._keys[self.primary_id], _STORED_VALUE_INFO))
        sealed: bytes = cipher.encrypt(nonce, data, None)
        return bytes([self.primary_id]) + nonce + sealed

    def decrypt_value(self, sealed: bytes) -> bytes:
        """Return the data that `encrypt_value` has sealed.

        Raises:
            DecryptionError: As `open`.
        """
        key, nonce = sealed[0] if sealed else 0, sealed[1:13]
        if key not in self._keys:
            raise DecryptionError(f"expected a key of {self!r}, found {key}", reason="unknown_key")
        try:
            cipher = self._cipher(self._derive(self._keys[key], _STORED_VALUE_INFO))
            data: bytes = cipher.decrypt(nonce, sealed[13:], None)
        except (self._invalid, ValueError):
            raise DecryptionError(
                f"expected a value sealed with key {key}, found another"
            ) from None
        return data

    def is_current(self, sealed: bytes) -> bool:
        """Return whether `encrypt_value` has sealed this with the key that encrypts now."""
        return sealed[:1] == bytes([self.primary_id])

    def authorities(self) -> dict[int, bytes]:
        """Return the certificate authority seed of each key by key id, the encrypting key first."""
        return {id: self._derive(key, b"microos ca 1") for id, key in self._keys.items()}

    def _cipher_of(self, key: int, sender: BootId) -> Any:
        known = self._ciphers.get((key, sender))
        if known is not None:
            return known
        info = b"microos gossip 1" + sender.to_bytes(8, "big")
        return self._cipher(self._derive(self._keys[key], info))

    def _remember(self, sender: tuple[int, BootId], cipher: Any) -> None:
        if sender not in self._ciphers and len(self._ciphers) >= limits.SENDERS_MAX:
            del self._ciphers[next(iter(self._ciphers))]
        self._ciphers[sender] = cipher

    def check(self) -> None:
        """Assert all invariants."""
        assert 0 < len(self._keys) <= limits.KEYS_MAX
        assert len(self._ciphers) <= limits.SENDERS_MAX
        assert all(id == key_id(key) for id, key in self._keys.items())
        assert all(key in self._keys for key, _ in self._ciphers)


_STORED_VALUE_INFO = b"microos config 1"


def _nonce(counter: int) -> bytes:
    return counter.to_bytes(12, "big")


class ReplayWindows:
    """Detects replayed packets with a sliding window of counters per sender.

    top - 1023 ........ top      inside: accepted once; below: rejected; above: moves the window
    """

    def __init__(self) -> None:
        self._windows: dict[BootId, tuple[int, int]] = {}
        """(highest counter, bitmap) by sender; bit i means that counter `highest - i` was
        accepted. The sender whose window moved least recently comes first."""

    def knows(self, sender: BootId) -> bool:
        return sender in self._windows

    def begin(self, sender: BootId, counter: int, recent: int) -> None:
        """Start the window of a sender; remove the least recent sender if there are too many.

        Args:
            counter: The counter of a packet known to be recent.
            recent: Accept at most this many counters below it. Lower ones count as replayed.
        """
        assert 0 <= recent < limits.REPLAY_WINDOW
        if sender not in self._windows and len(self._windows) >= limits.SENDERS_MAX:
            del self._windows[next(iter(self._windows))]
        self._windows[sender] = (counter, _WINDOW_MASK >> recent + 1 << recent + 1 | 1)

    def is_new(self, sender: BootId, counter: int) -> bool:
        """Record an authenticated packet. Return False if it is a replay or below the window.

        `begin` must have been called for the sender.
        """
        top, taken = self._windows[sender]
        age = top - counter
        if age >= limits.REPLAY_WINDOW or (age >= 0 and taken >> age & 1):
            return False
        if age >= 0:
            self._windows[sender] = (top, taken | 1 << age)
        else:
            # A jump beyond the window clears it. Shifting by the jump would need unbounded memory.
            kept = taken << -age if -age < limits.REPLAY_WINDOW else 0
            self._windows.pop(sender, None)  # Move to the end: active senders are removed last.
            self._windows[sender] = (counter, kept & _WINDOW_MASK | 1)
        return True

    def check(self) -> None:
        """Assert all invariants."""
        assert len(self._windows) <= limits.SENDERS_MAX
        for _, taken in self._windows.values():
            assert 0 < taken <= _WINDOW_MASK


_WINDOW_MASK = (1 << limits.REPLAY_WINDOW) - 1
