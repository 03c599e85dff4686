"""Indexed fields: extracting their values from records, and parsing conditions on them.

    {"customer": "ann", "total__gte": 10}  ─▶  customer = "ann" and total >= 10

The node that serves the database type-checks every value, because databases differ in how they
compare values of different types.
"""

import sys
from collections.abc import Mapping
from datetime import UTC, date, datetime
from math import copysign, isinf, isnan
from typing import Annotated, Any
from uuid import UUID

import msgspec

from microos._base import limits
from microos._base.values import Codec, InvalidValueError
from microos.db._backends.backend import FieldCondition, FieldKind, FieldKinds, FieldValue
from microos.errors import LimitError, RejectedError

TYPES: Mapping[FieldKind, Any] = {
    "text": str,
    "integer": Annotated[int, msgspec.Meta(ge=-(1 << 63), le=(1 << 63) - 1)],
    "float": float,
    "boolean": bool,
    "time": datetime,
}
"""The Python type that each kind of field is decoded as."""

COMPARISONS = ("lt", "lte", "gt", "gte")


class IndexedFields:
    """The indexed fields of one table."""

    def __init__(self, table: str, kinds: FieldKinds) -> None:
        self.name = table
        self.kinds = kinds
        self.unindexed: frozenset[str] = frozenset()
        """Keys that the catalog has seen in records, and has found no column for."""
        self._where = f"table {table!r}"
        # Use generated attribute names, so that any field name is valid.
        attributes = {f"field_{i}": name for i, name in enumerate(kinds)}
        members = []
        for attribute, name in attributes.items():
            # `values` checks text fields itself, because they may also hold UUIDs and dates.
            annotation = Any if kinds[name] == "text" else TYPES[kinds[name]] | None
            members.append((attribute, annotation, None))
        self._codec = Codec[Any](msgspec.defstruct("FieldKinds", members, rename=attributes))

    def kind(self, field: str) -> FieldKind:
        """Return the kind of a field.

        Raises:
            RejectedError: If the field isn't indexed.
        """
        kind = self.kinds.get(field)
        if kind is None:
            names = ", ".join(self.kinds) or "none"
            raise RejectedError(
                f"{self._where} cannot be searched by {field!r} because the field is not indexed "
                f"(indexed fields: {names})"
            )
        return kind

    def values(self, data: str) -> dict[str, FieldValue]:
        """Extract the non-null indexed values from a JSON record.

        Raises:
            RejectedError: If a value has the wrong type for its field.
        """
        if not self.kinds:
            return {}
        try:
            # The codec decodes only the indexed fields, in the order of `kinds`.
            decoded = msgspec.structs.astuple(self._codec.decode(data.encode(), "json"))
        except InvalidValueError as error:
            raise RejectedError(
                f"{self._where}: the record doesn't match the table's schema: {error}"
            ) from error

        values: dict[str, FieldValue] = {}
        for field, value in zip(self.kinds, decoded, strict=True):
            if value is None:
                continue
            if self.kinds[field] == "text":
                text = value if isinstance(value, str) else self._as_text(field, value)
                # Only a prefix is indexed. The record itself keeps the whole string.
                values[field] = self._normalize(field, text)[: limits.DB_STRING_LENGTH]
            elif isinstance(value, float) and isnan(value):
                continue  # No condition can match NaN, so it is indexed as null.
            else:
                values[field] = self._normalize(field, value)
        return values

    def value(self, field: str, json: msgspec.Raw) -> FieldValue | None:
        """Return what a field's column holds for this JSON value."""
        try:
            return self.values(f'{{"{field}":{bytes(json).decode()}}}').get(field)
        except RejectedError:
            return None  # The record was written before the field was indexed.

    def default(self, field: str, value: Any) -> FieldValue | None:
        """Return what a field's column would hold for a default, or None if it can't hold it."""
        try:
            default = self._normalize(field, msgspec.convert(value, TYPES[self.kinds[field]]))
        except msgspec.ValidationError, RejectedError:
            return None
        return default[: limits.DB_STRING_LENGTH] if isinstance(default, str) else default

    def _as_text(self, field: str, value: object) -> str:
        # Within a union, UUIDs and dates are encoded with a type tag, so they don't decode as
        # strings.
        if not isinstance(value, UUID | date):
            raise RejectedError(
                f"{self._where}: the record doesn't match the table's schema: "
                f"Expected `str`, got `{type(value).__name__}` - at `$.{field}`"
            )
        return str(value)

    def conditions(self, where: Mapping[str, Any]) -> tuple[FieldCondition, ...] | None:
        """Parse search conditions for the backend, or return None if they can never match.

        Args:
            where: Maps field names to values. A name may end in an operator suffix, as in
                `total__gte`.

        Raises:
            RejectedError: If a field isn't indexed, or a value has the wrong type for its field.
        """
        conditions: list[FieldCondition] = []
        for name, value in where.items():
            field, operator = self._split_name(name)
            kind = self.kind(field)
            if operator == "eq" and value is None:
                # This is a test for null, which has no type to check.
                conditions.append(FieldCondition(field, "eq", None))
            elif operator in ("eq", *COMPARISONS):
                conditions.append(FieldCondition(field, operator, self._search_value(field, value)))
            elif operator == "in" and isinstance(value, list):
                if not value:
                    return None  # Nothing is in an empty list.
                conditions.append(self._one_of(field, value))
            elif operator == "prefix" and kind == "text":
                conditions += self._prefix_range(field, value)
            else:
                raise RejectedError(
                    f"{self._where}: {name} is not a valid condition; use {field} or "
                    f"{field}__OPERATOR, where OPERATOR is one of {', '.join(COMPARISONS)}, in "
                    "(requires a list) or prefix (string fields only)"
                )
        return tuple(conditions)

    def _split_name(self, name: str) -> tuple[str, str]:
        """Return a condition's field and operator. The field's own name may contain `__`."""
        if name in self.kinds or "__" not in name:
            return name, "eq"
        field, _, operator = name.rpartition("__")
        return field, operator

    def _one_of(self, field: str, values: list[Any]) -> FieldCondition:
        if len(values) > limits.DB_PAGE_MAX:
            raise LimitError(
                f"{self._where}: too many values for {field}__in ({len(values)}, maximum "
                f"{limits.DB_PAGE_MAX}); split the search into smaller batches"
            )
        return FieldCondition(field, "in", [self._search_value(field, value) for value in values])

    def _prefix_range(self, field: str, value: Any) -> list[FieldCondition]:
        """Express a prefix as a range of strings, so that backends need no operator for it."""
        prefix = self._search_value(field, value)
        bounds = [FieldCondition(field, "gte", prefix)]
        if end := _prefix_upper_bound(prefix):
            bounds.append(FieldCondition(field, "lt", end))
        return bounds

    def _search_value(self, field: str, value: Any) -> Any:
        """Validate and normalize a value that a search compares against."""
        kind = self.kinds[field]
        try:
            normalized = self._normalize(field, msgspec.convert(value, TYPES[kind]))
        except msgspec.ValidationError:
            raise RejectedError(
                f"{self._where}: cannot compare {kind} field {field!r} with a value of type "
                f"{type(value).__name__}"
            ) from None
        # A string of the maximum length could match one that was truncated to that length.
        if isinstance(normalized, str) and len(normalized) >= limits.DB_STRING_LENGTH:
            raise LimitError(
                f"{self._where}: only the first {limits.DB_STRING_LENGTH} characters of {field!r} "
                f"are indexed; use {field}__prefix with a shorter string"
            )
        return normalized

    def _normalize(self, field: str, value: Any) -> Any:
        """Normalize a value for the backend. Naive datetimes are assumed to be in UTC."""
        if isinstance(value, datetime):
            if value.tzinfo is None:
                return value.replace(tzinfo=UTC)
            try:
                return value.astimezone(UTC)
            except OverflowError as error:
                raise RejectedError(
                    f"{self._where}: the datetime in field {field!r} is out of range (years 1 to "
                    "9999 in UTC); use None to represent an unknown time"
                ) from error
        if isinstance(value, float) and isinf(value):  # MySQL and OpenSearch can't store infinity.
            return copysign(sys.float_info.max, value)
        if isinstance(value, str) and "\0" in value:
            raise RejectedError(
                f"{self._where}: indexed field {field!r} must not contain NUL characters"
            )
        return value


def _prefix_upper_bound(prefix: str) -> str:
    """Return the exclusive upper bound of the strings with `prefix`, or "" if there is none."""
    prefix = prefix.rstrip("\U0010ffff")
    if not prefix:
        return ""
    following = ord(prefix[-1]) + 1
    # UTF-8 cannot encode surrogates.
    return prefix[:-1] + chr(0xE000 if following == 0xD800 else following)
