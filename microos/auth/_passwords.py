"""Hashes of passwords and client secrets: Argon2id, with the parameters that OWASP recommends.

A hash takes 19 MiB and about 30 ms, so callers run these functions in a worker thread.

An operator who has lost all passwords recovers an account with the cluster secret. The name of the
account, sealed with that secret, is the proof.
"""

from __future__ import annotations

from collections.abc import Callable

from microos._security.keyring import DecryptionError, Keyring

MEMORY = 19 * 1024
"""In KiB."""

ROUNDS = 2

UNKNOWN = "$argon2id$v=19$m=19456,t=2,p=1$AAAAAAAAAAAAAAAAAAAAAA$" + "A" * 43
"""Compared with the secret of an unknown account, so that its refusal takes as long."""


RECOVERY = b"\xc1microos recover 1 "
"""Before the sealed name. No other sealed value begins so: MessagePack has no byte 0xC1."""


def hashed(secret: str, entropy: Callable[[int], bytes]) -> str:
    """Return the hash of a secret, with its parameters and a new salt."""
    from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

    kdf = Argon2id(salt=entropy(16), length=32, iterations=ROUNDS, lanes=1, memory_cost=MEMORY)
    return kdf.derive_phc_encoded(secret.encode())


def fits(secret: str, hash: str) -> bool:
    """Return whether a secret has this hash."""
    from cryptography.exceptions import InvalidKey
    from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

    try:
        Argon2id.verify_phc_encoded(secret.encode(), hash or UNKNOWN)
    except InvalidKey:
        return False
    return bool(hash)


def proof_of(keyring: Keyring, name: str, nonce: bytes) -> bytes:
    """Return a proof that an operator knows the cluster secret, for one account.

    Args:
        nonce: 12 random bytes.
    """
    return keyring.encrypt_value(RECOVERY + name.lower().encode(), nonce)


def proves(keyring: Keyring, name: str, proof: bytes) -> bool:
    """Return whether `proof_of` has made this proof for the account."""
    try:
        return keyring.decrypt_value(proof) == RECOVERY + name.lower().encode()
    except DecryptionError:
        return False
