"""`node.auth.logins`: the OAuth 2 authorization code flow, with refresh token rotation.

`http/_oauth.py` serves this flow over HTTP, and `_state_machine.py` holds its replicated state.
"""

import re
from collections.abc import Callable, Collection

import msgspec

from microos._base.failures.exceptions import MultiStepChange
from microos._base.python.arguments import require_seconds
from microos._kernel.execution.handle import Handle
from microos._kernel.kernel import Kernel
from microos.auth import _tokens as tokens
from microos.auth._accounts import Accounts, require_list
from microos.auth._driver import AuthDriver
from microos.auth._issuer import Token
from microos.auth._log import TIMEOUT
from microos.auth._messages import (
    AuthorizationCode,
    ExchangeCode,
    IssueCode,
    LoginGranted,
    RefreshLogin,
    StoredAccount,
    StoredLogin,
    normalize_name,
)
from microos.auth._secrets import AccountCredentials
from microos.errors import NoQuorumError, RejectedError, UnauthorizedError

VERIFIER = re.compile(r"[A-Za-z0-9._~-]{43,128}")
"""The syntax of a PKCE code verifier (RFC 7636, §4.1)."""

LOOPBACK_PORT = re.compile(
    r"^(http://(?:127\.0\.0\.1|\[::1\]|localhost))(?::[0-9]{1,5})?(?=[/?]|\Z)"
)
"""Matches a loopback redirect URI up to its port, which a native application picks at run time."""


