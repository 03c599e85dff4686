"""Settings for authentication, with the cluster's own accounts or an external provider."""

from collections.abc import Iterator
from importlib.util import find_spec
from typing import Annotated

from msgspec import Meta

from microos._base.encoding.text import bare_secret
from microos._base.failures.excerpts import quoted
from microos._base.python.fields import DURATION, SECRET, URL, Section
from microos._base.types import is_secure_url
from microos.settings._types import Location

_TokenTtl = Annotated[float, DURATION, Meta(ge=1.0, le=3600.0)]
_LoginTtl = Annotated[float, DURATION, Meta(ge=60.0, le=366 * 24 * 3600.0)]
_Issuer = Annotated[Location, URL, Meta(pattern="^(https?://[^?#]+)?$")]
_Password = Annotated[str, SECRET]


class AuthSettings(Section, frozen=True, kw_only=True):
    """Authentication with accounts and tokens. Requires the `auth` extra and a cluster secret.

    Example:
        >>> settings = microos.Settings.lan(auth={"client_id": "billing", "token_ttl": 300.0})
        >>> settings.auth.token_ttl
        300.0
    """

    client_id: str = ""
    """The service account that this node authenticates as. If an account is set, outgoing calls
    carry an access token that only this node can use, which is renewed automatically.
    """

    client_secret: _Password = ""
    """The service account's secret, usually set with MICROOS_AUTH__CLIENT_SECRET. It is required
    with `client_id`, and never printed. A byte order mark and a final line ending are ignored.
    """

    scopes: tuple[str, ...] = ()
    """The scopes to request for the service account's token. If empty, the token carries all of the
    account's scopes.
    """

    token_ttl: _TokenTtl = 900.0
    """The TTL in seconds of the access tokens that this node issues, up to one hour."""

    login_ttl: _LoginTtl = 30 * 24 * 3600.0
    """Seconds after which a user must log in again, however often the login has been refreshed. It
    applies to the logins that this node completes.
    """

    issuer: _Issuer = ""
    """The public URL of the OAuth server, such as `https://login.example.com`, including its mount
    path. This setting is required behind a proxy or load balancer, and must be the same on all
    nodes and clients. If empty, the issuer is derived from each request's URL.
    """


class OidcSettings(Section, frozen=True, kw_only=True):
    """Accepts the access tokens of an external OpenID Connect provider. Requires the `auth` extra.
    Use the same values on all nodes and clients.

    Example:
        >>> settings = microos.Settings.lan(
        ...     oidc={"issuer": "https://login.example.com/realms/shop", "audience": "shop"}
        ... )
        >>> settings.oidc.scope_claims
        ('scope', 'scp')
    """

    issuer: Location = ""
    """The provider's issuer URL, exactly as it appears in the `iss` claim. It must use HTTPS unless
    it is a loopback address. If empty, only the cluster's own tokens are accepted.
    """

    audience: str = ""
    """The value that a token's `aud` claim must contain, which identifies this cluster at the
    provider. Required if `issuer` is set.
    """

    name_claim: str = "sub"
    """The claim that identifies the caller, whose name becomes `oidc:` followed by the claim's
    value. Choose a claim that users can't edit.
    """

    scope_claims: tuple[str, ...] = ("scope", "scp")
    """The claims whose values become the caller's scopes, except for values that start with
    `microos:`. Use dots for nested claims, as in `realm_access.roles`.
    """

    grants: tuple[str, ...] = ()
    """Additional scopes for tokens with certain claims, each in the form `SCOPE if CLAIM=VALUE`,
    such as `microos:admin if groups=ops`. Only a grant can confer a `microos:` scope.
    """

    metadata_claims: tuple[str, ...] = ()
    """The claims to copy into `Identity.metadata`, such as `email`."""

    console_client_id: str = ""
    """The ID of a public client at the provider, through which users log in to the web console. If
    empty, the console doesn't offer this login.
    """

    console_parameters: tuple[str, ...] = ()
    """Additional NAME=VALUE parameters for the console's authorization request, such as `scope`,
    `audience` or `resource`. The default scope is `openid`.
    """


def validate_auth(auth: AuthSettings) -> Iterator[str]:
    """Yield an error if the service account lacks its secret."""
    if auth.client_id:
        try:
            bare_secret(auth.client_secret, "the secret of auth.client_id")
        except ValueError as error:
            yield f"auth.client_secret: {error}"


def validate_oidc(oidc: OidcSettings, own_issuer: str) -> Iterator[str]:
    """Yield an error for each invalid or unsafe setting of an external provider."""
    if oidc == OidcSettings():
        return  # No provider is configured.
    # These are imported late, so that the command line starts quickly when they aren't needed.
    from microos._base.python.extras import missing_extra
    from microos._base.security.grants import parse_grant

    if not is_secure_url(oidc.issuer) or "?" in oidc.issuer:
        yield (
            "oidc.issuer: expected an HTTPS URL without credentials or a query, such as "
            "https://login.example.com; HTTP is allowed only on the loopback interface"
        )
    elif oidc.issuer == own_issuer:
        yield "oidc.issuer: expected the external provider's URL, but got that of auth.issuer"

    if not oidc.audience:
        yield (
            "oidc.audience: required, because the provider's tokens for other applications would "
            "otherwise be valid here; set it to this cluster's identifier at the provider"
        )
    elif oidc.audience == oidc.console_client_id:
        yield (
            "oidc.console_client_id: must differ from oidc.audience, or the console's ID tokens "
            "could pass for access tokens; register a separate client for the console"
        )

    for grant in oidc.grants:
        try:
            parse_grant(grant)
        except ValueError as error:
            yield f"oidc.grants: {error}"
    for parameter in oidc.console_parameters:
        if "=" not in parameter:
            yield f"oidc.console_parameters: expected NAME=VALUE, got {quoted(parameter)}"

    if find_spec("joserfc") is None:
        yield missing_extra("oidc.issuer: OpenID Connect", "auth")
