"""Authorization. The node that holds a resource decides, from its own replica of the policy.

    the call's token ──▶ identity ─┐
    the call's link ───▶ source ───┼─▶ Authorizer ─▶ allowed, or UnauthorizedError
    the cluster's rules ───────────┘

`policy.py` describes the resources that rules name, and the order in which they are evaluated.

Buckets, documents, locks and topics whose names start with `microos.` or `microos:` are internal.
Rules don't apply to them, so an admin operation changes them only for an administrator.

A callee sees the token of every call that it receives, so a service's own token is *bound* to the
calling node. Only a request that arrives on that node's connection can present such a token.

Threads: any. Only the node's thread changes the policy, and it replaces each part in one step.
"""

import re
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar, Token
from typing import Annotated, Any, Literal, NamedTuple, NoReturn

import msgspec

from microos._base import limits
from microos._base.concurrency.blocks import restore
from microos._base.failures.excerpts import quoted
from microos._base.ordered_set import OrderedSet
from microos._base.python.fields import closest_name
from microos._base.security.audit import AuditRecord
from microos._base.security.policy import COMMAND, CompiledPolicy, EnforcementMode, Rule
from microos.errors import MicroosError, UnauthorizedError

ADMIN = "microos:admin"
"""The scope that grants every admin operation."""

ADMIN_READ = "microos:admin:read"
"""The scope that grants every read-only admin operation."""

SIGN_UP = "microos:account:signup"
"""The scope that grants creating users, with no more than the creator's own application scopes."""

REGISTER_PREFIX = "microos:register:"
"""Followed by a service's name, the scope that grants registering instances of that service."""

EXPORT_PREFIX = "microos:export:"
"""An account with such a scope belongs to another cluster, and can only use what is exported."""

EXPORT_SERVICE = EXPORT_PREFIX + "service:"
EXPORT_TOPIC = EXPORT_PREFIX + "topic:"
"""These are followed by a service's name and by a topic pattern."""

PEERING_TOKEN_PREFIX = "peering:"
"""The start of a peering token, which is `peering:NODE_ID:ACCOUNT` (`auth/_peers.py`)."""

PEERING_CALLER = "peering "
"""Followed by its account's name, this is how another cluster is named as a caller."""

PLATFORM_SCOPES = (
    ADMIN,
    ADMIN_READ,
    SIGN_UP,
    *(
        f"microos:{area}:{permission}"
        for area in (
            "config",
            "db",
            "event",
            "kv",
            "lock",
            "log",
            "node",
            "ring",
            "route",
            "service",
            "task",
        )
        for permission in ("read", "write")
    ),
    *(f"microos:{area}:read" for area in ("account", "metrics", "policy", "token", "trace")),
    "microos:monitor:write",
)
"""The scopes that microos itself checks. Their prefix is reserved; all others are yours."""

SCOPE = re.compile(r"[!#-\[\]-~]{1,200}")
"""The syntax of a scope token (RFC 6749, §3.3), with a length limit."""

EXTERNAL_PREFIX = "oidc:"
"""The prefix of names that an external provider vouches for. No account name has a colon."""

POLICY_LOAD_TIMEOUT = 5.0
"""Seconds that a call or admin operation waits for a new node to load the policy."""

LEEWAY = 30.0
"""Seconds for which an expired token is still accepted, to allow for clock skew."""


Text = Annotated[str, msgspec.Meta(max_length=limits.ACCOUNT_STRING_LENGTH)]
Number = Annotated[int, msgspec.Meta(ge=0, le=(1 << 62) - 1)]


