"""Converts values to plain data according to their shape, and detects lossy round trips."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from math import isfinite
from types import NoneType
from typing import Any, Literal, get_origin
from uuid import UUID

import msgspec

from microos._values.errors import SUPPORTED, InvalidValueError, SubstituteError
from microos._values.shapes import (
    ANY,
    PRIMITIVES,
    SCALARS,
    WHOLE_MODEL,
    RecordField,
    Shape,
    members_of,
    shape_of_value,
    union_of,
)
from microos._values.tags import PREFIX, UNSET, tag

Format = Literal["msgpack", "document", "json"]
"""The target format. The `document` format, which is used for configuration, requires string keys.
JSON has the same restriction, and also can't represent bytes, NaN or infinity.
"""

_MISSING: Any = object()


class ValueWriter:
    """Converts one value to plain data, without validating it.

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

    def write(self, value: Any, shape: Shape, is_ambiguous: bool = False) -> Any:
        """Convert a value to plain data.

        Args:
            is_ambiguous: Whether the reader needs a tag to recover the value's type.

        Raises:
            InvalidValueError: If the value contains an object that can't be encoded.
        """
        while shape.kind == "union" and len(shape.parts) == 1:
            shape = shape.parts[0]
        kind, cls = shape.kind, type(value)
        if kind == "custom" and value is not None:
            return self._custom(value, shape, is_ambiguous)
        if cls in self._verbatim:
            return value
        if kind == "union":
            return self._union(value, shape)
        if kind == "record" and (cls is shape.cls or not isinstance(value, SCALARS)):
            return self._record(value, shape)
        if kind == "dict" and (cls is dict or isinstance(value, Mapping)):
            return self._dict(value, *shape.parts)
        if kind in ("list", "tuple") and (cls is list or _is_array(value)):
            return self._array(value, shape, is_ambiguous)
        if isinstance(value, SCALARS):
            return self._scalar(value, is_ambiguous or kind == "any")
        return self._untyped(value)

    def _untyped(self, value: Any) -> Any:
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
        records = [each for each in members_of(shape) if each.kind == "record"]
        if records and not isinstance(value, SCALARS) and not _is_array(value):
            return self._substitute(value, (f for each in records for f in each.fields.values()))
        for custom in members_of(shape):
            if custom.kind == "custom":
                with suppress(InvalidValueError):
                    return self._custom(value, custom, is_ambiguous=True)
        return self.write(value, ANY)

    def _scalar(self, value: Any, is_ambiguous: bool) -> Any:
        text: str
        match value:
            case Enum():
                return self.write(value.value, ANY)
            case str():
                return str.__str__(value)
            case int():
                return int(value)
            case float():
                is_expressible = self._format != "json" or isfinite(value)
                return float(value) if is_expressible else tag("float", repr(float(value)))
            case bytes() | bytearray() | memoryview():
                if self._format == "json":
                    return tag("bytes", b64encode(value).decode())
                return bytes(value)
            case datetime() | time():
                name, text = "datetime" if isinstance(value, date) else "time", value.isoformat()
                # Some historical time zones have sub-minute UTC offsets, which RFC 3339 can't
                # represent.
                is_ambiguous |= bool((value.utcoffset() or timedelta()) % timedelta(minutes=1))
            case date():
                name, text = "date", value.isoformat()
            case timedelta():
                exact = timedelta(value.days, value.seconds, value.microseconds)
                name, text = "timedelta", msgspec.to_builtins(exact)
            case Decimal():
                name, text = "decimal", str(value)
            case _:
                assert isinstance(value, UUID)
                name, text = "uuid", str(value)
        return tag(name, text) if is_ambiguous else text

    def _array(self, value: Collection[Any], shape: Shape, is_ambiguous: bool) -> Any:
        write = self.write
        if shape.kind == "tuple" and len(shape.parts) == len(value):
            items = [write(item, part) for item, part in zip(value, shape.parts, strict=True)]
        else:
            part = shape.parts[0] if shape.kind == "list" else ANY
            items = [write(item, part) for item in value]
        if is_ambiguous and not isinstance(value, list):
            for kind in (tuple, set, frozenset):
                # Records are decoded as dicts, which are unhashable and can't be set members.
                if isinstance(value, kind) and (kind is tuple or all(map(_stays_hashable, value))):
                    return tag(kind.__name__, items)
        return items

    def _dict(self, value: Mapping[Any, Any], of_keys: Shape, of_values: Shape) -> Any:
        write = self.write
        keys = [key if type(key) is str else write(key, of_keys, _is_array(key)) for key in value]
        items = [write(item, of_values) for item in value.values()]
        kinds = set(map(type, keys))
        if self._format == "msgpack":
            is_expressible = kinds <= _VERBATIM
        elif [member.cls for member in members_of(of_keys)] == [int] and kinds == {int}:
            keys, is_expressible = list(map(str, keys)), True
        else:
            is_expressible = kinds <= {str}
        if not is_expressible:
            return tag("dict", [list(pair) for pair in zip(keys, items, strict=True)])
        plain = dict(zip(keys, items, strict=True))
        if len(plain) < len(keys):
            raise InvalidValueError(
                "duplicate dict key after serialization; keys must serialize to distinct values"
            )
        return _escape_keys(plain)

    def _record(self, value: Any, shape: Shape) -> Any:
        write, fields = self.write, shape.fields
        if shape.cls is dict and isinstance(value, Mapping):
            return {k: write(item, fields[k].shape) for k, item in value.items() if k in fields}
        if not is_instance(value, shape):
            if shape.is_root_model:
                return write(value, fields["root"].shape)
            return self._substitute(value, fields.values())
        if shape.is_pydantic:
            return self._model(value, shape)
        plain = {
            key: write(item, field.shape)
            for key, field in fields.items()
            if (item := getattr(value, field.name, msgspec.UNSET)) is not msgspec.UNSET
        }
        config = getattr(shape.cls, "__struct_config__", None)
        if config is None:
            return plain
        if config.array_like and len(plain) < len(fields):
            raise InvalidValueError("an array_like Struct cannot have UNSET fields")
        if config.tag is not None:
            plain = {config.tag_field: config.tag, **plain}
        return list(plain.values()) if config.array_like else plain

    def _substitute(self, value: Any, fields: Iterable[RecordField]) -> Any:
        """Convert a dict or an ORM object that was passed in place of a record."""
        if not self._allows_substitutes:
            raise SubstituteError(f"expected a record, got {type(value).__name__}")
        if isinstance(value, Mapping):
            shapes = {name: field.shape for field in fields for name in (field.name, field.key)}
            return _escape_keys(
                {k: self.write(item, shapes.get(k, ANY)) for k, item in value.items()}
            )
        if _is_array(value) and not hasattr(value, "_fields"):
            return self.write(value, ANY)
        plain = {}
        for field in fields:
            item = getattr(value, field.key, _MISSING)
            if item is _MISSING:
                item = getattr(value, field.name, _MISSING)
            if item is not _MISSING:
                plain[field.key] = self.write(item, field.shape)
        # If no fields matched, encode the object as untyped. Otherwise, an unrelated object would
        # be decoded as a record containing only default values.
        return plain or self._untyped(value)

    def _model(self, value: Any, shape: Shape) -> Any:
        cls, write, serialized = shape.cls, self.write, shape.serialized
        dumped: Any = {}
        if serialized:
            from microos._values import pydantic_support as _pydantic

            dumped = _pydantic.dump_model(cls, value, serialized, self._write_dumped)
        if shape.is_root_model:
            return dumped if serialized else write(value.root, shape.fields["root"].shape)
        if WHOLE_MODEL in serialized:
            if not isinstance(dumped, dict):
                return dumped
            keys = {field.name: key for key, field in shape.fields.items()}
            plain = {keys.get(name, name): item for name, item in dumped.items()}
        else:
            plain = {}
            for key, field in shape.fields.items():
                if field.info.exclude or (item := getattr(value, field.name, _MISSING)) is _MISSING:
                    continue
                if field.name in dumped:
                    plain[key] = dumped[field.name]
                elif field.shape.kind == "scalar" and type(item) in self._verbatim:
                    plain[key] = item  # Most fields are like this, so save them a call.
                else:
                    plain[key] = write(item, field.shape)
        if not shape.is_model:
            return plain
        if cls.model_config.get("extra") == "allow":
            extra = value.model_extra or {}
            if any(map(_is_reserved, extra)):
                raise InvalidValueError(f"extra field names must not start with {PREFIX!r}")
            plain |= {key: write(item, ANY) for key, item in extra.items()}
        were_set = value.__pydantic_fields_set__
        unset = {
            key: _holds_default(value, field)
            for key, field in shape.fields.items()
            if field.name not in were_set and key in plain
        }
        if unset:
            plain[UNSET] = unset
        return plain

    def _custom(self, value: Any, shape: Shape, is_ambiguous: bool) -> Any:
        if hasattr(value, "get_secret_value"):
            return self.write(value.get_secret_value(), ANY)
        if isinstance(value, PRIMITIVES) and not isinstance(value, shape.cls):
            return self.write(value, ANY)  # Raw input, such as a str for an HttpUrl.
        try:
            from microos._values import pydantic_support as _pydantic
        except ImportError:
            return self.write(value, ANY)
        return _pydantic.dump(shape, value, lambda dumped: self._write_dumped(dumped, is_ambiguous))

    def _write_dumped(self, value: Any, is_ambiguous: bool = False) -> Any:
        """Write the output of a pydantic serializer."""
        if isinstance(value, dict):
            if all(type(key) is str for key in value):
                return _escape_keys({key: self._write_dumped(item) for key, item in value.items()})
        elif hasattr(value, "get_secret_value"):
            value = value.get_secret_value()
        elif isinstance(value, list):
            return [self._write_dumped(item) for item in value]
        return self.write(value, _SCALAR, is_ambiguous)


