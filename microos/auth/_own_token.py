"""Keeps the service account's token (`auth.client_id`) valid, so that calls can always carry it.

A background task renews the token before it expires, and replaces it immediately if it is
invalidated by an account change or a revocation. Calls that are denied in the meantime are retried
once the new token is available.

Calls carry a copy of the token that is bound to this node, so that no callee can reuse it. The copy
is obtained along with the token and serves for all callees, so a call never waits for it.
"""

from collections import deque
from math import inf

import trio

from microos._base.concurrency.resettable_event import ResettableEvent
from microos._base.encoding.text import bare_secret
from microos._base.security.actors import acts_for_itself
from microos._base.security.authentication import Identity
from microos._base.telemetry.log_record import log_event
from microos._kernel.kernel import Kernel
from microos.auth._issuer import TokenIssuer
from microos.auth._log import AuthLog
from microos.auth._messages import StoredAccount
from microos.auth._secrets import AccountCredentials, SecretChecker
from microos.auth._tokens import UnknownKeyError
from microos.errors import MicroosError, RejectedError, UnauthorizedError, UnavailableError

RENEW_AFTER = 0.8
"""The fraction of the token's TTL after which it is renewed."""

RETRY_DELAY = 5.0
"""Seconds to wait after a failed renewal."""

REPLACEMENT_WAIT = 2.0
"""Seconds that a denied call waits for a new token."""

RECENT_TOKENS_MAX = 4
"""The number of bound tokens to remember."""


