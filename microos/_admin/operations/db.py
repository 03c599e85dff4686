"""Operations for querying and modifying records in the databases that nodes serve."""

from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from msgspec import Meta, Struct

import microos.db
from microos._admin.cluster_view import (
    CallRates,
    ClusterView,
    HealthLevel,
    Period,
    rates_of,
)
from microos._admin.masking import declared_masks, protect_secrets, value_type
from microos._admin.output import if_empty, json_text, table, value_only
from microos._admin.parameters import PAGE_SIZE, CliSyntax, Json, Ttl, Version, parse_label
from microos._admin.registry import GROUPS, AdminCaller, http_operation, operation
from microos._base import limits
from microos._base.encoding.json_text import RepeatedKeyError, decode_json
from microos._node.internals import features_of
from microos.errors import MicroosError

if TYPE_CHECKING:
    from microos._node.node import Node
    from microos.db._table import Table

GROUPS["db"] = "Query and modify records in the cluster's databases."


def _parse_condition(text: str) -> tuple[str, Any]:
    """Parse FIELD=VALUE. If the value isn't valid JSON, it is treated as a string."""
    field, value = parse_label(text)
    try:
        return field, decode_json(value.encode())
    except RepeatedKeyError:
        raise
    except msgspec.DecodeError:
        return field, value


Name = Annotated[str, Meta(max_length=limits.SERVICE_NAME_LENGTH), CliSyntax(complete="databases")]
DatabaseName = Annotated[Name, Meta(min_length=1)]
TableName = Annotated[DatabaseName, CliSyntax(complete="tables")]
RecordId = Annotated[str, Meta(min_length=1)]
Conditions = Annotated[Mapping[str, Any], CliSyntax(metavar="FIELD=VALUE", parse=_parse_condition)]


class TableDescription(Struct):
    table: str
    fields: Mapping[str, str]


class RecordCount(Struct):
    table: str
    count: int


class RecordWritten(Struct):
    id: str
    version: int


class RecordDeleted(Struct):
    id: str


class DatabaseDeregistered(Struct):
    database: str
    table: str = ""


class OutboxAdopted(Struct):
    outbox: str


@operation("db", scope="microos:db:read", command=None, show=table("database kind node health"))
async def databases(node: Node) -> "list[microos.db.ServedBy]":
    """List all databases with the nodes that serve them."""
    return list(node.db.all())


@operation(
    "db.tables",
    scope="microos:db:read",
    http="GET /databases/{database}",
    resource="db",
    command=None,
    show=table("table fields", fields=lambda row: list(map(":".join, row["fields"].items()))),
)
async def tables(node: Node, database: DatabaseName, *, timeout: float) -> list[TableDescription]:
    """List the tables of a database with their indexed fields."""
    fields = await node.db.tables(database, timeout=timeout)
    return [TableDescription(name, fields[name]) for name in sorted(fields)]


@operation(
    "db.read",
    scope="microos:db:read",
    http="GET /databases/{database}/{table}/{id:path}",
    show=value_only,
    not_found=if_empty("record {id!r} not found in table {table!r}"),
    is_traffic=True,
)
async def read(
    node: Node,
    database: DatabaseName,
    table: TableName,
    id: RecordId,
    *,
    timeout: float,
    caller: AdminCaller,
) -> "microos.db.Record[Any] | None":
    """Print a record as JSON.

    With --json, the output includes the record's version and timestamps. The exit code is 1 if the
    record doesn't exist.

    Example:
        microos db read shop orders o-1
    """
    handle = node.db.table(table, value_type(caller), database=database)
    record = await handle.read(id, timeout=timeout)
    return None if record is None else _masked(record, database, table, caller)


def _masked(
    record: microos.db.Record[Any], database: str, table: str, caller: AdminCaller
) -> "microos.db.Record[Any]":
    value = declared_masks(caller).table(database, table, record.value)
    return msgspec.structs.replace(record, value=value)


