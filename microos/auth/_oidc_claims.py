"""Validates the claims of an external provider's access token, and maps them to an `Identity`.

    `oidc.name_claim`   ─▶ the name, prefixed with `oidc:`
    `oidc.scope_claims` ─▶ application scopes, copied as they are
    `oidc.grants`       ─▶ any scopes, if the token's claims have the given values

Invariants:
- Account names can't contain a colon, so an external identity never has a local account's name.
- Only a grant confers a platform scope, because clients often choose the scopes that they request.

Sources: RFC 9068, §4 (validation); RFC 8725, §3.11 and §3.12 (telling kinds of JWT apart).
"""

from collections.abc import Mapping
from math import inf
from typing import Any

import msgspec

from microos._base import limits
from microos._base.encoding.codec import DECODE_ERRORS
from microos._base.security.authentication import EXTERNAL_PREFIX, LEEWAY, Identity
from microos._base.security.grants import parse_grant
from microos._base.security.scopes import SCOPE
from microos.auth._tokens import invalid_token
from microos.settings import OidcSettings

TOKEN_TYPES = ("jwt", "at+jwt", "application/at+jwt")
"""The accepted `typ` headers. Few providers use the specific type that RFC 9068 defines."""

SPACE_SEPARATED = ("scope", "scp")
"""The claims in which one string holds several values. Elsewhere, a value may contain spaces."""


class _RegisteredClaims(msgspec.Struct, frozen=True):
    """The standard claims that validation needs (RFC 7519, §4.1). Times are in Unix time."""

    iss: str
    aud: str | list[str]
    exp: float
    nbf: float = 0.0
    iat: float = 0.0


class ClaimMapper:
    """Turns the claims of a correctly signed token into an identity."""

    def __init__(self, settings: OidcSettings) -> None:
        self._settings = settings
        self._grants = [parse_grant(text) for text in settings.grants]

    def identity(
        self, header: Mapping[str, Any], claims: dict[str, Any], token: str, now: float
    ) -> Identity:
        """Return the identity that a token proves at Unix time `now`.

        Raises:
            UnauthorizedError: If the claims aren't those of a valid access token for this cluster.
        """
        settings = self._settings
        registered = _registered_claims(claims)
        self._validate(header, claims, registered, now)

        name = _first(claims, settings.name_claim)
        if not (0 < len(name) <= limits.OIDC_NAME_LENGTH and name.isprintable()):
            raise invalid_token(
                "forged",
                f"its claim {settings.name_claim!r} is missing or is not a usable name; check "
                "`oidc.name_claim`",
            )

        scopes = self._scopes(claims)
        # Providers disagree on which claim names the OAuth client.
        client = _first(claims, "client_id", "azp", "appid", "cid")
        return Identity(
            EXTERNAL_PREFIX + name,
            scopes,
            client=EXTERNAL_PREFIX + client,
            expires=registered.exp,
            metadata=self._metadata(claims),
            token=token,
            held=scopes,  # There is no local account that could hold further scopes.
        )

    def _scopes(self, claims: Mapping[str, Any]) -> frozenset[str]:
        """Return the application scopes that a token lists, and those that grants confer on it."""
        scopes = set()
        for claim in self._settings.scope_claims:
            for value in values_of(claims, claim):
                # Never copy a platform scope, because the client may simply have asked for it.
                if SCOPE.fullmatch(value) and not value.lower().startswith("microos:"):
                    scopes.add(value)
        for grant in self._grants:
            if all(value in values_of(claims, claim) for claim, value in grant.conditions):
                scopes.update(grant.scopes)
        return frozenset(scopes)

    def _metadata(self, claims: Mapping[str, Any]) -> dict[str, str]:
        """Return those of the claims in `oidc.metadata_claims` that have a value, as strings."""
        metadata = {}
        for claim in self._settings.metadata_claims:
            if text := " ".join(values_of(claims, claim)):
                metadata[claim] = text
        return metadata

    def _validate(
        self,
        header: Mapping[str, Any],
        claims: Mapping[str, Any],
        registered: _RegisteredClaims,
        now: float,
    ) -> None:
        """Raise `UnauthorizedError` unless this is a current access token for this cluster."""
        settings = self._settings
        if registered.iss != settings.issuer:
            raise invalid_token("foreign", f"its issuer {registered.iss!r:.200} is not trusted")
        if settings.audience not in values_of(claims, "aud"):
            raise invalid_token(
                "misdirected",
                f"its audience is {registered.aud!r:.200}, but this cluster requires "
                f"{settings.audience!r}",
            )

        # Python's JSON parser accepts infinity and NaN, which mustn't make a token valid forever.
        # Every comparison with NaN is false, so we test for what a valid token must satisfy.
        accepted_until = registered.exp + LEEWAY
        is_unexpired = now < accepted_until < inf
        if not is_unexpired:
            raise invalid_token("expired", "it has expired")
        has_started = registered.nbf <= now + LEEWAY and registered.iat <= now + LEEWAY
        if not has_started:
            raise invalid_token(
                "premature", "it is not yet valid; check for clock skew between hosts"
            )

        if not _is_access_token(header, claims):
            raise invalid_token("forged", "it is not an access token")
        # `cnf` demands proof that the sender holds a key (RFC 7800), which we can't check.
        if "cnf" in claims:
            raise invalid_token(
                "misdirected", "it is sender-constrained, but only bearer tokens are supported"
            )
        self._require_complete(claims)

    def _require_complete(self, claims: Mapping[str, Any]) -> None:
        """Reject a token from which the provider has left out a claim that determines its scopes.

        Entra ID omits the groups of a user who has too many, and lists the claim in `_claim_names`.
        Ignoring that would let the user evade a deny rule for one of the groups.
        """
        relevant = set(self._settings.scope_claims)
        for grant in self._grants:
            relevant.update(claim for claim, _ in grant.conditions)
        for claim in sorted(relevant):
            if values_of(claims, f"_claim_names.{claim}"):
                raise invalid_token(
                    "forged",
                    f"the provider omitted the claim {claim!r} because it is too large; configure "
                    "the provider to include only the relevant values",
                )


