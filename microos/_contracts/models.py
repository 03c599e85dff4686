"""Turns a contract's schemas into pydantic models and annotations, with datamodel-code-generator.

    schemas ─▶ outlines ─▶ the library ─▶ syntax tree ─▶ holes, defaults and docstrings filled in

The library never sees the contract, because it follows references, and treats several keywords as
Python code. It gets *outlines*, which have the structure and names of our choosing, but no text.

Where a type needs text, or is one that JSON lacks, the outline has a *hole*. This is a tuple that
starts with a number, so `dict[int, str]` comes back as `tuple[Literal[7], int, str]`, and
`_holes[7]` knows what to make of it.
"""

import ast
import re
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any

from microos._base import limits
from microos._base.python.extras import missing_extra
from microos._base.values.schemas import (
    BYTES,
    NUMBER_CONSTRAINTS,
    REFERENCE_PREFIX,
    Schema,
    reachable,
    subschemas,
)
from microos._base.values.shapes import OMITS_UNSET
from microos._contracts.source import USED_NAMES, NameScope, expression, literal
from microos._contracts.validation import DEPTH_MAX

try:
    import datamodel_code_generator as library
    from pydantic import BaseModel

    from microos._base.values.pydantic_support import is_pydantic_pattern
except ImportError as error:
    raise ImportError(missing_extra("generating a client", "codegen")) from error

_EXPANDED_TYPES_MAX = 2 * limits.CONTRACT_TYPES_MAX

_DEFAULT_LENGTH = 2000
"""A longer list is left to the provider, because each item is tried with each member of a union."""

_TIME_NAMES = {"date", "datetime", "time", "timedelta"}
"""Fields may have these names, because the library then imports the type under another one."""

_FORMATS = {
    **{name: name for name in ("date-time", "date", "time", "duration", "decimal", "password")},
    **{f"uuid{version}": "uuid" for version in ("", *range(1, 9))},
}
"""The formats that have a Python type. Any other, such as `email`, is a string."""

_LENGTHS = {"min_length": "minLength", "max_length": "maxLength"}
_CONSTRAINTS: dict[str, Mapping[str, str]] = {
    "integer": NUMBER_CONSTRAINTS,
    "number": NUMBER_CONSTRAINTS,
    "decimal": NUMBER_CONSTRAINTS
    | {"max_digits": "x-max-digits", "decimal_places": "x-decimal-places"},
    "string": _LENGTHS | {"pattern": "pattern"},
    "binary": _LENGTHS,
    "password": _LENGTHS,
    "array": {"min_length": "minItems", "max_length": "maxItems"},
    "object": {"min_length": "minProperties", "max_length": "maxProperties"},
}
"""For each `_kind_of` schema, the arguments of `Field` and the keywords that they come from."""

_PLAIN_CLASSES = {
    "null": (type(None),),
    "boolean": (bool,),
    "integer": (int,),
    "number": (int, float),
    "string": (str,),
}