class Identity(msgspec.Struct, frozen=True):
    """An authenticated account, as established by a valid token.

    `node.auth.verify` returns an identity, and a handler can obtain its caller's identity from
    `microos.auth.current_identity()`. The `repr` omits the token, so identities are safe to log.

    Example:
        >>> identity = microos.auth.Identity("ann", frozenset({"orders:read"}))
        >>> identity
        <Identity ann: orders:read>
        >>> "orders:write" in identity.scopes
        False
    """

    name: str
    """The account name, or `oidc:SUBJECT` for a user or client of the external provider."""
    scopes: frozenset[str]
    """The scopes that the token grants."""
    client: str = ""
    """The account name of the client application that the user logged in through.

    For a service account, this is the service's own name.
    """
    audience: frozenset[str] = frozenset()
    """The services that the token may be sent to. If empty, it is valid throughout the cluster."""
    expires: float = float("inf")
    """When the token expires, in Unix time."""
    metadata: Mapping[str, str] = {}
    """The account's metadata."""
    token: str = ""
    """The raw token. Unless it has a `holder`, a handler's own calls forward it."""
    held: frozenset[str] = frozenset()
    """All of the account's scopes, including those that this token doesn't grant.

    Deny rules match against this set, so that an account can't evade a rule by requesting a token
    with fewer scopes.
    """
    holder: str = ""
    """The ID of the only node that can use the token, or an empty string if any bearer can."""
    is_service: bool = False
    """Whether the holder is calling with a service's account, rather than with a user's."""
    cluster: str = ""
    """The label and ID of the cluster that verified the token. No other cluster is sent it."""

    def __repr__(self) -> str:
        return f"<Identity {self.name}: {' '.join(sorted(self.scopes)) or 'no scopes'}>"


class AuditContext(msgspec.Struct, frozen=True, array_like=True):
    """The time, author and originating node of a change, for the audit log."""

    time: Number
    """Unix time in milliseconds, according to the submitting node."""
    by: Text
    """The account that made the change, or the service if application code made it."""
    node: Text
    """The name of the submitting node."""

    def record(self, revision: int, action: str, target: str, details: str) -> AuditRecord:
        """Build the audit record for a change made in this context."""
        return AuditRecord(self.time / 1000, self.by, self.node, action, target, details, revision)


class AccessDenied(msgspec.Struct, frozen=True):
    """A request was denied, or would have been if the policy were enforced."""

    _logged_as = ("warning", "denied")

    resource: str
    """The endpoint or data resource that was requested."""
    account: str
    """The caller's account, or an empty string if it is unauthenticated."""
    source: str
    """The name of the calling service or node."""
    reason: str
    """Why the policy denies the request."""
    enforced: bool
    """Whether the request was actually denied, rather than only counted."""


def check_scope_name(scope: str) -> None:
    """Raise `ValueError` if `scope` has the reserved prefix but isn't one of the platform's."""
    if re.fullmatch(rf"({REGISTER_PREFIX}|{EXPORT_SERVICE})\w[\w.:-]*|{EXPORT_TOPIC}.+", scope):
        return
    if scope.lower().startswith("microos:") and scope not in PLATFORM_SCOPES:
        closest = closest_name(scope.lower(), PLATFORM_SCOPES, cutoff=0.0)
        raise ValueError(
            f"unknown scope {quoted(scope)}; "
            f"did you mean {closest!r}? The prefix microos: is reserved "
            f"for these scopes: {', '.join(PLATFORM_SCOPES)}, {REGISTER_PREFIX}SERVICE"
        )


def command_scope(needed: str, scopes: Collection[str]) -> str:
    """Return the scope in `scopes` that grants an admin operation, or `needed` if none does.

    Args:
        needed: The operation's own scope, such as `microos:config:write`.
    """
    is_admin_read = needed.startswith("microos:") and needed.endswith(":read")
    if needed.startswith(REGISTER_PREFIX):
        is_admin_read = False  # A service may be named `read`.
    general = (ADMIN, ADMIN_READ) if is_admin_read else (ADMIN,)
    return next((scope for scope in (needed, *general) if scope in scopes), needed)


def _grants_operation(scopes: Collection[str], needed: str) -> bool:
    """Return whether `scopes` has an admin operation's own scope, or a more general one."""
    return command_scope(needed, scopes) in scopes


_POLICY_EDITS = ("policy.add", "policy.list", "policy.mode", "policy.remove")

RESERVED_PREFIXES = ("microos.", "microos:")
"""The prefixes of microos's internal data. Its config documents are named `microos:NAME`."""

CELERY_PREFIX = "celery."
"""The prefix of the task functions and the buckets of the bridge for Celery."""


ActorKind = Literal["command", "http", "console", "owner", "application", "exempt"]
"""Determines when a caller needs an admin operation's scope.

| Kind | Caller | Needs the scope |
|---|---|---|
| `command` | a client of the control socket | in `enforce` mode |
| `http` | an account that uses the HTTP API | always |
| `console` | the holder of the node's HTTP token | has every read scope, and no other |
| `owner` | a console session that began on the control socket | in `enforce` mode |
| `application` | a process | in `enforce` mode, if it runs a service or has an account |
| `exempt` | microos, after checking some other credential | never |
"""

