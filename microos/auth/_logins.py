"""`node.auth.logins`: the OAuth 2 authorization code flow, with refresh token rotation.

`http/_oauth.py` serves this flow over HTTP, and `_machine.py` holds its replicated state.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

import msgspec

from microos._base.handle import Handle
from microos._cluster.kernel import Kernel
from microos.auth import _tokens as tokens
from microos.auth._accounts import Accounts
from microos.auth._driver import AuthDriver
from microos.auth._issuer import Token
from microos.auth._log import TIMEOUT
from microos.auth._messages import (
    AuthorizationCode,
    ExchangeCode,
    IssueCode,
    LoginGranted,
    RefreshLogin,
)
from microos.errors import NoQuorumError, UnauthorizedError


class Logins(Handle):
    """The steps of the OAuth 2 authorization code flow, available as `node.auth.logins`.

    You need these methods only if you build your own login page. Don't instantiate this class. Each
    step goes through the Raft log and can raise `NoQuorumError`, `UncertainError` or
    `OverloadedError`. If a step is cancelled, it may or may not take effect.

    Example:
        >>> verifier = "dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk"  # From RFC 7636.
        >>> challenge = "E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM"
        >>> uri = "https://shop.example/callback"
        >>> settings = microos.Settings.local(secret=microos.auth.generate_secret())
        >>> async with microos.aio.open(settings=settings) as node:
        ...     _ = await node.auth.accounts.create("shop", redirects=[uri])
        ...     _ = await node.auth.accounts.create("ann", user=True, scopes=["orders:read"])
        ...     code = await node.auth.logins.authorize(
        ...         "shop", "ann", scopes=["orders:read"], redirect=uri, challenge=challenge
        ...     )
        ...     await node.auth.logins.exchange("shop", code, redirect=uri, verifier=verifier)
        <Token for 900 s: orders:read>
    """

    def __init__(self, kernel: Kernel, driver: AuthDriver, accounts: Accounts) -> None:
        self._kernel = kernel
        self._driver = driver
        self._log = driver.log
        self._machine = driver.log.machine
        self._accounts = accounts

    async def authorize(
        self,
        client: str,
        name: str,
        *,
        scopes: Collection[str],
        redirect: str,
        challenge: str,
        timeout: float = TIMEOUT,
    ) -> str:
        """Return an authorization code for a user whom you have already authenticated.

        Args:
            client: The account name of the OAuth client.
            name: The account name of the user.
            scopes: The requested scopes. Any scopes that the user lacks are omitted.
            redirect: The redirect URI, which the client must repeat in `exchange`.
            challenge: The PKCE code challenge, computed with S256.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Raises:
            ConflictError: If the user has no account (`absent`).
            UnauthorizedError: If the user's account was changed concurrently (`invalid_grant`).
        """
        user, code = self._accounts._stored(name), self._driver.new_secret()
        granted = tuple(scope for scope in dict.fromkeys(scopes) if scope in user.scopes)
        record = AuthorizationCode(
            tokens.digest(code),
            client,
            user.name,
            granted,
            redirect,
            challenge,
            valid_from=user.valid_from,
        )
        await self._log.submit(IssueCode(self._log.audit_context(user.name), record), timeout)
        return code

    async def exchange(
        self,
        client: str,
        code: str,
        *,
        redirect: str,
        verifier: str,
        issuer: str = "",
        timeout: float = TIMEOUT,
    ) -> Token:
        """Redeem an authorization code, and return an access token with a refresh token.

        Args:
            client: The account name of the OAuth client.
            code: The code from `authorize`. Reusing a code revokes the login that it created.
            redirect: The redirect URI that was passed to `authorize`.
            verifier: The PKCE code verifier.
            issuer: The `iss` claim, as for `Auth.issue`.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Raises:
            UnauthorizedError: If the code is not valid for this client (`invalid_grant`).
        """
        digest = tokens.digest(code)
        await self._require_known(lambda: digest in self._machine.codes, "code")
        refresh = f"{self._kernel.runtime.entropy(12).hex()}.{self._driver.new_secret()}"
        login = login_of(refresh)
        assert login is not None
        command = ExchangeCode(
            self._log.audit_context(client),
            digest,
            client,
            redirect,
            tokens.challenge_of(verifier),
            login,
            tokens.digest(refresh),
        )
        return await self._grant(command, refresh, issuer, timeout)

    async def refresh(
        self, client: str, token: str, *, issuer: str = "", timeout: float = TIMEOUT
    ) -> Token:
        """Redeem a refresh token, and return a new access token and refresh token.

        Args:
            client: The account name of the OAuth client.
            token: The current refresh token. Reusing an old token revokes the login, except for a
                single retry within ten seconds.
            issuer: The `iss` claim, as for `Auth.issue`.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Raises:
            UnauthorizedError: If the token is not valid for this client (`invalid_grant`).
        """
        login, next = login_of(token), self._driver.new_secret()
        if login is None:
            raise UnauthorizedError("the token is not a refresh token", reason="invalid_grant")
        await self._require_known(lambda: login in self._machine.logins, "refresh token")
        refresh = f"{token.partition('.')[0]}.{next}"
        command = RefreshLogin(
            self._log.audit_context(client),
            client,
            login,
            tokens.digest(token),
            tokens.digest(refresh),
        )
        return await self._grant(command, refresh, issuer, timeout)

    async def _require_known(self, is_known: Callable[[], bool], what: str) -> None:
        """Reject an unknown code or refresh token without submitting a command.

        Public clients don't authenticate, so without this check anyone could flood the Raft log.

        Raises:
            UnauthorizedError: If the code or token is unknown (`invalid_grant`).
            NoQuorumError: If the code or token isn't in the local replica and this node cannot
                catch up with the Raft log.
        """
        if is_known():
            return
        is_current = await self._log.catch_up()
        if is_known():
            return
        if not is_current:
            raise NoQuorumError(
                f"cannot verify the {what} because this node is unable to sync with the cluster; "
                f"retry later ({self._kernel.readiness.reason()})"
            )
        raise UnauthorizedError(
            f"the {what} is unknown or expired; log in again", reason="invalid_grant"
        )

    async def _grant(
        self, command: ExchangeCode | RefreshLogin, refresh: str, issuer: str, timeout: float
    ) -> Token:
        result = await self._log.submit(command, timeout)
        assert isinstance(result, LoginGranted)
        login = result.login
        account = self._accounts._stored(login.account)
        scopes = [scope for scope in login.scopes if scope in account.scopes]
        token = await self._driver.issuer.issue(
            account, scopes, client=login.client, login=login.id, issuer=issuer
        )
        return msgspec.structs.replace(token, refresh_token=refresh)


def login_of(refresh_token: str) -> str | None:
    """Return the ID of a refresh token's login, or None if the string is not a refresh token.

    The login ID appears in access tokens, so every service can read it. To prevent a service from
    revoking the login by forging a refresh token, the ID is a hash of the token's prefix rather
    than the prefix itself.
    """
    start, dot, secret = refresh_token.partition(".")
    is_refresh_token = dot and secret and "." not in secret and len(start) == 24
    return tokens.digest(start)[:12].hex() if is_refresh_token else None
