"""`microos cluster`: which machines belong to a cluster with join tokens."""

from __future__ import annotations

from microos._cli import completion
from microos._cli.event import duration_type
from microos._cli.verb import Target, click, local_time, name_type, node_options


@click.group()
def cluster() -> None:
    """Admit machines with tokens, and exclude them again.

    This is for clusters whose first node was started with `--bootstrap tokens`.
    """


@cluster.command("list")
@node_options
def cluster_list(target: Target) -> None:
    """List the machines that have joined, what they may announce, and those that were excluded.

    UNTIL is the end of a member's certificate, which is renewed earlier. For an excluded machine,
    it is the time of the exclusion.
    """
    found = target.ask("cluster.list")
    if not target.as_json:
        for row in found:
            row["state"] = "excluded" if row["is_excluded"] else "member"
            row["services"] = row["services"] or "all"
            row["joined"], row["until"] = local_time(row["joined"]), local_time(row["until"])
    target.show_table(found, ("name", "state", "services", "joined", "until", "address", "node"))


@cluster.command("token")
@click.option(
    "--service",
    "services",
    metavar="NAME",
    multiple=True,
    help="A service that the machine may announce. Can be repeated. Default: all.",
)
@click.option(
    "--for",
    "lifetime",
    metavar="TIME",
    type=duration_type,
    default="1h",
    show_default=True,
    help="Its lifetime.",
)
@click.option(
    "--uses",
    type=click.IntRange(min=1),
    default=1,
    show_default=True,
    help="How many machines can join with it.",
)
@node_options
def cluster_token(target: Target, services: tuple[str, ...], lifetime: float, uses: int) -> None:
    """Print a token with which a new machine joins: `microos-node --join-token TOKEN`.

    \b
    Example:
      microos cluster token --service orders --for 1h
    """
    found = target.ask("cluster.token", services=services, lifetime=lifetime, uses=uses)
    target.show(found, found["token"])


@cluster.command("revoke")
@click.argument("member", type=name_type, shell_complete=completion.members)
@node_options
def cluster_revoke(target: Target, member: str) -> None:
    """Exclude the machine of MEMBER for good, even if it returns with its disk.

    All members close their links to it within two seconds, and replace the key that it knows.
    Unused join tokens end, because the machine may have created some.

    \b
    Example:
      microos cluster revoke node-3f2a
    """
    target.show(target.ask("cluster.revoke", node=member), f"{member} is excluded")


@cluster.command("rotate")
@node_options
def cluster_rotate(target: Target) -> None:
    """Replace all keys: of traffic, certificates, stored secrets and backups. No call is lost.

    Those of traffic and certificates are also replaced every day. To open new backups in another
    cluster, get their secret with `microos cluster secret`.
    """
    target.show(target.ask("cluster.rotate"), "all keys are replaced")


@cluster.command("secret")
@node_options
def cluster_secret(target: Target) -> None:
    """Print the secret that seals backups, until the keys are replaced.

    A new cluster whose first node has it as MICROOS_SECRET can restore them. Keep it apart from the
    backups.

    \b
    Example:
      (umask 077; microos cluster secret > /safe/secret)
    """
    found = target.ask("cluster.secret")
    target.show(found, found["secret"])
