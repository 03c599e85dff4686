"""The identity that a token establishes, and the calls for which the token is valid.

A callee sees the token of every call that it receives, so a service's own token is *bound* to the
calling node. Only a request that arrives on that node's connection can present such a token.

Threads: any.
"""

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from microos._base.security.scopes import EXPORT_SERVICE
from microos.errors import UnauthorizedError

PEERING_TOKEN_PREFIX = "peering:"
"""The start of a peering token, which is `peering:NODE_ID:ACCOUNT` (`auth/_peers.py`)."""

PEERING_CALLER = "peering "
"""Followed by its account's name, this is how another cluster is named as a caller."""

EXTERNAL_PREFIX = "oidc:"
"""The prefix of names that an external provider vouches for. No account name has a colon."""

LEEWAY = 30.0
"""Seconds for which an expired token is still accepted, to allow for clock skew."""


class Identity(msgspec.Struct, frozen=True):
    """An authenticated account, as established by a valid token.

    `node.auth.verify` returns an identity, and a handler can obtain its caller's identity from
    `microos.auth.current_identity()`. The `repr` omits the token, so identities are safe to log.

    Example:
        >>> identity = microos.auth.Identity("ann", frozenset({"orders:read"}))
        >>> identity
        <Identity ann: orders:read>
        >>> "orders:write" in identity.scopes
        False
    """

    name: str
    """The account name, or `oidc:SUBJECT` for a user or client of the external provider."""
    scopes: frozenset[str]
    """The scopes that the token grants."""
    client: str = ""
    """The account name of the client application that the user logged in through.

    For a service account, this is the service's own name.
    """
    audience: frozenset[str] = frozenset()
    """The services that the token may be sent to. If empty, it is valid throughout the cluster."""
    expires: float = float("inf")
    """When the token expires, in Unix time."""
    metadata: Mapping[str, str] = {}
    """The account's metadata."""
    token: str = ""
    """The raw token. Unless it has a `holder`, a handler's own calls forward it."""
    held: frozenset[str] = frozenset()
    """All of the account's scopes, including those that this token doesn't grant.

    Deny rules match against this set, so that an account can't evade a rule by requesting a token
    with fewer scopes.
    """
    holder: str = ""
    """The ID of the only node that can use the token, or an empty string if any bearer can."""
    is_service: bool = False
    """Whether the holder is calling with a service's account, rather than with a user's."""
    cluster: str = ""
    """The label and ID of the cluster that verified the token. No other cluster is sent it."""

    def __repr__(self) -> str:
        return f"<Identity {self.name}: {' '.join(sorted(self.scopes)) or 'no scopes'}>"


class TokenRecipient(NamedTuple):
    """The call with which a token has arrived."""

    sender: str
    """The ID of the calling node, taken from the connection."""
    endpoint: str

    def accepts(self, identity: Identity) -> bool:
        """Return whether a valid token is meant for this call."""
        service, _, _ = self.endpoint.rpartition(".")
        if identity.token.startswith(PEERING_TOKEN_PREFIX):
            return identity.holder == self.sender and EXPORT_SERVICE + service in identity.scopes
        if identity.holder:
            return identity.holder == self.sender
        return not identity.audience or service in identity.audience


class TokenAuthority:
    """What the `Authorizer` needs from the accounts, which belong to a higher layer.

    `auth/_driver.py` registers a subclass. This class behaves as if there were no accounts.
    """

    def cached_identity(self, token: str) -> Identity | None:
        """Look up a token that has already been verified, wherever it is meant to go."""
        return None

    async def verify(self, token: str, recipient: TokenRecipient | None) -> Identity:
        """Verify a token and return its identity."""
        raise UnauthorizedError("this application cannot verify tokens", reason="unauthenticated")

    async def require_state(self) -> None:
        """Raise `NoQuorumError` unless the node has the replicated state, even a stale copy."""

    async def load_policy(self, timeout: float) -> None:
        """Fetch the latest policy, or raise `NoQuorumError`."""

    async def wait_for_token(self, timeout: float) -> None:
        """Wait for the first attempt to obtain the token of this service's account."""

    async def renewed(self, rejected: str, deadline: float) -> str:
        """Wait for this service to renew a rejected token.

        Return the new token, or an empty string if none is available by the deadline.
        """
        return ""