_SCALAR = Shape("scalar")
_VERBATIM = frozenset(PRIMITIVES)
_JSON_VERBATIM = frozenset((NoneType, bool, int, str))


def _is_reserved(key: Any) -> bool:
    return type(key) is str and key.startswith(PREFIX)


def _escape_keys(plain: dict[Any, Any]) -> dict[Any, Any]:
    """Escape a map if any of its keys could be mistaken for a tag."""
    return tag("dict", list(map(list, plain.items()))) if any(map(_is_reserved, plain)) else plain


def _is_array(value: Any) -> bool:
    return isinstance(value, Collection) and not isinstance(value, (*SCALARS, Mapping))


def _stays_hashable(value: Any) -> bool:
    if isinstance(value, tuple | frozenset):
        return all(map(_stays_hashable, value))
    return isinstance(value, SCALARS)


def _holds_default(model: Any, field: RecordField) -> bool:
    """Return whether the decoder can restore an unset field from the field's default."""
    value = getattr(model, field.name)
    if value is not None and get_origin(field.info.annotation) is Literal:
        return False  # The field may be a union discriminator.
    if field.info.default_factory is not None:
        return isinstance(value, list | dict | set | tuple) and not value
    return value is field.info.default or _is_equal(value, field.info.default)


def is_instance(value: Any, shape: Shape) -> bool:
    return type(value) is shape.cls or isinstance(value, shape.instance_of)


