"""Shapes: simplified type hints that describe just the structure needed for serialization.

A shape describes a value's fields and items. It doesn't include constraints, which are enforced by
the validator. A shape can be built for any type hint. Recursive types produce cyclic shapes.

Threads: any.
"""

import dataclasses
import inspect
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property, lru_cache
from types import NoneType, UnionType
from typing import (
    Annotated,
    Any,
    ForwardRef,
    Literal,
    NamedTuple,
    Never,
    NoReturn,
    NotRequired,
    Required,
    TypeAliasType,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)
from uuid import UUID

import msgspec

from microos._base.python.new_types import resolve_lazy

PRIMITIVES = (NoneType, bool, int, float, str, bytes)
"""The types that MessagePack represents directly."""

SCALARS = (*PRIMITIVES, bytearray, memoryview, Enum, date, datetime, time, timedelta, Decimal, UUID)

WHOLE_MODEL = "*"
"""A placeholder field name indicating that a `model_serializer` serializes the whole model."""

OMITS_UNSET = "__microos_omits_unset__"
"""Marks a generated model in which None stands for a default that only the provider can compute,
such as a random ID. None isn't sent for a field that is unset, or whose key the attribute lists
because the provider doesn't accept None for it.
"""

_NEUTRAL_ANNOTATIONS = ("SerializeAsAny", "Discriminator", "Tag", "_AllowAnyJson")
"""pydantic annotations that don't affect serialization. The last one comes from `JsonValue`."""

ShapeKind = Literal["any", "scalar", "list", "tuple", "dict", "record", "union", "custom"]


class RecordField(NamedTuple):
    """One field of a record."""

    name: str
    key: str
    """The key under which the validator expects this field."""
    shape: Shape
    info: Any = None
    """pydantic's `FieldInfo`, if the record is a pydantic model or dataclass."""

    @property
    def is_excluded(self) -> bool:
        """Whether the field is declared with `Field(exclude=True)`, and so is never encoded."""
        return self.info is not None and bool(self.info.exclude)


