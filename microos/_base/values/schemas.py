"""JSON Schemas of declared types, and the definitions that they share.

A schema is JSON Schema 2020-12, and says enough to rebuild the type in another code base. Records
and enums are always behind a `$ref`. Types that JSON lacks are told apart like this:

| Keyword | Meaning |
|---|---|
| `format` | `date-time`, `date`, `time`, `duration`, `uuid`, `decimal`, `binary` or `password` |
| `x-timezone` | whether a time must have a time zone (true) or must not (false) |
| `x-keys` | the schema of a dict's keys, unless they are plain strings |
| `x-max-digits`, `x-decimal-places` | the limits of a decimal, which may also have a `minimum` |
| `x-limits` | pydantic's limits for times and for infinity, which only the provider enforces |
| `x-enum-varnames` | the names of an enum's members, which aren't sent |
| `x-undescribed` | why the type has no schema; it then works in calls, but not in a contract |

pydantic adds further formats, such as `uri`. `minLength` and `maxLength` count the bytes of
`binary`. A field with a default isn't `required`, and has no `default` if a function computes it.

Threads: any.
"""

import math
import re
from collections.abc import Callable, Iterator, Mapping
from enum import Enum, Flag
from itertools import chain, count
from typing import Any

from microos._base import limits
from microos._base.python.new_types import FrozenDict

Schema = dict[str, Any]

REFERENCE_PREFIX = "#/$defs/"
UNDESCRIBED = "x-undescribed"

ONE_SCHEMA = ("items", "additionalProperties", "propertyNames", "x-keys", "contentSchema", "not")
SCHEMA_LISTS = ("prefixItems", "anyOf", "oneOf", "allOf")
SCHEMA_MAPS = ("properties", "patternProperties")
"""The keywords that hold schemas. The others hold data, in which `$ref` means nothing."""

BYTES = {"type": "string", "format": "binary", "contentMediaType": "application/octet-stream"}
"""The media type still identifies bytes when another `format`, such as `password`, takes over."""

NUMBER_CONSTRAINTS = {
    "ge": "minimum",
    "gt": "exclusiveMinimum",
    "le": "maximum",
    "lt": "exclusiveMaximum",
    "multiple_of": "multipleOf",
}
"""The keyword for each constraint, which msgspec and pydantic name alike."""

EMPTY_DEFAULTS: dict[Any, Any] = {
    list: [],
    set: [],
    frozenset: [],
    tuple: [],
    dict: {},
    FrozenDict: {},
}
"""The default factories whose result is known without calling them."""


def is_too_deep(document: Schema) -> bool:
    """Return whether some JSON is nested so deeply that reading it could overflow the stack."""
    level: list[Any] = [document]
    for _ in range(limits.SCHEMA_DEPTH_MAX):
        contents = (each.values() if isinstance(each, dict) else each for each in level)
        level = [each for each in chain.from_iterable(contents) if isinstance(each, dict | list)]
        if not level:
            return False
    return True


def subschemas(schema: Schema) -> Iterator[tuple[str, Schema]]:
    """Yield the schemas directly within one, each with its step in a path such as `a.b[]`."""
    for keyword, content in schema.items():
        if keyword in ONE_SCHEMA and isinstance(content, dict):
            yield "[]", content
        elif keyword == "prefixItems":
            yield from ((f"[{index}]", each) for index, each in enumerate(content))
        elif keyword in SCHEMA_LISTS:
            yield from (("", each) for each in content)
        elif keyword in SCHEMA_MAPS:
            yield from ((f".{name}", each) for name, each in content.items())


def map_subschemas(schema: Schema, change: Callable[[Schema], Schema]) -> Schema:
    """Return a copy of a schema, with `change` applied to the schemas directly within it."""

    def changed_part(part: Any) -> Any:
        # An application can put anything into its schemas, and only a contract has to be valid.
        return change(part) if isinstance(part, dict) else part

    copy = dict(schema)
    # Sort, so that `change` sees the parts of two equal schemas in the same order.
    for keyword, content in sorted(schema.items()):
        if keyword in ONE_SCHEMA:
            copy[keyword] = changed_part(content)
        elif keyword in SCHEMA_LISTS and isinstance(content, list):
            copy[keyword] = [changed_part(each) for each in content]
        elif keyword in SCHEMA_MAPS and isinstance(content, dict):
            changed = {name: changed_part(content[name]) for name in sorted(content)}
            copy[keyword] = content | changed  # This restores the order of the fields.
    return copy


