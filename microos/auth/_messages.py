"""The records and commands of the auth state machine, as stored in the Raft log.

Commands never contain plaintext secrets. Passwords are hashed with Argon2id, generated secrets,
authorization codes and refresh tokens are hashed with SHA-256, and private keys are encrypted with
the cluster secret.
"""

import re
from typing import Annotated, Literal

import msgspec

from microos._base import limits
from microos._base.failures.excerpts import quoted
from microos._base.python.arguments import require_str
from microos._base.security.audit import AuditContext, Number, Text
from microos._base.security.policy import EnforcementMode, Rule
from microos._kernel.consensus.retention import ClockReading

Name = Annotated[str, msgspec.Meta(min_length=1, max_length=limits.LABEL_LENGTH)]
Strings = Annotated[tuple[Text, ...], msgspec.Meta(max_length=limits.ACCOUNT_ITEMS)]
Metadata = Annotated[dict[Name, Text], msgspec.Meta(max_length=limits.ACCOUNT_ITEMS)]
Digest = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
"""A SHA-256 digest or another 32-byte value."""

LogTime = Annotated[int, msgspec.Meta(ge=0)]
"""A Raft log timestamp in microseconds.

It has no upper bound, because a login's expiry time may exceed the maximum timestamp of a Raft log
entry (`raft/messages.py`).
"""

RejectionAction = Literal["reject token", "reject backup", "fetch provider keys"]
"""The audit actions that record bad input or a failure, rather than a change."""

TokenProblem = Literal["forged", "foreign", "expired", "premature", "revoked", "misdirected"]
"""Why a token is invalid, as found in the error's `facts["problem"]`."""

_NAME = re.compile(rf"[A-Za-z0-9._@-]{{1,{limits.LABEL_LENGTH}}}")
"""An account name. Every name that comes from outside goes through `normalize_name`."""


def normalize_name(name: str) -> str:
    """Return the canonical form of an account name, or an empty string if it is invalid.

    The name is validated first, because `str.lower` maps some other characters to ASCII letters,
    such as the Kelvin sign to `k`.
    """
    require_str("name", name)
    return name.lower() if _NAME.fullmatch(name) else ""


def require_name(name: str) -> str:
    """Like `normalize_name`, but raise `ValueError` if the name is invalid."""
    if normalized := normalize_name(name):
        return normalized
    raise ValueError(
        f"an account name must consist of up to {limits.LABEL_LENGTH} letters, digits and "
        f". _ - @, got {quoted(name)}"
    )


class StoredAccount(msgspec.Struct, frozen=True, array_like=True):
    """An account as stored in the Raft log. Applications see an `Account`, without the hash."""

    name: Name
    secret: Text = ""
    """The hash of the account's password or client secret.

    It is empty for a public client, which can obtain tokens only on behalf of the users who log in
    through it.
    """
    scopes: Strings = ()
    """The scopes that the account's own tokens may carry."""
    redirects: Strings = ()
    """The registered redirect URIs. A client needs at least one to use the login flow."""
    metadata: Metadata = {}
    """Custom claims that are copied into the account's tokens."""
    is_user: bool = False
    """Whether the account authenticates on the login page rather than as an OAuth client."""
    is_disabled: bool = False
    version: Number = 0
    """A counter that increases with every change."""
    valid_from: Number = 0
    """Tokens issued before this log revision are invalid."""
    login_scopes: Strings = ()
    """The scopes that this client may request for its users. The client doesn't hold them."""

    def __repr__(self) -> str:
        return f"<Account {self.name}: {' '.join(self.scopes) or 'no scopes'}>"


class SigningKey(msgspec.Struct, frozen=True, array_like=True):
    """A P-256 key pair for signing tokens."""

    id: Name
    public: Annotated[bytes, msgspec.Meta(min_length=64, max_length=64)]
    """The coordinates of the public point."""
    encrypted_key: Annotated[bytes, msgspec.Meta(max_length=256)]
    """The private key, encrypted with the cluster secret."""
    created: Number = 0
    """The key's creation time as Unix time in milliseconds, by the creating node's clock."""
    replaced: LogTime = 0
    """The log time at which a newer key replaced this one, or 0 if this key is current."""
    expires: Annotated[int, msgspec.Meta(ge=0)] = 0
    """When the replaced key stops being valid, as Unix time in milliseconds.

    Log time can't serve this purpose, because the state machine sees it only during a command.
    """


class StoredLogin(msgspec.Struct, frozen=True, array_like=True):
    """A user's session with one OAuth client. It ends at `expires`, or earlier if unused."""

    id: Name
    client: Name
    account: Name
    scopes: Strings
    refresh: Digest
    """The digest of the current refresh token."""
    ends: LogTime
    """When the current refresh token expires."""
    expires: Number
    """When the login expires, as Unix time in milliseconds, so that downtime doesn't extend it."""
    previous: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    """The previous refresh token's digest, which is accepted once more until `previous_ends`."""
    previous_ends: LogTime = 0
    refreshed: int = 0
    """When the current refresh token was issued, as Unix time in milliseconds."""