class GeneratedModels:
    """The classes and type aliases that some schemas need, and an annotation for each schema."""

    def __init__(
        self, schemas: Sequence[Schema], definitions: Mapping[str, Schema], module: NameScope
    ) -> None:
        needed = sorted(reachable({"anyOf": schemas}, definitions))
        self._definitions = {name: definitions[name] for name in needed}
        self._names = {name: module.claim(name) for name in needed}
        self._holes: list[Callable[..., str]] = []
        self._enum_members: dict[str, list[str]] = {}
        # Thousands of fields may share a pattern that is slow to compile.
        self._write_pattern = cache(_pattern)

        # The library only writes classes. To get the other annotations, we make them the fields of
        # an extra class, which we then take apart.
        classes = {name: each for name, each in self._definitions.items() if _is_class(each)}
        aliases = {name: each for name, each in self._definitions.items() if name not in classes}
        outline_names = {name: f"Outline{index}" for index, name in enumerate(classes)}
        wanted = [*schemas, *aliases.values()]
        _check_expansion([*wanted, *classes.values()], aliases)
        fields = {f"field{index}": self._outline(each) for index, each in enumerate(wanted)}
        outlines = {outline_names[name]: self._class_outline(classes[name]) for name in classes}
        tree = _HoleFiller(self._holes).visit(_run_library(_object(fields) | {"$defs": outlines}))

        written = {each.name: each for each in tree.body if isinstance(each, ast.ClassDef)}
        annotations = [ast.unparse(each.annotation) for each in _fields_of(written["Model"])]
        self._annotations = dict(zip(map(repr, wanted), annotations, strict=True))

        self.statements: list[str] = []
        """The source of each import and definition."""
        self.statements += [
            ast.unparse(each) for each in tree.body if isinstance(each, ast.ImportFrom)
        ]
        # Enums come first, because defaults refer to their members.
        for name in sorted(classes, key=lambda name: "enum" not in classes[name]):
            self.statements.append(self._finish_class(name, written[outline_names[name]]))
        self.statements += self._aliases(aliases)

    def annotation(self, schema: Schema) -> str:
        """Return the type of one of the schemas that the constructor was given."""
        return self._annotations[repr(schema)]

    # Outlines.

    def _class_outline(self, schema: Schema) -> Schema:
        """Outline an enum or a record. Of extra fields, keep only whether they are allowed."""
        if "enum" in schema:
            return _enum_outline(schema)
        names = self._field_names(schema)
        outline = _object({names[key]: self._outline(schema["properties"][key]) for key in names})
        if "additionalProperties" in schema:
            outline["additionalProperties"] = schema["additionalProperties"] is not False
        return outline

    def _field_names(self, model: Schema) -> dict[str, str]:
        """Return an attribute for each key, which hides neither a type nor a part of pydantic."""
        scope = NameScope(
            [*USED_NAMES - _TIME_NAMES, *self._names.values(), *dir(BaseModel), "Config"]
        )
        # `id` has the first claim to its name, before `_id`.
        keys = sorted(model["properties"], key=lambda key: not re.fullmatch(r"[a-zA-Z]\w*", key))
        return {key: scope.claim(key) for key in keys}

    def _outline(self, schema: Schema | bool) -> Schema:
        if isinstance(schema, bool):
            return {}
        outline = self._unconstrained_outline(schema)
        if arguments := _constraints(schema, self._write_pattern):
            return self._hole(lambda inner: f"Annotated[{inner}, Field({arguments})]", outline)
        return outline

    def _unconstrained_outline(self, schema: Schema) -> Schema:
        """Return the outline of a schema's type, without constraints such as a minimum."""
        match kind := _kind_of(schema):
            case "reference":
                return self._hole(lambda: self._names[_referred(schema)])
            case "union":
                return {"anyOf": [self._outline(each) for each in _members(schema)]}
            case "literal":
                values = ", ".join(map(literal, _values(schema)))
                return self._hole(lambda: f"Literal[{values}]")
            case "tuple":
                items = [self._outline(each) for each in schema["prefixItems"]]
                return _tuple(items)
            case "array":
                items_outline = self._outline(schema.get("items", {}))
                if self._is_set(schema):
                    return self._hole(lambda item: f"set[{item}]", items_outline)
                return {"type": "array", "items": items_outline}
            case "object":
                keys = self._key_outline(schema.get("x-keys", {"type": "string"}))
                entries = self._outline(schema.get("additionalProperties", {}))
                return self._hole(lambda key, value: f"dict[{key}, {value}]", keys, entries)
            case "date-time" if "x-timezone" in schema:
                return self._hole(
                    lambda: "AwareDatetime" if schema["x-timezone"] else "NaiveDatetime"
                )
            case "password" if _is_bytes(schema):
                return self._hole(lambda: "SecretBytes")
            case "any":
                return {}
        return {"type": kind} if kind in _PLAIN_CLASSES else {"type": "string", "format": kind}

    def _key_outline(self, schema: Schema) -> Schema:
        if _kind_of(schema) != "array":
            return self._outline(schema)
        hashable = "frozenset[{}]" if schema.get("uniqueItems") else "tuple[{}, ...]"
        return self._hole(hashable.format, self._outline(schema.get("items", {})))

    def _hole(self, fill: Callable[..., str], *parts: Schema) -> Schema:
        """Return an outline whose type will be `fill`'s result, given the types of `parts`."""
        self._holes.append(fill)
        return _tuple([{"const": len(self._holes) - 1}, *parts])

    def _is_set(self, array: Schema) -> bool:
        return array.get("uniqueItems", False) and self._is_hashable(array.get("items", True))

    def _is_hashable(self, schema: Schema | bool) -> bool:
        """Return whether the Python type that we generate for a schema can be an item of a set."""
        if isinstance(schema, bool):
            return False
        match kind := _kind_of(schema):
            case "reference":
                return "enum" in self._definitions[_referred(schema)]
            case "union":
                return all(map(self._is_hashable, _members(schema)))
            case "tuple":
                return all(map(self._is_hashable, schema["prefixItems"]))
        return kind not in ("array", "object", "any")

    # Finishing what the library wrote.

    def _finish_class(self, name: str, written: ast.ClassDef) -> str:
        """Return the source of a class from the library, with what its outline left out."""
        schema = self._definitions[name]
        written.name = self._names[name]
        if "enum" in schema:
            members = [each for each in written.body if isinstance(each, ast.Assign)]
            for member, value in zip(members, schema["enum"], strict=True):
                member.value = expression(literal(value))
            self._enum_members[name] = [ast.unparse(each.targets[0]) for each in members]
        else:
            self._finish_model(schema, written)
        if schema.get("description"):
            written.body.insert(0, ast.Expr(ast.Constant(schema["description"])))
        return ast.unparse(written)

    def _finish_model(self, model: Schema, written: ast.ClassDef) -> None:
        """Add the defaults, aliases and descriptions to the fields that the library has written."""
        has_alias = False
        has_unknown_default = False
        never_none = []  # The fields that accept None here, but not at the provider.
        for key, field in zip(self._field_names(model), _fields_of(written), strict=True):
            schema = model["properties"][key]
            annotation = ast.unparse(field.annotation)

            if key in model.get("required", ()):
                # A field with only one possible value gets that as its default.
                is_tag = _kind_of(schema) == "literal" and len(_values(schema)) == 1
                default = literal(_values(schema)[0]) if is_tag else None
            elif (default := self.default(schema)) is None:
                # Only the provider can compute this default. None stands for it, and isn't sent.
                has_unknown_default = True
                default = "None"
                if not self._accepts_none(schema):
                    never_none.append(key)
                    annotation += " | None"

            options = []
            if ast.unparse(field.target) != key:
                has_alias = True
                options.append(f"alias={literal(key)}")
            if "description" in schema:
                options.append(f"description={literal(schema['description'])}")
            if options:
                annotation = f"Annotated[{annotation}, Field({', '.join(options)})]"
            field.annotation = expression(annotation)
            field.value = None if default is None else expression(default)

        if has_alias:  # Type checkers expect the attribute's name in the constructor.
            written.keywords.append(ast.keyword("validate_by_name", ast.Constant(True)))
        if has_unknown_default:  # This attribute tells the codec to leave out those Nones.
            written.body += ast.parse(f"{OMITS_UNSET} = {literal(tuple(never_none))}").body

    def _accepts_none(self, schema: Schema) -> bool:
        if "$ref" in schema:
            definition = self._definitions[_referred(schema)]
            return not _is_class(definition) and self._value(definition, None) == "None"
        return self._value(schema, None) == "None"

    def _aliases(self, aliases: Mapping[str, Schema]) -> list[str]:
        """Define each alias after those that it needs, or lazily if it is recursive."""
        # Blank out the classes, so that only a chain of aliases counts as a need or a cycle.
        without_classes = {name: aliases.get(name, {}) for name in self._definitions}
        needs = {name: reachable(each, without_classes) for name, each in aliases.items()}
        statements = []
        # `needs` is transitive, so outside a cycle, an alias has more than any that it uses.
        for name in sorted(aliases, key=lambda name: len({name, *needs[name]})):
            alias = self._names[name]
            value = self.annotation(aliases[name])
            if name in needs[name]:
                statements.append(f"type {alias} = {value}")
            else:
                statements.append(f"{alias}: TypeAlias = {value}")
        return statements

    # Defaults.

    def default(self, schema: Schema) -> str | None:
        """Return the source of a schema's default, or None unless it is known exactly.

        JSON doesn't preserve every default. For example, it masks a secret, and has no infinity.
        """
        return self._value(schema, schema["default"]) if "default" in schema else None

    def _value(self, schema: Schema, value: Any) -> str | None:
        match kind := _kind_of(schema):
            case "reference":
                name = _referred(schema)
                values = self._definitions[name].get("enum", [])
                if value in values and name in self._enum_members:
                    return f"{self._names[name]}.{self._enum_members[name][values.index(value)]}"
            case "union":
                kinds = set(map(_kind_of, _members(schema))) - {"null"}
                if (
                    value is not None
                    and len(kinds) > 1
                    and not kinds <= {*_PLAIN_CLASSES, "literal"}
                ):
                    return None  # In `date | str`, a string could stand for either.
                sources = [self._value(each, value) for each in _members(schema)]
                return next(filter(None, sources), None)
            case "literal" if value in _values(schema):
                return literal(value)
            case "decimal" if re.fullmatch(r"-?\d+(\.\d+)?", str(value)):
                return f"Decimal({literal(str(value))})"
            case "array" if isinstance(value, list) and len(repr(value)) <= _DEFAULT_LENGTH:
                return self._array_value(schema, value)
            case "object" if value == {}:
                return "{}"
            case "any" if value is None:
                return "None"
        return literal(value) if type(value) in _PLAIN_CLASSES.get(kind, ()) else None

    def _array_value(self, schema: Schema, values: list[Any]) -> str | None:
        """Return the source of a list or a set, or None if an item can't be written as source."""
        item_schema = schema.get("items")
        items = [
            self._value(item_schema if isinstance(item_schema, dict) else {}, each)
            for each in values
        ]
        if None in items:
            return None
        source = ", ".join(map(str, items))
        if not self._is_set(schema):
            return f"[{source}]"
        return f"{{{source}}}" if items else "set()"


