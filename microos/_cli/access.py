"""Account and policy commands that prompt for secrets or run additional safety checks."""

import os
from typing import Any

from microos._base.encoding.text import bare_secret, decode_text
from microos._cli.derived import custom
from microos._cli.target import (
    CommandTarget,
    click,
    confirm,
    prompt_secret,
    secret_input,
    usage_errors,
)
from microos.errors import RejectedError, UnauthorizedError


@custom("account create")
@click.option(
    "--no-secret",
    is_flag=True,
    help="Create a public client, which has no secret, such as a browser app.",
)
def create_account(target: CommandTarget, user: bool, no_secret: bool, **account: Any) -> None:
    if user and no_secret:
        raise click.UsageError("--user and --no-secret are mutually exclusive")
    if user:
        secret = prompt_secret("Password", is_new=True)
    elif no_secret:
        secret = ""
    else:
        secret = None  # The node generates one.
    target.run("account.create", secret=secret, user=user, **account)


@custom("account update")
@click.option("--secret", is_flag=True, help="Prompt for a new password or secret.")
def update_account(target: CommandTarget, name: str, secret: bool, **changes: Any) -> None:
    if secret:
        changes["secret"] = prompt_secret("New secret", is_new=True)
    elif not any(changes.values()):
        raise click.UsageError("nothing to change; see `microos account update --help`")
    target.run("account.update", name=name, **changes)


@custom("account recover")
def recover_account(target: CommandTarget, name: str) -> None:
    from microos.auth._passwords import create_recovery_proof  # Only this command needs it.

    keyring = target.keyring()
    if keyring is None:
        raise RejectedError(
            f"account {name!r} cannot be recovered without the cluster secret; pass "
            "--secret-file FILE or set MICROOS_SECRET"
        )
    target.run(
        "account.recover", name=name, proof=create_recovery_proof(keyring, name, os.urandom(12))
    )


@custom("token issue")
def issue_token(target: CommandTarget, **options: Any) -> None:
    data, name = secret_input("Secret"), "Secret: standard input"
    with usage_errors():
        # A new password can't be piped with a NUL, but a stored one may have some.
        secret = bare_secret(decode_text(data, name, allows_nul=True), name)
    try:
        target.run("token.issue", secret=secret, **options)
    except UnauthorizedError as error:
        # In format 6 and earlier, the hash of a piped password is that of its first line, with any
        # byte order mark and without the blanks around it. The same input must still log in.
        hashed = data.decode().partition("\n")[0].strip()
        if error.reason != "invalid_client" or hashed in (secret, ""):
            raise
        target.run("token.issue", secret=hashed, **options)


@custom("policy mode")
@click.option("--yes", "-y", is_flag=True, help="Don't ask for confirmation.")
def set_policy_mode(target: CommandTarget, mode: str, yes: bool) -> None:
    if mode == "enforce" and not yes:
        _check_denials(target)
    target.run("policy.mode", mode=mode)


def _check_denials(target: CommandTarget) -> None:
    """Ask for confirmation if enforcing the policy may deny requests that applications need."""
    if target.call("policy.list")["mode"] == "off":
        confirm(
            "the policy is off, so no denials have been recorded; run "
            "`microos policy mode permissive` first to preview which requests would be denied"
        )
        return
    report = target.call("policy.denials")
    denials = [each for each in report["denials"] if not each["enforced"]]
    if denials:
        target._replace(as_json=False).render("policy.denials", {"denials": denials, "missing": []})
    if denials or report["missing"]:
        missing = ""
        if report["missing"]:
            missing = f", and {', '.join(report['missing'])} did not respond"
        confirm(f"the policy would have denied {len(denials)} types of request{missing}")
