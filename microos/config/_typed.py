"""Conversion of plain config values to the type that an application has declared.

Files and environment variables often contain strings where the declared type expects another kind
of value. `"100"` is therefore accepted as a number, `"true"` as a boolean, and `"1m30s"`,
`"PT1M30S"` or 90 as a `timedelta`. The type also decides what an unsettled value means
(`_unsettled.py`).
"""

from collections.abc import Iterable
from datetime import timedelta
from enum import Enum
from itertools import repeat
from types import NoneType
from typing import Any, Literal, get_args, get_origin

import msgspec

from microos._base.encoding.codec import DECODE_ERRORS
from microos._base.encoding.json_text import RepeatedKeyError, decode_json
from microos._base.timing.duration import duration_seconds
from microos._base.values import Codec, InvalidValueError
from microos._base.values.shapes import ANY, Shape, members_of, union_of
from microos.config._lookup import is_map
from microos.config._merging import merge
from microos.config._paths import spellings
from microos.config._unsettled import (
    BLANK,
    BOOLEAN_WORDS,
    FIELD,
    Reading,
    Unsettled,
    as_written,
    find_unsettled,
    is_unsettled,
    unsettled_of,
)

_BOOLEANS = {"true": True, "1": True, "false": False, "0": False, **BOOLEAN_WORDS}


class _UnsettledError(Exception):
    """The declared type doesn't settle the `Unsettled` in the argument."""


def convert_to_declared[T](path: str, plain: Any, codec: Codec[T]) -> T:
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
    if FIELD in plain and is_unsettled(plain):
        return _choose_meaning(unsettled_of(plain), shape)
    if shape.kind == "union":
        shape = _narrow_by_tag(plain, shape)
    if "." in "".join(plain):
        plain = _nest_fields(plain, shape)
    settled = {}
    for key, item in plain.items():
        _, field_shape = lookup_field(shape, key)
        # A field that the type ignores can't be misread.
        settled[key] = as_written(item) if field_shape is None else _settle(item, field_shape)
    return settled


def _narrow_by_tag(fields: dict[str, Any], shape: Shape) -> Shape:
    """Return the member of a tagged union that a map names, or else the whole union."""
    for member in _alternatives(shape):
        config = getattr(member.cls, "__struct_config__", None)
        if config and config.tag is not None and fields.get(config.tag_field) == config.tag:
            return member
    for member in _alternatives(shape):
        for key, field in member.fields.items():
            hint = getattr(field.info, "annotation", None)  # pydantic's tags are literals.
            if get_origin(hint) is Literal and get_args(hint) == (fields.get(key),):
                return member
    return shape


def _nest_fields(fields: dict[str, Any], shape: Shape) -> dict[str, Any]:
    """Move a key such as `limits.per_minute` into `limits`, if that is a field of a record."""
    if any(member.kind == "dict" for member in _alternatives(shape)):
        return fields  # A dotted key stays in its map.
    nested = dict(fields)
    parts: dict[str, dict[str, Any]] = {}
    for key in fields:
        name, _, rest = key.partition(".")
        if rest and _has_field(shape, name) and not _has_field(shape, key):
            is_section = fields.get(name) in (None, BLANK) or is_map(fields[name])
            if is_section and belongs_to(lookup_field(shape, name)[1] or ANY, rest, None):
                parts.setdefault(name, {})[rest] = nested.pop(key)
    for name, part in parts.items():
        nested[name] = merge(part, fields.get(name) or {})
    return nested


def belongs_to(shape: Shape, key: str, item: Any) -> bool:
    """Return whether the rest of a dotted key, with its value, is a part of a value of `shape`."""
    if _has_field(shape, key) or _has_field(shape, key.partition(".")[0]):
        return True
    # A map takes any key, but a map under a longer key is more likely its sibling.
    return not is_map(item) and any(member.kind == "dict" for member in _alternatives(shape))


def _has_field(shape: Shape, key: str) -> bool:
    return any(key in member.fields for member in _alternatives(shape))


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
    if unsettled.problem or is_open or len(meanings) > 1:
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
    if not shape.is_root_model and (field := shape.fields.get(name)):
        return field.key, field.shape  # This is only a shortcut.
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
        if member.kind == "record" and member.parts:
            return name, member.parts[0]  # A TypedDict's `extra_items`.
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
    # As text, `off` would turn a flag on. As a boolean, `NO` isn't Norway.
    if word in BOOLEAN_WORDS:
        return Unsettled(where, text, (BOOLEAN_WORDS[word],)).to_plain()

    try:
        value = decode_json(text.encode("utf-8", "surrogateescape"))
    except RepeatedKeyError as error:  # It is JSON, so it was hardly meant as text.
        return Unsettled(where, problem=f"is invalid: {error}").to_plain()
    except DECODE_ERRORS:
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