def _check_expansion(schemas: Sequence[Schema], aliases: Mapping[str, Schema]) -> None:
    """Raise `ValueError` if the types are too large once their aliases are written out.

    Python does that when it imports the client. Thirty aliases that each use the previous one twice
    fit into a tiny contract, but the import would never finish.
    """
    # Each schema comes with its route: the aliases that were expanded to reach it.
    pending: list[tuple[Schema, tuple[str, ...]]] = [(each, ()) for each in schemas]
    for _ in range(_EXPANDED_TYPES_MAX):
        if not pending:
            return
        schema, route = pending.pop()
        if len(route) > DEPTH_MAX:
            raise ValueError(f"the type alias {route[0]} is nested too deeply")
        pending += [(inner, route) for _, inner in subschemas(schema)]
        if "$ref" in schema and (name := _referred(schema)) in aliases and name not in route:
            pending.append((aliases[name], (*route, name)))
    raise ValueError("its type aliases are too large when written out; replace some with records")


def _run_library(outline: Schema) -> ast.Module:
    source = library.generate(
        outline,
        input_file_type=library.InputFileType.JsonSchema,
        output_model_type=library.DataModelType.PydanticV2BaseModel,
        target_python_version=library.PythonVersion.PY_314,
        output_datetime_class=library.DatetimeClassType.Datetime,
        use_tuple_for_fixed_items=True,
        use_subclass_enum=True,
        collapse_root_models=True,
        formatters=[],
    )
    return ast.parse(str(source))


