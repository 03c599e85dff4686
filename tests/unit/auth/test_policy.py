"""Policy decisions, checked against a table of cases and a reference model."""

from contextvars import copy_context

import pytest
from hypothesis import given
from hypothesis import strategies as st

from microos._base.security.actors import Actor, acting_as, actor, on_behalf_of
from microos._base.security.authentication import Identity
from microos._base.security.authorizer import Authorizer
from microos._base.security.denials import AccessDenied
from microos._base.security.policy import ANY_ACCOUNT, ANYONE, CompiledPolicy, EnforcementMode, Rule
from microos._base.security.scopes import ADMIN
from microos.errors import UnauthorizedError

ANN = Identity("ann", frozenset({"read", "write"}))
BOB = Identity("bob", frozenset({"read"}))


def allow(resource: str, scope: str = ANY_ACCOUNT, source: str = "*", priority: int = 0) -> Rule:
    return Rule(resource, True, scope, source, priority)


def deny(resource: str, scope: str = ANYONE, source: str = "*", priority: int = 0) -> Rule:
    return Rule(resource, False, scope, source, priority)


NO_RULE = (allow("other.endpoint"),)
"""The policy has a rule about calls, but none for this resource."""

OK, FORBIDDEN, UNKNOWN = "", "forbidden", "unauthenticated"

CASES: list[tuple[str, tuple[Rule, ...], str, Identity | None, str]] = [
    ("no rules at all", (), "orders.create", None, OK),
    ("no rule fits", NO_RULE, "orders.create", ANN, FORBIDDEN),
    ("no rule fits, no token", NO_RULE, "orders.create", None, UNKNOWN),
    ("rules about data only", (allow("kv.read/carts"),), "orders.create", None, OK),
    ("rules about commands only", (deny("microos.kv.*"),), "orders.create", None, OK),
    ("everybody", (allow("orders.create", ANYONE),), "orders.create", None, OK),
    ("any account", (allow("orders.create"),), "orders.create", BOB, OK),
    ("any account, no token", (allow("orders.create"),), "orders.create", None, UNKNOWN),
    ("scope", (allow("orders.create", "write"),), "orders.create", ANN, OK),
    ("scope missing", (allow("orders.create", "write"),), "orders.create", BOB, FORBIDDEN),
    ("deny wins", (allow("orders.*"), deny("orders.create")), "orders.create", ANN, FORBIDDEN),
    ("deny another", (allow("orders.*"), deny("orders.create")), "orders.list", ANN, OK),
    (
        "priority wins",
        (deny("orders.*"), allow("orders.create", priority=1)),
        "orders.create",
        ANN,
        OK,
    ),
    (
        "denied scope",
        (allow("orders.*"), deny("orders.*", "write", priority=1)),
        "orders.list",
        ANN,
        FORBIDDEN,
    ),
    ("service wildcard", (allow("*.create"),), "orders.create", ANN, OK),
    ("endpoint wildcard", (allow("orders.*"),), "orders.create", ANN, OK),
    ("service is no prefix", (allow("order.*"),), "orders.create", ANN, FORBIDDEN),
    ("calls are not data", (allow("*"),), "kv.read/carts", None, OK),
    ("data", (allow("kv.*/carts"),), "kv.write/carts", ANN, OK),
    ("other data", (allow("kv.*/carts"),), "kv.write/users", ANN, FORBIDDEN),
    ("other operation", (allow("kv.read/carts"),), "kv.write/carts", None, OK),
    ("a rule for another source", (allow("*", source="web"),), "orders.create", ANN, FORBIDDEN),
    ("a rule for the source", (allow("*", source="sh*"),), "orders.create", ANN, OK),
]


@pytest.mark.parametrize(
    ("rules", "resource", "identity", "reason"), [c[1:] for c in CASES], ids=[c[0] for c in CASES]
)
def test_rules_decide_as_listed(
    rules: tuple[Rule, ...], resource: str, identity: Identity | None, reason: str
) -> None:
    assert denial("enforce", rules, resource, identity) == reason
    assert denial("permissive", rules, resource, identity) == OK
    assert denial("off", rules, resource, identity) == OK


def denial(
    mode: EnforcementMode,
    rules: tuple[Rule, ...],
    resource: str,
    identity: Identity | None,
    *,
    scope: str | None = None,
    public: bool = False,
) -> str:
    """Return the reason that a call to the `shop` service is denied, or "" if it is allowed."""
    denied: list[AccessDenied] = []
    access = Authorizer("", denied.append)
    access.replace(rules, mode)
    try:
        access.check(resource, "shop", identity, scope=scope, public=public)
    except UnauthorizedError as error:
        assert [each.enforced for each in denied] == [True]
        return error.reason
    scopes = None if identity is None else identity.scopes
    decision = access.policy.decide(resource, "shop", scopes, scope=scope, public=public)
    # Permissive mode only reports denials.
    assert bool(denied) == (mode == "permissive" and not decision.allowed)
    return OK


