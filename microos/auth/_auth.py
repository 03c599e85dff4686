"""`node.auth`: authentication with access tokens, and the entry point to the rest of the package.

    secret = await node.auth.accounts.create("billing", scopes=["orders:read"])
    token = await node.auth.issue("billing", secret)
    await node.auth.policy.allow("orders.*", source="web")

Accounts and public keys are replicated to every node, so any node can issue and verify tokens
locally. Only logins, revocations and changes to accounts or rules go through the Raft log.

If a service is configured with a service account (`auth.client_id`), its token is renewed
automatically, and outgoing calls carry a copy that only this node can use. Calls made on behalf of
a user carry the user's token instead.
"""

from collections.abc import Collection
from typing import Any, NamedTuple

from microos._base.python.arguments import require_seconds, require_str
from microos._base.security.audit import AuditRecord, newest_first
from microos._base.security.authentication import Identity
from microos._base.security.scopes import ADMIN, ADMIN_READ
from microos._kernel.execution.handle import Handle, any_thread
from microos._kernel.kernel import Kernel
from microos.auth import _tokens as tokens
from microos.auth._accounts import Accounts, is_administrator, require_list
from microos.auth._driver import AuthDriver
from microos.auth._issuer import Token
from microos.auth._log import TIMEOUT
from microos.auth._logins import Logins, login_of
from microos.auth._messages import RevokeAccess
from microos.auth._policy import AccessPolicy
from microos.auth._secrets import AccountCredentials
from microos.errors import RejectedError, UnauthorizedError


class _RevocationTarget(NamedTuple):
    """What revoking a token puts an end to."""

    id: str
    """The ID of the token's login, or of the token itself if it isn't part of a login."""
    account: str
    client: str
    """The OAuth client to which the token was issued."""