def member_for(value: Any, union: Shape) -> Shape | None:
    """Return the union member that best matches a value, or None if none does."""
    members = members_of(union)
    if len(members) == 1:
        return members[0]
    fitting = [member for member in members if is_instance(value, member)]
    if len(fitting) < 2:
        return fitting[0] if fitting else None
    ancestors = type(value).__mro__[:-1]

    def distance(member: Shape) -> tuple[int, int]:
        level = ancestors.index(member.cls) if member.cls in ancestors else len(ancestors)
        is_typed_dict = member.kind == "record" and member.cls is dict
        return level, len(value.keys() ^ member.fields.keys()) if is_typed_dict else 0

    best = min(fitting, key=distance)
    if best.kind not in ("list", "dict"):
        return best
    # In `list[A] | list[B]`, the union members can only be distinguished by their element types.
    alike = [member.parts for member in fitting if member.kind == best.kind]
    return Shape(best.kind, best.cls, map(union_of, zip(*alike, strict=True)))


def differences(
    before: Any, after: Any, shape: Shape, path: str = "$", is_validated: bool = False
) -> Iterator[tuple[str, bool]]:
    """Yield the paths at which a value differs from its round-tripped copy.

    Each path is paired with a flag. The flag is true if the difference is inside an object that had
    already been validated, which means that the round trip corrupted the value. It is false if a
    validator merely normalized the input.
    """
    if shape.kind == "union":
        shape = member_for(before, shape) or ANY
    if before is after or (shape.kind == "any" and before is not None and after is not None):
        return
    parts: Iterable[tuple[Any, Any, Shape, str]] = ()
    if before is None or after is None:
        yield path, is_validated
    elif shape.kind in ("scalar", "custom"):
        is_input = type(before) is not type(after) and isinstance(before, PRIMITIVES)
        if (is_validated or not is_input) and not _is_equal(before, after):
            yield path, is_validated
    elif not is_instance(before, shape):
        return
    elif shape.kind == "record" and shape.cls is dict and isinstance(after, dict):
        fields = (field for key, field in shape.fields.items() if key in before)
        parts = ((before[f.key], after.get(f.key), f.shape, f".{f.key}") for f in fields)
    elif not is_instance(after, shape):
        yield path, True  # It was decoded as a different member of a union.
    elif shape.kind == "record":
        is_validated |= shape.is_pydantic or has_post_init(shape.cls)
        sent = [field for field in shape.fields.values() if not field.is_excluded]
        parts = (
            (getattr(before, f.name, None), getattr(after, f.name, None), f.shape, f".{f.name}")
            for f in sent
        )
        if shape.is_model and not shape.is_root_model:
            for field in sent:
                if field.name in after.model_fields_set - before.model_fields_set:
                    yield f"{path}.{field.name}", True
    elif len(before) != len(after):
        yield path, is_validated
    elif shape.kind == "dict":
        parts = (
            (old, new, part, "[...]")
            for pairs in zip(before.items(), after.items(), strict=True)
            for old, new, part in zip(*pairs, shape.parts, strict=True)
        )
    elif not isinstance(before, set | frozenset):
        shapes = shape.parts if shape.kind == "tuple" else shape.parts * len(before)
        items = enumerate(zip(before, after, shapes, strict=False))
        parts = ((old, new, part, f"[{index}]") for index, (old, new, part) in items)
    for old, new, part, step in parts:
        if type(old) not in _VERBATIM or old != new:
            yield from differences(old, new, part, path + step, is_validated)


def has_post_init(cls: Any) -> bool:
    """Return whether decoding an instance of a class runs code that may modify it."""
    return hasattr(cls, "__post_init__") or hasattr(cls, "__attrs_post_init__")


def _is_equal(before: Any, after: Any) -> bool:
    if isinstance(before, datetime | time) and isinstance(after, datetime | time):
        return before.isoformat() == after.isoformat()  # `==` ignores the UTC offset.
    compare: object = type(before).__eq__
    if type(before) is type(after) and compare is object.__eq__:
        return before is after or not isinstance(before, Enum | NoneType)
    try:
        return bool(before == after or (before != before and after != after))
    except (ArithmeticError, ValueError):  # Signaling NaNs and NumPy arrays cannot be compared.
        return True


def _remedy_for(cls: type) -> str:
    """Say what to use in place of an object that can't be encoded."""
    if hasattr(cls, "cr_frame"):
        return "did you forget an `await`?"
    if hasattr(cls, "pk"):
        return "use the row's primary key instead"
    if hasattr(cls, "read"):
        return "use the file's contents instead, or save the file and use its name"
    if cls.__module__ == "django.utils.functional":
        return "use a plain value instead, such as request.user.pk or str(text)"
    return SUPPORTED
