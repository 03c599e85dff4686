"""`microos account` and `microos token`: who may use the cluster."""

from __future__ import annotations

import os
from typing import Any

from microos._cli import completion
from microos._cli.event import duration_type
from microos._cli.verb import (
    Target,
    Verb,
    click,
    label_type,
    local_time,
    name_type,
    newer,
    node_options,
    read_hidden,
)
from microos.errors import RejectedError


def _scope_option(help: str) -> Verb:
    return click.option(
        "--scope", "scopes", metavar="SCOPE", multiple=True, help=f"{help} Can be repeated."
    )


_redirect_option = click.option(
    "--redirect",
    "redirects",
    metavar="URL",
    multiple=True,
    help="Where a login with this program may return. Can be repeated.",
)
_metadata_option = click.option(
    "--meta",
    "metadata",
    metavar="NAME=VALUE",
    type=label_type,
    multiple=True,
    help="Copied into its tokens. Can be repeated.",
)


@click.group()
def account() -> None:
    """Manage the accounts of users, services and programs.

    Secrets are asked for, or read from standard input. The cluster stores only their hashes.
    """


@account.command("list")
@node_options
def account_list(target: Target) -> None:
    """List all accounts."""
    found = target.ask("account.list")
    target.show_table(found, ("name", "kind", "scopes", "disabled", "redirects", "metadata"))


@account.command("create")
@click.argument("name", type=name_type)
@_scope_option("What its tokens may contain; `admin` includes all commands.")
@click.option("--user", is_flag=True, help="A person, who logs in with a password.")
@click.option(
    "--no-secret", is_flag=True, help="A program that cannot keep a secret, such as a web page."
)
@_redirect_option
@_metadata_option
@node_options
def account_create(
    target: Target,
    name: str,
    scopes: tuple[str, ...],
    user: bool,
    no_secret: bool,
    redirects: tuple[str, ...],
    metadata: tuple[tuple[str, str], ...],
) -> None:
    """Create an account, and print its new secret. It cannot be printed again.

    With --user, the command asks for a password instead.

    \b
    Examples:
      microos account create billing --scope orders:read
      microos account create ann --user --scope admin
    """
    if user and no_secret:
        raise click.UsageError("--user and --no-secret exclude each other; give one of them")
    secret = read_hidden("Password", is_new=True) if user else "" if no_secret else None
    found = target.ask(
        "account.create",
        name=name,
        secret=secret,
        scopes=scopes,
        user=user,
        redirects=redirects,
        metadata=dict(metadata),
    )
    target.show(found, found["secret"] or f"{name} is created")


@account.command("update")
@click.argument("name", type=name_type, shell_complete=completion.accounts)
@_scope_option("Its scopes from now on, instead of the present ones. An empty one removes all.")
@_redirect_option
@_metadata_option
@click.option("--secret", "changes_secret", is_flag=True, help="Ask for a new password or secret.")
@node_options
def account_update(
    target: Target,
    name: str,
    scopes: tuple[str, ...],
    redirects: tuple[str, ...],
    metadata: tuple[tuple[str, str], ...],
    changes_secret: bool,
) -> None:
    """Change an account. Its tokens end if it gets a new secret, or loses a scope.

    \b
    Examples:
      microos account update billing --scope orders:read --scope orders:write
      openssl rand -hex 32 | tee billing.secret | microos account update billing --secret
    """
    changes: dict[str, Any] = newer(redirects=redirects, metadata=dict(metadata))
    if scopes:
        changes["scopes"] = [scope for scope in scopes if scope]
    if changes_secret:
        changes["secret"] = read_hidden("New secret", is_new=True)
    if not changes:
        raise click.UsageError("nothing to change; see `microos account update --help`")
    target.show(target.ask("account.update", name=name, **changes), f"{name} is changed")


@account.command("disable")
@click.argument("name", type=name_type, shell_complete=completion.accounts)
@node_options
def account_disable(target: Target, name: str) -> None:
    """End the tokens of an account, and give it no new ones."""
    target.show(target.ask("account.update", name=name, disabled=True), f"{name} is disabled")