class Shape:
    """The structure of a declared type.

    | kind | declared as | `parts` |
    |---|---|---|
    | `list` | a list, a set or a variable-length tuple | the item |
    | `tuple` | a fixed-length tuple or a NamedTuple | each item |
    | `dict` | a mapping | the key and the value |
    | `union` | a union | each member except None |
    | `record` | a dataclass, TypedDict, Struct, attrs class or model | its `extra_items`, if any |
    | `custom` | a type that only pydantic can serialize | none |
    """

    def __init__(self, kind: ShapeKind, cls: Any = object, parts: Iterable[Shape] = ()) -> None:
        self.kind = kind
        self.cls = cls
        """The runtime class of the values that have this shape."""
        self.parts = list(parts)
        """The shapes within this one, as listed in the table above."""
        self.fields: dict[str, RecordField] = {}
        """The fields of a record, by key."""
        self._allows_none = cls is NoneType
        """Whether this is the type of None, or a union from whose `parts` None was left out."""
        self.hint: Any = None
        """The type hint of a custom shape."""

        # These defaults hold except for pydantic's classes; see `_ShapeBuilder._model`.
        self.is_pydantic = False
        """Whether this is a pydantic model or a pydantic dataclass."""
        self.is_model = False
        """Whether this is a pydantic model, as opposed to a pydantic dataclass."""
        self.is_root_model = False
        """Whether this is a `RootModel`, which is encoded as the value of its `root` field."""
        self.is_table = False
        """Whether this is a SQLModel table class, which validates only in `model_validate`."""
        self.fields_with_serializers: frozenset[str] = frozenset()
        """The model's fields that have a `field_serializer`, or `WHOLE_MODEL` for all of them."""
        self.omits_unset = False
        """Whether the model has the attribute `OMITS_UNSET`."""
        self.instance_of = cls
        """The class for `isinstance` checks, without type arguments: `Page` for `Page[Item]`."""

        self.requires: set[str] = set()
        """The libraries (`pydantic` or `msgspec`) required to validate this type."""

    @property
    def is_nullable(self) -> bool:
        """Whether the type accepts None."""
        return self._allows_none or (
            self.kind == "union" and any(part.is_nullable for part in self.parts)
        )

    # These are cached, so they must not be used while the shape is being built.

    @cached_property
    def unwrapped(self) -> Shape:
        """The shape within an optional type, an alias or `Annotated`, which are unions of one."""
        is_wrapper = self.kind == "union" and len(self.parts) == 1
        return self.parts[0].unwrapped if is_wrapper else self

    @cached_property
    def sent_fields(self) -> list[RecordField]:
        return [field for field in self.fields.values() if not field.is_excluded]

    @cached_property
    def has_plain_defaults(self) -> bool:
        """Whether a model has no aliases, and no field with both a default and a custom shape."""
        fields = self.fields.values()
        optional = [field.shape for field in fields if not field.info.is_required()]
        has_custom = any(part.kind == "custom" for shape in optional for part in shape.walk())
        return not has_custom and all(field.key == field.name for field in fields)

    @cached_property
    def is_recursive(self) -> bool:
        children = self.parts + [field.shape for field in self.fields.values()]
        return any(self in child.walk() for child in children)

    @cached_property
    def has_records(self) -> bool:
        """Whether this is a record, or may contain one."""
        return any(shape.kind == "record" for shape in self.walk())

    @cached_property
    def is_array_like(self) -> bool:
        """Whether this is a Struct that is encoded as an array."""
        return hasattr(self.cls, "__struct_config__") and self.cls.__struct_config__.array_like

    @cached_property
    def fields_by_any_key(self) -> dict[str | int, RecordField]:
        """A record's fields by each key or position that they can be read from, the usual first."""
        if self.is_array_like:
            has_tag = self.cls.__struct_config__.tag is not None
            return dict(enumerate(self.fields.values(), start=int(has_tag)))
        fields: dict[Any, RecordField] = dict(self.fields)
        for field in self.fields.values():
            if field.info is not None:
                for alias in (*getattr(field.info.validation_alias, "choices", ()), field.name):
                    if isinstance(alias, str):
                        fields.setdefault(alias, field)
        return fields

    def fields_for(self, keys: Iterable[Any]) -> dict[str, RecordField]:
        """Return a record's fields, and one for each of `keys` that is among its `extra_items`."""
        if not self.parts:
            return self.fields
        return {key: RecordField(key, key, self.parts[0]) for key in keys} | self.fields

    def walk(self, *, into_models: bool = True) -> Iterator[Shape]:
        """Yield this shape and every nested shape, without duplicates."""
        seen = {self}
        pending = [self]
        for shape in pending:  # The list grows while we iterate over it.
            yield shape
            if shape.is_pydantic and not into_models:
                continue
            field_shapes = [field.shape for field in shape.fields.values()]
            for inner in shape.parts + field_shapes:
                if inner not in seen:
                    seen.add(inner)
                    pending.append(inner)


ANY = Shape("any")


def shape_of(hint: Any) -> Shape:
    """Return the shape of a type hint."""
    return _ShapeBuilder().shape(hint)


def hints_of(function: Any) -> dict[str, Any]:
    """Return the type hints of a function, with implicit recursive aliases made explicit.

    For an alias such as `Tree = int | list["Tree"]`, `get_type_hints` leaves the inner `"Tree"` as
    a forward reference, which no validator can resolve without the function's globals.
    """
    hints = get_type_hints(function, include_extras=True)
    names = {name for hint in hints.values() for name in _forward_references(hint)}
    module = inspect.unwrap(function).__globals__
    if not names or not names <= module.keys():
        return hints
    aliases = {name: TypeAliasType(name, resolve_lazy(module[name])) for name in names}
    return get_type_hints(function, localns=aliases, include_extras=True)


def _forward_references(hint: Any) -> Iterator[str]:
    if isinstance(hint, ForwardRef):
        yield hint.__forward_arg__
    for argument in get_args(hint):
        yield from _forward_references(argument)


