"""The codec's pydantic integration, which is only imported for types that involve pydantic."""

import math
import re
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from copy import deepcopy
from decimal import Decimal
from functools import lru_cache, partial
from typing import Any, get_args

import pydantic
import pydantic_core
from pydantic.json_schema import GenerateJsonSchema, JsonSchemaMode, NoDefault
from pydantic_core import SchemaError, SchemaValidator, core_schema

from microos._base.values.errors import InvalidValueError, redact_input
from microos._base.values.schemas import (
    BYTES,
    EMPTY_DEFAULTS,
    NUMBER_CONSTRAINTS,
    UNDESCRIBED,
    Schema,
    enum_schema,
    in_stable_order,
    is_finite,
)
from microos._base.values.shapes import PRIMITIVES, WHOLE_MODEL, Shape

ERRORS_SHOWN = 5

_IMMUTABLE = frozenset(PRIMITIVES)

_FIXED_MESSAGES = set(get_args(pydantic_core.core_schema.ErrorType)) - {
    *("value_error", "assertion_error", "union_tag_invalid", "get_attribute_error"),
}
"""The pydantic error types whose messages never include the input value."""

_WIRE_FORM_ERRORS = {
    *("is_instance_of", "dataclass_exact_type", "decimal_type", "uuid_type"),
    *("date_type", "datetime_type", "time_type", "time_delta_type"),
    *("tuple_type", "set_type", "frozen_set_type", "frozen_dict_type"),
}
"""The errors that strict mode raises for valid values merely because they were serialized."""

_HOOKS = (
    *("custom_init", "post_init", "serialization", "serialization_exclude", "validation_alias"),
    *("strip_whitespace", "to_lower", "to_upper"),
    *("str_strip_whitespace", "str_to_lower", "str_to_upper"),
)
"""The pydantic core schema keys which indicate that a round trip may change a value."""


