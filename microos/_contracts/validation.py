"""Checks a contract, which may come from anywhere, so that its readers can rely on its form."""

import re
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import suppress
from graphlib import CycleError, TopologicalSorter
from keyword import iskeyword
from typing import Annotated, Any, Literal
from unicodedata import normalize

import msgspec
from msgspec import Meta

import microos.errors
from microos._base import limits
from microos._base.encoding.json_text import decode_json
from microos._base.encoding.text import decode_text
from microos._base.values.schemas import (
    NUMBER_CONSTRAINTS,
    ONE_SCHEMA,
    REFERENCE_PREFIX,
    SCHEMA_LISTS,
    SCHEMA_MAPS,
    UNDESCRIBED,
    Schema,
    is_too_deep,
    subschemas,
)
from microos._contracts.document import (
    DescribedEndpoint,
    DescribedError,
    DescribedEvent,
    DescribedFunction,
    DescribedSubscription,
    DescribedTask,
    ServiceContract,
)
from microos.errors import SettingsError

DEPTH_MAX = 32
"""How deeply schemas may be nested without a reference."""

WIDTH_MAX = 1000
"""The fields of one record, or the members of one union or tuple."""

BUILT_IN_ERRORS = frozenset(
    f"microos.{name}" for name in microos.errors.__all__ if name.endswith("Error")
)

_PATTERN_COST_MAX = 30_000
"""Enough for about 250 different patterns of ordinary size."""

_WIDE_RANGE = re.compile(r"-(\\[uUN]|\\?[^\x00-\xff])")
_PLACE_LENGTH = 500

_SECTIONS = {
    "endpoints": DescribedEndpoint,
    "tasks": DescribedTask,
    "events": DescribedEvent,
    "subscriptions": DescribedSubscription,
    "errors": DescribedError,
}

_TypeName = Literal["null", "boolean", "integer", "number", "string", "array", "object"]
_COUNTS = (
    *("minLength", "maxLength", "minItems", "maxItems", "minProperties", "maxProperties"),
    *("x-max-digits", "x-decimal-places", "x-position"),
)
_KEYWORD_TYPES: dict[str, Any] = {
    **dict.fromkeys(("$ref", "title", "description", "format", "pattern"), str),
    **dict.fromkeys(("required", "x-enum-varnames"), list[str]),
    **dict.fromkeys(("uniqueItems", "x-timezone"), bool),
    **dict.fromkeys(NUMBER_CONSTRAINTS.values(), int | float),
    **dict.fromkeys(_COUNTS, Annotated[int, Meta(ge=0)]),
    **dict.fromkeys(ONE_SCHEMA, Schema | bool),
    **dict.fromkeys(SCHEMA_LISTS, Annotated[list[Schema], Meta(min_length=1)]),
    **dict.fromkeys(SCHEMA_MAPS, dict[str, Schema]),
    "x-keys": Schema,
    "multipleOf": Annotated[float, Meta(gt=0)],
    "type": _TypeName | list[_TypeName],
    "enum": Annotated[list[Any], Meta(min_length=1)],
}
"""The keywords that we interpret. Applications may add others."""


class _NamedSchema(msgspec.Struct):
    title: str


class _PositionalSchema(msgspec.Struct, rename="camel"):
    prefix_items: list[_NamedSchema]
    min_items: int


class _FieldsSchema(msgspec.Struct):
    properties: dict[str, Schema]
    required: list[str]


class _AnnouncedSchema(msgspec.Struct):
    arguments: _PositionalSchema | msgspec.UnsetType = msgspec.UNSET
    keywords: _FieldsSchema | msgspec.UnsetType = msgspec.UNSET
    raises: list[str] = []
    errors: dict[str, Schema] = {}
    definitions: dict[str, Schema] = msgspec.field(default={}, name="$defs")


class _Discriminator(msgspec.Struct):
    mapping: dict[str, str | Schema] = {}


def parse_contract(data: bytes, source: str) -> ServiceContract:
    """Return the contract in some JSON, or raise a `SettingsError` that names the `source`."""
    try:
        if len(data) > limits.CONTRACT_MAX:
            raise ValueError(f"it is larger than {limits.CONTRACT_MAX} bytes")
        return check_contract(decode_json(decode_text(data, "it").encode(), dict[str, Any]))
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        problem = f"{source} is not a valid contract: {error}"
        raise SettingsError([f"{problem}; write it again with `microos schema`"]) from None


def check_contract(plain: dict[str, Any]) -> ServiceContract:
    """Convert JSON data to a contract, or raise a `ValueError` that names the place."""
    if is_too_deep(plain):
        raise ValueError("the document is nested too deeply")
    # Convert each entry by itself first, because msgspec's errors don't name the keys of a dict.
    for section, kind in _SECTIONS.items():
        for name, entry in _convert(plain.get(section, {}), dict[str, Any], section).items():
            _convert(entry, kind, f"{plain.get('service')}.{name}")
    contract: ServiceContract = _convert(plain, ServiceContract, "the document")
    if not 0 < len(contract.service) <= limits.SERVICE_NAME_LENGTH:
        raise ValueError("the service's name is empty or too long")

    _check_errors(contract)
    for name, function in contract.functions():
        _check_function(contract, name, function)
    checker = _SchemaChecker(contract.definitions)
    for place, schema in _schemas_in(contract):
        checker.check(place, schema)
    checker.check_definitions()
    return contract


