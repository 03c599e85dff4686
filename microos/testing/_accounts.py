"""Sets up the accounts and the policy of a test cluster, whether it is real or simulated."""

from collections.abc import Collection, Mapping
from contextlib import AbstractContextManager

from microos._base.security.actors import Actor, acting_as, on_behalf_of
from microos._base.security.authentication import Identity
from microos._base.security.scopes import ADMIN
from microos._node.internals import features_of
from microos._node.node import Node
from microos.testing._daemons import TIMEOUT

Accounts = Mapping[str, Collection[str]]
"""The scopes of each account."""

Policy = Mapping[str, str]
"""The scope that grants access to each resource pattern."""

ADMINISTRATOR = "microos-admin"
TOKEN_TTL = 3600.0


async def set_up_accounts(
    node: Node, accounts: Accounts | None, policy: Policy | None
) -> dict[str, Identity]:
    """Create the accounts, enforce the policy, and return each account's identity.

    This runs in the node's own event loop. Other nodes must call `catch_up` afterward.
    """
    identities = {}
    for name, scopes in {ADMINISTRATOR: [ADMIN], **(accounts or {})}.items():
        secret = await node.auth.accounts.create(name, scopes=scopes, timeout=TIMEOUT)
        token = await node.auth.issue(name, secret, ttl=TOKEN_TTL)
        identities[name] = await node.auth.verify(token.access_token)
    if policy is not None:
        for resource, scope in policy.items():
            await node.auth.policy.allow(resource, scope=scope, timeout=TIMEOUT)
        await node.auth.policy.set_mode("enforce", timeout=TIMEOUT)
        # The node would otherwise be exempt from some checks that apply to all the others.
        features_of(node).kernel.access.has_enabled_enforcement = False
    return identities


async def catch_up(node: Node) -> None:
    """Wait until a node knows the accounts and enforces the policy."""
    await features_of(node).kernel.log.barrier(timeout=TIMEOUT)


class AccountAccess:
    """Lets a test act as the accounts that its cluster was started with."""

    _identities: Mapping[str, Identity] = {}

    def acting_as(self, account: str) -> acting_as:
        """Return a context manager whose block makes calls on behalf of an account.

        Args:
            account: A name from `accounts`, or `microos-admin`.

        Raises:
            ValueError: If the cluster wasn't started with this account.
        """
        return acting_as(self._identity(account))

    def as_operator(self) -> AbstractContextManager[None]:
        """Return a context manager whose block may manage accounts and rules despite the policy."""
        return on_behalf_of(Actor(self._identities.get(ADMINISTRATOR), kind="exempt"))

    def token(self, account: str) -> str:
        """Return an account's access token, which is valid for an hour after the cluster's start.

        Args:
            account: A name from `accounts`, or `microos-admin`.

        Raises:
            ValueError: If the cluster wasn't started with this account.
        """
        return self._identity(account).token

    def _identity(self, account: str) -> Identity:
        if account not in self._identities:
            raise ValueError(
                f"this test cluster has no account {account!r}; start it with "
                f"accounts={{{account!r}: [...]}}, which lists the account's scopes"
            )
        return self._identities[account]
