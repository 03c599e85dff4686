"""`microos policy` and `microos audit`: rules of access, and who has changed what."""

from __future__ import annotations

from typing import Any

from microos._admin.messages import AUDIT_MAX
from microos._cli.event import time_type
from microos._cli.verb import Target, Verb, click, local_time, node_options, print_data, print_table
from microos._security.access import ANY_ACCOUNT, ANYONE, COMMAND

MODES = ("off", "permissive", "enforce")


@click.group()
def policy() -> None:
    """Decide who may call what, and who may use which data.

    \b
    A RESOURCE is one of these. In it, `*` replaces any text without `/`.
      orders.create           calls of this endpoint
      microos.config.set      the command `microos config set`
      kv.read/carts           a bucket of the store; also kv.write
      config.read/orders      a document; also config.write
      event.read/order.*      messages and events of topics; also event.write
      db.read/shop.orders     a table of a database; also db.write

    Of the rules that fit, the one with the highest priority decides. If two have the same priority,
    the one that denies does. As soon as one rule is about an operation, such as kv.write,
    everything else in this operation needs a rule as well.
    """


@policy.command("list")
@node_options
def policy_list(target: Target) -> None:
    """Show the mode of the rules, and all rules. The first one that fits decides."""
    found = target.ask("policy.list")
    if target.as_json:
        print_data(found)
        return
    click.echo(f"mode: {found['mode']}")
    rows = [
        {
            **rule,
            "effect": "allow" if rule["allow"] else "deny",
            "scope": {ANYONE: "(everybody)", ANY_ACCOUNT: "(every account)"}.get(
                rule["scope"], rule["scope"]
            ),
        }
        for rule in found["rules"]
    ]
    if rows:
        print_table(("number", "effect", "resource", "scope", "source", "priority"), rows)


def _rule_options(verb: Verb) -> Verb:
    for option in (
        click.argument("resource"),
        click.option("--scope", help="Only accounts with this scope."),
        click.option("--everybody", is_flag=True, help="Also without a token."),
        click.option(
            "--source",
            metavar="SERVICE",
            default="*",
            help="Only programs of this service. It may contain `*`.",
        ),
        click.option(
            "--priority", type=int, default=0, show_default=True, help="The highest one decides."
        ),
    )[::-1]:
        verb = option(verb)
    return verb


@policy.command("allow")
@_rule_options
@node_options
def policy_allow(target: Target, scope: str | None, everybody: bool, **rule: Any) -> None:
    """Add a rule that allows RESOURCE. Default: to every account.

    \b
    Examples:
      microos policy allow 'orders.*' --source web --everybody
      microos policy allow 'kv.*/carts' --scope carts
    """
    _add(target, True, ANY_ACCOUNT, scope, everybody, rule)


@policy.command("deny")
@_rule_options
@node_options
def policy_deny(target: Target, scope: str | None, everybody: bool, **rule: Any) -> None:
    """Add a rule that denies RESOURCE. Default: to everybody.

    \b
    Example:
      microos policy deny orders.delete --priority 10
    """
    _add(target, False, ANYONE, scope, everybody, rule)


def _add(
    target: Target,
    allow: bool,
    default: str,
    scope: str | None,
    everybody: bool,
    rule: dict[str, Any],
) -> None:
    if scope and everybody:
        raise click.UsageError("--scope and --everybody exclude each other; give one of them")
    chosen = ANYONE if everybody else scope or default
    found = target.ask("policy.add", allow=allow, scope=chosen, **rule)
    target.show(found, found["text"])


@policy.command("remove")
@click.argument("number", type=click.IntRange(min=1))
@node_options
def policy_remove(target: Target, number: int) -> None:
    """Remove the rule with this NUMBER."""
    target.show(target.ask("policy.remove", number=number), f"rule {number} is removed")


@policy.command("mode")
@click.argument("mode", type=click.Choice(MODES))
@click.option("--yes", is_flag=True, help="Enforce the rules, whatever they would refuse.")
@node_options
def policy_mode(target: Target, mode: str, yes: bool) -> None:
    """Switch the rules off, let them only report what they would refuse, or enforce them.

    Before they are enforced, the command lists what they would have refused lately. It then needs
    --yes. While they are enforced, commands need a token (`microos token issue`).

    \b
    Examples:
      microos policy mode permissive
      microos policy mode enforce
    """
    if mode == "enforce" and not yes:
        _check_refusals(target)
    target.show(target.ask("policy.mode", mode=mode), f"mode: {mode}")


def _check_refusals(target: Target) -> None:
    """Raise a UsageError if the rules may refuse something that programs need."""
    if target.ask("policy.list")["mode"] == "off":
        raise click.UsageError(
            "the rules are off, so it is unknown what they would refuse; use `microos policy mode "
            "permissive` for a while, or pass --yes"
        )
    found = target.ask("policy.refused")
    refusals = [each for each in found["refusals"] if not each["enforced"]]
    if refusals:
        _print_refusals(refusals)
    if refusals or found["missing"]:
        silent = f", and {', '.join(found['missing'])} did not answer" if found["missing"] else ""
        raise click.UsageError(
            f"the rules would have refused {len(refusals)} things{silent}; add rules, or pass --yes"
        )


@policy.command("refused")
@node_options
def policy_refused(target: Target) -> None:
    """List what all nodes have refused, and what they would refuse if the rules were enforced.

    The list begins when the nodes start. LAST is the time of the last refusal.
    """
    found = target.ask("policy.refused")
    if target.as_json:
        print_data(found)
        return
    _print_refusals(found["refusals"])
    if found["missing"]:
        click.echo(f"no answer from {', '.join(found['missing'])}", err=True)


def _print_refusals(refusals: list[dict[str, Any]]) -> None:
    rows = [{**each, "last": local_time(each["last"])} for each in refusals]
    print_table(("count", "last", "resource", "account", "source", "enforced", "why"), rows)


@policy.command("explain")
@click.argument("resource")
@click.option("--account", default="", help="Its name. Default: without a token.")
@click.option("--source", metavar="SERVICE", default="", help="The service of the program.")
@click.option("--scope", help="The scope that the endpoint declares.")
@node_options
def policy_explain(target: Target, **question: Any) -> None:
    """Print whether the rules allow RESOURCE, and which one decides.

    \b
    Examples:
      microos policy explain orders.create --account ann --source web
      microos policy explain microos.config.set --account ann
    """
    found = target.ask("policy.explain", **question)
    resource = question["resource"]
    is_call = "/" not in resource and not resource.startswith(COMMAND)
    # The node that answers does not know what endpoints of other nodes declare.
    hint = "; if the endpoint declares a scope, pass it with --scope"
    needs_hint = found["allowed"] and is_call and question["scope"] is None
    verdict = "allowed" if found["allowed"] else "refused"
    target.show(found, f"{verdict}: {found['why']}{hint * needs_hint}")


@click.command()
@click.option(
    "--since",
    metavar="TIME",
    type=time_type,
    help="Only changes since this time: 10m ago, or 2026-12-31T18:00.",
)
@click.option("--limit", type=click.IntRange(1, AUDIT_MAX), default=100, show_default=True)
@node_options
def audit(target: Target, since: float | None, limit: int) -> None:
    """List who has changed accounts, rules and config, and who has logged in, newest first.

    ACTOR is an account, or the service whose program did it.

    \b
    Example:
      microos audit --since 24h
    """
    found = target.ask("audit", since=since or 0.0, limit=limit)
    if not target.as_json:
        for row in found:
            row["time"] = local_time(row["time"])
    target.show_table(found, ("time", "actor", "node", "action", "target", "details"))