def check_endpoint_schema(name: str, plain: Schema) -> None:
    """Raise a `ValueError` that names the place if an endpoint has announced a malformed schema.

    Unlike a contract, such a schema may leave out parts, and have types that aren't described.
    """
    announced: _AnnouncedSchema = _convert(plain, _AnnouncedSchema, name)
    if missing := set(announced.raises) - announced.errors.keys():
        raise ValueError(f"{name}: `raises` lists {min(missing)!r}, which is missing from `errors`")

    checker = _SchemaChecker(announced.definitions, is_contract=False)
    for parameter in plain.get("arguments", {}).get("prefixItems", ()):
        checker.check(f"{name}: {parameter['title']}", parameter)
    for key in ("keywords", "returns", "yields", "rendered"):
        place = f"{name}: {key}"
        checker.check(place, _convert(plain.get(key, {}), Schema, place))
    for error_name, error in announced.errors.items():
        place = f"{name}: {error_name}"
        checker.check(place, _convert(error.get("fields"), Schema, place))
    checker.check_definitions()


def _convert(plain: Any, kind: Any, place: str) -> Any:
    try:
        return msgspec.convert(plain, kind)
    except msgspec.ValidationError as error:
        raise ValueError(f"{place}: {error}") from None


def _check_identifier(name: str, place: str) -> None:
    # Python normalizes identifiers, so any other spelling would stand for a different name.
    if not name.isidentifier() or iskeyword(name) or normalize("NFKC", name) != name:
        raise ValueError(f"{place}: {name!r} is not a Python identifier")


def _check_errors(contract: ServiceContract) -> None:
    """Raise `ValueError` unless each error's name, fields and bases can form a Python class."""
    for name, error in contract.errors.items():
        _check_identifier(name, "errors")
        for field in _convert(error.fields, _FieldsSchema, f"the fields of {name}").properties:
            _check_identifier(field, name)
            if field.startswith("_"):
                raise ValueError(f"{name}: the field {field!r} is private")
        if not error.bases:
            raise ValueError(f"{name}: an error needs a base class")
        for base in error.bases:
            if base not in contract.errors and base not in BUILT_IN_ERRORS:
                raise ValueError(f"{name}: there is no base class named {base!r}")
    _reject_cycle({name: error.bases for name, error in contract.errors.items()})


def _check_function(contract: ServiceContract, name: str, function: DescribedFunction) -> None:
    """Raise `ValueError` if an endpoint or a task has an invalid name, signature or `raises`."""
    place = f"{contract.service}.{name}"
    if not name or "." in name or len(place) > limits.ENDPOINT_LENGTH:
        raise ValueError(f"{place}: the name is empty, too long or contains a dot")
    if name in contract.endpoints and name in contract.tasks:
        raise ValueError(f"{place}: the name is that of both an endpoint and a task")
    if (function.returns is None) == (function.yields is None):
        raise ValueError(f"{place}: expected either `returns` or `yields`")
    for error in function.raises:
        if error not in contract.errors:
            raise ValueError(f"{place}: `raises` lists {error!r}, which is missing from `errors`")

    # Convert these only to check their form, on which `parameters` relies.
    _convert(function.arguments, _PositionalSchema, f"{place}: arguments")
    _convert(function.keywords, _FieldsSchema | None, f"{place}: keywords")
    _convert(function.takes, _NamedSchema | None, f"{place}: takes")
    if isinstance(function, DescribedTask) and (function.takes, function.yields) != (None, None):
        raise ValueError(f"{place}: a task cannot take or return a stream")
    names = [parameter.name for parameter in function.parameters()]
    if function.takes is not None:
        names.append(function.takes["title"])
    for each, count in Counter(names).items():
        _check_identifier(each, place)
        if count > 1:
            raise ValueError(f"{place}: there are two parameters named {each!r}")


def _schemas_in(contract: ServiceContract) -> Iterator[tuple[str, Schema]]:
    """Yield each schema with its place, which for an error is the first function to raise it."""
    unvisited_errors = dict(contract.errors)
    for name, function in contract.functions():
        place = f"{contract.service}.{name}"
        for parameter in function.parameters():
            yield f"{place}: {parameter.name}", parameter.schema
        if function.takes is not None:
            yield f"{place}: {function.takes['title']}", function.takes
        yield f"{place}: result", function.result
        yield f"{place}: result", getattr(function, "rendered", None) or {}
        for error_name in filter(unvisited_errors.__contains__, function.raises):
            yield f"{place}: {error_name}", unvisited_errors.pop(error_name).fields
    for topic, event in contract.events.items():
        yield f"the event {topic}: value", event.value
    for name, subscription in contract.subscriptions.items():
        yield f"{contract.service}.{name}: value", subscription.value
    for name, error in unvisited_errors.items():
        yield name, error.fields


