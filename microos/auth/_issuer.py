"""Issues access tokens, and checks them.

Any node does both without a message. Only a new signing key, every 30 days, goes through the log.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from math import inf

import msgspec
import trio

from microos._cluster.kernel import Kernel
from microos._security.access import Identity
from microos._security.keyring import Keyring
from microos.auth import _tokens as tokens
from microos.auth._log import AuthLog
from microos.auth._machine import ACCESS_TOKEN_TTL_MAX
from microos.auth._messages import AddSigningKey, SigningKey, StoredAccount
from microos.errors import (
    LimitError,
    NoQuorumError,
    RejectedError,
    UnauthorizedError,
    UnavailableError,
)
from microos.raft.diagnostics import LeaderChanged
from microos.settings import AuthSettings

KEY_ROTATION_INTERVAL = 30 * 24 * 3600.0
"""A signing key is replaced after this time [s]."""

KEY_PAUSE = 1.0
"""A node looks for an unknown signing key at most once in this time [s]."""

KEY_TIMEOUT = 5.0
"""Longest wait until a new signing key is in the log [s]."""


class Token(msgspec.Struct, frozen=True):
    """The answer to a request for a token."""

    access_token: str
    expires_in: int
    """Lifetime [s]."""
    scopes: tuple[str, ...]
    refresh_token: str = ""
    """Only for logins of users."""

    def __repr__(self) -> str:
        return f"<Token for {self.expires_in} s: {' '.join(self.scopes) or 'no scopes'}>"


class TokenIssuer:
    """Issues and checks the tokens of one node.

    Args:
        services: The names of the services of this process.
    """

    def __init__(
        self, kernel: Kernel, settings: AuthSettings, log: AuthLog, services: Collection[str]
    ) -> None:
        self._kernel = kernel
        self._settings = settings
        self._clock = kernel.runtime.clock
        self._log = log
        self.tokens = tokens.Tokens(log.machine, self.name, services, self._clock.wall)
        self._looking_for_key = trio.Lock()
        self._looked_for_key = -inf
        self._had_leader = -inf
        """When this node last had a leader, as far as it is known [s]."""
        kernel.telemetry.follow(LeaderChanged, self._leader_changed)
        kernel.reencryption.register(self._seal_again)

    def name(self) -> str:
        """Return the name of this cluster in tokens: `auth.issuer`, or its label and id."""
        kernel = self._kernel
        return self._settings.issuer or f"{kernel.settings.cluster}:{kernel.local.cluster_id.hex()}"

    def _leader_changed(self, note: LeaderChanged) -> None:
        if note.leader is None:
            self._had_leader = self._clock.now()

    # Issuing.

    async def issue(
        self,
        account: StoredAccount,
        scopes: Collection[str] | None,
        *,
        client: str = "",
        login: str = "",
        audience: Collection[str] = (),
        ttl: float | None = None,
        issuer: str = "",
    ) -> Token:
        """Return a token for an account that has been authenticated.

        Args:
            scopes: Some of the account's. None: all.
            client: The account of the program, if a user has logged in with it.
            login: The id of this login.
            audience: The services that may get the token. Default: all.
            ttl: [s]. Default: `auth.token_ttl`.
            issuer: The `iss` claim. Default: the cluster's name.

        Raises:
            UnauthorizedError: The account does not have a scope (`invalid_scope`), or was changed
                at this moment.
            NoQuorumError: This node has been cut off for longer than a token lives, so it does not
                know whether the account still exists.
        """
        allowed = dict.fromkeys(account.scopes if scopes is None else scopes)
        if not set(account.scopes).issuperset(allowed):
            missing = ", ".join(sorted(set(allowed) - set(account.scopes)))
            raise UnauthorizedError(
                f"the account {account.name!r} does not have the scope {missing}",
                reason="invalid_scope",
            )
        self._expect_recent()
        keyring = self.keyring()
        key = await self._signing_key()
        machine = self._log.machine
        present = machine.accounts.get(account.name)
        is_same = present is not None and present.valid_from == account.valid_from
        if not is_same or (login and login not in machine.logins):
            # A token from now on would be valid, although the secret or the login has ended.
            raise UnauthorizedError(
                f"the account {account.name!r} was changed at this moment; log in again",
                reason="invalid_grant" if login else "invalid_client",
            )
        ttl = min(self._settings.token_ttl if ttl is None else ttl, ACCESS_TOKEN_TTL_MAX)
        text = self.tokens.sign(
            account,
            tuple(allowed),
            key=key,
            keyring=keyring,
            id=self._kernel.runtime.entropy(12).hex(),
            client=client or account.name,
            login=login,
            audience=audience,
            ttl=ttl,
            issuer=issuer,
        )
        return Token(text, int(ttl), tuple(allowed))

    def _expect_recent(self) -> None:
        """Raise a NoQuorumError if this node may have missed changes for too long."""
        now = self._clock.now()
        if self._kernel.log.has_leader:
            self._had_leader = now
        elif now - self._had_leader > ACCESS_TOKEN_TTL_MAX:
            since = "since its start" if self._had_leader == -inf else "for an hour"
            raise NoQuorumError(
                f"no token was issued: this node has been cut off from the cluster {since}, so it "
                f"does not know which accounts are valid; {self._kernel.readiness.reason()}"
            )

    # Signing keys.

    def keyring(self) -> Keyring:
        """Return the cluster secret.

        Raises:
            RejectedError: The cluster has none.
        """
        keyring = self._kernel.keyring
        if keyring is None:
            raise RejectedError(
                "tokens need a cluster secret, which protects the keys that sign them; create one "
                "with `microos keygen`, and set it as MICROOS_SECRET on all nodes"
            )
        return keyring

    async def _signing_key(self) -> SigningKey:
        """Return the newest signing key; create one if there is none, or if it is old."""
        keys = self._log.machine.keys
        newest = next(reversed(keys.values()), None)
        if newest is None or newest.created / 1000 + KEY_ROTATION_INTERVAL < self._clock.wall():
            try:
                await self.rotate(KEY_TIMEOUT)
            except UnavailableError:
                if newest is None:
                    raise
        return next(reversed(self._log.machine.keys.values()))

    async def rotate(self, timeout: float) -> None:
        """Sign with a new key from now on."""
        newest = next(reversed(self._log.machine.keys), "")
        about = self._log.about()
        key = tokens.new_key(self._kernel.runtime.entropy, self.keyring(), about.time)
        await self._log.submit(AddSigningKey(about, key, newest), timeout)

    async def _seal_again(self) -> None:
        """Replace the signing key if an earlier cluster secret has sealed it."""
        newest = next(reversed(self._log.machine.keys.values()), None)
        if newest is not None and not self.keyring().is_current(newest.sealed):
            with suppress(ImportError, LimitError):  # This node may lack the extra `auth`.
                await self.rotate(KEY_TIMEOUT)

    # Checking.

    async def verify(self, token: str) -> Identity:
        """Return the account that a token names. It needs no message, unless its key is new.

        Raises:
            UnauthorizedError: The token is not valid (`unauthenticated`); the message says why.
        """
        try:
            return self.tokens.verify(token)
        except tokens.UnknownKeyError:
            async with self._looking_for_key:
                # Anyone can send such tokens, and a new key is rare.
                if self._clock.now() >= self._looked_for_key + KEY_PAUSE:
                    self._looked_for_key = self._clock.now()
                    await self._log.catch_up()
            return self.tokens.verify(token)
