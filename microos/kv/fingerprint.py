"""Hash Python values, including their types, into keys that are the same in every process.

Two values get the same fingerprint only if a function could not tell them apart by their types and
contents. That is stricter than `==`: `1`, `1.0` and `True` differ, and so do equal instants with
different UTC offsets and equal dicts in different orders. A needless difference costs one cache
miss, whereas a collision would return somebody else's result. For the same reason the hash is
SHA-256, and an object whose contents are unknown is rejected.
"""

from __future__ import annotations

import dataclasses
import sys
from collections import deque
from collections.abc import Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from functools import cached_property
from hashlib import sha256
from pathlib import Path, PurePath
from types import MappingProxyType
from typing import Any
from uuid import UUID

import msgspec

_BY_REPR = (float, complex, Decimal, date, timedelta, range)
"""Classes whose own `repr` is complete. That of a subclass may not be."""

_BY_STR = (
    "fractions",
    "ipaddress",
    "zoneinfo",
    "pydantic.networks",
    "pydantic_core._pydantic_core",
)
"""Modules whose classes have a complete `str`. Naming them avoids importing them."""


def fingerprint(value: object) -> bytes:
    """Return 32 bytes that identify a value.

    Raises:
        TypeError: The value contains an unsupported object, or itself.
    """
    try:
        return _digest(value)
    except RecursionError:
        raise TypeError("it contains itself, or is nested too deeply") from None


def qualified_name(thing: Any) -> str:
    """Return the name of a class or function, with its module. A script counts as its own."""
    module = thing.__module__
    if module in ("__main__", "__mp_main__"):  # The latter in processes of `multiprocessing`.
        main = sys.modules[module]
        spec, file = getattr(main, "__spec__", None), getattr(main, "__file__", None)
        module = spec.name if spec is not None else Path(file).stem if file else module
    return f"{module}.{thing.__qualname__}"


def _digest(value: object) -> bytes:
    digest = sha256()
    for part in (qualified_name(type(value)), *_parts(value)):
        data = part.encode(errors="surrogatepass") if isinstance(part, str) else part
        digest.update(b"%d:%b" % (len(data), data))
    return digest.digest()


def _parts(value: Any) -> Iterator[str | bytes]:
    """Yield everything that distinguishes a value from others of its class."""
    if value is None:
        return
    if isinstance(value, Enum):
        yield str(value.value) if isinstance(value, Flag) else value.name
    elif isinstance(value, type):
        yield qualified_name(value)
    elif isinstance(value, UUID):
        yield value.bytes
    elif isinstance(value, PurePath) or type(value).__module__ in _BY_STR:
        yield str(value)
    elif hasattr(value, "get_secret_value"):
        yield _digest(value.get_secret_value())
    else:
        yield from _contents(value)
        yield from map(_digest, _attributes(value))


def _contents(value: Any) -> Iterator[str | bytes]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, bytes | bytearray):
        yield bytes(value)
    elif isinstance(value, int):
        yield hex(value)
    elif isinstance(value, datetime | time):
        yield f"{value.isoformat()} {value.fold} {getattr(value.tzinfo, 'key', '')}"
    elif isinstance(value, _BY_REPR):
        yield next(base for base in _BY_REPR if isinstance(value, base)).__repr__(value)
    elif isinstance(value, list | tuple | deque):
        yield b"".join(map(_digest, value))
    elif isinstance(value, set | frozenset):
        yield b"".join(sorted(map(_digest, value)))
    elif isinstance(value, dict | MappingProxyType):
        yield b"".join(map(_digest, value.items()))
    elif hasattr(value, "__pydantic_fields_set__"):
        yield _digest(value.model_fields_set)
        yield _digest((value.model_extra, value.__pydantic_private__))
    elif (names := _field_names(value)) is not None:
        yield _digest([(name, getattr(value, name)) for name in names])
    else:
        raise TypeError(
            f"the contents of a {type(value).__qualname__} are unknown; pass plain data, or make "
            "it a dataclass or a pydantic model"
        )


def _field_names(value: Any) -> list[str] | None:
    if isinstance(value, msgspec.Struct):
        return list(value.__struct_fields__)
    if dataclasses.is_dataclass(value):
        return [field.name for field in dataclasses.fields(value)]
    fields = getattr(value, "__attrs_attrs__", None)
    return None if fields is None else [field.name for field in fields]


def _attributes(value: Any) -> list[tuple[str, Any]]:
    """Return the instance attributes that aren't declared fields. Those of pydantic are here."""
    found = getattr(value, "__dict__", None)
    if not found:
        return []
    fields = _field_names(value) or ()
    return [
        (name, found[name])
        for name in sorted(found)
        if not name.startswith("__")
        and name not in fields
        and not isinstance(getattr(type(value), name, None), cached_property)
    ]