OWNER_NAME = "(owner)"
"""How audit records name the owner's console session, in a form that no account can have."""


class Actor(msgspec.Struct, frozen=True):
    """The caller on whose behalf an admin operation or another node's request runs."""

    identity: Identity | None
    """None if the caller didn't present a valid token."""
    source: str = ""
    """The calling service. Admin operations have none."""
    token_error: str = ""
    """Why the token is invalid, if one was sent."""
    kind: ActorKind = "command"

    @property
    def always_needs_scope(self) -> bool:
        """Whether admin operations require their scope of this caller in every policy mode."""
        return self.kind in ("http", "console")

    @property
    def is_command(self) -> bool:
        """Whether this is the caller of an admin operation, rather than an application."""
        return self.kind != "application"


class acting_as:
    """A context manager that makes calls on behalf of an account, by attaching its token to them.

    The identity applies only until the `with` block exits, even in tasks and threads that were
    started inside the block and are still running. Any calls that they make afterward carry no
    token, so that work triggered by a user never gains this service's privileges. To keep using the
    identity, such a task can enter its own `acting_as` block.

    Args:
        identity: An identity from `node.auth.verify`. If None, calls carry this service's own
            token.

    Raises:
        RuntimeError: If the same object is entered a second time.

    Example:
        >>> ann = microos.auth.Identity("ann", frozenset({"orders:read"}))
        >>> with microos.auth.acting_as(ann):
        ...     print(microos.auth.current_identity())
        <Identity ann: orders:read>
        >>> print(microos.auth.current_identity())
        None
    """

    __slots__ = ("_identity", "_is_entered", "_is_own", "_outer", "_token")

    def __init__(self, identity: Identity | None) -> None:
        self._identity = identity
        self._is_own = identity is None
        self._is_entered = False
        self._outer: acting_as | None = None
        self._token: Token[acting_as | None] | None = None

    def __enter__(self) -> None:
        if self._is_entered:
            raise RuntimeError(
                "an acting_as() context manager cannot be reused; call acting_as(identity) again "
                "for each `with` block"
            )
        # Store this object in the context variable rather than the identity itself, so that
        # `end_acting` also takes effect in copied contexts.
        self._is_entered = True
        self._outer = _acting.get()
        self._token = _acting.set(self)

    def __exit__(self, kind: object, *_: object) -> None:
        end_acting(self)
        token, self._token = self._token, None
        if token is not None and restore(_acting, token, self, kind):
            self._outer = None
        elif self._outer is not None and self._outer._token is None:
            self._outer = self._outer._outer  # It has ended, and a loop would chain them endlessly.


def end_acting(block: acting_as) -> None:
    """Clear a block's identity in every context that has inherited it."""
    block._identity = None


_acting: ContextVar[acting_as | None] = ContextVar("microos_user", default=None)


def current_identity() -> Identity | None:
    """Return the identity of the current request or handler, or None if it has no valid token."""
    acting = _acting.get()
    return None if acting is None else acting._identity


def acts_for_itself() -> bool:
    """Return whether the current code's calls are those of this process's own service.

    They aren't during an admin operation or a user's request, nor in a task that has outlived one,
    because none of these may gain the service account's privileges.
    """
    if actor.get() is not None:
        return False
    acting = _acting.get()
    if acting is None or acting._is_own:
        return True
    caller = acting._identity
    return caller is not None and caller.is_service


actor: ContextVar[Actor | None] = ContextVar("actor", default=None)
"""The caller that this code is serving, or None if the application is acting for itself."""


@contextmanager
def on_behalf_of(caller: Actor | None) -> Iterator[None]:
    """Authorize the `with` block's operations for `caller`, or for this process if it is None."""
    before = actor.set(caller)
    try:
        yield
    finally:
        actor.reset(before)


class TokenRecipient(NamedTuple):
    """The call with which a token has arrived."""

    sender: str
    """The ID of the calling node, taken from the connection."""
    endpoint: str

    def accepts(self, identity: Identity) -> bool:
        """Return whether a valid token is meant for this call."""
        service, _, _ = self.endpoint.rpartition(".")
        if identity.token.startswith(PEERING_TOKEN_PREFIX):
            return identity.holder == self.sender and EXPORT_SERVICE + service in identity.scopes
        if identity.holder:
            return identity.holder == self.sender
        return not identity.audience or service in identity.audience


