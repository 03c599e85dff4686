"""`microos config`: read, change and watch the cluster's configuration."""

from __future__ import annotations

import time
from typing import Any

import msgspec

from microos._admin.messages import AUDIT_MAX
from microos._cli import completion
from microos._cli.verb import (
    Seconds,
    Target,
    Verb,
    click,
    if_version_option,
    local_time,
    newer,
    node_options,
    parse_json,
    path_type,
    print_data,
    text_option,
)
from microos._telemetry.log_record import shown
from microos.errors import RejectedError

_version = click.IntRange(min=1, max=2**63 - 1)


def _reason_option(verb: Verb) -> Verb:
    return click.option("--reason", metavar="TEXT", default="", help="Appears in the history.")(
        verb
    )


_namespace_option = click.option(
    "--namespace",
    metavar="NAME",
    default="default",
    help="`microos` has the documents `routes` and `log-levels`.",
)


@click.group()
def config() -> None:
    """Read, change and watch the configuration that all nodes share.

    A PATH is the name of a document, or a field in it, such as orders.limits.per_minute.
    """


@config.command("list")
@node_options
def config_list(target: Target) -> None:
    """List the names of all documents."""
    found = target.ask("config.list")
    if target.as_json:
        print_data(found)
    else:
        click.echo("".join(f"{name}\n" for name in found), nl=False)


@config.command("get")
@click.argument("path", type=path_type, shell_complete=completion.documents)
@click.option(
    "--latest", is_flag=True, help="Include every change made so far; asks a majority first."
)
@click.option("--reveal", is_flag=True, help="Print secrets in clear; needs the cluster secret.")
@node_options
def config_get(target: Target, path: str, latest: bool, reveal: bool) -> None:
    """Print the value at PATH as JSON, or null if there is none.

    It is the value that programs on this node read, with all `microos config sources`. With --json
    the version and the revision are printed as well.

    \b
    Example:
      microos config get orders.limits --latest
    """
    found = target.ask("config.get", path=path, latest=latest, **newer(sealed=reveal))
    if reveal:
        found["value"] = target.open_secrets(found["value"], path)
    print_data(found if target.as_json else found["value"])


@config.command("set")
@click.argument("path", type=path_type, shell_complete=completion.documents)
@click.argument("value")
@text_option("VALUE")
@if_version_option("document", bits=63)
@_reason_option
@click.option("--secret", is_flag=True, help="Seal the value with the cluster secret.")
@node_options
def config_set(
    target: Target,
    path: str,
    value: str,
    text: bool,
    if_version: int | None,
    reason: str,
    secret: bool,
) -> None:
    """Set the value at PATH. VALUE is JSON, so a text needs double quotes.

    If VALUE is `-`, it is read from standard input. Pass secrets in this way, because all users of
    this machine can see arguments.

    If a running program declares another type for the value, it keeps the last valid one, and the
    command prints a warning.

    \b
    Examples:
      microos config set orders '{"limits": {"per_minute": 100}}'
      microos config set orders.limits.per_minute 200 --if-version 1
      microos config set greeting '"hello"'
      microos config set greeting hello --text
      microos config set orders - < orders.json
      echo "$PASSWORD" | microos config set db.password - --text --secret
    """
    found = target.ask(
        "config.set",
        path=path,
        value=parse_json("VALUE", value, text=text),
        if_version=if_version,
        **newer(reason=reason, secret=secret),
    )
    target.show(found, f"{path} is at version {found['version']}")
    if layer := found.get("overridden_by"):
        click.echo(
            f"the node that answered still uses the value of its {layer}; see "
            f"`microos config sources {path}`",
            err=True,
        )
    for fault in found.get("faults", ()):
        click.echo(
            shown(
                f"running programs refuse the value of {fault['path']!r} and keep the last valid "
                f"one: {fault['message']}"
            ),
            err=True,
        )


@config.command("delete")
@click.argument("path", type=path_type, shell_complete=completion.documents)
@if_version_option("document", bits=63)
@_reason_option
@node_options
def config_delete(target: Target, path: str, if_version: int | None, reason: str) -> None:
    """Delete the document or the field at PATH, whether or not it exists."""
    found = target.ask("config.delete", path=path, if_version=if_version, **newer(reason=reason))
    target.show(found, f"{path} is deleted")


