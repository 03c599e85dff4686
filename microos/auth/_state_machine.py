"""State machine 6: accounts, signing keys, logins, revoked tokens and rules.

A login is a family of rotating refresh tokens, of which only the newest is valid:

    code ──exchange──▶ login, token 1 ──refresh──▶ token 2 ──refresh──▶ token 3
                         ▲                           │
                         └─ ends ◀── token 1 or the code is reused, so it must have leaked

If the response to a refresh request is lost, the client resends the same token. The most recent
refresh may therefore be retried once within `RETRY_WINDOW`. The retry invalidates the token in the
lost response. If the retry actually came from an attacker, the legitimate client holds the
invalidated token, and the login is revoked when that client next tries to refresh.

Expiry is based on the timestamps in the Raft log, so all nodes agree on when an entry expires.
These timestamps don't advance while the cluster is down, which is safe for revocations. A code or a
refresh token must not outlive its TTL, so its age is also checked against the wall clock.

Source: RFC 9700 (OAuth 2.0 Security Best Current Practice), §4.14 on refresh tokens.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from itertools import islice
from math import inf
from typing import get_args

import msgspec

from microos._base import limits
from microos._base.security.audit import AuditSnapshot, AuditTrail
from microos._base.security.authentication import LEEWAY
from microos._base.security.policy import EnforcementMode, Rule
from microos._base.types import SessionId, pack_position
from microos._kernel.consensus.retention import RetentionClock
from microos.auth._messages import (
    AddRule,
    AddSigningKey,
    AuthCommand,
    AuthCommandApplied,
    AuthorizationCode,
    AuthResult,
    AuthStateChanged,
    CreateAccount,
    DeleteAccount,
    ExchangeCode,
    ExpireCredentials,
    IssueCode,
    LoginGranted,
    RecordRejection,
    RefreshLogin,
    RejectionAction,
    RemoveRule,
    RevokeAccess,
    SetPolicyMode,
    SigningKey,
    StoredAccount,
    StoredLogin,
    UpdateAccount,
)
from microos.errors import (
    ConflictError,
    LimitError,
    RejectedError,
    UnauthorizedError,
)
from microos.raft.entry import CommandStamp
from microos.raft.state_machine import TypedStateMachine

NUMBER = 6

SECOND = 1_000_000
"""One second in log time, which counts microseconds."""

ACCESS_TOKEN_TTL_MAX = 3600
"""The maximum TTL of an access token, in seconds."""

REVOCATION_RETENTION = ACCESS_TOKEN_TTL_MAX + 2 * int(LEEWAY)
"""Seconds for which replaced keys and revocations are retained.

The clock skew leeway is added twice, because the issuer's clock may be ahead while the verifier's
is behind.
"""

CODE_TTL = 600
"""The TTL of an authorization code, in seconds."""

LOGIN_TTL = 14 * 24 * 3600
"""Seconds after which an unused refresh token expires."""

RETRY_WINDOW = 10
"""Seconds within which a client may retry a refresh."""

LOGINS_PER_ACCOUNT = 100
"""When the login table is full, eviction starts with accounts that exceed this number of logins."""

LOGIN_ACTIONS = ("log in", "end login", "revoke token")
"""The actions that any user can trigger.

