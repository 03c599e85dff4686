"""`node.auth`: accounts, tokens, logins and rules.

    await node.auth.create("billing", scopes=["orders:read"])     returns the client secret, once
    await node.auth.allow("orders.*", source="web")
    await node.auth.set_mode("enforce")

Every node has a copy of the accounts and the public keys, so it checks tokens and rules without a
message. Any node issues tokens. Logins, revocations and changes of accounts go through the log.

A service whose settings name an account (`auth.client_id`) always has a valid token. Its calls
carry it, unless they are made for a user: then they carry the user's.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from heapq import merge
from itertools import islice
from typing import Any

import msgspec

from microos._base.handle import Handle, any_thread
from microos._cluster.admission.admission import Admission
from microos._cluster.kernel import Kernel
from microos._security.access import (
    ADMIN,
    ANY_ACCOUNT,
    Decision,
    Identity,
    Mode,
    Rule,
    check_resource,
)
from microos._security.keyring import key_text
from microos.auth import _passwords as passwords
from microos.auth import _tokens as tokens
from microos.auth._accounts import can_administrate, checked_name, require_list, with_properties
from microos.auth._issuer import Issuer, Token
from microos.auth._log import AuthLog
from microos.auth._messages import (
    Account,
    AddRule,
    Authorize,
    Code,
    Create,
    Delete,
    Done,
    Exchange,
    Granted,
    Refresh,
    RemoveRule,
    Revoke,
    SetMode,
    Update,
)
from microos.auth._own_token import NoToken, OwnToken
from microos.auth._secrets import SecretChecker
from microos.errors import (
    ConflictError,
    MicroosError,
    NoQuorumError,
    RejectedError,
    UnauthorizedError,
    UnavailableError,
    require_count,
    require_seconds,
)
from microos.settings import AuthSettings

TIMEOUT = 5.0
"""Default timeout of a change [s]."""

TOKEN_LIFETIME_MAX = 1e9
"""Of a join token [s]."""

PASSWORD_MIN = 8
"""Shortest password of a user [characters]."""


class AccessChange(msgspec.Struct, frozen=True):
    """One change of an account, a rule, a key, a login or a machine."""

    time: float
    """Seconds since 1970, on the clock of the node."""
    by: str
    """The account, or the service whose program did it."""
    node: str
    action: str
    target: str
    details: str


class Machine(msgspec.Struct, frozen=True):
    """A machine that has joined with a token."""

    name: str
    """Of its node."""
    node: str
    """The id of its node."""
    address: str
    services: tuple[str, ...]
    """The services that it may announce. Empty: all."""
    joined: float
    """[s since 1970]"""
    until: float
    """When its certificate ends, unless it is renewed, or when the machine was excluded [s since
    1970]."""
    is_excluded: bool


class ChangeAllowed(msgspec.Struct, frozen=True):
    """An account changes something over HTTP."""

    account: str
    command: str
    """The command of `microos` that does the same."""
    target: str


class Auth(Handle):
    """`node.auth`.

    Args:
        name: The node's name.
        services: The names of the services of this process.
    """

    def __init__(
        self, kernel: Kernel, settings: AuthSettings, name: str, services: Sequence[str]
    ) -> None:
        self._kernel = kernel
        self._settings = settings
        self._access = kernel.access
        self._clock = kernel.runtime.clock
        self._log = AuthLog(kernel, name)
        self._machine = self._log.machine
        self._issuer = Issuer(kernel, settings, self._log, services)
        self._tokens = self._issuer.tokens
        self._secrets = SecretChecker(kernel, self._log)
        self._access.known, self._access.verify = self._tokens.known, self._issuer.verify
        self._access.learn = self._learn
        # Without a cluster secret, rules cannot be enforced.
        self._access.is_known = kernel.settings.secret is None or kernel.has_state
        self._own = OwnToken(
            self._access,
            self._clock,
            issue=self._issue_own,
            catch_up=self._log.catch_up,
            report=lambda why: kernel.note("auth", NoToken(settings.client_id, why)),
        )
        self.has_tried = self._own.has_tried
        if settings.client_id:
            self._access.renewed = self._own.renewed
        kernel.register(self._machine, self._on_event)
        kernel.on_start(self._run)

    def issuer(self) -> str:
        """Return the name of this cluster in tokens: `auth.issuer`, or its label and id."""
        return self._issuer.name()

    def _on_event(self, event: object) -> None:
        """Use new accounts, keys and rules at once."""
        self._tokens.changed()
        self._access.replace(self._machine.rules.values(), self._machine.mode)
        own = self._access.own
        if own is not None:
            try:
                self._tokens.verify(own.token)
            except UnauthorizedError:
                self._own.lose()
            else:
                account = self._machine.accounts.get(own.name)
                is_complete = account is None or own.scopes.issuperset(account.scopes)
                if not self._settings.scopes and not is_complete:
                    self._own.renew()  # The next token has the new scopes.
        for end, token in tuple(self._access.streams.items()):
            try:
                self._tokens.verify(token)
            except UnauthorizedError:
                end()

    # Accounts.

    @any_thread
    def accounts(self) -> tuple[Account, ...]:
        """Return all accounts, sorted by name. No I/O."""
        accounts = tuple(self._machine.accounts.values())
        return tuple(sorted(accounts, key=lambda account: account.name))

    async def create(
        self,
        name: str,
        *,
        secret: str | None = None,
        scopes: Collection[str] = (),
        user: bool = False,
        redirects: Collection[str] = (),
        metadata: Mapping[str, str] | None = None,
        timeout: float = TIMEOUT,
    ) -> str:
        """Create an account; return its secret, which is stored nowhere.

        Args:
            name: Unique in the cluster. Upper and lower case are the same.
            secret: Its password. Default: a new random one. Empty: a program without a secret, such
                as a web page, whose users can still log in.
            scopes: What its tokens may contain. `admin` includes all commands.
            user: Whether it is a person, who logs in on the login page.
            redirects: URLs to which a login with this program may return: https, or http on this
                machine.
            metadata: Copied into its tokens.

        Raises:
            ConflictError: The name is taken (`exists`).
            ValueError: An argument is not valid.
            NoQuorumError, UncertainError, OverloadedError: As for all changes.
        """
        account = Account(checked_name(name), is_user=user)
        account = with_properties(account, scopes, redirects, metadata)
        chosen = self._random_text() if secret is None else secret
        account = await self._with_secret(account, chosen)
        await self._log.submit(Create(self._log.about(), account), timeout)
        return chosen

    async def update(
        self,
        name: str,
        *,
        secret: str | None = None,
        scopes: Collection[str] | None = None,
        redirects: Collection[str] | None = None,
        metadata: Mapping[str, str] | None = None,
        disabled: bool | None = None,
        timeout: float = TIMEOUT,
    ) -> None:
        """Change an account; what is None stays as it is.

        Its tokens end at once if it has a new secret, loses a scope or is disabled.

        Raises:
            ConflictError: There is no such account (`absent`), or it was changed meanwhile.
            RejectedError: It is the last administrator, and the rules are enforced.
        """
        present = self.account(name)
        account = with_properties(
            present,
            present.scopes if scopes is None else scopes,
            present.redirects if redirects is None else redirects,
            present.metadata if metadata is None else metadata,
        )
        if disabled is not None:
            account = msgspec.structs.replace(account, is_disabled=disabled)
        if secret is not None:
            account = await self._with_secret(account, secret)
        if can_administrate(present) and not can_administrate(account):
            self._expect_other_admin(present.name)
        ends = bool(secret is not None or disabled or set(present.scopes) - set(account.scopes))
        await self._log.submit(Update(self._log.about(), account, ends), timeout)

    @any_thread
    def account(self, name: str) -> Account:
        """Return an account. No I/O.

        Raises:
            ConflictError: There is none with this name (`absent`).
        """
        account = self._machine.accounts.get(checked_name(name))
        if account is None:
            raise ConflictError(f"there is no account {name!r}", reason="absent")
        return account

    async def delete(self, name: str, *, timeout: float = TIMEOUT) -> None:
        """Delete an account, and end its tokens.

        Raises:
            ConflictError: There is no such account (`absent`).
            RejectedError: It is the last administrator, and the rules are enforced.
        """
        name = checked_name(name)
        self._expect_other_admin(name)
        await self._log.submit(Delete(self._log.about(), name), timeout)

    def _expect_other_admin(self, name: str) -> None:
        """Raise a RejectedError if only this account can change the enforced rules."""
        admins = [a.name for a in self._machine.accounts.values() if can_administrate(a)]
        if self._machine.mode == "enforce" and admins == [name]:
            raise RejectedError(
                f"the account {name!r} is the last one with the scope 'admin', so no command could "
                "change the rules later; give another account this scope first"
            )

    async def recover(self, name: str, proof: bytes, *, timeout: float = TIMEOUT) -> str:
        """Give an account a new secret and the scope `admin`; return the secret.

        This is for an operator who has lost the secrets of all administrators. The account is
        created if there is none.

        Args:
            proof: That the operator knows the cluster secret (`auth/_passwords.py`).

        Raises:
            UnauthorizedError: The proof is wrong (`unauthenticated`).
        """
        if not passwords.proves(self._issuer.keyring(), name, proof):
            raise UnauthorizedError(
                f"account {name!r}: the cluster secret is wrong; pass that of this cluster",
                reason="unauthenticated",
            )
        present = self._machine.accounts.get(checked_name(name))
        if present is None:
            return await self.create(name, scopes=[ADMIN], timeout=timeout)
        secret, scopes = self._random_text(), {*present.scopes, ADMIN}
        await self.update(name, secret=secret, scopes=scopes, disabled=False, timeout=timeout)
        return secret

    async def _with_secret(self, account: Account, secret: str) -> Account:
        """Return the account with the hash of a secret."""
        if account.is_user and len(secret) < PASSWORD_MIN:
            raise ValueError(f"a password needs at least {PASSWORD_MIN} characters")
        hash = await self._secrets.hashed(secret) if secret else ""
        return msgspec.structs.replace(account, secret=hash)

    # Tokens.

    async def issue(
        self,
        name: str,
        secret: str,
        *,
        scopes: Collection[str] | None = None,
        audience: Collection[str] = (),
        lifetime: float | None = None,
        address: str | None = None,
        issuer: str = "",
    ) -> Token:
        """Return a token for an account that proves itself with its secret.

        Args:
            scopes: Some of the account's. Default: all.
            audience: The services that may get the token. Default: all.
            lifetime: From one second to one hour [s]. Default: `auth.lifetime`.
            address: As for `authenticate`.
            issuer: The URL of the authorization server that returns the token, for its `iss`
                claim. Default: `issuer()`. Every node accepts the token in either case.

        Raises:
            TypeError, ValueError: An argument is not valid.
            UnauthorizedError: Name or secret are wrong (`invalid_client`), or the account does not
                have a scope (`invalid_scope`).
            OverloadedError: `address` has sent too many wrong secrets.
            NoQuorumError: This node has been cut off for longer than a token lives, so it does not
                know whether the account still exists.
        """
        require_list("scopes", scopes)
        require_list("audience", audience)
        if lifetime is not None and not lifetime >= 1.0:
            raise ValueError(f"lifetime must be at least 1 s, found {lifetime!r}")
        account = await self.authenticate(name, secret, address=address)
        return await self._issuer.issue(
            account, scopes, audience=audience, lifetime=lifetime, issuer=issuer
        )

    async def authenticate(self, name: str, secret: str, *, address: str | None = None) -> Account:
        """Return the account if the secret is right. A wrong name takes as long as a wrong secret.

        Args:
            address: Of the client that has sent the secret; empty: a program on this machine. After
                ten wrong secrets for an account, it may send one every ten seconds. Default: this
                program itself, without a limit.

        Raises:
            UnauthorizedError: Name or secret are wrong (`invalid_client`).
            OverloadedError: `address` has sent too many wrong secrets (`rate_limit`).
        """
        return await self._secrets.authenticate(name, secret, address)

    async def rotate(self, *, timeout: float = TIMEOUT) -> None:
        """Sign with a new key from now on. Tokens of the old key stay valid until they end.

        It happens by itself every 30 days.
        """
        await self._issuer.rotate(timeout)

    async def verify(self, token: str) -> Identity:
        """Return the account that a token names. It needs no message, unless its key is new.

        Raises:
            UnauthorizedError: The token is not valid (`unauthenticated`); the message says why.
        """
        return await self._issuer.verify(token)

    async def admit(self, token: str, verb: str, scope: str, *, changes: str = "") -> Identity:
        """Return the account of a token that may run a command of `microos` over the network.

        Args:
            scope: The token needs it, or `admin`, in every mode of the rules.
            changes: What the command changes. It is logged with the account.

        Raises:
            UnauthorizedError: The token is not valid (`unauthenticated`), or not sufficient.
        """
        identity = await self.verify(token)
        self._access.check_command(verb, identity, scope, over_http=True)
        if changes:
            self._kernel.note("auth", ChangeAllowed(identity.name, verb, changes))
        return identity

    def keys(self) -> dict[str, Any]:
        """Return the public keys, for programs that check tokens themselves (RFC 7517)."""
        return tokens.key_set(self._machine)

    async def revoke(
        self, token: str, *, client: str | None = None, timeout: float = TIMEOUT
    ) -> None:
        """End a token and all others of its login. All nodes refuse them within about a second.

        It may be an access token or a refresh token. One that is not valid is ignored.

        Args:
            client: The account of the program that asks for it. Only with the scope `admin` can it
                end the tokens of others. Default: this program, which can end all.

        Raises:
            UnauthorizedError: The token belongs to another client (`unauthorized_client`).
        """
        id = _login_of(token)
        if id is None:
            try:
                identity = await self.verify(token)
            except UnauthorizedError:
                return
            claims = tokens.claims_of(token)
            id, name, owner = claims.get("sid") or claims["jti"], identity.name, identity.client
        else:
            if id not in self._machine.logins:
                await self._log.catch_up()
            login = self._machine.logins.get(id)
            if login is None:
                return
            name, owner = login.account, login.client
        asking = None if client in (None, owner) else self.account(client)
        # A program without a secret has not proved that it is this client.
        if asking is not None and not (ADMIN in asking.scopes and asking.secret):
            raise UnauthorizedError(
                f"the token belongs to {owner!r}, not to {client!r}", reason="unauthorized_client"
            )
        await self._log.submit(Revoke(self._log.about(client or ""), id, name), timeout)

    # Machines of a cluster with join tokens.

    async def create_join_token(
        self,
        *,
        services: Collection[str] = (),
        lifetime: float = 3600.0,
        uses: int = 1,
        timeout: float = TIMEOUT,
    ) -> str:
        """Return a text with which a new machine joins: `Settings.load(join_token=…)`.

        Args:
            services: The only services that the machine may announce. Default: all.
            lifetime: [s]
            uses: How many machines can join with it.

        Raises:
            RejectedError: The cluster has a shared secret instead.
            NoQuorumError, UncertainError, OverloadedError: As for all changes.
        """
        require_list("services", services)
        require_seconds("lifetime", lifetime)
        require_count("uses", uses)
        if not 1 <= lifetime <= TOKEN_LIFETIME_MAX:
            raise ValueError(f"lifetime must be 1 to {TOKEN_LIFETIME_MAX:g} s, found {lifetime!r}")
        if not uses:
            raise ValueError("uses must be at least 1, found 0")
        if "" in services:
            raise ValueError("services contains an empty name; leave it out to allow all services")
        return await self._admission().create_token(services, lifetime, uses, timeout)

    async def revoke_member(self, node: str, *, timeout: float = TIMEOUT) -> None:
        """Exclude a machine for good, by the name or the id of its node.

        All members close their links to it, and replace the key that it knows. Unused join tokens
        end, because it may have created some.

        Raises:
            ConflictError: There is not exactly one such member.
            UnavailableError: Too few voters would remain.
            RejectedError: The cluster has a shared secret.
        """
        await self._admission().revoke(node, timeout)

    async def rotate_keys(self, *, timeout: float = TIMEOUT) -> None:
        """Replace all keys: of traffic, certificates, stored secrets and backups. No call is lost.

        Those of traffic and certificates are also replaced every day.
        """
        await self._admission().rotate(timeout)

    @any_thread
    def secret(self) -> str:
        """Return the secret that seals backups now. Another cluster needs it to restore them."""
        return key_text(self._admission().secrets.first)

    @any_thread
    def machines(self) -> tuple[Machine, ...]:
        """Return all machines that have joined with a token, and those that were excluded.

        It is empty if the cluster has no join tokens.
        """
        admission = self._kernel.admission
        if admission is None:
            return ()
        return tuple(
            Machine(
                member.name,
                member.node,
                str(member.address),
                member.services,
                member.since,
                member.revoked or admission.valid_until,
                member.revoked > 0,
            )
            for member in admission.members.values()
        )

    def _admission(self) -> Admission:
        if self._kernel.admission is None:
            raise RejectedError(
                "this cluster has no join tokens; start the first node of a new one with "
                "bootstrap=tokens"
            )
        return self._kernel.admission

    # The token of this service.

    async def token(self, *, timeout: float = TIMEOUT) -> str:
        """Return the token of this service (`auth.client_id`); wait for the first one.

        Raises:
            RejectedError: The settings name no account.
            UnavailableError: There is no token in time; the message says why.
        """
        require_seconds("timeout", timeout)
        if not self._settings.client_id:
            raise RejectedError(
                "this program has no account; set auth.client_id and auth.client_secret"
            )
        with self._clock.timeout_at(self._clock.now() + timeout):
            return await self._own.get()
        raise UnavailableError(
            f"the account {self._settings.client_id!r} of this service has no token: "
            f"{self._own.fault}"
        )

    async def _run(self) -> None:
        """Use the stored rules. Keep the token of this service valid."""
        self._on_event(None)
        has_account = bool(self._settings.client_id)
        if has_account or not self._access.is_known:
            with suppress(MicroosError):
                await self._learn(TIMEOUT)
        if has_account:
            await self._own.run()
        else:
            self.has_tried.set()

    async def _learn(self, timeout: float) -> None:
        """Apply all accounts and rules that were committed before."""
        await self._kernel.barrier(timeout=timeout)
        self._access.is_known = True

    async def _issue_own(self) -> Identity:
        """Return the identity of a new token of this service."""
        name, secret = self._settings.client_id, self._settings.client_secret
        found = await self.issue(name, secret, scopes=self._settings.scopes or None)
        return await self.verify(found.access_token)

    # Logins of users (OAuth 2).

    async def authorize(
        self,
        client: str,
        name: str,
        *,
        scopes: Collection[str],
        redirect: str,
        challenge: str,
        timeout: float = TIMEOUT,
    ) -> str:
        """Return the code that a program exchanges for tokens. The user has been authenticated.

        Args:
            client: The account of the program.
            name: The account of the user.
            challenge: Of PKCE, S256.
        """
        user, code = self.account(name), self._random_text()
        granted = tuple(scope for scope in dict.fromkeys(scopes) if scope in user.scopes)
        record = Code(
            tokens.digest(code),
            client,
            user.name,
            granted,
            redirect,
            challenge,
            valid_from=user.valid_from,
        )
        await self._log.submit(Authorize(self._log.about(user.name), record), timeout)
        return code

    async def exchange(
        self,
        client: str,
        code: str,
        *,
        redirect: str,
        verifier: str,
        issuer: str = "",
        timeout: float = TIMEOUT,
    ) -> Token:
        """Return the tokens for a code. It works once; a second use ends the login.

        Args:
            issuer: As for `issue`.

        Raises:
            UnauthorizedError: The code is not valid for this program (`invalid_grant`).
        """
        digest = tokens.digest(code)
        await self._expect(lambda: digest in self._machine.codes, "code")
        refresh = f"{self._entropy(12).hex()}.{self._random_text()}"
        login = _login_of(refresh)
        assert login is not None
        command = Exchange(
            self._log.about(client),
            digest,
            client,
            redirect,
            tokens.challenge_of(verifier),
            login,
            tokens.digest(refresh),
        )
        return await self._granted(command, refresh, issuer, timeout)

    async def refresh(
        self, client: str, token: str, *, issuer: str = "", timeout: float = TIMEOUT
    ) -> Token:
        """Return new tokens for a refresh token. It works once; a second use ends the login.

        Args:
            issuer: As for `issue`.

        Raises:
            UnauthorizedError: The token is not valid for this program (`invalid_grant`).
        """
        login, next = _login_of(token), self._random_text()
        if login is None:
            raise UnauthorizedError("this is no refresh token", reason="invalid_grant")
        await self._expect(lambda: login in self._machine.logins, "refresh token")
        refresh = f"{token.partition('.')[0]}.{next}"
        command = Refresh(
            self._log.about(client), client, login, tokens.digest(token), tokens.digest(refresh)
        )
        return await self._granted(command, refresh, issuer, timeout)

    async def _expect(self, is_known: Callable[[], bool], what: str) -> None:
        """Refuse an unknown code or refresh token without a command.

        Otherwise, anybody could fill the log: programs without a secret only send their name.

        Raises:
            UnauthorizedError: It is unknown (`invalid_grant`).
            NoQuorumError: This node does not know it, and cannot learn whether others do.
        """
        if is_known():
            return
        is_current = await self._log.catch_up()
        if is_known():
            return
        if not is_current:
            raise NoQuorumError(
                f"this node does not know the {what}, and cannot learn whether others do; try "
                f"again: {self._kernel.reason()}"
            )
        raise UnauthorizedError(
            f"the {what} is unknown or expired; log in again", reason="invalid_grant"
        )

    async def _granted(
        self, command: Exchange | Refresh, refresh: str, issuer: str, timeout: float
    ) -> Token:
        answer = await self._log.submit(command, timeout)
        assert isinstance(answer, Granted)
        login = answer.login
        account = self.account(login.account)
        scopes = [scope for scope in login.scopes if scope in account.scopes]
        token = await self._issuer.issue(
            account, scopes, client=login.client, login=login.id, issuer=issuer
        )
        return msgspec.structs.replace(token, refresh_token=refresh)

    # Rules.

    @any_thread
    def rules(self) -> tuple[Rule, ...]:
        """Return all rules; the first one that fits decides. No I/O."""
        return self._access.policy.rules

    @property
    def mode(self) -> Mode:
        """The mode of the rules: `off`, `permissive` or `enforce`."""
        return self._machine.mode

    async def allow(
        self,
        resource: str,
        *,
        scope: str = ANY_ACCOUNT,
        source: str = "*",
        priority: int = 0,
        timeout: float = TIMEOUT,
    ) -> Rule:
        """Add a rule that allows something. `microos/_security/access.py` lists the resources.

        Args:
            resource: Such as `orders.create` or `kv.*/carts`. `*` replaces any text without `/`.
            scope: Only for accounts with this scope. `*`: every account. Empty: everybody.
            source: Only for calls from this service. It may contain `*`.
            priority: The rule with the highest one decides.
        """
        return await self._add(Rule(resource, True, scope, source, priority), timeout)

    async def deny(
        self,
        resource: str,
        *,
        scope: str = "",
        source: str = "*",
        priority: int = 0,
        timeout: float = TIMEOUT,
    ) -> Rule:
        """Add a rule that denies something. The arguments are those of `allow`."""
        return await self._add(Rule(resource, False, scope, source, priority), timeout)

    async def _add(self, rule: Rule, timeout: float) -> Rule:
        check_resource(rule.resource)
        answer = await self._log.submit(AddRule(self._log.about(), rule), timeout)
        assert isinstance(answer, Done)
        return msgspec.structs.replace(rule, number=answer.number)

    async def remove_rule(self, number: int, *, timeout: float = TIMEOUT) -> None:
        """Remove a rule.

        Raises:
            RejectedError: There is none with this number.
        """
        await self._log.submit(RemoveRule(self._log.about(), number), timeout)

    async def set_mode(self, mode: Mode, *, timeout: float = TIMEOUT) -> None:
        """Switch the rules `off`, let them only report (`permissive`), or `enforce` them.

        Raises:
            RejectedError: They cannot be enforced yet: no account with the scope `admin` could
                change them.
        """
        if mode == "enforce":
            self._issuer.keyring()  # Without a cluster secret, no account could get a token.
        if mode == "enforce" and not any(map(can_administrate, self._machine.accounts.values())):
            raise RejectedError(
                "no account has the scope 'admin', so no command could change the rules later; "
                "create one with `microos account create NAME --scope admin`"
            )
        await self._log.submit(SetMode(self._log.about(), mode), timeout)

    @any_thread
    def explain(
        self, resource: str, *, account: str = "", source: str = "", scope: str | None = None
    ) -> Decision:
        """Return what the rules decide, and which one does, as if they were enforced. No I/O.

        Args:
            account: Its name; empty: without a token.
            source: The calling service.
            scope: That the endpoint declares.
        """
        scopes = frozenset(self.account(account).scopes) if account else None
        if scope is not None and (scopes is None or scope not in scopes):
            return Decision(False, f"it needs the scope {scope!r}")
        return self._access.policy.decide(resource, source, scopes, scope=scope)

    # The audit.

    @any_thread
    def audit(self, *, limit: int = 100) -> tuple[AccessChange, ...]:
        """Return the last changes of accounts, rules, keys and machines, and logins, newest first.

        All nodes have the same records. No I/O.
        """
        admission = self._kernel.admission
        members = () if admission is None else tuple(admission.registry.audit)
        records = merge(
            reversed(tuple(self._machine.audit)),
            reversed(members),
            key=lambda record: -record.about.time,
        )
        return tuple(
            AccessChange(
                record.about.time / 1000,
                record.about.by,
                record.about.node,
                record.action,
                record.target,
                record.details,
            )
            for record in islice(records, limit)
        )

    def _entropy(self, size: int) -> bytes:
        return self._kernel.runtime.entropy(size)

    def _random_text(self) -> str:
        """Return a secret of 256 bits."""
        return tokens.base64url(self._entropy(32))


def _login_of(refresh_token: str) -> str | None:
    """Return the login of a refresh token; None if it is another text.

    Access tokens contain the login, and every service sees them. So the refresh token begins with a
    text of which the login is the hash. Otherwise each service could end logins.
    """
    start, dot, secret = refresh_token.partition(".")
    is_refresh_token = dot and secret and "." not in secret and len(start) == 24
    return tokens.digest(start)[:12].hex() if is_refresh_token else None
