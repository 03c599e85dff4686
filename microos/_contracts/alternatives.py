"""Reduces a schema to a flat list of alternatives, and puts an alternative into words.

    Literal["a", "b"] | Order | None  ─▶  "a", "b", an object, null

An alternative is a schema without a `$ref`, a union or an `enum` at its top, so the many ways of
spelling one type all lead to the same list. Its `type` is the one on the wire, where a date or a
UUID may be tagged and bytes aren't text. Those are therefore types of their own, not strings.
"""

import json
from typing import Any

from microos._base.values.schemas import BYTES, REFERENCE_PREFIX, Schema
from microos.errors import SettingsError

ANY: Schema = {}
STRING: Schema = {"type": "string"}

ANNOTATIONS = frozenset(
    {"title", "description", "examples", "example", "deprecated", "readOnly", "writeOnly"}
    | {"$comment", "default", "discriminator", "x-enum-varnames", "x-position"}
)
"""The keywords that don't restrict a value."""

CONSTRAINTS = {
    "minimum": "at least {}",
    "exclusiveMinimum": "greater than {}",
    "maximum": "at most {}",
    "exclusiveMaximum": "less than {}",
    "multipleOf": "a multiple of {}",
    "minLength": "length at least {}",
    "maxLength": "length at most {}",
    "minItems": "length at least {}",
    "maxItems": "length at most {}",
    "minProperties": "length at least {}",
    "maxProperties": "length at most {}",
    "x-max-digits": "at most {} digits",
    "x-decimal-places": "at most {} decimal places",
    "pattern": "matching {}",
    "format": "format {}",
}

TYPED_FORMATS = {
    "date-time": "a datetime",
    "date": "a date",
    "time": "a time",
    "duration": "a duration",
    "uuid": "a UUID",
    "decimal": "a decimal",
    "binary": "bytes",
}
_TYPE_NAMES = TYPED_FORMATS | {
    "any": "any value",
    "boolean": "a boolean",
    "integer": "an integer",
    "number": "a number",
    "string": "a string",
    "array": "a list",
    "object": "an object",
}
_TYPES_OF_CONSTANTS = {bool: "boolean", int: "integer", float: "number", str: "string"}
_COMBINERS = ("$ref", "anyOf", "oneOf")
_SHOWN_LENGTH = 60

STEPS_MAX = 2_000_000
"""The size of a `ComparisonBudget`, which lasts for several seconds."""


class ComparisonBudget:
    """Limits the work of comparing two contracts.

    A limit for each type isn't enough, because a thousand endpoints can share an expensive one.
    """

    def __init__(self, service: str) -> None:
        self._service = service
        self._steps = 0

    def spend(self, steps: int) -> None:
        self._steps += steps
        if self._steps > STEPS_MAX:
            problem = f"the contracts of {self._service} are too complex to compare"
            raise SettingsError([f"{problem}; simplify the largest unions, or review the diff"])


