"""Adds to pydantic's JSON Schemas what `schemas.py` promises."""

from __future__ import annotations

from typing import Any

from pydantic.json_schema import GenerateJsonSchema
from pydantic_core import SchemaError, SchemaValidator, core_schema

from microos._base.values.schemas import (
    BYTES,
    EMPTY_DEFAULTS,
    NUMBER_CONSTRAINTS,
    UNDESCRIBED,
    Schema,
    enum_schema,
    in_stable_order,
)

_TIME_CONSTRAINTS = ("ge", "gt", "le", "lt", "now_op")
_DECIMAL_CONSTRAINTS = {"max_digits": "x-max-digits", "decimal_places": "x-decimal-places"}


class PydanticSchemaWriter(GenerateJsonSchema):
    """Each method overrides the one that describes the core schema of that name."""

    ignored_warning_kinds = {"skipped-choice", "non-serializable-default"}  # noqa: RUF012

    def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> Schema:
        """Don't fail, because a service that needs no contract can use such a type."""
        cls = schema.get("cls")
        return {UNDESCRIBED: f"{getattr(cls, '__name__', 'its type')} has no JSON Schema"}

    def field_title_should_be_set(self, schema: Any) -> bool:
        return False  # It would only repeat the field's name.

    def generate_inner(self, schema: Any) -> Schema:
        """Describe a field with a custom serializer by what that returns, which is what is sent."""
        serializer = schema.get("serialization", {})
        is_used = serializer.get("when_used", "always") == "always"
        if is_used and "return_schema" in serializer and schema["type"] != "model":
            return super().generate_inner(serializer["return_schema"])
        return super().generate_inner(schema)

    def get_default_value(self, schema: Any) -> Any:
        if schema.get("default_factory") in EMPTY_DEFAULTS:
            return EMPTY_DEFAULTS[schema["default_factory"]]
        return super().get_default_value(schema)

    def encode_default(self, dft: Any) -> Any:
        return in_stable_order(dft, super().encode_default(dft))

    def decimal_schema(self, schema: Any) -> Schema:
        described: Schema = {"type": "string", "format": "decimal"}
        for name, keyword in NUMBER_CONSTRAINTS.items():
            if name in schema:
                described[keyword] = float(schema[name])
        for name, keyword in _DECIMAL_CONSTRAINTS.items():
            if name in schema:
                described[keyword] = schema[name]
        return described

    def bytes_schema(self, schema: Any) -> Schema:
        return super().bytes_schema(schema) | BYTES

    def datetime_schema(self, schema: Any) -> Schema:
        return super().datetime_schema(schema) | _time_zone(schema) | self._limits(schema)

    def time_schema(self, schema: Any) -> Schema:
        return super().time_schema(schema) | _time_zone(schema) | self._limits(schema)

    def date_schema(self, schema: Any) -> Schema:
        return super().date_schema(schema) | self._limits(schema)

    def timedelta_schema(self, schema: Any) -> Schema:
        return super().timedelta_schema(schema) | self._limits(schema)

    def float_schema(self, schema: Any) -> Schema:
        return super().float_schema(schema) | self._limits(schema, ("allow_inf_nan",))

    def _limits(self, schema: Any, names: tuple[str, ...] = _TIME_CONSTRAINTS) -> Schema:
        limits = {name: self.encode_default(schema[name]) for name in names if name in schema}
        return {"x-limits": limits} if limits else {}

    def enum_schema(self, schema: Any) -> Schema:
        described = super().enum_schema(schema)
        del described["enum"]
        values = [self.encode_default(member.value) for member in schema["cls"]]
        return described | enum_schema(schema["cls"], values)

    def dict_schema(self, schema: Any) -> Schema:
        keys = self.generate_inner(schema.get("keys_schema", {"type": "any"}))
        described = super().dict_schema({**schema, "keys_schema": {"type": "str"}})  # type: ignore[typeddict-item]
        return described if keys == {"type": "string"} else described | {"x-keys": keys}


def _time_zone(schema: Any) -> Schema:
    if "tz_constraint" not in schema:
        return {}
    return {"x-timezone": schema["tz_constraint"] != "naive"}


def is_pydantic_pattern(pattern: str) -> bool:
    """Return whether pydantic's own regex dialect, which differs from Python's, has a pattern."""
    try:
        SchemaValidator(core_schema.str_schema(pattern=pattern))
    except SchemaError:
        return False
    return True
