"""The accounts of other clusters, which have export scopes and can do nothing else.

Such an account can't log in (`_secrets.py`), so it never holds a token that some route might accept
from "any account". It sends its secret with each request instead. The node that has checked the
secret then tells the callee the account's name, in a *peering token*. That needs no signature,
because it is only accepted on a connection from that node, and nodes trust each other.
"""

from msgspec.structs import replace

from microos._base import limits
from microos._base.security.authentication import PEERING_TOKEN_PREFIX, Identity, TokenRecipient
from microos._base.security.scopes import EXPORT_PREFIX
from microos.auth._log import AuthLog
from microos.auth._messages import StoredAccount
from microos.auth._passwords import matches_generated
from microos.errors import UnauthorizedError


def is_peer(account: StoredAccount) -> bool:
    return any(scope.startswith(EXPORT_PREFIX) for scope in account.scopes)


class PeerAccounts:
    """Authenticates other clusters, and the calls that nodes make for them."""

    def __init__(self, log: AuthLog, node_id: str) -> None:
        self._log = log
        self._node_id = node_id
        self.verified: dict[str, Identity] = {}
        """The identities of peering tokens. This is cleared whenever the accounts change."""

    def authenticate(self, name: str, secret: str) -> Identity | None:
        """Return the identity with which to make an account's calls, or None. Thread-safe."""
        account = self._log.state_machine.accounts.get(name)
        # The secret is a generated one, so it needs neither a slow hash nor a limit on guesses.
        if not matches_generated(secret, "" if account is None else account.secret):
            return None
        return self._identity(name, self._node_id)

    def is_current(self, identity: Identity) -> bool:
        """Return whether a result of `authenticate` still holds."""
        return identity == self._identity(identity.name, self._node_id)

    async def verify(self, token: str, recipient: TokenRecipient | None) -> Identity:
        """Return the identity of a peering token, for the rules. A handler never sees it."""
        holder, _, name = token.removeprefix(PEERING_TOKEN_PREFIX).partition(":")

        def accepted() -> Identity | None:
            identity = self._identity(name, holder)
            if identity is None or recipient is None:
                return None
            identity = replace(identity, holder=holder)
            return identity if recipient.accepts(identity) else None

        if recipient is not None and recipient.sender == holder and accepted() is None:
            await self._log.catch_up()  # The export may just have been made.
        identity = accepted()
        if identity is None:
            raise UnauthorizedError("invalid token: the export has ended", reason="unauthenticated")

        if len(self.verified) >= limits.DECISIONS_MAX:
            self.verified.clear()
        self.verified[token] = identity
        return identity

    def _identity(self, name: str, node_id: str) -> Identity | None:
        account = self._log.state_machine.accounts.get(name)
        if account is None or account.is_disabled or not is_peer(account):
            return None
        scopes = frozenset([each for each in account.scopes if each.startswith(EXPORT_PREFIX)])
        token = f"{PEERING_TOKEN_PREFIX}{node_id}:{name}"
        held = frozenset(account.scopes)
        return Identity(name, scopes, name, metadata=account.metadata, token=token, held=held)
