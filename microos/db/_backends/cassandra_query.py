"""Divides the conditions of a query between Cassandra's indexes and the client.

CQL has no `OR` and no test for null, and its indexes can't evaluate `IN`. So a query turns into
several `WHERE` clauses that select disjoint rows, and the client evaluates the rest.
"""

import operator
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from microos.db._backends.backend import FieldCondition, RowQuery, index_value

INDEXED_NAME_MAX = 48
"""The length of the longest column name that Cassandra can index."""

CLAUSES_MAX = 32
"""How far the alternatives for several fields may multiply the clauses of a query."""

OPERATORS = {"eq": "=", "lt": "<", "lte": "<=", "gt": ">", "gte": ">="}
COMPARISONS: Mapping[str, Callable[[Any, Any], bool]] = {
    "eq": operator.eq,
    "lt": operator.lt,
    "lte": operator.le,
    "gt": operator.gt,
    "gte": operator.ge,
    "in": lambda stored, values: stored in values,
}


class WhereClause(NamedTuple):
    """The text of a CQL `WHERE` clause, and the values of its placeholders."""

    text: str
    values: list[Any]


def cursor_key(query: RowQuery) -> tuple[Any, str] | None:
    """Return the sort value and ID of the previous page's last row, or None on the first page."""
    if query.after is None:
        return None
    last_value, last_id = query.after
    sort_value = index_value(last_value) if query.order else ""
    return sort_value, last_id


def conditions_from_cursor(query: RowQuery) -> tuple[FieldCondition, ...]:
    """Return a query's conditions, plus one that skips most rows of earlier pages if possible."""
    if query.after is None or not query.order:
        return query.conditions
    last_value, _ = query.after
    # Rows that tie with the last one may belong to this page, so the comparison includes them.
    comparison = "lte" if query.reverse else "gte"
    return (*query.conditions, FieldCondition(query.order, comparison, last_value))


def split_conditions(query: RowQuery) -> tuple[list[WhereClause], list[FieldCondition]]:
    """Return the clauses whose union has all matching rows, and the conditions left to check."""
    clauses = [WhereClause('"_expires" > ?', [query.now])]
    client_side: list[FieldCondition] = []
    for field in dict.fromkeys(condition.field for condition in query.conditions):
        conditions = [condition for condition in query.conditions if condition.field == field]
        alternatives = _alternatives(field, conditions)
        if alternatives is None:
            client_side += conditions
            continue
        if field in query.defaults and all(satisfies(query, each, None) for each in conditions):
            alternatives.append(WhereClause('"_nulls" CONTAINS ?', [field]))

        # One long `in` list is unavoidable, but it must not be multiplied.
        if len(clauses) * len(alternatives) > max(CLAUSES_MAX, len(clauses), len(alternatives)):
            client_side += conditions
            continue
        clauses = [
            WhereClause(f"{clause.text} AND {other.text}", clause.values + other.values)
            for clause in clauses
            for other in alternatives
        ]
    return clauses, client_side


def _alternatives(field: str, conditions: Sequence[FieldCondition]) -> list[WhereClause] | None:
    """Return clauses for the values that satisfy a field's conditions, or None if no index helps.

    For each column, Cassandra accepts either one equality, or one bound on each side. A search may
    have more than that, and each later page of a sorted search adds a bound.
    """
    if any(condition.value is None for condition in conditions):
        is_possible = all(condition.value is None for condition in conditions)
        return [WhereClause('"_nulls" CONTAINS ?', [field])] if is_possible else []
    if not can_be_indexed(field):
        return None

    # If a condition lists the possible values, we can apply the others to that list.
    for listing in conditions:
        if listing.operator in ("eq", "in"):
            listed = listing.value if listing.operator == "in" else [listing.value]
            return [
                WhereClause(f'"{field}" = ?', [value])
                for value in dict.fromkeys(map(index_value, listed))  # Select each row only once.
                if all(_compare(condition, value) for condition in conditions)
            ]

    if isinstance(conditions[0].value, str | bool):
        return None  # Only numbers and timestamps have range indexes.

    # Keep the tightest bounds. Of two with the same value, that is the exclusive one.
    bounds = []
    if lower := [each for each in conditions if each.operator in ("gt", "gte")]:
        bounds.append(max(lower, key=lambda each: (index_value(each.value), each.operator == "gt")))
    if upper := [each for each in conditions if each.operator in ("lt", "lte")]:
        bounds.append(min(upper, key=lambda each: (index_value(each.value), each.operator != "lt")))
    text = " AND ".join(f'"{field}" {OPERATORS[bound.operator]} ?' for bound in bounds)
    return [WhereClause(text, [index_value(bound.value) for bound in bounds])]


def can_be_indexed(column: str) -> bool:
    """Return whether Cassandra accepts an index on a column with this name."""
    return len(column) <= INDEXED_NAME_MAX


def effective_value(query: RowQuery, field: str, stored: Any) -> Any:
    """Return a column's value, or if that is null, the query's default for the field."""
    return index_value(query.defaults.get(field)) if stored is None else stored


def satisfies(query: RowQuery, condition: FieldCondition, stored: Any) -> bool:
    """Return whether a column's value satisfies one of a query's conditions."""
    return _compare(condition, effective_value(query, condition.field, stored))


def _compare(condition: FieldCondition, actual: Any) -> bool:
    value = condition.value
    if actual is None or value is None:
        return actual is value
    expected = list(map(index_value, value)) if condition.operator == "in" else index_value(value)
    return COMPARISONS[condition.operator](actual, expected)
