"""The internal driver for `auth`, which applies the replicated accounts and rules to this node.

The `Authorizer` (`_base/security/authorizer.py`) makes every authorization decision, but belongs to
a lower layer and can't import this package. This driver therefore provides it with the current
rules, a `TokenAuthority` and the service account's token.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from microos._base.security.authentication import (
    PEERING_TOKEN_PREFIX,
    Identity,
    TokenAuthority,
    TokenRecipient,
)
from microos._kernel.execution.handle import Handle
from microos._kernel.kernel import Kernel
from microos.auth import _tokens as tokens
from microos.auth._issuer import TokenIssuer
from microos.auth._log import TIMEOUT, AuthLog
from microos.auth._own_token import ServiceToken
from microos.auth._peers import PeerAccounts
from microos.auth._secrets import SecretChecker
from microos.errors import MicroosError, UnauthorizedError

if TYPE_CHECKING:
    from microos.auth._oidc import ExternalProvider


class AccountAuthority(TokenAuthority):
    """Answers the authorizer's questions from the cluster's accounts and the external provider."""

    def __init__(
        self, kernel: Kernel, issuer: TokenIssuer, own_token: ServiceToken, peers: PeerAccounts
    ) -> None:
        self._kernel = kernel
        self._issuer = issuer
        self._own_token = own_token
        self._peers = peers

    def cached_identity(self, token: str) -> Identity | None:
        """Threads: any."""
        provider = self._issuer.provider
        if provider is not None:
            identity = provider.cached_identity(token)
            if identity is not None:
                return identity
        return self._issuer.tokens.cached_identity(token) or self._peers.verified.get(token)

    async def verify(self, token: str, recipient: TokenRecipient | None) -> Identity:
        if token.startswith(PEERING_TOKEN_PREFIX):
            return await self._peers.verify(token, recipient)
        return await self._issuer.verify(token, recipient)

    async def require_state(self) -> None:
        await self._kernel.readiness.require_state()

    async def load_policy(self, timeout: float) -> None:
        await self._kernel.log.barrier(timeout=timeout)
        self._kernel.access.is_known = True

    async def wait_for_token(self, timeout: float) -> None:
        await self._own_token.wait_tried(timeout)

    async def renewed(self, rejected: str, deadline: float) -> str:
        if not self._kernel.access.has_account:
            return ""
        return await self._own_token.renewed(rejected, deadline)


class AuthDriver(Handle):
    """Owns the components behind `node.auth`.

    Args:
        services: The names of this process's services.
        deregister_owner: Removes an account's registered instances, within a timeout.
    """

    def __init__(
        self,
        kernel: Kernel,
        services: Sequence[str],
        deregister_owner: Callable[[str, float], Awaitable[None]],
    ) -> None:
        self._kernel = kernel
        self._access = kernel.access
        self.deregister_owner = deregister_owner

        self.log = AuthLog(kernel)
        self.secrets = SecretChecker(kernel, self.log)
        self.peers = PeerAccounts(self.log, kernel.node_id)
        self.issuer = TokenIssuer(kernel, self.log, services)
        self.rejections = self.issuer.rejections
        self.own_token = ServiceToken(kernel, self.log, self.secrets, self.issuer)
        if kernel.settings.oidc.issuer:
            self.issuer.provider = self._create_provider()

        # Let the authorizer ask us about tokens, and keep it up to date as accounts and rules
        # change.
        self._authority = AccountAuthority(kernel, self.issuer, self.own_token, self.peers)
        kernel.access.register_authority(self._authority)
        kernel.state_machines.register(self.log.state_machine, self._on_event)

        kernel.readiness.on_state(self._on_state)
        kernel.tasks.on_start(self._run)

    def _create_provider(self) -> ExternalProvider:
        """Create the verifier for the tokens of the external provider (`oidc.issuer`)."""
        from microos.auth._oidc import ExternalProvider  # It loads an HTTP client.

        return ExternalProvider(self._kernel, self.rejections, on_keys_changed=self._apply_changes)

    def new_secret(self) -> str:
        """Return a random 256-bit secret."""
        return tokens.base64url(self._kernel.runtime.entropy(32))

    def _on_state(self) -> None:
        self._access.is_known = True

    def _on_event(self, event: object) -> None:
        self._apply_changes()
        if self.log.retention is not None:
            self.log.retention.applied()

    def _apply_changes(self) -> None:
        """Apply changed accounts, keys and rules, even to streams that are already open."""
        self.issuer.tokens.changed()
        self.peers.verified.clear()
        self._access.replace(self.log.state_machine.rules.values(), self.log.state_machine.mode)
        self._drop_invalid_tokens()

    def _drop_invalid_tokens(self) -> None:
        """Replace this node's token, and end open streams, if their tokens are no longer valid."""
        self.own_token.revalidate()
        provider = self.issuer.provider
        for end_stream, token in tuple(self._access.streams.items()):
            try:
                if provider is not None and provider.is_issuer_of(token):
                    provider.verify_offline(token)
                else:
                    self.issuer.tokens.verify(token)
            except UnauthorizedError:
                end_stream()

    async def _run(self) -> None:
        """Load the stored rules, then keep the service account's token valid."""
        self._apply_changes()
        has_account = bool(self._kernel.settings.auth.client_id)
        if has_account or not self._access.is_known:
            with suppress(MicroosError):
                await self._authority.load_policy(TIMEOUT)
        if has_account:
            await self.own_token.run()
        else:
            self.own_token.has_tried.set()
