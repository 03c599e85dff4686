"""Verifies passwords and client secrets, subject to the limits in `_guesses.py`.

Every route that accepts a secret goes through `SecretChecker.authenticate`. A secret that the
cluster generated can't be guessed, so a client that knows it is never rate-limited, and no stranger
can lock out a service that uses one.
"""

from collections.abc import Callable
from functools import partial
from hashlib import sha256
from math import inf
from typing import Any

import msgspec
import trio

from microos._base.security.scopes import ADMIN
from microos._base.security.web_request import RequestSender, current_sender
from microos._base.telemetry.log_record import log_event
from microos._kernel.kernel import Kernel
from microos.auth import _passwords as passwords
from microos.auth._guesses import GuessLimiter
from microos.auth._log import AuthLog
from microos.auth._messages import StoredAccount, normalize_name
from microos.auth._peers import is_peer
from microos.errors import UnauthorizedError

HASHES_MAX = 2
"""The maximum number of hashes computed concurrently. Each uses a CPU core and 46 MiB of memory."""

PROXY_WARNING_INTERVAL = 60.0
"""Seconds between warnings about an untrusted proxy, because anyone can provoke them."""


class AccountCredentials(msgspec.Struct, frozen=True):
    """An unverified claim to be an account."""

    name: str
    secret: str | None
    """The plaintext secret, or None if the caller says that it has verified the secret itself."""
    address: str | None = None
    """The end user's address, for the limits on guesses."""
    is_user: bool | None = None
    """The kind of account that is acceptable, or None for both."""
    device: str = ""
    """A secret that identifies the end user's browser, for the limits on guesses."""

    def __repr__(self) -> str:
        return f"<Credentials for {self.name!r}>"


