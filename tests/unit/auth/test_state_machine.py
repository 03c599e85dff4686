"""The account state machine, checked against a reference model with random commands."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from microos._base import limits
from microos._base.security.audit import AuditContext
from microos._base.security.policy import Rule
from microos.auth._messages import (
    AddRule,
    AddSigningKey,
    AuthCommandApplied,
    AuthResult,
    CreateAccount,
    DeleteAccount,
    ExchangeCode,
    LoginGranted,
    RecordRejection,
    RefreshLogin,
    Rejection,
    RemoveRule,
    RevokeAccess,
    SetPolicyMode,
    SigningKey,
    StoredAccount,
    UpdateAccount,
)
from microos.auth._state_machine import (
    ACCESS_TOKEN_TTL_MAX,
    CODE_TTL,
    LOGIN_TTL,
    LOGINS_PER_ACCOUNT,
    RETRY_WINDOW,
    REVOCATION_RETENTION,
)
from microos.raft.state_machine import CommandRejected
from tests.support.auth_log import ABOUT, Log, secret

NAMES = ("ann", "web", "billing")
PAUSES = (0, 1, 300, ACCESS_TOKEN_TTL_MAX, 10 * 24 * 3600)
"""Possible delays between two commands, in seconds."""


class Login:
    def __init__(self, client: str, user: str, token: int, ends: int) -> None:
        self.client, self.user, self.token, self.ends = client, user, token, ends
        self.repeatable = (-1, 0)
        """The token that may be reused once, and the end of its grace period."""


class Model:
    """A reference model of the state machine, with integers for codes and tokens."""

    def __init__(self) -> None:
        self.log = Log()
        self.disabled: dict[str, bool] = {}
        """All accounts, by name."""
        self.codes: list[tuple[str, str, int]] = []
        """The client, user and expiry time of every code ever issued."""
        self.used: dict[int, str] = {}
        """The login that each code started."""
        self.tokens: list[tuple[str, str]] = []
        """The login and client of every refresh token ever issued."""
        self.spent: set[int] = set()
        """The refresh tokens that have been exchanged for new ones."""
        self.logins: dict[str, Login] = {}
        self.repeated = 0

    def step(self, action: str, one: int, two: int, pause: int) -> None:
        self.log.now += pause
        now = self.log.now
        self.logins = {id: login for id, login in self.logins.items() if login.ends > now}
        getattr(self, action)(one, two)
        state_machine = self.log.state_machine
        assert {a.name: a.is_disabled for a in state_machine.accounts.values()} == self.disabled
        assert {id: login.refresh for id, login in state_machine.logins.items()} == {
            id: secret(login.token) for id, login in self.logins.items()
        }

    def create(self, one: int, two: int) -> None:
        name = NAMES[one % 3]
        response = self.log.do(CreateAccount(ABOUT, StoredAccount(name)))
        assert isinstance(response, CommandRejected) == (name in self.disabled)
        if name not in self.disabled:
            self.disabled[name] = False
            self.end_all(name)  # Invalidate codes issued to this client before it existed.

    def change(self, one: int, two: int) -> None:
        """Disable or enable an account, sometimes with a stale version."""
        name, disabled = NAMES[one % 3], two % 5 == 0
        present = self.log.state_machine.accounts.get(name, StoredAccount(name))
        account = StoredAccount(
            name, version=present.version - (two % 4 == 3), is_disabled=disabled
        )
        response = (
            self.log.do(UpdateAccount(ABOUT, account, disabled)) if account.version >= 0 else None
        )
        if name in self.disabled and account.version == present.version:
            assert response == AuthCommandApplied(present.version + 1)
            self.disabled[name] = disabled
            if disabled:
                self.end_all(name)
        else:
            assert response is None or isinstance(response, CommandRejected)

    def delete(self, one: int, two: int) -> None:
        name = NAMES[one % 3]
        response = self.log.do(DeleteAccount(ABOUT, name))
        assert isinstance(response, AuthCommandApplied) == (name in self.disabled)
        self.disabled.pop(name, None)
        self.end_all(name)

    def end_all(self, name: str) -> None:
        self.logins = {
            id: login for id, login in self.logins.items() if name not in (login.client, login.user)
        }
        self.codes = [
            (client, user, 0 if name in (client, user) else ends)
            for client, user, ends in self.codes
        ]

    def is_active(self, *names: str) -> bool:
        return all(not self.disabled.get(name, True) for name in names)

    def authorize(self, one: int, two: int) -> None:
        """Issue a code, sometimes from a node that has missed the user's latest change."""
        client, user = NAMES[one % 3], NAMES[two % 3]
        response = self.log.authorize(len(self.codes), client, user, age=two == 0)
        assert isinstance(response, AuthCommandApplied) == (user in self.disabled and two != 0)
        if isinstance(response, AuthCommandApplied):
            self.codes.append((client, user, self.log.now + CODE_TTL))

    def exchange(self, one: int, two: int) -> None:
        if not self.codes:
            return
        code = (len(self.codes) - 1 - one) % len(self.codes)
        client, user, ends = self.codes[code]
        sender = client if two % 4 else "other"
        id, token = f"login-{len(self.tokens)}", len(self.tokens)
        self.tokens.append((id, client))
        response = self.log.do(
            ExchangeCode(ABOUT, secret(code), sender, "https://x", "challenge", id, secret(token))
        )
        is_valid = False
        if ends > self.log.now and sender == client:
            if code in self.used:
                if self.logins.pop(self.used[code], None):
                    assert next(reversed(self.log.state_machine.login_audit)).action == "end login"
            else:
                self.used[code] = id
                is_valid = self.is_active(client, user)
        assert isinstance(response, LoginGranted) == is_valid
        if is_valid:
            self.logins[id] = Login(client, user, token, self.log.now + LOGIN_TTL)

    def refresh(self, one: int, two: int) -> None:
        if not self.tokens:
            return
        used = (len(self.tokens) - 1 - one) % len(self.tokens)
        id, client = self.tokens[used]
        sender, next = client if two % 4 else "other", len(self.tokens)
        self.tokens.append((id, client))
        response = self.log.do(RefreshLogin(ABOUT, sender, id, secret(used), secret(next)))
        login = self.logins.get(id)
        if login is None or sender != client:
            assert isinstance(response, CommandRejected)
        elif login.token != used and not self.is_repetition(login, used):
            assert isinstance(response, CommandRejected)
            assert [*self.log.state_machine.login_audit][-1].action == "end login"
            del self.logins[id]
        elif self.is_active(login.client, login.user):
            assert isinstance(response, LoginGranted)
            if used == login.token:
                assert used not in self.spent
                self.spent.add(used)
                login.repeatable = (used, self.log.now + RETRY_WINDOW)
            else:
                self.repeated += 1
                login.repeatable = (-1, 0)
            login.token, login.ends = next, self.log.now + LOGIN_TTL

    def is_repetition(self, login: Login, token: int) -> bool:
        last, until = login.repeatable
        return token == last and self.log.now < until

    def revoke(self, one: int, two: int) -> None:
        id = self.tokens[one % len(self.tokens)][0] if self.tokens else "unknown"
        assert self.log.do(RevokeAccess(ABOUT, id)) == AuthCommandApplied()
        assert id in self.log.state_machine.revoked
        self.logins.pop(id, None)

    def other(self, one: int, two: int) -> None:
        """Submit commands that change keys and policy rules."""
        newest = next(reversed(self.log.state_machine.keys), "")
        after = newest if one % 4 else "another"
        self.log.do(
            AddSigningKey(ABOUT, SigningKey(f"key-{self.log.index}", bytes(64), b""), after)
        )
        rule = Rule(f"orders.{one}", two % 2 == 0)
        added = self.log.do(AddRule(ABOUT, rule))
        assert self.log.do(AddRule(ABOUT, rule)) == added
        self.log.do(RemoveRule(ABOUT, two))
        self.log.do(SetPolicyMode(ABOUT, "permissive"))


