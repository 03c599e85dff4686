"""Converts values to plain data according to their shape, and detects lossy round trips.

Threads: any.
"""

from base64 import b64encode
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache, lru_cache
from itertools import chain
from math import isfinite
from types import NoneType
from typing import Any, Literal, NamedTuple, get_origin
from uuid import UUID

import msgspec

from microos._base.python.new_types import DICTS, Sentinel
from microos._base.values.errors import SUPPORTED, InvalidValueError, SubstituteError
from microos._base.values.shapes import (
    ANY,
    OMITS_UNSET,
    PRIMITIVES,
    SCALARS,
    WHOLE_MODEL,
    RecordField,
    Shape,
    is_secret_type,
    members_of,
    shape_of_value,
    union_of,
)
from microos._base.values.tags import PREFIX, UNSET, tag

Format = Literal["msgpack", "document", "json"]
"""The target format. The `document` format, which is used for configuration, requires string keys.
JSON has the same restriction, and also can't represent bytes, NaN or infinity.
"""

COLUMN_MIN = 6
"""The length below which it is cheaper to write values one by one."""

_MISSING: Any = object()


class SecretSightings:
    """Tells whoever encodes a value whether it is worth searching for secrets.

    An untyped value may have a secret anywhere, but few do, and a search costs as much as the
    encoding. So the writers, which all threads share, replace `latest` whenever they come across
    something that may be a secret. If it is still the same object afterward, there was none. A
    sighting in another thread only causes a needless search.
    """

    latest = object()


sightings = SecretSightings()


