"""The cluster's encryption keys, and replay protection for datagrams.

    secret "B,A" ─▶ encrypt with B, decrypt with A or B

    To rotate from A to B, roll out each step to all nodes before the next:  A ▶ A,B ▶ B,A ▶ B

| Derived value | Derivation | Used for |
|---|---|---|
| key ID, 1..255 | 1 + first byte of SHA-256("microos key id 1" + key) mod 255 | selecting the key |
| sender subkey | HKDF, info = "microos gossip 1" + 8-byte boot ID | datagrams |
| certificate authority seed | HKDF, info = "microos ca 1" | certificates |
| stored value subkey | HKDF, info = "microos config 1" | `encrypt_value` |

HKDF is HKDF-SHA256 over the key, salted with the cluster label.

Datagrams are encrypted with AES-256-GCM under their sender's subkey. The nonce is four zero bytes
followed by the packet counter, and the associated data is the packet header. Each subkey belongs to
a single run of a single process, so nonces never repeat, whereas a shared key with random nonces
would approach GCM's limit of 2^32 packets within a month. Anyone who holds a cluster key can
impersonate any node.

A stored value is encrypted with AES-256-GCM too. Its associated data is its *encryption context*:
the value's purpose and location, such as `("signing key", key_id)`. A ciphertext that is moved
elsewhere therefore fails authentication.

A subkey is cached only after a packet from its sender has been authenticated, so a packet from an
outsider costs one key derivation and no memory. `cryptography` is imported when the first `Keyring`
is created, so nodes without a secret never load it.

Source: RFC 5869 (HKDF), NIST SP 800-38D (GCM), RFC 6479 (replay window).

Threads: node only.
"""

import base64
import binascii
import hashlib
from collections.abc import Callable, Sequence
from typing import Any

from microos._base import limits
from microos._base.encoding.codec import encode
from microos._base.encoding.text import bare_secret
from microos._base.types import BootId
from microos.errors import RemoteProtocolError


class DecryptionError(RemoteProtocolError):
    """The data was not encrypted or authenticated with one of this cluster's keys.

    `reason` is `plain`, `encrypted` (this node has no key), `unknown_key`, `forged`,
    `unauthenticated` or `other_user`.
    """

    reason = "forged"


# Parsing and formatting keys.


def format_key(key: bytes) -> str:
    """Encode a key in base64, the form used in settings."""
    assert len(key) == limits.KEY_SIZE
    return base64.b64encode(key).decode()


def parse_keys(secret: str) -> tuple[bytes, ...]:
    """Parse a comma-separated secret into its keys, primary key first. Threads: any.

    Raises:
        ValueError: If the secret is invalid. The message is a single line and never includes any
            part of the secret.
    """
    # Neither encoding of a key has blanks, so those around one can't be part of it.
    parts = [part.strip() for part in bare_secret(secret, "the value").split(",")]
    if len(parts) > limits.KEYS_MAX:
        raise ValueError(f"expected at most {limits.KEYS_MAX} keys, but found {len(parts)}")
    position_of: dict[int, int] = {}
    keys = tuple(_parse_key(part, position) for position, part in enumerate(parts, 1))
    for position, key in enumerate(keys, 1):
        first = position_of.setdefault(key_id(key), position)
        if first != position:
            raise ValueError(
                f"keys {first} and {position} have the same ID {key_id(key)}; remove one of them, "
                "or generate a new key with `microos keygen`"
            )
    return keys


def _parse_key(text: str, position: int) -> bytes:
    """Threads: any."""
    try:
        # The length identifies the encoding: as base64, 64 characters would decode to 48 bytes,
        # which is not a valid key size.
        is_hex = len(text) == 2 * limits.KEY_SIZE
        key = bytes.fromhex(text) if is_hex else base64.b64decode(text, validate=True)
    except binascii.Error, ValueError:
        key = b""
    if len(key) != limits.KEY_SIZE:
        raise ValueError(
            f"key {position} must be {limits.KEY_SIZE} bytes encoded as base64 or hex, got a "
            f"string of {len(text)} characters; generate a key with `microos keygen`"
        )
    return key