ACTIONS = {
    "create": 6,
    "change": 2,
    "delete": 1,
    "authorize": 6,
    "exchange": 8,
    "refresh": 16,
    "revoke": 1,
    "other": 1,
}
"""The relative weight of each action."""


@pytest.mark.seeds(6)
def test_random_commands_have_the_same_results_as_a_simple_model(seed: int) -> None:
    model, chance = Model(), Random(seed)
    # About one seed in sixteen needs more than 1,000 steps to refresh enough logins.
    for steps in range(1, 5001):
        (action,) = chance.choices([*ACTIONS], [*ACTIONS.values()])
        pause = chance.choices(PAUSES, [500, 50, 10, 2, 1])[0]
        model.step(action, int(chance.expovariate(0.5)), chance.randrange(20), pause)
        if steps >= 1000 and len(model.spent) > 10 and model.repeated:
            return
    pytest.fail(f"too few refreshes: {len(model.spent)} spent tokens, {model.repeated} repeated")


@given(st.binary(max_size=60))
def test_commands_that_cannot_be_decoded_are_rejected(command: bytes) -> None:
    log = Log()
    log.do(CreateAccount(ABOUT, StoredAccount("ann")))

    log.do(command)

    assert list(log.state_machine.accounts) == ["ann"]


def test_a_revocation_outlives_every_token_that_it_revokes() -> None:
    log = Log()
    log.do(RevokeAccess(ABOUT, "token"))

    # The issuing node's clock is fast and the verifying node's clock is slow.
    log.now = ACCESS_TOKEN_TTL_MAX + 59
    log.do(SetPolicyMode(ABOUT, "off"))
    assert "token" in log.state_machine.revoked
    log.now += 1
    log.do(SetPolicyMode(ABOUT, "off"))
    assert "token" not in log.state_machine.revoked