@account.command("enable")
@click.argument("name", type=name_type, shell_complete=completion.accounts)
@node_options
def account_enable(target: Target, name: str) -> None:
    """Let a disabled account get tokens again."""
    target.show(target.ask("account.update", name=name, disabled=False), f"{name} is enabled")


@account.command("delete")
@click.argument("name", type=name_type, shell_complete=completion.accounts)
@node_options
def account_delete(target: Target, name: str) -> None:
    """Delete an account, and end its tokens."""
    target.show(target.ask("account.delete", name=name), f"{name} is deleted")


@account.command("recover")
@click.argument("name", type=name_type, shell_complete=completion.accounts)
@node_options
def account_recover(target: Target, name: str) -> None:
    """Print a new secret for the account NAME, and give it the scope `admin`.

    This is for an operator who has lost the secrets of all administrators. It needs the cluster
    secret, and no token. The account is created if there is none.

    \b
    Example:
      microos account recover ann --secret-file secret
    """
    # Imported here because only this command needs it.
    from microos.auth._passwords import proof_of

    keyring = target.keyring()
    if keyring is None:
        raise RejectedError(
            f"account {name!r} cannot be recovered without the cluster secret; pass "
            "--secret-file FILE or set MICROOS_SECRET"
        )
    proof = proof_of(keyring, name, os.urandom(12))
    found = target.ask("account.recover", name=name, proof=proof)
    target.show(found, found["secret"])


@click.group()
def token() -> None:
    """Get, show and revoke access tokens.

    All commands of `microos` use the token in MICROOS_TOKEN.
    """


@token.command("issue")
@click.argument("account", type=name_type, shell_complete=completion.accounts)
@_scope_option("Only this scope of the account. Default: all.")
@click.option(
    "--for",
    "lifetime",
    metavar="TIME",
    type=duration_type,
    help="Its lifetime, up to 1h. Default: the node's setting auth.lifetime.",
)
@click.option(
    "--audience",
    metavar="SERVICE",
    multiple=True,
    help="Only this service may get it. Can be repeated.",
)
@node_options
def token_issue(
    target: Target,
    account: str,
    scopes: tuple[str, ...],
    lifetime: float | None,
    audience: tuple[str, ...],
) -> None:
    """Ask for the secret of ACCOUNT, and print a token.

    \b
    Examples:
      export MICROOS_TOKEN="$(microos token issue ann)"
      microos token issue billing --scope orders:read --for 5m < billing.secret
    """
    secret = read_hidden("Secret")
    found = target.ask(
        "token.issue",
        name=account,
        secret=secret,
        scopes=scopes or None,
        lifetime=lifetime,
        audience=audience,
    )
    target.show(found, found["token"])


@token.command("show")
@node_options
def token_show(target: Target) -> None:
    """Ask for a token, check it, and show its account.

    \b
    Example:
      echo "$MICROOS_TOKEN" | microos token show
    """
    found = target.ask("token.show", token=read_hidden("Token"))
    until = local_time(found["expires"])
    scopes = " ".join(found["scopes"]) or "no scopes"
    target.show(found, f"{found['account']}, until {until}: {scopes}")


@token.command("revoke")
@node_options
def token_revoke(target: Target) -> None:
    """Ask for a token, and end it with the rest of its login. A refresh token will do as well.

    All nodes refuse it within about a second. To end all tokens of an account, disable it.

    \b
    Example:
      echo "$MICROOS_TOKEN" | microos token revoke
    """
    target.show(target.ask("token.revoke", token=read_hidden("Token")), "the token is revoked")


@token.command("rotate")
@node_options
def token_rotate(target: Target) -> None:
    """Sign new tokens with a new key. Present tokens stay valid until they end.

    It happens by itself every 30 days.
    """
    target.show(target.ask("token.rotate"), "new tokens are signed with a new key")
