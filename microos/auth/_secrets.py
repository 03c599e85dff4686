"""Verifies passwords and client secrets, subject to the limits in `_guesses.py`.

Every route that accepts a secret goes through `SecretChecker.authenticate`. A secret that the
cluster generated can't be guessed, so a client that knows it is never rate-limited, and no stranger
can lock out a service that uses one.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

import msgspec
import trio

from microos._cluster.kernel import Kernel
from microos.auth import _passwords as passwords
from microos.auth._guesses import GuessLimiter
from microos.auth._log import AuthLog
from microos.auth._messages import StoredAccount
from microos.errors import UnauthorizedError

HASHES_MAX = 2
"""The maximum number of hashes computed concurrently. Each uses a CPU core and 19 MiB of memory."""

T = TypeVar("T")


class AuthenticationFailed(msgspec.Struct, frozen=True):
    """A login or token request used the wrong password or client secret."""

    _logged_as = ("warning", "wrong_secret")

    account: str
    """The account's name, or an empty string if there is no such account.

    Unknown names aren't logged, because they may be passwords typed into the wrong field.
    """
    client: str | None
    """The client's IP address or other identifier, if it is known."""


class SecretChecker:
    """Hashes new secrets and verifies existing ones, in worker threads."""

    def __init__(self, kernel: Kernel, log: AuthLog) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._log = log
        self._hashes = trio.CapacityLimiter(HASHES_MAX)
        self._strength_checks = trio.CapacityLimiter(1)  # zxcvbn isn't thread-safe.
        self._guesses = GuessLimiter()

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

    async def authenticate(self, name: str, secret: str, address: str | None) -> StoredAccount:
        """Return the account if the secret is correct. See `Accounts.authenticate`.

        Args:
            address: An IP address, any other string that identifies the client, or None.
        """
        name = name.lower()
        account = self._log.machine.accounts.get(name)
        matches = await self._verify(name, secret, account, address)
        if not matches:
            await self._log.catch_up()
        current = self._log.machine.accounts.get(name)
        # The account changed while we were verifying the secret.
        if current is not None and current is not account:
            account = current
            matches = await self._verify(name, secret, account, address)
        if account is None or not matches:
            self._kernel.telemetry.emit(
                "auth", AuthenticationFailed("" if account is None else account.name, address)
            )
            raise UnauthorizedError("incorrect account name or secret", reason="invalid_client")
        return account

    async def _verify(
        self, name: str, secret: str, account: StoredAccount | None, address: str | None
    ) -> bool:
        """Return whether a secret is correct. Every kind of failure takes equally long."""
        hash = "" if account is None or account.is_disabled else account.secret
        if passwords.matches_generated(secret, hash):
            return True
        self._guesses.check(name, address, self._clock.now())
        async with self._hashes:
            # Concurrent guesses all pass the first check before any of them has failed.
            self._guesses.check(name, address, self._clock.now())
            matches = await self._run_in_thread(passwords.verify_secret, secret, hash)
            if matches:
                self._guesses.record_success(name, address)
            else:
                self._guesses.record_failure(name, address, self._clock.now())
            return matches

    async def _run_in_thread(self, function: Callable[..., T], *arguments: Any) -> T:
        """Run a function in a worker thread."""
        result: T = await self._kernel.runtime.work(partial(function, *arguments))
        return result