class PydanticValidator:
    """Validates plain data with pydantic.

    Raises:
        TypeError: If pydantic doesn't support the type, or couldn't read back its own output.
    """

    def __init__(self, hint: Any, shape: Shape) -> None:
        self._adapter = _checked_adapter(hint, shape)
        self._run_pydantic: Callable[..., Any]
        """pydantic's function that validates Python data, as opposed to JSON."""
        if shape.is_table:  # A SQLModel table skips validation everywhere else.
            self._run_pydantic = hint.model_validate
        else:
            self._run_pydantic = self._adapter.validator.validate_python

        schemas = list(_nodes(self._adapter.core_schema))
        self._is_strict = any(schema.get("strict") is True for schema in schemas)
        """Whether any part of the type uses pydantic's strict mode."""
        self._has_hooks = any(map(_may_change, schemas))
        self.may_change = self._is_strict or self._has_hooks
        """Whether a valid value might change in a round trip."""
        self._field_names = _names_and_keys_of_fields(shape)
        """The names that may appear in the path of an error, as opposed to dict keys."""

        # A field whose only alias is an `AliasPath` is serialized under its field name, so pydantic
        # must be told to accept that name. The schema represents such an alias as a list.
        has_alias_path = any(isinstance(schema.get("validation_alias"), list) for schema in schemas)
        self._options: dict[str, Any] = {"by_name": True} if has_alias_path else {}

    def validate(self, plain: Any) -> Any:
        """Convert plain data to the type, or raise `InvalidValueError`. This may mutate `plain`."""
        try:
            if self._is_strict:
                return self._validate_strict(plain)
            return self._run_pydantic(plain, **self._options)
        except pydantic.ValidationError as error:
            errors = [self._redact(each, plain) for each in error.errors()[:ERRORS_SHOWN]]
        # Raise outside of the `except` block, so that pydantic's error, which quotes the input,
        # doesn't become the context of ours.
        if len(errors) == 1:
            raise errors.pop()  # Its traceback leads back to this frame, which mustn't keep it.
        first, *others = errors
        distinct_others = "; ".join(dict.fromkeys(map(str, others)))
        raise InvalidValueError(f"{first.problem} (also: {distinct_others})", first.path)

    def check(self, plain: Any) -> None:
        """Validate plain data, and raise pydantic's own error, which may quote the value."""
        self._run_pydantic(plain, **self._options)

    def _validate_strict(self, plain: Any) -> Any:
        """Validate in strict mode, but accept the serialized form of types such as `UUID`."""
        # Strict mode accepts serialized forms only in JSON input, so that is the second attempt.
        # The first one gets a copy, because validators may mutate their input.
        try:
            return self._run_pydantic(_copy(plain) if self._has_hooks else plain, **self._options)
        except pydantic.ValidationError as error:
            failure = error
        try:
            return self._adapter.validate_json(pydantic_core.to_json(plain), **self._options)
        except pydantic_core.PydanticSerializationError:
            pass  # JSON can't represent raw bytes.
        except pydantic.ValidationError as error:
            failure = error
        if not all(each["type"] in _WIRE_FORM_ERRORS for each in failure.errors()):
            raise failure
        return self._run_pydantic(plain, strict=False, **self._options)

    def from_attributes(self, value: Any) -> Any:
        """Convert the ORM objects in a value to models, or return None if it is invalid."""
        with suppress(pydantic.ValidationError):
            return self._run_pydantic(value, from_attributes=True, **self._options)

    def _redact(self, error: pydantic_core.ErrorDetails, plain: Any) -> InvalidValueError:
        problem = error["msg"]
        if error["type"] not in _FIXED_MESSAGES:
            problem = redact_input(problem, error["input"])
        return InvalidValueError(problem, self._redacted_path(error, plain))

    def _redacted_path(self, error: pydantic_core.ErrorDetails, plain: Any) -> str:
        """Return the path of an error, such as `$.items[0].price`.

        Besides field names and list indexes, pydantic's location includes dict keys, which are user
        data and must be redacted, and the labels of union members, which we skip. To tell these
        apart, we follow the location through the input.
        """
        path = "$"
        location = error["loc"]
        ends_with_field = error["type"] in ("missing", "extra_forbidden")
        for depth, step in enumerate(location, 1):
            is_field = step in self._field_names or (ends_with_field and depth == len(location))
            if isinstance(plain, list | tuple) and isinstance(step, int):
                path += f"[{step}]"
                plain = plain[step] if step < len(plain) else None
            elif isinstance(plain, dict) and (is_field or step in plain):
                path += f".{step}" if is_field else "[...]"
                plain = plain.get(step)
        return path

    def render(self, value: Any) -> bytes:
        """Render a value as JSON, the way that pydantic would for an HTTP client."""
        try:
            return self._adapter.dump_json(value, by_alias=True, warnings=False)
        except pydantic_core.PydanticSerializationError:
            dumped = self._adapter.dump_python(value, by_alias=True, warnings=False)
            return pydantic_core.to_json(dumped, bytes_mode="base64", inf_nan_mode="null")

    def json_schema(self, mode: JsonSchemaMode) -> tuple[Schema, dict[str, Schema]]:
        """Return the JSON schema of the type, and the definitions that it refers to."""
        # Unlike `json_schema`, this leaves the outermost model among the definitions.
        schemas, document = pydantic.TypeAdapter.json_schemas(
            [(None, mode, self._adapter)], schema_generator=_PydanticSchemaWriter
        )
        return schemas[None, mode], document.get("$defs", {})


def _copy(plain: Any) -> Any:
    """Like `deepcopy`, but several times faster for plain data."""
    if type(plain) is dict:
        return {
            key: item if type(item) in _IMMUTABLE else _copy(item) for key, item in plain.items()
        }
    if type(plain) is list:
        return [item if type(item) in _IMMUTABLE else _copy(item) for item in plain]
    return deepcopy(plain)


def _checked_adapter(hint: Any, shape: Shape) -> pydantic.TypeAdapter[Any]:
    """Return the adapter for a type. An unusable type fails now, not when a value is first sent."""
    try:
        adapter = pydantic.TypeAdapter[Any](hint)
        adapter.rebuild(raise_errors=True)
        _check_serializable(shape, "a nested type", root=shape)
        for part in shape.walk():
            if part.is_pydantic:
                _check_fields(part)
    except (pydantic.PydanticUserError, NameError, pydantic_core.SchemaError) as error:
        # Our own message quotes this one, so keep only its first line.
        first_line, _, _ = str(error).partition("\n")
        raise TypeError(first_line.rstrip(".")) from None
    return adapter