class Auth(Handle):
    """Issues, verifies and revokes JWT access tokens (RFC 9068).

    Don't instantiate this class; use `node.auth`. Token support requires the
    `auth` extra and a cluster secret. If `revoke` or `rotate` is cancelled, it may or may not take
    effect; the other methods are always safe to cancel.

    Example:
        >>> settings = microos.Settings.local(secret=microos.auth.generate_secret())
        >>> async with microos.aio.open(settings=settings) as node:
        ...     secret = await node.auth.accounts.create("billing", scopes=["orders:read"])
        ...     token = await node.auth.issue("billing", secret)
        ...     identity = await node.auth.verify(token.access_token)
        >>> identity.name, sorted(identity.scopes)
        ('billing', ['orders:read'])
    """

    accounts: Accounts
    """The accounts of users and services."""
    policy: AccessPolicy
    """The authorization rules."""
    logins: Logins
    """The steps of an OAuth 2 login."""

    def __init__(self, kernel: Kernel, driver: AuthDriver) -> None:
        self._kernel = kernel
        self._log = driver.log
        self._state_machine = driver.log.state_machine
        self._issuer = driver.issuer
        self._secrets = driver.secrets
        self._own_token = driver.own_token

        self.accounts = Accounts(kernel, driver)
        self.policy = AccessPolicy(kernel, driver, self.accounts)
        self.logins = Logins(kernel, driver, self.accounts)

    async def issue(
        self,
        name: str,
        secret: str,
        *,
        scopes: Collection[str] | None = None,
        audience: Collection[str] = (),
        ttl: float | None = None,
        address: str | None = None,
        user: bool | None = None,
        issuer: str = "",
    ) -> Token:
        """Authenticate an account with its secret, and return an access token for it.

        Args:
            name: The account's name.
            secret: The account's password or client secret.
            scopes: A subset of the account's scopes; all of them by default.
            audience: The services that may accept the token; any service by default.
            ttl: Seconds until the token expires, from 1 to 3600; `auth.token_ttl` by default.
            address: The client's IP address, for rate limiting as in `accounts.authenticate`. By
                default, that of the current web request.
            user: The acceptable kind of account, as in `accounts.authenticate`; any by default.
            issuer: The authorization server URL to use as the token's `iss` claim; `issuer()` by
                default. Every node accepts the token regardless of this value.

        Raises:
            TypeError, ValueError: If an argument is invalid.
            UnauthorizedError: If the name or the secret is wrong (`invalid_client`), or the account
                lacks a requested scope (`invalid_scope`).
            OverloadedError: If there have been too many failed attempts (`rate_limit`).
            RejectedError: If the cluster has no secret.
            NoQuorumError: If this node has been partitioned for longer than the maximum token TTL,
                and so cannot tell whether the account still exists.
        """
        require_str("name", name)
        require_list("scopes", scopes)
        require_list("audience", audience)
        if ttl is not None and not ttl >= 1.0:  # Unlike `ttl < 1.0`, this also rejects NaN.
            raise ValueError(f"ttl must be at least 1 s, got {ttl!r}")

        address = self._secrets.client_address(address)
        credentials = AccountCredentials(name, secret, address, is_user=user)
        account = await self._secrets.authenticate(credentials)
        return await self._issuer.issue(account, scopes, audience=audience, ttl=ttl, issuer=issuer)

    async def verify(self, token: str) -> Identity:
        """Verify an access token and return the identity that it proves.

        This method performs I/O only if the token is newer than this node's replica of the
        accounts and keys.

        Args:
            token: The encoded JWT, without a `Bearer` prefix.

        Raises:
            UnauthorizedError: If the token is invalid (`unauthenticated`). The message says why,
                and `facts["problem"]` is `forged`, `foreign`, `expired`, `premature`, `revoked` or
                `misdirected`. The rejection is recorded in the audit log.
            UnavailableError: If the token comes from the external provider (`oidc.issuer`), and the
                key that signed it can't be downloaded (`provider`).
            NoQuorumError: If this node has never joined the cluster.
        """
        return await self._issuer.verify(token)

    async def introspect(self, token: str) -> Identity | None:
        """Return a token's identity, or None if the token is invalid (RFC 7662).

        Unlike `verify`, this method accepts a token that is meant for other services, so don't use
        it to authenticate a request. A token that is bound to a node counts as invalid.

        Args:
            token: The encoded JWT, without a `Bearer` prefix.
        """
        try:
            identity = await self._issuer.inspect(token)
        except UnauthorizedError:
            return None
        # `revoke` relies on this too, or a callee could revoke the token of its caller.
        return None if identity.holder else identity

    async def revoke(
        self,
        token: str,
        *,
        client: str | None = None,
        secret: str | None = None,
        address: str | None = None,
        timeout: float = TIMEOUT,
    ) -> None:
        """Revoke an access or refresh token, together with all other tokens from the same login.

        Every node rejects the revoked tokens within about a second.

        Args:
            token: The token to revoke. Invalid tokens are ignored.
            client: The account of the OAuth client that requests the revocation. A client needs the
                `microos:admin` scope to revoke another client's tokens. By default, any token can
                be revoked.
            secret: The client's secret, as for `logins.exchange`.
            address: The client's IP address, for rate limiting as in `accounts.authenticate`.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Raises:
            UnauthorizedError: If the token belongs to another client (`unauthorized_client`), or
                the client's secret is wrong (`invalid_client`).
            RejectedError: If the token comes from the external provider (`oidc.issuer`).
        """
        require_seconds("timeout", timeout)
        if client is None:
            requester = None  # The application itself is asking, and may revoke any token.
        else:
            address = self._secrets.client_address(address)
            credentials = AccountCredentials(client, secret, address, is_user=False)
            requester = await self._secrets.identify(credentials)  # An OAuth client's name.

        self._reject_external_token(token)
        target = await self._revocation_target(token)
        if target is None:
            return
        if requester is not None:
            self._require_may_revoke(requester, target)

        context = self._log.audit_context(requester or "")
        await self._log.submit(RevokeAccess(context, target.id, target.account), timeout)

    def _reject_external_token(self, token: str) -> None:
        provider = self._issuer.provider
        if provider is not None and provider.is_issuer_of(token):
            raise RejectedError(
                f"the token was issued by {provider.settings.issuer}, so the cluster cannot revoke "
                "it; end the session at the provider, and the token will stop working when it "
                "expires"
            )

    def _require_may_revoke(self, requester: str, target: _RevocationTarget) -> None:
        """Let an OAuth client revoke its own tokens, and an administrator those of any client."""
        if requester == target.client:
            return
        account = self._state_machine.accounts.get(requester)
        # The admin scope alone isn't enough, because anyone can claim to be a public client.
        # `is_administrator` also requires the account to have a secret.
        if account is None or not is_administrator(account):
            raise UnauthorizedError(
                f"the token was issued to {target.client!r}, not to {requester!r}",
                reason="unauthorized_client",
            )

    async def _revocation_target(self, token: str) -> _RevocationTarget | None:
        """Look up an access token or a refresh token, and return None if it is invalid."""
        login_id = login_of(token)
        if login_id is None:  # It isn't a refresh token.
            identity = await self.introspect(token)
            if identity is None:
                return None
            claims = tokens.claims_of(token)
            id = claims.get("sid") or claims["jti"]
            return _RevocationTarget(id, identity.name, identity.client)

        if login_id not in self._state_machine.logins:
            await self._log.catch_up()  # The user may just have logged in on another node.
        login = self._state_machine.logins.get(login_id)
        if login is None:
            return None
        return _RevocationTarget(login_id, login.account, login.client)

    async def token(self, *, timeout: float = TIMEOUT) -> str:
        """Return the access token of this node's service account (`auth.client_id`).

        This is a bearer token with the account's scopes, for use with the HTTP API. Calls never
        reveal it. For any other recipient, `issue` a token with an `audience` instead.

        Args:
            timeout: Seconds to wait if there is no valid token yet. Defaults to 5.

        Raises:
            RejectedError: If no service account is configured.
            UnavailableError: If no token could be obtained in time; the message says why.
        """
        require_seconds("timeout", timeout)
        return await self._own_token.get(timeout)

    def issuer(self) -> str:
        """Return the default `iss` claim: `auth.issuer`, or else the cluster's label and ID."""
        return self._issuer.name()

    def keys(self) -> dict[str, Any]:
        """Return the public signing keys as a JWK set (RFC 7517), for external verifiers."""
        return tokens.key_set(self._state_machine, self._kernel.runtime.clock.wall())

    async def rotate(self, *, invalidate: bool = False, timeout: float = TIMEOUT) -> None:
        """Rotate the signing key. Tokens signed with the old key remain valid until they expire.

        The key is also rotated automatically every 30 days.

        Args:
            invalidate: Whether to invalidate all earlier keys immediately, along with every access
                token that they signed. Use this if a key may have leaked. Defaults to false.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.
        """
        require_seconds("timeout", timeout)
        self._kernel.access.require_scope("token.rotate", ADMIN)
        await self._issuer.rotate(timeout, invalidate=invalidate)

    @any_thread
    def audit(self, *, limit: int = 100) -> tuple[AuditRecord, ...]:
        """Return recent audit records, newest first.

        They cover logins, rejected tokens, backups, forced lock releases, and changes to accounts,
        rules and keys. Every node holds a replica, so this method does no I/O.

        Args:
            limit: The maximum number of records to return. Defaults to 100.
        """
        self._kernel.access.require_scope("audit", ADMIN_READ)
        trails = [
            self._state_machine.audit,
            self._state_machine.login_audit,
            *self._state_machine.rejections.values(),
            *(trail() for trail in self._kernel.state_machines.audit_trails),
        ]
        return newest_first(trails, limit)
