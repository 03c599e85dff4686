"""Table handles, which read and write typed records by ID.

    orders = node.db.table("orders", Order, database="shop")
    await orders.create("o-1", Order(customer="ann", total=12))
    page = await orders.search(customer="ann", total__gte=10, order_by="total")

A handle encodes records as JSON and sends each request to a node that serves the database.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import date, datetime
from enum import Enum
from functools import lru_cache
from types import MappingProxyType
from typing import Any
from uuid import UUID

import msgspec

from microos._base import limits
from microos._base.encoding.codec import Decoder, type_name
from microos._base.failures.excerpts import quoted
from microos._base.python.arguments import require_seconds, require_str
from microos._base.values import Codec, InvalidValueError, storage_codec_of
from microos._base.values.shapes import Shape, members_of
from microos._kernel.execution.handle import Handle, any_thread, in_caller
from microos.db._backends.backend import NEVER, FieldKind, StoredRow
from microos.db._records.defaults import declared_defaults, default_of, json_value
from microos.db._records.messages import (
    HAS_UNKNOWN_FIELDS,
    NAME,
    FieldDefault,
    SearchRequest,
    SearchResponse,
    TableDefinition,
    WriteMode,
)
from microos.errors import ConflictError, LimitError, OverloadedError, RejectedError
from microos.event._events import Events
from microos.event._record import EventRecord
from microos.event._topic import check_publishable
from microos.event._topic_handle import outbox_record
from microos.kv._iterators import Scan

Call = Callable[..., Any]
"""Calls a database endpoint, given its name, a result decoder, the arguments and a timeout."""

UPDATE_ATTEMPTS = 100
"""How often an update that keeps unknown fields may lose the race against other writes."""

_row: Decoder[StoredRow | None] = Decoder(StoredRow | None)
_integer: Decoder[int] = Decoder(int)
_none: Decoder[None] = Decoder(None)
_search_response: Decoder[SearchResponse] = Decoder(SearchResponse)


class Record[T](msgspec.Struct, frozen=True):
    """A value that was read from a table, along with its ID, version and timestamps.

    Example:
        >>> await node.db.serve("shop", "sqlite://")
        >>> stock = node.db.table("stock", int, database="shop")
        >>> version = await stock.put("book", 3)
        >>> record = await stock.read("book")
        >>> record.id, record.value, record.version == version, record.expires
        ('book', 3, True, None)
    """

    id: str
    """The primary key."""
    value: T
    """The decoded value."""
    version: int
    """A number that increases with every write. Pass it as `if_version` for a conditional write."""
    created: float
    """When the record was created, in Unix time."""
    updated: float
    """When the record was last written, in Unix time."""
    expires: float | None
    """When the record expires, in Unix time, or None if it has no TTL."""


class Page[T](list[Record[T]]):
    """One page of search results: a list of `Record` objects with a cursor for the next page.

    Example:
        >>> await node.db.serve("shop", "sqlite://")
        >>> stock = node.db.table("stock", int, database="shop")
        >>> for item in ("book", "mug", "pen"):
        ...     version = await stock.put(item, 3)
        >>> page = await stock.search(limit=2)
        >>> [record.id for record in page]
        ['book', 'mug']
        >>> [record.id for record in await stock.search(limit=2, after=page.next)]
        ['pen']
    """

    next: str = ""
    """The cursor to pass as `after` to get the next page, or an empty string on the last page."""
    unreadable: Mapping[str, RejectedError] = MappingProxyType({})
    """The errors for matching records that couldn't be decoded as the table's type, keyed by ID.

    These records are omitted from the page.
    """


class Table[T](Handle):
    """A handle to a database table whose records all have the same type.

    Don't instantiate this class; call `Databases.table`. Reads can be cancelled without side
    effects, but a cancelled write may still be applied.

    Example:
        >>> from dataclasses import dataclass
        >>> @dataclass
        ... class Order:
        ...     customer: str
        ...     cents: int
        >>> await node.db.serve("shop", "sqlite://")
        >>> orders = node.db.table("orders", Order, database="shop")
        >>> version = await orders.create("o-1", Order("ann", 995))
        >>> [record.value for record in await orders.search(customer="ann", cents__gte=500)]
        [Order(customer='ann', cents=995)]
    """

    def __init__(self, name: str, type: Any, call: Call, events: Events) -> None:
        require_str("table name", name)
        if not _is_name(name):
            raise ValueError(
                f"invalid table name {quoted(name)}: "
                "must start with a letter, contain only letters, "
                f"digits and underscores, and be at most {limits.DB_NAME_LENGTH} characters long"
            )
        self.name: str = name
        """The name of the table."""
        self._call = call
        self._events = events
        self._codec: Codec[T] = storage_codec_of(type, f"table {name!r}")
        self._keys = _json_keys(self._codec)
        """Maps field names and aliases to JSON keys, so that searches accept either."""
        fields = None if self._codec.hint is Any else indexable_fields(self._codec)
        defaults = declared_defaults(members_of(self._codec.shape)[0], fields) if fields else ""
        self._schema = TableDefinition(name, fields, defaults)
        self._uses_declared_defaults = False

    # Reading.

    @in_caller
    async def read(self, id: str, *, timeout: float | None = None) -> Record[T] | None:
        """Return the record with the given ID, or None if it doesn't exist.

        Args:
            id: The primary key, 1 to 255 characters long.
            timeout: Seconds to wait for the response. Defaults to the `rpc.timeout` setting.

        Raises:
            NoMemberError: If no node serves the database.
            UnavailableError: If the database is unreachable, or the table has been dropped.
            RejectedError: If the stored record is not of this table's type.
        """
        row = await self._call("read", _row, (self._schema, _check_id(id)), timeout)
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
        """Return a page of the records that match all of the given conditions.

        | Condition | Matches if the field |
        |---|---|
        | `customer="ann"` | equals the value, or is null if you pass None |
        | `customer__in=["ann", "bob"]` | equals one of up to 100 values |
        | `customer__prefix="an"` | is a string with this prefix |
        | `total__lt=5`, `__lte`, `__gt`, `__gte` | is <, <=, > or >= the value |

        Every string, number, boolean and datetime field of the table's type is indexed, except for
        `Decimal` fields, and you can refer to a field by its name or alias. Only the first 255
        characters of a string are indexed. To filter on a field whose name clashes with a parameter
        of this method, use an operator suffix, as in `limit__in=[5]`. A record that lacks a field
        is matched and sorted by the field's default.

        Args:
            order_by: The field to sort by, with ties broken by ID. Records in which the field is
                null are omitted. By default, records are sorted by ID, or in another stable order
                if the database can't sort by ID.
            reverse: If true, sort in descending order.
            limit: The maximum page size, from 1 to 100. Defaults to 10. A page may contain fewer
                records if they are large.
            after: The `next` cursor of the previous page. A record is returned exactly once,
                provided that it exists throughout the pagination and its sort key doesn't change.
            timeout: Seconds to wait for the response. Defaults to the `rpc.timeout` setting.
            **where: The conditions, as described above.

        Raises:
            RejectedError: If a field isn't indexed, or a value has the wrong type for its field.
            NoMemberError, UnavailableError: As for `read`.
        """
        search = SearchRequest(
            where=self._conditions(where),
            order_by=self._key(order_by),
            reverse=reverse,
            after=after,
            limit=limit,
            defaults=self._defaults([*where, order_by]),
        )
        response = await self._call("search", _search_response, (self._schema, search), timeout)

        # One record of the wrong type must not hide the others, so its error is set aside.
        page = Page[T]()
        unreadable: dict[str, RejectedError] = {}
        for row in response.rows:
            try:
                page.append(self._record(row))
            except RejectedError as error:
                unreadable[row.id] = error
        page.next = response.next
        page.unreadable = unreadable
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
        """Return an async iterator over the `(id, value)` pairs of all matching records.

        If some records are not of the table's type, the iterator first yields all valid records and
        then raises `RejectedError`.

        Args:
            order_by: The field to sort by, as for `search`. Defaults to the ID.
            reverse: If true, sort in descending order.
            timeout: Seconds to wait for each page. Defaults to the `rpc.timeout` setting.
            **where: The conditions, as for `search`.
        """
        conditions = self._conditions(where)
        defaults = self._defaults([*where, order_by])

        async def read_page(after: bytes) -> tuple[list[tuple[str, StoredRow]], bytes, bool]:
            search = SearchRequest(
                conditions,
                self._key(order_by),
                reverse,
                after.decode(),
                limits.DB_PAGE_MAX,
                defaults,
            )
            response = await self._call("search", _search_response, (self._schema, search), timeout)
            is_last_page = not response.next
            return [(row.id, row) for row in response.rows], response.next.encode(), is_last_page

        return Scan(read_page, b"", lambda _, row: self._record(row).value, defers_errors=True)

    @in_caller
    async def count(self, *, timeout: float | None = None, **where: Any) -> int:
        """Return the number of records that match all of the given conditions.

        Args:
            timeout: Seconds to wait for the response. Defaults to the `rpc.timeout` setting.
            **where: The conditions, as for `search`.

        Raises:
            RejectedError, NoMemberError, UnavailableError: As for `search`.
        """
        arguments = (self._schema, self._conditions(where), self._defaults(where))
        count: int = await self._call("count", _integer, arguments, timeout)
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
        """Insert a new record and return its version.

        Args:
            id: The primary key, 1 to 255 characters long.
            value: A value of the table's type, at most 1 MiB when encoded as JSON.
            ttl: Seconds until the record expires. By default it never expires.
            publish: Events to publish through the transactional outbox, as a mapping from topics to
                values, such as `{"order.placed": order}`. The events are committed in the same
                transaction as the record, so they are published if and only if the write succeeds.
                The record's ID is used as the event key. This requires a database that supports
                transactions.
            timeout: Seconds to wait for the response. Defaults to the `rpc.timeout` setting.

        Raises:
            ConflictError: If the record already exists (reason `exists`).
            NoMemberError, UnavailableError: If the database is unreachable, so nothing was written.
            UncertainError: If the record may or may not have been written.
            LimitError: If `value` is too large.
            TypeError: If `value` is not of the table's type.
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
        """Replace an existing record and return its new version.

        Stored fields that the table's type doesn't declare, such as those of a newer release, are
        kept. If there are any, the record is read first, which requires `db.read`.

        Args:
            id: The primary key, 1 to 255 characters long.
            value: A value of the table's type, at most 1 MiB when encoded as JSON.
            if_version: If given, write only if the record still has this version.
            ttl: Seconds until the record expires. By default it never expires, and any previous
                TTL is cleared.
            publish: Events to commit together with the record, as for `create`.
            timeout: Seconds to wait for the response. Defaults to the `rpc.timeout` setting.

        Raises:
            ConflictError: If the record doesn't exist (reason `absent`) or has a different version
                (reason `version`).
            RejectedError: If the record has unknown fields, and is not of this table's type.
            OverloadedError: If other writes to such a record kept coming first.
            NoMemberError, UnavailableError, UncertainError, LimitError, TypeError: As for `create`.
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
        """Insert or replace a record, and return its new version.

        This replaces the whole record, including any fields that the table's type doesn't declare.
        To write back a record that you have read, use `update`.

        Args:
            id: The primary key, 1 to 255 characters long.
            value: A value of the table's type, at most 1 MiB when encoded as JSON.
            if_version: If given, write only if the record has this version. Pass 0 to write only if
                the record doesn't exist.
            ttl: Seconds until the record expires. By default it never expires, and any previous
                TTL is cleared.
            publish: Events to commit together with the record, as for `create`.
            timeout: Seconds to wait for the response. Defaults to the `rpc.timeout` setting.

        Raises:
            ConflictError: If you passed `if_version`, and the record has a different version
                (reason `version`) or doesn't exist (reason `absent`).
            NoMemberError, UnavailableError, UncertainError, LimitError, TypeError: As for `create`.

        Example:
            >>> await node.db.serve("shop", "sqlite://")
            >>> stock = node.db.table("stock", int, database="shop")
            >>> first = await stock.put("book", 3)
            >>> second = await stock.put("book", 2, if_version=first)
            >>> try:
            ...     await stock.put("book", 1, if_version=first)
            ... except microos.ConflictError as error:
            ...     print(error.reason)
            version
        """
        return await self._write("put", id, value, if_version, ttl, publish, timeout)

    @in_caller
    async def delete(
        self, id: str, *, if_version: int | None = None, timeout: float | None = None
    ) -> None:
        """Delete a record. Deleting a missing record succeeds unless you pass `if_version`.

        Args:
            id: The primary key, 1 to 255 characters long.
            if_version: If given, delete the record only if it has this version.
            timeout: Seconds to wait for the response. Defaults to the `rpc.timeout` setting.

        Raises:
            ConflictError: If the record's version doesn't match `if_version`.
            NoMemberError, UnavailableError, UncertainError: As for `create`.
        """
        await self._call("delete", _none, (self._schema, _check_id(id), if_version), timeout)

    async def _write(
        self,
        mode: WriteMode,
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
                raise ValueError(f"table {self.name!r}: ttl must be positive, got {ttl}")
        data = self._encode(id, value)
        events = [self._event(topic, each, id) for topic, each in (publish or {}).items()]

        async def send(data: str, if_version: int | None, skeleton: str = "") -> int:
            arguments = (self._schema, _check_id(id), data, mode, if_version, ttl, events, skeleton)
            version: int = await self._call("write", _integer, arguments, timeout)
            return version

        version = await send(data, if_version, _skeleton(self._codec) if mode == "update" else "")
        if version != HAS_UNKNOWN_FIELDS:
            return version

        # The serving node can tell that the record has fields that we don't know, but only we can
        # run the type's validators. So we add the fields here, and write unless it has changed.
        for _ in range(UPDATE_ATTEMPTS):
            row = await self._call("read", _row, (self._schema, id), timeout)
            if row is None:
                where = f"table {self.name!r}, record {id!r}"
                raise ConflictError(f"{where}: record not found", reason="absent")
            if if_version is not None:
                is_current = row.version == if_version  # If not, the write raises the conflict.
                return await send(self._merge(row, data) if is_current else data, if_version)
            try:
                return await send(self._merge(row, data), row.version)
            except ConflictError as error:
                if error.reason != "version":
                    raise
        raise OverloadedError(
            f"table {self.name!r}, record {id!r}: the update was aborted after repeated conflicts "
            "with concurrent writes; reduce contention on this record",
            reason="contention",
        )

    def _event(self, topic: str, value: Any, id: str) -> EventRecord:
        check_publishable(topic)
        return outbox_record(self._events.topic(topic), value, id, "", {}, "")

    # Encoding.

    def _key(self, name: str) -> str:
        """Translate a field name to its JSON key, keeping any operator suffix."""
        if name in self._keys:
            return self._keys[name]
        field, separator, operator = name.rpartition("__")
        return self._keys.get(field, field) + separator + operator

    def _conditions(self, where: Mapping[str, Any]) -> dict[str, Any]:
        """Convert search conditions to the keys and values that JSON records use."""
        return {self._key(name): json_value(value, name) for name, value in where.items()}

    def _defaults(self, names: Iterable[str]) -> dict[str, FieldDefault] | None:
        """Return the defaults of the fields that these conditions or sort orders refer to."""
        if self._uses_declared_defaults:
            return None
        fields = self._schema.fields or {}
        defaults = {}
        for name in map(self._key, names):
            key = name if name in fields else name.rpartition("__")[0]
            if key in fields:
                (record,) = members_of(self._codec.shape)
                if default := default_of(record, record.fields[key]):
                    defaults[key] = default
        return defaults

    def _encode(self, id: str, value: T) -> str:
        """Encode a value as JSON, checking that it can be decoded as the table's type."""
        data = self._codec.encode_marked(
            value, f"table {self.name!r}, record {id!r}", "json", limits.DB_DATA_MAX
        )
        return self._within_limit(id, data)

    def _merge(self, row: StoredRow, data: str) -> str:
        """Return an encoded value with the fields of `row` that the table's type doesn't know."""
        codec = self._codec
        try:
            stored = self._record(row).value
        except RejectedError as error:
            raise RejectedError(
                f"{error}. It was not updated, because that would erase fields that the type "
                "doesn't declare; to replace it regardless, use `put`"
            ) from error
        unknown = codec.unknown_fields(row.data.encode(), stored, "json")
        if unknown is None:
            return data
        encoded = data.encode()
        # The caller may have modified the original by now.
        value = codec.decode_marked(encoded, "json")
        return self._within_limit(row.id, codec.add_unknown_fields(unknown, value, encoded, "json"))

    def _within_limit(self, id: str, data: bytes) -> str:
        if len(data) > limits.DB_DATA_MAX:
            raise LimitError(
                f"table {self.name!r}, record {id!r}: the JSON-encoded value ({len(data)} bytes) "
                f"exceeds the limit of {limits.DB_DATA_MAX} bytes; split it across several records"
            )
        return data.decode()

    def _record(self, row: StoredRow) -> Record[T]:
        try:
            value = self._codec.decode_marked(row.data.encode(), "json")
        except InvalidValueError as error:
            raise RejectedError(
                f"table {self.name!r}, record {row.id!r}: the stored value is not a valid "
                f"{type_name(self._codec.hint)}: {error}; use a compatible record type and define "
                "defaults for new fields"
            ) from error
        expires = None if row.expires == NEVER else row.expires / 1e6
        return Record(row.id, value, row.version, row.created / 1e6, row.version / 1e6, expires)


