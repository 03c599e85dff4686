"""Authorization. The node that holds a resource decides, from its own replica of the policy.

    the call's token ──▶ identity ─┐
    the call's link ───▶ source ───┼─▶ Authorizer ─▶ allowed, or UnauthorizedError
    the cluster's rules ───────────┘

`policy.py` describes the resources that rules name, and the order in which they are evaluated.
`actors.py` says on whose behalf the current code runs.

Buckets, documents, locks and topics whose names start with `microos.` or `microos:` are internal.
Rules don't apply to them, so an admin operation changes them only for an administrator.

Threads: any. Only the node's thread changes the policy, and it replaces each part in one step.
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractContextManager
from typing import Any, NoReturn

import msgspec

from microos._base import limits
from microos._base.ordered_set import OrderedSet
from microos._base.security.actors import (
    OWNER_NAME,
    Actor,
    actor,
    acts_for_itself,
    current_identity,
    on_behalf_of,
)
from microos._base.security.authentication import (
    PEERING_TOKEN_PREFIX,
    Identity,
    TokenAuthority,
    TokenRecipient,
)
from microos._base.security.denials import AccessDenied, DeniedRequest
from microos._base.security.policy import (
    CELERY_PREFIX,
    COMMAND,
    RESERVED_PREFIXES,
    CompiledPolicy,
    EnforcementMode,
    Rule,
)
from microos._base.security.scopes import ADMIN, ADMIN_READ, EXPORT_SERVICE, grants_operation
from microos.errors import MicroosError, UnauthorizedError

POLICY_LOAD_TIMEOUT = 5.0
"""Seconds that a call or admin operation waits for a new node to load the policy."""


_POLICY_EDITS = ("policy.add", "policy.list", "policy.mode", "policy.remove")


def _credentials_for_admin(who: Actor) -> tuple[Identity | None, str]:
    """Return the identity that counts for an admin operation, and the token's error, if any."""
    if who.identity is None or not who.identity.audience:
        return who.identity, who.token_error
    # The token is meant for particular services. If it counted here, a service that has received it
    # could replay it against the cluster.
    audience = ", ".join(sorted(who.identity.audience))
    return None, f"the token is restricted to calls to {audience}"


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

    def _scope_denial(self, operation: str, scope: str) -> DeniedRequest | None:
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
            has_scope = grants_operation([ADMIN_READ], scope)
        else:
            has_scope = identity is not None and grants_operation(identity.scopes, scope)
        if not has_scope:
            is_enforced = self.mode == "enforce" or who.always_needs_scope
            return DeniedRequest.for_scope(
                resource, who.source, identity, scope, token_error, is_enforced=is_enforced
            )

        # The rules can still deny what the scope grants.
        return self._rule_denial(resource, who.source, identity, scope)

    def _rule_denial(
        self, resource: str, source: str, identity: Identity | None, scope: str
    ) -> DeniedRequest | None:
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
        return DeniedRequest(resource, source, identity, decision.reason, is_enforced)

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
            scope_denial = DeniedRequest.for_scope(resource, source, identity, scope, token_error)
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
        denial = DeniedRequest(
            resource, source, identity, decision.reason, is_enforced, token_error
        )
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