def map_references(schema: Schema, reference_to: Callable[[str], str]) -> Schema:
    """Return a copy of a schema, in which `reference_to(name)` replaces each local reference."""

    def replace(reference: Any) -> Any:
        if isinstance(reference, dict):  # pydantic maps a tag to a nested union.
            return map_references(reference, reference_to)
        if not (isinstance(reference, str) and reference.startswith(REFERENCE_PREFIX)):
            return reference
        return reference_to(reference.removeprefix(REFERENCE_PREFIX))

    copy = map_subschemas(schema, lambda each: map_references(each, reference_to))
    if "$ref" in schema:
        copy["$ref"] = replace(schema["$ref"])
    match schema:
        case {"discriminator": {"mapping": dict(mapping)} as discriminator}:
            replaced = {tag: replace(mapping[tag]) for tag in sorted(mapping, key=str)}
            copy["discriminator"] = {**discriminator, "mapping": replaced}
    return copy


def reachable(schema: Schema, definitions: Mapping[str, Schema]) -> list[str]:
    """Return the names of the definitions that a schema needs, directly or through others."""
    names = list(dict.fromkeys(_without_references(schema)[1]))
    seen = set(names)
    for name in names:  # The list grows while we iterate over it.
        _, referred = _without_references(definitions[name])
        names += [each for each in dict.fromkeys(referred) if each not in seen]
        seen.update(referred)
    return names


def _without_references(schema: Schema) -> tuple[Schema, list[str]]:
    """Return a schema with its references blanked out, and the names that they had, in order."""
    names = []

    def blank(name: str) -> str:
        names.append(name)
        return ""

    return map_references(schema, blank), names


class SharedDefinitions:
    """The `$defs` of a document that combines several schemas.

    A definition is named after its class, never after a module. Different classes of the same name
    become `Order` and `Order2`, whereas equal ones share a definition.
    """

    def __init__(self) -> None:
        self.schemas: dict[str, Schema] = {}

    def adopt(self, schema: Schema, own: Mapping[str, Schema]) -> Schema:
        """Copy what a schema needs of its `own` definitions, and return it with new references."""
        names: dict[str, str] = {}
        for name in reachable(schema, own):
            names[name] = next(
                candidate
                for candidate in _candidate_names(own[name].get("title", name))
                if self._is_equal(candidate, name, own)
                or not (candidate in self.schemas or candidate in names.values())
            )

        def reference_to(name: str) -> str:
            return REFERENCE_PREFIX + names[name]

        for name, shared_name in names.items():
            if shared_name not in self.schemas:
                self.schemas[shared_name] = map_references(own[name], reference_to)
        return map_references(schema, reference_to)

    def _is_equal(self, shared_name: str, own_name: str, own: Mapping[str, Schema]) -> bool:
        """Compare two definitions, and in turn those that they refer to."""
        if shared_name not in self.schemas:
            return False
        pairs = [(shared_name, own_name)]
        for ours, theirs in pairs:  # The list grows while we iterate over it.
            our_outline, our_names = _without_references(self.schemas[ours])
            their_outline, their_names = _without_references(own[theirs])
            if our_outline != their_outline:
                return False
            pairs += set(zip(our_names, their_names, strict=True)).difference(pairs)
        return True


def _candidate_names(title: str) -> Iterator[str]:
    """Yield `PageItem`, `PageItem2` and so on for `Page[shop.Item]`."""
    words = re.findall(r"[A-Za-z0-9_]+", without_modules(title))
    name = "".join(word[0].upper() + word[1:] for word in words) or "Model"
    yield name
    yield from (f"{name}{number}" for number in count(2))


def in_stable_order(value: object, rendered: Any) -> Any:
    """Sort the JSON form of a default that is a set, whose order differs between processes."""
    return sorted(rendered, key=repr) if isinstance(value, set | frozenset) else rendered


def is_finite(default: object) -> bool:
    """Return False for infinity and NaN, which JSON would turn into a default of None."""
    return not isinstance(default, float) or math.isfinite(default)


def without_modules(type_name: str) -> str:
    """Return `Page[Item]` for `shop.Page[shop.Item]`."""
    return re.sub(r"(?<![\w<>])[\w<>]+\.(?=[\w<])", "", type_name)


def enum_schema(cls: type[Enum], values: list[Any]) -> Schema:
    """Describe an enum, given the JSON form of its members."""
    if issubclass(cls, Flag):  # Its members can be combined.
        return {"type": "integer", "minimum": 0, "maximum": sum(each.value for each in cls)}
    if not all(isinstance(member.value, str | int | float | None) for member in cls):
        return {"enum": values, UNDESCRIBED: f"the values of {cls.__name__} have no JSON type"}
    return {"enum": values, "x-enum-varnames": [member.name for member in cls]}