class Logins(Handle):
    """The steps of the OAuth 2 authorization code flow, available as `node.auth.logins`.

    You need these methods only if you build your own login page. Don't instantiate this class. Each
    step goes through the Raft log and can raise `NoQuorumError`, `UncertainError` or
    `OverloadedError`. If a step is cancelled, it may or may not take effect.

    Pass the user's password and the client's secret along, so that the cluster checks them. Leaving
    one out means that you vouch for that account, which needs the scope `microos:admin` if the
    policy is enforced.

    Example:
        >>> verifier = "dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk"  # From RFC 7636.
        >>> challenge = "E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM"
        >>> uri = "https://shop.example/callback"
        >>> settings = microos.Settings.local(secret=microos.auth.generate_secret())
        >>> async with microos.aio.open(settings=settings) as node:
        ...     create, scopes = node.auth.accounts.create, ["orders:read"]
        ...     _ = await create("shop", secret="", redirects=[uri], login_scopes=scopes)
        ...     password = await create("ann", user=True, scopes=scopes)
        ...     code = await node.auth.logins.authorize(
        ...         "shop", "ann", password=password,
        ...         scopes=scopes, redirect=uri, challenge=challenge,
        ...     )
        ...     await node.auth.logins.exchange("shop", code, redirect=uri, verifier=verifier)
        <Token for 900 s: orders:read>
    """

    def __init__(self, kernel: Kernel, driver: AuthDriver, accounts: Accounts) -> None:
        self._kernel = kernel
        self._driver = driver
        self._log = driver.log
        self._state_machine = driver.log.state_machine
        self._accounts = accounts

    async def client_scopes(self, client: str, redirect: str) -> list[str]:
        """Check a login link, and return the scopes that its client may request for users.

        Args:
            client: The account name of the OAuth client.
            redirect: The redirect URI. It must be registered, apart from a loopback URI's port.

        Raises:
            RejectedError: If there is no such client with this URI (`invalid_request`). Don't
                redirect the browser in that case.
        """
        name = normalize_name(client)
        if name not in self._state_machine.accounts:
            await self._log.catch_up()
        account = self._state_machine.accounts.get(name)
        if (
            account is None
            or account.is_disabled
            or _without_port(redirect) not in map(_without_port, account.redirects)
        ):
            raise RejectedError(
                "the requesting application is not registered with this redirect URL; ask its "
                "developers to verify client_id and redirect_uri",
                reason="invalid_request",
            )
        return list(account.login_scopes)

    async def authorize(
        self,
        client: str,
        name: str,
        *,
        password: str | None = None,
        address: str | None = None,
        device: str = "",
        scopes: Collection[str],
        redirect: str,
        challenge: str,
        timeout: float = TIMEOUT,
    ) -> str:
        """Log a user in, and return an authorization code.

        Args:
            client: The account name of the OAuth client.
            name: The account name of the user.
            password: The user's password, or None (the default) to vouch for the user.
            address: The user's IP address, for rate limiting as in `accounts.authenticate`.
            device: An unguessable string from a cookie in the user's browser; none by default. Once
                the user has logged in with it, other people's failed attempts don't delay that
                browser, even if they come from the same address.
            scopes: The requested scopes. Any scopes that the user lacks are omitted.
            redirect: The redirect URI, which the client must repeat in `exchange`.
            challenge: The PKCE code challenge, computed with S256.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Raises:
            RejectedError: If the client doesn't have this redirect URI (`invalid_request`).
            UnauthorizedError: If the name or the password is wrong (`invalid_client`), the client
                may not request a scope (`invalid_scope`), or the user's account was changed
                concurrently (`invalid_grant`).
            ConflictError: If you vouch for a user who has no account (`absent`).
        """
        require_list("scopes", scopes)
        require_seconds("timeout", timeout)
        address = self._driver.secrets.client_address(address)
        credentials = AccountCredentials(name, password, address, is_user=True, device=device)

        allowed = await self.client_scopes(client, redirect)
        check_login_scopes(client, scopes, allowed)

        user = await self._verify_user(credentials)
        granted = tuple(scope for scope in dict.fromkeys(scopes) if scope in user.scopes)

        # Only the code's digest is replicated, so reading the Raft log doesn't reveal the code.
        code = self._driver.new_secret()
        record = AuthorizationCode(
            digest=tokens.digest(code),
            client=normalize_name(client),
            account=user.name,
            scopes=granted,
            redirect=redirect,
            challenge=challenge,
            valid_from=user.valid_from,
        )
        await self._log.submit(IssueCode(self._log.audit_context(user.name), record), timeout)
        return code

    async def exchange(
        self,
        client: str,
        code: str,
        *,
        secret: str | None = None,
        address: str | None = None,
        redirect: str,
        verifier: str,
        issuer: str = "",
        timeout: float = TIMEOUT,
    ) -> Token:
        """Redeem an authorization code, and return an access token with a refresh token.

        Args:
            client: The account name of the OAuth client.
            code: The code from `authorize`. Reusing a code revokes the login that it created.
            secret: The client's secret, or None (the default) to vouch for the client. A public
                client needs neither.
            address: The client's IP address, for rate limiting as in `accounts.authenticate`.
            redirect: The redirect URI that was passed to `authorize`.
            verifier: The PKCE code verifier: 43 to 128 letters, digits and `-._~`.
            issuer: The `iss` claim, as for `Auth.issue`.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Raises:
            RejectedError: If the verifier is malformed (`invalid_request`).
            UnauthorizedError: If the secret is wrong (`invalid_client`), or the code is not valid
                for this client (`invalid_grant`).
        """
        require_seconds("timeout", timeout)
        address = self._driver.secrets.client_address(address)
        credentials = AccountCredentials(client, secret, address, is_user=False)
        client_name = await self._driver.secrets.identify(credentials)

        if not VERIFIER.fullmatch(verifier):
            raise RejectedError(
                "the PKCE code verifier must consist of 43 to 128 letters, digits and - . _ ~",
                reason="invalid_request",
            )
        code_digest = tokens.digest(code)
        await self._catch_up_or_reject(lambda: code_digest in self._state_machine.codes, "code")

        # All refresh tokens of a login share a random prefix, from which its ID is derived.
        prefix = self._kernel.runtime.entropy(12).hex()
        refresh_token = self._new_refresh_token(prefix)

        # The state machine compares the redirect URI and the challenge with those of the code.
        context = self._log.audit_context(client_name)
        command = ExchangeCode(
            context,
            digest=code_digest,
            client=client_name,
            redirect=redirect,
            challenge=tokens.challenge_of(verifier),
            login=_login_id(prefix),
            refresh=tokens.digest(refresh_token),
            expires=context.time + int(self._kernel.settings.auth.login_ttl * 1000),
        )
        return await self._grant(
            command, refresh_token, requested=None, issuer=issuer, timeout=timeout
        )

    async def refresh(
        self,
        client: str,
        token: str,
        *,
        secret: str | None = None,
        address: str | None = None,
        scopes: Collection[str] | None = None,
        issuer: str = "",
        timeout: float = TIMEOUT,
    ) -> Token:
        """Redeem a refresh token, and return a new access token and refresh token.

        Args:
            client: The account name of the OAuth client.
            token: The current refresh token. Reusing an old token revokes the login, except for a
                single retry within ten seconds.
            secret: The client's secret, as for `exchange`.
            address: The client's IP address, for rate limiting as in `accounts.authenticate`.
            scopes: The scopes of the new access token; all of the login's scopes by default. The
                login itself keeps its scopes (RFC 6749, §6).
            issuer: The `iss` claim, as for `Auth.issue`.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Raises:
            UnauthorizedError: If the secret is wrong (`invalid_client`), the login lacks a scope
                (`invalid_scope`), or the token has expired or isn't this client's
                (`invalid_grant`).
        """
        require_list("scopes", scopes)
        require_seconds("timeout", timeout)
        address = self._driver.secrets.client_address(address)
        credentials = AccountCredentials(client, secret, address, is_user=False)
        client_name = await self._driver.secrets.identify(credentials)

        login_id = login_of(token)
        if login_id is None:
            raise UnauthorizedError("the token is not a refresh token", reason="invalid_grant")
        await self._catch_up_or_reject(
            lambda: login_id in self._state_machine.logins, "refresh token"
        )

        # Check the scopes before the command uses up the client's refresh token.
        if scopes is not None:
            _require_scopes(self._state_machine.logins[login_id], scopes)

        # The new token keeps the prefix, and so belongs to the same login.
        prefix, _, _ = token.partition(".")
        next_token = self._new_refresh_token(prefix)
        command = RefreshLogin(
            self._log.audit_context(client_name),
            client=client_name,
            login=login_id,
            refresh=tokens.digest(token),
            next=tokens.digest(next_token),
        )
        return await self._grant(
            command, next_token, requested=scopes, issuer=issuer, timeout=timeout
        )

    async def _verify_user(self, credentials: AccountCredentials) -> StoredAccount:
        """Return a user's account, if the password is correct or the caller may vouch for them."""
        if credentials.secret is not None:
            return await self._driver.secrets.authenticate(credentials)
        # For a user without a password, `identify` checks that the caller may vouch for them.
        name = await self._driver.secrets.identify(credentials)
        return self._accounts._stored(name)

    def _new_refresh_token(self, prefix: str) -> str:
        return f"{prefix}.{self._driver.new_secret()}"

    async def _catch_up_or_reject(self, is_known: Callable[[], bool], what: str) -> None:
        """If a code or refresh token is unknown, catch up, and reject it if it is still unknown.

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
        self,
        command: ExchangeCode | RefreshLogin,
        refresh_token: str,
        *,
        requested: Collection[str] | None,
        issuer: str,
        timeout: float,
    ) -> Token:
        """Commit a command that starts or continues a login, and issue an access token for it.

        Args:
            refresh_token: The new refresh token, whose digest is in the command.
            requested: The scopes that the client wants, or None for all of the login's scopes.
        """
        result = await self._log.submit(command, timeout)
        assert isinstance(result, LoginGranted)
        login = result.login

        user = self._accounts._stored(login.account)
        client = self._accounts._stored(login.client)
        scopes = _access_token_scopes(login, user, client, requested)

        # The access token expires with its login, but a token's TTL is at least one second.
        seconds_left = (login.expires - command.audit_context.time) / 1000
        ttl = min(self._kernel.settings.auth.token_ttl, max(1.0, seconds_left))

        # The command has been committed, so an error from here on must not claim that nothing has
        # changed.
        with MultiStepChange("the code or refresh token has been used up"):
            token = await self._driver.issuer.issue(
                user, scopes, client=login.client, login=login.id, ttl=ttl, issuer=issuer
            )
        return msgspec.structs.replace(token, refresh_token=refresh_token)


def check_login_scopes(client: str, requested: Collection[str], allowed: Collection[str]) -> None:
    """Raise `UnauthorizedError` unless a client may request these scopes for a user."""
    if missing := sorted(set(requested) - set(allowed)):
        raise UnauthorizedError(
            f"the client {client!r} may not request the scope {missing[0]} for its users; add it "
            "with `microos account update --login-scope`",
            reason="invalid_scope",
        )


def _require_scopes(login: StoredLogin, requested: Collection[str]) -> None:
    """Raise `UnauthorizedError` unless a login includes all of the requested scopes."""
    for scope in requested:
        if scope not in login.scopes:
            raise UnauthorizedError(
                f"the login doesn't include the scope {scope}; log in again to request it",
                reason="invalid_scope",
            )


def _access_token_scopes(
    login: StoredLogin,
    user: StoredAccount,
    client: StoredAccount,
    requested: Collection[str] | None,
) -> list[str]:
    """Return those of a login's scopes that its next access token carries."""
    # The user or the client may have lost scopes since the login began.
    allowed = set(user.scopes) & set(client.login_scopes)
    if requested is not None:
        allowed &= set(requested)
    return [scope for scope in login.scopes if scope in allowed]


def _without_port(redirect: str) -> str:
    """Remove the port from a loopback redirect URI, because any is allowed (RFC 8252, §7.3)."""
    return LOOPBACK_PORT.sub(r"\1", redirect)


def login_of(refresh_token: str) -> str | None:
    """Return the ID of a refresh token's login, or None if the string is not a refresh token."""
    prefix, dot, secret = refresh_token.partition(".")
    is_refresh_token = dot and secret and "." not in secret and len(prefix) == 24
    return _login_id(prefix) if is_refresh_token else None


def _login_id(prefix: str) -> str:
    """Return the ID of the login whose refresh tokens start with `prefix`.

    The login ID appears in access tokens, so every service can read it. To prevent a service from
    revoking the login by forging a refresh token, the ID is a hash of the token's prefix rather
    than the prefix itself.
    """
    return tokens.digest(prefix)[:12].hex()