@operation(
    "db.search",
    scope="microos:db:read",
    show=lambda record, _: [f"{record['id']} {json_text(record['value'])}"],
)
async def search(
    node: Node,
    database: DatabaseName,
    table: TableName,
    where: Conditions = {},
    *,
    order_by: Annotated[str, CliSyntax(metavar="FIELD")] = "",
    reverse: bool = False,
    limit: Annotated[int, Meta(ge=1)] = 10,
    timeout: float,
    caller: AdminCaller,
) -> "AsyncIterator[microos.db.Record[Any]]":
    """Print the records that match all conditions.

    A FIELD may have the suffix __in, __prefix, __lt, __lte, __gt or __gte. Enclose numeric strings
    in double quotes.

    Args:
        order_by: Sort by this field. Default: the record ID.
        reverse: Sort in descending order.
        limit: The maximum number of records to print.

    Examples:
        microos db search shop orders customer=ann total__gte=10
        microos db search shop orders 'customer__in=["ann", "bob"]'
        microos db search shop orders 'zip="1010"' --order-by total
    """
    handle = _open_table(node, database, table, value_type(caller))

    # `limit` may exceed the size of a page. An empty cursor starts at the first record.
    remaining = limit
    after = ""
    while remaining > 0:
        size = min(remaining, limits.DB_PAGE_MAX)
        page = await handle.search(
            order_by=order_by, reverse=reverse, limit=size, after=after, timeout=timeout, **where
        )
        for record in page:
            yield _masked(record, database, table, caller)
        remaining -= len(page)
        after = page.next
        if not after:  # That was the last page.
            return


@operation("db.count", scope="microos:db:read", show="{count}")
async def count(
    node: Node, database: DatabaseName, table: TableName, where: Conditions = {}, *, timeout: float
) -> RecordCount:
    """Count the records that match all conditions.

    Conditions have the same syntax as in `microos db search`.

    Example:
        microos db count shop orders customer=ann
    """
    handle = _open_table(node, database, table)
    return RecordCount(table, await handle.count(timeout=timeout, **where))


@operation(
    "db.put",
    scope="microos:db:write",
    http="PUT /databases/{database}/{table}/{id:path}",
    show="{table} {id} is at version {version}",
    encodes=("value", "json"),
    is_traffic=True,
)
async def put(
    node: Node,
    database: DatabaseName,
    table: TableName,
    id: RecordId,
    value: Json,
    *,
    ttl: Ttl | None = None,
    if_version: Version | None = None,
    timeout: float,
    caller: AdminCaller,
) -> RecordWritten:
    """Create or replace a record.

    VALUE is JSON. An application must already have created the table.

    Args:
        ttl: Delete the record after this duration. Default: never.
        if_version: Write only if the record is at this version; 0 means that it must not exist.

    Example:
        microos db put shop orders o-1 '{"customer": "ann", "total": 12}'
    """
    await protect_secrets(
        caller,
        value,
        lambda hint: node.db.table(table, hint, database=database).read(id, timeout=timeout),
        lambda record: record and _masked(record, database, table, caller),
    )
    handle = node.db.table(table, database=database)
    version = await handle.put(id, value, if_version=if_version, ttl=ttl, timeout=timeout)
    return RecordWritten(id, version)


@operation(
    "db.delete",
    scope="microos:db:write",
    http="DELETE /databases/{database}/{table}/{id:path}",
    confirm="record {id} will be deleted from {table}",
    show="{table} {id} deleted",
    is_traffic=True,
)
async def delete(
    node: Node,
    database: DatabaseName,
    table: TableName,
    id: RecordId,
    *,
    if_version: Version | None = None,
    timeout: float,
) -> RecordDeleted:
    """Delete a record.

    Deleting a record that doesn't exist isn't an error.

    Args:
        if_version: Delete only if the record is at this version; 0 means that it must not exist.
    """
    await node.db.table(table, database=database).delete(id, if_version=if_version, timeout=timeout)
    return RecordDeleted(id)


