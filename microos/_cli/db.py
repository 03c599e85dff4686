"""`microos db`: read, search and change the records of databases."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from microos._cli import completion
from microos._cli.verb import (
    Seconds,
    Target,
    click,
    if_version_option,
    label_type,
    name_type,
    node_options,
    parse_json,
    print_data,
)


def condition_type(text: str) -> tuple[str, Any]:
    """Accept FIELD=VALUE. The value is JSON, or else a text."""
    field, value = label_type(text)
    try:
        return field, msgspec.json.decode(value)
    except msgspec.DecodeError:
        return field, value


@click.group()
def db() -> None:
    """Read, search and change the records of databases that nodes serve."""


@db.command("list")
@click.argument("database", default="", shell_complete=completion.databases)
@node_options
def db_list(target: Target, database: str) -> None:
    """List all databases with the nodes that serve them, or the tables of DATABASE."""
    found = target.ask("db", database=database)
    if database and not target.as_json:
        for row in found:
            row["fields"] = " ".join(f"{name}:{kind}" for name, kind in row["fields"].items())
    columns = ("table", "fields") if database else ("database", "kind", "node", "health")
    target.show_table(found, columns)


@db.command("read")
@click.argument("database", type=name_type, shell_complete=completion.databases)
@click.argument("table", type=name_type, shell_complete=completion.tables)
@click.argument("id", type=name_type)
@node_options
def db_read(target: Target, database: str, table: str, id: str) -> None:
    """Print the record ID of TABLE as JSON, or nothing if there is none.

    With --json its version and times are printed as well.

    \b
    Example:
      microos db read shop orders o-1
    """
    found = target.ask("db.read", database=database, table=table, id=id)
    if target.as_json:
        print_data(found)
    elif found is not None:
        print_data(found["value"])


@db.command("search")
@click.argument("database", type=name_type, shell_complete=completion.databases)
@click.argument("table", type=name_type, shell_complete=completion.tables)
@click.argument("conditions", metavar="[FIELD=VALUE]...", type=condition_type, nargs=-1)
@click.option("--order-by", metavar="FIELD", default="", help="Sort by this field. Default: by id.")
@click.option("--reverse", is_flag=True, help="Print the largest values first.")
@click.option(
    "--limit",
    type=click.IntRange(min=1),
    default=10,
    show_default=True,
    help="Print at most this many.",
)
@node_options
def db_search(
    target: Target,
    database: str,
    table: str,
    conditions: Sequence[tuple[str, Any]],
    **query: Any,
) -> None:
    """Print the ids and records of TABLE that fulfil all conditions.

    A FIELD may end with __in, __prefix, __lt, __lte, __gt or __gte. A text that looks like a number
    needs double quotes.

    \b
    Examples:
      microos db search shop orders customer=ann total__gte=10 --order-by total
      microos db search shop orders 'customer__in=["ann", "bob"]' 'zip="1010"'
    """
    query |= {"database": database, "table": table, "where": dict(conditions)}
    with target.client() as client, client.stream("db.search", **query) as records:
        for found in records:
            if target.as_json:
                print_data(found)
            else:
                click.echo(f"{found['id']} {msgspec.json.encode(found['value']).decode()}")


@db.command("count")
@click.argument("database", type=name_type, shell_complete=completion.databases)
@click.argument("table", type=name_type, shell_complete=completion.tables)
@click.argument("conditions", metavar="[FIELD=VALUE]...", type=condition_type, nargs=-1)
@node_options
def db_count(
    target: Target, database: str, table: str, conditions: Sequence[tuple[str, Any]]
) -> None:
    """Print the number of records of TABLE that fulfil all conditions, as in `microos db search`.

    \b
    Example:
      microos db count shop orders customer=ann
    """
    found = target.ask("db.count", database=database, table=table, where=dict(conditions))
    target.show(found, str(found["count"]))


@db.command("put")
@click.argument("database", type=name_type, shell_complete=completion.databases)
@click.argument("table", type=name_type, shell_complete=completion.tables)
@click.argument("id", type=name_type)
@click.argument("value")
@click.option(
    "--ttl",
    metavar="SECONDS",
    type=Seconds(min=0.0, max=1e9, min_open=True),
    help="Lifetime of the record. Default: until it is deleted.",
)
@if_version_option("record", bits=63)
@node_options
def db_put(
    target: Target,
    database: str,
    table: str,
    id: str,
    value: str,
    ttl: float | None,
    if_version: int | None,
) -> None:
    """Write VALUE, which is JSON, as the record ID of TABLE. A program must have created the table.

    \b
    Example:
      microos db put shop orders o-1 '{"customer": "ann", "total": 12}'
    """
    found = target.ask(
        "db.put",
        database=database,
        table=table,
        id=id,
        value=parse_json("VALUE", value),
        ttl=ttl,
        if_version=if_version,
    )
    target.show(found, f"{table} {id} is at version {found['version']}")


@db.command("delete")
@click.argument("database", type=name_type, shell_complete=completion.databases)
@click.argument("table", type=name_type, shell_complete=completion.tables)
@click.argument("id", type=name_type)
@if_version_option("record", bits=63)
@node_options
def db_delete(target: Target, database: str, table: str, id: str, if_version: int | None) -> None:
    """Delete the record ID of TABLE, whether or not it exists."""
    found = target.ask("db.delete", database=database, table=table, id=id, if_version=if_version)
    target.show(found, f"{table} {id} is deleted")


@db.command("forget")
@click.argument("database", type=name_type, shell_complete=completion.databases)
@node_options
def db_forget(target: Target, database: str) -> None:
    """Let nodes serve another database as DATABASE, because the present one is gone for good."""
    target.ask("db.forget", database=database)
    target.show({"database": database}, f"{database} can be another database now")
