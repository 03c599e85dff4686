"""Operations on the authorization policy and the audit log."""

from typing import TYPE_CHECKING, Annotated, Any

from msgspec import Meta, Struct
from msgspec.structs import replace

import microos.auth
import microos.monitor
from microos._admin.operations.accounts import AccountSummary, list_accounts
from microos._admin.output import Output, TextTable, missing_notice, project, table, time_cell
from microos._admin.parameters import AuditLimit, CliSyntax, UnixTime
from microos._admin.registry import DECLARED, GROUPS, Arguments, http_operation, operation
from microos._base.security.policy import (
    ANY_ACCOUNT,
    ANYONE,
    COMMAND,
    Decision,
    EnforcementMode,
    check_resource,
)
from microos._base.security.scopes import ADMIN, ADMIN_READ, command_scope
from microos._node.internals import features_of
from microos.errors import ConflictError

if TYPE_CHECKING:
    from microos._node.node import Node
    from microos.auth._auth import Auth
    from microos.monitor._monitor import Denial

GROUPS["policy"] = """Manage the authorization policy.

    A RESOURCE has one of these forms, where `*` matches anything except `/`:
        orders.create           calls to this endpoint
        microos.config.set      the command `microos config set`
        kv.read/carts           a KV bucket; also kv.write
        config.read/orders      a config document; also config.write
        event.read/order.*      messages and events; also event.write
        lock.read/ledger        a lock or an election; also lock.write
        task.write/mail.send    enqueuing and cancelling a task; also task.read
        db.read/shop.orders     a database table; also db.write

    The matching rule with the highest priority applies, and deny rules take precedence over allow
    rules of equal priority. Once any rule covers an operation such as kv.write, that operation is
    denied unless a rule allows it.
    """

Source = Annotated[str, CliSyntax(metavar="SERVICE")]


class PolicyRule(Struct):
    resource: str
    allow: bool
    scope: str
    source: str
    priority: int
    number: int


class RuleAdded(PolicyRule):
    text: str


class RuleRemoved(Struct):
    number: int


class PolicyMode(Struct):
    mode: EnforcementMode


class PolicyRules(PolicyMode):
    rules: list[PolicyRule]


class PolicyVerdict(Struct):
    allowed: bool
    reason: str
    rule: int | None
    """The number of the rule that applies, if any."""


def decide(
    auth: Auth, resource: str, account: str, source: str, scope: str | None = None
) -> Decision:
    """Return the policy's decision, including the scope check for an admin operation."""
    from microos.auth._accounts import read_account

    for each in DECLARED.values():
        if each.scope and COMMAND + each.resource == resource:
            held = read_account(auth.accounts, account).scopes if account else ()
            scope = command_scope(each.scope, held)
            break
    return auth.policy.explain(resource, account=account, source=source, scope=scope)


def _show_rules(policy: Any, _: Arguments) -> Output:
    yield f"mode: {policy['mode']}"
    subjects = {ANYONE: "(anyone)", ANY_ACCOUNT: "(any account)"}
    if policy["rules"]:
        yield TextTable(
            policy["rules"],
            "number effect resource scope source priority",
            effect=lambda rule: "allow" if rule["allow"] else "deny",
            scope=lambda rule: subjects.get(rule["scope"], rule["scope"]),
        )


@operation("policy.list", scope="microos:policy:read", show=_show_rules)
async def list_rules(node: Node) -> PolicyRules:
    """Show the policy mode and the rules, in order of precedence."""
    return PolicyRules(
        node.auth.policy.mode, [project(PolicyRule, rule) for rule in node.auth.policy.rules()]
    )


def _check_subject(arguments: Arguments) -> None:
    if arguments["scope"] and arguments["anyone"]:
        raise ValueError("--scope and --anyone are mutually exclusive")


@operation("policy.allow", scope=ADMIN, resource="policy.add", check=_check_subject, show="{text}")
async def allow(
    node: Node,
    resource: str,
    *,
    scope: str = "",
    anyone: bool = False,
    source: Source = "*",
    priority: int = 0,
    timeout: float,
) -> RuleAdded:
    """Add a rule that allows access to a resource.

    By default, the rule applies to every authenticated account.

    Args:
        scope: Apply the rule only to accounts with this scope.
        anyone: Apply the rule to unauthenticated callers too.
        source: Apply the rule only to requests from this service. The name may contain `*`
            wildcards.
        priority: The rule's priority; the matching rule with the highest priority wins.

    Examples:
        microos policy allow 'orders.*' --source web --anyone
        microos policy allow 'kv.*/carts' --scope carts
    """
    if anyone:
        scope = ANYONE
    elif not scope:
        scope = ANY_ACCOUNT
    rule = await node.auth.policy.allow(
        resource, scope=scope, source=source, priority=priority, timeout=timeout
    )
    return project(RuleAdded, rule, text=str(rule))


