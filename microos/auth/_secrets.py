"""Verifies passwords and client secrets, and rate-limits brute-force attempts.

Failed attempts are counted separately for each (account, client network) pair, because a
per-account limit alone would let anyone lock a user out. The login page, the other HTTP endpoints
and the command line all share the same rate limit.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from ipaddress import ip_address
from math import ceil
from typing import Any, TypeVar

import msgspec
import trio

from microos._base import limits
from microos._cluster.kernel import Kernel
from microos.auth import _passwords as passwords
from microos.auth._log import AuthLog
from microos.auth._messages import StoredAccount
from microos.errors import OverloadedError, UnauthorizedError

HASHES_MAX = 2
"""The maximum number of hashes computed concurrently. Each uses a CPU core and 19 MiB of memory."""

FAILURE_BURST = 10
"""The number of failed attempts per account that a client may make in a burst."""

FAILURE_INTERVAL = 10.0
"""Seconds between the attempts that a client is allowed once it has exhausted its burst."""

FAILURES_TRACKED = 10_000
"""The number of (account, client) pairs whose failures are tracked."""

T = TypeVar("T")


class AuthenticationFailed(msgspec.Struct, frozen=True):
    """A login or token request used the wrong password or client secret."""

    _logged_as = ("warning", "wrong_secret")

    account: str
    """The account's name, or an empty string if there is no such account.

    Unknown names aren't logged, because they may be passwords typed into the wrong field.
    """


class SecretChecker:
    """Hashes new secrets and verifies existing ones, in worker threads."""

    def __init__(self, kernel: Kernel, log: AuthLog) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._log = log
        self._hashes = trio.CapacityLimiter(HASHES_MAX)
        self._guesses = GuessLimiter()

    async def hashed(self, secret: str) -> str:
        """Return the hash of a new secret."""
        async with self._hashes:
            return await self._run_in_thread(
                passwords.hash_secret, secret, self._kernel.runtime.entropy
            )

    async def authenticate(self, name: str, secret: str, address: str | None) -> StoredAccount:
        """Return the account if the secret is correct. See `Accounts.authenticate`."""
        account = self._log.machine.accounts.get(name.lower())
        matches = await self._verify(name, secret, account, address)
        if not matches:
            await self._log.catch_up()
        current = self._log.machine.accounts.get(name.lower())
        # The account changed while we were verifying the secret.
        if current is not None and current is not account:
            account = current
            matches = await self._verify(name, secret, account, address)
        if account is None or not matches or account.is_disabled:
            self._kernel.telemetry.emit(
                "auth", AuthenticationFailed("" if account is None else account.name)
            )
            raise UnauthorizedError("incorrect account name or secret", reason="invalid_client")
        return account

    async def _verify(
        self, name: str, secret: str, account: StoredAccount | None, address: str | None
    ) -> bool:
        """Return whether a secret is correct, taking the same time if the account doesn't exist."""
        async with self._hashes:
            # Check the rate limit while holding the capacity limiter. Otherwise, concurrent guesses
            # would all pass the check before any failure was recorded.
            if address is not None:
                self._guesses.check(name, address, self._clock.now())
            hash = "" if account is None else account.secret
            matches = await self._run_in_thread(passwords.verify_secret, secret, hash)
            if not (matches or address is None):
                self._guesses.record_failure(name, address, self._clock.now())
            return matches

    async def _run_in_thread(self, function: Callable[..., T], *arguments: Any) -> T:
        """Run a function in a worker thread."""
        result: T = await self._kernel.runtime.work(partial(function, *arguments))
        return result


class GuessLimiter:
    """A leaky-bucket rate limiter for one node's failed authentication attempts."""

    def __init__(self) -> None:
        self._due: dict[tuple[str, bytes], float] = {}
        """Maps each (account, network) pair to the time at which its leaky bucket will be empty.

        Entries are ordered by their most recent failure.
        """

    def check(self, name: str, address: str, now: float) -> None:
        """Raise `OverloadedError` if a client has made too many failed attempts on an account."""
        wait = (
            self._due.get(_key(name, address), 0.0) - now - (FAILURE_BURST - 1) * FAILURE_INTERVAL
        )
        if wait > 0.0:
            raise OverloadedError(
                f"too many failed attempts for {name!r}; try again in {ceil(wait)} s",
                reason="rate_limit",
                retry_after=wait,
            )

    def record_failure(self, name: str, address: str, now: float) -> None:
        key = _key(name, address)
        self._due[key] = max(self._due.pop(key, 0.0), now) + FAILURE_INTERVAL
        if len(self._due) > FAILURES_TRACKED:
            del self._due[next(iter(self._due))]


def _key(name: str, address: str) -> tuple[str, bytes]:
    return name[: limits.LABEL_LENGTH].lower(), network_of(address)


def network_of(address: str) -> bytes:
    """Identify a client by its IPv4 address or its IPv6 /64 prefix."""
    try:
        found = ip_address(address)
    except ValueError:
        return b""  # The client connected over a Unix socket.
    # A dual-stack socket reports 10.0.0.1 as ::ffff:10.0.0.1.
    return (getattr(found, "ipv4_mapped", None) or found).packed[:8]
