"""The only ways in which a contract's text enters generated code: as a name, or as a literal."""

import ast
import builtins
import re
from collections import Counter
from collections.abc import Iterable
from keyword import iskeyword

IMPORTS = """\
import re
from collections.abc import AsyncIterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from typing import Annotated, Any, Final, Literal, TypeAlias
from uuid import UUID
from pydantic import AwareDatetime, BaseModel, ConfigDict, Field, NaiveDatetime
from pydantic import SecretBytes, SecretStr
import microos
"""
"""All that a client may import."""

PROVIDER_DEFAULT = "PROVIDER_DEFAULT"
"""Stands for a parameter's default that the contract doesn't give, or that has no literal."""

BUILT_IN_TYPES = (
    "bool",
    "bytes",
    "dict",
    "float",
    "frozenset",
    "int",
    "list",
    "set",
    "str",
    "tuple",
)
USED_NAMES = frozenset(
    [
        *(each.name for each in ast.walk(ast.parse(IMPORTS)) if isinstance(each, ast.alias)),
        *(name for name in dir(builtins) if name[0].isupper()),
        *BUILT_IN_TYPES,
        PROVIDER_DEFAULT,
    ]
)
"""The names that a client's own definitions must not hide."""

_UNDERSCORES_MAX = 8


class NameScope:
    """Hands out distinct, public identifiers within a module or a class."""

    def __init__(self, reserved: Iterable[str]) -> None:
        self._taken = set(reserved)
        self._clashes: Counter[str] = Counter()

    def claim(self, text: str) -> str:
        """Return a free name that resembles some text, such as `full_name` or `list_`."""
        name = re.sub(r"\W", "_", text, flags=re.ASCII).lstrip("_")
        if not name[:1].isalpha():
            name = f"n{name}"
        stem = name
        while name in self._taken or iskeyword(name):
            self._clashes[stem] += 1
            count = self._clashes[stem]
            # With underscores alone, thousands of similar names would take up megabytes.
            name = stem + "_" * count if count <= _UNDERSCORES_MAX else f"{stem}_{count}"
        self._taken.add(name)
        return name


def literal(data: object) -> str:
    """Return the source of some JSON data."""
    return repr(data)


def expression(source: str) -> ast.expr:
    return ast.parse(source, mode="eval").body