class ValueWriter:
    """Converts values to plain data, without validating them.

    Args:
        write_model: Converts and verifies a record that has validators but no declared type.
        allows_substitutes: If false, a dict or an ORM object in place of a record raises
            `SubstituteError`.
    """

    def __init__(
        self,
        format: Format,
        write_model: Callable[[Any, Format], Any],
        *,
        allows_substitutes: bool = True,
    ) -> None:
        self._allows_substitutes = allows_substitutes
        self._format = format
        self._write_model = write_model
        self._verbatim = _JSON_VERBATIM if format == "json" else _VERBATIM
        """The classes whose instances are already plain data in this format."""

    def write(self, value: Any, shape: Shape, is_ambiguous: bool = False) -> Any:
        """Convert a value to plain data.

        Args:
            is_ambiguous: Whether the reader needs a tag to recover the value's type.

        Raises:
            InvalidValueError: If the value contains an object that can't be encoded.
        """
        shape = shape.unwrapped
        kind = shape.kind
        value_class = type(value)

        # This comes first, because a custom serializer also applies to primitives.
        if kind == "custom" and value is not None:
            return self._custom(value, shape, is_ambiguous)
        if value_class in self._verbatim:
            return value
        if kind == "union":
            return self._union(value, shape)
        if kind == "scalar" and not is_ambiguous and value_class in _TO_TEXT:
            return _TO_TEXT[value_class](value)  # A shortcut past the tests in `_scalar`.

        # Each `value_class is` test is only a shortcut past the slower test that follows it. For a
        # record, anything but a scalar will do, because a dict or an ORM object may stand in.
        if kind == "record" and (value_class is shape.cls or not isinstance(value, SCALARS)):
            return self._record(value, shape)
        if kind == "dict" and (value_class is dict or isinstance(value, Mapping)):
            key_shape, item_shape = shape.parts
            return self._dict(value, key_shape, item_shape)
        if kind in ("list", "tuple") and (value_class is list or _is_array(value)):
            return self._array(value, shape, is_ambiguous)

        # What remains is a scalar, has no declared type, or doesn't match it. We write a mismatched
        # value as what it is, and leave it to the validator to convert or reject it.
        if isinstance(value, SCALARS):
            return self._scalar(value, is_ambiguous or kind == "any")
        return self._untyped(value)

    def write_all(self, values: Collection[Any], shape: Shape) -> list[Any]:
        """Convert several values of the same declared type."""
        return [self.write(value, shape) for value in values]

    def _count(self, part: Any, shape: Shape = ANY) -> None:
        """Take note of a part that nobody could measure beforehand (see `sizes.py`)."""

    def _untyped(self, value: Any) -> Any:
        """Convert a value according to its own class."""
        shape = shape_of_value(value)
        if shape.is_pydantic or has_post_init(shape.cls):
            return self._write_model(value, self._format)
        if shape.kind not in ("custom", "any"):
            return self.write(value, shape, is_ambiguous=True)
        if isinstance(value, msgspec.msgpack.Ext) and self._format == "msgpack":
            return value
        remedy = _remedy_for(type(value))
        raise InvalidValueError(f"{type(value).__name__} objects cannot be encoded; {remedy}")

    def _union(self, value: Any, shape: Shape) -> Any:
        member = member_for(value, shape)
        if member is not None:
            return self.write(value, member, is_ambiguous=True)

        # The value isn't an instance of any member, but validation may convert it to one. If it
        # could stand in for a record, we can't tell which, so we allow the fields of them all.
        members = members_of(shape)
        records = [each for each in members if each.kind == "record"]
        if records and not isinstance(value, SCALARS) and not _is_array(value):
            fields = chain.from_iterable(record.fields.values() for record in records)
            return self._substitute(value, fields)
        for member in members:
            if member.kind == "custom":
                with suppress(InvalidValueError):
                    return self._custom(value, member, is_ambiguous=True)
        return self.write(value, ANY)

    def _scalar(self, value: Any, is_ambiguous: bool) -> Any:
        """Convert a scalar that the format can't take verbatim.

        A subclass of a primitive becomes that primitive. The other types become strings, which
        are tagged if the reader couldn't otherwise tell what they stand for.
        """
        match value:
            case Enum():  # This comes first, because a member may also be a `str` or an `int`.
                return self.write(value.value, ANY)
            case str():
                return str.__str__(value)  # Bypass any `__str__` that the subclass defines.
            case int():
                return int(value)
            case float():
                if self._format == "json" and not isfinite(value):
                    return tag("float", repr(float(value)))
                return float(value)
            case bytes() | bytearray() | memoryview():
                if self._format == "json":
                    return tag("bytes", b64encode(value).decode())
                return bytes(value)
            case datetime() | time():  # This must precede `date`, the base class of `datetime`.
                return _write_time(value, is_ambiguous)
            case date():
                text = value.isoformat()
                return tag("date", text) if is_ambiguous else text
            case timedelta():
                # msgspec formats the ISO 8601 duration for us, given an exact `timedelta`.
                without_subclass = timedelta(value.days, value.seconds, value.microseconds)
                text = msgspec.to_builtins(without_subclass)
                return tag("timedelta", text) if is_ambiguous else text
            case Decimal():
                return tag("decimal", str(value)) if is_ambiguous else str(value)
            case _:
                assert isinstance(value, UUID)
                return tag("uuid", str(value)) if is_ambiguous else str(value)

    def _array(self, value: Collection[Any], shape: Shape, is_ambiguous: bool) -> Any:
        write = self.write
        if shape.kind == "tuple" and len(shape.parts) == len(value):
            items = [write(item, part) for item, part in zip(value, shape.parts, strict=True)]
        else:
            part = shape.parts[0] if shape.kind == "list" else ANY
            is_long = len(value) >= COLUMN_MIN
            items = (
                self.write_all(value, part) if is_long else [write(item, part) for item in value]
            )
        if not is_ambiguous or isinstance(value, list):
            return items
        if isinstance(value, tuple):
            return tag("tuple", items)
        # Records are decoded as dicts, which are unhashable, so a set of them remains a list.
        if isinstance(value, set | frozenset) and all(map(_stays_hashable, value)):
            return tag("set" if isinstance(value, set) else "frozenset", items)
        return items

    def _dict(self, value: Mapping[Any, Any], key_shape: Shape, item_shape: Shape) -> Any:
        """Convert a mapping to a map or, if the format can't express its keys, to tagged pairs."""
        write = self.write
        # Tag a key that is a tuple or a frozenset. The reader would otherwise get a list, which is
        # unhashable.
        keys = [
            key if type(key) is str else write(key, key_shape, is_ambiguous=_is_array(key))
            for key in value
        ]
        if len(value) >= COLUMN_MIN:
            items = self.write_all(value.values(), item_shape)
        else:
            items = [write(item, item_shape) for item in value.values()]

        # MessagePack accepts any primitive as a key, whereas the other formats only accept strings.
        allowed_key_types = _VERBATIM if self._format == "msgpack" else _ONLY_STRINGS
        key_types = set(map(type, keys))
        if key_types <= allowed_key_types:
            plain = dict(zip(keys, items, strict=True))
        elif key_types == {int} and _is_only_int(key_shape):
            # The declared type tells the reader to convert the strings back.
            plain = dict(zip(map(str, keys), items, strict=True))
        else:
            return tag("dict", [list(pair) for pair in zip(keys, items, strict=True)])

        if len(plain) < len(keys):
            raise InvalidValueError(
                "duplicate dict key after serialization; keys must serialize to distinct values"
            )
        return _escape_keys(plain)

    def _record(self, value: Any, shape: Shape) -> Any:
        """Convert a value whose declared type is a record.

        Only the declared fields are written, so those that a subclass adds can't leak.
        """
        fields = shape.fields
        is_typed_dict = shape.cls is dict
        if is_typed_dict and isinstance(value, Mapping):
            entries = {}
            for key, item in value.items():
                if key in fields:
                    entries[key] = self.write(item, fields[key].shape)
                elif shape.parts:
                    if not isinstance(key, str):
                        raise InvalidValueError("the keys of a TypedDict must be strings")
                    entries[str.__str__(key)] = self.write(item, shape.parts[0])
            return _escape_keys(entries) if shape.parts else entries

        # The caller may have passed something else in place of the record.
        if not is_instance(value, shape):
            if shape.is_root_model:  # The value is the bare root.
                return self.write(value, fields["root"].shape)
            return self._substitute(value, fields.values())
        if shape.is_pydantic:
            return self._model(value, shape)

        # This is a dataclass, an attrs class or a Struct. Fields without a value are left out.
        plain = {}
        for key, field in fields.items():
            item = getattr(value, field.name, msgspec.UNSET)
            if item is not msgspec.UNSET:
                plain[key] = self.write(item, field.shape)
        is_struct = hasattr(shape.cls, "__struct_config__")
        return _lay_out_struct(plain, shape) if is_struct else plain

    def _substitute(self, value: Any, fields: Iterable[RecordField]) -> Any:
        """Convert a dict or an ORM object that was passed in place of a record."""
        if not self._allows_substitutes:
            raise SubstituteError(f"expected a record, got {type(value).__name__}")
        if isinstance(value, Mapping):
            return self._mapping_as_record(value, fields)

        # An array has no fields to look up, so we leave it to the validator. A named tuple is the
        # exception, because its items can be read as attributes.
        if _is_array(value) and not hasattr(value, "_fields"):
            return self.write(value, ANY)

        plain = self._attributes_as_record(value, fields)
        if not plain:
            # This is an unrelated object, which would be decoded as a record of default values.
            self._count(value)
            return self._untyped(value)
        return plain

    def _mapping_as_record(self, value: Mapping[Any, Any], fields: Iterable[RecordField]) -> Any:
        """Convert every entry. The codec validates the result, which removes undeclared keys."""
        shapes = {}  # The mapping may use either a field's name or its alias.
        keys = set()
        for field in fields:
            shapes[field.name] = field.shape
            shapes[field.key] = field.shape
            keys.add(field.key)
        for key in value.keys() - keys:
            self._count(key)
            self._count(value[key], shapes.get(key, ANY))
        plain = {key: self.write(item, shapes.get(key, ANY)) for key, item in value.items()}
        return _escape_keys(plain)

    def _attributes_as_record(self, value: Any, fields: Iterable[RecordField]) -> dict[str, Any]:
        """Convert those of the declared fields that an ORM object has, by alias or by name."""
        plain = {}
        loaded = set(getattr(value, "__dict__", ()))
        for field in fields:
            item = getattr(value, field.key, _MISSING)
            if item is _MISSING:
                item = getattr(value, field.name, _MISSING)
            if item is not _MISSING:
                if field.key not in loaded and field.name not in loaded:
                    self._count(item, field.shape)
                plain[field.key] = self.write(item, field.shape)
        return plain

    def _model(self, value: Any, shape: Shape) -> Any:
        """Convert an instance of a pydantic model or a pydantic dataclass.

        We write the fields ourselves, and only involve pydantic for custom serializers.
        """
        if shape.is_root_model:  # It is encoded as its root, without a map of its own.
            if shape.fields_with_serializers:
                return self._run_serializers(value, shape)
            return self.write(value.root, shape.fields["root"].shape)

        plain: dict[Any, Any]
        if not shape.fields_with_serializers:
            plain = self._model_fields(value, shape, dumped={})
        elif WHOLE_MODEL not in shape.fields_with_serializers:
            plain = self._model_fields(value, shape, dumped=self._run_serializers(value, shape))
        else:
            dumped_model = self._run_serializers(value, shape)
            if not isinstance(dumped_model, dict):  # Only a map can hold the additions below.
                return dumped_model
            # The dump uses the field names, but the validator expects their aliases.
            keys_by_name = {field.name: key for key, field in shape.fields.items()}
            plain = {keys_by_name.get(name, name): item for name, item in dumped_model.items()}

        if not shape.is_model:  # A dataclass has no `model_extra` or `model_fields_set`.
            return plain

        if shape.cls.model_config.get("extra") == "allow":
            plain |= self._extra_fields(value)
        # Tell the reader which fields were never set, so that it can restore `model_fields_set`.
        unset = _unset_fields(value, shape, plain)
        if shape.omits_unset:
            for key in {*unset, *getattr(shape.cls, OMITS_UNSET)}:
                if plain[key] is None:
                    del plain[key]
                    unset.pop(key, None)
        if unset:
            plain[UNSET] = unset
        return plain

    def _run_serializers(self, model: Any, shape: Shape) -> Any:
        """Return the plain data that a model's custom serializers produce."""
        dump_model = _pydantic_support().dump_model
        return dump_model(shape.cls, model, shape.fields_with_serializers, self._write_output)

    def _model_fields(self, model: Any, shape: Shape, dumped: dict[str, Any]) -> dict[str, Any]:
        """Convert a model's declared fields. `dumped` has the output of its field serializers."""
        plain = {}
        for name, key, field_shape, info in shape.sent_fields:
            item = getattr(model, name, _MISSING)
            if item is _MISSING:
                continue
            if name in dumped:
                plain[key] = dumped[name]
            elif type(item) in self._verbatim and field_shape.unwrapped.kind == "scalar":
                plain[key] = item  # Most fields are like this, so save them a call.
            elif type(item) is Sentinel and item is info.default:
                continue  # Such as pydantic's `MISSING`. The reader has the same default.
            else:
                plain[key] = self.write(item, field_shape)
        return plain

    def _extra_fields(self, model: Any) -> dict[str, Any]:
        extra = model.model_extra or {}
        if any(map(_is_reserved, extra)):
            raise InvalidValueError(f"extra field names must not start with {PREFIX!r}")
        return {key: self.write(item, ANY) for key, item in extra.items()}

    def _custom(self, value: Any, shape: Shape, is_ambiguous: bool) -> Any:
        if hasattr(value, "get_secret_value"):
            sightings.latest = object()
            content = value.get_secret_value()
            self._count(content)
            return self.write(content, ANY)
        # Validation may make it a secret, or its serializer may unwrap one that is inside it.
        if is_secret_type(shape.cls) or shape_of_value(value).kind not in ("scalar", "custom"):
            sightings.latest = object()
        if isinstance(value, PRIMITIVES) and not isinstance(value, shape.cls):
            self._count(value)
            return self.write(value, ANY)  # Raw input, such as a str for an HttpUrl.
        try:
            _pydantic = _pydantic_support()
        except ImportError:
            self._count(value)
            return self.write(value, ANY)
        return _pydantic.dump(shape, value, lambda dumped: self._write_output(dumped, is_ambiguous))

    def _write_output(self, value: Any, is_ambiguous: bool = False) -> Any:
        """Write the output of a pydantic serializer."""
        self._count(value)
        return self._write_dumped(value, is_ambiguous)

    def _write_dumped(self, value: Any, is_ambiguous: bool = False) -> Any:
        if type(value) in self._verbatim:
            return value
        if isinstance(value, DICTS):
            if all(type(key) is str for key in value):
                return _escape_keys({key: self._write_dumped(item) for key, item in value.items()})
        elif hasattr(value, "get_secret_value"):
            sightings.latest = object()
            value = value.get_secret_value()
            self._count(value)
        elif isinstance(value, list):
            return [self._write_dumped(item) for item in value]
        return self.write(value, _SCALAR, is_ambiguous)


