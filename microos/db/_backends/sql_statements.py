"""The SQLAlchemy statements with which `sql.py` inserts, searches and counts rows."""

import operator
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from functools import lru_cache
from types import NoneType
from typing import Any, Literal, NamedTuple

from microos.db._backends.backend import MARKER, RowQuery
from microos.db._backends.sql_connections import sa

ROW_COLUMNS = {"_id": str, "_version": int, "_created": int, "_expires": int, "_data": str}

MARKER_COLUMN = f"_{MARKER}"

HAS_MARKER = f"({MARKER_COLUMN} IS NULL OR 1 = 1)"
"""A condition that fails the statement if the table lacks the marker, and that planners then drop.

The name has no quotes, because SQLite would take an unknown one for a string.
"""

HAS_OID = "1 / CAST(CAST(CAST('{table}' AS regclass) AS oid) = {oid} AS int) = 1"
"""Likewise if a name leads to another table than before. PostgreSQL divides while it plans."""

PARAMETER_TYPES: Mapping[type, sa.types.TypeEngine[Any]] = {
    str: sa.String(),
    int: sa.BigInteger(),
    float: sa.Double(),
    bool: sa.Boolean(),
    datetime: sa.DateTime(timezone=True),
}

OPERATORS: Mapping[str, Callable[[Any, Any], Any]] = {
    "eq": operator.eq,
    "ne": operator.ne,
    "lt": operator.lt,
    "lte": operator.le,
    "gt": operator.gt,
    "gte": operator.ge,
    "in": sa.ColumnClause.in_,
}


Fields = tuple[tuple[str, type], ...]
"""The name and the type of each field that has a value."""

_Conditions = tuple[tuple[str, str, type], ...]
"""The field, the operator and the type of the value of each condition."""


_RemainingNulls = Literal["all", "after_id", "none"]
"""Which of the rows that lack the sort field follow the cursor."""

_BEFORE, _AT, _AFTER = (sa.literal_column(rank, sa.Integer) for rank in "012")


class _SearchShape(NamedTuple):
    """All that a search's statement depends on."""

    conditions: _Conditions
    may_be_null: tuple[str, ...]
    """The fields in which a null satisfies the conditions."""
    order: str
    """The field to sort by before the ID, or an empty string."""
    reverse: bool
    cursor_type: type | None
    """The type of the cursor's sort value, or None on the first page."""
    default_type: type
    """The type of the sort field's default."""
    remaining_nulls: _RemainingNulls


def _column(name: str, value_type: type = object) -> sa.ColumnClause[Any]:
    # Always quote, because SQLAlchemy doesn't know every server version's reserved words.
    return sa.column(sa.quoted_name(name, True), PARAMETER_TYPES.get(value_type))


def _parameter(name: str, value_type: type) -> sa.BindParameter[Any]:
    return sa.bindparam(name, type_=PARAMETER_TYPES.get(value_type))


@lru_cache(1024)
def table_clause(name: str, fields: Fields = ()) -> sa.TableClause:
    columns = (_column(*each) for each in (*ROW_COLUMNS.items(), *fields))
    return sa.table(sa.quoted_name(name, True), *columns)


# Building a statement and its cache key costs more than running it, so statements are reused.


@lru_cache(1024)
def insert_statement(table: str, fields: Fields, guard: str = "") -> sa.Insert:
    insert = table_clause(table, fields).insert()
    return insert.returning(sa.literal_column(guard)) if guard else insert


def count_query(
    table: str, query: RowQuery, *, guard: str = ""
) -> tuple[sa.Executable, dict[str, Any]]:
    """Return the statement that counts a query's rows, and its parameters."""
    conditions, values = _split(query)
    return _count_statement(table, conditions, tuple(query.defaults), guard), values


def search_query(
    table: str, query: RowQuery, *, guard: str = ""
) -> tuple[sa.Executable, dict[str, Any]]:
    """Return the statement that selects a query's rows, and its parameters."""
    conditions, values = _split(query)
    values["limit"] = query.limit
    cursor_type: Any = None
    if query.after is not None:
        values["value"], values["id"] = query.after
        cursor_type = type(values["value"])

    # The rows without a sort value come where their default would, in the order of their IDs.
    default: Any = query.defaults.get(query.order)
    remaining_nulls: _RemainingNulls = "after_id" if query.after is not None else "all"
    if default is not None:
        values["default"] = default
        if query.after is not None and default != values["value"]:
            is_ahead = (default > values["value"]) != query.reverse
            remaining_nulls = "all" if is_ahead else "none"

    shape = _SearchShape(
        conditions,
        tuple(query.defaults),
        query.order,
        query.reverse,
        cursor_type,
        type(default),
        remaining_nulls,
    )
    return _search_statement(table, shape, guard), values