class _HoleFiller(ast.NodeTransformer):
    def __init__(self, holes: Sequence[Callable[..., str]]) -> None:
        self._holes = holes

    def visit_Subscript(self, node: ast.Subscript) -> ast.AST:
        # Recognize a hole, `tuple[Literal[7], ...]`, before visiting its parts. Afterwards, an
        # ordinary tuple might also start with a literal, and be mistaken for one.
        first, *parts = node.slice.elts if isinstance(node.slice, ast.Tuple) else [node.slice]
        match first:
            case ast.Subscript(ast.Name("Literal"), ast.Constant(int(number))):
                types = [ast.unparse(self.visit(each)) for each in parts]
                return expression(self._holes[number](*types))
        return self.generic_visit(node)


def _fields_of(model: ast.ClassDef) -> list[ast.AnnAssign]:
    return [each for each in model.body if isinstance(each, ast.AnnAssign)]


def _object(properties: dict[str, Schema]) -> Schema:
    return {"type": "object", "properties": properties, "required": list(properties)}


def _tuple(items: list[Schema]) -> Schema:
    return {"type": "array", "prefixItems": items, "minItems": len(items), "maxItems": len(items)}


def _enum_outline(schema: Schema) -> Schema:
    """Outline an enum with safe member names, and dummy values that `_finish_class` replaces."""
    values = schema["enum"]
    given_names = schema.get("x-enum-varnames", [])
    if len(given_names) != len(values):
        given_names = values
    scope = NameScope([*dir(str), *dir(int), "name", "value", "mro"])  # An enum inherits these.
    names = [scope.claim(str(each)) for each in given_names]
    outline: Schema = {"enum": list(range(len(values))), "x-enum-varnames": names}
    # With a `type`, the library also derives the enum from `str` or `int`.
    if all(type(value) is str for value in values):
        return outline | {"type": "string", "enum": names}
    if all(type(value) is int for value in values):
        return outline | {"type": "integer"}
    return outline


