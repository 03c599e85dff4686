"""The records and commands of the accounts, as the log contains them.

A command contains no secret: passwords and client secrets as Argon2id hashes, codes and refresh
tokens as SHA-256, private keys sealed with the cluster secret.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from microos._base import limits
from microos._security.access import AuditContext, Mode, Number, Rule, Text

Name = Annotated[str, msgspec.Meta(min_length=1, max_length=limits.LABEL_LENGTH)]
Strings = Annotated[tuple[Text, ...], msgspec.Meta(max_length=limits.ACCOUNT_ITEMS)]
Metadata = Annotated[dict[Name, Text], msgspec.Meta(max_length=limits.ACCOUNT_ITEMS)]
Digest = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
"""SHA-256 of a secret text."""

LogTime = Annotated[int, msgspec.Meta(ge=0)]
"""[µs]. The end of a login may lie after the latest time of an entry (`raft/messages.py`)."""


class StoredAccount(msgspec.Struct, frozen=True, array_like=True):
    """An account as the log stores it. Applications get an `Account`, which omits the hash."""

    name: Name
    secret: Text = ""
    """The hash of its password or client secret. Empty: it has none. Then it gets tokens only for
    users who log in with it."""
    scopes: Strings = ()
    """The scopes that its tokens may have."""
    redirects: Strings = ()
    """The URLs to which a login may return. A program without any cannot use logins."""
    metadata: Metadata = {}
    """Copied into its tokens."""
    is_user: bool = False
    """Whether it logs in on the login page, and not as a client."""
    is_disabled: bool = False
    version: Number = 0
    """Number of its changes."""
    valid_from: Number = 0
    """Tokens that were issued at an earlier revision of the log are void."""

    def __repr__(self) -> str:
        return f"<Account {self.name}: {' '.join(self.scopes) or 'no scopes'}>"


class SigningKey(msgspec.Struct, frozen=True, array_like=True):
    """A key that signs tokens."""

    id: Name
    public: Digest
    sealed: Annotated[bytes, msgspec.Meta(max_length=256)]
    """Its private half, sealed with the cluster secret."""
    created: Number = 0
    """On the clock of the node that made it [ms since 1970]."""
    replaced: LogTime = 0
    """When a newer key replaced it; 0: it signs."""


class StoredLogin(msgspec.Struct, frozen=True, array_like=True):
    """A user who has logged in with a program. It ends when its refresh token is not used."""

    id: Name
    client: Name
    account: Name
    scopes: Strings
    refresh: Digest
    """Of the refresh token that is valid now."""
    ends: LogTime
    previous: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    """Of the refresh token before it, which is accepted once more until `previous_ends`."""
    previous_ends: LogTime = 0


class AuthorizationCode(msgspec.Struct, frozen=True, array_like=True):
    """An authorization code: a program exchanges it for tokens, once."""

    digest: Digest
    client: Name
    account: Name
    scopes: Strings
    redirect: Text
    challenge: Text
    """Of PKCE, S256."""
    ends: LogTime = 0
    login: str = ""
    """The login that it has started. A second use ends it."""
    valid_from: Number = 0
    """Of the user's account, on the node that has checked the password."""


# Commands.


class CreateAccount(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Create an account. Its name must be free."""

    about: AuditContext
    account: StoredAccount


class UpdateAccount(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Replace an account of a certain version."""

    about: AuditContext
    account: StoredAccount
    """`version` is the version that it replaces."""
    ends_tokens: bool = False
    """Whether its tokens and logins end."""


class DeleteAccount(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Delete an account, and end its tokens and logins."""

    about: AuditContext
    name: Name


class AddSigningKey(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Sign with a new key."""

    about: AuditContext
    key: SigningKey
    after: Text
    """The id of the key that it replaces. If there is a newer one, nothing changes."""


class AddRule(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Add a rule, unless there is an equal one."""

    about: AuditContext
    rule: Rule


class RemoveRule(msgspec.Struct, frozen=True, array_like=True, tag=6):
    about: AuditContext
    number: Number


class SetPolicyMode(msgspec.Struct, frozen=True, array_like=True, tag=7):
    about: AuditContext
    mode: Mode


class IssueCode(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """A user has logged in: store the code that the program will exchange."""

    about: AuditContext
    code: AuthorizationCode


class ExchangeCode(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Exchange a code for a login."""

    about: AuditContext
    digest: Digest
    """Of the code."""
    client: Name
    redirect: Text
    challenge: Text
    """Computed from the verifier that the program sent."""
    login: Name
    """The id of the new login."""
    refresh: Digest


class RefreshLogin(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Replace a refresh token by a new one. Using an old one ends the login, but the last use can
    be repeated once."""

    about: AuditContext
    client: Name
    login: Name
    refresh: Digest
    next: Digest


class RevokeAccess(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """End an access token, or a login with all its tokens."""

    about: AuditContext
    id: Name
    account: Text = ""
    """For the audit."""


AuthCommand = (
    CreateAccount
    | UpdateAccount
    | DeleteAccount
    | AddSigningKey
    | AddRule
    | RemoveRule
    | SetPolicyMode
    | IssueCode
    | ExchangeCode
    | RefreshLogin
    | RevokeAccess
)


class AuthCommandApplied(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The command was applied."""

    number: int = 0
    """The new version of an account, or the number of a rule."""


class LoginGranted(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The result of `ExchangeCode` and `RefreshLogin`."""

    login: StoredLogin


AuthResult = AuthCommandApplied | LoginGranted


class AuthStateChanged(msgspec.Struct, frozen=True):
    """Tokens that were valid may now be void, or rules have changed."""