def _names_and_keys_of_fields(shape: Shape) -> set[str]:
    names: set[str] = set()
    for part in shape.walk():
        for key, field in part.fields.items():
            names.update((key, field.name))
    return names


def _nodes(schema: Any) -> Iterator[dict[str, Any]]:
    """Yield every dict within a core schema."""
    if isinstance(schema, dict):
        yield schema
        opaque = ("default", "metadata") if isinstance(schema.get("type"), str) else ()
        schema = [item for key, item in schema.items() if key not in opaque]
    if isinstance(schema, list | tuple):
        for item in schema:
            yield from _nodes(item)


def _may_change(schema: dict[str, Any]) -> bool:
    kind = str(schema.get("type"))
    has_hook = any(map(schema.get, _HOOKS)) or schema.get("init") is False
    return has_hook or kind.startswith(("function", "union", "json"))


def _check_fields(model: Shape) -> None:
    """Raise TypeError if a model has a field that could never be deserialized."""
    serialized = model.fields_with_serializers
    for field in model.fields.values():
        where = f"{model.cls.__name__}.{field.name}"
        if field.info.exclude:
            if field.info.is_required():
                raise TypeError(f"{where} is required but excluded from serialization")
        elif field.name not in serialized and WHOLE_MODEL not in serialized:
            _check_serializable(field.shape, where)


def _check_serializable(shape: Shape, where: str, root: Shape | None = None) -> None:
    """Raise TypeError if a type contains objects that can't be serialized."""
    for inner in shape.walk(into_models=False):
        if inner.is_table and inner is not root:
            raise TypeError(f"{where} is a SQLModel table, which pydantic does not validate")
        if inner.kind == "custom" and not _has_serializer(inner):
            raise TypeError(f"{where} has no serializer")


def _has_serializer(shape: Shape) -> bool:
    schema = _adapter(shape).core_schema
    if schema["type"] in ("is-instance", "is-subclass", "callable"):
        return "serialization" in schema
    return bool(schema["type"] != "generator")


@lru_cache(1024)
def _adapter(shape: Shape) -> pydantic.TypeAdapter[Any]:
    config = pydantic.ConfigDict(arbitrary_types_allowed=True)
    return pydantic.TypeAdapter(shape.hint, config=config)


def json_format(shape: Shape) -> str:
    """Return a custom shape's JSON Schema `format`, or else its `type`, or an empty string."""
    try:
        schema = _adapter(shape).json_schema()
    except pydantic.PydanticInvalidForJsonSchema:
        return ""
    return "" if "contentMediaType" in schema else str(schema.get("format", schema.get("type", "")))


def dump(shape: Shape, value: Any, write: Callable[[Any], Any]) -> Any:
    """Serialize a value of a custom shape, passing pydantic's output through `write`."""
    return _serialize(partial(_adapter(shape).serializer.to_python, value), write)


def dump_model(cls: Any, model: Any, fields: Collection[str], write: Callable[[Any], Any]) -> Any:
    """Serialize some of a model's fields by name, passing pydantic's output through `write`."""
    include = None if WHOLE_MODEL in fields or "root" in fields else set(fields)
    serialize = partial(cls.__pydantic_serializer__.to_python, model, include=include)
    return _serialize(serialize, write)


def _serialize(serialize: Callable[..., Any], write: Callable[[Any], Any]) -> Any:
    # Try Python mode first, because JSON mode masks secrets and replaces NaN.
    for mode in ("python", "json"):
        try:
            return write(serialize(mode=mode, by_alias=False, round_trip=True, warnings=False))
        except InvalidValueError, pydantic_core.PydanticSerializationError:
            continue  # Discard the error, because its message includes the input value.
    raise InvalidValueError(
        "pydantic cannot serialize the value; define a custom serializer for this type"
    )


# JSON schemas.