_shape_of_class: Callable[[type], Shape] = lru_cache(1024)(shape_of)


def shape_of_value(value: object) -> Shape:
    """Return the shape of a value's own class, for values without a declared type."""
    return _shape_of_class(type(value))


def union_of(shapes: Iterable[Shape]) -> Shape:
    """Return the union of several shapes."""
    members = list(shapes)
    union = Shape("union", parts=(shape for shape in members if shape.cls is not NoneType))
    union._allows_none = len(union.parts) < len(members)
    return union


def is_secret_type(cls: Any) -> bool:
    return hasattr(cls, "get_secret_value")


def members_of(shape: Shape) -> list[Shape]:
    """Return the alternatives of a union with nested unions flattened, or the shape itself."""
    if shape.kind != "union":
        return [shape]
    return [member for part in shape.parts for member in members_of(part)]


def _is_for_pydantic(annotation: Any) -> bool:
    kind = annotation if isinstance(annotation, type) else type(annotation)
    return hasattr(annotation, "__get_pydantic_core_schema__") or any(
        base.__module__.partition(".")[0] in ("pydantic", "annotated_types")
        for base in kind.__mro__
    )


def _changes_serialization(annotation: Any) -> bool:
    """Return whether an annotation may customize a value's serialized form."""
    name = (annotation if isinstance(annotation, type) else type(annotation)).__name__
    is_neutral = name.endswith("Validator") or name in _NEUTRAL_ANNOTATIONS
    return hasattr(annotation, "__get_pydantic_core_schema__") and not is_neutral


