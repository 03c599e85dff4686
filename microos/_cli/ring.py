"""`microos ring`: show which nodes own the keys of the store, and give up a dead node."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from microos._cli import completion
from microos._cli.verb import Target, click, name_type, node_options, print_data, print_table

SHOWN = ("epoch", "revision", "under_replicated", "joint", "paused")


@click.group()
def ring() -> None:
    """Show which nodes own the keys of the store, and give up a dead node."""


@ring.command("show")
@click.option("--slots", is_flag=True, help="Also list the owners of each of the 1024 slots.")
@node_options
def ring_show(target: Target, slots: bool) -> None:
    """Show the ring as the node sees it: its epoch, its members and slots that change owners.

    `under_replicated` counts the slots that may lack a copy on a living node. While it is 0, any
    single node can be stopped without losing data. `joint` counts the slots that change owners.

    For each member, `first` counts the slots whose first owner it is and `copies` all slots that
    it owns. `former` owners are being replaced. `gone` says why a former owner cannot come back.

    \b
    Example:
      microos ring show --json
    """
    found = target.ask("ring", slots=slots)
    if target.as_json:
        print_data(found)
        return
    print_table(("name", "value"), [{"name": key, "value": found[key]} for key in SHOWN])
    click.echo()
    print_table(("name", "weight", "zone", "first", "copies", "node"), found["members"])
    if found["former"]:
        click.echo()
        print_table(("name", "copies", "gone", "node"), found["former"])
    if slots:
        click.echo()
        print_table(
            ("slot", "owners", "next"),
            [_slot(number, chain) for number, chain in enumerate(found["slots"])],
        )


def _slot(number: int, chain: Sequence[Sequence[str]]) -> dict[str, Any]:
    owners, following, *_ = (*chain, (), ())
    return {"slot": number, "owners": owners, "next": following}


@ring.command("gone")
@click.argument("dead", type=name_type, shell_complete=completion.members)
@click.option("--yes", is_flag=True, help="Confirm that data stored only on this node may be lost.")
@node_options
def ring_gone(target: Target, dead: str, yes: bool) -> None:
    """Declare that the dead node DEAD (a name or an id) will never come back with its data.

    Dead nodes are normally replaced automatically after `ring.replace_after`. This command is
    needed only if so many nodes died together that some keys have no majority of owners left.
    The ring then continues without the data that only those nodes had. A living node is refused.

    \b
    Example:
      microos ring gone n3 --yes
    """
    if not yes:
        raise click.UsageError(
            f"data stored only on {dead} may be lost for good; pass --yes to confirm"
        )
    found = target.ask("ring.gone", node=dead)
    target.show(found, f"{dead} was declared gone; owners removed: {found['owners']}")
