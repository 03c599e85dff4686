"""A table: records of one type, by id.

    orders = node.db.table("orders", Order, database="shop")
    await orders.create("o-1", Order(customer="ann", total=12))
    found = await orders.search(customer="ann", total__gte=10, order_by="total")

The handle encodes records as JSON, and sends its calls to a node that serves the database.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from datetime import date, datetime
from enum import Enum
from types import MappingProxyType
from typing import Any, Generic, TypeVar
from uuid import UUID

import msgspec

from microos._base import limits
from microos._base.arguments import require_seconds, require_str
from microos._base.codec import Decoder, type_name
from microos._base.handle import Handle, any_thread, in_caller, in_node
from microos._values import UNTYPED, Codec, InvalidValueError, codec_of
from microos._values.shapes import Shape, members_of
from microos.db._backend import NEVER, FieldKind, StoredRow
from microos.db._messages import NAME, Mode, SearchRequest, SearchResponse, TableSchema
from microos.errors import LimitError, RejectedError
from microos.event._events import Events
from microos.event._record import EventRecord
from microos.event._topic import check_publishable
from microos.kv._iterators import Scan

T = TypeVar("T")

Call = Callable[..., Any]
"""Calls an endpoint of the database: (function, decoder of the result, arguments, timeout)."""

_row: Decoder[StoredRow | None] = Decoder(StoredRow | None)
_integer: Decoder[int] = Decoder(int)
_nothing: Decoder[None] = Decoder(None)
_found: Decoder[SearchResponse] = Decoder(SearchResponse)


class Record(msgspec.Struct, Generic[T], frozen=True):
    """A value with its id, version and times [s since 1970]."""

    id: str
    value: T
    version: int
    """Increases with each write."""
    created: float
    updated: float
    expires: float | None
    """None: it stays until it is deleted."""


class Page(list[Record[T]]):
    """The records that a search has returned."""

    next: str = ""
    """Pass it as `after` to get the next page. Empty if there are no more records."""
    unreadable: Mapping[str, RejectedError] = MappingProxyType({})
    """The errors of selected records that are not of the table's type, by id. The list lacks these
    records."""


class Table(Handle, Generic[T]):
    """A handle to a table. Made by `node.db.table`."""

    def __init__(self, name: str, type: Any, call: Call, events: Events) -> None:
        require_str("the name of a table", name)
        if not _is_name(name):
            raise ValueError(
                f"the name of a table has 1 to {limits.DB_NAME_LENGTH} letters, digits and "
                f"underscores, and begins with a letter; found {name!r}"
            )
        self.name = name
        """The name of the table."""
        self._call = call
        self._events = events
        self._codec: Codec[T] = codec_of(type, f"table {name!r}")
        records = members_of(self._codec.shape)
        self._keys = {field.name: key for each in records for key, field in each.fields.items()}
        self._keys |= {key: key for key in self._keys.values()}
        """Searches accept both the attribute name of a field and its alias."""
        self._schema = TableSchema(name, None if type is Any else fields_of(self._codec))

    # Reading.

    @in_caller
    async def read(self, id: str, *, timeout: float | None = None) -> Record[T] | None:
        """Return a record, or None if there is none.

        Args:
            id: 1 to 255 characters.
            timeout: Default: the node's `rpc.timeout` [s].

        Raises:
            NoMemberError: No node serves the database.
            UnavailableError: The database does not answer.
            RejectedError: The stored record is not of this table's type.
        """
        row = await in_node(self._call("read", _row, (self._schema, _check_id(id)), timeout))
        return None if row is None else self._record(row)

    @in_caller
    async def search(
        self,
        *,
        order_by: str = "",
        reverse: bool = False,
        limit: int = 10,
        after: str = "",
        timeout: float | None = None,
        **where: Any,
    ) -> Page[T]:
        """Return the records that fulfil all conditions.

            await orders.search(customer="ann", placed__gte=monday, order_by="placed", limit=50)

        | condition | true if the field |
        |---|---|
        | `customer="ann"` | has this value; None: has no value |
        | `customer__in=["ann", "bob"]` | has one of up to 100 values |
        | `customer__prefix="an"` | is a text that begins so |
        | `total__lt=5`, `__lte`, `__gt`, `__gte` | is less, at most, greater, at least |

        The fields are those of the table's type that contain a text, a number, a boolean or a time,
        by their names or aliases. All are indexed. Only the first 255 characters of a text are.
        For a field with the name of another argument, such as `limit`, write `limit__in=[5]`.

        Args:
            order_by: Sort by this field, then by id. Records without a value in it are left out.
                Default: by id. Some databases cannot do that, and use another fixed order.
            reverse: Return the largest values first.
            limit: Most records to return, 1 to 100. There may be fewer if they are long.
            after: The `next` of the page before. All pages together have each record once that
                existed all the time and did not change its place.

        Raises:
            RejectedError: A field is not indexed, or a value does not fit it.
            NoMemberError, UnavailableError: As `read`.
        """
        search = SearchRequest(self._conditions(where), self._key(order_by), reverse, after, limit)
        found = await in_node(self._call("search", _found, (self._schema, search), timeout))
        page, unreadable = Page[T](), dict[str, RejectedError]()
        for row in found.rows:
            try:
                page.append(self._record(row))
            except RejectedError as error:
                unreadable[row.id] = error
        page.next, page.unreadable = found.next, unreadable
        return page

    @any_thread
    def scan(
        self,
        *,
        order_by: str = "",
        reverse: bool = False,
        timeout: float | None = None,
        **where: Any,
    ) -> Scan[str, T]:
        """Return an async iterator over (id, value) of all records that `search` would find.

        If some are not of the table's type, it raises a `RejectedError` after the others.
        """
        conditions = self._conditions(where)

        async def read_page(after: bytes) -> tuple[list[tuple[str, StoredRow]], bytes, bool]:
            search = SearchRequest(
                conditions, self._key(order_by), reverse, after.decode(), limits.DB_PAGE_MAX
            )
            found = await self._call("search", _found, (self._schema, search), timeout)
            return [(row.id, row) for row in found.rows], found.next.encode(), not found.next

        return Scan(read_page, b"", lambda _, row: self._record(row).value, defers_errors=True)

    @in_caller
    async def count(self, *, timeout: float | None = None, **where: Any) -> int:
        """Return the number of records that fulfil the conditions of a `search`."""
        arguments = (self._schema, self._conditions(where))
        count: int = await in_node(self._call("count", _integer, arguments, timeout))
        return count

    # Writing.

    @in_caller
    async def create(
        self,
        id: str,
        value: T,
        *,
        ttl: float | None = None,
        publish: Mapping[str, Any] | None = None,
        timeout: float | None = None,
    ) -> int:
        """Write a new record; return its version.

        Args:
            id: 1 to 255 characters.
            value: At most 1 MiB as JSON.
            ttl: Lifetime of the record [s]. Default: until it is deleted.
            publish: Events by topic, such as `{"order.placed": order}`. The database commits them
                together with the record. So they are published soon, if and only if it is written.
                Their key is the id of the record. Needs a database with transactions.
            timeout: Default: the node's `rpc.timeout` [s].

        Raises:
            ConflictError: It exists already (`exists`).
            NoMemberError, UnavailableError: Nothing was written.
            UncertainError: It may have been written.
            TypeError: The value is not of the table's type.
        """
        return await self._write("create", id, value, None, ttl, publish, timeout)

    @in_caller
    async def update(
        self,
        id: str,
        value: T,
        *,
        if_version: int | None = None,
        ttl: float | None = None,
        publish: Mapping[str, Any] | None = None,
        timeout: float | None = None,
    ) -> int:
        """Replace a record; return its new version. Arguments and errors are those of `put`.

        Raises:
            ConflictError: There is no such record (`absent`), or it has another version.
        """
        return await self._write("update", id, value, if_version, ttl, publish, timeout)

    @in_caller
    async def put(
        self,
        id: str,
        value: T,
        *,
        if_version: int | None = None,
        ttl: float | None = None,
        publish: Mapping[str, Any] | None = None,
        timeout: float | None = None,
    ) -> int:
        """Write a record, whether or not it exists; return its new version.

        Args:
            if_version: Write only if the record has this version, or with 0 if there is none. To
                change a record safely, read it, write it with its version, and repeat both after a
                `ConflictError`.
            ttl: Lifetime of the record [s]. Default: until it is deleted.
            publish: Events by topic, as for `create`.

        Raises:
            ConflictError: The record has another version (`version`), or none (`absent`).
            NoMemberError, UnavailableError, UncertainError, TypeError: As `create`.
        """
        return await self._write("put", id, value, if_version, ttl, publish, timeout)

    async def delete(
        self, id: str, *, if_version: int | None = None, timeout: float | None = None
    ) -> None:
        """Delete a record, whether or not it exists.

        Raises:
            ConflictError: It does not have the version `if_version`.
            NoMemberError, UnavailableError, UncertainError: As `create`.
        """
        await self._call("delete", _nothing, (self._schema, _check_id(id), if_version), timeout)

    async def _write(
        self,
        mode: Mode,
        id: str,
        value: T,
        if_version: int | None,
        ttl: float | None,
        publish: Mapping[str, Any] | None,
        timeout: float | None,
    ) -> int:
        if ttl is not None:
            require_seconds("ttl", ttl)
            if not ttl > 0.0:
                raise ValueError(f"table {self.name!r}: ttl must be above 0 s, found {ttl}")
        data = self._encoded(id, value)
        events = [self._event(topic, each, id) for topic, each in (publish or {}).items()]
        arguments = (self._schema, _check_id(id), data, mode, if_version, ttl, events)
        version: int = await in_node(self._call("write", _integer, arguments, timeout))
        return version

    def _event(self, topic: str, value: Any, id: str) -> EventRecord:
        check_publishable(topic)
        self._events._require_write(topic)
        return self._events._record(topic, value, id, "", {}, "")

    # Encoding.

    def _key(self, name: str) -> str:
        """Return the name of a field in JSON records. An operator may follow it."""
        field, separator, operator = (name, "", "") if name in self._keys else name.rpartition("__")
        return self._keys.get(field, field) + separator + operator

    def _conditions(self, where: Mapping[str, Any]) -> dict[str, Any]:
        """Return the values of search conditions in the form that they have in JSON records."""
        return {
            self._key(name): msgspec.json.decode(UNTYPED.render(v, name))
            for name, v in where.items()
        }

    def _encoded(self, id: str, value: T) -> str:
        """Return a value as JSON, after checking that this table can read it."""
        data = self._codec.encode(value, f"table {self.name!r}, record {id!r}", "json")
        if len(data) > limits.DB_DATA_MAX:
            raise LimitError(
                f"table {self.name!r}, record {id!r}: it has {len(data)} bytes as JSON, and at "
                f"most {limits.DB_DATA_MAX} are allowed; split it over several records"
            )
        return data.decode()

    def _record(self, row: StoredRow) -> Record[T]:
        try:
            value = self._codec.decode(row.data.encode(), "json")
        except InvalidValueError as error:
            raise RejectedError(
                f"table {self.name!r}, record {row.id!r}: it is not a valid "
                f"{type_name(self._codec.hint)}: {error}; use the type it was written with, and "
                "give later fields a default"
            ) from error
        expires = None if row.expires == NEVER else row.expires / 1e6
        return Record(row.id, value, row.version, row.created / 1e6, row.version / 1e6, expires)


def _check_id(id: str) -> str:
    require_str("the id of a record", id)
    if not 0 < len(id) <= limits.DB_STRING_LENGTH or "\0" in id:
        raise ValueError(
            f"the id of a record has 1 to {limits.DB_STRING_LENGTH} characters and no zero character, "
            f"found {id!r}"
        )
    return id


def _is_name(name: str) -> bool:
    return re.match(NAME, name) is not None and len(name) <= limits.DB_NAME_LENGTH


def fields_of(codec: Codec[Any]) -> dict[str, FieldKind]:
    """Return the fields of a type by which records can be found, by their names in JSON."""
    fields: dict[str, FieldKind] = {}
    match members_of(codec.shape):
        case [Shape(kind="record") as record]:
            for key, field in record.fields.items():
                match list({kind for each in members_of(field.shape) for kind in _kinds_of(each)}):
                    case [str() as kind] if _is_name(key):
                        fields[key] = kind
    return fields


def _kinds_of(shape: Shape) -> Iterator[FieldKind | None]:
    """Yield the kinds of a type's values, or None for those that cannot be indexed."""
    classes = [shape.cls]
    if shape.kind == "custom":  # Such as AwareDatetime, EmailStr or HttpUrl.
        from microos._values.pydantic_support import json_format

        classes = [_CLASSES_OF_FORMATS.get(json_format(shape), object)]
    elif issubclass(shape.cls, Enum):
        classes = [type(member.value) for member in shape.cls]
    for cls in classes:
        yield next((kind for base, kind in _KINDS.items() if issubclass(cls, base)), None)


_KINDS: Mapping[type, FieldKind] = {
    bool: "boolean",
    int: "integer",
    float: "float",
    datetime: "time",
    **dict.fromkeys((str, date, UUID), "text"),
}
_CLASSES_OF_FORMATS: Mapping[str, type] = {
    "boolean": bool,
    "integer": int,
    "number": float,
    "date-time": datetime,
    **dict.fromkeys(("string", "date", "email", "uri", "path", "ipv4", "ipv6"), str),
    **dict.fromkeys(("uuid", "uuid1", "uuid4", "uuid7"), UUID),
}
"""The JSON Schema formats that can be indexed. `password` is deliberately absent."""