def test_a_replaced_key_is_kept_until_its_last_token_has_expired() -> None:
    log = Log()
    log.now = 1
    for id, after in (("old", ""), ("new", "old"), ("late", "old")):
        log.do(AddSigningKey(ABOUT, SigningKey(id, bytes(64), b""), after))

    log.now = REVOCATION_RETENTION
    log.do(SetPolicyMode(ABOUT, "off"))
    assert list(log.state_machine.keys) == ["old", "new"]
    log.now = REVOCATION_RETENTION + 1
    log.do(SetPolicyMode(ABOUT, "off"))
    assert list(log.state_machine.keys) == ["new"]


def test_a_faulty_member_that_repeats_ids_breaks_no_invariant() -> None:
    """`Log` checks the invariants after each command."""
    log = Log()
    for id, after in (("old", ""), ("new", "old"), ("old", "new")):
        log.do(AddSigningKey(ABOUT, SigningKey(id, bytes(64), b""), after))
    assert [*log.state_machine.keys] == ["old", "new"]

    for name in ("web", "ann"):
        log.do(CreateAccount(ABOUT, StoredAccount(name)))
    log.do(RevokeAccess(ABOUT, "ended"))
    for code, login, kind in (
        (1, "one", LoginGranted),
        (2, "one", CommandRejected),
        (3, "ended", CommandRejected),
    ):
        log.authorize(code, "web", "ann")
        found = log.do(
            ExchangeCode(ABOUT, secret(code), "web", "https://x", "challenge", login, secret(9))
        )
        assert isinstance(found, kind)

    log.authorize(4, "web", "ann")
    log.now += 1
    log.authorize(1, "web", "ann")


def test_revocations_and_logins_work_while_there_are_too_many_revocations(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "REVOKED_MAX", 1)
    log = Log()
    for name in ("web", "ann", "bob"):
        log.do(CreateAccount(ABOUT, StoredAccount(name)))
    log.do(RevokeAccess(ABOUT, "token", "bob"))
    log.authorize(1, "web", "ann")
    exchange = ExchangeCode(ABOUT, secret(1), "web", "https://x", "challenge", "login", secret(2))
    assert isinstance(log.do(exchange), LoginGranted)

    assert log.do(RevokeAccess(ABOUT, "another", "bob")) == AuthCommandApplied()

    state_machine = log.state_machine
    assert [*state_machine.revoked] == ["token"]
    assert state_machine.accounts["bob"].valid_from == state_machine.revision
    assert [*state_machine.logins] == ["login"]