_SCALAR = Shape("scalar")
_VERBATIM = frozenset(PRIMITIVES)
_JSON_VERBATIM = frozenset((NoneType, bool, int, str))
_ONLY_STRINGS = frozenset([str])
_CONTAINERS = (list, set, tuple, *DICTS)
_TIMES = (datetime, time)


@cache  # An import statement costs more than serializing a field.
def _pydantic_support() -> Any:
    from microos._base.values import pydantic_support

    return pydantic_support


def _is_reserved(key: Any) -> bool:
    return type(key) is str and key.startswith(PREFIX)


def _escape_keys(plain: dict[Any, Any]) -> dict[Any, Any]:
    """Escape a map if any of its keys could be mistaken for a tag."""
    if any(map(_is_reserved, plain)):
        return tag("dict", [list(pair) for pair in plain.items()])
    return plain


def _is_only_int(shape: Shape) -> bool:
    return [member.cls for member in members_of(shape)] == [int]


def _lay_out_struct(fields: dict[str, Any], shape: Shape) -> Any:
    """Apply a Struct's `tag` and `array_like` options to its converted fields."""
    config = shape.cls.__struct_config__
    if config.array_like and len(fields) < len(shape.fields):
        raise InvalidValueError("an array_like Struct cannot have UNSET fields")
    if config.tag is not None:
        fields = {config.tag_field: config.tag, **fields}
    return list(fields.values()) if config.array_like else fields


