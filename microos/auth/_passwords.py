"""Hashes passwords and client secrets with Argon2id, using the parameters that OWASP recommends.

Computing a hash uses 19 MiB of memory and takes about 30 ms, so callers run these functions in a
worker thread.

An operator who has lost every password can recover an account with the cluster secret. The operator
proves knowledge of that secret by using it to authenticate the account name.
"""

from __future__ import annotations

from collections.abc import Callable

from microos._security.keyring import DecryptionError, Keyring

MEMORY = 19 * 1024
"""Argon2's memory cost, in KiB."""

ROUNDS = 2

DUMMY_HASH = "$argon2id$v=19$m=19456,t=2,p=1$AAAAAAAAAAAAAAAAAAAAAA$" + "A" * 43
"""A dummy hash to verify against if the account doesn't exist, so that rejecting an unknown account
takes as long as rejecting a wrong password.
"""


def hash_secret(secret: str, entropy: Callable[[int], bytes]) -> str:
    """Hash a secret with a fresh salt, and return the result as a PHC string."""
    from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

    kdf = Argon2id(salt=entropy(16), length=32, iterations=ROUNDS, lanes=1, memory_cost=MEMORY)
    return kdf.derive_phc_encoded(secret.encode())


def verify_secret(secret: str, hash: str) -> bool:
    """Return whether a secret matches a hash.

    An empty hash never matches, but takes as long to check as a real one.
    """
    from cryptography.exceptions import InvalidKey
    from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

    try:
        Argon2id.verify_phc_encoded(secret.encode(), hash or DUMMY_HASH)
    except InvalidKey:
        return False
    return bool(hash)


def create_recovery_proof(keyring: Keyring, name: str, nonce: bytes) -> bytes:
    """Return proof of knowledge of the cluster secret, for recovering one account.

    Args:
        nonce: 12 random bytes.
    """
    return keyring.encrypt_value(b"", nonce, ("account recovery", name.lower()))


def verify_recovery_proof(keyring: Keyring, name: str, proof: bytes) -> bool:
    """Return whether a recovery proof is valid for this account."""
    try:
        return keyring.decrypt_value(proof, ("account recovery", name.lower())) == b""
    except DecryptionError:
        return False
