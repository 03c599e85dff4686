"""Validates the claims of an external provider's access token, and maps them to an `Identity`.

    `oidc.name_claim`   ─▶ the name, prefixed with `oidc:`
    `oidc.scope_claims` ─▶ application scopes, copied as they are
    `oidc.grants`       ─▶ any scopes, if the token's claims have the given values

Invariants:
- Account names can't contain a colon, so an external identity never has a local account's name.
- Only a grant confers a platform scope, because clients often choose the scopes that they request.

Sources: RFC 9068, §4 (validation); RFC 8725, §3.11 and §3.12 (telling kinds of JWT apart).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from microos._base import limits
from microos._base.codec import DECODE_ERRORS
from microos._security.access import EXTERNAL_PREFIX, LEEWAY, SCOPE, Identity
from microos._security.grants import parse_grant
from microos.auth._tokens import invalid_token
from microos.settings import OidcSettings

TOKEN_TYPES = ("jwt", "at+jwt", "application/at+jwt")
"""The accepted `typ` headers. Few providers use the specific type that RFC 9068 defines."""

SPACE_SEPARATED = ("scope", "scp")
"""The claims in which one string holds several values. Elsewhere, a value may contain spaces."""


class _RegisteredClaims(msgspec.Struct, frozen=True):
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
        expires = self._validate(header, claims, now)
        name = _first(claims, settings.name_claim)
        if not (0 < len(name) <= limits.OIDC_NAME_LENGTH and name.isprintable()):
            raise invalid_token(
                "forged",
                f"its claim {settings.name_claim!r} is missing or is not a usable name; check "
                "`oidc.name_claim`",
            )
        scopes = {
            value
            for claim in settings.scope_claims
            for value in values_of(claims, claim)
            if SCOPE.fullmatch(value) and not value.lower().startswith("microos:")
        }
        for grant in self._grants:
            if all(value in values_of(claims, claim) for claim, value in grant.conditions):
                scopes.update(grant.scopes)
        client = _first(claims, "client_id", "azp", "appid", "cid")
        metadata = {claim: " ".join(values_of(claims, claim)) for claim in settings.metadata_claims}
        return Identity(
            EXTERNAL_PREFIX + name,
            frozenset(scopes),
            client=EXTERNAL_PREFIX + client,
            expires=expires,
            metadata={claim: value for claim, value in metadata.items() if value},
            token=token,
            held=frozenset(scopes),
        )

    def _validate(self, header: Mapping[str, Any], claims: dict[str, Any], now: float) -> float:
        """Check everything but the signature, and return the expiry time."""
        settings = self._settings
        try:
            registered = msgspec.convert(claims, _RegisteredClaims)
        except DECODE_ERRORS as error:
            raise invalid_token("forged", f"its claims are malformed: {error}") from error
        if registered.iss != settings.issuer:
            raise invalid_token("foreign", f"its issuer {registered.iss!r:.200} is not trusted")
        if settings.audience not in values_of(claims, "aud"):
            raise invalid_token(
                "misdirected",
                f"its audience is {registered.aud!r:.200}, but this cluster requires "
                f"{settings.audience!r}",
            )
        # Written so that NaN and infinity, which Python's JSON parser accepts, fail the checks.
        if not now < registered.exp + LEEWAY < float("inf"):
            raise invalid_token("expired", "it has expired")
        if not (registered.nbf <= now + LEEWAY and registered.iat <= now + LEEWAY):
            raise invalid_token(
                "premature", "it is not yet valid; check for clock skew between hosts"
            )
        # ID tokens and logout tokens are signed with the same keys. Keycloak names the kind of
        # token in `typ`, and Amazon Cognito in `token_use`. Some access tokens have a nonce too,
        # but unlike ID tokens, they also have scopes.
        if (
            str(header.get("typ", "JWT")).lower() not in TOKEN_TYPES
            or _first(claims, "typ", "token_use").lower() in ("id", "logout", "refresh")
            or claims.keys() & {"at_hash", "c_hash", "events"}
            or ("nonce" in claims and claims.keys().isdisjoint(SPACE_SEPARATED))
        ):
            raise invalid_token("forged", "it is not an access token")
        if "cnf" in claims:
            raise invalid_token(
                "misdirected", "it is sender-constrained, but only bearer tokens are supported"
            )
        # Entra ID omits the groups of a user who has too many. Ignoring that would let the user
        # evade a deny rule for one of them.
        mapped = {claim for grant in self._grants for claim, _ in grant.conditions}
        for claim in sorted(mapped.union(settings.scope_claims)):
            if values_of(claims, f"_claim_names.{claim}"):
                raise invalid_token(
                    "forged",
                    f"the provider omitted the claim {claim!r} because it is too large; configure "
                    "the provider to include only the relevant values",
                )
        return registered.exp


def values_of(claims: Mapping[str, Any], path: str) -> list[str]:
    """Return the values of a claim as strings, or an empty list if the claim is missing.

    Args:
        path: A claim name, or a dotted path such as `realm_access.roles`. The names themselves may
            contain dots, as in Auth0's `https://example.com/roles`.
    """
    if path not in claims:
        for name, inner in claims.items():
            rest = path.removeprefix(f"{name}.")
            if rest != path and isinstance(inner, dict) and (found := values_of(inner, rest)):
                return found
        return []
    value = claims[path]
    if isinstance(value, str) and path in SPACE_SEPARATED:
        return value.split(" ")
    return [
        item if isinstance(item, str) else str(item).lower()
        for item in (value if isinstance(value, list) else [value])
        if isinstance(item, str | int)
    ]


def _first(claims: Mapping[str, Any], *paths: str) -> str:
    return next((value for path in paths for value in values_of(claims, path)), "")
