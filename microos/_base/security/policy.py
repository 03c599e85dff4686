"""Authorization rules and their evaluation, on which the `Authorizer` (`authorizer.py`) is built.

Everything that a rule can allow or deny is named by a *resource*:

| Resource | Covers |
|---|---|
| `orders.create` | calls to this endpoint |
| `microos.config.set` | an admin operation, here `microos config set` |
| `config.read/orders`, `config.write/orders` | a document (`NAMESPACE:orders` if namespaced) |
| `kv.read/carts`, `kv.write/carts` | a bucket in the KV store |
| `event.read/order.placed`, `event.write/order.placed` | a topic's messages and durable events |
| `lock.read/billing`, `lock.write/billing` | a lock or an election |
| `task.read/mail.send`, `task.write/mail.send` | a background task |
| `db.read/shop.orders`, `db.write/shop.orders` | a database table |

A request is evaluated in this order:

1. If the endpoint declares a scope, that scope is always required.
2. Among the rules that match the resource, the source and the identity, the highest priority wins.
   On a tie, deny takes precedence over allow.
3. If no rule matches, endpoints that are public or declare a scope are allowed. Any other request
   is allowed if no rules exist for its kind of operation (such as calls or `kv.write`), and denied
   otherwise.

Threads: any. A compiled policy only changes its caches, in which a lost entry does no harm.
"""

import re
from collections.abc import Iterable
from typing import Literal

import msgspec

from microos._base import limits
from microos._base.failures.excerpts import quoted

EnforcementMode = Literal["off", "permissive", "enforce"]
"""`off` ignores the rules, `permissive` logs violations, and `enforce` denies the requests."""

OPERATIONS = tuple(
    f"{package}.{operation}"
    for package in ("config", "db", "event", "kv", "lock", "task")
    for operation in ("read", "write")
)
"""The data operations that rules can cover."""

COMMAND = "microos."
"""The resource prefix of admin operations."""

RESERVED_PREFIXES = ("microos.", "microos:")
"""The prefixes of microos's internal data. Its config documents are named `microos:NAME`."""

CELERY_PREFIX = "celery."
"""The prefix of the task functions and the buckets of the bridge for Celery."""

ANYONE = ""
"""The scope of a rule that applies to anyone, including unauthenticated callers."""

ANY_ACCOUNT = "*"
"""The scope of a rule that applies to every authenticated account."""


class Rule(msgspec.Struct, frozen=True, array_like=True):
    """An authorization rule, which allows or denies access to the resources that match a pattern.

    Example:
        >>> rule = microos.auth.Rule("kv.write/carts", allow=True, scope="shop", source="web")
        >>> print(rule)
        rule 0 allows kv.write/carts to the scope 'shop' from web
    """

    resource: str
    """A resource name or pattern, in which `*` matches any characters except `/`."""
    allow: bool
    """Whether matching requests are allowed or denied."""
    scope: str = ANY_ACCOUNT
    """The scope that an account must have for the rule to apply. `*` matches every account, and an
    empty string matches anyone, including unauthenticated callers.
    """
    source: str = "*"
    """The name or pattern of the calling service. Admin operations have no calling service."""
    priority: int = 0
    """The rule's priority. The highest-priority match wins, and deny overrides allow on a tie."""
    number: int = 0
    """The number that identifies the rule in admin commands, assigned by the cluster."""

    def __str__(self) -> str:
        verb = "allows" if self.allow else "denies"
        groups = {ANYONE: "anyone", ANY_ACCOUNT: "every account"}
        who = groups.get(self.scope, f"the scope {self.scope!r}")
        origin = "" if self.source == "*" else f" from {self.source}"
        return f"rule {self.number} {verb} {self.resource} to {who}{origin}"


class Decision(msgspec.Struct, frozen=True):
    """The result of evaluating the authorization policy for one request.

    Example:
        >>> rule = microos.auth.Rule("orders.*", allow=False, number=7)
        >>> decision = microos.auth.Decision(False, str(rule), rule)
        >>> if not decision.allowed:
        ...     print(decision.reason)
        rule 7 denies orders.* to every account
    """

    allowed: bool
    """Whether the request is allowed."""
    reason: str
    """A human-readable explanation, such as a description of the deciding rule."""
    rule: Rule | None = None
    """The deciding rule, or None if no rule matched."""


_SUCCESSORS = {
    "microos.config.audit": "microos.config.history",
    "microos.event.retry_one": "microos.event.retry",
}
"""For each removed operation, the one that has taken over its job."""


def _resource_pattern(rule: Rule) -> str:
    """Return the resources that a rule covers. Removing an operation must not lift a denial."""
    return rule.resource if rule.allow else _SUCCESSORS.get(rule.resource, rule.resource)