def _write_time(value: datetime | time, is_ambiguous: bool = False) -> Any:
    """Convert a time, with or without a date, to an ISO 8601 string that may be tagged."""
    text = value.isoformat()
    if not is_ambiguous and not is_odd_offset(value.utcoffset()):
        return text
    return tag("datetime" if isinstance(value, datetime) else "time", text)


def is_odd_offset(offset: timedelta | None) -> bool:
    """Return whether a UTC offset has a fraction of a minute, as some historical ones do.

    RFC 3339 can't represent these, so only the tag's parser accepts them.
    """
    return offset is not None and bool(offset.seconds % 60 or offset.microseconds)


_TO_TEXT: dict[type, Callable[[Any], Any]] = {
    Decimal: str,
    UUID: str,
    date: date.isoformat,
    datetime: _write_time,
}


def _is_array(value: Any) -> bool:
    return isinstance(value, Collection) and not isinstance(value, (*SCALARS, Mapping))


def _stays_hashable(value: Any) -> bool:
    if isinstance(value, tuple | frozenset):
        return all(map(_stays_hashable, value))
    return isinstance(value, SCALARS)


def _unset_fields(model: Any, shape: Shape, plain: dict[str, Any]) -> dict[str, bool]:
    """Return the content of the `UNSET` tag for the fields of a model that are in `plain`."""
    set_names = model.__pydantic_fields_set__
    unset = {}
    for name, key, is_default in default_tests(shape):
        if name not in set_names and key in plain:
            unset[key] = is_default(getattr(model, name))
    return unset