class SchemaDefinitions:
    """The `$defs` of one contract."""

    def __init__(self, definitions: dict[str, Schema], budget: ComparisonBudget) -> None:
        self.budget = budget
        self._definitions = definitions
        # Both caches go by `id`, so they hold on to the schema, whose `id` could else be reused.
        self._flattened: dict[int, tuple[Any, list[Schema]]] = {}
        self._leaves: dict[tuple[int, str | None], tuple[Schema, list[Schema]]] = {}

    def resolve(self, reference: str) -> Schema:
        return self._definitions.get(reference.removeprefix(REFERENCE_PREFIX), ANY)

    def alternatives(self, schema: Schema | bool) -> list[Schema]:
        """Return a schema's alternatives. Every route to a definition yields the same objects."""
        if id(schema) not in self._flattened:
            self._flattened[id(schema)] = schema, self._flatten(schema)
        _, alternatives = self._flattened[id(schema)]
        self.budget.spend(1 + len(alternatives))
        return alternatives

    def _flatten(self, root: Schema | bool) -> list[Schema]:
        alternatives = []
        seen = set()
        pending: list[tuple[Any, str | None]] = [(root, None)]
        while pending:
            self.budget.spend(1)
            schema, discriminator = pending.pop()
            schema = ANY if schema is True else schema
            key = id(schema), discriminator
            if schema is False or key in seen:
                continue
            seen.add(key)

            keywords = schema.keys() - ANNOTATIONS
            if keywords == {"$ref"}:
                pending.append((self.resolve(schema["$ref"]), discriminator))
            elif keywords in ({"anyOf"}, {"oneOf"}):
                (union,) = keywords
                match schema:
                    case {"discriminator": {"propertyName": str(name)}}:
                        discriminator = name
                pending += [(each, discriminator) for each in reversed(schema[union])]
            else:
                if key not in self._leaves:
                    self._leaves[key] = schema, _split(schema, discriminator)
                alternatives += self._leaves[key][1]
        return alternatives

    def tags(self, alternative: Schema) -> dict[str, str]:
        """Return the fields that have only one value, which tell the members of a union apart."""
        tags = {}
        for name, field in alternative.get("properties", {}).items():
            match self.alternatives(field):
                case [{"const": value}] if value is not None:
                    tags[name] = show(value)
        return tags

    def in_words(self, alternative: Schema) -> str:
        """Return a phrase such as `an integer (at least 1)`, which leaves out nested schemas."""
        if "const" in alternative:
            return show(alternative["const"])
        details = [f"{name} is {value}" for name, value in self.tags(alternative).items()]
        for keyword, phrase in CONSTRAINTS.items():
            if keyword in alternative:
                details.append(phrase.format(show(alternative[keyword])))
        if alternative.get("uniqueItems"):
            details.append("without duplicates")
        if "x-timezone" in alternative:
            details.append("with a time zone" if alternative["x-timezone"] else "naive")
        name = _TYPE_NAMES.get(alternative["type"], "a constrained type")
        return f"{name} ({', '.join(details)})" if details else name


def _split(schema: Schema, discriminator: str | None) -> list[Schema]:
    """Return the alternatives of a schema that is more than a reference or a union."""
    rest = {keyword: value for keyword, value in schema.items() if keyword not in ANNOTATIONS}
    for combiner in _COMBINERS:
        if combiner in rest:
            # Merging the other keywords into each member could take exponential time.
            inner = {combiner: rest.pop(combiner)}
            return [{"type": "constrained", "inner": inner, "constraints": rest}]
    if "const" in rest:
        return [_constant(rest["const"])]
    if "enum" in rest:
        return [_constant(value) for value in rest["enum"]]

    if discriminator in rest.get("properties", ()):
        # The union needs the tag to choose a member, even if that member has a default for it.
        rest["required"] = [*rest.get("required", ()), discriminator]
    types = rest.get("type", "any")
    return [_of_type(each, rest) for each in (types if isinstance(types, list) else [types])]


def _constant(value: Any) -> Schema:
    return {"type": _TYPES_OF_CONSTANTS.get(type(value), "constant"), "const": value}


def _of_type(name: str, schema: Schema) -> Schema:
    """Return a schema's alternative for the JSON type `name`, with its type on the wire."""
    if name == "null":
        return _constant(None)
    alternative = schema | {"type": name}
    format = str(schema.get("format"))
    if name == "string" and schema.get("contentMediaType") == BYTES["contentMediaType"]:
        alternative["type"] = "binary"
        del alternative["contentMediaType"]
    if name == "string" and format in TYPED_FORMATS:
        alternative["type"] = alternative.pop("format")
    elif name == "string" and format.startswith("uuid"):  # `uuid4` also restricts the version.
        alternative["type"] = "uuid"
    return alternative


def show(value: Any) -> str:
    """Return a value as JSON of limited length."""
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= _SHOWN_LENGTH else text[:_SHOWN_LENGTH] + "…"
