"""Conversion of plain config values to the type that an application has declared.

Files and environment variables often contain strings where the declared type expects another kind
of value. `"100"` is therefore accepted as a number, `"true"` as a boolean, and `"1m30s"`,
`"PT1M30S"` or 90 as a `timedelta`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from datetime import timedelta
from enum import Enum
from types import NoneType
from typing import Any, TypeVar

import msgspec

from microos._base.encoding.codec import DECODE_ERRORS
from microos._base.timing.duration import duration_seconds
from microos._base.values import Codec, InvalidValueError
from microos._base.values.shapes import ANY, RecordField, Shape, members_of, union_of

T = TypeVar("T")

_BOOLEANS = {
    **dict.fromkeys(("true", "1", "yes", "on"), True),
    **dict.fromkeys(("false", "0", "no", "off"), False),
}


def convert_to_declared(path: str, plain: Any, codec: Codec[T]) -> T:
    """Convert plain data to the declared type.

    Raises:
        InvalidValueError: If validation fails. The error's path starts with `path`.
    """
    plain = _convert_durations(plain, codec.shape)
    try:
        return codec.convert(plain, "document")
    except InvalidValueError as error:
        located = InvalidValueError(error.problem, path + error.path[1:])
    # Try again with strings accepted as numbers and booleans, but report the first error.
    try:
        return codec.convert(plain, "document", strict=False)
    except InvalidValueError:
        raise located from None


def _convert_durations(plain: Any, shape: Shape) -> Any:
    """Return a copy with strings such as `1m30s` parsed wherever the type expects a duration."""
    if isinstance(plain, dict):
        converted = {}
        for key, item in plain.items():
            _, field_shape = _lookup_field(shape, key)
            converted[key] = _convert_durations(item, field_shape)
        return converted
    if isinstance(plain, list):
        item_shape = union_of(part for member in members_of(shape) for part in member.parts)
        return [_convert_durations(item, item_shape) for item in plain]
    if isinstance(plain, str):
        return _parse_duration(plain, shape)
    return plain


def _parse_duration(text: str, shape: Shape) -> timedelta | str:
    """Return a string as a duration if it is one, and if the type takes that but no string."""
    seconds = duration_seconds(text)
    if seconds is None:
        return text
    classes = {member.cls for member in members_of(shape)}
    if timedelta in classes and str not in classes and seconds < timedelta.max.total_seconds():
        return timedelta(seconds=seconds)
    return text


def _lookup_field(shape: Shape, name: str) -> tuple[str, Shape]:
    """Return a field's key and shape. `name` may be lowercased, as in an environment variable."""
    for member in members_of(shape):
        if member.kind == "dict":
            _, value_shape = member.parts
            return name, value_shape
        candidates: Iterable[RecordField] = member.fields.values()
        if name in member.fields:  # An exact match takes precedence.
            candidates = [member.fields[name]]
        for field in candidates:
            if name in (field.key, field.key.lower(), field.name):
                return field.key, field.shape
    return name, ANY


def parse_assignments(
    assignments: Iterable[str], root: Sequence[str] = (), shape: Shape = ANY
) -> Iterator[tuple[str, Any]]:
    """Yield the path and the value of assignments such as `orders.per_minute=100`.

    Args:
        root: The config path that `shape` describes. Values outside this path have no declared
            type.
    """
    for assignment in assignments:
        path, _, text = assignment.partition("=")
        names = path.split(".")
        declared = ANY
        if names[: len(root)] == list(root):
            declared = shape
            # Descend into the type, restoring each field's declared spelling on the way.
            for index in range(len(root), len(names)):
                names[index], declared = _lookup_field(declared, names[index])
        yield ".".join(names), _parse_value(text, declared)


def _parse_value(text: str, shape: Shape) -> Any:
    """Parse an environment variable's value as JSON, unless the declared type takes a string."""
    members = members_of(shape)
    is_boolean = [member.cls for member in members] == [bool]
    if is_boolean and text.lower() in _BOOLEANS:
        return _BOOLEANS[text.lower()]
    try:
        value = msgspec.json.decode(text.encode("utf-8", "surrogateescape"))
    except DECODE_ERRORS:
        return text
    if value is None and shape.is_nullable:
        return None
    if all(map(_accepts_string, members)):
        return text
    if isinstance(value, int | float) and _must_stay_string(value, text, members):
        return text
    return value


def _must_stay_string(number: float, text: str, members: Iterable[Shape]) -> bool:
    """Return whether a value that looks like a number would be damaged by treating it as one."""
    if isinstance(number, int) and not -(1 << 63) <= number < 1 << 64:
        return True  # MessagePack can't store it.
    # Unless the declared type requires a number, values such as "1.10" and "1234e56" must remain
    # strings, because they wouldn't survive a round trip through a numeric type.
    may_be_string = any(_accepts_string(member) or member.kind == "any" for member in members)
    return may_be_string and msgspec.json.encode(number) != text.encode()


def _accepts_string(shape: Shape) -> bool:
    if shape.kind not in ("scalar", "custom"):
        return False
    if issubclass(shape.cls, Enum):
        return all(isinstance(member.value, str) for member in shape.cls)
    return not issubclass(shape.cls, int | float | timedelta | NoneType)