@lru_cache(1024)
def default_tests(shape: Shape) -> list[tuple[str, str, Callable[[Any], bool]]]:
    """Return the name, the key and the `_default_test` of each field of a model."""
    return [(field.name, key, _default_test(field)) for key, field in shape.fields.items()]


def _default_test(field: RecordField) -> Callable[[Any], bool]:
    """Return a test of whether the decoder can restore an unset value from the field's default."""
    default = field.info.default
    if get_origin(field.info.annotation) is Literal:  # Keep it, as it may pick a union's member.
        return lambda value: value is None and default is None
    if field.info.default_factory is not None:
        # A factory's result may vary, so only count on one like `list`, which gives an empty one.
        return lambda value: isinstance(value, _CONTAINERS) and not value
    return lambda value: value is default or is_equal(value, default)


def is_instance(value: Any, shape: Shape) -> bool:
    return type(value) is shape.cls or isinstance(value, shape.instance_of)


def member_for(value: Any, union: Shape) -> Shape | None:
    """Return the union member that best matches a value, or None if none does."""
    members = members_of(union)
    if len(members) == 1:
        return members[0]
    fitting = [each for each in members if is_instance(value, each) and _has_length(value, each)]
    # One collection stands for another, such as a tuple for a list. If it were written without a
    # type, the records in it would keep the fields of their subclasses.
    if not fitting and isinstance(value, Mapping):
        # Only a plain dict selects a TypedDict. Another mapping, such as a database row, could
        # stand for any record, so we leave that to `ValueWriter._union`.
        is_plain = isinstance(value, DICTS)
        fitting = [
            each for each in members if each.kind == "dict" or (is_plain and each.cls is dict)
        ]
    elif not fitting and _is_array(value):
        arrays = (each for each in members if each.kind in ("list", "tuple"))
        fitting = [each for each in arrays if _has_length(value, each)]
    if not fitting:
        return None
    if len(fitting) == 1:
        return fitting[0]

    best = min(fitting, key=lambda member: _distance(value, member))
    if best.kind not in ("list", "dict"):
        return best
    # The members of `list[A] | list[B]` differ only in their items, so we treat the union as
    # `list[A | B]`, and choose a member for each item.
    parts_by_member = [member.parts for member in fitting if member.kind == best.kind]
    merged_parts = [union_of(parts) for parts in zip(*parts_by_member, strict=True)]
    return Shape(best.kind, best.cls, merged_parts)


