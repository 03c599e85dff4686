"""`node.auth.policy`: the authorization rules. `_base/security/policy.py` evaluates them."""

import msgspec

from microos._base.security.actors import actor
from microos._base.security.policy import (
    ANY_ACCOUNT,
    Decision,
    EnforcementMode,
    Rule,
    check_resource,
)
from microos._base.security.scopes import ADMIN, check_scope_name
from microos._kernel.execution.handle import Handle, any_thread
from microos._kernel.kernel import Kernel
from microos.auth._accounts import Accounts, is_administrator, read_account
from microos.auth._driver import AuthDriver
from microos.auth._log import TIMEOUT
from microos.auth._messages import AddRule, AuthCommandApplied, RemoveRule, SetPolicyMode
from microos.errors import RejectedError


class AccessPolicy(Handle):
    """The cluster's authorization rules, available as `node.auth.policy`. Don't instantiate it.

    Every node holds a replica, so reads need no I/O. Writes go through the Raft log and can raise
    `NoQuorumError`, `UncertainError` or `OverloadedError`. If a write is cancelled, it may or may
    not take effect.

    Example:
        >>> rule = await node.auth.policy.allow("orders.*", scope="", source="web")
        >>> node.auth.policy.explain("orders.create", source="web").allowed
        True
        >>> node.auth.policy.explain("orders.create", source="reports").allowed
        False
    """

    def __init__(self, kernel: Kernel, driver: AuthDriver, accounts: Accounts) -> None:
        self._log = driver.log
        self._issuer = driver.issuer
        self._access = kernel.access
        self._accounts = accounts

    @any_thread
    def rules(self) -> tuple[Rule, ...]:
        """Return all rules in evaluation order. The first rule that matches takes effect."""
        self._access.require_scope("policy.list", "microos:policy:read")
        return self._access.policy.rules

    @property
    def mode(self) -> EnforcementMode:
        """The enforcement mode: `off`, `permissive` or `enforce`."""
        return self._log.state_machine.mode

    async def allow(
        self,
        resource: str,
        *,
        scope: str = ANY_ACCOUNT,
        source: str = "*",
        priority: int = 0,
        timeout: float = TIMEOUT,
    ) -> Rule:
        """Add a rule that grants access, and return it with its number.

        Args:
            resource: A pattern such as `orders.create` or `kv.*/carts`, in which `*` matches any
                characters except `/`.
            scope: The scope that an account needs for the rule to apply. The default, `*`, matches
                every account, and an empty string also matches anonymous callers.
            source: A pattern for the name of the calling service. Defaults to `*`.
            priority: If several rules match, the one with the highest priority takes effect.
                Defaults to 0.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Raises:
            ValueError: If `resource` is not a valid pattern, or `scope` is an unknown `microos:`
                scope.
        """
        rule = Rule(resource, allow=True, scope=scope, source=source, priority=priority)
        return await self._add(rule, timeout)

    async def deny(
        self,
        resource: str,
        *,
        scope: str = "",
        source: str = "*",
        priority: int = 0,
        timeout: float = TIMEOUT,
    ) -> Rule:
        """Add a rule that denies access, and return it with its number.

        Args:
            resource: A resource pattern, as for `allow`.
            scope: The scope that an account needs for the rule to apply. The default, an empty
                string, matches every caller, including anonymous ones.
            source: A pattern for the name of the calling service. Defaults to `*`.
            priority: If several rules match, the one with the highest priority takes effect.
                Defaults to 0.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Raises:
            ValueError: If `resource` is not a valid pattern, or `scope` is an unknown `microos:`
                scope.
        """
        rule = Rule(resource, allow=False, scope=scope, source=source, priority=priority)
        return await self._add(rule, timeout)

    async def _add(self, rule: Rule, timeout: float) -> Rule:
        self._access.require_scope("policy.add", ADMIN)
        check_resource(rule.resource)
        check_scope_name(rule.scope)
        result = await self._log.submit(AddRule(self._log.audit_context(), rule), timeout)
        assert isinstance(result, AuthCommandApplied)
        return msgspec.structs.replace(rule, number=result.number)

    async def remove_rule(self, number: int, *, timeout: float = TIMEOUT) -> None:
        """Remove a rule.

        Args:
            number: The rule's number, as found in `Rule.number`.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Raises:
            RejectedError: If there is no such rule.
        """
        self._access.require_scope("policy.remove", ADMIN)
        await self._log.submit(RemoveRule(self._log.audit_context(), number), timeout)

    async def set_mode(self, mode: EnforcementMode, *, timeout: float = TIMEOUT) -> None:
        """Set the enforcement mode for the whole cluster.

        Args:
            mode: `"off"` ignores the rules, `"permissive"` only reports violations, and `"enforce"`
                denies the requests that violate the rules.
            timeout: Seconds to wait for the change to be committed. Defaults to 5.

        Raises:
            RejectedError: If enforcement would lock everyone out, because no account has the
                `microos:admin` scope or the cluster has no secret.
        """
        self._access.require_scope("policy.mode", ADMIN)
        if mode == "enforce":
            self._require_administrator()
            is_own_change = not (self._access.has_account or actor.get())
            if is_own_change:
                # This process has no account, so it would otherwise lock itself out.
                self._access.has_enabled_enforcement = True
        await self._log.submit(SetPolicyMode(self._log.audit_context(), mode), timeout)

    def _require_administrator(self) -> None:
        """Raise `RejectedError` unless some account could still change an enforced policy."""
        # Raises if there is no cluster secret, because no account could then obtain a token.
        self._issuer.keyring()
        if not any(map(is_administrator, self._log.state_machine.accounts.values())):
            raise RejectedError(
                "no account has the scope 'microos:admin', so this change would lock out all "
                "administrators; create one with `microos account create NAME --scope "
                "microos:admin`"
            )

    @any_thread
    def explain(
        self, resource: str, *, account: str = "", source: str = "", scope: str | None = None
    ) -> Decision:
        """Return the decision that the rules would make if they were enforced, with its reason.

        Args:
            resource: The resource to access, such as `orders.create`.
            account: The caller's account name. By default, the caller is anonymous.
            source: The name of the calling service, if any.
            scope: The scope that the endpoint requires, if any.

        Raises:
            ConflictError: If `account` doesn't exist (`absent`).
        """
        self._access.require_scope("policy.explain", "microos:policy:read")
        scopes = frozenset(read_account(self._accounts, account).scopes) if account else None
        if scope is not None and (scopes is None or scope not in scopes):
            return Decision(False, f"the endpoint requires the scope {scope!r}")
        return self._access.policy.decide(resource, source, scopes, scope=scope)