# Reading a schema.


def _is_class(definition: Schema) -> bool:
    return "enum" in definition or "properties" in definition


def _kind_of(schema: Schema) -> str:
    """Return a JSON type, a format, `reference`, `union`, `literal`, `tuple` or `any`."""
    if "$ref" in schema:
        return "reference"
    if _members(schema):
        return "union"
    values = _values(schema)
    if values and all(isinstance(each, str | int | None) for each in values):
        return "literal"
    if "prefixItems" in schema and schema.get("type", "array") == "array":
        return "tuple"
    if schema.get("type") != "string":
        return str(schema.get("type") or "any")
    return _FORMATS.get(schema.get("format", ""), "binary" if _is_bytes(schema) else "string")


def _is_bytes(schema: Schema) -> bool:
    return schema.get("contentMediaType") == BYTES["contentMediaType"]


def _referred(schema: Schema) -> str:
    return str(schema["$ref"]).removeprefix(REFERENCE_PREFIX)


def _members(schema: Schema) -> list[Schema]:
    """Return the members of a union.

    A list of types only counts if there is no `anyOf` or `oneOf`. Each type's copy of the schema
    would otherwise repeat those members, and the work would double with each level.
    """
    members = [*schema.get("anyOf", ()), *schema.get("oneOf", ())]
    if not members and isinstance(schema.get("type"), list):
        return [schema | {"type": each} for each in schema["type"]]
    return members


def _values(schema: Schema) -> list[Any]:
    return [schema["const"]] if "const" in schema else [*schema.get("enum", ())]


def _constraints(schema: Schema, write_pattern: Callable[[Any], str]) -> str:
    """Return the arguments of the `Field` that enforces a schema's constraints."""
    arguments = []
    for name, keyword in _CONSTRAINTS.get(_kind_of(schema), {}).items():
        if keyword in schema:
            write = write_pattern if keyword == "pattern" else literal
            arguments.append(f"{name}={write(schema[keyword])}")
    return ", ".join(arguments)


def _pattern(pattern: Any) -> str:
    """Leave a pattern to pydantic, which takes linear time, unless it needs Python's features."""
    return literal(pattern) if is_pydantic_pattern(pattern) else f"re.compile({literal(pattern)})"
