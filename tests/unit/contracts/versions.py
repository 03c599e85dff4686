"""Random handlers as source code, random changes to them, and values that they accept.

This knows nothing about schemas, so it can't share a mistake with the check.
"""

import sys
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from random import Random
from types import ModuleType
from typing import Any
from uuid import UUID

PRELUDE = """
import datetime, enum, msgspec, pydantic, microos
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, NotRequired, Optional, Union
from uuid import UUID
from msgspec import Meta, Struct
from pydantic import BaseModel, Field
from typing import TypedDict
Two = enum.Enum("Two", {"A": "a", "B": "b"})
Three = enum.Enum("Three", {"X": "a", "Y": "b", "Z": "long"})
"""
NAIVE = datetime(2030, 1, 2, 3, 4)
AWARE = NAIVE.replace(tzinfo=UTC)

# A change mostly stays within a family. `Limit` stands for `Meta` or `Field`.
FAMILIES: list[dict[str, list[Any]]] = [
    {
        "int": [-7, 0, 1000],
        "float": [-0.5, 1e9],
        "bool": [True, False],
        "Literal[1, 2]": [1, 2],
        "Annotated[int, Limit(gt=0)]": [1, 1001],
        "Annotated[int, Limit(ge=0, le=10)]": [0, 3, 10],
        "Annotated[int, Limit(multiple_of=2)]": [-2, 12],
        "Annotated[float, Limit(ge=0)]": [0.0, 10.5],
        "int | str": [-1, "x"],
    },
    {
        "str": ["", "Some text"],
        "Two": ["a", "b"],
        "Three": ["a", "long"],
        "Literal['a', 'b']": ["a", "b"],
        "Annotated[str, Limit(max_length=3)]": ["", "X y"],
        "Annotated[str, Limit(min_length=1)]": ["?", "Some text"],
        "Annotated[str, Limit(pattern='^[a-z]+$')]": ["z", "letters"],
    },
    {
        "datetime.datetime": [NAIVE, AWARE],
        "Aware": [AWARE],
        "datetime.date": [date(2030, 1, 2)],
        "datetime.date | int": [date(2030, 1, 2), 5],
        "datetime.timedelta": [timedelta(hours=1), timedelta(days=400)],
    },
    {
        "Decimal": [Decimal("9.95"), Decimal(-1)],
        "UUID": [UUID(int=7)],
        "bytes": [b"\xff\x00", b"abc"],
        "str": ["", "Some text"],
        "Any": [None, 1, "x", [1.5]],
    },
]
SCALARS = {name: values for family in FAMILIES for name, values in family.items()}
KEYS = ["str", "int", "Two", "Three", "UUID", "datetime.date"]
CONTAINERS = {
    "list": "list[{0}]",
    "short": "Annotated[list[{0}], Limit(max_length=1)]",
    "tuple": "tuple[{0}, ...]",
    "pair": "tuple[{0}, {0}]",
    "set": "set[{0}]",
    "dict": "dict[{1}, {0}]",
    "optional": "Optional[{0}]",
}
RECORDS = ["model", "model", "dataclass", "TypedDict"]
"""A model is a pydantic model or a Struct, depending on the version's library."""
STYLES = ["call", "call", "call", "yields", "takes", "task"]


@dataclass
class Member:
    """A field or a parameter."""

    name: str
    type: Type
    default: int | None = None
    """Selects one of the type's values as the default."""
    has_alias: bool = False

    def default_source(self) -> str | None:
        kind = self.type.kind
        if self.default is None or kind not in (*SCALARS, "optional"):
            return None
        if kind == "optional":
            return "None"
        value = SCALARS[kind][-1 if self.default and kind != "Any" else 0]
        return f"{kind}({value!r})" if kind in ("Two", "Three") else repr(value)


@dataclass
class Type:
    kind: str
    parts: list[Type] = field(default_factory=list)
    members: list[Member] = field(default_factory=list)
    key: str = "str"
    forbids_extra: bool = False
    tag: str = ""

    def walk(self) -> Iterator[Type]:
        yield self
        for each in [*self.parts, *(member.type for member in self.members)]:
            yield from each.walk()