class TokenAuthority:
    """What the `Authorizer` needs from the accounts, which belong to a higher layer.

    `auth/_driver.py` registers a subclass. This class behaves as if there were no accounts.
    """

    def cached_identity(self, token: str) -> Identity | None:
        """Look up a token that has already been verified, wherever it is meant to go."""
        return None

    async def verify(self, token: str, recipient: TokenRecipient | None) -> Identity:
        """Verify a token and return its identity."""
        raise UnauthorizedError("this application cannot verify tokens", reason="unauthenticated")

    async def require_state(self) -> None:
        """Raise `NoQuorumError` unless the node has the replicated state, even a stale copy."""

    async def load_policy(self, timeout: float) -> None:
        """Fetch the latest policy, or raise `NoQuorumError`."""

    async def wait_for_token(self, timeout: float) -> None:
        """Wait for the first attempt to obtain the token of this service's account."""

    async def renewed(self, rejected: str, deadline: float) -> str:
        """Wait for this service to renew a rejected token.

        Return the new token, or an empty string if none is available by the deadline.
        """
        return ""


def _credentials_for_admin(who: Actor) -> tuple[Identity | None, str]:
    """Return the identity that counts for an admin operation, and the token's error, if any."""
    if who.identity is None or not who.identity.audience:
        return who.identity, who.token_error
    # The token is meant for particular services. If it counted here, a service that has received it
    # could replay it against the cluster.
    audience = ", ".join(sorted(who.identity.audience))
    return None, f"the token is restricted to calls to {audience}"


class _Denial(NamedTuple):
    """A request that lacks a scope or that the rules don't allow."""

    resource: str
    source: str
    identity: Identity | None
    reason: str
    is_enforced: bool
    token_error: str = ""
    missing_scope: str | None = None
    """The scope that the account lacks, or None if a rule denied the request."""

    @staticmethod
    def for_scope(
        resource: str,
        source: str,
        identity: Identity | None,
        scope: str,
        token_error: str,
        *,
        is_enforced: bool = True,
    ) -> _Denial:
        reason = f"the scope {scope!r} is required"
        return _Denial(resource, source, identity, reason, is_enforced, token_error, scope)

    @property
    def account(self) -> str:
        return "" if self.identity is None else self.identity.name

    def event(self) -> AccessDenied:
        reason = self.token_error or self.reason
        return AccessDenied(self.resource, self.account, self.source, reason, self.is_enforced)

    def error(self) -> UnauthorizedError:
        """Return an error that tells the caller how to get access."""
        if self._needs_token():
            return self._unauthenticated_error()
        if self.account:
            who = f"the account {self.account!r}"
        elif self.source:
            who = f"the service {self.source!r}"
        else:
            who = "an application without a service"
        if self.missing_scope is not None:
            return UnauthorizedError(
                f"{self.resource}: {who} is not authorized: the token lacks the required scope "
                f"{self.missing_scope!r}; ask an administrator to grant it"
            )
        return UnauthorizedError(
            f"{self.resource}: {who} is not authorized to perform this operation; ask an "
            f"administrator to grant access (`{self._diagnostic_command()}`)"
        )

    def _needs_token(self) -> bool:
        """Return whether the remedy is to authenticate, rather than to be granted access."""
        if self.identity is not None:
            return False
        # An application's data operations can be allowed by its service alone, without an account.
        acting = actor.get()
        is_command = acting is not None and acting.is_command
        is_data_operation = "/" in self.resource
        return is_command or bool(self.token_error) or not is_data_operation

    def _unauthenticated_error(self) -> UnauthorizedError:
        problem = self.token_error or "a token is required, but none was sent"
        remedy = "obtain a token with `microos token issue ACCOUNT`"
        if self.source:
            verb = "check" if self.token_error else "set"
            remedy = (
                f"{verb} auth.client_id and auth.client_secret for the service {self.source!r}, "
                f"or {remedy}"
            )
        return UnauthorizedError(
            f"{self.resource}: {problem}; {remedy}", reason="unauthenticated", refused=self.resource
        )

    def _diagnostic_command(self) -> str:
        # `policy explain` looks up an account's scopes, which an external subject doesn't have.
        if self.account.startswith(EXTERNAL_PREFIX):
            return "microos policy list"
        command = f"microos policy explain {self.resource}"
        if self.account:
            command += f" --account {self.account}"
        if self.source:
            command += f" --source {self.source}"
        return command