class _ShapeBuilder:
    """Builds the shape of one type hint.

    A record or an alias is added to `_named` before its contents are visited. If it refers to
    itself, the inner reference therefore finds the unfinished shape instead of recursing forever.
    """

    def __init__(self) -> None:
        self._named: list[tuple[Any, Shape]] = []
        """The records and aliases seen so far. This is a list because hints may be unhashable."""
        self._open_aliases: list[Any] = []
        """The aliases whose values are being visited, with the innermost last."""

    def shape(self, hint: Any) -> Shape:
        """Return the shape of a hint. This handles `typing`'s constructs, and delegates types."""
        # For `list[int]`, these are `list` and `(int,)`. A plain class is its own origin.
        origin = get_origin(hint) or hint
        arguments = get_args(hint)
        if hint is None:
            return Shape("scalar", NoneType)
        if hint is Any or hint is object:
            return ANY
        if isinstance(hint, TypeVar):
            return self.shape(hint.__bound__ or Any)
        if isinstance(hint, str):
            return self._reference(hint)
        if isinstance(hint, ForwardRef):
            return self._reference(hint.__forward_arg__)
        if origin is Annotated:
            return self._annotated(hint, arguments[0], arguments[1:])
        if origin in (Union, UnionType):
            return union_of(map(self.shape, arguments))
        if origin is Literal:  # Only the types of the values matter for serialization.
            classes = dict.fromkeys(map(type, arguments))
            return union_of(Shape("scalar", cls) for cls in classes)
        if hasattr(hint, "__supertype__"):  # A NewType.
            return self.shape(hint.__supertype__)

        # We recognize these classes by name, because they are private and pydantic is optional.
        if type(hint).__name__ == "PydanticRecursiveRef":
            return self._recursive_generic(hint.type_ref)
        if type(origin).__name__.endswith("SpecialForm"):
            return self.shape(arguments[0] if arguments else Any)  # Final, NotRequired, ReadOnly.
        return self._type(hint, origin, arguments)

    def _type(self, hint: Any, origin: Any, arguments: tuple[Any, ...]) -> Shape:
        """Return the shape of a class or an alias, reusing it if we have seen the hint before."""
        for seen_hint, shape in self._named:
            if seen_hint == hint:
                if origin in self._open_aliases:
                    shape.requires.add("pydantic")  # msgspec cannot validate recursive aliases.
                return shape
        if type(origin).__name__ == "TypeAliasType":
            return self._alias(hint, origin, arguments)
        if not isinstance(origin, type):
            return self._custom(hint, object)
        return self._class(hint, origin, arguments)

    def _reference(self, name: str) -> Shape:
        """Resolve a forward reference within a type alias."""
        for alias in reversed(self._open_aliases):
            module = sys.modules.get(alias.__module__)
            names = {alias.__name__: alias, **{p.__name__: p for p in alias.__type_params__}}
            try:
                return self.shape(eval(name, vars(module) if module else {}, names))
            except NameError:
                continue
        return ANY

    def _recursive_generic(self, type_ref: str) -> Shape:
        """Resolve pydantic's placeholder for a generic model within that model's own fields."""
        # The reference has the form `module.Model:ID[arguments]`, with the `id` of the class.
        for _, shape in self._named[::-1]:
            if type_ref.partition("[")[0].endswith(f":{id(shape.instance_of)}"):
                return shape
        return ANY

    def _alias(self, hint: Any, alias: Any, arguments: tuple[Any, ...]) -> Shape:
        shape = Shape("union")
        self._named.append((hint, shape))
        self._open_aliases.append(alias)
        variables = dict(zip(alias.__type_params__, arguments, strict=False))
        shape.parts = [self.shape(_substitute(alias.__value__, variables))]
        self._open_aliases.pop()
        return shape

    def _annotated(self, hint: Any, inner: Any, annotations: Collection[Any]) -> Shape:
        # `Field(...)` keeps further annotations in its `metadata`.
        nested = [each for outer in annotations for each in getattr(outer, "metadata", ())]
        if any(map(_changes_serialization, (*annotations, *nested))):
            shape = self._custom(hint, self.shape(inner).cls)
        else:
            # Wrap the inner shape, which may be shared, so that `requires` applies only here.
            shape = Shape("union", parts=[self.shape(inner)])
        if any(map(_is_for_pydantic, annotations)):
            shape.requires.add("pydantic")
        if any(isinstance(annotation, msgspec.Meta) for annotation in annotations):
            shape.requires.add("msgspec")
        return shape

    def _custom(self, hint: Any, cls: Any) -> Shape:
        shape = Shape("custom", cls)
        shape.hint = hint
        if hasattr(cls, "__get_pydantic_core_schema__"):
            shape.requires.add("pydantic")
        return shape

    def _class(self, hint: Any, cls: Any, arguments: tuple[Any, ...]) -> Shape:
        """Return the shape of a class, given its type arguments."""
        # Collections come last, because a TypedDict is also a dict, and a NamedTuple a tuple.
        if hasattr(cls, "__pydantic_validator__"):
            return self._model(hint, cls, arguments)
        if hasattr(cls, "__get_pydantic_core_schema__"):
            return self._custom(hint, cls)
        if issubclass(cls, SCALARS):
            return Shape("scalar", cls)
        keys_by_name = _record_keys(cls)
        if keys_by_name is not None:
            return self._record(hint, cls, arguments, keys_by_name)

        parts = [self.shape(argument) for argument in arguments if argument is not ...]
        has_fixed_length = bool(arguments) and ... not in arguments
        if issubclass(cls, tuple) and has_fixed_length:
            return Shape("tuple", cls, parts)

        # Missing type arguments, as in a bare `dict` or `list`, stand for `Any`.
        first_part = parts[0] if parts else ANY
        if issubclass(cls, Mapping):
            second_part = parts[1] if len(parts) > 1 else ANY
            return Shape("dict", cls, [first_part, second_part])
        if _is_standard_collection(cls):
            return Shape("list", cls, [first_part])
        return self._custom(hint, cls)

    def _record(
        self, hint: Any, cls: Any, arguments: tuple[Any, ...], keys: Mapping[str, str]
    ) -> Shape:
        """Return the shape of a class with fields that isn't pydantic's.

        Args:
            keys: Maps each attribute name to the key under which it is serialized.
        """
        runtime_class = dict if issubclass(cls, dict) else cls  # A TypedDict's values are dicts.
        shape = Shape("record", runtime_class)
        self._named.append((hint, shape))  # Before the fields, which may refer to this record.

        field_hints = _hints_of_fields(cls)
        variables = _type_variables(cls, arguments)
        for name, key in keys.items():
            _reject_exclude_marker(cls, name, field_hints.get(name))
            field_hint = _substitute(field_hints.get(name, Any), variables)
            shape.fields[key] = RecordField(name, key, self.shape(field_hint))

        if runtime_class is dict:
            for extra_hint in _extra_items(cls):
                shape.parts = [self.shape(_substitute(extra_hint, variables))]
                shape.requires.add("pydantic")  # msgspec would drop these items.

        if issubclass(cls, tuple):  # A NamedTuple is encoded by position.
            shape.kind = "tuple"
            shape.parts = [field.shape for field in shape.fields.values()]
        else:
            shape.requires |= _libraries_for_record(cls)
        return shape

    def _model(self, hint: Any, cls: Any, arguments: tuple[Any, ...]) -> Shape:
        """Return the shape of a pydantic model or a pydantic dataclass."""
        shape = Shape("record", cls)
        shape.is_pydantic = True
        self._named.append((hint, shape))  # Before the fields, which may refer to this model.

        shape.is_model = hasattr(cls, "model_validate")  # A pydantic dataclass lacks this method.
        if shape.is_model:
            cls.model_rebuild(raise_errors=False)  # Resolve any forward references.
            shape.is_table = bool(cls.model_config.get("table"))
            shape.omits_unset = hasattr(cls, OMITS_UNSET)
            shape.is_root_model = cls.__pydantic_root_model__
            shape.instance_of = cls.__pydantic_generic_metadata__["origin"] or cls
            config = cls.model_config
        else:
            config = cls.__pydantic_config__
        shape.fields_with_serializers = _fields_with_serializers(cls)

        validates_by_alias = config.get("validate_by_alias", True)
        variables = _type_variables(cls, arguments)
        for name, info in cls.__pydantic_fields__.items():
            field_hint = _hint_of_model_field(info, variables)
            key = _validation_key(name, info) if validates_by_alias else name
            shape.fields[key] = RecordField(name, key, self.shape(field_hint), info)
        return shape