@dataclass
class Version:
    style: str
    uses_pydantic: bool
    parameters: list[Member]
    positional: int
    result: Type
    item: Type
    """The items of the input stream, if the style has one."""


def run_source(source: str) -> Any:
    """Return a module with this code."""
    module = sys.modules["contract_example"] = ModuleType("contract_example")
    exec(compile(source, "<example>", "exec", dont_inherit=True), vars(module))
    return module


# Versions.


def random_version(random: Random) -> Version:
    parameters = [_member(random, name, 2) for name in "ab"[: random.randint(1, 2)]]
    parameters.sort(key=lambda each: each.default_source() is not None)
    types = _type(random, 2), _type(random, 1)
    uses_pydantic = random.random() < 0.5
    return Version(random.choice(STYLES), uses_pydantic, parameters, random.randint(0, 3), *types)


def _member(random: Random, name: str, depth: int) -> Member:
    return Member(name, _type(random, depth), random.choice([None, 0, 1]), random.random() < 0.2)


def _type(random: Random, depth: int) -> Type:
    roll = random.random() if depth else 0
    if roll < 0.35:
        return Type(random.choice([*SCALARS]))
    if roll < 0.6:
        kind = random.choice([*CONTAINERS])
        part = Type(random.choice(KEYS)) if kind == "set" else _type(random, depth - 1)
        return Type(kind, [part], key=random.choice(KEYS))
    if roll < 0.67:
        return Type("union", [_variant(random, tag) for tag in ("cat", "dog")])
    members = [_member(random, name, depth - 1) for name in "xy"]
    return Type(random.choice(RECORDS), members=members, forbids_extra=random.random() < 0.3)


def _variant(random: Random, tag: str) -> Type:
    return Type("model", members=[_member(random, "x", 0)], tag=tag)


def changed(random: Random, old: Version) -> Version:
    new = deepcopy(old)
    while new == old or random.random() < 0.2:
        roll = random.random()
        if roll < 0.08:
            new.uses_pydantic = not new.uses_pydantic
        elif roll < 0.1:
            new.style = random.choice(STYLES)
        elif roll < 0.13:
            new.positional = random.randint(0, 3)
        elif roll < 0.25:
            _change_members(random, new.parameters)
        else:
            roots = [new.result, *(each.type for each in new.parameters)]
            roots += [new.item] if new.style == "takes" else []
            types = [each for root in roots for each in root.walk()]
            weights = [4 if each.kind in RECORDS else 1 for each in types]
            _change_type(random, random.choices(types, weights)[0])
    return new


def _change_members(random: Random, members: list[Member]) -> None:
    name = f"n{random.randrange(10**6)}"
    match random.randrange(8) if members else 0:
        case 0 | 1 | 2:
            members.append(_member(random, name, random.randint(0, 1)))
        case 3:
            members.remove(random.choice(members))
        case 4:
            random.choice(members).name = name
        case 5:
            members.reverse()
            members[0].has_alias = not members[0].has_alias
        case _:
            random.choice(members).default = random.choice([None, 0, 1])


def _change_type(random: Random, type: Type) -> None:
    roll = random.random()
    if type.tag or (type.kind in RECORDS and roll < 0.6):
        _change_members(random, type.members)
    elif roll > 0.85:
        options = [Type("optional", [deepcopy(type)]), _type(random, 1), Type("Any"), *type.parts]
        vars(type).update(vars(random.choice(options)))
    elif type.kind in RECORDS:
        type.kind = random.choice(RECORDS)
        type.forbids_extra = random.random() < 0.3
    elif type.kind == "union":
        type.parts[1:] = random.choice([[], [type.parts[-1], _variant(random, "fox")]])
    elif type.kind == "dict":
        type.key = random.choice(KEYS)
    elif type.kind in CONTAINERS:
        is_hashable = type.parts[0].kind in KEYS
        type.kind = random.choice([each for each in CONTAINERS if is_hashable or each != "set"])
    else:
        type.kind = random.choice([*next(each for each in FAMILIES if type.kind in each)])