They are recorded in a separate audit trail, so that a flood of logins can't evict other audit
records.
"""


class _AuthState(msgspec.Struct, frozen=True, array_like=True):
    revision: int = 0
    mode: EnforcementMode = "off"
    accounts: tuple[StoredAccount, ...] = ()
    keys: tuple[SigningKey, ...] = ()
    rules: tuple[Rule, ...] = ()
    last_rule: int = 0
    codes: tuple[AuthorizationCode, ...] = ()
    logins: tuple[StoredLogin, ...] = ()
    revoked: tuple[tuple[str, int], ...] = ()
    audit: AuditSnapshot | None = None
    login_audit: AuditSnapshot | None = None
    rejections: dict[str, AuditSnapshot] = {}
    reserved: int = 0
    """Unused. It keeps the later fields at their positions in stored data."""
    clock: RetentionClock | None = None


class AuthStateMachine(TypedStateMachine[AuthCommand | ExpireCredentials, AuthResult, _AuthState]):
    """The cluster's accounts, signing keys, logins and rules."""

    number = NUMBER
    name = "accounts"

    def __init__(self) -> None:
        self.is_trusted: Callable[[SigningKey], bool] = lambda key: True
        """Whether this node trusts a signing key. This is local, so commands must not use it."""
        self.load(_AuthState())

    def trusted_keys(self) -> dict[str, SigningKey]:
        """Return the signing keys whose tokens this node accepts, oldest first."""
        return {id: key for id, key in self.keys.items() if self.is_trusted(key)}

    def load(self, state: _AuthState) -> None:
        """Replace the whole state with a snapshot. This defines the attributes."""
        self.revision = state.revision
        """The Raft log position of the last command."""

        self.mode = state.mode
        self.accounts = {account.name: account for account in state.accounts}
        self.keys = {key.id: key for key in state.keys}
        """The signing keys, oldest first. The last one is current."""
        self.rules = {rule.number: rule for rule in state.rules}
        self._last_rule = state.last_rule
        """The number of the last rule that was added. Numbers aren't reused."""

        self.codes = {code.digest: code for code in state.codes}
        """Authorization codes by digest, oldest first."""
        self.logins = {login.id: login for login in state.logins}
        """Logins by ID, least recently used first."""
        self.revoked = dict(state.revoked)
        """Maps revoked token and login IDs to the log time at which they expire, oldest first."""

        # Credentials expire by log time, because downtime that a wrong wall clock has invented
        # must not end a revocation early. This clock only tells `RetentionTimer` when to send
        # `ExpireCredentials`. Doing without it would take a second kind of timer, with its own
        # estimate of log time, and its own handling of elections and failed commits.
        self.clock = state.clock

        self.audit = AuditTrail(limits.ACCOUNT_CHANGES, state.audit)
        self.login_audit = AuditTrail(limits.ACCOUNT_CHANGES, state.login_audit)
        self.rejections = {
            action: AuditTrail(limits.REJECTION_RECORDS, state.rejections.get(action))
            for action in get_args(RejectionAction)
        }
        """One audit trail per kind of rejection, so that no kind can evict the others."""

    def execute(
        self,
        command: AuthCommand | ExpireCredentials,
        session: SessionId,
        stamp: CommandStamp,
        events: list[object],
    ) -> AuthResult:
        """Apply a command. Most run in constant time, but a few scan all accounts or logins."""
        self._expire(stamp.time)
        self.revision = pack_position(stamp.epoch, stamp.index)
        events.append(AuthStateChanged())  # Even a rejected command can revoke a login.
        if self.clock is not None:
            self.clock.advance(stamp)
        if isinstance(command, ExpireCredentials):
            self.clock = self.clock or RetentionClock.start(stamp.time / SECOND, stamp)
            self.clock.record(command.reading)
            return AuthCommandApplied()

        result = self._apply(command, stamp.time)
        if isinstance(result, LoginGranted) or isinstance(command, RecordRejection):
            events.clear()  # Neither changes any authorization decision.
        return result

    def _apply(self, command: AuthCommand, now: int) -> AuthResult:
        """Dispatch a command. `now` is its log time, in microseconds."""
        match command:
            case CreateAccount():
                return self._create_account(command)
            case UpdateAccount():
                return self._update_account(command)
            case DeleteAccount():
                return self._delete_account(command)
            case AddSigningKey():
                return self._add_key(command, now)
            case AddRule():
                return self._add_rule(command)
            case RemoveRule():
                return self._remove_rule(command)
            case SetPolicyMode(mode=mode):
                self.mode = mode
                self._log(command, "set policy mode", mode)
                return AuthCommandApplied()
            case IssueCode():
                return self._issue_code(command, now)
            case ExchangeCode():
                return self._exchange(command, now)
            case RefreshLogin():
                return self._refresh(command, now)
            case RevokeAccess(id=id, account=account):
                self._revoke(id, account, now)
                self._log(command, "revoke token", account)
                return AuthCommandApplied()
            case RecordRejection():
                return self._record_rejection(command)

    # Accounts and keys.

    def _create_account(self, command: CreateAccount) -> AuthResult:
        account = command.account
        self._check_capacity("accounts", len(self.accounts), limits.ACCOUNTS_MAX)
        if account.name in self.accounts:
            raise ConflictError(
                f"account {account.name!r} already exists; choose another name", reason="exists"
            )
        # The tokens of a deleted account with the same name must not become valid again.
        self._put(account, version=1, ends_tokens=True)
        self._log(command, "create account", account.name)
        return AuthCommandApplied(1)

    def _update_account(self, command: UpdateAccount) -> AuthResult:
        account = command.account
        current = self._account(account.name)
        if current.version != account.version:
            raise ConflictError(
                f"account {account.name!r} is at version {current.version}, but the "
                f"update expected version {account.version}; reload the account and retry"
            )
        version = current.version + 1
        self._put(account, version=version, ends_tokens=command.ends_tokens)
        self._log(command, "change account", account.name, _describe_changes(current, account))
        return AuthCommandApplied(version)

    def _delete_account(self, command: DeleteAccount) -> AuthResult:
        name = self._account(command.name).name
        self._end_logins_of(name)
        del self.accounts[name]
        self._log(command, "delete account", name)
        return AuthCommandApplied()

    def _put(self, account: StoredAccount, *, version: int, ends_tokens: bool) -> None:
        valid_from = self.revision if ends_tokens else self.accounts[account.name].valid_from
        if ends_tokens:
            self._end_logins_of(account.name)
        self.accounts[account.name] = msgspec.structs.replace(
            account, version=version, valid_from=valid_from
        )

    def _account(self, name: str) -> StoredAccount:
        account = self.accounts.get(name)
        if account is None:
            raise ConflictError(
                f"account {name!r} does not exist; run `microos account list` to list the accounts",
                reason="absent",
            )
        return account

    def _add_key(self, command: AddSigningKey, now: int) -> AuthResult:
        """Make a new signing key the current one, and schedule the expiry of its predecessor."""
        if command.invalidates:
            self.keys.clear()
        current_id = next(reversed(self.keys), None)
        if current_id is not None and current_id != command.after:
            # The sender meant to replace an earlier key. Another node has rotated that key in the
            # meantime, and one rotation is enough.
            return AuthCommandApplied()
        if command.key.id in self.keys:
            return AuthCommandApplied()  # The key has already been added.

        # Nobody accepts the tokens of these keys any more, so remove them to make room.
        for id in command.obsolete:
            self.keys.pop(id, None)
        if len(self.keys) >= limits.SIGNING_KEYS_MAX:
            raise LimitError(
                f"the limit of {limits.SIGNING_KEYS_MAX} signing keys has been reached; the "
                "oldest key expires within an hour",
                reason="count",
            )

        # The current key may have been among the obsolete ones.
        if current_id is not None and current_id in self.keys:
            self.keys[current_id] = _retired(self.keys[current_id], now, command.audit_context.time)
        self.keys[command.key.id] = msgspec.structs.replace(command.key, replaced=0, expires=0)
        details = "all earlier keys invalidated" if command.invalidates else ""
        self._log(command, "replace signing key", command.key.id, details)
        return AuthCommandApplied()

    # Rules.

    def _add_rule(self, command: AddRule) -> AuthResult:
        self._check_capacity("rules", len(self.rules), limits.RULES_MAX)
        rule = _unnumbered(command.rule)
        for number, existing in self.rules.items():
            if _unnumbered(existing) == rule:
                return AuthCommandApplied(number)
        self._last_rule += 1
        rule = msgspec.structs.replace(rule, number=self._last_rule)
        self.rules[rule.number] = rule
        self._log(command, "add rule", str(rule.number), str(rule))
        return AuthCommandApplied(rule.number)

    def _remove_rule(self, command: RemoveRule) -> AuthResult:
        number = command.number
        rule = self.rules.pop(number, None)
        if rule is None:
            raise RejectedError(
                f"rule {number} does not exist; run `microos policy list` to list the rules"
            )
        self._log(command, "remove rule", str(number), str(rule))
        return AuthCommandApplied(number)

    # Logins.

    def _issue_code(self, command: IssueCode, now: int) -> AuthResult:
        code = command.code
        user = self.accounts.get(code.account)
        if user is None or user.valid_from != code.valid_from:
            # The submitting node verified an outdated password against a stale replica.
            raise _invalid_grant(f"the account {code.account!r} was modified concurrently")
        if len(self.codes) >= limits.CODES_MAX:
            # Evict the oldest authorization code, because rejecting new codes would let a single
            # user lock out everyone else.
            del self.codes[next(iter(self.codes))]
        self.codes.pop(code.digest, None)  # Keep the codes ordered by expiry.
        self.codes[code.digest] = msgspec.structs.replace(
            code, ends=now + CODE_TTL * SECOND, login="", issued=_issue_time(command)
        )
        self._log(command, "log in", code.account, f"with {code.client}")
        return AuthCommandApplied()

    def _redeem_code(self, command: ExchangeCode, now: int) -> AuthorizationCode:
        """Mark an authorization code as used and return it, or raise `UnauthorizedError`.

        A rejection can change the state too: it discards a spoiled code, and if the code has been
        used before, it revokes the resulting login.
        """
        code = self.codes.get(command.digest)
        if code is None or code.client != command.client:
            raise _invalid_grant(
                "the authorization code is invalid, has expired, or was issued to another client"
            )
        # Log time stands still while the cluster is down, so check the wall clock too.
        if command.audit_context.time >= code.issued + CODE_TTL * 1000:
            del self.codes[command.digest]
            raise _invalid_grant("the authorization code has expired")

        # A code that has already started a login must have leaked.
        if code.login:
            if code.login in self.logins:  # Don't audit the end of a login that is already over.
                self._log(command, "end login", code.account, "authorization code reuse detected")
            self._revoke(code.login, code.account, now)
            raise _invalid_grant(
                "the authorization code has already been used, so the login session has been "
                "revoked"
            )

        # Discard the code after a mismatch, so that a thief gets only one guess at the verifier.
        if (code.redirect, code.challenge) != (command.redirect, command.challenge):
            del self.codes[command.digest]
            raise _invalid_grant(
                "the redirect URL or the PKCE verifier does not match the authorization request"
            )
        # Login IDs are random, so a collision is unlikely.
        if command.login in self.logins or command.login in self.revoked:
            raise _invalid_grant("the login session ID is already in use")

        # Keep the used code, so that its reuse can be detected.
        self.codes[command.digest] = msgspec.structs.replace(code, login=command.login)
        return code

    def _exchange(self, command: ExchangeCode, now: int) -> AuthResult:
        """Redeem an authorization code, and start a login with its first refresh token."""
        code = self._redeem_code(command, now)
        self._require_active(code.account, code.client)

        # Evict a login rather than reject this one, so that a full table locks nobody out.
        if len(self.logins) >= limits.LOGINS_MAX:
            del self.logins[self._login_to_evict()]
        login = StoredLogin(
            id=command.login,
            client=code.client,
            account=code.account,
            scopes=code.scopes,
            refresh=command.refresh,
            ends=now + LOGIN_TTL * SECOND,  # In log time. Each refresh extends it.
            expires=command.expires,  # In Unix time. Nothing extends it.
            refreshed=_issue_time(command),
        )
        self.logins[login.id] = login
        return LoginGranted(login)

    def _login_to_evict(self) -> str:
        """Choose the login to evict when the table is full. This scans all logins."""
        counts = Counter(login.account for login in self.logins.values())
        ((account, count),) = counts.most_common(1)
        if count <= LOGINS_PER_ACCOUNT:
            return next(iter(self.logins))
        # One user must not be able to evict everyone else's logins.
        return next(id for id, login in self.logins.items() if login.account == account)

    def _refresh(self, command: RefreshLogin, now: int) -> AuthResult:
        """Rotate a login's refresh token, or revoke the login if an old token is presented."""
        login = self.logins.get(command.login)
        if login is None or login.client != command.client:
            raise _invalid_grant(
                "the refresh token is invalid, has expired, or was issued to another client"
            )

        # Log time stands still while the cluster is down, so these checks use the wall clock.
        unix_time_ms = command.audit_context.time
        if unix_time_ms >= login.expires:
            del self.logins[login.id]
            raise _invalid_grant("the login has reached its maximum age (auth.login_ttl)")
        if unix_time_ms >= login.refreshed + LOGIN_TTL * 1000:
            del self.logins[login.id]
            raise _invalid_grant("the refresh token has expired")

        if command.refresh == login.previous and now < login.previous_ends:
            # The client has missed our last response, and retries with the previous token. A retry
            # can't itself be retried, so its deadline is in the past.
            return self._rotate_refresh_token(login, command, now, retry_deadline=0)
        if command.refresh == login.refresh:
            retry_deadline = now + RETRY_WINDOW * SECOND
            return self._rotate_refresh_token(login, command, now, retry_deadline)

        # Any other token is used up, so it must have leaked.
        self._revoke(login.id, login.account, now)
        self._log(command, "end login", login.account, "refresh token reuse detected")
        raise _invalid_grant(
            "the refresh token has already been used, so the login session has been revoked"
        )

    def _rotate_refresh_token(
        self, login: StoredLogin, command: RefreshLogin, now: int, retry_deadline: int
    ) -> LoginGranted:
        """Give a login its next refresh token, provided that its accounts are still active.

        Args:
            retry_deadline: The log time until which the presented token is accepted once more.
        """
        self._require_active(login.account, login.client)
        rotated = msgspec.structs.replace(
            login,
            refresh=command.next,
            ends=now + LOGIN_TTL * SECOND,
            refreshed=_issue_time(command),
            previous=command.refresh,
            previous_ends=retry_deadline,
        )
        del self.logins[login.id]  # Reinserting the login keeps the table ordered by expiry.
        self.logins[login.id] = rotated
        return LoginGranted(rotated)

    def _require_active(self, *names: str) -> None:
        for name in names:
            account = self.accounts.get(name)
            if account is None or account.is_disabled:
                raise _invalid_grant(f"the account {name!r} is disabled or deleted")

    def _revoke(self, id: str, name: str, now: int) -> None:
        """Revoke an access token, or a login with all of its tokens.

        Args:
            name: The account that owns the token. If the revocation list is full, all of the
                account's tokens are invalidated instead.
        """
        self.logins.pop(id, None)
        self.revoked.pop(id, None)  # Keep the revocations ordered by expiry.
        if len(self.revoked) < limits.REVOKED_MAX:
            self.revoked[id] = now + REVOCATION_RETENTION * SECOND
        elif name in self.accounts:
            self._put(self.accounts[name], version=self.accounts[name].version, ends_tokens=True)

    def _end_logins_of(self, account: str) -> None:
        for code in list(self.codes.values()):
            if account in (code.account, code.client):
                del self.codes[code.digest]
        if account not in self.accounts:
            return  # A new account has no logins, so a sign-up needn't search them all.
        # The access tokens of these logins are invalidated through `StoredAccount.valid_from`.
        for login in list(self.logins.values()):
            if account in (login.account, login.client):
                del self.logins[login.id]

    # Expiry, limits and auditing.

    def _expire(self, now: int) -> None:
        """Remove expired entries. All four tables are ordered by expiry."""
        while self.codes and next(iter(self.codes.values())).ends <= now:
            del self.codes[next(iter(self.codes))]
        while self.logins and next(iter(self.logins.values())).ends <= now:
            del self.logins[next(iter(self.logins))]
        while self.revoked and next(iter(self.revoked.values())) <= now:
            del self.revoked[next(iter(self.revoked))]
        while self.keys:
            oldest = next(iter(self.keys.values()))
            if not oldest.replaced or oldest.replaced + REVOCATION_RETENTION * SECOND > now:
                break
            del self.keys[oldest.id]

    def next_removal(self) -> float:
        """Return the time on `clock` at which `_expire` next has something to remove."""
        ends = [each.ends for each in islice(self.codes.values(), 1)]
        ends += [each.ends for each in islice(self.logins.values(), 1)]
        ends += islice(self.revoked.values(), 1)
        for key in self.keys.values():
            if key.replaced:
                ends.append(key.replaced + REVOCATION_RETENTION * SECOND)
        log_time = min(ends, default=inf)
        if self.clock is None:
            return log_time / SECOND
        return self.clock.time + (log_time - self.clock.log_time) / SECOND

    def _check_capacity(self, what: str, count: int, limit: int) -> None:
        if count >= limit:
            raise LimitError(
                f"the limit of {limit} {what} has been reached; remove unused entries first",
                reason="count",
            )

    def _log(self, command: AuthCommand, action: str, target: str, details: str = "") -> None:
        trail = self.login_audit if action in LOGIN_ACTIONS else self.audit
        trail.append(command.audit_context.record(self.revision, action, target, details))

    def _record_rejection(self, command: RecordRejection) -> AuthResult:
        rejection = command.rejection
        details = rejection.details
        if rejection.count > 1:
            details += f" (and {rejection.count - 1} more)"
        self.rejections[rejection.action].append(
            command.audit_context.record(self.revision, rejection.action, rejection.target, details)
        )
        return AuthCommandApplied()

    # Snapshots and invariants.

    def dump(self) -> _AuthState:
        return _AuthState(
            revision=self.revision,
            mode=self.mode,
            accounts=tuple(self.accounts.values()),
            keys=tuple(self.keys.values()),
            rules=tuple(self.rules.values()),
            last_rule=self._last_rule,
            codes=tuple(self.codes.values()),
            logins=tuple(self.logins.values()),
            revoked=tuple(self.revoked.items()),
            audit=self.audit.snapshot(),
            login_audit=self.login_audit.snapshot(),
            rejections={action: trail.snapshot() for action, trail in self.rejections.items()},
            clock=self.clock,
        )

    def check(self) -> None:
        """Assert all invariants, in time proportional to the size of the state."""
        assert all(name == account.name for name, account in self.accounts.items())
        assert all(account.version > 0 for account in self.accounts.values())
        assert all(account.valid_from <= self.revision for account in self.accounts.values())
        replaced = [key.replaced for key in self.keys.values()]
        assert not replaced or (replaced[-1] == 0 and all(replaced[:-1]))
        assert replaced[:-1] == sorted(replaced[:-1])
        _check_order(code.ends for code in self.codes.values())
        _check_order(login.ends for login in self.logins.values())
        _check_order(self.revoked.values())
        assert not self.logins.keys() & self.revoked.keys()