def _extra_items(typed_dict: Any) -> list[Any]:
    """Return the type of a TypedDict's undeclared items (PEP 728), or nothing if it has none."""
    if getattr(typed_dict, "__closed__", None):
        return []
    hint = getattr(typed_dict, "__extra_items__", "NoExtraItems")
    if "NoExtraItems" in repr(hint):  # `typing_extensions` may have a sentinel of its own.
        bases = [get_origin(base) or base for base in getattr(typed_dict, "__orig_bases__", ())]
        return [hint for base in bases for hint in _extra_items(base)][:1]
    if hint in (Never, NoReturn):
        return []
    # This resolves quoted names, which `get_type_hints` only does for annotations.
    holder = type(typed_dict.__name__, (), {"__annotations__": {"extra": hint}})
    holder.__module__ = typed_dict.__module__
    names = {typed_dict.__name__: typed_dict}
    return [get_type_hints(holder, localns=names, include_extras=True)["extra"]]


def _is_standard_collection(cls: Any) -> bool:
    """Return whether a class is a built-in collection, or one from the `collections` package."""
    if issubclass(cls, list | tuple | set | frozenset):
        return True
    return issubclass(cls, Collection) and cls.__module__.startswith("collections")


def _libraries_for_record(cls: Any) -> set[str]:
    """Return the libraries that are required to validate a record class that isn't pydantic's."""
    if issubclass(cls, msgspec.Struct) or hasattr(cls, "__attrs_attrs__"):
        return {"msgspec"}
    libraries = set()
    if dataclasses.is_dataclass(cls):
        for field in dataclasses.fields(cls):
            if type(field.default).__name__ == "FieldInfo":  # The default is pydantic's `Field`.
                libraries.add("pydantic")
            if not field.init:
                libraries.add("msgspec")  # pydantic would reset the field.
    return libraries