class SecretChecker:
    """Hashes new secrets and verifies existing ones, in worker threads."""

    def __init__(self, kernel: Kernel, log: AuthLog) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._log = log
        self._hashes = trio.CapacityLimiter(HASHES_MAX)
        self._strength_checks = trio.CapacityLimiter(1)  # zxcvbn isn't thread-safe.
        self._guesses = GuessLimiter()
        self._warned_at = -inf

    def client_address(self, address: str | None) -> str | None:
        """Return the address that the application gave, or else that of the current web request.

        Return None if there is no web request, or if a proxy hides its client's address.
        """
        if address is not None:
            return address
        sender = current_sender()
        if sender is None:
            return None

        proxies = self._kernel.settings.http.trusted_proxies
        if sender.is_unknown_proxy(proxies):
            self._warn_about_proxy(sender)
        if sender.hides_client(proxies):
            # Failed attempts are limited per address. With the proxy's address, one stranger could
            # use up the attempts of every customer behind it.
            return None
        return sender.client(proxies)

    def _warn_about_proxy(self, sender: RequestSender) -> None:
        """Warn that a proxy isn't trusted, at most once per `PROXY_WARNING_INTERVAL`."""
        now = self._clock.now()
        if now < self._warned_at + PROXY_WARNING_INTERVAL:
            return
        self._warned_at = now
        log_event(
            self._kernel.telemetry.emit,
            "warning",
            "auth.untrusted_proxy",
            address=sender.peer,
            advice="if this is your proxy, add it to the setting http.trusted_proxies",
        )

    async def hashed(self, name: str, secret: str) -> str:
        """Return the hash of a secret that was chosen for the account `name`.

        Raises:
            ValueError: If the secret is easy to guess.
        """
        async with self._strength_checks:
            await self._run_in_thread(passwords.check_strength, secret, name)
        async with self._hashes:
            return await self._run_in_thread(
                passwords.hash_secret, secret, self._kernel.runtime.entropy
            )

    async def authenticate(self, credentials: AccountCredentials) -> StoredAccount:
        """Return the account if the secret is correct. See `Accounts.authenticate`."""
        name = normalize_name(credentials.name)
        browser = _browser_of(credentials)

        # Failed attempts are limited per client, which is normally an address. A browser that has
        # logged in before is a client of its own, so others at its address can't lock it out.
        is_familiar_browser = browser is not None and self._guesses.is_familiar(name, browser)
        client = browser if is_familiar_browser else credentials.address

        account = await self._matching_account(name, credentials, client)
        if account is None:
            self._log_wrong_secret(name, client)
            raise UnauthorizedError("incorrect account name or secret", reason="invalid_client")
        if is_peer(account):
            raise UnauthorizedError(
                f"the account {name!r} belongs to another cluster, and can only be used with "
                "`microos peering add`",
                reason="invalid_client",
            )
        if browser is not None:
            self._guesses.record_success(name, browser)  # It is familiar from now on.
        return account

    async def _matching_account(
        self, name: str, credentials: AccountCredentials, client: str | None
    ) -> StoredAccount | None:
        """Try the secret with `_attempt`, and return the account if it is correct."""
        secret = credentials.secret or ""
        account = self._find_account(name, credentials.is_user)
        matches = await self._attempt(name, secret, account, client)
        if not matches:
            await self._log.catch_up()  # The secret may just have been set on another node.

        latest = self._find_account(name, credentials.is_user)
        if latest is None or latest is account:
            return account if matches else None
        # The account was changed while we were hashing or catching up, so `matches` is outdated.
        matches_latest = await self._attempt(name, secret, latest, client)
        return latest if matches_latest else None

    def _find_account(self, name: str, is_user: bool | None) -> StoredAccount | None:
        """Return an account, unless it doesn't exist or is of the wrong kind."""
        account = self._log.state_machine.accounts.get(name)
        if account is None or is_user not in (None, account.is_user):
            return None
        return account

    def _log_wrong_secret(self, name: str, address: str | None) -> None:
        # An unknown name isn't logged, because it may be a password typed into the wrong field.
        account = name if name in self._log.state_machine.accounts else ""
        log_event(
            self._kernel.telemetry.emit,
            "warning",
            "auth.wrong_secret",
            account=account,
            client=address,
        )

    async def identify(self, credentials: AccountCredentials) -> str:
        """Return the name of a party to a login, once it is entitled to act as that account.

        A public client needs no secret. Otherwise, only an administrator may leave the secret out,
        because the result is the same as knowing every account's secret.
        """
        name = normalize_name(credentials.name)
        if not credentials.secret and credentials.is_user is False:
            if name not in self._log.state_machine.accounts:
                await self._log.catch_up()
            client = self._log.state_machine.accounts.get(name)
            is_public_client = client is not None and not client.secret and not client.is_user
            if is_public_client:
                return name
        if credentials.secret is None:
            self._kernel.access.require_scope("token.impersonate", ADMIN)
            return name
        return (await self.authenticate(credentials)).name

    async def _attempt(
        self, name: str, secret: str, account: StoredAccount | None, client: str | None
    ) -> bool:
        """Return whether a secret is correct, and count a failure against the limits on guesses.

        Failures take equally long, whatever the cause.

        Args:
            client: The address or browser to charge for a failure, or None if it is unknown.

        Raises:
            OverloadedError: If the client must wait before its next attempt.
        """
        # A missing or disabled account gets an empty hash, which no secret matches. If we returned
        # early instead, the quick response would reveal which accounts exist.
        stored_hash = "" if account is None or account.is_disabled else account.secret
        # A generated secret can't be guessed, so accept it before checking the limits. Otherwise, a
        # stranger's wrong guesses could lock its owner out.
        readings = passwords.readings_of(secret)
        if any(passwords.matches_generated(each, stored_hash) for each in readings):
            return True

        self._guesses.check(name, client, self._clock.now())
        async with self._hashes:
            # Check again, because other guesses may have failed while we waited for our turn.
            self._guesses.check(name, client, self._clock.now())
            for each in readings:
                if await self._run_in_thread(passwords.verify_secret, each, stored_hash):
                    self._guesses.record_success(name, client)
                    return True
            self._guesses.record_failure(name, client, self._clock.now())
            return False

    async def _run_in_thread[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Run a function in a worker thread."""
        result: T = await self._kernel.runtime.work(partial(function, *arguments))
        return result


def _browser_of(credentials: AccountCredentials) -> str | None:
    """Return the name by which the limits know the user's browser, or None if it has no cookie."""
    if credentials.device == "":
        return None
    return f"browser {sha256(credentials.device.encode()).hexdigest()[:32]}"
