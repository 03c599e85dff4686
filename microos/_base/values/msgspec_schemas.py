"""Writes the JSON Schema of a type that msgspec validates.

`msgspec.json.schema` says too little for a contract. It describes a `datetime` as any string, omits
the type of a dict's keys, and puts module paths into the names of definitions.

Threads: any.
"""

from collections.abc import Callable, Mapping
from inspect import cleandoc
from typing import Any, get_origin

import msgspec
from msgspec import inspect

from microos._base.values.schemas import (
    BYTES,
    EMPTY_DEFAULTS,
    NUMBER_CONSTRAINTS,
    REFERENCE_PREFIX,
    UNDESCRIBED,
    Schema,
    SharedDefinitions,
    enum_schema,
    is_finite,
    without_modules,
)

_BYTES = BYTES | {"contentEncoding": "base64"}
_SCALARS: dict[type, Schema] = {
    inspect.AnyType: {},
    inspect.RawType: {},
    inspect.NoneType: {"type": "null"},
    inspect.BoolType: {"type": "boolean"},
    inspect.IntType: {"type": "integer"},
    inspect.FloatType: {"type": "number"},
    inspect.StrType: {"type": "string"},
    inspect.BytesType: _BYTES,
    inspect.ByteArrayType: _BYTES,
    inspect.MemoryViewType: _BYTES,
    inspect.DateTimeType: {"type": "string", "format": "date-time"},
    inspect.DateType: {"type": "string", "format": "date"},
    inspect.TimeType: {"type": "string", "format": "time"},
    inspect.TimeDeltaType: {"type": "string", "format": "duration"},
    inspect.UUIDType: {"type": "string", "format": "uuid"},
    inspect.DecimalType: {"type": "string", "format": "decimal"},
}
_SCALAR_CONSTRAINTS = {
    **NUMBER_CONSTRAINTS,
    "min_length": "minLength",
    "max_length": "maxLength",
    "pattern": "pattern",
    "tz": "x-timezone",
}
_ARRAY_CONSTRAINTS = {"min_length": "minItems", "max_length": "maxItems"}
_DICT_CONSTRAINTS = {"min_length": "minProperties", "max_length": "maxProperties"}

_FrozenDictType = getattr(inspect, "FrozenDictType", inspect.DictType)  # Older versions lack it.

_Record = (
    inspect.StructType | inspect.DataclassType | inspect.TypedDictType | inspect.NamedTupleType
)