def _fields_with_serializers(model: Any) -> frozenset[str]:
    decorators = model.__pydantic_decorators__
    if decorators.model_serializers:
        return frozenset([WHOLE_MODEL])
    names: set[str] = set()
    for serializer in decorators.field_serializers.values():
        names.update(serializer.info.fields)
    return frozenset(names)


def _record_keys(cls: Any) -> dict[str, str] | None:
    """Map a class's attribute names to their serialized keys, or return None if it's no record."""
    if issubclass(cls, msgspec.Struct):
        return dict(zip(cls.__struct_fields__, cls.__struct_encode_fields__, strict=True))
    names: Iterable[str]
    if dataclasses.is_dataclass(cls):
        names = (field.name for field in dataclasses.fields(cls))
    elif hasattr(cls, "__attrs_attrs__"):
        names = (field.name for field in cls.__attrs_attrs__)
    elif issubclass(cls, dict) and hasattr(cls, "__total__"):  # A TypedDict.
        names = cls.__annotations__
    elif issubclass(cls, tuple) and hasattr(cls, "_fields"):  # A NamedTuple.
        names = cls._fields
    else:
        return None
    return {name: name for name in names}


def _hints_of_fields(cls: Any) -> dict[str, Any]:
    """Return the type hints of a class, or none at all if one of them can't be resolved."""
    try:
        # `localns` lets a class that was defined in a function refer to itself.
        return get_type_hints(cls, localns={cls.__name__: cls}, include_extras=True)
    except NameError, TypeError, ImportError:
        return {}  # The validator reports unresolvable hints in declared types.


def _reject_exclude_marker(cls: Any, name: str, annotation: Any) -> None:
    """Raise TypeError if a field of a class that isn't pydantic's has `Field(exclude=True)`."""
    if get_origin(annotation) in (Required, NotRequired):
        (annotation,) = get_args(annotation)
    markers = list(getattr(annotation, "__metadata__", ()))
    if dataclasses.is_dataclass(cls):
        markers.append(cls.__dataclass_fields__[name].default)
    if any(type(each).__name__ == "FieldInfo" and each.exclude for each in markers):
        # Ignoring the marker would send the very field that was meant to stay private.
        raise TypeError(
            f"{cls.__name__}.{name} has Field(exclude=True), which only works in pydantic "
            "models and pydantic dataclasses"
        )


def _hint_of_model_field(info: Any, variables: Mapping[Any, Any]) -> Any:
    """Return the type hint of a pydantic field, with its type variables substituted."""
    annotation = _substitute(info.annotation, variables)
    # pydantic has split `Annotated` apart, but its metadata may affect serialization.
    if info.metadata:
        return Annotated[annotation, *info.metadata]
    return annotation


def _validation_key(name: str, info: Any) -> str:
    """Return the first plain alias of a pydantic field, or else its name."""
    aliases = getattr(info.validation_alias, "choices", [info.validation_alias or info.alias])
    return next((alias for alias in aliases if isinstance(alias, str)), name)


def _type_variables(cls: Any, arguments: tuple[Any, ...]) -> dict[Any, Any]:
    """Map the type variables of a generic class and its bases to their arguments."""
    declared = dict(zip(getattr(cls, "__parameters__", ()), arguments, strict=False))
    inherited: dict[Any, Any] = {}
    for base in vars(cls).get("__orig_bases__", ()):
        if isinstance(get_origin(base), type):
            base_arguments = tuple(_substitute(argument, declared) for argument in get_args(base))
            inherited |= _type_variables(get_origin(base), base_arguments)
    return inherited | declared


def _substitute(hint: Any, variables: Mapping[Any, Any]) -> Any:
    if isinstance(hint, TypeVar):
        return variables.get(hint, hint)
    parameters = getattr(hint, "__parameters__", ()) if get_origin(hint) else ()
    if variables and parameters:
        return hint[tuple(variables.get(parameter, parameter) for parameter in parameters)]
    return hint