class Authorizer:
    """Authorizes requests from other nodes and from this node's own application.

    Args:
        source: The name of this process's primary service.
        observe: Called with each `AccessDenied` event.
        is_known: False if the policy has yet to be loaded from the cluster.
        has_account: Whether this process's service has an account of its own.
        cluster: Returns the value for `Identity.cluster`. Any thread may call it.
    """

    def __init__(
        self,
        source: str,
        observe: Callable[[AccessDenied], None],
        *,
        is_known: bool = True,
        has_account: bool = False,
        cluster: Callable[[], str] = str,
    ) -> None:
        self.source = source
        self.cluster = cluster
        self._observe = observe
        self.authority = TokenAuthority()
        """Verifies tokens. It knows no accounts until `register_authority` replaces it."""

        # The policy.
        self._rules: tuple[Rule, ...] = ()
        self.policy = CompiledPolicy()
        self.mode: EnforcementMode = "off"
        self.is_known = is_known
        """Whether this node has loaded the policy. A new node loads it while joining."""
        self.has_enabled_enforcement = False
        """Whether this process turned enforcement on, which mustn't lock it out."""

        # How this process authenticates itself.
        self.own: Identity | None = None
        """This service's own account, if it has one. Calls never carry its token."""
        self.call_token = ""
        """The copy of that token that calls carry, which is bound to this node."""
        self.has_account = has_account
        """Whether an account is configured, even if there is currently no token for it."""
        self.is_token_pending = has_account
        """Whether the first attempt to obtain the account's token has yet to end."""
        self.token_error = ""
        """Why the last attempt to obtain the account's token failed, if it did."""

        # Shortcuts that depend on the policy, and that `replace` keeps up to date.
        self.guards_data = False
        """Whether any rule covers a data operation. Features check this first as a fast path."""
        self.admitted: dict[tuple[str, str, str, str], Identity] = {}
        """Recent calls that the current policy allows, by endpoint, sender, source and token.

        An entry is valid only while the authority caches the same object for the token.
        """

        # Who must be told when the policy changes, or when a token becomes invalid.
        self._on_change: list[Callable[[], None]] = []
        self.stream_checks: OrderedSet[Callable[[], None]] = OrderedSet()
        """Reauthorize the running streaming calls. Any thread may add and remove entries."""
        self.streams: dict[Callable[[], None], str] = {}
        """The token of each running streaming call, keyed by the function that aborts the call."""

    def on_change(self, callback: Callable[[], None]) -> None:
        """Call `callback` whenever the rules or the mode change."""
        self._on_change.append(callback)

    def register_authority(self, authority: TokenAuthority) -> None:
        """Let `authority` verify tokens and load the policy. Call this before the node starts."""
        self.authority = authority

    def replace(self, rules: Iterable[Rule], mode: EnforcementMode) -> None:
        """Switch to a new set of rules and a new mode."""
        rules = tuple(rules)
        if rules == self._rules and mode == self.mode:
            return
        if rules != self._rules:
            self.policy = CompiledPolicy(rules)
            self._rules = rules
        self.mode = mode
        self.guards_data = mode != "off" and any("/" in rule.resource for rule in rules)
        self.forget_admitted()
        for callback in (*self._on_change, *tuple(self.stream_checks)):
            callback()

    def forget_admitted(self) -> None:
        """Empty `admitted`, because the policy has changed or some of its senders may be gone."""
        self.admitted = {}  # Not cleared, because another thread may be about to add an entry.

    def actor(self) -> str:
        """Return the actor for the audit log: the admin operation's account, or this service."""
        acting = actor.get()
        if acting is None:
            return self.source
        if acting.kind == "owner":
            return OWNER_NAME
        return acting.source if acting.identity is None else acting.identity.name

    def require(self, operation: str, name: str) -> None:
        """Raise `UnauthorizedError` unless the current actor may perform a data operation.

        Args:
            operation: One of `policy.OPERATIONS`, such as `kv.read`.
        """
        if name.startswith(RESERVED_PREFIXES):
            if operation.endswith(".write"):
                self.protect_internal(operation, name)
            return
        if not self.guards_data:
            return
        token_error = "" if self.own else self.token_error
        who = actor.get() or Actor(self.own, self.source, token_error=token_error)
        self.check(f"{operation}/{name}", who.source, who.identity, token_error=who.token_error)

    def protect_internal(self, operation: str, name: str) -> None:
        """Raise `UnauthorizedError` if a non-administrator's admin operation has an internal name.

        No rule covers these names, so the right to one lock would otherwise extend to all of ours.
        """
        who = actor.get()
        is_command = who is not None and who.is_command
        is_internal = f"{name}.".startswith(RESERVED_PREFIXES)  # One service is plain `microos`.
        if is_command and is_internal and not self.has_scope(operation, ADMIN):
            self.reject(f"{operation}/{name}", f"it is internal to microos, and needs {ADMIN!r}")

    def protect_celery(self, operation: str, name: str) -> None:
        """Raise `UnauthorizedError` if a non-administrator's admin operation writes for Celery.

        Celery trusts what it reads. A message names its callbacks and the ID of its result, and a
        result may be a pickle, so the right to one name would extend to every task, or to any code.
        """
        who = actor.get()
        is_command = who is not None and who.is_command
        if is_command and name.startswith(CELERY_PREFIX) and not self.has_scope(operation, ADMIN):
            self.reject(
                f"{operation}/{name}",
                f"Celery's messages and results can run any task, so writing one needs {ADMIN!r}; "
                "call an endpoint that sends the task instead",
            )

    def require_scope(self, operation: str, scope: str) -> None:
        """Raise `UnauthorizedError` unless the current actor may perform an admin operation.

        Library methods that do what an admin operation does call this method, so the same scope and
        the same rules apply however they are reached. `ActorKind` says who needs the scope.

        Args:
            operation: The operation's name in the policy, such as `account.create`.
            scope: The scope that it requires.
        """
        denial = self._scope_denial(operation, scope)
        if denial is not None:
            self._observe(denial.event())
            if denial.is_enforced:
                raise denial.error()

    def has_scope(self, operation: str, scope: str) -> bool:
        """Like `require_scope`, but for optional parts of a result, so nothing is recorded."""
        denial = self._scope_denial(operation, scope)
        return denial is None or not denial.is_enforced

    def _scope_denial(self, operation: str, scope: str) -> _Denial | None:
        """Return why the current actor may not perform an admin operation, or None if it may."""
        # If we aren't serving anyone else, the caller is this process's own application.
        who = actor.get() or Actor(self.own, self.source, kind="application")
        if self._is_exempt_from_scopes(who):
            return None

        identity, token_error = _credentials_for_admin(who)
        is_administrator = identity is not None and ADMIN in identity.scopes
        if is_administrator and operation in _POLICY_EDITS:
            return None  # No rule can lock an administrator out of the policy.

        resource = COMMAND + operation
        if who.kind == "console":  # The node's HTTP token may read everything, and change nothing.
            has_scope = _grants_operation([ADMIN_READ], scope)
        else:
            has_scope = identity is not None and _grants_operation(identity.scopes, scope)
        if not has_scope:
            is_enforced = self.mode == "enforce" or who.always_needs_scope
            return _Denial.for_scope(
                resource, who.source, identity, scope, token_error, is_enforced=is_enforced
            )

        # The rules can still deny what the scope grants.
        return self._rule_denial(resource, who.source, identity, scope)

    def _rule_denial(
        self, resource: str, source: str, identity: Identity | None, scope: str
    ) -> _Denial | None:
        """Return why the rules deny an admin operation whose scope the caller has, or None."""
        if self.mode == "off":
            return None
        if identity is None:
            decision = self.policy.decide(resource, source, None, scope=scope)
        else:
            decision = self.policy.decide(
                resource, source, identity.scopes, held=identity.held, scope=scope
            )
        if decision.allowed:
            return None
        is_enforced = self.mode == "enforce"
        return _Denial(resource, source, identity, decision.reason, is_enforced)

    def _is_exempt_from_scopes(self, who: Actor) -> bool:
        """Return whether a caller may perform any admin operation; see `ActorKind`."""
        if who.kind == "exempt":
            return True
        if self.mode == "off" and not who.always_needs_scope:
            return True
        is_this_process = actor.get() is None
        if is_this_process and self.has_enabled_enforcement:
            return True
        if who.kind != "application":
            return False
        # A process with neither a service nor an account is an operator's tool. An account counts
        # even without a valid token, or a failed login would grant every operation.
        has_account = who.identity or who.token_error or (is_this_process and self.has_account)
        return not (who.source or has_account)

    def exempt(self) -> AbstractContextManager[None]:
        """Waive the scopes of admin operations in the `with` block. Data rules still apply."""
        who = actor.get() or Actor(self.own, self.source)
        return on_behalf_of(msgspec.structs.replace(who, kind="exempt"))

    def reject(self, resource: str, reason: str) -> NoReturn:
        """Record and raise a denial that no rule or scope can override."""
        who = actor.get() or Actor(self.own, self.source)
        account = "" if who.identity is None else who.identity.name
        self._observe(AccessDenied(resource, account, who.source, reason, True))
        raise UnauthorizedError(f"{resource} is not available to this caller, because {reason}")

    def runs(self, service: str) -> bool:
        """Return whether the current actor may act as `service`. Admin operations never do."""
        who = actor.get() or Actor(self.own, self.source)
        return bool(service) and service == who.source

    def allows(self, operation: str, name: str) -> bool:
        """Like `require`, but return False instead of raising."""
        try:
            self.require(operation, name)
        except UnauthorizedError:
            return False
        return True

    def require_any(self, operation: str) -> None:
        """Raise `UnauthorizedError` unless the current actor may use an operation on some name."""
        who = actor.get() or Actor(self.own, self.source)
        # A `*` in a rule also matches itself, so each pattern is one of the names that it allows.
        candidates = self.policy.allowed_names(operation, who.source)
        if not any(self.may_see(operation, name) for name in candidates):
            self.require(operation, "*")

    def may_see(self, operation: str, name: str) -> bool:
        """Like `allows`, but for filtering state that nobody asked for, so nothing is recorded."""
        if not self.guards_data or self.mode != "enforce" or name.startswith(RESERVED_PREFIXES):
            return True
        who = actor.get() or Actor(self.own, self.source)
        identity = who.identity
        scopes = None if identity is None else identity.scopes
        held = frozenset() if identity is None else identity.held
        return self.policy.decide(f"{operation}/{name}", who.source, scopes, held=held).allowed

    def accepts(self, operation: str, name: str, source: str) -> bool:
        """Return whether to accept a data operation that another node has submitted.

        The request identifies the calling service but not the account, so this method returns False
        only if the rules deny the operation to every account that might call from that service.
        """
        resource = f"{operation}/{name}"
        if (
            not self.guards_data
            or name.startswith(RESERVED_PREFIXES)
            or self.policy.may_allow(resource, source)
        ):
            return True
        is_enforced = self.mode == "enforce"
        reason = "no rule allows this operation for this service"
        self._observe(AccessDenied(resource, "", source, reason, is_enforced))
        return not is_enforced

    async def identify(
        self, token: str, recipient: TokenRecipient | None = None
    ) -> tuple[Identity | None, str]:
        """Authenticate a token. Return its identity, or None and the reason it is invalid.

        Args:
            recipient: The call that carried the token. Without one, a bound token is invalid.
        """
        if not token:
            return None, ""
        try:
            return await self.authority.verify(token, recipient), ""
        except (UnauthorizedError, ImportError) as error:
            return None, str(error)

    async def admit(
        self,
        endpoint: str,
        source: str,
        token: str,
        *,
        scope: str | None,
        public: bool,
        sender: str = "",
        in_node: Callable[[Any], Awaitable[Any]] = lambda coroutine: coroutine,
    ) -> Identity | None:
        """Authenticate and authorize an incoming call, and return the caller's identity.

        Args:
            source: The calling service.
            scope, public: As declared by the endpoint.
            sender: The ID of the calling node.
            in_node: `Scheduler.in_node`, if this method is called outside the node's thread.

        Raises:
            UnauthorizedError: If the call is denied.
        """
        # A node that has just started can't decide until it has loaded the policy.
        if not self.is_known and not public:
            await in_node(self.authority.load_policy(POLICY_LOAD_TIMEOUT))
        if self.is_known and self.is_token_pending:
            # The handler would otherwise access data as an unauthenticated service.
            await in_node(self.authority.wait_for_token(POLICY_LOAD_TIMEOUT))

        # Authenticate the caller.
        recipient = TokenRecipient(sender, endpoint)
        cached = self.authority.cached_identity(token)
        is_verified = cached is not None and recipient.accepts(cached)
        if is_verified or not token:  # We can save the trip to the node's thread.
            identity = cached
            token_error = ""
        else:
            identity, token_error = await in_node(self.identify(token, recipient))
        if identity is None and token.startswith(PEERING_TOKEN_PREFIX):
            # The node that took the request hasn't heard of the change yet. Other calls with an
            # invalid token count as anonymous, which would let this one in if there is no policy.
            account = token.split(":", 2)[-1]
            self._observe(AccessDenied(endpoint, account, source, token_error, True))
            raise UnauthorizedError(f"{endpoint} is no longer exported to this credential")

        # The node's thread may replace the policy while we decide, and it then replaces the cache
        # too. Take the cache first, so that an outdated decision ends up in the discarded one.
        cache = self.admitted
        was_policy_known = self.is_known
        is_allowed = self.check(
            endpoint, source, identity, scope=scope, public=public, token_error=token_error
        )

        # Remember the decision, so that similar calls can skip this method. A denial that isn't
        # enforced is never cached, because it must be reported each time.
        if is_allowed and was_policy_known and identity is not None:
            if len(cache) >= limits.DECISIONS_MAX:
                cache.clear()
            cache[endpoint, sender, source, token] = identity
        return identity

    def check(
        self,
        resource: str,
        source: str,
        identity: Identity | None,
        *,
        scope: str | None = None,
        public: bool = False,
        token_error: str = "",
    ) -> bool:
        """Raise `UnauthorizedError` unless `identity` may access `resource`.

        Return False if a rule denies the request but the policy isn't enforced.

        Args:
            scope, public: As declared by the endpoint.
            token_error: Why the token is invalid, if one was sent.
        """
        token_scopes = None if identity is None else identity.scopes
        if scope is not None and (token_scopes is None or scope not in token_scopes):
            # A declared scope is required in every mode, whatever the rules say.
            scope_denial = _Denial.for_scope(resource, source, identity, scope, token_error)
            self._observe(scope_denial.event())
            raise scope_denial.error()

        if self.mode == "off":
            return True
        # The rules also get all of the account's scopes. Otherwise, an account could evade a rule
        # that denies one of them by leaving it out of its token.
        account_scopes = frozenset() if identity is None else identity.held
        if token_scopes and "/" not in resource:
            # An export needs no rule to allow its calls, although one can still deny them.
            public = public or EXPORT_SERVICE + resource.rpartition(".")[0] in token_scopes
        decision = self.policy.decide(
            resource, source, token_scopes, held=account_scopes, scope=scope, public=public
        )
        if decision.allowed:
            return True

        is_enforced = self.mode == "enforce"
        denial = _Denial(resource, source, identity, decision.reason, is_enforced, token_error)
        self._observe(denial.event())
        if is_enforced:
            raise denial.error()
        return False

    @staticmethod
    def is_token_rejection(endpoint: str, error: MicroosError) -> bool:
        """Return whether a call failed authentication, in which case its handler never ran."""
        return error.reason == "unauthenticated" and error.facts.get("refused") == endpoint

    def token_for(self, service: str) -> str:
        """Return the token to send with a call to `service`, or an empty string."""
        if acts_for_itself():
            return "" if self.own is None else self.call_token
        # If the user's token can't be forwarded, the call carries none. Falling back to the
        # service's token would allow privilege escalation, because users control their audience.
        identity = current_identity()
        if identity is None or identity.holder:
            return ""
        if identity.audience and service not in identity.audience:
            return ""
        return self.token_of(identity)

    def token_of(self, identity: Identity) -> str:
        """Return an identity's token, or an empty string if it belongs to another cluster.

        A process may have nodes in two clusters, and one could replay the token against the other.
        """
        # A prefix is enough, because a node may verify tokens before it knows its cluster's ID.
        return identity.token if self.cluster().startswith(identity.cluster) else ""
