"""Hash Python values, including their types, into cache keys that are stable across processes.

Two values have the same fingerprint only if their types and contents are indistinguishable. This is
stricter than `==`: `1`, `1.0` and `True` differ, as do equal datetimes with different UTC offsets
and equal dicts with different key orders. Treating equivalent values as different merely causes a
cache miss, whereas a collision would make the cache return the result of a different call. To avoid
collisions, the hash function is SHA-256, and objects that can't be inspected are rejected.

Instances of subclasses of built-in types are read using the base class's methods, because an
overridden method may hide part of the contents. For example, `items()` on Flask's `request.args`
yields only the first value of each key.
"""

import dataclasses
import gc
import pickle
from collections import OrderedDict, deque
from collections.abc import Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property, lru_cache
from hashlib import sha256
from pathlib import PurePath
from types import MappingProxyType, MemberDescriptorType
from typing import Any
from uuid import UUID

import msgspec

from microos._base.failures.exceptions import importable_name
from microos._base.python.new_types import DICTS, Sentinel

_BY_REPR = (float, complex, Decimal, date, timedelta, range)
"""Classes whose `repr` captures the entire value. A subclass's `repr` may not."""

_COLLECTIONS = (list, tuple, deque, set, frozenset, OrderedDict, *DICTS)
"""`OrderedDict` precedes its base class, whose methods don't see that a key has been moved."""

_BY_STR = (
    "fractions",
    "ipaddress",
    "zoneinfo",
    "pydantic.networks",
    "pydantic_core._pydantic_core",
)
"""Modules whose classes are fully described by `str`. Listed by name to avoid importing them."""


def fingerprint(value: object) -> bytes:
    """Return a 32-byte hash of a value's type and contents.

    Raises:
        TypeError: If the value contains an unsupported object or a reference cycle.
    """
    try:
        return _Digests()(value)
    except RecursionError:
        raise TypeError("the value contains a circular reference or is nested too deeply") from None


def qualified_name(thing: Any) -> str:
    """Return the dotted name of a class or function, using a script's importable module name."""
    return f"{importable_name(thing.__module__)}.{thing.__qualname__}"


class _Digests:
    """Hashes the parts of one value, each only once, however often the value refers to it."""

    def __init__(self) -> None:
        self._known: dict[int, tuple[bytes, object]] = {}
        """Each part's digest by its `id`. Holding the part keeps its `id` unique."""

    def __call__(self, value: object) -> bytes:
        if known := self._known.get(id(value)):
            return known[0]
        digest = sha256()
        for part in (qualified_name(type(value)), *_parts(value, self)):
            data = part.encode(errors="surrogatepass") if isinstance(part, str) else part
            digest.update(b"%d:%b" % (len(data), data))
        result = digest.digest()
        self._known[id(value)] = result, value
        return result


def _parts(value: Any, digest_of: _Digests) -> Iterator[str | bytes]:
    """Yield everything that distinguishes a value from others of its class."""
    if value is None:
        return
    if isinstance(value, Enum):
        is_declared = type(value).__members__.get(value._name_) is value
        if is_declared:
            yield value._name_
        else:  # A composite flag, or a pseudo-member that `_missing_` has created.
            yield digest_of(value._value_)
        return
    if isinstance(value, type):
        yield qualified_name(value)
        return
    if type(value) is Sentinel:
        yield _sentinel_name(value)
        return
    if type(value).__module__ in _BY_STR:
        yield str(value)
        return

    # Any other value consists of built-in contents, such as a list's items, and of attributes.
    contents = _contents(value, digest_of)
    fields = _field_names(value)
    if contents is not None:
        yield contents
    elif fields is not None:
        yield b""  # A record, such as a dataclass, has nothing but its attributes.
    else:
        # It may have state that we can't see, so two different values could get the same hash.
        raise TypeError(
            f"{type(value).__qualname__} objects are not supported; pass plain "
            "data, a dataclass or a pydantic model"
        )
    yield from map(digest_of, _attributes(value, fields or []))


