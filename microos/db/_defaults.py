"""What a record type reads for a field that a stored record lacks (see `db/_search.py`)."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from math import isinf
from typing import Any

import msgspec

from microos._base.values import UNTYPED
from microos._base.values.shapes import RecordField, Shape
from microos.db._messages import FieldDefault

_COMPUTED = object()
"""Stands for a default that depends on the rest of the record."""


def default_of(record: Shape, field: RecordField) -> FieldDefault | None:
    """Return a field's default, or None if it has none or that is None.

    A default factory is called each time, as it is for each read.
    """
    value = _evaluate(record.cls, field)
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


def _evaluate(cls: Any, field: RecordField) -> Any:
    """Return the value of a field's default, `_COMPUTED`, or None if the field is required."""
    if field.info is not None:
        return _evaluate_pydantic(field.info)

    if issubclass(cls, msgspec.Struct):
        declared: Any = next(
            each for each in msgspec.structs.fields(cls) if each.name == field.name
        )
        return _value_or_call(declared.default, declared.default_factory, msgspec.NODEFAULT)

    if dataclasses.is_dataclass(cls):
        declared = cls.__dataclass_fields__[field.name]
        if type(declared.default).__name__ == "FieldInfo":
            return _evaluate_pydantic(declared.default)
        if not declared.init and hasattr(cls, "__post_init__"):
            return _COMPUTED
        return _value_or_call(declared.default, declared.default_factory, dataclasses.MISSING)

    if hasattr(cls, "__attrs_attrs__"):
        import attrs

        default: Any = attrs.fields_dict(cls)[field.name].default
        if hasattr(default, "factory"):
            return _COMPUTED if default.takes_self else default.factory()
        return None if default is attrs.NOTHING else default

    return None  # A TypedDict has no defaults.


def _evaluate_pydantic(info: Any) -> Any:
    # A renamed field takes the value that an older record has under another name.
    if len(getattr(info.validation_alias, "choices", ())) > 1:
        return _COMPUTED
    if getattr(info, "default_factory_takes_validated_data", False):
        return _COMPUTED
    return None if info.is_required() else info.get_default(call_default_factory=True)


def _value_or_call(default: Any, factory: Callable[[], Any] | Any, missing: object) -> Any:
    if factory is not missing:
        return factory()
    return None if default is missing else default
