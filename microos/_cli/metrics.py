"""`microos metrics`: the metrics of the whole cluster."""

from __future__ import annotations

from collections.abc import Sequence

from microos._cli import completion
from microos._cli.verb import Target, click, label_type, node_options, print_data
from microos._telemetry.log_record import shown


@click.command()
@click.argument("name", required=False, shell_complete=completion.metrics)
@click.argument("labels", metavar="[LABEL=VALUE]...", type=label_type, nargs=-1)
@node_options
def metrics(target: Target, name: str | None, labels: Sequence[tuple[str, str]]) -> None:
    """Print the metric NAME, summed over all nodes, or list the metrics that the node has.

    For a histogram this is the number of its values. The quantiles follow: half of the values are
    at most p50.

    \b
    Examples:
      microos metrics
      microos metrics shop_orders_total
      microos metrics microos_rpc_duration_seconds endpoint=orders.place
    """
    if name is None:
        target.show_table(target.ask("metrics"), ("name", "kind", "labels", "help"))
        return
    found = target.ask("metrics.cluster", name=name, labels=dict(labels))
    if target.as_json:
        print_data(found)
        return
    quantiles = "".join(f" {key}={found[key]:.4g}" for key in ("p50", "p90", "p99") if key in found)
    click.echo(f"{found['value']:.15g}{quantiles}")
    if found["missing"]:
        click.echo(f"no answer from {shown(', '.join(found['missing']))}", err=True)
