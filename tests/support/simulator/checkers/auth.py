"""Checks user accounts and logins.

| invariant | meaning |
|---|---|
| auth.refreshed_again | a refresh token is exchanged for new tokens at most twice |
| auth.revoked | a node that has applied the revocation of a login rejects its access tokens |
| auth.no_effect | an account whose creation raised a definite error doesn't exist |
| auth.account_lost | at the end, each node has all accounts |
"""

from collections import Counter
from collections.abc import Collection

from microos.testing._sim.simulation import Simulation


class AuthChecker:
    """Checks the accounts of one run. Revisions refer to `AuthStateMachine`."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self._refreshed: Counter[str] = Counter()
        """How many times each refresh token has been exchanged."""
        self._ended: dict[str, int] = {}
        """For each revoked access token, a revision by which it had been revoked."""
        self._accounts: dict[str, None] = {}
        self._not_created: set[str] = set()

    def _fail(self, invariant: str, detail: str) -> None:
        self._sim.fail("safety", f"auth.{invariant}", detail)

    def created(self, account: str) -> None:
        """Record that an account exists."""
        self._accounts[account] = None

    def not_created(self, account: str) -> None:
        """Record that the creation of an account has raised a definite error."""
        self._not_created.add(account)

    def refreshed(self, token: str) -> None:
        """Check a refresh token that an application has just exchanged for new tokens."""
        self._sim.sometimes("auth.refreshed")
        self._refreshed[token] += 1
        if self._refreshed[token] > 2:
            self._fail("refreshed_again", f"{token} was accepted more than twice")

    def ended(self, tokens: Collection[str], revision: int) -> None:
        """Record that the login behind these access tokens has been revoked."""
        self._sim.sometimes("auth.ended")
        for token in tokens:
            self._ended.setdefault(token, revision)

    def accepted(self, node: str, revision: int, tokens: Collection[str]) -> None:
        """Check the access tokens that a node accepts at a revision."""
        for token in tokens:
            if self._ended.get(token, revision + 1) <= revision:
                self._fail("revoked", f"{node} accepts a token whose login has been revoked")

    def final(self, node: str, accounts: Collection[str]) -> None:
        """Check that a node has every account at the end of the run."""
        if extra := self._not_created.intersection(accounts):
            self._fail("no_effect", f"{node} has {sorted(extra)} despite a definite error")
        lost = self._accounts.keys() - set(accounts)
        if lost:
            self._fail("account_lost", f"{node} lacks {sorted(lost)}")