class _SchemaChecker:
    """Checks each definition where it is first used, so that an error can name the endpoint."""

    def __init__(self, definitions: dict[str, Schema], *, is_contract: bool = True) -> None:
        self._is_contract = is_contract
        self._definitions = definitions
        self._checked: set[str] = set()
        self._pending: deque[tuple[str, Schema]] = deque()
        self._type_count = 0
        self._patterns: set[str] = set()
        self._pattern_cost = 0

    def check(self, place: str, schema: Schema) -> None:
        # Definitions wait in a queue, because a long chain of them would overflow the stack.
        self._pending.append((place, schema))
        while self._pending:
            self._check(*self._pending.popleft(), depth=0)

    def _check(self, place: str, schema: Schema, depth: int) -> None:
        place = place[:_PLACE_LENGTH]
        if depth > DEPTH_MAX:
            raise ValueError(f"{place}: the type is nested too deeply")
        if self._is_contract and UNDESCRIBED in schema:
            raise ValueError(
                f"{place}: {schema[UNDESCRIBED]}; change that, or describe the type with "
                "pydantic's WithJsonSchema"
            )
        for keyword, content in schema.items():
            _convert(content, _KEYWORD_TYPES.get(keyword, Any), f"{place}: `{keyword}`")
        self._count(place, schema)
        if "$ref" in schema:
            self._follow(place, schema["$ref"])
        if self._is_contract and "pattern" in schema:
            self._check_pattern(place, schema["pattern"])
        if "discriminator" in schema:
            discriminator = _convert(schema["discriminator"], _Discriminator, place)
            for member in discriminator.mapping.values():
                self._check(
                    place, {"$ref": member} if isinstance(member, str) else member, depth + 1
                )
        for step, inner in subschemas(schema):
            self._check(place + step, inner, depth + 1)

    def _count(self, place: str, schema: Schema) -> None:
        names = schema["type"] if isinstance(schema.get("type"), list) else [schema.get("type")]
        if not names or len(set(names)) < len(names):
            raise ValueError(f"{place}: `type` is empty or repeats a name")
        if self._is_contract and sum(1 for _ in subschemas(schema)) > WIDTH_MAX:
            raise ValueError(f"{place}: the type has more than {WIDTH_MAX} fields or members")
        self._type_count += len(names) * (1 + len(schema.get("enum", ())))
        if self._type_count > limits.CONTRACT_TYPES_MAX:
            raise ValueError(
                f"{place}: there are more than {limits.CONTRACT_TYPES_MAX} fields, enum members "
                "and other types in all"
            )

    def _check_pattern(self, place: str, pattern: str) -> None:
        """Raise `ValueError` if a pattern is invalid, or all so far take too long to compile."""
        if pattern in self._patterns:
            return
        self._patterns.add(pattern)
        # Python compiles a range character by character, so a wide one takes many milliseconds.
        self._pattern_cost += len(pattern) + 100 * (1 + len(_WIDE_RANGE.findall(pattern)))
        if self._pattern_cost > _PATTERN_COST_MAX:
            raise ValueError(f"{place}: the contract's patterns are too many or too large")
        if not _is_pattern(pattern):
            raise ValueError(f"{place}: `pattern` is not a regular expression")

    def _follow(self, place: str, reference: str) -> None:
        name = reference.removeprefix(REFERENCE_PREFIX)
        if name == reference or name not in self._definitions:
            raise ValueError(f"{place}: {reference!r} does not refer to one of the `$defs`")
        if not re.fullmatch(r"\w+", name, re.ASCII):
            raise ValueError(f"{place}: {name!r} is not a valid name for a definition")
        if name not in self._checked:
            self._checked.add(name)
            self._pending.append((place, self._definitions[name]))

    def check_definitions(self) -> None:
        """Check the unused definitions too, and that resolving a reference always ends."""
        for name in self._definitions:
            if name not in self._checked:
                self.check(name, {"$ref": REFERENCE_PREFIX + name})
        _reject_cycle({name: [*_aliased(each)] for name, each in self._definitions.items()})


def _is_pattern(pattern: str) -> bool:
    """Return whether Python or pydantic, whose syntax differs, accepts a regular expression."""
    with suppress(re.error, OverflowError, RecursionError):
        return bool(re.compile(pattern))
    try:
        from microos._base.values.pydantic_support import is_pydantic_pattern
    except ImportError:
        return True  # We can't tell, and nothing will compile it without pydantic.
    return is_pydantic_pattern(pattern)


def _aliased(schema: Schema) -> Iterator[str]:
    """Yield the definitions that describe the same value as `schema`, rather than a part of it."""
    if "$ref" in schema:
        yield schema["$ref"].removeprefix(REFERENCE_PREFIX)
    for step, inner in subschemas(schema):
        if not step:
            yield from _aliased(inner)


def _reject_cycle(graph: dict[str, list[str]]) -> None:
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        raise ValueError(f"{error.args[1][0]} is defined in terms of itself") from None
