"""Issues and verifies access tokens.

A node issues and verifies tokens without contacting other nodes. A write to the Raft log is needed
only to rotate the signing key, which happens every 30 days and when the cluster secret changes.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING

import msgspec
import trio

from microos._base.security.authentication import Identity, TokenRecipient
from microos._base.security.keyring import DecryptionError, Keyring
from microos._kernel.kernel import Kernel
from microos._kernel.observability.diagnostics import ClusterEstablished
from microos.auth import _tokens as tokens
from microos.auth._log import AuthLog
from microos.auth._messages import AddSigningKey, SigningKey, StoredAccount
from microos.auth._rejections import RejectionAuditor
from microos.auth._state_machine import ACCESS_TOKEN_TTL_MAX
from microos.errors import (
    LimitError,
    NoQuorumError,
    RejectedError,
    UnauthorizedError,
    UnavailableError,
)

if TYPE_CHECKING:
    from microos.auth._oidc import ExternalProvider

KEY_ROTATION_INTERVAL = 30 * 24 * 3600.0
"""The age in seconds at which a signing key is replaced."""

KEY_LOOKUP_INTERVAL = 1.0
"""The minimum number of seconds between lookups of unknown signing keys."""

KEY_TIMEOUT = 5.0
"""Seconds to wait for a new signing key to be committed."""


class Token(msgspec.Struct, frozen=True):
    """An OAuth 2 token response, as returned by `Auth.issue`. Its `repr` omits the tokens.

    Example:
        >>> settings = microos.Settings.local(secret=microos.auth.generate_secret())
        >>> async with microos.aio.open(settings=settings) as node:
        ...     secret = await node.auth.accounts.create("billing", scopes=["orders:read"])
        ...     token = await node.auth.issue("billing", secret, ttl=600)
        >>> token.expires_in, token.scopes
        (600, ('orders:read',))
    """

    access_token: str
    """The signed JWT, to be sent as a bearer token."""
    expires_in: int
    """The access token's TTL in seconds."""
    scopes: tuple[str, ...]
    """The scopes that the access token carries."""
    refresh_token: str = ""
    """The refresh token for a user login, or an empty string for other kinds of token."""

    def __repr__(self) -> str:
        return f"<Token for {self.expires_in} s: {' '.join(self.scopes) or 'no scopes'}>"