def _split(query: RowQuery) -> tuple[_Conditions, dict[str, Any]]:
    """Separate the shape of a query's conditions from their values."""
    shape = []
    values: dict[str, Any] = {"now": query.now}
    for number, condition in enumerate(query.conditions):
        values[f"value_{number}"] = condition.value
        example = condition.value[0] if condition.operator == "in" else condition.value
        shape.append((condition.field, condition.operator, type(example)))
    return tuple(shape), values


def _where(
    rows: sa.TableClause, conditions: _Conditions, may_be_null: Sequence[str], omitted: str = ""
) -> list[sa.ColumnElement[bool]]:
    """Return the conditions of a query, except for those on the field `omitted`."""
    where = [rows.c._expires > _parameter("now", int)]
    for number, (name, operator_name, value_type) in enumerate(conditions):
        field = _column(name, value_type)
        if name == omitted:
            continue
        if value_type is NoneType:
            where.append(field.is_(None))
        else:
            holds = OPERATORS[operator_name](field, _parameter(f"value_{number}", value_type))
            where.append(sa.or_(holds, field.is_(None)) if name in may_be_null else holds)
    return where


@lru_cache(1024)
def _count_statement(
    table: str, conditions: _Conditions, may_be_null: tuple[str, ...], guard: str
) -> sa.Executable:
    rows = table_clause(table)
    where = _where(rows, conditions, may_be_null)
    if guard:
        where.append(sa.literal_column(guard))
    return sa.select(sa.func.count()).select_from(rows).where(*where)


@lru_cache(1024)
def _search_statement(table: str, shape: _SearchShape, guard: str) -> sa.Executable:
    """Return a search whose parameters are those of `_where`, `limit`, `default` and the cursor."""
    rows = table_clause(table)
    order = shape.order
    limit = sa.bindparam("limit", type_=sa.Integer)

    def first_rows(select: sa.Select[Any], sort_keys: Sequence[Any]) -> sa.Select[Any]:
        ordering = [key.desc() if shape.reverse else key for key in sort_keys]
        return select.order_by(*ordering).limit(limit)

    def after_cursor(sort_keys: Sequence[Any]) -> list[sa.ColumnElement[bool]]:
        if shape.cursor_type is None:
            return []
        return _after_cursor(sort_keys, shape.cursor_type, reverse=shape.reverse)

    # An index yields rows in order for one value or range, but not for "this or null". So we query
    # the nulls of the field that is likeliest to drive the search separately, and merge two pages.
    candidates = [name for name in (order, *shape.may_be_null) if name in shape.may_be_null]
    split = candidates[0] if candidates else ""
    others = [name for name in shape.may_be_null if name != split]

    sort_keys = [_column(order), rows.c._id] if order else [rows.c._id]
    has_sort_value = [_column(order).is_not(None)] if order else []
    where = [*_where(rows, shape.conditions, others), *has_sort_value, *after_cursor(sort_keys)]
    if guard:
        where.append(sa.literal_column(guard))
    if not split or shape.remaining_nulls == "none":
        return first_rows(rows.select().where(*where), sort_keys)

    nulls = [*_where(rows, shape.conditions, others, omitted=split), _column(split).is_(None)]
    if split != order:
        nulls += [*has_sort_value, *after_cursor(sort_keys)]
    elif shape.remaining_nulls == "after_id":
        nulls += after_cursor([rows.c._id])
    select = sa.select(*rows.c, *([_column(order).label("_sort")] if order else []))
    pages = [first_rows(select.where(*each), sort_keys).subquery() for each in (where, nulls)]
    both = sa.union_all(*(page.select() for page in pages)).subquery()

    merged_keys: list[Any] = [both.c._sort, both.c._id] if order else [both.c._id]
    if split == order:
        # COALESCE would be simpler, but MySQL turns a time into a string there. So sort the rows
        # into those before, at and after the default first.
        value, default = both.c._sort, _parameter("default", shape.default_type)
        side = sa.case((value < default, _BEFORE), (value > default, _AFTER), else_=_AT)
        merged_keys = [side, sa.case((value != default, value)), both.c._id]
    return first_rows(sa.select(*(both.c[name] for name in ROW_COLUMNS)), merged_keys)


def _after_cursor(
    sort_keys: Sequence[sa.ColumnElement[Any]], cursor_type: type, *, reverse: bool
) -> list[sa.ColumnElement[bool]]:
    """Return the conditions that resume after the previous page's last row (keyset pagination).

    Args:
        sort_keys: Either the ID, or a field and the ID.
    """
    follows = operator.lt if reverse else operator.gt
    last_id = _parameter("id", str)
    if len(sort_keys) == 1:
        return [follows(sort_keys[0], last_id)]

    # The second condition implies the first, but MySQL can only use the index with the first form,
    # and PostgreSQL only with the second.
    follows_or_equals = operator.le if reverse else operator.ge
    last_value = _parameter("value", cursor_type)
    return [
        follows_or_equals(sort_keys[0], last_value),
        follows(sa.tuple_(*sort_keys), sa.tuple_(last_value, last_id)),
    ]
