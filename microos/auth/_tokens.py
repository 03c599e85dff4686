"""Access tokens: signed texts that every node can check by itself (RFC 9068).

    header   {"alg": "Ed25519", "typ": "at+jwt", "kid": …}
    claims   iss sub client_id scope aud iat exp jti, and of microos: sid rev meta cluster

`sid` is the login, `rev` the revision of the log at which the token was issued. An account knows
the revision from which its tokens are valid, so a changed password ends them without a list.

A token issued over HTTP has the authorization server's URL as `iss` (RFC 9068, §2.2). Unless
`auth.issuer` is set, that URL differs from node to node, so the token also names its `cluster`, and
nodes verify that claim instead.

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


class _Claims(msgspec.Struct, frozen=True):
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
    """The token was signed with a key that this node does not know yet, or no longer."""


def jose() -> Any:
    """Return the module `joserfc`.

    Raises:
        ImportError: It is not installed.
    """
    try:
        import joserfc.jwk
        import joserfc.jwt
    except ImportError as error:
        raise ImportError(missing_extra("token support", "auth")) from error
    return joserfc


def new_key(entropy: Callable[[int], bytes], keyring: Keyring, time: int) -> SigningKey:
    """Return a new signing key, with its private half sealed.

    Args:
        time: [ms since 1970].
    """
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    seed = entropy(32)
    public = Ed25519PrivateKey.from_private_bytes(seed).public_key().public_bytes_raw()
    id = jose().jwk.OKPKey.import_key(_jwk(public)).thumbprint()
    return SigningKey(id, public, keyring.encrypt_value(seed, entropy(12)), time)


def _jwk(public: bytes, private: bytes = b"") -> dict[str, str]:
    """Return an Ed25519 key as JSON Web Key."""
    key = {"kty": "OKP", "crv": "Ed25519", "x": base64url(public)}
    return key | {"d": base64url(private)} if private else key


def base64url(data: bytes) -> str:
    """Return data as the standards of OAuth and JOSE write it: without padding (RFC 7515)."""
    return urlsafe_b64encode(data).decode().rstrip("=")


def key_set(machine: AuthMachine) -> dict[str, Any]:
    """Return the public keys, for programs that check tokens themselves (RFC 7517)."""
    jose()
    return {
        "keys": [
            {**_jwk(key.public), "kid": key.id, "alg": ALGORITHM, "use": "sig"}
            for key in machine.keys.values()
        ]
    }


class Tokens:
    """Signs tokens, checks them, and remembers the valid ones.

    Args:
        issuer: Of this cluster.
        services: Of this process: the audiences it belongs to.
        wall: Returns the time [s since 1970].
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
        self._signed: dict[str, _Claims] = {}
        """By token: the claims of those whose signature is right. Oldest first."""
        self._known: dict[str, Identity] = {}
        """By token: those of them that are valid."""
        self._public: dict[str, Any] = {}
        """By id: the keys that have signed them."""
        self._private: tuple[str, Any] = ("", None)

    def changed(self) -> None:
        """Check all tokens again, because accounts, keys or revocations have changed.

        Signatures are only checked again after the end of a key.
        """
        self._known.clear()
        if not self._public.keys() <= self._machine.keys.keys():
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
        """Return a new token. Its `iss` claim is `issuer`, or by default the cluster's name."""
        if self._private[0] != key.id:
            jwk = _jwk(key.public, keyring.decrypt_value(key.sealed))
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
                f"the token of {account.name!r} would have {len(token)} bytes, and at most "
                f"{limits.TOKEN_BYTES} are allowed; ask for fewer scopes, or remove metadata"
            )
        return token

    def known(self, token: str) -> Identity | None:
        """Return the identity of a token that was checked before. Cost: 0.3 µs."""
        identity = self._known.get(token)
        if identity is not None and identity.expires + LEEWAY > self._wall():
            return identity
        return None

    def verify(self, token: str) -> Identity:
        """Return the identity of a token. Cost: 0.3 ms the first time, 5 µs after a change.

        Raises:
            UnknownKeyError: This node does not know its key.
            UnauthorizedError: The token is not valid; the message says why.
            ImportError: The extra `auth` is not installed.
        """
        identity = self.known(token)
        if identity is not None:
            return identity
        claims = self._signed.get(token)
        if claims is None:
            claims = self._checked(token)
            if len(self._signed) >= limits.DECISIONS_MAX:
                oldest = next(iter(self._signed))
                del self._signed[oldest]
                self._known.pop(oldest, None)
            self._signed[token] = claims
        identity = self._known[token] = self._identity(claims, token)
        return identity

    def _checked(self, token: str) -> _Claims:
        """Return the claims of a token with a right signature."""
        if len(token) > limits.TOKEN_BYTES:
            raise _void(f"it has more than {limits.TOKEN_BYTES} bytes")
        joserfc = jose()
        try:
            decoded = joserfc.jwt.decode(token, self._key, algorithms=[ALGORITHM])
        except UnauthorizedError:
            raise
        except (joserfc.errors.JoseError, ValueError, TypeError) as error:
            raise _void("it is not signed by this cluster, or was changed") from error
        if decoded.header.get("typ") != TYPE:
            raise _void("it is not an access token")
        try:
            return msgspec.convert(decoded.claims, _Claims)
        except DECODE_ERRORS as error:
            raise _void(f"its claims are wrong: {error}") from error

    def _key(self, found: Any) -> Any:
        """Return the key that a token names. Its header chooses nothing else."""
        id = found.headers().get("kid")
        key = self._machine.keys.get(id) if isinstance(id, str) else None
        if key is None:
            raise UnknownKeyError(
                "the token was signed with an unknown or expired key; get a new one",
                reason="unauthenticated",
            )
        if id not in self._public:
            self._public[id] = jose().jwk.OKPKey.import_key(_jwk(key.public))
        return self._public[id]

    def _identity(self, claims: _Claims, token: str) -> Identity:
        machine, now, issuer = self._machine, self._wall(), self._issuer()
        if (origin := claims.cluster or claims.iss) != issuer:
            raise _void(f"it was issued by {origin!r}, and this cluster is {issuer!r}")
        if claims.exp + LEEWAY <= now:
            raise _void("it has expired")
        if max(claims.iat, claims.nbf) - LEEWAY > now:
            raise _void("it is not valid yet; compare the clocks of the machines")
        audience = frozenset([claims.aud] if isinstance(claims.aud, str) else claims.aud)
        if issuer not in audience and not audience & frozenset(self._services):
            raise _void(f"it is for {', '.join(sorted(audience))} only")
        for name in dict.fromkeys([claims.sub, claims.client_id]):
            account = machine.accounts.get(name)
            # A token may be newer than this node's copy of the accounts.
            if claims.rev < (machine.revision if account is None else account.valid_from):
                raise _void(f"the account {name!r} was changed or deleted since")
            if account is not None and account.is_disabled:
                raise _void(f"the account {name!r} is disabled")
        if claims.jti in machine.revoked or claims.sid in machine.revoked:
            raise _void("it was revoked")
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
    """Return the claims of a token that was verified before."""
    claims: dict[str, Any] = msgspec.json.decode(urlsafe_b64decode(token.split(".")[1] + "=="))
    return claims


def digest(secret: str) -> bytes:
    """Return the SHA-256 of a code or a refresh token. These are random, so they need no salt."""
    return sha256(secret.encode()).digest()


def challenge_of(verifier: str) -> str:
    """Return the challenge of PKCE for a verifier (RFC 7636, S256)."""
    return base64url(digest(verifier))


def _void(why: str) -> UnauthorizedError:
    return UnauthorizedError(f"the token is not valid: {why}", reason="unauthenticated")
