"""Operations on accounts and their access tokens.

Anyone who can change accounts or signing keys could grant themselves every scope, so these
operations require the `microos:admin` scope. Operations that declare no scope perform their own
authentication.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any, Literal

from msgspec import Meta, Struct

from microos._admin.output import Acknowledged, Output, local_time, project, table
from microos._admin.parameters import HIDDEN, CliSyntax, Ttl
from microos._admin.registry import GROUPS, Arguments, operation
from microos._base import limits
from microos._base.security.actors import Actor, actor
from microos._base.security.authentication import Identity
from microos._base.security.scopes import ADMIN

if TYPE_CHECKING:
    from microos._node.node import Node

GROUPS["account"] = """Manage user, service and application accounts.

    These commands prompt for secrets, or read them from standard input. The cluster stores only
    their hashes.
    """
GROUPS["token"] = """Issue, inspect and revoke access tokens.

    Every `microos` command authenticates with the token in MICROOS_TOKEN.
    """

AccountName = Annotated[
    str, Meta(min_length=1, max_length=limits.LABEL_LENGTH), CliSyntax(complete="accounts")
]
Strings = Annotated[tuple[str, ...], Meta(max_length=limits.ACCOUNT_ITEMS)]
Scopes = Annotated[Strings, CliSyntax("--scope", "SCOPE")]
LoginScopes = Annotated[Strings, CliSyntax("--login-scope", "SCOPE")]
Redirects = Annotated[Strings, CliSyntax("--redirect", "URL")]
Metadata = Annotated[Mapping[str, str], CliSyntax("--meta")]
Secret = Annotated[str, Meta(max_length=limits.ACCOUNT_STRING_LENGTH)]
TokenText = Annotated[str, Meta(max_length=limits.TOKEN_BYTES), CliSyntax(prompt="Token")]


class AccountSummary(Struct):
    name: str
    kind: Literal["user", "service"]
    scopes: tuple[str, ...]
    disabled: bool
    redirects: tuple[str, ...]
    login_scopes: tuple[str, ...]
    metadata: Mapping[str, str]


class AccountChanged(Struct):
    name: str


class AccountSecret(Struct):
    name: str
    secret: str | None
    """The generated secret, or None if the client supplied its own."""


class TokenIssued(Struct):
    token: str
    expires_in: float


class TokenClaims(Struct):
    account: str
    client: str
    scopes: list[str]
    audience: list[str]
    expires: float
    metadata: Mapping[str, str]


@operation(
    "account.list",
    scope="microos:account:read",
    show=table("name kind scopes disabled redirects login_scopes metadata"),
)
async def list_accounts(node: Node) -> list[AccountSummary]:
    """List all accounts."""
    return [
        project(
            AccountSummary,
            each,
            kind="user" if each.is_user else "service",
            disabled=each.is_disabled,
        )
        for each in node.auth.accounts.list()
    ]


@operation(
    "account.create",
    scope=ADMIN,
    show=lambda account, _: [account["secret"] or f"account {account['name']} created"],
)
async def create(
    node: Node,
    name: AccountName,
    *,
    secret: Annotated[Secret, HIDDEN] | None = None,
    scopes: Scopes = (),
    user: bool = False,
    redirects: Redirects = (),
    login_scopes: LoginScopes = (),
    metadata: Metadata = {},
    timeout: float,
) -> AccountSecret:
    """Create an account and print its secret.

    The secret is shown only once. With --user, the command prompts for a password instead.

    Args:
        scopes: A scope that the account's tokens may carry; `microos:admin` grants all commands.
        user: Create a user account with password login.
        redirects: An allowed OAuth redirect URI for logins through this application.
        login_scopes: A scope that this application may request for its users, without holding it.
        metadata: Metadata to include in the account's tokens.

    Examples:
        microos account create billing --scope orders:read
        microos account create ann --user --scope microos:admin
    """
    generated = await node.auth.accounts.create(
        name,
        secret=secret,
        scopes=scopes,
        user=user,
        redirects=redirects,
        login_scopes=login_scopes,
        metadata=metadata,
        timeout=timeout,
    )
    # Only a generated secret is returned, so that a password is never echoed.
    return AccountSecret(name, generated if secret is None else None)


def _without_empty(scopes: tuple[str, ...] | None) -> tuple[str, ...] | None:
    """Drop empty strings, because `--scope ''` is how the command line spells an empty list."""
    if scopes is None:
        return None
    return tuple(scope for scope in scopes if scope)


@operation("account.update", scope=ADMIN, show="account {name} updated")
async def update(
    node: Node,
    name: AccountName,
    *,
    secret: Annotated[Secret, HIDDEN] | None = None,
    scopes: Scopes | None = None,
    redirects: Redirects | None = None,
    login_scopes: LoginScopes | None = None,
    metadata: Metadata | None = None,
    timeout: float,
) -> AccountChanged:
    """Change an account's scopes, secret or metadata.

    Changing the secret or removing a scope revokes the account's tokens.

    Args:
        scopes: Replace the account's scopes. An empty string removes them all.
        redirects: Replace the allowed OAuth redirect URIs.
        login_scopes: Replace the scopes that this application may request for its users.
        metadata: Replace the metadata included in the account's tokens.

    Examples:
        microos account update billing --scope orders:read --scope orders:write
        microos account update billing --secret < billing.secret
    """
    await node.auth.accounts.update(
        name,
        secret=secret,
        scopes=_without_empty(scopes),
        redirects=redirects,
        login_scopes=_without_empty(login_scopes),
        metadata=metadata,
        timeout=timeout,
    )
    return AccountChanged(name)


@operation(
    "account.disable", scope=ADMIN, resource="account.update", show="account {name} disabled"
)
async def disable(node: Node, name: AccountName, *, timeout: float) -> AccountChanged:
    """Disable an account and revoke its tokens."""
    await node.auth.accounts.update(name, disabled=True, timeout=timeout)
    return AccountChanged(name)


@operation("account.enable", scope=ADMIN, resource="account.update", show="account {name} enabled")
async def enable(node: Node, name: AccountName, *, timeout: float) -> AccountChanged:
    """Re-enable a disabled account."""
    await node.auth.accounts.update(name, disabled=False, timeout=timeout)
    return AccountChanged(name)


@operation(
    "account.delete",
    scope=ADMIN,
    confirm="account {name} will be deleted, along with its tokens and registered instances",
    show="account {name} deleted",
)
async def delete(node: Node, name: AccountName, *, timeout: float) -> AccountChanged:
    """Delete an account, its tokens and its registered instances."""
    await node.auth.accounts.delete(name, timeout=timeout)
    return AccountChanged(name)


@operation(
    "account.recover",
    scope="",
    mutates=True,
    confirm="account {name} will be assigned a new secret and granted the scope microos:admin",
    show="{secret}",
)
async def recover(
    node: Node,
    name: AccountName,
    *,
    proof: Annotated[bytes, Meta(max_length=1024), HIDDEN],
    timeout: float,
) -> AccountSecret:
    """Regain admin access with the cluster secret.

    Use this command if all administrator credentials have been lost. The command grants the scope
    `microos:admin` to the account NAME, resets the account's secret and prints the new secret. The
    account is created if it doesn't exist. No token is required.

    Example:
        microos account recover ann --secret-file secret
    """
    # The name is for the audit log.
    actor.set(Actor(Identity("(cluster secret)", frozenset()), kind="exempt"))
    return AccountSecret(name, await node.auth.accounts.recover(name, proof, timeout=timeout))


@operation("token.issue", scope="", show="{token}")
async def issue(
    node: Node,
    name: Annotated[AccountName, CliSyntax(metavar="ACCOUNT", complete="accounts")],
    *,
    secret: Annotated[Secret, HIDDEN],
    scopes: Scopes | None = None,
    ttl: Ttl | None = None,
    audience: Annotated[Strings, CliSyntax(metavar="SERVICE")] = (),
) -> TokenIssued:
    """Log in to an account and print an access token.

    The command prompts for the account's secret, or reads it from standard input.

    Args:
        scopes: Restrict the token to this scope. Default: all of the account's scopes.
        ttl: How long the token is valid, at most 1h. Default: the node's auth.token_ttl setting.
        audience: Restrict the token to this service.

    Examples:
        export MICROOS_TOKEN="$(microos token issue ann)"
        microos token issue billing --scope orders:read --ttl 5m < secret
    """
    # Pass an empty client address, so that all local processes share the same failed-login rate
    # limit.
    token = await node.auth.issue(
        name, secret, scopes=scopes, audience=audience, ttl=ttl, address=""
    )
    return TokenIssued(token.access_token, token.expires_in)


def _show_claims(claims: Any, _: Arguments) -> Output:
    scopes = " ".join(claims["scopes"]) or "no scopes"
    yield f"{claims['account']}, until {local_time(claims['expires'])}: {scopes}"


@operation("token.show", scope="", show=_show_claims)
async def show(node: Node, *, token: TokenText) -> TokenClaims:
    """Verify a token and show its account and scopes.

    The command prompts for the token, or reads it from standard input.

    Example:
        echo "$MICROOS_TOKEN" | microos token show
    """
    identity = await node.auth.verify(token)
    scopes = sorted(identity.scopes)
    audience = sorted(identity.audience)
    return project(TokenClaims, identity, account=identity.name, scopes=scopes, audience=audience)


@operation(
    "token.revoke",
    scope="",
    mutates=True,
    confirm="the token and all other tokens from the same login will be revoked",
    show="token revoked",
)
async def revoke(node: Node, *, token: TokenText, timeout: float) -> Acknowledged:
    """Revoke a token and its login session.

    The command prompts for an access token or a refresh token, or reads it from standard input. All
    nodes reject the token within about a second. To revoke all of an account's tokens, disable the
    account.

    Example:
        echo "$MICROOS_TOKEN" | microos token revoke --yes
    """
    await node.auth.revoke(token, timeout=timeout)
    return Acknowledged()


@operation(
    "token.rotate",
    scope=ADMIN,
    confirm="all access tokens will be invalidated",
    confirm_if=lambda arguments: arguments["invalidate"],
    show="signing key rotated",
)
async def rotate(node: Node, *, invalidate: bool = False, timeout: float) -> Acknowledged:
    """Rotate the token signing key.

    Existing tokens remain valid until they expire. The key is also rotated automatically every 30
    days.

    Args:
        invalidate: Invalidate the earlier keys and all access tokens now, because a key has leaked.
    """
    await node.auth.rotate(invalidate=invalidate, timeout=timeout)
    return Acknowledged()
