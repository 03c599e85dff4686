"""Access control. Every node decides from its own copy of the rules, without a message.

    the token of a call ──▶ identity ─┐
    the link of a call ───▶ source ───┼─▶ Access ─▶ allowed, or UnauthorizedError
    rules of the cluster ─────────────┘

Everything that can be allowed has a name, its *resource*:

| resource | what |
|---|---|
| `orders.create` | a call of this endpoint |
| `microos.config.set` | a command of `microos`, here `microos config set` |
| `config.read/orders`, `config.write/orders` | a document; `NAMESPACE:orders` elsewhere |
| `kv.read/carts`, `kv.write/carts` | a bucket of the store |
| `event.read/order.placed`, `event.write/order.placed` | messages and durable events of a topic |
| `db.read/shop.orders`, `db.write/shop.orders` | a table of a database |

The decision, in this order:

1. An endpoint that declares a scope always needs it.
2. Of the rules that fit the resource, the source and the identity, the one with the highest
   priority decides. If two have the same priority, the one that denies does.
3. If no rule fits, an endpoint that declares a scope or is public is allowed. Anything else is
   allowed only while no rule is about this operation: about calls, or about `kv.write`.

Buckets, documents and topics whose names begin with `microos` belong to microos itself. The rules
do not concern them.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from typing import Annotated, Literal

import msgspec

from microos._base import limits
from microos._security.audit import AuditRecord
from microos.errors import MicroosError, UnauthorizedError

Mode = Literal["off", "permissive", "enforce"]
"""`off` ignores the rules, `permissive` only reports what they refuse, `enforce` refuses it."""

OPERATIONS = tuple(
    f"{package}.{verb}" for package in ("config", "db", "event", "kv") for verb in ("read", "write")
)
"""The operations on data."""

COMMAND = "microos."
"""Begins the resources of commands."""

ANYONE = ""
"""The scope of a rule for everybody, also without a token."""

ANY_ACCOUNT = "*"
"""The scope of a rule for every account."""

ADMIN = "admin"
"""This scope includes the scopes of all commands."""

ADMIN_READ = "admin:read"
"""This scope includes those of all commands that change nothing."""

LEARNING = 5.0
"""Longest wait of a call or a command until a new node knows the rules [s]."""

LEEWAY = 30.0
"""A token is still accepted for this time after its end, because clocks differ [s]."""


Text = Annotated[str, msgspec.Meta(max_length=limits.ACCOUNT_STRING_LENGTH)]
Number = Annotated[int, msgspec.Meta(ge=0, le=(1 << 62) - 1)]


class Identity(msgspec.Struct, frozen=True):
    """The account that a valid token names."""

    name: str
    scopes: frozenset[str]
    client: str = ""
    """The account of the program that the user has logged in with. A service: its own name."""
    audience: frozenset[str] = frozenset()
    """The services that may get the token; empty: all of this cluster."""
    expires: float = float("inf")
    """When the token ends [s since 1970]."""
    metadata: Mapping[str, str] = {}
    """Of the account."""
    token: str = ""
    """Sent with the calls that a handler makes for this account."""
    held: frozenset[str] = frozenset()
    """All scopes of the account. It chooses which of them a token has, so rules that deny a scope
    must not depend on that choice."""

    def __repr__(self) -> str:
        return f"<Identity {self.name}: {' '.join(sorted(self.scopes)) or 'no scopes'}>"


class Rule(msgspec.Struct, frozen=True, array_like=True):
    """Allows or denies some resources."""

    resource: str
    """A resource. `*` replaces any text without `/`."""
    allow: bool
    scope: str = ANY_ACCOUNT
    """Only accounts with this scope; `*`: every account, empty: everybody."""
    source: str = "*"
    """Only calls from this service, or from those that fit a pattern. Commands have no service."""
    priority: int = 0
    """The highest one decides."""
    number: int = 0
    """Names the rule in commands. The cluster assigns it."""

    def __str__(self) -> str:
        who = {ANYONE: "everybody", ANY_ACCOUNT: "every account"}.get(self.scope)
        return (
            f"rule {self.number} {'allows' if self.allow else 'denies'} {self.resource} to "
            f"{who or f'the scope {self.scope!r}'}"
            + (f" from {self.source}" if self.source != "*" else "")
        )


class AuditContext(msgspec.Struct, frozen=True, array_like=True):
    """The origin of a change, for the audit."""

    time: Number
    """On the clock of the node [ms since 1970]."""
    by: Text
    """The account, or the service whose program did it."""
    node: Text
    """Name of the node."""

    def record(self, revision: int, action: str, target: str, details: str) -> AuditRecord:
        """Return the audit record of a change with this origin."""
        return AuditRecord(self.time / 1000, self.by, self.node, action, target, details, revision)


class Decision(msgspec.Struct, frozen=True):
    """Whether something is allowed, and why."""

    allowed: bool
    why: str
    rule: Rule | None = None
    """The rule that decided, if one did."""


class AccessDenied(msgspec.Struct, frozen=True):
    """Something was refused, or would be if the rules were enforced."""

    _logged_as = ("warning", "refused")

    resource: str
    account: str
    """Empty: unknown."""
    source: str
    why: str
    enforced: bool


class AccessPolicy:
    """The rules, prepared for fast decisions. Immutable, apart from its caches."""

    def __init__(self, rules: Iterable[Rule] = ()) -> None:
        self.rules = tuple(
            sorted(rules, key=lambda rule: (-rule.priority, rule.allow, rule.number))
        )
        """The first one that fits decides."""
        self._patterns = [(_pattern(rule.resource), _pattern(rule.source)) for rule in self.rules]
        resources = [rule.resource.partition("/") for rule in self.rules]
        self._data = [_pattern(operation) for operation in {r[0]: None for r in resources if r[1]}]
        """The operations with data that rules are about."""
        names = {name.startswith(COMMAND) for name, slash, _ in resources if not slash}
        self._has_calls, self._has_commands = False in names, True in names
        self._fitting: dict[tuple[str, str], tuple[bool, tuple[Rule, ...]]] = {}
        self._decisions: dict[tuple[object, ...], Decision] = {}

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
        """Return whether the rules allow something. Cost: 0.3 µs if it was asked before.

        Args:
            scopes: Of the token; None without one.
            held: Those of its account, for rules that deny.
            scope: That the endpoint declares.
            public: Whether the endpoint is declared public.
        """
        asked = (resource, source, scopes, held, scope, public)
        decision = self._decisions.get(asked)
        if decision is None:
            if len(self._decisions) >= limits.DECISIONS_MAX:
                self._decisions.clear()
            decision = self._decisions[asked] = self._decide(*asked)
        return decision

    def _decide(
        self,
        resource: str,
        source: str,
        scopes: frozenset[str] | None,
        held: frozenset[str],
        scope: str | None,
        public: bool,
    ) -> Decision:
        has_rules, fitting = self._rules_for(resource, source)
        for rule in fitting:
            if rule.scope == ANYONE or (
                scopes is not None
                and (
                    rule.scope == ANY_ACCOUNT
                    or rule.scope in scopes
                    or (not rule.allow and rule.scope in held)
                )
            ):
                return Decision(rule.allow, str(rule), rule)
        if public or scope is not None:
            return Decision(True, "the declaration of the endpoint allows it, and no rule fits")
        if not has_rules:
            return Decision(True, "no rule is about this operation")
        if scopes is None and any(rule.allow for rule in fitting):
            return Decision(False, "no rule allows it without a token")
        return Decision(False, "no rule allows it")

    def may_allow(self, resource: str, source: str) -> bool:
        """Return whether the rules allow something to any account at all."""
        has_rules, fitting = self._rules_for(resource, source)
        for rule in fitting:
            if rule.allow or rule.scope == ANYONE:
                return rule.allow
        return not has_rules

    def _rules_for(self, resource: str, source: str) -> tuple[bool, tuple[Rule, ...]]:
        """Return whether any rule is about this operation, and those that fit, in order."""
        known = self._fitting.get((resource, source))
        if known is not None:
            return known
        if len(self._fitting) >= limits.DECISIONS_MAX:
            self._fitting.clear()
        operation, slash, _ = resource.partition("/")
        if slash:
            has_rules = any(pattern.fullmatch(operation) for pattern in self._data)
        else:
            is_command = resource.startswith(COMMAND)
            has_rules = self._has_calls or (is_command and self._has_commands)
        fitting = tuple(
            rule
            for rule, (what, sender) in zip(self.rules, self._patterns, strict=True)
            if what.fullmatch(resource) and sender.fullmatch(source)
        )
        found = self._fitting[resource, source] = (has_rules, fitting)
        return found


def _pattern(text: str) -> re.Pattern[str]:
    """Return a pattern in which `*` replaces any text without `/`."""
    return re.compile("[^/]*".join(map(re.escape, text.split("*"))))


def check_resource(pattern: str) -> None:
    """Raise a ValueError unless a rule can be about this resource."""
    operation, slash, name = pattern.partition("/")
    known = slash and any(_pattern(operation).fullmatch(each) for each in OPERATIONS)
    is_named = slash or "." in operation or "*" in operation
    if not is_named or (slash and not (name and known)):
        raise ValueError(
            f"a resource is SERVICE.ENDPOINT, or one of {', '.join(OPERATIONS)} with /NAME; found "
            f"{pattern!r}"
        )
    if operation.startswith("config.") and "." in name:
        raise ValueError(
            f"a rule is about a whole document, and {name!r} is a field; write "
            f"{operation}/{name.partition('.')[0]}"
        )


def command_scope(needed: str, scopes: Collection[str]) -> str:
    """Return which scope of an account allows a command; `needed` if none does.

    Args:
        needed: The scope of the command, such as `config:write`.
    """
    general = (ADMIN, ADMIN_READ) if needed.endswith(":read") else (ADMIN,)
    return next((scope for scope in (needed, *general) if scope in scopes), needed)


_OWN = re.compile(r"microos[.:]")
"""Begins the names of data of microos itself. Documents of its namespace are `microos:NAME`."""


class Actor(msgspec.Struct, frozen=True):
    """The account for which a command runs."""

    identity: Identity | None
    """None: it has sent no valid token."""


class acting_as:
    """Act for an account while a block runs: calls made in the block carry the account's token.

        with acting_as(await node.auth.verify(token)):
            await node.call(latest)

    The identity ends with the block, even in tasks and threads that were started in the block and
    outlive it. Their later calls carry no token at all, so that work which a user has triggered
    never gains the rights of this service. Such a task can enter a block of its own.

    Args:
        identity: From `node.auth.verify`. With None, calls carry this service's own token.

    Raises:
        RuntimeError: If the same object is entered a second time.
    """

    __slots__ = ("_identity", "_token")

    def __init__(self, identity: Identity | None) -> None:
        self._identity = identity

    def __enter__(self) -> None:
        if hasattr(self, "_token"):
            raise RuntimeError(
                "an acting_as object can be entered only once, because its identity ends with its "
                "block; call acting_as(identity) again for each block"
            )
        # The context holds this object rather than the identity, so that `_end` reaches every copy.
        self._token = _acting.set(None if self._identity is None else self)

    def __exit__(self, *_: object) -> None:
        self._end()
        with suppress(ValueError):  # The block may end in another context, as in FastAPI's threads.
            _acting.reset(self._token)

    def _end(self) -> None:
        """End the identity in every context that has inherited it."""
        self._identity = None


_acting: ContextVar[acting_as | None] = ContextVar("microos_user", default=None)


def current_identity() -> Identity | None:
    """Return the account of the running request or handler; None without a valid token."""
    acting = _acting.get()
    return None if acting is None else acting._identity


def has_user() -> bool:
    """Return whether the running code works for an account, or was started by code that did."""
    return _acting.get() is not None


actor: ContextVar[Actor | None] = ContextVar("actor", default=None)
"""Set while a command of `microos` or of the HTTP API runs. Otherwise the program itself acts."""


async def _unverified(token: str) -> Identity:
    raise UnauthorizedError("this program cannot check tokens", reason="unauthenticated")


async def _learned(timeout: float) -> None:
    pass


async def _not_renewed(refused: str, deadline: float) -> str:
    return ""


class Authorizer:
    """Decides what other nodes, and the program of this node, are allowed to do.

    Args:
        source: The first service of this process.
        observe: Receives each `AccessDenied`.
    """

    def __init__(self, source: str, observe: Callable[[AccessDenied], None]) -> None:
        self.source = source
        self._observe = observe
        self._rules: tuple[Rule, ...] = ()
        self.policy = AccessPolicy()
        self.mode: Mode = "off"
        self.is_known = True
        """Whether this node knows the rules. A new node learns them when it joins the cluster."""
        self.learn: Callable[[float], Awaitable[None]] = _learned
        """Gets the newest rules within a timeout; raises a NoQuorumError if it cannot."""
        self.own: Identity | None = None
        """The account of this service, if it has one."""
        self.known: Callable[[str], Identity | None] = lambda token: None
        """Returns the identity of a token that was checked before."""
        self.verify: Callable[[str], Awaitable[Identity]] = _unverified
        """Checks a token, and returns its identity."""
        self.guards_data = False
        """Whether any rule is about data. Features test it first, because it costs nothing."""
        self.on_change: list[Callable[[], None]] = []
        """Called after each change of the rules or their mode."""
        self.streams: dict[Callable[[], None], str] = {}
        """By the function that ends it: the token of each running call with streams."""
        self.renewed: Callable[[str, float], Awaitable[str]] = _not_renewed
        """Waits until a deadline for the token of this service that replaces a refused one; returns
        an empty text if there is none."""

    def replace(self, rules: Iterable[Rule], mode: Mode) -> None:
        """Use other rules from now on."""
        rules = tuple(rules)
        if rules == self._rules and mode == self.mode:
            return
        if rules != self._rules:
            self._rules, self.policy = rules, AccessPolicy(rules)
        self.mode = mode
        self.guards_data = mode != "off" and any("/" in rule.resource for rule in rules)
        for callback in self.on_change:
            callback()

    def actor(self) -> str:
        """Return who acts now, for the audit: the account of a command, or this program."""
        acting = actor.get()
        if acting is None:
            return self.source
        return "" if acting.identity is None else acting.identity.name

    def require(self, operation: str, name: str) -> None:
        """Raise an UnauthorizedError unless this program may do something with data.

        Args:
            operation: Such as `kv.read`.
        """
        if not self.guards_data or _OWN.match(name):
            return
        acting = actor.get()
        identity, source = (self.own, self.source) if acting is None else (acting.identity, "")
        self.check(f"{operation}/{name}", source, identity)

    def allows(self, operation: str, name: str) -> bool:
        """Return whether this program may do something with data. The arguments are as above."""
        try:
            self.require(operation, name)
        except UnauthorizedError:
            return False
        return True

    def accepts(self, operation: str, name: str, source: str) -> bool:
        """Return whether a program on another node may have done something with data.

        Only its service is known here. So the answer is False only if no account may do it there.
        """
        resource = f"{operation}/{name}"
        if not self.guards_data or _OWN.match(name) or self.policy.may_allow(resource, source):
            return True
        is_enforced = self.mode == "enforce"
        why = "no rule allows it to this service"
        self._observe(AccessDenied(resource, "", source, why, is_enforced))
        return not is_enforced

    async def identify(self, token: str) -> tuple[Identity | None, str]:
        """Return the account that a token names, or None and the reason."""
        if not token:
            return None, ""
        try:
            return await self.verify(token), ""
        except (UnauthorizedError, ImportError) as error:
            return None, str(error)

    async def admit(
        self, endpoint: str, source: str, token: str, *, scope: str | None, public: bool
    ) -> Identity | None:
        """Return the account for which a call is made; raise an UnauthorizedError if it may not.

        Args:
            source: The calling service.
            scope, public: What the endpoint declares.
        """
        if not self.is_known and not public:
            await self.learn(LEARNING)
        identity, fault = self.known(token), ""
        if identity is None:
            identity, fault = await self.identify(token)
        self.check(endpoint, source, identity, scope=scope, public=public, fault=fault)
        return identity

    def check(
        self,
        resource: str,
        source: str,
        identity: Identity | None,
        *,
        scope: str | None = None,
        public: bool = False,
        fault: str = "",
    ) -> None:
        """Raise an UnauthorizedError unless something is allowed.

        Args:
            scope, public: What the endpoint declares.
            fault: Why there is no identity although a token was sent.
        """
        scopes = None if identity is None else identity.scopes
        if scope is not None and (scopes is None or scope not in scopes):
            self._refuse(resource, source, identity, f"it needs the scope {scope!r}", fault, scope)
        if self.mode == "off":
            return
        held = frozenset() if identity is None else identity.held
        decision = self.policy.decide(
            resource, source, scopes, held=held, scope=scope, public=public
        )
        if not decision.allowed:
            is_enforced = self.mode == "enforce"
            self._refuse(resource, source, identity, decision.why, fault, is_enforced=is_enforced)

    def check_command(
        self,
        verb: str,
        identity: Identity | None,
        scope: str,
        *,
        fault: str = "",
        over_http: bool = False,
    ) -> None:
        """Raise an UnauthorizedError unless a command of `microos` or of the HTTP API is allowed.

        No rule can keep an account with the scope `admin` from changing the rules.

        Args:
            scope: The command needs it, or `admin`, while the rules are enforced.
            fault: Why there is no identity although a token was sent.
            over_http: The scope is needed in every mode, because the token is the only proof.
        """
        if self.mode == "off" and not over_http:
            return
        resource, scopes = COMMAND + verb, frozenset() if identity is None else identity.scopes
        if ADMIN in scopes and verb.startswith("policy."):
            return
        held = command_scope(scope, scopes)
        if held in scopes:
            self.check(resource, "", identity, scope=held)
        else:
            why, is_enforced = f"it needs the scope {scope!r}", over_http or self.mode == "enforce"
            self._refuse(resource, "", identity, why, fault, scope, is_enforced=is_enforced)

    def _refuse(
        self,
        resource: str,
        source: str,
        identity: Identity | None,
        why: str,
        fault: str,
        scope: str | None = None,
        *,
        is_enforced: bool = True,
    ) -> None:
        """Report a refusal. If it is enforced, raise an UnauthorizedError that says how to get the
        right.

        Args:
            scope: That the account lacks. None: a rule decided.
        """
        name = "" if identity is None else identity.name
        self._observe(AccessDenied(resource, name, source, fault or why, is_enforced))
        if not is_enforced:
            return
        is_program = "/" in resource and actor.get() is None
        if identity is None and not is_program:
            setting = f"set auth.client_id and auth.client_secret of the service {source!r}, or "
            raise UnauthorizedError(
                f"{resource}: {fault or 'a token is needed, and none was sent'}; "
                f"{setting * bool(source)}get one with `microos token issue ACCOUNT`",
                reason="unauthenticated",
                refused=resource,
            )
        service = f"the service {source!r}" if source else "a program without a service"
        who = f"the account {name!r}" if name else service
        if scope is not None:
            raise UnauthorizedError(
                f"{resource}: {who} may not do this: its token lacks the scope {scope!r}; ask an "
                "administrator for it"
            )
        options = f" --account {name}" * bool(name) + f" --source {source}" * bool(source)
        raise UnauthorizedError(
            f"{resource}: {who} may not do this; ask for a scope or a rule "
            f"(`microos policy explain {resource}{options}`)"
        )

    @staticmethod
    def was_refused(endpoint: str, error: MicroosError) -> bool:
        """Return whether a call was refused before its handler ran, because of its token."""
        return error.reason == "unauthenticated" and error.facts.get("refused") == endpoint

    def token_for(self, service: str) -> str:
        """Return the token to send with a call; empty if there is none."""
        identity = current_identity()
        if identity is None:
            # Neither a command nor a task that outlives its user's request gets this node's rights.
            identity = self.own if actor.get() is None and not has_user() else None
        elif identity.audience and service not in identity.audience:
            # Users choose the audience of their tokens. They must not get other rights by it.
            return ""
        return "" if identity is None else identity.token
