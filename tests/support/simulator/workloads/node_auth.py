"""The login workload of the `node` layer: users log in, refresh their tokens and log out.

It uses the public `node.auth` API. Some clients replay an old refresh token, as an attacker would.
The accounts have no passwords, because hashing them would dominate the run time.
"""

from contextlib import suppress
from itertools import count
from random import Random

import msgspec

from microos._base.security.keyring import Keyring
from microos._node.node import Node
from microos.auth._issuer import Token
from microos.auth._tokens import challenge_of
from microos.errors import ConflictError, MicroosError, UnauthorizedError
from microos.testing._sim.process import SimulatedProcess
from microos.testing._sim.simulation import SECOND, exponential
from tests.support.simulator.checkers.auth import AuthChecker
from tests.support.simulator.layer import Layer
from tests.support.simulator.workloads.impatience import DEFINITE, Impatience

REDIRECT = "https://shop.example"
VERIFIER = "v" * 43
TOKENS_MAX = 20
"""How many recent access tokens each process keeps verifying."""


class Login(msgspec.Struct):
    """The tokens of one login."""

    refresh: str
    old: str = ""
    """The previous refresh token."""
    access: list[str] = []


class AuthUsers:
    """The users of one process.

    Args:
        tokens: The newest access tokens of all processes.
    """

    def __init__(
        self,
        layer: Layer,
        node: Node,
        process: SimulatedProcess,
        checker: AuthChecker,
        tokens: list[str],
    ) -> None:
        self._auth = node.auth
        self._node = node
        self._process = process
        self._checker = checker
        self._tokens = tokens
        self._think = layer.config.logins_ns
        self._stop = layer.stop_ns
        self._chance: Random = process.random("users of accounts")
        self._impatience = Impatience(layer, f"{process.name}.{process.boot}.accounts")
        # Leave the links unencrypted, because TLS would dominate the run time.
        node._kernel.keyring = Keyring((b"k" * 32,), "sim")

    async def run(self) -> None:
        """Log in and out until `stop_ns`."""
        login: Login | None = None
        for number in count():
            pause = exponential(self._chance.getrandbits(64), self._think) / SECOND
            await self._process.clock.sleep_until(self._process.clock.now() + pause)
            if self._process.sim.now >= self._stop:
                return
            self._check()
            with suppress(MicroosError):
                if number % 8 == 0:
                    await self._create(f"{self._process.name}.{self._process.boot}.{number}")
                # After an unknown outcome, start over with a new login.
                before, login = login, None
                login = await self._next(before)

    async def _create(self, name: str) -> None:
        with suppress(ConflictError):
            await self._auth.accounts.create(
                "web", secret="", redirects=[REDIRECT], login_scopes=["read"]
            )
        timeout = self._impatience.timeout(5.0)
        try:
            await self._auth.accounts.create(name, secret="", scopes=["read"], timeout=timeout)
        except DEFINITE:
            self._checker.not_created(name)
            raise
        self._checker.created(name)

    async def _next(self, login: Login | None) -> Login | None:
        """Perform a random operation on a login, and return the login unless it has ended."""
        chance = self._chance.random()
        if login is None:
            names = [account.name for account in self._auth.accounts.list() if account.scopes]
            if not names:
                return None
            name, challenge = self._chance.choice(names), challenge_of(VERIFIER)
            code = await self._auth.logins.authorize(
                "web", name, scopes=["read"], redirect=REDIRECT, challenge=challenge
            )
            token = await self._auth.logins.exchange(
                "web", code, redirect=REDIRECT, verifier=VERIFIER
            )
            return self._keep(Login(""), token)
        if chance < 0.2:
            await self._auth.revoke(login.refresh)
        elif chance < 0.4 and login.old:
            # The first replay may be accepted as a retry after a lost response.
            for _ in range(2):
                try:
                    await self._auth.logins.refresh("web", login.old)
                except UnauthorizedError as error:
                    if error.reason != "invalid_grant":
                        raise
                else:
                    self._checker.refreshed(login.old)
        else:
            token = await self._auth.logins.refresh("web", login.refresh)
            self._checker.refreshed(login.refresh)
            return self._keep(login, token)
        self._checker.ended(login.access, self._auth._state_machine.revision)
        return None

    def _keep(self, login: Login, token: Token) -> Login:
        self._tokens.append(token.access_token)
        del self._tokens[:-TOKENS_MAX]
        login.access.append(token.access_token)
        login.old, login.refresh = login.refresh, token.refresh_token
        return login

    def _check(self) -> None:
        """Verify the most recent tokens of all processes on this node."""
        accepted = []
        for token in self._tokens:
            with suppress(UnauthorizedError):
                self._auth._issuer.tokens.verify(token)
                accepted.append(token)
        self._checker.accepted(self._node.name, self._auth._state_machine.revision, accepted)