_SCHEMA_HOOKS = ("pydantic_js_functions", "pydantic_js_annotation_functions")
_TIME_CONSTRAINTS = ("ge", "gt", "le", "lt", "now_op")
_DECIMAL_CONSTRAINTS = {"max_digits": "x-max-digits", "decimal_places": "x-decimal-places"}


class _PydanticSchemaWriter(GenerateJsonSchema):
    """Adds to pydantic's JSON Schemas what `schemas.py` promises."""

    ignored_warning_kinds = {"skipped-choice", "non-serializable-default"}  # noqa: RUF012

    def handle_invalid_for_json_schema(self, schema: Any, error_info: str) -> Schema:
        """Don't fail, because a service that needs no contract can use such a type."""
        cls = schema.get("cls")
        return {UNDESCRIBED: f"{getattr(cls, '__name__', 'its type')} has no JSON Schema"}

    def field_title_should_be_set(self, schema: Any) -> bool:
        return False  # It would only repeat the field's name.

    def generate_inner(self, schema: Any) -> Schema:
        """Describe a field with a custom serializer by what that returns, which is what is sent."""
        validated = super().generate_inner(schema)
        serializer = _own_serializer(schema)
        if not serializer or schema["type"] == "model" or self.mode == "serialization":
            return validated
        if "return_schema" not in serializer:
            if any(map(schema.get("metadata", {}).get, _SCHEMA_HOOKS)):
                return validated  # The application has described the type itself.
            return {UNDESCRIBED: "its serializer has no return annotation"} | validated
        sent = super().generate_inner(serializer["return_schema"])
        if validated == sent or "$ref" in repr(validated):
            return sent
        # Also record the type that the provider validates, so that a change to it shows.
        return sent | {"x-limits": {"validated_as": validated}}

    def model_schema(self, schema: Any) -> Schema:
        sent = _own_serializer(schema).get("return_schema", {"type": "any"})
        if sent["type"] not in ("any", "dict"):  # We take a dict to have the model's own fields.
            return self.generate_inner(sent)
        return super().model_schema(schema)

    def str_schema(self, schema: Any) -> Schema:
        described = super().str_schema(schema)
        flags = getattr(schema.get("pattern"), "flags", 0)
        if letters := "".join(each for each in "imsx" if flags & re.RegexFlag[each.upper()]):
            described["pattern"] = f"(?{letters}){described['pattern']}"
        return described

    def url_schema(self, schema: Any) -> Schema:
        return super().url_schema(schema) | self._limits(schema, ("allowed_schemes",))

    def get_default_value(self, schema: Any) -> Any:
        if not is_finite(schema.get("default")):
            return NoDefault
        if schema.get("default_factory") in EMPTY_DEFAULTS:
            return EMPTY_DEFAULTS[schema["default_factory"]]
        return super().get_default_value(schema)

    def encode_default(self, dft: Any) -> Any:
        return in_stable_order(dft, super().encode_default(dft))

    def decimal_schema(self, schema: Any) -> Schema:
        """Describe a decimal as the string that we send, but with the limits of a number."""
        described: Schema = {"type": "string", "format": "decimal"}
        for name, keyword in NUMBER_CONSTRAINTS.items():
            if name in schema:
                described[keyword] = _bound_as_float(name, schema[name])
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

    def frozendict_schema(self, schema: Any) -> Schema:
        return self.dict_schema(schema)


def _own_serializer(schema: Any) -> Any:
    """Return the application's serializer in a core schema if we use it, or else an empty dict."""
    serializer = schema.get("serialization", {})
    function = serializer.get("function")
    module = getattr(getattr(function, "func", function), "__module__", None) or "pydantic"
    is_used = serializer.get("when_used", "always") == "always"
    return serializer if is_used and not module.startswith("pydantic") else {}


def _bound_as_float(name: str, bound: Decimal) -> float:
    """Convert the limit of a decimal, rounding so that no valid value is excluded."""
    rounded = float(bound)
    if Decimal(str(rounded)) == Decimal(str(bound)):
        return rounded
    return math.nextafter(rounded, math.inf if name in ("le", "lt") else -math.inf)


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