def with_declared_defaults(table: Table[Any]) -> Table[Any]:
    """Make an untyped handle find the records that the application's searches do, and return it."""
    table._uses_declared_defaults = True
    return table


@lru_cache(1024)
def _skeleton(codec: Codec[Any]) -> str:
    """Return a type's skeleton as JSON, or an empty string if it can't have unknown fields."""
    return (
        msgspec.json.encode(codec.skeleton, order="deterministic").decode()
        if codec.skeleton
        else ""
    )


def _check_id(id: str) -> str:
    require_str("record ID", id)
    if not 0 < len(id) <= limits.DB_STRING_LENGTH or "\0" in id:
        raise ValueError(
            f"invalid record ID {quoted(id)}: "
            f"must be 1 to {limits.DB_STRING_LENGTH} characters long "
            "and must not contain NUL characters"
        )
    return id


def _is_name(name: str) -> bool:
    return re.match(NAME, name) is not None and len(name) <= limits.DB_NAME_LENGTH


def _json_keys(codec: Codec[Any]) -> dict[str, str]:
    """Map the name of each of a type's fields to its JSON key, and each JSON key to itself."""
    keys = {}
    for record in members_of(codec.shape):
        for key, field in record.fields.items():
            keys[field.name] = key
    return keys | {key: key for key in keys.values()}