def _has_length(value: Any, member: Shape) -> bool:
    """Return whether a value has as many items as a union member requires, if it requires any."""
    return member.kind != "tuple" or len(value) == len(member.parts)


def _distance(value: Any, member: Shape) -> tuple[int, int]:
    """Rank a union member: the nearest base class wins, then the TypedDict with the best keys."""
    ancestors = type(value).__mro__[:-1]  # Without `object`, which says nothing about the value.
    level = ancestors.index(member.cls) if member.cls in ancestors else len(ancestors)
    is_typed_dict = member.kind == "record" and member.cls is dict
    mismatched_keys = len(value.keys() ^ member.fields_for(value).keys()) if is_typed_dict else 0
    return level, mismatched_keys


class ValueDifference(NamedTuple):
    """A place where a value differs from its round-tripped copy."""

    path: str
    is_corruption: bool
    """False if a validator merely normalized its input. A change to an object that had already been
    validated can't be that, so it is always corruption.
    """


def differences(
    before: Any, after: Any, declared: Shape, path: str = "$", is_validated: bool = False
) -> Iterator[ValueDifference]:
    """Yield the places where a value differs from its round-tripped copy.

    Args:
        is_validated: Whether `before` is part of an object that had already been validated.
    """
    if declared.kind == "union":
        shape = member_for(before, declared) or ANY
    else:
        shape = declared

    # First, settle the cases that need no look inside the value.
    if before is after:
        return
    if before is None or after is None:
        yield ValueDifference(path, is_corruption=is_validated)
        return
    if shape.kind in ("scalar", "custom"):
        if _has_scalar_changed(before, after, is_validated):
            yield ValueDifference(path, is_corruption=is_validated)
        return
    # There is nothing to compare if no type is declared. Nor is there if the original had another
    # type, such as a dict in place of a record, because validation is supposed to convert that.
    if shape.kind == "any" or not is_instance(before, shape):
        return
    if not is_instance(after, shape):
        # It was decoded as a different member of a union.
        yield ValueDifference(path, is_corruption=True)
        return
    is_collection = shape.kind != "record"
    if is_collection and len(before) != len(after):
        # Items were added or removed, so they can't be paired up.
        yield ValueDifference(path, is_corruption=is_validated)
        return

    # Both are collections or records of the declared type, so compare them part by part.
    if is_collection:
        parts = _items_to_compare(before, after, shape)
        are_parts_validated = is_validated
    else:
        for name in _newly_set_fields(before, after, shape):
            yield ValueDifference(f"{path}.{name}", is_corruption=True)
        parts = _fields_to_compare(before, after, shape)
        # If the record has validators, they already ran when it was constructed.
        are_parts_validated = is_validated or shape.is_pydantic or has_post_init(shape.cls)

    for old, new, part_shape, path_step in parts:
        # Most parts are equal primitives, which don't need a recursive call.
        if type(old) not in _VERBATIM or old != new:
            yield from differences(old, new, part_shape, path + path_step, are_parts_validated)


