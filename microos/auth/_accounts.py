"""Checks the names and properties of accounts before they are stored."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from urllib.parse import urlsplit

import msgspec

from microos._base import limits
from microos._security.access import ADMIN
from microos.auth._messages import Account
from microos.errors import require_text

NAME = re.compile(r"[A-Za-z0-9._@-]{1,255}")
SCOPE = re.compile(r"[!#-\[\]-~]{1,200}")
"""As in RFC 6749."""


def checked_name(name: str) -> str:
    """Return the name of an account in lower case.

    Raises:
        TypeError, ValueError: No account can have it.
    """
    require_text("name", name)
    if not NAME.fullmatch(name):
        raise ValueError(
            f"an account name consists of letters, digits and . _ - @, up to {limits.LABEL_TEXT} "
            f"characters; found {name!r}"
        )
    return name.lower()


def with_properties(
    account: Account,
    scopes: Collection[str],
    redirects: Collection[str],
    metadata: Mapping[str, str] | None,
) -> Account:
    """Return the account with other properties.

    Raises:
        TypeError, ValueError: One of them is not valid.
    """
    require_list("scopes", scopes)
    require_list("redirects", redirects)
    for scope in scopes:
        if not SCOPE.fullmatch(scope):
            raise ValueError(f"a scope is a word such as orders:write, found {scope!r}")
    for redirect in redirects:
        check_redirect(redirect)
    changed = msgspec.structs.replace(
        account,
        scopes=tuple(sorted(set(scopes))),
        redirects=tuple(sorted(set(redirects))),
        metadata=dict(sorted((metadata or {}).items())),
    )
    try:
        return msgspec.convert(msgspec.to_builtins(changed), Account)
    except msgspec.ValidationError as error:
        raise ValueError(f"account {account.name!r}: {error}") from error


def require_list(argument: str, values: Collection[str] | None) -> None:
    """Raise a TypeError for a single text. Otherwise each of its characters would be an item."""
    if isinstance(values, str):
        raise TypeError(f"{argument} must be a list of texts, found the text {values!r}")


def check_redirect(url: str) -> None:
    """Raise a ValueError unless a login may return to this URL: https, or http on this machine."""
    parts = urlsplit(url)
    is_local = parts.scheme == "http" and parts.hostname in ("localhost", "127.0.0.1", "::1")
    if not (parts.scheme == "https" or is_local) or not parts.hostname or parts.fragment:
        raise ValueError(
            f"a redirect URL begins with https://, or with http://localhost, found {url!r}"
        )


def can_administrate(account: Account) -> bool:
    """Return whether commands with this account can change the rules."""
    return ADMIN in account.scopes and bool(account.secret) and not account.is_disabled