@operation("policy.deny", scope=ADMIN, resource="policy.add", check=_check_subject, show="{text}")
async def deny(
    node: Node,
    resource: str,
    *,
    scope: str = ANYONE,
    anyone: bool = False,
    source: Source = "*",
    priority: int = 0,
    timeout: float,
) -> RuleAdded:
    """Add a rule that denies access to a resource.

    By default, the rule applies to all callers.

    Args:
        scope: Apply the rule only to accounts with this scope.
        anyone: Apply the rule to unauthenticated callers too.
        source: Apply the rule only to requests from this service. The name may contain `*`
            wildcards.
        priority: The rule's priority; the matching rule with the highest priority wins.

    Example:
        microos policy deny orders.delete --priority 10
    """
    rule = await node.auth.policy.deny(
        resource, scope=scope, source=source, priority=priority, timeout=timeout
    )
    return project(RuleAdded, rule, text=str(rule))


@operation(
    "policy.remove",
    scope=ADMIN,
    confirm="rule {number} will be removed",
    show="rule {number} removed",
)
async def remove(node: Node, number: Annotated[int, Meta(ge=1)], *, timeout: float) -> RuleRemoved:
    """Remove a rule.

    `microos policy list` shows each rule's NUMBER.
    """
    await node.auth.policy.remove_rule(number, timeout=timeout)
    return RuleRemoved(number)


@operation("policy.mode", scope=ADMIN, show="mode: {mode}")
async def set_mode(node: Node, mode: EnforcementMode, *, timeout: float) -> PolicyMode:
    """Set the policy mode: off, permissive or enforce.

    In permissive mode, requests that the policy would deny are reported but still allowed. Before
    switching to enforce, the command checks for such requests. If there are any, it lists them and
    asks for confirmation. Once the policy is enforced, commands require a token (see `microos token
    issue`).

    Examples:
        microos policy mode permissive
        microos policy mode enforce
    """
    await node.auth.policy.set_mode(mode, timeout=timeout)
    return PolicyMode(mode)


def _show_verdict(verdict: Any, arguments: Arguments) -> Output:
    text = f"{'allowed' if verdict['allowed'] else 'denied'}: {verdict['reason']}"
    is_call = "/" not in arguments["resource"] and not arguments["resource"].startswith(COMMAND)
    # Endpoint scopes aren't advertised to other nodes, so the user has to supply the scope.
    if verdict["allowed"] and is_call and arguments["scope"] is None:
        text += "; if the endpoint declares a scope, pass it with --scope"
    yield text


@operation(
    "policy.explain", scope="microos:policy:read", http="POST /access/explain", show=_show_verdict
)
async def explain(
    node: Node, resource: str, *, account: str = "", source: Source = "", scope: str | None = None
) -> PolicyVerdict:
    """Explain whether the policy allows a request, and why.

    Args:
        account: The calling account. Default: an unauthenticated caller.
        source: The calling service.
        scope: The scope required by the endpoint.

    Examples:
        microos policy explain orders.create --account ann --source web
        microos policy explain microos.config.set --account ann
    """
    check_resource(resource)
    decision = decide(node.auth, resource, account, source, scope)
    return project(PolicyVerdict, decision, rule=decision.rule.number if decision.rule else None)


def _show_denials(report: Any, _: Arguments) -> Output:
    columns = "count last resource account source enforced reason"
    yield TextTable(report["denials"], columns, last=time_cell("last"))
    yield from missing_notice(report["missing"])


@operation("policy.denials", scope="microos:policy:read", show=_show_denials)
async def denials(node: Node, *, timeout: float) -> "microos.monitor.ClusterDenials":
    """List the requests that the policy denied or would deny.

    Counts are reset when a node restarts. LAST is the time of the most recent denial.
    """

    def is_still_denied(denial: Denial) -> bool:
        try:
            return not decide(node.auth, denial.resource, denial.account, denial.source).allowed
        except ConflictError:
            return False  # The account was deleted.

    report = await node.monitor.denials(timeout=timeout / 2)
    current = [each for each in report.denials if each.enforced or is_still_denied(each)]
    return replace(report, denials=current)


@operation(
    "audit",
    scope=ADMIN_READ,
    show=table("time actor node action namespace target details", time=time_cell("time")),
)
async def audit(
    node: Node, *, since: UnixTime = 0.0, limit: AuditLimit = 100
) -> "list[microos.auth.AuditRecord]":
    """Show the audit log, newest first.

    The log records logins, rejected tokens, backups, forced lock releases, operators' actions on
    events and tasks, and changes to accounts, the policy and the config. ACTOR is the account or
    service that performed the action.

    Args:
        since: Show only records since this time, such as 10m (ago) or 2026-12-31T18:00.
        limit: The maximum number of records to show.

    Example:
        microos audit --since 24h
    """
    records = [each for each in node.auth.audit(limit=limit) if each.time >= since]
    records += features_of(node).config_edits.audit(since, limit)
    return sorted(records, key=lambda record: record.revision, reverse=True)[:limit]


class AccessSummary(PolicyRules):
    accounts: list[AccountSummary]


@http_operation(
    "policy.summary",
    "GET /access",
    scope=ADMIN_READ,
    resource="policy.list",
    includes=("account.list",),
    local=True,
)
async def summarize(node: Node) -> AccessSummary:
    """Return the policy together with the accounts to which it applies."""
    return project(AccessSummary, await list_rules(node), accounts=await list_accounts(node))