# Source code.


def source_of(version: Version) -> str:
    """Return code whose `handle` notes its arguments in `received`, and returns `result`."""
    if version.uses_pydantic:
        lines = ["Limit, Aware = Field, pydantic.AwareDatetime"]
    else:
        lines = ["Limit, Aware = Meta, Annotated[datetime.datetime, Meta(tz=True)]"]

    def hint(type: Type) -> str:
        if type.kind in SCALARS:
            return type.kind
        if type.kind == "set" and type.parts[0].kind not in SCALARS.keys() - {"Any"}:
            raise TypeError("the items of a set must be hashable")
        if type.kind in CONTAINERS:
            return CONTAINERS[type.kind].format(hint(type.parts[0]), type.key)
        if type.kind == "union":
            return f"Union[{', '.join(map(hint, type.parts))}]"
        hints = [hint(each.type) for each in type.members]
        name = f"Record{len(lines)}"
        lines.append("\n    ".join(_class(name, type, hints, version.uses_pydantic)))
        return name

    parameters = [_declare(each, hint(each.type)) for each in version.parameters]
    if version.positional < len(parameters):
        parameters.insert(version.positional, "*")
    returns = hint(version.result)
    body = ["received.append(dict(locals()))", "return result"]
    if version.style == "takes":
        parameters.insert(0, f"items: AsyncIterator[{hint(version.item)}]")
        body.insert(0, "items = [each async for each in items]")
    elif version.style == "yields":
        returns = f"AsyncIterator[{returns}]"
        body[-1] = "yield result"
    header = f"async def handle({', '.join(parameters)}) -> {returns}:"
    return "\n".join([*lines, "received = []", "\n    ".join([header, *body])])


def _declare(member: Member, hint: str) -> str:
    default = member.default_source()
    return f"{member.name}: {hint}" + (f" = {default}" if default else "")


def _class(name: str, type: Type, hints: list[str], uses_pydantic: bool) -> Iterator[str]:
    if type.kind == "dataclass":
        yield f"@dataclass(kw_only=True)\nclass {name}:"
    elif type.kind == "TypedDict":
        yield f"class {name}(TypedDict):"
    elif uses_pydantic:
        yield f"class {name}(BaseModel, extra={'forbid' if type.forbids_extra else 'ignore'!r}):"
        if type.tag:
            yield f"type: Literal[{type.tag!r}]"
    else:
        options = f"tag={type.tag or None!r}, forbid_unknown_fields={type.forbids_extra}"
        yield f"class {name}(Struct, kw_only=True, {options}):"

    for member, hint in zip(type.members, hints, strict=True):
        default = member.default_source()
        if type.kind == "TypedDict" and default:
            yield f"{member.name}: NotRequired[{hint}]"
        elif type.kind == "model" and member.has_alias:
            call = "Field(alias" if uses_pydantic else "msgspec.field(name"
            rest = f", default={default}" if default else ""
            yield f"{member.name}_: {hint} = {call}={member.name!r}{rest})"
        else:
            yield _declare(member, hint)
    if not hints:
        yield "pass"


# Values, with dicts in place of records.


def values_of(random: Random, members: list[Member]) -> dict[str, Any]:
    given = [each for each in members if not each.default_source() or random.random() < 0.6]
    return {each.name: value_of(random, each.type) for each in given}


def value_of(random: Random, type: Type) -> Any:
    if type.kind in SCALARS:
        return random.choice(SCALARS[type.kind])
    if type.kind in RECORDS:
        return values_of(random, type.members) | ({"type": type.tag} if type.tag else {})
    first, second = (value_of(random, random.choice(type.parts)) for _ in range(2))
    choices = {
        "union": [first],
        "optional": [None, first],
        "dict": [dict(zip(SCALARS[type.key], [first, second], strict=False))],
        "pair": [(first, second)],
        "short": [[], [first]],
        "set": [[], [first] if first == second else [first, second]],
    }
    return random.choice(choices.get(type.kind, [[first], [first, second, first]]))