class CompiledPolicy:
    """A set of rules, compiled for fast evaluation. Immutable apart from its caches."""

    def __init__(self, rules: Iterable[Rule] = ()) -> None:
        # The highest priority comes first. On a tie, denials do, because False sorts before True.
        self.rules = tuple(
            sorted(rules, key=lambda rule: (-rule.priority, rule.allow, rule.number))
        )
        """The rules in order of precedence: the first match wins."""
        self._patterns = [
            (_pattern(_resource_pattern(rule)), _pattern(rule.source)) for rule in self.rules
        ]
        """The resource pattern and the source pattern of each rule."""

        # Note which kinds of operation have any rules. A request that no rule matches is denied if
        # its kind has rules, and allowed otherwise.
        resources = [rule.resource for rule in self.rules]
        endpoints = [each for each in resources if "/" not in each]  # Such as `orders.create`.
        data_resources = [each for each in resources if "/" in each]  # Such as `kv.write/carts`.
        self._has_admin_rules = any(each.startswith(COMMAND) for each in endpoints)
        self._has_call_rules = any(not each.startswith(COMMAND) for each in endpoints)
        operations = dict.fromkeys(each.partition("/")[0] for each in data_resources)
        self._data_operations = [_pattern(operation) for operation in operations]
        """Patterns for the data operations that at least one rule covers."""

        self._matching: dict[tuple[str, str], tuple[bool, tuple[Rule, ...]]] = {}
        """Caches `_rules_for`, by resource and source."""
        self._decisions: dict[tuple[object, ...], Decision] = {}
        """Caches `decide`, by its arguments."""

    def decide(
        self,
        resource: str,
        source: str,
        scopes: frozenset[str] | None,
        *,
        held: frozenset[str] = frozenset(),
        scope: str | None = None,
        public: bool = False,
    ) -> Decision:
        """Evaluate the rules for a request. A cached decision takes 0.3 µs.

        Args:
            scopes: The token's scopes, or None if there is no token.
            held: All of the account's scopes, which deny rules match against.
            scope: The scope that the endpoint declares.
            public: Whether the endpoint is declared public.
        """
        request = (resource, source, scopes, held, scope, public)
        decision = self._decisions.get(request)
        if decision is None:
            if len(self._decisions) >= limits.DECISIONS_MAX:
                self._decisions.clear()
            decision = self._decisions[request] = self._decide(*request)
        return decision

    def _decide(
        self,
        resource: str,
        source: str,
        token_scopes: frozenset[str] | None,
        account_scopes: frozenset[str],
        declared_scope: str | None,
        public: bool,
    ) -> Decision:
        """Evaluate steps 2 and 3 of the module docstring, without the cache."""
        kind_has_rules, matching = self._rules_for(resource, source)
        for rule in matching:
            if _applies_to_caller(rule, token_scopes, account_scopes):
                return Decision(rule.allow, str(rule), rule)

        # No rule applies to this caller. A declared scope has already been checked in step 1.
        if public or declared_scope is not None:
            return Decision(True, "no rule matches, and the endpoint's declaration permits access")
        if not kind_has_rules:
            return Decision(True, "no rule covers this operation")

        # The request is denied. If a token could have changed that, say so.
        is_unauthenticated = token_scopes is None
        if is_unauthenticated and any(rule.allow for rule in matching):
            return Decision(False, "no rule allows unauthenticated access")
        return Decision(False, "no rule allows this operation")

    def may_allow(self, resource: str, source: str) -> bool:
        """Return whether the rules would allow this request for at least one account."""
        has_rules, matching = self._rules_for(resource, source)
        for rule in matching:
            if rule.allow or rule.scope == ANYONE:
                return rule.allow
        return not has_rules

    def allowed_names(self, operation: str, source: str) -> list[str]:
        """Return the name patterns of the rules that allow a data operation to a service."""
        names = []
        for rule, (_, sender) in zip(self.rules, self._patterns, strict=True):
            covered, slash, name = rule.resource.partition("/")
            is_relevant = rule.allow and slash and sender.fullmatch(source)
            if is_relevant and _pattern(covered).fullmatch(operation):
                names.append(name)
        return names

    def _rules_for(self, resource: str, source: str) -> tuple[bool, tuple[Rule, ...]]:
        """Return whether any rule covers this kind of operation, plus the matching rules."""
        cached = self._matching.get((resource, source))
        if cached is not None:
            return cached
        if len(self._matching) >= limits.DECISIONS_MAX:
            self._matching.clear()
        operation, slash, _ = resource.partition("/")
        if slash:
            has_rules = any(pattern.fullmatch(operation) for pattern in self._data_operations)
        else:
            is_command = resource.startswith(COMMAND)
            has_rules = self._has_call_rules or (is_command and self._has_admin_rules)
        matching = tuple(
            rule
            for rule, (resources, sources) in zip(self.rules, self._patterns, strict=True)
            if resources.fullmatch(resource) and sources.fullmatch(source)
        )
        self._matching[resource, source] = (has_rules, matching)
        return has_rules, matching


def _applies_to_caller(rule: Rule, scopes: frozenset[str] | None, held: frozenset[str]) -> bool:
    if rule.scope == ANYONE:
        return True
    if scopes is None:
        return False
    if rule.scope == ANY_ACCOUNT or rule.scope in scopes:
        return True
    # An account must not evade a denial by requesting a token with fewer scopes.
    return not rule.allow and rule.scope in held


def _pattern(text: str) -> re.Pattern[str]:
    """Compile a pattern in which `*` matches any characters except `/`."""
    first, *others = map(re.escape, text.split("*"))
    if not others:
        return re.compile(first)
    # The earliest match of each inner part leaves the most room for the rest, so the atomic groups
    # lose nothing. Without them, every `*` would multiply the time that a crafted name takes.
    inner = "".join(f"(?>[^/]*?{part})" for part in others[:-1])
    return re.compile(f"{first}{inner}[^/]*{others[-1]}")


def check_resource(pattern: str) -> None:
    """Raise `ValueError` unless `pattern` is a valid resource for a rule."""
    operation, slash, name = pattern.partition("/")
    if slash:
        is_valid = bool(name) and any(_pattern(operation).fullmatch(each) for each in OPERATIONS)
    else:
        is_valid = "." in operation or "*" in operation
    if not is_valid:
        raise ValueError(
            f"invalid resource {quoted(pattern)}: "
            "expected SERVICE.ENDPOINT or OPERATION/NAME, where "
            f"OPERATION is one of {', '.join(OPERATIONS)}"
        )
    if operation.startswith("config.") and "." in name:
        raise ValueError(
            f"rules apply to entire documents, but {name!r} is a field; use "
            f"{operation}/{name.partition('.')[0]} instead"
        )
