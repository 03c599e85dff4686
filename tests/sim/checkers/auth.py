"""Checks accounts and logins of users.

| invariant | meaning |
|---|---|
| auth.refreshed_again | a refresh token is exchanged for new tokens at most twice |
| auth.revoked | a node that has applied the end of a login refuses its access tokens |
| auth.account_lost | at the end, each node has all accounts |
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from microos.testing._sim.simulation import Simulation


class AuthChecker:
    """Checks the accounts of one world. Revisions are those of `AuthMachine`."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self._refreshed: Counter[str] = Counter()
        """How often each refresh token was exchanged."""
        self._ended: dict[str, int] = {}
        """By access token: a revision at which it had ended."""
        self._accounts: dict[str, None] = {}

    def _fail(self, invariant: str, detail: str) -> None:
        self._sim.fail("safety", f"auth.{invariant}", detail)

    def created(self, account: str) -> None:
        """Note that an account exists."""
        self._accounts[account] = None

    def refreshed(self, token: str) -> None:
        """Check a refresh token for which a program has got new tokens."""
        self._sim.sometimes("auth.refreshed")
        self._refreshed[token] += 1
        if self._refreshed[token] > 2:
            self._fail("refreshed_again", f"{token} was accepted again and again")

    def ended(self, tokens: Collection[str], revision: int) -> None:
        """Note that the login of these access tokens has ended."""
        self._sim.sometimes("auth.ended")
        for token in tokens:
            self._ended.setdefault(token, revision)

    def accepted(self, node: str, revision: int, tokens: Collection[str]) -> None:
        """Check the access tokens that a node accepts at a revision."""
        for token in tokens:
            if self._ended.get(token, revision + 1) <= revision:
                self._fail("revoked", f"{node} accepts a token whose login has ended")

    def final(self, node: str, accounts: Collection[str]) -> None:
        """Check the accounts that a node has at the end."""
        lost = self._accounts.keys() - set(accounts)
        if lost:
            self._fail("account_lost", f"{node} lacks {sorted(lost)}")