def _issue_time(command: IssueCode | ExchangeCode | RefreshLogin) -> int:
    """Return the Unix time in milliseconds from which a code or a refresh token ages."""
    return command.audit_context.time if command.is_dated else (1 << 62) - 1


def _retired(key: SigningKey, log_time: int, unix_time_ms: int) -> SigningKey:
    """Return a key marked as replaced. It stays valid until the last of its tokens has expired."""
    return msgspec.structs.replace(
        key,
        replaced=max(1, log_time),  # 0 would mark the key as current.
        expires=unix_time_ms + REVOCATION_RETENTION * 1000,
    )


def _check_order(ends: Iterable[int]) -> None:
    times = list(ends)
    assert times == sorted(times)


def _unnumbered(rule: Rule) -> Rule:
    return msgspec.structs.replace(rule, number=0)


def _invalid_grant(reason: str) -> UnauthorizedError:
    """Build an OAuth `invalid_grant` error."""
    return UnauthorizedError(f"{reason}; log in again", reason="invalid_grant")


def _describe_changes(old: StoredAccount, new: StoredAccount) -> str:
    """Summarize the changes to an account for the audit trail, without revealing secrets."""
    changes = []
    if old.secret != new.secret:
        changes.append("secret")
    if old.is_disabled != new.is_disabled:
        changes.append("disabled" if new.is_disabled else "enabled")
    if old.scopes != new.scopes:
        changes.append(f"scopes: {' '.join(new.scopes) or 'none'}")
    if old.login_scopes != new.login_scopes:
        changes.append(f"login scopes: {' '.join(new.login_scopes) or 'none'}")
    if old.redirects != new.redirects:
        changes.append("redirect URLs")
    if old.metadata != new.metadata:
        changes.append("metadata")
    return ", ".join(changes)