class MsgspecSchemaWriter:
    """Describes one type, and collects the definitions that its schema refers to.

    Args:
        describe_custom: Describes a class that msgspec doesn't know, such as a pydantic model.
        render_default: Converts a field's default to JSON data.
    """

    def __init__(
        self,
        describe_custom: Callable[[Any, SharedDefinitions], Schema],
        render_default: Callable[[Any], Any],
    ) -> None:
        self._describe_custom = describe_custom
        self._render_default = render_default
        self._definitions = SharedDefinitions()
        self._names: dict[Any, str] = {}

    def write(self, hint: Any) -> tuple[Schema, dict[str, Schema]]:
        return self._describe(inspect.type_info(hint)), self._definitions.schemas

    def _describe(self, kind: inspect.Type) -> Schema:
        if type(kind) in _SCALARS:
            return _SCALARS[type(kind)] | _constraints(kind, _SCALAR_CONSTRAINTS)
        if isinstance(kind, _Record | inspect.EnumType):
            return self._reference(kind)
        match kind:
            case inspect.Metadata():
                return self._describe(kind.type) | (kind.extra_json_schema or {})
            case inspect.LiteralType():
                return {"enum": list(kind.values)}
            case inspect.UnionType():
                return self._union(kind)
            case inspect.TupleType():
                items = [self._describe(each) for each in kind.item_types]
                return _tuple(items, len(items))
            case inspect.CollectionType():
                return self._array(kind)
            case inspect.DictType() | _FrozenDictType():
                return self._dict(kind)
            case inspect.CustomType():
                return self._describe_custom(kind.cls, self._definitions)
            case _:
                return {UNDESCRIBED: f"msgspec's {type(kind).__name__} has no JSON Schema"}

    def _union(self, union: inspect.UnionType) -> Schema:
        schema: Schema = {"anyOf": [self._describe(each) for each in union.types]}
        structs = [each for each in union.types if isinstance(each, inspect.StructType)]
        if len(structs) == len(union.types) and not any(each.array_like for each in structs):
            mapping = {str(each.tag): self._reference(each)["$ref"] for each in structs}
            schema["discriminator"] = {"propertyName": structs[0].tag_field, "mapping": mapping}
        return schema

    def _array(self, kind: inspect.CollectionType) -> Schema:
        schema: Schema = {"type": "array"}
        if items := self._describe(kind.item_type):
            schema["items"] = items
        if isinstance(kind, inspect.SetType | inspect.FrozenSetType):
            schema["uniqueItems"] = True
        return schema | _constraints(kind, _ARRAY_CONSTRAINTS)

    def _dict(self, kind: inspect.DictType) -> Schema:
        schema: Schema = {"type": "object"}
        if values := self._describe(kind.value_type):
            schema["additionalProperties"] = values
        keys = self._describe(kind.key_type)
        if keys != {"type": "string"}:
            schema["x-keys"] = keys
        return schema | _constraints(kind, _DICT_CONSTRAINTS)

    def _reference(self, kind: _Record | inspect.EnumType) -> Schema:
        if kind.cls not in self._names:
            # The name comes first, because a field may refer to its own record. It only has to be
            # unique, because `SharedDefinitions.adopt` replaces it.
            name = self._names[kind.cls] = f"({len(self._names)})"
            self._definitions.schemas[name] = _title_and_description(kind.cls) | self._define(kind)
        return {"$ref": REFERENCE_PREFIX + self._names[kind.cls]}

    def _define(self, kind: _Record | inspect.EnumType) -> Schema:
        """Return the schema of a record or an enum, to be stored among the definitions."""
        if isinstance(kind, inspect.EnumType):
            return enum_schema(kind.cls, [member.value for member in kind.cls])

        properties = {field.encode_name: self._field(field) for field in kind.fields}
        required = [field.encode_name for field in kind.fields if field.required]
        if isinstance(kind, inspect.StructType) and kind.tag_field is not None:
            properties = {kind.tag_field: {"enum": [kind.tag]}, **properties}
            required.insert(0, kind.tag_field)

        if isinstance(kind, inspect.NamedTupleType) or getattr(kind, "array_like", False):
            items = [schema | {"title": name} for name, schema in properties.items()]
            return _tuple(items, len(required))
        schema: Schema = {"type": "object", "properties": properties, "required": required}
        if getattr(kind, "forbid_unknown_fields", False):
            schema["additionalProperties"] = False
        return schema

    def _field(self, field: inspect.Field) -> Schema:
        """Return a field's schema, with its default if that is fixed and JSON can express it."""
        try:
            schema = self._describe(field.type)
        except TypeError as error:
            raise TypeError(f"{field.name}: {error}") from None
        has_default = field.default is not msgspec.NODEFAULT and field.default is not msgspec.UNSET
        if has_default and is_finite(field.default):
            return schema | {"default": self._render_default(field.default)}
        if field.default_factory in EMPTY_DEFAULTS:
            return schema | {"default": EMPTY_DEFAULTS[field.default_factory]}
        return schema


def _tuple(items: list[Schema], required: int) -> Schema:
    schema: Schema = {"type": "array", "minItems": required, "maxItems": len(items)}
    if items:  # JSON Schema doesn't allow an empty list here.
        schema["prefixItems"] = items
    return schema


def _constraints(kind: inspect.Type, keywords: Mapping[str, str]) -> Schema:
    values = {keyword: getattr(kind, name, None) for name, keyword in keywords.items()}
    return {keyword: value for keyword, value in values.items() if value is not None}


def _title_and_description(hint: Any) -> Schema:
    cls = get_origin(hint) or hint
    schema = {"title": cls.__name__ if cls is hint else without_modules(repr(hint))}
    # Skip the docstring that a dataclass or named tuple generates from its signature.
    if cls.__doc__ and not cls.__doc__.startswith(f"{cls.__name__}("):
        schema["description"] = cleandoc(cls.__doc__)
    return schema
