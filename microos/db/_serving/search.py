"""Searches and counts, which find a record by the values that a read returns.

A record lacks a field if it is older than the field, or if an older release of the application has
written it since. It then reads as the reader's default, but its column is null. Filling the column
with the default wouldn't do: older releases keep writing, and a default can differ between readers.
So each search brings its defaults, and the backend treats a null as the default. An operator's
search has no record type, and takes the defaults that the application has last declared.

A null column can also stand for a stored None or NaN. Only the record's data tells these from a
missing field, so we drop such rows from what the backend returns.
"""

import operator
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from microos._base import limits
from microos._base.encoding.codec import Decoder, encode
from microos._base.failures.excerpts import quoted
from microos.db._backends.backend import (
    DatabaseBackend,
    FieldCondition,
    FieldValue,
    RowQuery,
    StoredRow,
)
from microos.db._records.fields import IndexedFields
from microos.db._records.messages import FieldDefault, SearchRequest, SearchResponse
from microos.db._serving.catalog import Catalog, is_null, pages
from microos.errors import LimitError, RejectedError, RemoteProtocolError

OPERATORS: Mapping[str, Callable[[Any, Any], bool]] = {
    "eq": operator.eq,
    "lt": operator.lt,
    "lte": operator.le,
    "gt": operator.gt,
    "gte": operator.ge,
    "in": lambda value, values: value in values,
}


class _Cursor(msgspec.Struct, frozen=True, array_like=True):
    """The position of a page's last record."""

    order: str
    value: Any
    id: str
    default: Any = None
    """The sort field's default on the first page.

    A factory such as `datetime.now` would otherwise move the same records to the next page forever.
    """


_cursor_decoder: Decoder[_Cursor] = Decoder(_Cursor)
_keys_decoder = msgspec.json.Decoder(dict[str, msgspec.Raw])