class ServiceToken:
    """Obtains and renews the service account's token, which is stored in `Authorizer.own`."""

    def __init__(
        self, kernel: Kernel, log: AuthLog, secrets: SecretChecker, issuer: TokenIssuer
    ) -> None:
        self._kernel = kernel
        self._access = kernel.access
        self._clock = kernel.runtime.clock
        self._settings = kernel.settings.auth
        self._log = log
        self._secrets = secrets
        self._issuer = issuer

        self._is_valid = ResettableEvent()
        """Set while the token is valid."""
        self._recent_tokens: deque[str] = deque(maxlen=RECENT_TOKENS_MAX)
        """Our latest tokens, by which `renewed` recognizes a rejected one as our own."""
        self.has_tried = trio.Event()
        """Set after the first attempt to obtain the token."""
        self._must_renew = ResettableEvent()
        """Set when the token must be replaced early."""

    async def run(self) -> None:
        """Renew the token until the node stops."""
        # An earlier attempt could fail, and leave a ready node without a token until the retry.
        await self._kernel.readiness.wait_ready()
        while True:
            # Clear the event first, so that an invalidation during the renewal isn't missed.
            self._must_renew.clear()
            try:
                identity = await self._renew()
                delay = RENEW_AFTER * (identity.expires - self._clock.wall())
            except MicroosError as error:
                self._on_renewal_failed(error)
                delay = RETRY_DELAY
            self._access.is_token_pending = False
            self.has_tried.set()
            with self._clock.timeout(delay):
                await self._must_renew.wait()

    async def _renew(self) -> Identity:
        """Obtain a new token, start using it, and return its identity."""
        identity, call_token = await self._issue()
        # Other threads use the copy as soon as they see the account, so set the copy first.
        self._access.call_token = call_token
        self._access.own = identity
        self._access.token_error = ""
        self._recent_tokens.append(call_token)
        self._is_valid.set()
        return identity

    def _on_renewal_failed(self, error: MicroosError) -> None:
        # `revalidate` may have let the account keep its permissions during the renewal. That ends
        # now that the credentials have been denied.
        if isinstance(error, UnauthorizedError) and not self._is_valid.is_set():
            self._access.own = None
        account = self._settings.client_id
        self._access.token_error = _describe_failure(account, str(error))
        log_event(
            self._kernel.telemetry.emit,
            "warning",
            "auth.no_token",
            account=account,
            reason=str(error),
        )

    async def wait_tried(self, timeout: float) -> None:
        """Wait for the first attempt. Without a leader it can't succeed, so don't delay calls."""
        if timeout == inf or self._kernel.log.has_leader:
            with self._clock.timeout(timeout):
                await self.has_tried.wait()

    async def _issue(self) -> tuple[Identity, str]:
        """Return the identity of a new token, and the token's bound copy."""
        settings = self._settings
        secret = bare_secret(settings.client_secret, "auth.client_secret")
        try:
            account = await self._authenticate(secret)
        except UnauthorizedError:
            if secret == settings.client_secret:
                raise
            # A program may have created the account from the same text, line ending included.
            account = await self._authenticate(settings.client_secret)
        token = await self._issuer.issue(account, settings.scopes or None)
        call_token = await self._issuer.bind(token.access_token)
        return await self._issuer.verify(token.access_token), call_token

    async def _authenticate(self, secret: str) -> StoredAccount:
        # With an address of its own, the renewal isn't delayed by anyone else's wrong guesses.
        name = self._settings.client_id
        credentials = AccountCredentials(name, secret, address="auth.client_secret")
        return await self._secrets.authenticate(credentials)

    def revalidate(self) -> None:
        """Replace the token if it has been invalidated, or if its account has gained scopes."""
        own = self._access.own
        if own is None:
            return  # There is no token to check. If one is needed, `run` is already trying.

        try:
            self._issuer.tokens.verify(own.token)
        except UnauthorizedError as error:
            self._on_invalidated(error)
        else:
            if self._lacks_new_scopes(own):
                self._must_renew.set()

    def _on_invalidated(self, error: UnauthorizedError) -> None:
        """Mark the token as invalid, and have `run` replace it."""
        # If only the signing key has been revoked, the account is fine. This process then keeps its
        # permissions, so that its reads and watches aren't denied during the renewal.
        if not isinstance(error, UnknownKeyError):
            self._access.own = None

        self._is_valid.clear()
        self._must_renew.set()

    def _lacks_new_scopes(self, own: Identity) -> bool:
        """Return whether the account has gained scopes that its token is supposed to carry."""
        if self._settings.scopes:
            return False  # The token carries only the scopes in `auth.scopes`.
        account = self._log.state_machine.accounts.get(own.name)
        return account is not None and not own.scopes.issuperset(account.scopes)

    async def get(self, timeout: float) -> str:
        """Return the token, waiting for it if necessary. See `Auth.token` for the errors."""
        if not self._settings.client_id:
            raise RejectedError(
                "no service account is configured for this node; set auth.client_id and "
                "auth.client_secret"
            )
        with self._clock.timeout(timeout):
            # The token may be invalidated again before this task resumes.
            while self._access.own is None or not self._is_valid.is_set():
                await self._is_valid.wait()
            return self._access.own.token
        if self._access.token_error:
            raise UnavailableError(self._access.token_error)
        reason = "the node has not finished joining the cluster"
        raise UnavailableError(_describe_failure(self._settings.client_id, reason))

    async def renewed(self, rejected: str, deadline: float) -> str:
        """Return a bound token to replace a rejected one, or an empty string on timeout."""
        if not acts_for_itself() or rejected not in ("", *self._recent_tokens):
            return ""  # Users and admin operations must never gain the service's privileges.
        with self._clock.timeout_at(min(deadline, self._clock.now() + REPLACEMENT_WAIT)):
            if self._is_current(rejected):
                await self._log.catch_up()  # The token may have just been revoked.
                self.revalidate()
            await self._is_valid.wait()
        if self._access.own is None or self._is_current(rejected):
            return ""
        return self._access.call_token

    def _is_current(self, token: str) -> bool:
        return self._access.own is not None and token == self._access.call_token


def _describe_failure(account: str, reason: str) -> str:
    return f"could not obtain a token for service account {account!r}: {reason}"
