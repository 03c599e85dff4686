"""Checks the passwords and client secrets of accounts, and limits how quickly they can be guessed.

The limit counts wrong secrets by account and network of the client. Otherwise, anybody could lock
out a user. The login page, the other paths of the HTTP application and the command line share it.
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
"""Secrets checked at the same time. Each takes a core and 19 MiB."""

WRONG_MAX = 10
"""Wrong secrets that a client may send at once for an account."""

WRONG_PAUSE = 10.0
"""After that, it may send one more each time [s]."""

WRONG_KEPT = 10_000
"""Accounts and clients whose wrong secrets are counted."""

T = TypeVar("T")


class WrongSecret(msgspec.Struct, frozen=True):
    """A login, or a request for a token, had a wrong password or client secret."""

    _logged_as = ("warning", "wrong_secret")

    account: str
    """Empty: there is no such account. The name is not logged, because it may be a password."""


class SecretChecker:
    """Hashes secrets, and compares them with those of accounts."""

    def __init__(self, kernel: Kernel, log: AuthLog) -> None:
        self._kernel = kernel
        self._clock = kernel.runtime.clock
        self._log = log
        self._hashes = trio.CapacityLimiter(HASHES_MAX)
        self._guesses = GuessLimiter()

    async def hashed(self, secret: str) -> str:
        """Return the hash of a new secret."""
        async with self._hashes:
            return await self._work(passwords.hashed, secret, self._kernel.runtime.entropy)

    async def authenticate(self, name: str, secret: str, address: str | None) -> StoredAccount:
        """Return the account if the secret is right. The arguments are those of `Auth`."""
        account = self._log.machine.accounts.get(name.lower())
        fits = await self._fits(name, secret, account, address)
        if not fits:
            await self._log.catch_up()
        present = self._log.machine.accounts.get(name.lower())
        if present is not None and present is not account:  # It was changed meanwhile.
            account = present
            fits = await self._fits(name, secret, account, address)
        if account is None or not fits or account.is_disabled:
            self._kernel.telemetry.note(
                "auth", WrongSecret("" if account is None else account.name)
            )
            raise UnauthorizedError("the name or the secret is wrong", reason="invalid_client")
        return account

    async def _fits(
        self, name: str, secret: str, account: StoredAccount | None, address: str | None
    ) -> bool:
        """Return whether a secret is right. Without an account, this takes as long."""
        async with self._hashes:
            # Only now: otherwise, guesses that are sent at the same time would not count.
            if address is not None:
                self._guesses.check(name, address, self._clock.now())
            hash = "" if account is None else account.secret
            fits = await self._work(passwords.fits, secret, hash)
            if not (fits or address is None):
                self._guesses.was_wrong(name, address, self._clock.now())
            return fits

    async def _work(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function in a thread."""
        result: T = await self._kernel.runtime.work(partial(function, *arguments))
        return result


class GuessLimiter:
    """Counts the wrong secrets that a node has received."""

    def __init__(self) -> None:
        self._due: dict[tuple[str, bytes], float] = {}
        """By account and network: when its wrong secrets are forgotten [s]. The last one that was
        wrong comes last."""

    def check(self, name: str, address: str, now: float) -> None:
        """Raise an OverloadedError if a client has sent too many wrong secrets for an account."""
        wait = self._due.get(_key(name, address), 0.0) - now - (WRONG_MAX - 1) * WRONG_PAUSE
        if wait > 0.0:
            raise OverloadedError(
                f"too many wrong secrets for {name!r}; try again in {ceil(wait)} s",
                reason="rate_limit",
                retry_after=wait,
            )

    def was_wrong(self, name: str, address: str, now: float) -> None:
        """Count a wrong secret."""
        key = _key(name, address)
        self._due[key] = max(self._due.pop(key, 0.0), now) + WRONG_PAUSE
        if len(self._due) > WRONG_KEPT:
            del self._due[next(iter(self._due))]


def _key(name: str, address: str) -> tuple[str, bytes]:
    return name[: limits.LABEL_LENGTH].lower(), network_of(address)


def network_of(address: str) -> bytes:
    """Return an IPv4 address, or the first half of an IPv6 address, which belongs to one client."""
    try:
        found = ip_address(address)
    except ValueError:
        return b""  # A Unix socket.
    # A socket for IPv4 and IPv6 shows 10.0.0.1 as ::ffff:10.0.0.1.
    return (getattr(found, "ipv4_mapped", None) or found).packed[:8]