def key_id(key: bytes) -> int:
    """Return a number from 1 to 255 that identifies the key without revealing it. Threads: any."""
    return 1 + hashlib.sha256(b"microos key id 1" + key).digest()[0] % 255


class Keyring:
    """A primary key that encrypts, together with any others that are accepted for decryption.

    Creating the first instance imports `cryptography`, which takes 20 ms and 8 MB. Encrypting a
    datagram takes 1 µs, and deriving the subkey for a new sender takes 10 µs.

    Args:
        keys: The result of `parse_keys`.
        label: The cluster label. Clusters with different labels can't decrypt each other's traffic,
            even if they share a key.
    """

    def __init__(self, keys: Sequence[bytes], label: str) -> None:
        # Import lazily, so that `cryptography` is only loaded if a cluster secret is configured.
        # This happens before the node opens any sockets.
        from cryptography.exceptions import InvalidTag
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF

        # The other methods can't see these imports, so keep what they need.
        self._invalid_tag_error = InvalidTag
        self._new_cipher: Callable[[bytes], Any] = AESGCM
        self._new_hash = SHA256
        self._new_hkdf = HKDF

        self._salt = label.encode()
        self._keys = {key_id(key): key for key in keys}
        """The keys by ID, primary key first."""
        self._ciphers: dict[tuple[int, BootId], Any] = {}
        """The cached datagram ciphers, by key ID and sender."""
        assert 0 < len(self._keys) == len(keys) <= limits.KEYS_MAX

    @property
    def keys(self) -> tuple[bytes, ...]:
        """The keys, primary key first."""
        return tuple(self._keys.values())

    @property
    def label(self) -> str:
        return self._salt.decode()

    def __repr__(self) -> str:
        return (
            f"<Keyring encrypts with {self.primary_id}, accepts {', '.join(map(str, self._keys))}>"
        )

    @property
    def primary_id(self) -> int:
        """The ID of the primary key."""
        return next(iter(self._keys))

    @property
    def first(self) -> bytes:
        """The primary key."""
        return self._keys[self.primary_id]

    def encrypt(self, sender: BootId, counter: int, head: bytes, payload: bytes) -> bytes:
        """Encrypt a datagram's payload with the primary key, which adds 16 bytes.

        Args:
            sender: The boot ID of this process.
            counter: The packet counter, which must never repeat for a given boot ID.
            head: The plaintext header, which is authenticated along with the payload.
        """
        cipher = self._cipher_of(self.primary_id, sender)
        self._remember((self.primary_id, sender), cipher)
        ciphertext: bytes = cipher.encrypt(_nonce(counter), payload, head)
        return ciphertext

    def decrypt(
        self, key: int, sender: BootId, counter: int, head: bytes, ciphertext: bytes
    ) -> bytes:
        """Authenticate and decrypt a datagram's payload.

        Raises:
            DecryptionError: If no key has this ID (`unknown_key`), or authentication fails
                (`forged`).
        """
        if key not in self._keys:
            raise DecryptionError(f"key {key} is not in {self!r}", reason="unknown_key")
        cipher = self._cipher_of(key, sender)
        try:
            payload: bytes = cipher.decrypt(_nonce(counter), ciphertext, head)
        except self._invalid_tag_error:
            raise DecryptionError(f"the datagram failed authentication with key {key}") from None
        # Cache the subkey only now, or forged packets could evict those of real senders.
        self._remember((key, sender), cipher)
        return payload

    def forget(self, sender: BootId) -> None:
        """Drop the cached ciphers of a process that is gone."""
        for key in self._keys:
            self._ciphers.pop((key, sender), None)

    def encrypt_value(self, data: bytes, nonce: bytes, context: Sequence[str]) -> bytes:
        """Encrypt a value for storage. The result consists of the key ID, nonce and ciphertext.

        Threads: any.

        Args:
            nonce: 12 random bytes. Random nonces are safe here because there are far fewer than
                2^32 stored values.
            context: The value's purpose, followed by its location. It isn't stored, so the caller
                must pass the same context to `decrypt_value`.
        """
        cipher = self._new_cipher(self._derive(self._keys[self.primary_id], _STORED_VALUE_INFO))
        ciphertext: bytes = cipher.encrypt(nonce, data, encode(context))
        return bytes([self.primary_id]) + nonce + ciphertext

    def decrypt_value(self, ciphertext: bytes, context: Sequence[str] | None) -> bytes:
        """Authenticate and decrypt the result of `encrypt_value`. Threads: any.

        Args:
            context: The value's context, or None for a value of format 1, which has none.

        Raises:
            DecryptionError: If no key has the value's key ID (`unknown_key`), or the value was
                altered or has another context (`forged`).
        """
        key = ciphertext[0] if ciphertext else 0  # No key has the ID 0.
        nonce = ciphertext[1:13]
        if key not in self._keys:
            raise DecryptionError(f"key {key} is not in {self!r}", reason="unknown_key")
        try:
            cipher = self._new_cipher(self._derive(self._keys[key], _STORED_VALUE_INFO))
            associated = None if context is None else encode(context)
            data: bytes = cipher.decrypt(nonce, ciphertext[13:], associated)
        except self._invalid_tag_error, ValueError:
            raise DecryptionError(f"the value failed authentication with key {key}") from None
        return data

    def is_current(self, ciphertext: bytes) -> bool:
        """Return whether a stored value is encrypted with the current primary key."""
        return ciphertext[:1] == bytes([self.primary_id])

    def authorities(self) -> dict[int, bytes]:
        """Map each key ID to its certificate authority seed, primary key first."""
        return {id: self._derive(key, b"microos ca 1") for id, key in self._keys.items()}

    def path_key(self) -> bytes:
        """Return the key for the digests of request paths in spans."""
        return self._derive(self.first, b"microos path 1")

    def _derive(self, key: bytes, info: bytes) -> bytes:
        """Threads: any."""
        hkdf = self._new_hkdf(self._new_hash(), length=limits.KEY_SIZE, salt=self._salt, info=info)
        return hkdf.derive(key)

    def _cipher_of(self, key: int, sender: BootId) -> Any:
        cached = self._ciphers.get((key, sender))
        if cached is not None:
            return cached
        info = b"microos gossip 1" + sender.to_bytes(8, "big")
        return self._new_cipher(self._derive(self._keys[key], info))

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
        """Each sender's (highest counter, bitmap), where bit i is set if counter `highest - i` has
        been accepted. Ordered by when the window last advanced, oldest first.
        """

    def knows(self, sender: BootId) -> bool:
        return sender in self._windows

    def forget(self, sender: BootId) -> None:
        self._windows.pop(sender, None)

    def begin(self, sender: BootId, counter: int, recent: int) -> None:
        """Open a replay window for a sender, evicting the least recently active sender if needed.

        Args:
            counter: The counter of a packet that is known to be fresh.
            recent: The number of counters below `counter` to accept. Older ones count as replays.
        """
        assert 0 <= recent < limits.REPLAY_WINDOW
        if sender not in self._windows and len(self._windows) >= limits.SENDERS_MAX:
            del self._windows[next(iter(self._windows))]
        # Mark `counter` itself as accepted, and everything before the `recent` counters below it.
        too_old = (_WINDOW_MASK >> (recent + 1)) << (recent + 1)
        self._windows[sender] = (counter, too_old | 1)

    def is_new(self, sender: BootId, counter: int) -> bool:
        """Record an authenticated packet. Return False if it is a replay or below the window.

        `begin` must have been called for the sender.
        """
        top, accepted = self._windows[sender]
        if counter <= top:
            age = top - counter
            if age >= limits.REPLAY_WINDOW or accepted & (1 << age):
                return False
            self._windows[sender] = (top, accepted | (1 << age))
            return True

        # Clear the bitmap if the counter jumps past the window, because an arbitrarily large shift
        # could exhaust memory.
        advance = counter - top
        retained = (accepted << advance) & _WINDOW_MASK if advance < limits.REPLAY_WINDOW else 0
        # Reinsert at the end, so that active senders are evicted last.
        del self._windows[sender]
        self._windows[sender] = (counter, retained | 1)
        return True

    def check(self) -> None:
        """Assert all invariants."""
        assert len(self._windows) <= limits.SENDERS_MAX
        for _, accepted in self._windows.values():
            assert 0 < accepted <= _WINDOW_MASK


_WINDOW_MASK = (1 << limits.REPLAY_WINDOW) - 1
