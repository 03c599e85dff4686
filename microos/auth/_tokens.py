"""Access tokens: signed JWTs that every node can verify locally (RFC 9068).

    header   {"alg": "Ed25519", "typ": "at+jwt", "kid": …}
    claims   iss sub client_id scope aud iat exp jti, plus our own: sid rev meta cluster

`sid` identifies the login, and `rev` is the Raft log revision at which the token was issued. The
cluster stores a minimum valid `rev` for each account, so a password change invalidates all older
tokens without the need for a revocation list.

A token issued over HTTP uses the authorization server's URL as its `iss` claim (RFC 9068, §2.2).
Unless `auth.issuer` is set, that URL differs from node to node, so the token also includes a
`cluster` claim, which nodes verify instead of `iss`.

This is the only module that imports joserfc.
"""

from __future__ import annotations

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Collection
from hashlib import sha256
from typing import Any

import msgspec

from microos._base import limits
from microos._base.codec import DECODE_ERRORS
from microos._base.extras import missing_extra
from microos._security.access import LEEWAY, Identity
from microos._security.keyring import Keyring
from microos.auth._machine import ACCESS_TOKEN_TTL_MAX, AuthMachine
from microos.auth._messages import SigningKey, StoredAccount
from microos.errors import LimitError, UnauthorizedError

ALGORITHM = "Ed25519"
TYPE = "at+jwt"


class _TokenClaims(msgspec.Struct, frozen=True):
    """The claims of a valid token."""

    iss: str
    sub: str
    client_id: str
    scope: str
    aud: str | list[str]
    iat: int
    exp: int
    jti: str
    nbf: int = 0
    sid: str = ""
    rev: int = 0
    meta: dict[str, str] = {}
    cluster: str = ""


class UnknownKeyError(UnauthorizedError):
    """The token's signing key is unknown to this node, because it is too new or has expired."""


def jose() -> Any:
    """Import and return `joserfc`, or raise an `ImportError` that names the missing extra."""
    try:
        import joserfc.jwk
        import joserfc.jwt
    except ImportError as error:
        raise ImportError(missing_extra("token support", "auth")) from error
    return joserfc


def new_key(entropy: Callable[[int], bytes], keyring: Keyring, time: int) -> SigningKey:
    """Generate a signing key, with its private key encrypted.

    Args:
        time: The current Unix time in milliseconds.
    """
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    seed = entropy(32)
    public = Ed25519PrivateKey.from_private_bytes(seed).public_key().public_bytes_raw()
    id = jose().jwk.OKPKey.import_key(_jwk(public)).thumbprint()
    return SigningKey(
        id, public, keyring.encrypt_value(seed, entropy(12), ("signing key", id)), time
    )


def decrypt_key(key: SigningKey, keyring: Keyring) -> bytes:
    """Return the private half of a signing key, or raise `DecryptionError`."""
    return keyring.decrypt_value(key.encrypted_key, ("signing key", key.id))


def _jwk(public: bytes, private: bytes = b"") -> dict[str, str]:
    """Format an Ed25519 key as a JSON Web Key."""
    key = {"kty": "OKP", "crv": "Ed25519", "x": base64url(public)}
    return key | {"d": base64url(private)} if private else key


def base64url(data: bytes) -> str:
    """Encode data as unpadded base64url, as OAuth and JOSE require (RFC 7515)."""
    return urlsafe_b64encode(data).decode().rstrip("=")


def key_set(machine: AuthMachine) -> dict[str, Any]:
    """Return the public keys as a JWK set (RFC 7517), for external verifiers."""
    jose()
    return {
        "keys": [
            {**_jwk(key.public), "kid": key.id, "alg": ALGORITHM, "use": "sig"}
            for key in machine.trusted_keys().values()
        ]
    }