class TokenIssuer:
    """Issues and verifies tokens on one node.

    Args:
        services: The names of this process's services.
    """

    def __init__(self, kernel: Kernel, log: AuthLog, services: Collection[str]) -> None:
        self._kernel = kernel
        self._settings = kernel.settings.auth
        self._clock = kernel.runtime.clock
        self._log = log

        # Trust in a signing key depends on this node's keyring, which the state machine doesn't
        # have.
        log.state_machine.is_trusted = self._is_trusted
        self.rejections = RejectionAuditor(kernel, log)
        self.tokens = tokens.TokenCodec(
            log.state_machine,
            issuer_name=self.name,
            services=services,
            wall=self._clock.wall,
            cluster=kernel.access.cluster,
        )
        self.provider: ExternalProvider | None = None
        """Verifies the tokens of the external provider, if one is configured."""

        self._looking_for_key = trio.Lock()
        self._last_key_lookup = -inf
        """When an unknown key ID last made this node catch up with the Raft log."""
        self._cluster_id = kernel.local.cluster_id.hex()
        """The ID of the cluster that this node last joined, which outlasts a client's outage."""

        kernel.telemetry.subscribe(ClusterEstablished, self._cluster_established)
        kernel.reencryption.register(self._reencrypt)

    def name(self) -> str:
        """Return the cluster's issuer name: `auth.issuer`, or else the cluster's label and ID."""
        cluster_id = self._kernel.local.cluster_id.hex() or self._cluster_id
        return self._settings.issuer or f"{self._kernel.settings.cluster}:{cluster_id}"

    def _cluster_established(self, event: ClusterEstablished) -> None:
        self._cluster_id = event.cluster

    # Token issuance.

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
        """Return a token for an account that has already been authenticated.

        See `Auth.issue` for the other arguments and the errors.

        Args:
            client: The OAuth client's account, if a user logged in through it.
            login: The ID of that login.
        """
        granted = _scopes_to_grant(account, scopes)
        self._require_fresh_replica()
        keyring = self.keyring()
        key = await self._signing_key()

        # The account may have changed while we waited for the key. There must be no checkpoint
        # between this check and the signature, or it could change again.
        self._require_unchanged(account, login)
        requested_ttl = self._settings.token_ttl if ttl is None else ttl
        granted_ttl = min(requested_ttl, ACCESS_TOKEN_TTL_MAX)
        access_token = self.tokens.sign(
            account,
            granted,
            key=key,
            keyring=keyring,
            id=self._kernel.runtime.entropy(12).hex(),
            client=client or account.name,
            login=login,
            audience=audience,
            ttl=granted_ttl,
            issuer=issuer,
        )
        return Token(access_token, expires_in=int(granted_ttl), scopes=granted)

    def _require_unchanged(self, account: StoredAccount, login: str) -> None:
        """Raise `UnauthorizedError` if an account's tokens or a login have just been invalidated.

        A token carries the revision at which it is signed, so a token signed now would be valid,
        even though the credentials that were used to request it no longer are.
        """
        state_machine = self._log.state_machine
        current = state_machine.accounts.get(account.name)
        is_invalidated = current is None or current.valid_from != account.valid_from
        has_login_ended = bool(login) and login not in state_machine.logins
        if is_invalidated or has_login_ended:
            raise UnauthorizedError(
                f"the account {account.name!r} was modified concurrently; log in again",
                reason="invalid_grant" if login else "invalid_client",
            )

    async def bind(self, token: str) -> str:
        """Return a copy of the service account's token that only this node can use."""
        # Take the key first. A key that was created after the verification might otherwise revive a
        # token whose own key has just been invalidated.
        key = await self._signing_key()
        identity = await self.verify(token)
        # A callee uses its own account for the calls that a service causes, but never for a user's.
        is_service = not self._log.state_machine.accounts[identity.name].is_user
        return self.tokens.sign_bound(
            identity, self._kernel.node_id, is_service=is_service, key=key, keyring=self.keyring()
        )

    def _require_fresh_replica(self) -> None:
        """Raise `NoQuorumError` if this node's replica of the accounts may be too stale."""
        if staleness := self._log.staleness():
            reason = self._kernel.readiness.reason()
            raise NoQuorumError(f"cannot issue a token: {staleness}; {reason}")

    # Signing keys.

    def keyring(self) -> Keyring:
        """Return the cluster's keyring, or raise `RejectedError` if it has no secret."""
        keyring = self._kernel.keyring
        if keyring is None:
            raise RejectedError(
                "issuing tokens requires a cluster secret to encrypt the signing keys; generate "
                "one with `microos keygen` and set the MICROOS_SECRET environment variable on all "
                "nodes",
                reason="no_secret",
            )
        return keyring

    def _is_trusted(self, key: SigningKey) -> bool:
        """Return whether this node has the cluster secret that protects a signing key.

        A key thus becomes invalid as soon as this node runs without that secret, even if the key is
        committed later or returns with a backup.
        """
        if self._kernel.keyring is None:
            return False
        try:
            tokens.decrypt_key(key, self._kernel.keyring)
        except DecryptionError:
            return False
        return True

    async def _signing_key(self) -> SigningKey:
        """Return the current signing key, first rotating it if it is invalid or too old."""
        newest = self._trusted_current_key()
        if newest and newest.created / 1000 + KEY_ROTATION_INTERVAL < self._clock.wall():
            with suppress(UnavailableError):  # The old key still works without a quorum.
                await self.rotate(KEY_TIMEOUT)
        # A rotation has no effect if another node has replaced the key first, so check again.
        deadline = self._clock.now() + KEY_TIMEOUT
        while (newest := self._trusted_current_key()) is None:
            await self.rotate(max(0.0, deadline - self._clock.now()))
        return newest

    def _trusted_current_key(self) -> SigningKey | None:
        newest = next(reversed(self._log.state_machine.keys.values()), None)
        return newest if newest is not None and self._is_trusted(newest) else None

    async def rotate(self, timeout: float, *, invalidate: bool = False) -> None:
        """Create a new signing key and make it the current one. See `Auth.rotate`."""
        keys = self._log.state_machine.keys
        newest = next(reversed(keys), "")
        obsolete = tuple(id for id, key in keys.items() if not self._is_trusted(key))
        audit_context = self._log.audit_context()
        key = tokens.new_key(self._kernel.runtime.entropy, self.keyring(), audit_context.time)
        command = AddSigningKey(audit_context, key, newest, invalidate, obsolete)
        await self._log.submit(command, timeout)

    async def _reencrypt(self) -> None:
        """Rotate the signing key if it is encrypted with an earlier cluster secret."""
        newest = next(reversed(self._log.state_machine.keys.values()), None)
        if newest is not None and not self.keyring().is_current(newest.encrypted_key):
            with suppress(ImportError, LimitError):  # The `auth` extra may not be installed.
                await self.rotate(KEY_TIMEOUT)

    # Verification.

    async def verify(self, token: str, recipient: TokenRecipient | None = None) -> Identity:
        """Verify a token as `Auth.verify` does, and audit its rejection.

        Args:
            recipient: The call that carried the token. Without one, a bound token is invalid.
        """
        try:
            if self.provider is not None and self.provider.is_issuer_of(token):
                return await self.provider.verify(token)
            identity = await self._check(self.tokens.verify, token)
            _require_meant_for(identity, recipient)
            return identity
        except UnauthorizedError as error:
            self.rejections.record("reject token", str(error.facts.get("problem", "")), str(error))
            raise

    async def inspect(self, token: str) -> Identity:
        """Verify a token that is being asked about rather than used, whatever its audience."""
        return await self._check(self.tokens.inspect, token)

    async def _check(self, check: Callable[[str], Identity], token: str) -> Identity:
        """Run `check`, and repeat it after catching up if this node may be behind the issuer."""
        try:
            return check(token)
        except tokens.NewerTokenError:
            await self._log.catch_up()
        except tokens.UnknownKeyError:
            await self._look_for_new_keys()
            # A node that has never joined a cluster has no keys, so it can't call a token forged.
            if not self._cluster_id:
                reason = self._kernel.readiness.reason()
                raise NoQuorumError(f"cannot verify tokens yet: {reason}") from None

        return check(token)

    async def _look_for_new_keys(self) -> None:
        """Catch up with the Raft log, at most once per `KEY_LOOKUP_INTERVAL`.

        New signing keys are rare, but an attacker can send tokens with arbitrary key IDs. The lock
        makes concurrent callers wait for a lookup that is in progress rather than skip it.
        """
        async with self._looking_for_key:
            if self._clock.now() >= self._last_key_lookup + KEY_LOOKUP_INTERVAL:
                self._last_key_lookup = self._clock.now()
                await self._log.catch_up()


def _scopes_to_grant(account: StoredAccount, requested: Collection[str] | None) -> tuple[str, ...]:
    """Return the requested scopes, by default all of the account's, or raise if it lacks one."""
    wanted = account.scopes if requested is None else requested
    distinct = tuple(dict.fromkeys(wanted))  # Unlike a set, this keeps the order.
    if missing := sorted(set(distinct) - set(account.scopes)):
        raise UnauthorizedError(
            f"the account {account.name!r} does not have the scope {', '.join(missing)}",
            reason="invalid_scope",
        )
    return distinct


def _require_meant_for(identity: Identity, recipient: TokenRecipient | None) -> None:
    """Raise `UnauthorizedError` if a valid token has been presented in the wrong place."""
    is_accepted = not identity.holder if recipient is None else recipient.accepts(identity)
    if is_accepted:
        return
    if identity.holder:
        reason = f"it is only valid for calls from the node {identity.holder}"
    else:
        reason = f"it is restricted to calls to {', '.join(sorted(identity.audience))}"
    raise tokens.invalid_token("misdirected", reason)
