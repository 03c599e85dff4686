"""`microos route`: split the calls of a service between its instances, and explain the router."""

from __future__ import annotations

from collections.abc import Sequence

from microos._admin.parameters import parse_endpoint
from microos._cli import completion
from microos._cli.derived import custom, word_type
from microos._cli.target import CommandTarget, click


def share_type(text: str) -> tuple[str, float]:
    """Accept VERSION=SHARE% and LABEL=VALUE=SHARE%."""
    rule, _, share = text.rpartition("=")
    try:
        percent = float(share.removesuffix("%"))
    except ValueError:
        percent = -1.0
    if not rule or not 0.0 <= percent <= 100.0 or not share.endswith("%"):
        raise click.BadParameter(f"expected VERSION=SHARE%, such as 1.9=10%, found {text!r}")
    return rule, percent / 100


@custom("route")
@click.argument("service", required=False, shell_complete=completion.services)
@click.argument("shares", nargs=-1)
@click.option("--clear", is_flag=True, help="End the split of SERVICE.")
def route(target: CommandTarget, service: str | None, shares: Sequence[str], clear: bool) -> None:
    """Send a share of the calls of SERVICE to a version, and the rest to the other versions.

    SHARES are VERSION=SHARE%, or LABEL=VALUE=SHARE% for the instances with a label. If several
    apply to an instance, the lowest one counts. Without SHARES, list those of all services. If the
    calls of a version or label fail clearly more often than the others, it is set to 0%
    automatically.

    SERVICE@KEY=VALUE stands for the calls with this metadata. Its shares replace those of SERVICE.

    `microos route explain SERVICE.FUNCTION` lists the instances as the node ranks them, the best
    one first, with the reasons.

    Examples:
      microos route orders 1.9=10%
      microos route orders region=eu=0%
      microos route orders@tenant=acme 1.9=100%
      microos route orders --clear
      microos route explain orders.place
    """
    if service == "explain" and shares and not clear:
        if len(shares) > 1:
            raise click.UsageError("explain takes one SERVICE.FUNCTION")
        target.run("explain", endpoint=word_type(parse_endpoint)(shares[0]))
        return
    if service is None and clear:
        raise click.UsageError("--clear needs the name of a SERVICE")
    if clear and shares:
        raise click.UsageError("give either SHARES or --clear")
    name = (service or "").partition("@")[0]
    if shares or clear:
        split = dict(map(share_type, shares))
        target.call("route", service=service, shares=split)
        # A version may get its share before its first instance starts. So this is only a hint.
        instances = target.call("instances", service=name)
        versions = {row["version"] for row in instances}
        labels = {f"{key}={value}" for row in instances for key, value in row["labels"].items()}
        for rule in sorted(split.keys() - versions - labels):
            kind, known = ("with label", labels) if "=" in rule else ("of version", versions)
            found = f"; it has {', '.join(sorted(known))}" if known else ""
            click.echo(f"{name} has no instance {kind} {rule} yet{found}", err=True)
    target.run("routes", service=name)
