"""`microos traces` and `microos trace`."""

from __future__ import annotations

import time

from microos._base.limits import TRACES_FOUND_MAX
from microos._cli import completion
from microos._cli.verb import Seconds, Target, click, node_options, print_data
from microos._telemetry.log_record import quoted, shown

ERROR_SHOWN = 60
"""Longer errors are cut in a table [characters]."""


@click.command()
@click.option(
    "--service",
    metavar="SERVICE",
    default="",
    shell_complete=completion.services,
    help="Only if this service took part.",
)
@click.option("--text", metavar="TEXT", default="", help="Only if the name contains it.")
@click.option("--failed", is_flag=True, help="Only those with an error.")
@click.option(
    "--slower",
    metavar="SECONDS",
    type=Seconds(min=0.0),
    default=0.0,
    help="Only those that took at least this long.",
)
@click.option(
    "--limit",
    type=click.IntRange(1, TRACES_FOUND_MAX),
    default=10,
    show_default=True,
    help="Print at most this many.",
)
@node_options
def traces(
    target: Target, service: str, text: str, failed: bool, slower: float, limit: int
) -> None:
    """List the newest requests of the cluster.

    Failed and slow requests are stored for an hour, up to `trace.rate` per second and node. All
    others can be found while the nodes have them in memory.

    \b
    Examples:
      microos traces --failed
      microos traces --service orders --slower 0.5
    """
    found = target.ask(
        "traces", service=service, text=text, failed=failed, slower=slower, limit=limit
    )
    rows = [
        {
            **trace,
            "time": time.strftime("%H:%M:%S", time.localtime(trace["time"])),
            "ms": f"{trace['duration'] * 1000:.1f}",
            "error": trace.get("error", "")[:ERROR_SHOWN],
        }
        for trace in found["traces"]
    ]
    target.show_table(
        found["traces"] if target.as_json else rows, ("time", "id", "ms", "name", "node", "error")
    )
    _show_missing(found["missing"])


@click.command()
@click.argument("id")
@node_options
def trace(target: Target, id: str) -> None:
    """Show what happened for one request, on all nodes that took part in it.

    The ID is in the output of `microos traces`, and in log lines.

    \b
    Example:
      microos trace 4bf92f3577b34da6a3ce929d0e0e4736
    """
    found = target.ask("trace", id=id)
    if target.as_json:
        print_data(found)
        return
    if not found["spans"]:
        click.echo(f"no node knows the trace {id}; it may be too old", err=True)
    # An error passes through all callers, so only its origin is shown.
    passed_on = {row["span"].get("parent") for row in found["spans"] if row["span"].get("error")}
    width = max((len(row["span"]["node"]) for row in found["spans"]), default=0)
    for row in found["spans"]:
        span = row["span"]
        fields = "".join(f" {key}={quoted(v)}" for key, v in span.get("fields", {}).items())
        text = shown(f"{'  ' * row['depth']}{span['kind']} {span['name']}{fields}")
        times = f"{row['start'] * 1000:>9.1f} {span['duration'] * 1000:>9.1f} ms"
        click.echo(f"{times}  {shown(span['node']):<{width}}  {text}")
        notes = [event[1] for event in span.get("events", ())]
        if span.get("error") and span["id"] not in passed_on:
            notes.append(span["error"])
        for note in notes:
            click.echo(f"{'':>23}{'':<{width}}  {'  ' * row['depth']}  {shown(note)}")
    _show_missing(found["missing"])


def _show_missing(nodes: list[str]) -> None:
    if nodes:
        click.echo(f"no answer from {shown(', '.join(nodes))}", err=True)