def _registered_claims(claims: dict[str, Any]) -> _RegisteredClaims:
    try:
        return msgspec.convert(claims, _RegisteredClaims)
    except DECODE_ERRORS as error:
        raise invalid_token("forged", f"its claims are malformed: {error}") from error


def _is_access_token(header: Mapping[str, Any], claims: Mapping[str, Any]) -> bool:
    """Tell an access token from an ID or logout token, which are signed with the same keys."""
    if str(header.get("typ", "JWT")).lower() not in TOKEN_TYPES:
        return False
    # Keycloak names the kind of token in `typ`, and Amazon Cognito in `token_use`.
    if _first(claims, "typ", "token_use").lower() in ("id", "logout", "refresh"):
        return False
    # The hashes belong to ID tokens, and `events` to logout tokens.
    if claims.keys() & {"at_hash", "c_hash", "events"}:
        return False
    # Some access tokens have a nonce too, but unlike ID tokens, they also have scopes.
    has_scopes = not claims.keys().isdisjoint(SPACE_SEPARATED)
    return has_scopes or "nonce" not in claims


def values_of(claims: Mapping[str, Any], path: str) -> list[str]:
    """Return the values of a claim as strings, or an empty list if the claim is missing.

    Args:
        path: A claim name, or a dotted path such as `realm_access.roles`. The names themselves may
            contain dots, as in Auth0's `https://example.com/roles`.
    """
    if path not in claims:
        return _nested_values(claims, path)
    value = claims[path]
    if isinstance(value, str) and path in SPACE_SEPARATED:
        return value.split(" ")
    items = value if isinstance(value, list) else [value]
    values = []
    for item in items:
        if isinstance(item, str):
            values.append(item)
        elif isinstance(item, int):
            values.append(str(item).lower())  # A boolean becomes `true` or `false`, as in JSON.
    return values


def _nested_values(claims: Mapping[str, Any], path: str) -> list[str]:
    # The path can't simply be split at its dots, so try each claim that it starts with.
    for name, inner in claims.items():
        if isinstance(inner, dict) and path.startswith(f"{name}."):
            values = values_of(inner, path.removeprefix(f"{name}."))
            if values:
                return values
    return []


def _first(claims: Mapping[str, Any], *paths: str) -> str:
    """Return the first value of the first of these claims that has one, or an empty string."""
    for path in paths:
        if values := values_of(claims, path):
            return values[0]
    return ""