def test_one_user_cannot_keep_others_from_logging_in(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "CODES_MAX", 3)
    log = Log()
    for name in ("web", "ann", "bob"):
        log.do(CreateAccount(ABOUT, StoredAccount(name)))
    for number in range(5):
        log.authorize(number, "web", "bob")

    assert log.authorize(5, "web", "ann") == AuthCommandApplied()
    exchange = ExchangeCode(ABOUT, secret(5), "web", "https://x", "challenge", "login", secret(6))
    assert isinstance(log.do(exchange), LoginGranted)


def test_one_user_cannot_log_others_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LOGINS_MAX", LOGINS_PER_ACCOUNT + 2)
    log = Log()
    for name in ("web", "ann", "bob"):
        log.do(CreateAccount(ABOUT, StoredAccount(name)))
    for number, user in enumerate(["ann"] + ["bob"] * 2 * LOGINS_PER_ACCOUNT):
        log.authorize(number, "web", user)
        exchange = ExchangeCode(
            ABOUT, secret(number), "web", "https://x", "challenge", f"{user}-{number}", secret(0)
        )
        assert isinstance(log.do(exchange), LoginGranted)

    assert "ann-0" in log.state_machine.logins


def test_logins_and_rejections_do_not_evict_other_records_from_the_audit_log(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "ACCOUNT_CHANGES", 5)
    monkeypatch.setattr(limits, "REJECTION_RECORDS", 3)
    log = Log()
    log.do(RecordRejection(ABOUT, Rejection("reject backup", "", "")))
    for name in ("web", "ann"):
        log.do(CreateAccount(ABOUT, StoredAccount(name)))
    for number in range(10):
        log.authorize(number, "web", "ann")
        log.do(RevokeAccess(ABOUT, f"token-{number}"))
        log.do(RecordRejection(ABOUT, Rejection("reject token", "forged", "")))

    assert [record.target for record in log.state_machine.audit] == ["web", "ann"]
    assert len(list(log.state_machine.login_audit)) == 5
    counts = {action: len([*trail]) for action, trail in log.state_machine.rejections.items()}
    assert (counts["reject token"], counts["reject backup"]) == (3, 1)
    for mode in ("off", "enforce") * 4:
        log.do(SetPolicyMode(ABOUT, mode))
    assert [record.action for record in log.state_machine.audit] == ["set policy mode"] * 5


def test_codes_and_refresh_tokens_expire_although_log_time_paused() -> None:
    def after(seconds: int) -> AuditContext:
        return AuditContext(ABOUT.time + seconds * 1000, "ann", "n0")

    def exchange(code: int, about: AuditContext) -> AuthResult | CommandRejected:
        log.authorize(code, "web", "ann")
        return log.do(
            ExchangeCode(about, secret(code), "web", "https://x", "challenge", str(code), secret(9))
        )

    log = Log()
    for name in ("web", "ann"):
        log.do(CreateAccount(ABOUT, StoredAccount(name)))

    assert isinstance(exchange(1, after(CODE_TTL)), CommandRejected)
    assert isinstance(exchange(2, ABOUT), LoginGranted)
    in_time = RefreshLogin(after(LOGIN_TTL - 1), "web", "2", secret(9), secret(10))
    assert isinstance(log.do(in_time), LoginGranted)
    still_in_time = RefreshLogin(after(LOGIN_TTL + 1), "web", "2", secret(10), secret(11))
    assert isinstance(log.do(still_in_time), LoginGranted)
    too_late = RefreshLogin(after(2 * LOGIN_TTL + 1), "web", "2", secret(11), secret(12))
    assert isinstance(log.do(too_late), CommandRejected)


def test_a_refresh_can_be_retried_only_once() -> None:
    log = Log()
    for name in ("web", "ann"):
        log.do(CreateAccount(ABOUT, StoredAccount(name)))
    log.authorize(1, "web", "ann")
    log.do(ExchangeCode(ABOUT, secret(1), "web", "https://x", "challenge", "login", secret(9)))

    results = [
        log.do(RefreshLogin(ABOUT, "web", "login", secret(9), secret(new))) for new in (10, 11, 12)
    ]

    assert [type(result) for result in results] == [LoginGranted, LoginGranted, CommandRejected]
    assert not log.state_machine.logins