class AuthorizationCode(msgspec.Struct, frozen=True, array_like=True):
    """A single-use code that a client exchanges for tokens."""

    digest: Digest
    client: Name
    account: Name
    scopes: Strings
    redirect: Text
    challenge: Text
    """The PKCE code challenge (S256)."""
    ends: LogTime = 0
    login: str = ""
    """The ID of the login that the code was exchanged for. Reusing the code revokes that login."""
    valid_from: Number = 0
    """The user's `valid_from`, as seen by the node that checked the password."""
    issued: int = 0
    """When the code was issued, as Unix time in milliseconds."""


# Commands.


class CreateAccount(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Create an account, provided that its name is not taken."""

    audit_context: AuditContext
    account: StoredAccount


class UpdateAccount(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Replace an account, provided that its version is unchanged."""

    audit_context: AuditContext
    account: StoredAccount
    """The account's new state. Its `version` must match the currently stored version."""
    ends_tokens: bool = False
    """Whether to invalidate the account's tokens and logins."""


class DeleteAccount(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Delete an account, and invalidate its tokens and logins."""

    audit_context: AuditContext
    name: Name


class AddSigningKey(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Make a new signing key the current one."""

    audit_context: AuditContext
    key: SigningKey
    after: Text
    """The ID of the key to replace. If that key is no longer current, the command has no effect."""
    invalidates: bool = False
    """Whether to remove all other keys immediately, regardless of `after`."""
    obsolete: Annotated[tuple[Name, ...], msgspec.Meta(max_length=limits.SIGNING_KEYS_MAX)] = ()
    """The IDs of keys whose cluster secret is no longer in use. They are removed to make room."""


class AddRule(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Add a rule, unless an identical one exists."""

    audit_context: AuditContext
    rule: Rule


class RemoveRule(msgspec.Struct, frozen=True, array_like=True, tag=6):
    audit_context: AuditContext
    number: Number


class SetPolicyMode(msgspec.Struct, frozen=True, array_like=True, tag=7):
    audit_context: AuditContext
    mode: EnforcementMode


class IssueCode(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Store the authorization code for a user who has just logged in."""

    audit_context: AuditContext
    code: AuthorizationCode
    is_dated: bool = True
    """Whether the wall clock can expire the code too. In formats 1 and 2, only log time could."""


class ExchangeCode(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Exchange an authorization code for a new login."""

    audit_context: AuditContext
    digest: Digest
    """The digest of the code."""
    client: Name
    redirect: Text
    challenge: Text
    """The PKCE challenge, recomputed from the verifier that the client sent."""
    login: Name
    """The ID of the new login."""
    refresh: Digest
    expires: Number = (1 << 62) - 1
    """When the login expires, as Unix time in milliseconds."""
    is_dated: bool = True
    """As in `IssueCode`, for the refresh token."""


class RefreshLogin(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Rotate a refresh token. Reusing an old token revokes the login, except for one retry."""

    audit_context: AuditContext
    client: Name
    login: Name
    refresh: Digest
    next: Digest
    is_dated: bool = True
    """As in `IssueCode`, for the next refresh token."""


class RevokeAccess(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """Revoke an access token, or a login with all of its tokens."""

    audit_context: AuditContext
    id: Name
    account: Text = ""
    """The token's account, for the audit trail."""


class Rejection(msgspec.Struct, frozen=True, array_like=True):
    """The latest of `count` similar rejections."""

    action: RejectionAction
    target: Annotated[str, msgspec.Meta(max_length=limits.REJECTION_TEXT_LENGTH)]
    details: Annotated[str, msgspec.Meta(max_length=limits.REJECTION_TEXT_LENGTH)]
    count: Annotated[int, msgspec.Meta(ge=1, le=limits.REJECTION_COUNT_MAX)] = 1


class RecordRejection(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """Add an audit record, and change nothing else."""

    audit_context: AuditContext
    rejection: Rejection


class ExpireCredentials(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """Remove expired codes, logins, revocations and keys, although nobody logs in."""

    reading: ClockReading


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
    | RecordRejection
)


class AuthCommandApplied(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The command was applied."""

    number: int = 0
    """The account's new version, or the rule's number."""


class LoginGranted(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The result of `ExchangeCode` and `RefreshLogin`."""

    login: StoredLogin


AuthResult = AuthCommandApplied | LoginGranted


class AuthStateChanged(msgspec.Struct, frozen=True):
    """The rules have changed, or previously valid tokens may have been invalidated."""