def _contents(value: Any, digest_of: _Digests) -> str | bytes | None:
    """Return the state that isn't stored in attributes, or None if the class has none that we know.

    This calls the methods of the base class, because a subclass may have overridden them.
    """
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, bytes | bytearray):
        return bytes(memoryview(value))
    if isinstance(value, int):
        return hex(value)  # Unlike `str`, this has no limit on the number of digits.
    # This must precede `_BY_REPR`, because a datetime is also a date.
    if isinstance(value, datetime | time):
        return _time_contents(value)
    if isinstance(value, _BY_REPR):
        base = _base_among(_BY_REPR, value)
        text: str = base.__repr__(value)
        return text
    if isinstance(value, _COLLECTIONS):
        return _collection_contents(value, digest_of)
    if isinstance(value, MappingProxyType):
        return digest_of(gc.get_referents(value))  # The only way to access the wrapped mapping.
    if isinstance(value, UUID):
        return hex(value.int)
    if isinstance(value, PurePath):
        return PurePath.__str__(value)

    # Recognize pydantic's models and secrets by their attributes, to avoid importing it.
    if hasattr(value, "__pydantic_fields_set__"):
        # A model instance loaded by an ORM may lack some of these attributes.
        names = ("__pydantic_fields_set__", "__pydantic_extra__", "__pydantic_private__")
        return digest_of([getattr(value, name, None) for name in names])
    if hasattr(value, "get_secret_value"):
        return digest_of(value.get_secret_value())
    return None


def _sentinel_name(value: Any) -> str:
    """Return the name under which a sentinel can be imported. Any other may not be unique."""
    try:
        pickle.dumps(value)  # This checks that the name leads back to the very same object.
    except pickle.PicklingError:
        raise TypeError(
            f"the sentinel {value.__name__} isn't available under that name; define it at the top "
            "of a module"
        ) from None
    return f"{importable_name(value.__module__)}.{value.__name__}"


def _time_contents(value: datetime | time) -> str:
    base = _base_among((datetime, time), value)
    zone = getattr(value.tzinfo, "key", None) or value.tzname()
    # Also include the subclass's `isoformat`, because pandas adds nanoseconds to it.
    return f"{base.isoformat(value)} {value.isoformat()} {value.fold} {zone}"


def _collection_contents(value: Any, digest_of: _Digests) -> bytes:
    base = _base_among(_COLLECTIONS, value)
    if issubclass(base, DICTS):
        return b"".join(map(digest_of, base.items(value)))
    digests = map(digest_of, base.__iter__(value))
    if base in (set, frozenset):
        return b"".join(sorted(digests))  # A set's own order differs from process to process.
    if base is deque:
        return digest_of(value.maxlen) + b"".join(digests)
    return b"".join(digests)


def _base_among(classes: tuple[type, ...], value: object) -> Any:
    """Return the first of `classes` that the value is an instance of."""
    for base in classes:
        if isinstance(value, base):
            return base
    raise AssertionError(f"{type(value)} is none of {classes}")


def _field_names(value: Any) -> list[str] | None:
    if isinstance(value, msgspec.Struct):
        return list(value.__struct_fields__)
    if dataclasses.is_dataclass(value):
        return [field.name for field in dataclasses.fields(value)]
    if hasattr(value, "__pydantic_fields_set__"):
        return list(type(value).model_fields)
    fields = getattr(value, "__attrs_attrs__", None)
    return None if fields is None else [field.name for field in fields]


def _attributes(value: Any, fields: list[str]) -> list[tuple[str, Any]]:
    """Return the fields, slots and instance attributes of a value, sorted by name."""
    cls: type = type(value)
    attributes = dict(getattr(value, "__dict__", ()))
    for name in (*fields, *_slots(cls)):
        # SQLAlchemy removes expired fields from `__dict__`, and reloads them on access.
        if name not in attributes and hasattr(value, name):
            attributes[name] = getattr(value, name)
    names = [name for name in sorted(attributes) if name in fields or not _is_incidental(cls, name)]
    return [(name, attributes[name]) for name in names]


def _is_incidental(cls: type, name: str) -> bool:
    """Return whether an attribute is bookkeeping or a cache, rather than a part of the value."""
    if name.startswith(("__", "_sa_")):  # `_sa_` is SQLAlchemy's internal state.
        return True
    return isinstance(getattr(cls, name, None), cached_property)


@lru_cache(1024)
def _slots(cls: type) -> list[str]:
    """Return the names in the `__slots__` of a class and its bases."""
    names = []
    for base in cls.__mro__:
        # Skip pathlib and uuid classes, whose slots contain caches and metadata. Their values are
        # handled by `_contents`.
        package, _, _ = base.__module__.partition(".")
        if package in ("pathlib", "uuid"):
            continue
        for name, member in vars(base).items():
            if isinstance(member, MemberDescriptorType) and not name.startswith("__"):
                names.append(name)
    return names