@pytest.mark.parametrize("mode", ["off", "permissive", "enforce"])
def test_a_declared_scope_is_needed_in_every_mode_and_rules_only_restrict_it(
    mode: EnforcementMode,
) -> None:
    allowed, denied = (allow("orders.*"),), (deny("orders.*"),)

    assert denial(mode, allowed, "orders.create", ANN, scope="write") == OK
    assert denial(mode, NO_RULE, "orders.create", ANN, scope="write") == OK
    assert denial(mode, allowed, "orders.create", BOB, scope="write") == FORBIDDEN
    assert denial(mode, allowed, "orders.create", None, scope="write") == UNKNOWN
    assert denial(mode, NO_RULE, "orders.status", None, public=True) == OK
    expected = FORBIDDEN if mode == "enforce" else OK
    assert denial(mode, denied, "orders.create", ANN, scope="write") == expected
    assert denial(mode, denied, "orders.status", ANN, public=True) == expected


def test_no_rule_keeps_an_administrator_from_changing_the_rules() -> None:
    access = Authorizer("", lambda _: None)
    access.replace([deny("microos.*", priority=9)], "enforce")
    admin = Identity("root", frozenset({ADMIN}))

    with on_behalf_of(Actor(admin)):
        access.require_scope("policy.remove", ADMIN)
    for identity, operation in ((admin, "kv.get"), (ANN, "policy.remove")):
        with on_behalf_of(Actor(identity)), pytest.raises(UnauthorizedError):
            access.require_scope(operation, ADMIN)


@pytest.mark.parametrize("mode", ["off", "enforce"])
@pytest.mark.parametrize("name", ["microos.tasks", "microos:routes"])
def test_rules_do_not_apply_to_internal_data(mode: EnforcementMode, name: str) -> None:
    access = Authorizer("", lambda _: None)

    access.replace([deny("kv.read/*")], mode)
    with on_behalf_of(Actor(ANN)):
        assert access.may_see("kv.read", name)
        access.require("kv.read", name)


def test_calls_carry_the_token_of_the_user_or_of_the_service() -> None:
    access = Authorizer("shop", lambda _: None)
    access.own = Identity("shop", frozenset(), token="own")
    access.call_token = "bound"
    ann = Identity("ann", frozenset(), audience=frozenset({"orders"}), token="ann")

    def tokens() -> list[str]:
        return [access.token_for(service) for service in ("orders", "billing")]

    def of_handler() -> list[str]:
        with acting_as(ann):
            return tokens()

    def of_command() -> list[str]:
        actor.set(Actor(ann))
        return of_handler()

    assert tokens() == ["bound", "bound"]
    assert copy_context().run(of_handler) == ["ann", ""]
    assert copy_context().run(of_command) == ["ann", ""]


# Reference model.


def fits(pattern: str, text: str) -> bool:
    if not pattern:
        return not text
    if pattern[0] == "*":
        return fits(pattern[1:], text) or (text[:1] not in ("", "/") and fits(pattern, text[1:]))
    return text[:1] == pattern[0] and fits(pattern[1:], text[1:])


def decide(rules: list[Rule], resource: str, source: str, scopes: set[str] | None) -> bool:
    found = [
        rule
        for rule in rules
        if fits(rule.resource, resource)
        and fits(rule.source, source)
        and (rule.scope == "" or (scopes is not None and rule.scope in {"*", *scopes}))
    ]
    if found:
        highest = max(rule.priority for rule in found)
        return all(rule.allow for rule in found if rule.priority == highest)
    operation, slash, _ = resource.partition("/")
    for rule in rules:
        other, other_slash, _ = rule.resource.partition("/")
        if slash == other_slash and (not slash or fits(other, operation)):
            return False
    return True


def text(*parts: str) -> st.SearchStrategy[str]:
    return st.lists(st.sampled_from(parts), min_size=1, max_size=3).map("".join)


RULES = st.lists(
    st.builds(
        Rule,
        resource=text("a", "b", ".", "*")
        | text("a", "*").map("kv.{}/*".format)
        | text("kv.*/", "a"),
        allow=st.booleans(),
        scope=st.sampled_from(["", "*", "read", "write"]),
        source=text("a", "b", "*"),
        priority=st.integers(0, 2),
    ),
    max_size=6,
)
ASKED = st.tuples(
    text("a", "b", ".") | text("a", "b").map("kv.a/{}".format),
    text("a", "b"),
    st.none() | st.sets(st.sampled_from(["read", "write"])),
)


@pytest.mark.slow
@given(RULES, st.lists(ASKED, min_size=1, max_size=8))
def test_decisions_equal_those_of_a_naive_model(
    rules: list[Rule], asked: list[tuple[str, str, set[str] | None]]
) -> None:
    policy = CompiledPolicy(rules)
    for resource, source, scopes in [*asked, *asked]:  # The second round is served from the cache.
        held = None if scopes is None else frozenset(scopes)
        found = policy.decide(resource, source, held)
        assert found.allowed == decide(rules, resource, source, scopes), (resource, source, scopes)
        assert found.rule is None or found.rule.allow == found.allowed
