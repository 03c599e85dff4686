"""`microos route`, which splits a service's traffic and explains the router's choices."""

from collections.abc import Sequence

from microos._admin.output import StderrNotice
from microos._admin.parameters import parse_endpoint
from microos._base.failures.excerpts import quoted
from microos._cli import completion
from microos._cli.derived import custom, word_type
from microos._cli.target import CommandTarget, click, write


def parse_share(text: str) -> tuple[str, float]:
    """Parse VERSION=SHARE% or LABEL=VALUE=SHARE%."""
    rule, _, share = text.rpartition("=")
    try:
        percent = float(share.removesuffix("%"))
    except ValueError:
        percent = -1.0
    if not rule or not 0.0 <= percent <= 100.0 or not share.endswith("%"):
        raise click.BadParameter(f"expected VERSION=SHARE%, such as 1.9=10%, got {quoted(text)}")
    return rule, percent / 100


@custom("route")
@click.argument("service", required=False, shell_complete=completion.services)
@click.argument("shares", nargs=-1)
@click.option("--clear", is_flag=True, help="Remove the traffic split for SERVICE.")
def route(target: CommandTarget, service: str | None, shares: Sequence[str], clear: bool) -> None:
    """Show or set traffic splits, such as for a canary release.

    Each share has the form VERSION=SHARE% or LABEL=VALUE=SHARE%, and routes that percentage of
    SERVICE's traffic to the matching instances. All other instances receive the remaining traffic.
    If several shares match an instance, the lowest share applies. A share below 100% is
    automatically reduced to 0% if the matching instances have a significantly higher error rate
    than the other instances. Without SHARES, the command lists the current splits.

    SERVICE@KEY=VALUE defines a split that applies only to calls with that metadata. Such a split
    takes precedence over the service-wide split.

    `microos route explain SERVICE.FUNCTION` lists the instances in the router's order of
    preference, and explains the ranking. It is that of the node you are connected to, which
    prefers its own instance while that is healthy and no busier than the others.

    Examples:
      microos route orders 1.9=10%
      microos route orders region=eu=0%
      microos route orders@tenant=acme 1.9=100%
      microos route orders --clear
      microos route explain orders.place
    """
    if service == "explain" and shares and not clear:
        _explain(target, shares)
        return
    if service is None and clear:
        raise click.UsageError("--clear requires a SERVICE argument")
    if clear and shares:
        raise click.UsageError("SHARES and --clear are mutually exclusive")
    name, _, _ = (service or "").partition("@")
    if shares or clear:
        split = dict(map(parse_share, shares))
        target.call("route", service=service, shares=split)
        _warn_of_unmatched_rules(target, name, set(split))
    target.run("routes", service=name)


def _explain(target: CommandTarget, endpoints: Sequence[str]) -> None:
    if len(endpoints) > 1:
        raise click.UsageError("explain requires exactly one SERVICE.FUNCTION argument")
    target.run("explain", endpoint=word_type(parse_endpoint)(endpoints[0]))


def _warn_of_unmatched_rules(target: CommandTarget, service: str, rules: set[str]) -> None:
    # A version may be assigned a traffic share before its first instance starts, so an unknown
    # version only triggers a warning.
    versions = set()
    labels: set[str] = set()
    for instance in target.call("instances", service=service):
        versions.add(instance["version"])
        labels.update(f"{key}={value}" for key, value in instance["labels"].items())
    for rule in sorted(rules - versions - labels):
        if "=" in rule:
            kind = "with label"
            available = labels
        else:
            kind = "of version"
            available = versions
        hint = f"; available: {', '.join(sorted(available))}" if available else ""
        write([StderrNotice(f"{service} has no instance {kind} {rule} yet{hint}")])