@config.command("watch")
@click.argument("path", type=path_type, shell_complete=completion.documents)
@click.option(
    "--count", metavar="NUMBER", type=click.IntRange(min=1), help="Exit after this many values."
)
@node_options
def config_watch(target: Target, path: str, count: int | None) -> None:
    """Print the value at PATH now and after each change, until interrupted.

    Values that change quickly may be skipped. The newest value is always printed.

    \b
    Example:
      microos config watch orders.limits --json
    """
    with (
        target.client() as client,
        client.stream("config.watch", path=path) as states,
    ):
        for number, state in enumerate(states, 1):
            print_data(state if target.as_json else state["value"])
            if number == count:
                break


@config.command("history")
@click.argument("name", type=path_type, shell_complete=completion.documents)
@_namespace_option
@node_options
def config_history(target: Target, name: str, namespace: str) -> None:
    """List the last versions of the document NAME, newest first."""
    found = target.ask("config.history", path=name, namespace=namespace)
    _show_changes(target, found, ("version", "time", "author", "deleted", "reason"))


@config.command("diff")
@click.argument("path", type=path_type, shell_complete=completion.documents)
@click.argument("first", type=_version)
@click.argument("second", type=_version, required=False)
@node_options
def config_diff(target: Target, path: str, first: int, second: int | None) -> None:
    """Print how the value at PATH differs between version FIRST and SECOND, or the newest one.

    Secrets are not compared.

    \b
    Example:
      microos config diff orders 3 5
    """
    from difflib import unified_diff  # Imported here because only this command needs it.

    with target.client() as client:
        if second is None:
            versions = client.call("config.history", path=path)
            second = versions[0]["version"] if versions else first
        texts = []
        for version in (first, second):
            found = client.call("config.history", path=path, version=version)
            if not found:
                raise RejectedError(
                    f"config {path!r} has no version {version} in its history; choose one that "
                    "`microos config history` lists"
                )
            texts.append(_lines(found[0]["value"]))
    names = (f"{path} version {first}", f"{path} version {second}")
    for line in unified_diff(texts[0], texts[1], *names, lineterm=""):
        click.echo(line)


def _lines(value: Any) -> list[str]:
    encoded = msgspec.json.encode(value, order="sorted")
    return [] if value is None else msgspec.json.format(encoded).decode().splitlines()


@config.command("rollback")
@click.argument("path", type=path_type, shell_complete=completion.documents)
@click.argument("version", type=_version)
@if_version_option("document", bits=63)
@_reason_option
@_namespace_option
@node_options
def config_rollback(
    target: Target, path: str, version: int, if_version: int | None, reason: str, namespace: str
) -> None:
    """Set the value at PATH to that of an earlier VERSION. This makes a new version."""
    found = target.ask(
        "config.rollback",
        path=path,
        to=version,
        if_version=if_version,
        reason=reason,
        namespace=namespace,
    )
    target.show(found, f"{path} is at version {found['version']}")


@config.command("audit")
@click.option("--name", metavar="NAME", default="", help="Only changes of this document.")
@click.option("--author", metavar="NODE", default="", help="Only changes by this node.")
@click.option(
    "--last", metavar="SECONDS", type=Seconds(min=0.0), help="Only changes in the last SECONDS."
)
@click.option("--limit", type=click.IntRange(1, AUDIT_MAX), default=100, show_default=True)
@click.option("--offset", type=click.IntRange(0), default=0, help="Number of changes to skip.")
@click.option("--reverse", is_flag=True, help="Print the oldest change first.")
@_namespace_option
@node_options
def config_audit(target: Target, last: float | None, **query: Any) -> None:
    """List the last changes of all documents, newest first."""
    since = 0.0 if last is None else time.time() - last
    found = target.ask("config.audit", since=since, **query)
    _show_changes(
        target, found, ("time", "actor", "node", "action", "target", "version", "details")
    )


def _show_changes(target: Target, found: list[dict[str, Any]], columns: tuple[str, ...]) -> None:
    if target.as_json:
        print_data(found)
        return
    for row in found:
        row["time"] = local_time(row["time"])
        row["deleted"] = row.get("is_deleted")
    target.show_table(found, columns)


@config.command("sources")
@click.argument("path", default="", shell_complete=completion.documents)
@node_options
def config_sources(target: Target, path: str) -> None:
    """List where this node reads its configuration, or the value at PATH in each source.

    Later sources win.
    """
    found = target.ask("config.sources", path=path)
    columns = ("layer", "name", "state", "documents", "age", "error")
    target.show_table(found, ("layer", "name", "value") if path else columns)