def _lost_thing(arguments: Mapping[str, Any]) -> str:
    database = f"database {arguments['database']}"
    return f"table {arguments['table']} of {database}" if arguments.get("table") else database


@operation(
    "db.deregister",
    scope="microos:db:write",
    confirm=lambda arguments: f"the name of {_lost_thing(arguments)} will be released for reuse",
    show=lambda _, arguments: [f"{_lost_thing(arguments)} deregistered"],
)
async def deregister(
    node: Node, database: DatabaseName, *, table: Name = "", timeout: float
) -> DatabaseDeregistered:
    """Release the name of a database or a table that has been lost.

    The cluster binds each name to one database, and rejects attempts to serve a different database
    under the same name. This command removes the binding, so that the name DATABASE can be reused.
    If you have the scope `microos:monitor:write`, it also stops listing the database as down.

    Args:
        table: Release only this table, which has been dropped. Its next use creates it again.
    """
    await node.db.deregister(database, table=table, timeout=timeout)
    if table:
        return DatabaseDeregistered(database, table)
    with suppress(MicroosError):  # It isn't listed, or else `doctor` says how to forget it.
        await node.monitor.forget_service(f"db.{database}", timeout=timeout)
    return DatabaseDeregistered(database)


@operation(
    "db.adopt",
    scope="microos:db:write",
    confirm="this cluster will take the rows of the outbox {outbox} from its current owner",
    show="outbox {outbox} adopted",
)
async def adopt(
    node: Node,
    outbox: Annotated[str, Meta(min_length=1, max_length=limits.SERVICE_NAME_LENGTH)],
    *,
    timeout: float,
) -> OutboxAdopted:
    """Make this cluster the one that relays an outbox table.

    The previous owner stops relaying the table, and this cluster gets all of its rows, including
    those that are already waiting. `microos doctor` gives the name OUTBOX. A process that has
    opened the table must be running.
    """
    await features_of(node).outbox_owners.adopt(outbox, timeout)
    return OutboxAdopted(outbox)


class DatabaseTraffic(CallRates):
    name: str
    kind: str
    health: HealthLevel
    nodes: "list[microos.db.ServedBy]"


@http_operation("db.traffic", "GET /databases", scope="microos:db:read", resource="db")
async def list_traffic(
    node: Node, span: Period = 900, *, caller: AdminCaller
) -> list[DatabaseTraffic]:
    """Return the health and traffic of every database."""
    cluster = await ClusterView.with_traffic(caller, span)
    servers = node.db.all()
    rows = []
    for name in sorted({each.database for each in servers}):
        nodes = [each for each in servers if each.database == name]
        rates = rates_of(cluster.traffic.of_service(f"db.{name}"))
        health = cluster.health(f"db.{name}")
        rows.append(DatabaseTraffic(*rates, name, nodes[0].kind, health, nodes))
    return rows


class RecordPage(Struct):
    records: "list[microos.db.Record[Any]]"
    next: str
    """The `after` value for the next page, or an empty string if this is the last page."""


@http_operation(
    "db.page", "GET /databases/{database}/{table}", scope="microos:db:read", resource="db.search"
)
async def read_page(
    node: Node,
    database: DatabaseName,
    table: TableName,
    after: str = "",
    *,
    timeout: float,
    caller: AdminCaller,
) -> RecordPage:
    """Return up to 50 records from a table, ordered by ID."""
    handle = node.db.table(table, value_type(caller), database=database)
    page = await handle.search(limit=PAGE_SIZE, after=after, timeout=timeout)
    return RecordPage([_masked(each, database, table, caller) for each in page], page.next)


def _open_table(node: Node, database: str, table: str, type: Any = Any) -> Table[Any]:
    """Return a handle whose searches find the same records as the application's."""
    from microos.db._table import with_declared_defaults  # The CLI starts without importing trio.

    return with_declared_defaults(node.db.table(table, type, database=database))
