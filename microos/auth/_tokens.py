"""Access tokens: signed JWTs that every node can verify locally (RFC 9068).

    header   {"alg": "ES256", "typ": "at+jwt", "kid": …}
    claims   iss sub client_id scope aud iat exp jti, plus our own: sid rev meta cluster cnf

`sid` identifies the login, and `rev` is the Raft log revision at which the token was issued. The
cluster stores a minimum valid `rev` for each account, so a password change invalidates all older
tokens without the need for a revocation list.

A token issued over HTTP uses the authorization server's URL as its `iss` claim (RFC 9068, §2.2).
Unless `auth.issuer` is set, that URL differs from node to node, so the token also includes a
`cluster` claim, which nodes verify instead of `iss`.

A *bound* token is a copy of another one, with the same `jti`, `sid` and `rev`, so both are revoked
together. Its `cnf` claim (RFC 7800) names the only node that may send it, much as RFC 8705 names a
certificate. Its audience is `BOUND_AUDIENCE`, so verifiers that ignore `cnf` reject it too.

joserfc verifies the tokens. They are signed without it, because it draws the ECDSA nonce from the
operating system, whereas the simulator needs the deterministic one of RFC 6979.

`cryptography` takes several megabytes, so it is imported by the functions that need it.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Collection
from contextlib import suppress
from hashlib import sha256
from math import inf
from typing import Any

import msgspec

from microos._base import limits
from microos._base.encoding.codec import DECODE_ERRORS
from microos._base.python.extras import missing_extra
from microos._base.security.authentication import LEEWAY, Identity
from microos._base.security.keyring import Keyring
from microos.auth._messages import SigningKey, StoredAccount, TokenProblem
from microos.auth._state_machine import ACCESS_TOKEN_TTL_MAX, AuthStateMachine
from microos.errors import LimitError, UnauthorizedError

ALGORITHM = "ES256"
TYPE = "at+jwt"

CURVE_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
"""The order of the P-256 group (NIST SP 800-186, §3.2.1.3)."""


BOUND_AUDIENCE = "urn:microos:call"


class _Confirmation(msgspec.Struct, frozen=True):
    """The `cnf` claim of a bound token. See `Identity.holder` and `Identity.is_service`."""

    node: str = ""
    service: bool = False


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
    cnf: _Confirmation = _Confirmation()


class _SignedToken(msgspec.Struct, frozen=True):
    """The contents of a token whose signature has been verified."""

    key_id: str
    claims: _TokenClaims


class UnknownKeyError(UnauthorizedError):
    """The token's signing key is unknown to this node, because it is too new or has expired."""


class NewerTokenError(UnauthorizedError):
    """The token is authentic, but was issued after an account change that this node lacks."""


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
    seed = entropy(40)
    point = _private_key(seed).public_key().public_numbers()
    public = point.x.to_bytes(32) + point.y.to_bytes(32)
    id = jose().jwk.ECKey.import_key(_jwk(public)).thumbprint()
    return SigningKey(
        id, public, keyring.encrypt_value(seed, entropy(12), ("signing key", id)), time
    )


def decrypt_key(key: SigningKey, keyring: Keyring) -> bytes:
    """Return the private half of a signing key, or raise `DecryptionError`."""
    return keyring.decrypt_value(key.encrypted_key, ("signing key", key.id))


def _private_key(seed: bytes) -> Any:
    """Derive a private key from 40 random bytes (FIPS 186-5, §A.2.1)."""
    from cryptography.hazmat.primitives.asymmetric import ec

    return ec.derive_private_key(int.from_bytes(seed) % (CURVE_ORDER - 1) + 1, ec.SECP256R1())


def _encode(header: dict[str, Any], claims: dict[str, Any], private_key: Any) -> str:
    """Return a signed JWT in the compact serialization (RFC 7515, and RFC 7518, §3.4)."""
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric import ec, utils
    from cryptography.hazmat.primitives.hashes import SHA256

    try:
        algorithm = ec.ECDSA(SHA256(), deterministic_signing=True)
    except UnsupportedAlgorithm:  # OpenSSL is older than 3.2, or in FIPS mode.
        algorithm = ec.ECDSA(SHA256())
    content = ".".join(base64url(msgspec.json.encode(part)) for part in (header, claims))
    r, s = utils.decode_dss_signature(private_key.sign(content.encode(), algorithm))
    return f"{content}.{base64url(r.to_bytes(32) + s.to_bytes(32))}"