class Search:
    """One search or count in a table. All methods block.

    Args:
        now: The database's Unix time in microseconds.
    """

    def __init__(
        self, backend: DatabaseBackend, catalog: Catalog, table: IndexedFields, now: int
    ) -> None:
        self._backend = backend
        self._catalog = catalog
        self._table = table
        self._now = now
        self._defaults: dict[str, FieldValue] = {}
        """The defaults that match, so that records which lack the field do."""
        self._must_be_none: list[str] = []
        """The fields that must be None, which they aren't in a record that lacks them."""

    def page(self, search: SearchRequest) -> SearchResponse:
        """Return one page of matching records.

        Raises:
            RejectedError: If a field isn't indexed, or a value has the wrong type for its field.
        """
        table = self._table
        if not 0 < search.limit <= limits.DB_PAGE_MAX:
            raise LimitError(
                f"table {table.name!r}: search limit must be between 1 and {limits.DB_PAGE_MAX}, "
                f"got {search.limit}; use `after` to paginate"
            )
        order = search.order_by
        if order:
            table.kind(order)  # This raises if the field isn't indexed.
        conditions = table.conditions(search.where)
        if conditions is None:
            return SearchResponse(rows=(), next="")  # The conditions can never match.

        defaults = self._or_declared(search.defaults)
        after = None
        if search.after:
            cursor = _decode_cursor(search.after, order)
            after = (cursor.value, cursor.id)
            if cursor.default is not None:
                defaults = {**defaults, order: FieldDefault(cursor.default)}

        # Ask for one extra row, which reveals whether there is another page.
        query = self._plan(conditions, order, defaults)
        query = replace(query, reverse=search.reverse, after=after, limit=search.limit + 1)
        matches: list[StoredRow] = []
        while True:
            rows = self._backend.search(table.name, query)
            matches += filter(self._is_match, rows)
            if len(matches) > search.limit or len(rows) < query.limit:
                break
            after = (self._sort_value(rows[-1], order), rows[-1].id)
            query = replace(query, after=after, limit=limits.DB_PAGE_MAX)
        page = _within_page_size(matches[: search.limit])

        # The page lacks that extra row, and any rows that would have made it too large.
        has_next_page = len(matches) > len(page)
        if not has_next_page:
            return SearchResponse(page, next="")
        last = page[-1]
        cursor = _Cursor(order, self._sort_value(last, order), last.id, self._defaults.get(order))
        return SearchResponse(page, next=urlsafe_b64encode(encode(cursor)).decode())

    def count(self, where: Mapping[str, Any], defaults: Mapping[str, FieldDefault] | None) -> int:
        """Return the number of records that match the conditions."""
        table = self._table
        conditions = table.conditions(where)
        if conditions is None:
            return 0
        defaults = self._or_declared(defaults)
        query = self._plan(conditions, "", defaults)

        # The backend's count is exact unless a null can have two meanings, and one occurs.
        ambiguous = [
            field
            for field in self._defaults
            if defaults[field].is_nullable or table.kinds[field] == "float"
        ]
        if not self._must_be_none and not any(map(self._has_nulls, ambiguous)):
            return self._backend.count(table.name, query)
        all_pages = pages(self._backend, table.name, query)
        return sum(self._is_match(row) for rows in all_pages for row in rows)

    def _or_declared(
        self, defaults: Mapping[str, FieldDefault] | None
    ) -> Mapping[str, FieldDefault]:
        return self._catalog.defaults(self._table.name) if defaults is None else defaults

    def _plan(
        self,
        conditions: tuple[FieldCondition, ...],
        order: str,
        defaults: Mapping[str, FieldDefault],
    ) -> RowQuery:
        """Return a query for at least the matching rows, and prepare `_is_match` for the rest."""
        by_field: dict[str, list[FieldCondition]] = {order: []} if order else {}
        for condition in conditions:
            by_field.setdefault(condition.field, []).append(condition)
        self._catalog.fill(self._table, list(by_field))

        for field, required in by_field.items():
            if field not in defaults:
                continue
            default = self._table.default(field, defaults[field].value)
            if default is None:
                self._require_in_all_records(field, "its default is computed for each record")
            elif any(condition.value is None for condition in required):
                self._must_be_none.append(field)
            elif not all(OPERATORS[each.operator](default, each.value) for each in required):
                continue  # Neither the default nor a null matches.
            elif getattr(self._backend, "applies_defaults", False):
                self._defaults[field] = default
            else:
                self._require_in_all_records(field, "this database can't apply its default")
        return RowQuery(self._now, conditions, order, defaults=self._defaults)

    def _require_in_all_records(self, field: str, problem: str) -> None:
        table = self._table.name
        if row := self._catalog.find_lacking(table, field, lambda row: field not in _keys(row)):
            raise RejectedError(
                f"table {table!r} cannot be searched by {field!r}, because records such as "
                f"{row.id!r} lack the field and {problem}; read these records and write them back"
            )

    def _has_nulls(self, field: str) -> bool:
        query = replace(is_null(field, self._now), limit=1)
        return bool(self._backend.search(self._table.name, query))

    def _is_match(self, row: StoredRow) -> bool:
        """Return whether each null for which the backend returned a row means what it assumed."""
        if not self._defaults and not self._must_be_none:
            return True
        keys = _keys(row)
        return all(field in keys for field in self._must_be_none) and all(
            self._table.value(field, keys[field]) is not None
            for field in self._defaults
            if field in keys
        )

    def _sort_value(self, row: StoredRow, order: str) -> FieldValue | None:
        if not order:
            return None
        raw = _keys(row).get(order)
        value = None if raw is None else self._table.value(order, raw)
        return self._defaults.get(order) if value is None else value


def _keys(row: StoredRow) -> Mapping[str, msgspec.Raw]:
    """Return the JSON of each field that a record has."""
    try:
        return _keys_decoder.decode(row.data)
    except msgspec.DecodeError:
        return {}  # The table had another type when it was written.


def _within_page_size(rows: Sequence[StoredRow]) -> tuple[StoredRow, ...]:
    """Return the rows up to and including the one that takes them over `DB_PAGE_BYTES`."""
    page = []
    size = 0
    for row in rows:
        page.append(row)
        size += len(row.data.encode())
        if size > limits.DB_PAGE_BYTES:
            break
    return tuple(page)


def _decode_cursor(text: str, order: str) -> _Cursor:
    """Decode a cursor, or raise `RejectedError` if it is malformed or has another sort order."""
    try:
        cursor = _cursor_decoder(urlsafe_b64decode(text))
    except (ValueError, RemoteProtocolError) as error:
        raise RejectedError(
            f"`after` must be the `next` cursor from a previous page, got {quoted(text)}"
        ) from error
    if cursor.order != order:
        raise RejectedError(
            f"the `after` cursor was created with order_by={cursor.order!r}, but this search "
            f"uses order_by={order!r}; use the same sort order for all pages"
        )
    return cursor
