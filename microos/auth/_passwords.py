"""Hashes passwords and client secrets, and rejects those that are easy to guess.

Secrets that people choose are hashed with Argon2id, using parameters that OWASP recommends.
That uses 46 MiB of memory and takes about 40 ms, so callers do it in a worker thread. Generated
secrets have 256 random bits, for which SHA-256 is sufficient.

An operator who has lost every password can recover an account with the cluster secret. The operator
proves knowledge of that secret by using it to authenticate the account name.

`cryptography` takes several megabytes, so it is imported by the functions that need it.
"""

from collections.abc import Callable
from hashlib import sha256
from hmac import compare_digest
from urllib.parse import unquote_plus

from microos._base.python.extras import missing_extra
from microos._base.security.keyring import DecryptionError, Keyring
from microos.auth._messages import normalize_name
from microos.errors import RejectedError

MEMORY = 46 * 1024
"""Argon2's memory cost, in KiB.

OWASP considers 19 MiB with two rounds equally strong. But glibc only returns a freed block to the
kernel for certain if it exceeds 32 MiB, and would keep a smaller one in each thread's arena forever
(see `M_MMAP_THRESHOLD` in mallopt(3)).
"""

ROUNDS = 1

DUMMY_HASH = f"$argon2id$v=19$m={MEMORY},t={ROUNDS},p=1${'A' * 22}${'A' * 43}"
"""A dummy hash to verify against if the account doesn't exist, so that rejecting an unknown account
takes as long as rejecting a wrong password.
"""

GENERATED_PREFIX = "$sha256$"

SCORE_MIN = 3
"""The lowest acceptable zxcvbn score, which corresponds to more than 100 million guesses."""

SCORED_LENGTH = 40
"""The number of characters that are scored, because zxcvbn can take seconds on longer strings."""


class GeneratedSecret(str):
    """Marks a secret as having 256 random bits, as opposed to one that somebody chose."""


class BasicSecret(str):
    """Marks a secret from Basic authentication, which may or may not be form-encoded.

    RFC 6749 (§2.3.1) has clients encode it, but curl and Authlib don't, and `a+b` doesn't say which
    kind of client has sent it.
    """


def readings_of(secret: str) -> list[str]:
    """Return the secrets that a client may have meant."""
    decoded = unquote_plus(secret) if isinstance(secret, BasicSecret) else secret
    return [secret] if decoded == secret else [secret, decoded]


class WeakPasswordError(RejectedError, ValueError):
    """A rejection as well as an invalid argument, so that a sign-up route responds with 422."""

    reason = "weak_password"


def check_strength(secret: str, name: str) -> None:
    """Raise `WeakPasswordError` if a secret for the account `name` is easy to guess.

    As NIST SP 800-63B recommends, this rejects common passwords, repetitions, sequences and
    variations of the account name, but imposes no composition rules.
    """
    try:
        from zxcvbn import zxcvbn
    except ImportError as error:
        raise ImportError(missing_extra("setting a password", "auth")) from error

    context = [name, name.partition("@")[0], "microos"]
    if not secret or zxcvbn(secret[:SCORED_LENGTH], context)["score"] < SCORE_MIN:
        raise WeakPasswordError(
            f"the password or secret for {name!r} is too easy to guess; use a longer one, such as "
            "four unrelated words, and avoid common passwords, sequences and the account's name"
        )


def hash_generated(secret: str) -> str:
    """Hash a secret that has 256 random bits."""
    return GENERATED_PREFIX + sha256(secret.encode()).hexdigest()


def matches_generated(secret: str, hash: str) -> bool:
    """Return whether `hash` is the result of `hash_generated(secret)`."""
    return compare_digest(hash_generated(secret).encode(), hash.encode())


def hash_secret(secret: str, entropy: Callable[[int], bytes]) -> str:
    """Hash a secret with a fresh salt, and return the result as a PHC string."""
    from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

    kdf = Argon2id(salt=entropy(16), length=32, iterations=ROUNDS, lanes=1, memory_cost=MEMORY)
    return kdf.derive_phc_encoded(secret.encode())


def verify_secret(secret: str, hash: str) -> bool:
    """Return whether a secret matches an Argon2id hash.

    An empty hash, or that of a generated secret, never matches but takes just as long to check.
    """
    from cryptography.exceptions import InvalidKey
    from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

    if hash.startswith(GENERATED_PREFIX):
        hash = ""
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
    return keyring.encrypt_value(b"", nonce, ("account recovery", normalize_name(name)))


def verify_recovery_proof(keyring: Keyring, name: str, proof: bytes) -> bool:
    """Return whether a recovery proof is valid for this account."""
    try:
        return keyring.decrypt_value(proof, ("account recovery", normalize_name(name))) == b""
    except DecryptionError:
        return False
