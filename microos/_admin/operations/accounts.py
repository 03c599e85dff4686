"""Operations on accounts and their access tokens.

An account that could change accounts or signing keys could give itself every scope, so these
operations need `admin`. Those without a scope check a credential themselves.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Any, Literal

from msgspec import Meta, Struct

from microos._admin.output import Acknowledged, Output, local_time, project, table
from microos._admin.parameters import HIDDEN, CliSyntax, Ttl
from microos._admin.registry import GROUPS, Arguments, operation
from microos._base import limits
from microos._security.access import ADMIN, Actor, Identity, actor

if TYPE_CHECKING:
    from microos._node.node import Node

GROUPS["account"] = """Manage the accounts of users, services and programs.

    Secrets are asked for, or read from standard input. The cluster stores only their hashes.
    """
GROUPS["token"] = """Get, show and revoke access tokens.

    All commands of `microos` use the token in MICROOS_TOKEN.
    """

AccountName = Annotated[
    str, Meta(min_length=1, max_length=limits.LABEL_LENGTH), CliSyntax(complete="accounts")
]
Strings = Annotated[tuple[str, ...], Meta(max_length=limits.ACCOUNT_ITEMS)]
Scopes = Annotated[Strings, CliSyntax("--scope", "SCOPE")]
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
    metadata: Mapping[str, str]


class AccountChanged(Struct):
    name: str


class AccountSecret(Struct):
    name: str
    secret: str | None
    """None unless the node has generated it."""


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
    "account.list", scope="account:read", show=table("name kind scopes disabled redirects metadata")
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
    show=lambda account, _: [account["secret"] or f"{account['name']} is created"],
)
async def create(
    node: Node,
    name: AccountName,
    *,
    secret: Annotated[Secret, HIDDEN] | None = None,
    scopes: Scopes = (),
    user: bool = False,
    redirects: Redirects = (),
    metadata: Metadata = {},
    timeout: float,
) -> AccountSecret:
    """Create an account, and print its new secret. It cannot be printed again.

    With --user, the command asks for a password instead.

    Args:
        scopes: What its tokens may contain; `admin` includes all commands.
        user: A person, who logs in with a password.
        redirects: Where a login with this program may return.
        metadata: Copied into its tokens.

    Examples:
        microos account create billing --scope orders:read
        microos account create ann --user --scope admin
    """
    generated = await node.auth.accounts.create(
        name,
        secret=secret,
        scopes=scopes,
        user=user,
        redirects=redirects,
        metadata=metadata,
        timeout=timeout,
    )
    return AccountSecret(name, generated if secret is None else None)


@operation("account.update", scope=ADMIN, show="{name} is changed")
async def update(
    node: Node,
    name: AccountName,
    *,
    secret: Annotated[Secret, HIDDEN] | None = None,
    scopes: Scopes | None = None,
    redirects: Redirects | None = None,
    metadata: Metadata | None = None,
    timeout: float,
) -> AccountChanged:
    """Change an account. Its tokens end if it gets a new secret, or loses a scope.

    Args:
        scopes: Its scopes from now on, instead of the present ones. An empty one removes all.
        redirects: Where a login with this program may return.
        metadata: Copied into its tokens.

    Examples:
        microos account update billing --scope orders:read --scope orders:write
        openssl rand -hex 32 | tee billing.secret | microos account update billing --secret
    """
    scopes = scopes and tuple(filter(None, scopes))
    await node.auth.accounts.update(
        name, secret=secret, scopes=scopes, redirects=redirects, metadata=metadata, timeout=timeout
    )
    return AccountChanged(name)


@operation("account.disable", scope=ADMIN, resource="account.update", show="{name} is disabled")
async def disable(node: Node, name: AccountName, *, timeout: float) -> AccountChanged:
    """End the tokens of an account, and give it no new ones."""
    await node.auth.accounts.update(name, disabled=True, timeout=timeout)
    return AccountChanged(name)


@operation("account.enable", scope=ADMIN, resource="account.update", show="{name} is enabled")
async def enable(node: Node, name: AccountName, *, timeout: float) -> AccountChanged:
    """Let a disabled account get tokens again."""
    await node.auth.accounts.update(name, disabled=False, timeout=timeout)
    return AccountChanged(name)


@operation(
    "account.delete",
    scope=ADMIN,
    confirm="account {name} will be deleted and its tokens revoked",
    show="{name} is deleted",
)
async def delete(node: Node, name: AccountName, *, timeout: float) -> AccountChanged:
    """Delete an account, and end its tokens."""
    await node.auth.accounts.delete(name, timeout=timeout)
    return AccountChanged(name)


@operation(
    "account.recover",
    scope="",
    mutates=True,
    confirm="account {name} will get a new secret and the admin scope",
    show="{secret}",
)
async def recover(
    node: Node,
    name: AccountName,
    *,
    proof: Annotated[bytes, Meta(max_length=1024), HIDDEN],
    timeout: float,
) -> AccountSecret:
    """Print a new secret for the account NAME, and give it the scope `admin`.

    This is for an operator who has lost the secrets of all administrators. It needs the cluster
    secret, and no token. The account is created if there is none.

    Example:
        microos account recover ann --secret-file secret
    """
    actor.set(Actor(Identity("(cluster secret)", frozenset())))  # For the audit log.
    return AccountSecret(name, await node.auth.accounts.recover(name, proof, timeout=timeout))


@operation("token.issue", scope="", show="{token}")
async def issue(
    node: Node,
    name: Annotated[AccountName, CliSyntax(metavar="ACCOUNT", complete="accounts")],
    *,
    secret: Annotated[Secret, CliSyntax(prompt="Secret")],
    scopes: Scopes | None = None,
    ttl: Ttl | None = None,
    audience: Annotated[Strings, CliSyntax(metavar="SERVICE")] = (),
) -> TokenIssued:
    """Ask for the secret of ACCOUNT, and print a token.

    Args:
        scopes: Only this scope of the account. Default: all.
        ttl: Its lifetime, up to 1h. Default: the node's setting auth.token_ttl.
        audience: Only this service may get it.

    Examples:
        export MICROOS_TOKEN="$(microos token issue ann)"
        microos token issue billing --scope orders:read --ttl 5m < billing.secret
    """
    # The empty address makes all local processes share one limit of failed logins.
    token = await node.auth.issue(
        name, secret, scopes=scopes, audience=audience, ttl=ttl, address=""
    )
    return TokenIssued(token.access_token, token.expires_in)


def _show_claims(claims: Any, _: Arguments) -> Output:
    scopes = " ".join(claims["scopes"]) or "no scopes"
    yield f"{claims['account']}, until {local_time(claims['expires'])}: {scopes}"


@operation("token.show", scope="", show=_show_claims)
async def show(node: Node, *, token: TokenText) -> TokenClaims:
    """Ask for a token, check it, and show its account.

    Example:
        echo "$MICROOS_TOKEN" | microos token show
    """
    identity = await node.auth.verify(token)
    scopes, audience = sorted(identity.scopes), sorted(identity.audience)
    return project(TokenClaims, identity, account=identity.name, scopes=scopes, audience=audience)


@operation(
    "token.revoke",
    scope="",
    mutates=True,
    confirm="the token and the other tokens of its login will be revoked",
    show="the token is revoked",
)
async def revoke(node: Node, *, token: TokenText, timeout: float) -> Acknowledged:
    """Ask for a token, and end it with the rest of its login. A refresh token will do as well.

    All nodes refuse it within about a second. To end all tokens of an account, disable it.

    Example:
        echo "$MICROOS_TOKEN" | microos token revoke
    """
    await node.auth.revoke(token, timeout=timeout)
    return Acknowledged()


@operation("token.rotate", scope=ADMIN, show="new tokens are signed with a new key")
async def rotate(node: Node, *, timeout: float) -> Acknowledged:
    """Sign new tokens with a new key. Present tokens stay valid until they end.

    It happens by itself every 30 days.
    """
    await node.auth.rotate(timeout=timeout)
    return Acknowledged()