def indexable_fields(codec: Codec[Any]) -> dict[str, FieldKind]:
    """Return the kinds of a type's indexable fields, by JSON key."""
    shapes = list(members_of(codec.shape))
    if len(shapes) != 1 or shapes[0].kind != "record":
        return {}
    fields: dict[str, FieldKind] = {}
    for key, field in shapes[0].fields.items():
        kinds = {kind for shape in members_of(field.shape) for kind in _field_kinds(shape)}
        # A column has one type, so all members of a union must be of the same kind.
        if len(kinds) == 1 and _is_name(key):
            (kind,) = kinds
            if kind is not None:
                fields[key] = kind
    return fields


def _field_kinds(shape: Shape) -> Iterator[FieldKind | None]:
    """Yield the field kinds that a type's values can have, with None for unindexable ones."""
    classes = [shape.cls]
    if shape.kind == "custom":  # Pydantic types such as AwareDatetime, EmailStr or HttpUrl.
        from microos._base.values.pydantic_support import json_format

        classes = [_CLASSES_OF_FORMATS.get(json_format(shape), object)]
    elif issubclass(shape.cls, Enum):
        classes = [type(member.value) for member in shape.cls]
    for cls in classes:
        yield next((kind for base, kind in _KINDS.items() if issubclass(cls, base)), None)


# The first match wins, so subclasses come first: `bool` before `int`, `datetime` before `date`.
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
