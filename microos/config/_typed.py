"""Conversion of plain config values to the type that an application has declared.

Files and environment variables often contain strings where the declared type expects another kind
of value. `"100"` is therefore accepted as a number, `"true"` as a boolean, and `"1m30s"`,
`"PT1M30S"` or 90 as a `timedelta`. The type also decides what an unsettled value means
(`_unsettled.py`).
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import timedelta
from enum import Enum
from itertools import repeat
from types import NoneType
from typing import Any, TypeVar

import msgspec

from microos._base.encoding.codec import DECODE_ERRORS
from microos._base.encoding.json_text import decode_json
from microos._base.timing.duration import duration_seconds
from microos._base.values import Codec, InvalidValueError
from microos._base.values.shapes import ANY, Shape, members_of, union_of
from microos.config._paths import spellings
from microos.config._unsettled import (
    BOOLEAN_WORDS,
    Reading,
    Unsettled,
    as_written,
    find_unsettled,
    is_unsettled,
    unsettled_of,
)

T = TypeVar("T")

_BOOLEANS = {"true": True, "1": True, "false": False, "0": False, **BOOLEAN_WORDS}


class _UnsettledError(Exception):
    """The declared type doesn't settle the `Unsettled` in the argument."""


def convert_to_declared(path: str, plain: Any, codec: Codec[T]) -> T:
    """Convert plain data to the declared type.

    Raises:
        InvalidValueError: If validation fails. The error's path starts with `path`.
    """
    plain = settle(path, plain, codec.shape)
    try:
        return codec.convert(plain, "document")
    except InvalidValueError as error:
        located = InvalidValueError(error.problem, path + error.path[1:])
    # Try again with strings accepted as numbers and booleans, but report the first error.
    try:
        return codec.convert(plain, "document", strict=False)
    except InvalidValueError:
        raise located from None


def settle(path: str, plain: Any, shape: Shape) -> Any:
    """Return a copy in which durations and unsettled values are what the type makes of them.

    Raises:
        InvalidValueError: If the type leaves the meaning of a value open.
    """
    try:
        return _settle(plain, shape)
    except _UnsettledError as error:
        (unsettled,) = error.args
    location = next(at for at, each in find_unsettled(plain, path) if each == unsettled)
    raise InvalidValueError(unsettled.explain(location), location)


def _settle(plain: Any, shape: Shape) -> Any:
    if isinstance(plain, str):
        return _parse_duration(plain, shape)
    if isinstance(plain, list):
        return list(map(_settle, plain, _item_shapes(shape, len(plain))))
    if not isinstance(plain, dict):
        return plain
    if is_unsettled(plain):
        return _choose_meaning(unsettled_of(plain), shape)
    settled = {}
    for key, item in plain.items():
        _, field_shape = lookup_field(shape, key)
        # A field that the type ignores can't be misread.
        settled[key] = as_written(item) if field_shape is None else _settle(item, field_shape)
    return settled


def _choose_meaning(unsettled: Unsettled | None, shape: Shape) -> Any:
    """Return the one meaning that the type accepts. None stands for a key without a value."""
    members = _alternatives(shape)
    if unsettled is None:
        is_section = any(member.kind in ("record", "dict") for member in members)
        return {} if is_section and not shape.is_nullable else None

    meanings = [each for each in unsettled.readings if any(_takes(m, each) for m in members)]
    if not meanings or any(map(_accepts_string, members)):
        meanings.append(unsettled.text)  # If the type takes none of them, validation says so.
    is_open = not members or any(member.kind == "any" for member in members)
    if unsettled.refusal or is_open or len(meanings) > 1:
        raise _UnsettledError(unsettled)
    return meanings[0]


def _takes(shape: Shape, reading: Reading) -> bool:
    """Return whether a type is for booleans, or for numbers, as the reading is."""
    if shape.kind not in ("scalar", "custom") or isinstance(reading, str):
        return False
    if isinstance(reading, bool) or shape.cls is bool:
        return shape.cls is type(reading)
    return issubclass(shape.cls, int | float | timedelta)


def _parse_duration(text: str, shape: Shape) -> timedelta | str:
    """Return a string as a duration if it is one, and if the type takes that but no string."""
    seconds = duration_seconds(text)
    if seconds is None:
        return text
    classes = {member.cls for member in _alternatives(shape)}
    if timedelta in classes and str not in classes and seconds < timedelta.max.total_seconds():
        return timedelta(seconds=seconds)
    return text


def _alternatives(shape: Shape) -> list[Shape]:
    """Return the members of a union, with each of pydantic's root models replaced by its root."""
    if shape.is_root_model:
        return members_of(shape.fields["root"].shape)
    if shape.kind != "union":
        return [shape]
    return [member for part in shape.parts for member in _alternatives(part)]


def _item_shapes(shape: Shape, length: int) -> Iterable[Shape]:
    members = _alternatives(shape)
    if len(members) == 1 and members[0].kind == "tuple" and len(members[0].parts) == length:
        return members[0].parts
    return repeat(union_of(part for member in members for part in member.parts), length)


def lookup_field(shape: Shape, name: str) -> tuple[str, Shape | None]:
    """Return a field's key and shape. `name` may be spelled as in an environment variable.

    The shape is None if the type consists of records that ignore such a field.
    """
    members = _alternatives(shape)
    for member in members:
        if member.kind == "dict":
            _, value_shape = member.parts
            return name, value_shape
        if field := member.fields.get(name):  # An exact match takes precedence.
            return field.key, field.shape
        for field in member.fields.values():
            if name == field.name or spellings(name) & spellings(field.key):
                return field.key, field.shape
    return name, None if members and all(map(_ignores_unknown_fields, members)) else ANY


def _ignores_unknown_fields(shape: Shape) -> bool:
    keeps_them = shape.is_model and shape.cls.model_config.get("extra") == "allow"
    return shape.kind == "record" and not keeps_them


def parse_variable(where: str, text: str, shape: Shape) -> Any:
    """Parse an environment variable's value as JSON, unless the declared type takes a string."""
    members = _alternatives(shape)
    word = text.strip().lower()
    if [member.cls for member in members] == [bool] and word in _BOOLEANS:
        return _BOOLEANS[word]
    if text.strip() == "null" and shape.is_nullable:
        return None
    if all(map(_accepts_string, members)):
        return text
    if word in ("true", "false"):
        return word == "true"
    if (
        word in BOOLEAN_WORDS
    ):  # As text, `off` would turn a flag on. As a boolean, `NO` isn't Norway.
        return Unsettled(where, text, (BOOLEAN_WORDS[word],)).to_plain()

    data = text.encode("utf-8", "surrogateescape")
    try:
        value = msgspec.json.decode(data)
    except DECODE_ERRORS:
        return text
    try:
        decode_json(data)
    except DECODE_ERRORS as error:  # It is JSON, so it was hardly meant as text.
        return Unsettled(where, refusal=f"is invalid: {error}").to_plain()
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
