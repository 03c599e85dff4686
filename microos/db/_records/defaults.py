"""What a record type reads for a field that a stored record lacks (see `db/_serving/search.py`)."""

import dataclasses
import sys
from collections.abc import Callable, Iterable
from math import copysign, isinf
from typing import Any

import msgspec

from microos._base import limits
from microos._base.values import UNTYPED
from microos._base.values.shapes import RecordField, Shape
from microos.db._records.messages import FieldDefault

_COMPUTED = object()
"""Stands for a default that depends on the rest of the record."""

Factory = Callable[[], Any]


def default_of(record: Shape, field: RecordField) -> FieldDefault | None:
    """Return a field's default, or None if it has none or that is None.

    A default factory is called each time, as it is for each read.
    """
    return _describe(field, _evaluate(record.cls, field, lambda factory: factory()))


def declared_defaults(record: Shape, keys: Iterable[str]) -> str:
    """Return `TableDefinition.defaults` for the fields with these JSON keys.

    The result of a factory may differ each time, so it counts as depending on the record.
    """
    defaults: dict[str, FieldDefault | None] = {}
    for key in keys:
        field = record.fields[key]
        value = _evaluate(record.cls, field, lambda _: _COMPUTED)
        # Shorten the value to what a column holds. JSON would turn infinity into null.
        if isinstance(value, str):
            value = value[: limits.DB_STRING_LENGTH]
        elif isinstance(value, float) and isinf(value):
            value = copysign(sys.float_info.max, value)
        if value is not None or field.shape.is_nullable:
            defaults[key] = _describe(field, value)
    return msgspec.json.encode(defaults).decode() if defaults else ""


def _describe(field: RecordField, value: Any) -> FieldDefault | None:
    if value is _COMPUTED:
        return FieldDefault(None)
    if value is None:
        return None
    try:
        return FieldDefault(json_value(value, field.name), field.shape.is_nullable)
    except TypeError:
        return FieldDefault(None)


def json_value(value: Any, name: str) -> Any:
    """Convert a value to the form in which JSON records have it."""
    if isinstance(value, float) and isinf(value):
        return float(value)  # JSON would turn it into null.
    return msgspec.json.decode(UNTYPED.render(value, name))


def _evaluate(cls: Any, field: RecordField, call: Callable[[Factory], Any]) -> Any:
    """Return the value of a field's default, `_COMPUTED`, or None if the field is required.

    Args:
        call: Returns the value to use for a default factory.
    """
    if field.info is not None:
        return _evaluate_pydantic(field.info, call)

    if issubclass(cls, msgspec.Struct):
        declared: Any = next(
            each for each in msgspec.structs.fields(cls) if each.name == field.name
        )
        return _value_or_call(declared, msgspec.NODEFAULT, call)

    if dataclasses.is_dataclass(cls):
        declared = cls.__dataclass_fields__[field.name]
        if type(declared.default).__name__ == "FieldInfo":
            return _evaluate_pydantic(declared.default, call)
        if not declared.init and hasattr(cls, "__post_init__"):
            return _COMPUTED
        return _value_or_call(declared, dataclasses.MISSING, call)

    if hasattr(cls, "__attrs_attrs__"):
        import attrs

        default: Any = attrs.fields_dict(cls)[field.name].default
        if hasattr(default, "factory"):
            return _COMPUTED if default.takes_self else call(default.factory)
        return None if default is attrs.NOTHING else default

    return None  # A TypedDict has no defaults.


def _evaluate_pydantic(info: Any, call: Callable[[Factory], Any]) -> Any:
    # A renamed field takes the value that an older record has under another name.
    if len(getattr(info.validation_alias, "choices", ())) > 1:
        return _COMPUTED
    if getattr(info, "default_factory_takes_validated_data", False):
        return _COMPUTED
    if info.default_factory is not None:
        return call(info.default_factory)
    return None if info.is_required() else info.get_default()


def _value_or_call(declared: Any, missing: object, call: Callable[[Factory], Any]) -> Any:
    if declared.default_factory is not missing:
        return call(declared.default_factory)
    return None if declared.default is missing else declared.default