def _jwk(public: bytes) -> dict[str, str]:
    """Format a public key as a JSON Web Key."""
    return {"kty": "EC", "crv": "P-256", "x": base64url(public[:32]), "y": base64url(public[32:])}


def _expiry_of(key: SigningKey) -> float:
    """Return the Unix time from which a key is no longer accepted or published."""
    return key.expires / 1000 or inf


def _check_validity_period(claims: _TokenClaims, key_expiry: float, now: float) -> None:
    """Raise `UnauthorizedError` unless a token and its key are valid at Unix time `now`."""
    if claims.exp + LEEWAY <= now:
        raise invalid_token("expired", "it has expired")
    if key_expiry <= now:
        raise invalid_token("expired", "its signing key has expired")
    if max(claims.iat, claims.nbf) - LEEWAY > now:
        raise invalid_token("premature", "it is not yet valid; check for clock skew between hosts")


def _audience_of(claims: _TokenClaims, cluster: str) -> frozenset[str]:
    """Return the services to which a token is restricted, or an empty set if any accepts it."""
    if claims.cnf.node:
        return frozenset()  # A bound token is restricted by its holder; see `TokenRecipient`.
    audience = frozenset([claims.aud] if isinstance(claims.aud, str) else claims.aud)
    return frozenset() if cluster in audience else audience


def base64url(data: bytes) -> str:
    """Encode data as unpadded base64url, as OAuth and JOSE require (RFC 7515)."""
    return urlsafe_b64encode(data).decode().rstrip("=")


def key_set(state_machine: AuthStateMachine, now: float) -> dict[str, Any]:
    """Return the public keys that are valid at the Unix time `now`, as a JWK set (RFC 7517)."""
    return {
        "keys": [
            {**_jwk(key.public), "kid": key.id, "alg": ALGORITHM, "use": "sig"}
            for key in state_machine.trusted_keys().values()
            if now < _expiry_of(key)
        ]
    }