_PartToCompare = tuple[Any, Any, Shape, str]
"""A field or an item before and after a round trip, its shape, and its step in the path."""


def _has_scalar_changed(before: Any, after: Any, is_validated: bool) -> bool:
    # It isn't a change if raw input was parsed, such as a string that became a `UUID`.
    was_parsed = type(before) is not type(after) and isinstance(before, PRIMITIVES)
    if was_parsed and not is_validated:
        return False
    return not is_equal(before, after)


def _newly_set_fields(before: Any, after: Any, shape: Shape) -> list[str]:
    """Return the fields of a model that were unset, but count as set after a round trip."""
    if not shape.is_model or shape.is_root_model:
        return []
    names = after.model_fields_set - before.model_fields_set
    if not names:
        return []
    return [field.name for field in shape.sent_fields if field.name in names]


def _fields_to_compare(before: Any, after: Any, shape: Shape) -> Iterator[_PartToCompare]:
    for key, field in shape.fields_for(before).items():
        if shape.cls is dict:  # A TypedDict, whose keys may be optional.
            if key in before:
                yield before[key], after.get(key), field.shape, f".{key}"
        elif not field.is_excluded:
            old = getattr(before, field.name, None)
            new = getattr(after, field.name, None)
            yield old, new, field.shape, f".{field.name}"


def _items_to_compare(before: Any, after: Any, shape: Shape) -> Iterator[_PartToCompare]:
    """Pair up the items of two collections of the same length, unless they are unordered sets."""
    if shape.kind == "dict":
        key_shape, item_shape = shape.parts
        entries = zip(before.items(), after.items(), strict=True)
        for (old_key, old_item), (new_key, new_item) in entries:
            # The path ends up in error messages, so it must not reveal the key.
            yield old_key, new_key, key_shape, "[...]"
            yield old_item, new_item, item_shape, "[...]"
    elif not isinstance(before, set | frozenset):
        shapes = shape.parts if shape.kind == "tuple" else shape.parts * len(before)
        for index, (old, new, item_shape) in enumerate(zip(before, after, shapes, strict=False)):
            yield old, new, item_shape, f"[{index}]"


def has_post_init(cls: Any) -> bool:
    """Return whether decoding an instance of a class runs code that may modify it."""
    return hasattr(cls, "__post_init__") or hasattr(cls, "__attrs_post_init__")


def is_equal(before: Any, after: Any) -> bool:
    """Return whether a value has survived a round trip. If we can't tell, assume that it has."""
    if isinstance(before, _TIMES) and isinstance(after, _TIMES):
        return before.isoformat() == after.isoformat()  # `==` ignores the UTC offset.
    # Objects without an `__eq__` compare by identity, which a copy never has, so we assume that
    # they are equal. Enum members and None are singletons, so for them identity is meaningful.
    compare: object = type(before).__eq__
    if type(before) is type(after) and compare is object.__eq__:
        return before is after or not isinstance(before, Enum | NoneType)
    try:
        # NaN is the only value that isn't equal to itself.
        return bool(before == after or (before != before and after != after))
    except ArithmeticError, ValueError:  # Signaling NaNs and NumPy arrays cannot be compared.
        return True


def _remedy_for(cls: type) -> str:
    """Say what to use in place of an object that can't be encoded."""
    if hasattr(cls, "cr_frame"):
        return "did you forget an `await`?"
    if cls is Sentinel:
        return "a sentinel has no meaning in another process, so omit it, or use None or an enum"
    if is_secret_type(cls):
        return (
            f"declare it as {cls.__name__}, for example in a typed stub (`@microos.remote`), "
            "because an unwrapped secret may be shown unmasked"
        )
    if hasattr(cls, "pk"):
        return "use the row's primary key instead"
    if hasattr(cls, "read"):
        return "use the file's contents instead, or save the file and use its name"
    if cls.__module__ == "django.utils.functional":
        return "use a plain value instead, such as request.user.pk or str(text)"
    return SUPPORTED