class TokenCodec:
    """Signs and verifies tokens, and caches the results of verification.

    Args:
        issuer: A function that returns this cluster's issuer name.
        services: This process's services, which are the audiences that it accepts.
        wall: A function that returns the current Unix time.
    """

    def __init__(
        self,
        machine: AuthMachine,
        issuer: Callable[[], str],
        services: Collection[str],
        wall: Callable[[], float],
    ) -> None:
        self._machine = machine
        self._issuer = issuer
        self._services = services
        self._wall = wall
        self._signed: dict[str, _TokenClaims] = {}
        """The claims of tokens with a verified signature, oldest first."""
        self._known: dict[str, Identity] = {}
        """The identities of the verified tokens that are currently valid."""
        self._public: dict[str, Any] = {}
        """The public keys that have been imported to verify signatures, keyed by key ID."""
        self._private: tuple[str, Any] = ("", None)

    def changed(self) -> None:
        """Invalidate the cache after a change to the accounts, keys or revocations.

        Signatures need to be verified again only if a signing key has been removed.
        """
        self._known.clear()
        if not self._public.keys() <= self._machine.trusted_keys().keys():
            self._public.clear()
            self._signed.clear()

    def sign(
        self,
        account: StoredAccount,
        scopes: Collection[str],
        *,
        key: SigningKey,
        keyring: Keyring,
        id: str,
        client: str,
        login: str = "",
        audience: Collection[str] = (),
        ttl: float,
        issuer: str = "",
    ) -> str:
        """Return a new token. Its `iss` claim is `issuer`, which defaults to the cluster's name."""
        if self._private[0] != key.id:
            jwk = _jwk(key.public, decrypt_key(key, keyring))
            self._private = (key.id, jose().jwk.OKPKey.import_key(jwk))
        now, cluster = int(self._wall()), self._issuer()
        claims: dict[str, Any] = {
            "iss": issuer or cluster,
            "sub": account.name,
            "client_id": client,
            "scope": " ".join(scopes),
            "aud": list(audience) or cluster,
            "iat": now,
            "exp": now + int(min(ttl, ACCESS_TOKEN_TTL_MAX)),
            "jti": id,
            "rev": self._machine.revision,
        }
        if claims["iss"] != cluster:
            claims["cluster"] = cluster
        if login:
            claims["sid"] = login
        if account.metadata:
            claims["meta"] = account.metadata
        header = {"alg": ALGORITHM, "typ": TYPE, "kid": key.id}
        token: str = jose().jwt.encode(header, claims, self._private[1], algorithms=[ALGORITHM])
        if len(token) > limits.TOKEN_BYTES:
            raise LimitError(
                f"the token for {account.name!r} would be {len(token)} bytes, which exceeds the "
                f"limit of {limits.TOKEN_BYTES}; request fewer scopes, or remove metadata"
            )
        return token

    def cached_identity(self, token: str) -> Identity | None:
        """Return a token's cached identity, if it is still valid. This takes about 0.3 µs."""
        identity = self._known.get(token)
        if identity is not None and identity.expires + LEEWAY > self._wall():
            return identity
        return None

    def verify(self, token: str) -> Identity:
        """Verify a token and return its identity.

        This takes about 0.3 ms for a new token, and 5 µs to revalidate a known token after the
        cache has been invalidated.

        Raises:
            UnknownKeyError: If this node doesn't have the signing key.
            UnauthorizedError: If the token is invalid; the message says why.
            ImportError: If the `auth` extra is not installed.
        """
        identity = self.cached_identity(token)
        if identity is not None:
            return identity
        claims = self._signed.get(token)
        if claims is None:
            claims = self._verify_signature(token)
            if len(self._signed) >= limits.DECISIONS_MAX:
                oldest = next(iter(self._signed))
                del self._signed[oldest]
                self._known.pop(oldest, None)
            self._signed[token] = claims
        identity = self._known[token] = self._identity(claims, token)
        return identity

    def _verify_signature(self, token: str) -> _TokenClaims:
        """Verify a token's signature and return its claims."""
        if len(token) > limits.TOKEN_BYTES:
            raise _invalid_token(f"it exceeds the maximum size of {limits.TOKEN_BYTES} bytes")
        joserfc = jose()
        try:
            decoded = joserfc.jwt.decode(token, self._key, algorithms=[ALGORITHM])
        except UnauthorizedError:
            raise
        except (joserfc.errors.JoseError, ValueError, TypeError) as error:
            raise _invalid_token(
                "it was not signed by this cluster, or has been tampered with"
            ) from error
        if decoded.header.get("typ") != TYPE:
            raise _invalid_token("it is not an access token")
        try:
            return msgspec.convert(decoded.claims, _TokenClaims)
        except DECODE_ERRORS as error:
            raise _invalid_token(f"its claims are malformed: {error}") from error

    def _key(self, found: Any) -> Any:
        """Look up the signing key by `kid`. Nothing else in the header is trusted."""
        id = found.headers().get("kid")
        key = self._machine.keys.get(id) if isinstance(id, str) else None
        if key is None:
            raise UnknownKeyError(
                "the token was signed with an unknown or expired key; request a new token",
                reason="unauthenticated",
            )
        if id not in self._public:
            if not self._machine.is_trusted(key):
                raise UnknownKeyError(
                    "the token's signing key was revoked along with a machine or a cluster secret; "
                    "request a new token",
                    reason="unauthenticated",
                )
            self._public[id] = jose().jwk.OKPKey.import_key(_jwk(key.public))
        return self._public[id]

    def _identity(self, claims: _TokenClaims, token: str) -> Identity:
        machine, now, issuer = self._machine, self._wall(), self._issuer()
        if (origin := claims.cluster or claims.iss) != issuer:
            raise _invalid_token(f"it was issued by {origin!r}, but this cluster is {issuer!r}")
        if claims.exp + LEEWAY <= now:
            raise _invalid_token("it has expired")
        if max(claims.iat, claims.nbf) - LEEWAY > now:
            raise _invalid_token("it is not yet valid; check for clock skew between hosts")
        audience = frozenset([claims.aud] if isinstance(claims.aud, str) else claims.aud)
        if issuer not in audience and not audience & frozenset(self._services):
            raise _invalid_token(f"its audience is restricted to {', '.join(sorted(audience))}")
        for name in dict.fromkeys([claims.sub, claims.client_id]):
            account = machine.accounts.get(name)
            # The token may have been issued after the latest account change that this node has
            # applied.
            if claims.rev < (machine.revision if account is None else account.valid_from):
                raise _invalid_token(
                    f"the account {name!r} was modified or deleted after the token was issued"
                )
            if account is not None and account.is_disabled:
                raise _invalid_token(f"the account {name!r} is disabled")
        if claims.jti in machine.revoked or claims.sid in machine.revoked:
            raise _invalid_token("it was revoked")
        subject = machine.accounts.get(claims.sub)
        return Identity(
            claims.sub,
            frozenset(claims.scope.split()),
            claims.client_id,
            frozenset() if issuer in audience else audience,
            claims.exp,
            claims.meta,
            token,
            frozenset() if subject is None else frozenset(subject.scopes),
        )


def claims_of(token: str) -> dict[str, Any]:
    """Decode the claims of a token that has already been verified."""
    claims: dict[str, Any] = msgspec.json.decode(urlsafe_b64decode(token.split(".")[1] + "=="))
    return claims


def digest(secret: str) -> bytes:
    """Return the SHA-256 digest of a code or refresh token, which is too random to need a salt."""
    return sha256(secret.encode()).digest()


def challenge_of(verifier: str) -> str:
    """Return the PKCE code challenge for a verifier (RFC 7636, S256)."""
    return base64url(digest(verifier))


def _invalid_token(reason: str) -> UnauthorizedError:
    return UnauthorizedError(f"invalid token: {reason}", reason="unauthenticated")