class TokenCodec:
    """Signs and verifies tokens, and caches the results of verification.

    Args:
        issuer_name: A function that returns this cluster's issuer name.
        services: This process's services, which are the audiences that it accepts.
        wall: A function that returns the current Unix time.
        cluster: A function that returns the value for `Identity.cluster`.
    """

    def __init__(
        self,
        state_machine: AuthStateMachine,
        issuer_name: Callable[[], str],
        services: Collection[str],
        wall: Callable[[], float],
        cluster: Callable[[], str] = str,
    ) -> None:
        self._state_machine = state_machine
        self._issuer_name = issuer_name
        self._services = services
        self._wall = wall
        self._cluster = cluster

        self._signed: dict[str, _SignedToken] = {}
        """The tokens whose signature has been verified, oldest first."""
        self._identities: dict[str, Identity] = {}
        """The identities of the verified tokens that are currently valid."""
        self._public_keys: dict[str, Any] = {}
        """The public keys that have been imported to verify signatures, keyed by key ID."""

        self._private_key_id = ""
        self._private_key: Any = None
        """The private key that was last used, so that it isn't derived again for each token."""

    def changed(self) -> None:
        """Invalidate the cache after a change to the accounts, keys or revocations.

        Signatures need to be verified again only if a signing key has been removed.
        """
        self._identities.clear()
        if not self._public_keys.keys() <= self._state_machine.keys.keys():
            self._public_keys.clear()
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
        """Return a new token.

        Args:
            id: The token's unique ID, by which it can be revoked.
            client: The OAuth client's account, which is `account` itself unless a user logged in.
            login: The ID of the login that the token belongs to, if any.
            audience: The services that accept the token. If empty, the whole cluster does.
            issuer: The `iss` claim. If empty, the cluster's issuer name is used.
        """
        now = int(self._wall())
        cluster_issuer = self._issuer_name()
        claims: dict[str, Any] = {
            "iss": issuer or cluster_issuer,
            "sub": account.name,
            "client_id": client,
            "scope": " ".join(scopes),
            "aud": list(audience) or cluster_issuer,
            "iat": now,
            "exp": now + int(min(ttl, ACCESS_TOKEN_TTL_MAX)),
            "jti": id,
            "rev": self._state_machine.revision,
        }

        # Nodes recognize their own tokens by this claim if `iss` is a server URL instead.
        if claims["iss"] != cluster_issuer:
            claims["cluster"] = cluster_issuer
        if login:
            claims["sid"] = login
        if account.metadata:
            claims["meta"] = account.metadata
        return self._sign(claims, key, keyring)

    def sign_bound(
        self,
        identity: Identity,
        holder: str,
        *,
        is_service: bool,
        key: SigningKey,
        keyring: Keyring,
    ) -> str:
        """Return a copy of a verified token that only the node `holder` can use.

        Args:
            is_service: Whether the token belongs to a service's account, rather than a user's.
        """
        claims = claims_of(identity.token)
        claims["exp"] = int(identity.expires)
        # The new audience makes verifiers that don't understand `cnf` reject the copy.
        claims["aud"] = BOUND_AUDIENCE
        claims["cnf"] = _Confirmation(node=holder, service=is_service)
        return self._sign(claims, key, keyring)

    def _sign(self, claims: dict[str, Any], key: SigningKey, keyring: Keyring) -> str:
        if self._private_key_id != key.id:
            self._private_key = _private_key(decrypt_key(key, keyring))
            self._private_key_id = key.id
        header = {"alg": ALGORITHM, "typ": TYPE, "kid": key.id}
        token = _encode(header, claims, self._private_key)
        if len(token) > limits.TOKEN_BYTES:
            raise LimitError(
                f"the token for {claims['sub']!r} would be {len(token)} bytes, which exceeds the "
                f"limit of {limits.TOKEN_BYTES}; request fewer scopes, or remove metadata"
            )
        return token

    def cached_identity(self, token: str) -> Identity | None:
        """Return a token's cached identity, if it is still valid. This takes about 0.3 µs.

        Threads: any.
        """
        identity = self._identities.get(token)
        if identity is not None and identity.expires + LEEWAY > self._wall():
            return identity
        return None

    def verify(self, token: str) -> Identity:
        """Verify a token that was sent to this process, by any node, and return its identity.

        This takes about 0.3 ms for a new token, and 5 µs to revalidate a known token after the
        cache has been invalidated.

        Raises:
            UnknownKeyError, NewerTokenError: If this node may need to catch up with the Raft log.
            UnauthorizedError: If the token is invalid; the message says why.
            ImportError: If the `auth` extra is not installed.
        """
        identity = self.cached_identity(token)
        if identity is None:
            identity = self.inspect(token)
            if identity.audience and identity.audience.isdisjoint(self._services):
                audience = ", ".join(sorted(identity.audience))
                raise invalid_token("misdirected", f"its audience is restricted to {audience}")
            self._identities[token] = identity
        return identity

    def inspect(self, token: str) -> Identity:
        """Like `verify`, but accept a token for any audience."""
        # Only the signature check is cached, because the outcome of the others can change.
        signed = self._signed.get(token)
        if signed is None:
            signed = self._verify_signature(token)
            self._remember_signature(token, signed)
        claims = signed.claims

        issuer = self._issuer_name()
        key = self._signing_key(signed.key_id, token)  # This raises if the key has been removed.
        # A token has a `cluster` claim only if its `iss` is something else, such as a URL.
        origin = claims.cluster or claims.iss
        if origin != issuer:
            raise _foreign_token(origin)

        key_expiry = _expiry_of(key)
        _check_validity_period(claims, key_expiry, self._wall())

        # Looking up the scopes that the account holds also raises if the token has been revoked.
        held = self._held_scopes(claims)

        return Identity(
            claims.sub,
            frozenset(claims.scope.split()),
            client=claims.client_id,
            audience=_audience_of(claims, issuer),
            # A cached identity is accepted until `expires + LEEWAY`. A key gets no leeway, so
            # subtract it in advance.
            expires=min(claims.exp, key_expiry - LEEWAY),
            metadata=claims.meta,
            token=token,
            held=held,
            holder=claims.cnf.node,
            is_service=claims.cnf.service,
            cluster=self._cluster(),
        )

    def _remember_signature(self, token: str, signed: _SignedToken) -> None:
        # `_identities` only holds tokens that are in `_signed`, so this bounds it too.
        while self._signed:
            oldest = next(iter(self._signed))
            has_expired = self._signed[oldest].claims.exp + LEEWAY < self._wall()
            if not has_expired and len(self._signed) < limits.DECISIONS_MAX:
                break
            del self._signed[oldest]
            self._identities.pop(oldest, None)
        self._signed[token] = signed

    def _verify_signature(self, token: str) -> _SignedToken:
        """Verify a token's signature, and return its key's ID and its claims."""
        if len(token) > limits.TOKEN_BYTES:
            raise invalid_token(
                "forged", f"it exceeds the maximum size of {limits.TOKEN_BYTES} bytes"
            )

        # joserfc calls this with the token's parts, and lets its `UnknownKeyError` through.
        def find_key(unverified: Any) -> Any:
            # Nothing in the header is used but the key's ID.
            return self._public_key(unverified.headers().get("kid"), token)

        joserfc = jose()
        try:
            decoded = joserfc.jwt.decode(token, find_key, algorithms=[ALGORITHM])
        except (joserfc.errors.JoseError, ValueError, TypeError, RecursionError) as error:
            reason = "it was not signed by this cluster, or has been tampered with"
            raise self._unverifiable(token, reason, UnauthorizedError) from error

        if decoded.header.get("typ") != TYPE:
            raise invalid_token("forged", "it is not an access token")
        try:
            claims = msgspec.convert(decoded.claims, _TokenClaims)
        except DECODE_ERRORS as error:
            raise invalid_token("forged", f"its claims are malformed: {error}") from error
        return _SignedToken(decoded.header["kid"], claims)

    def _public_key(self, key_id: object, token: str) -> Any:
        """Return the key to verify a token with, as a joserfc object."""
        key = self._signing_key(key_id, token)
        if key.id not in self._public_keys:
            # Checking once is enough, because a node's secrets don't change while it runs.
            if not self._state_machine.is_trusted(key):
                raise invalid_token(
                    "revoked",
                    "its signing key was revoked along with a cluster secret; request a new token",
                    UnknownKeyError,
                )
            self._public_keys[key.id] = jose().jwk.ECKey.import_key(_jwk(key.public))
        return self._public_keys[key.id]

    def _signing_key(self, key_id: object, token: str) -> SigningKey:
        if isinstance(key_id, str) and key_id in self._state_machine.keys:
            return self._state_machine.keys[key_id]
        reason = "it was signed with an unknown or expired key; request a new token"
        raise self._unverifiable(token, reason, UnknownKeyError)

    def _unverifiable(
        self, token: str, reason: str, kind: type[UnauthorizedError]
    ) -> UnauthorizedError:
        """Build the error for a token that is forged, unless it claims another issuer."""
        issuer = self._issuer_name()
        origin = issuer  # Unless the token is readable and says otherwise.
        with suppress(LookupError, AttributeError, ValueError, *DECODE_ERRORS):
            claims = claims_of(token)
            origin = claims.get("cluster") or claims["iss"]
        if origin != issuer:
            return _foreign_token(origin, kind)
        return invalid_token("forged", reason, kind)

    def _held_scopes(self, claims: _TokenClaims) -> frozenset[str]:
        """Return all scopes of a token's account, or raise an error if the token was revoked."""
        state_machine = self._state_machine
        # If the token is newer than our replica, our copy of its account may be out of date.
        kind = NewerTokenError if claims.rev > state_machine.revision else UnauthorizedError
        for name in dict.fromkeys([claims.sub, claims.client_id]):
            account = state_machine.accounts.get(name)
            if account is None or claims.rev < account.valid_from:
                reason = f"the account {name!r} was modified or deleted after the token was issued"
                raise invalid_token("revoked", reason, kind)
            if account.is_disabled:
                raise invalid_token("revoked", f"the account {name!r} is disabled", kind)
        if claims.jti in state_machine.revoked or claims.sid in state_machine.revoked:
            raise invalid_token("revoked", "it was revoked")
        return frozenset(state_machine.accounts[claims.sub].scopes)


def claims_of(token: str) -> dict[str, Any]:
    """Decode a token's claims without verifying them."""
    claims: dict[str, Any] = msgspec.json.decode(urlsafe_b64decode(token.split(".")[1] + "=="))
    return claims


def digest(secret: str) -> bytes:
    """Return the SHA-256 digest of a code or refresh token, which is too random to need a salt."""
    return sha256(secret.encode()).digest()


def challenge_of(verifier: str) -> str:
    """Return the PKCE code challenge for a verifier (RFC 7636, S256)."""
    return base64url(digest(verifier))


def invalid_token(
    problem: TokenProblem, reason: str, kind: type[UnauthorizedError] = UnauthorizedError
) -> UnauthorizedError:
    """Build the error for an invalid token. `problem` becomes the target of its audit record."""
    return kind(f"invalid token: {reason}", reason="unauthenticated", problem=problem)


def _foreign_token(
    origin: object, kind: type[UnauthorizedError] = UnauthorizedError
) -> UnauthorizedError:
    # Anyone can provoke this error, so it doesn't name this cluster's own issuer, or ID.
    reason = f"it was issued by {origin!r:.100}, but this cluster is a different issuer"
    return invalid_token("foreign", reason, kind)
