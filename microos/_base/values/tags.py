"""Tags, which preserve type information that plain MessagePack or JSON data can't express.

    {"$microos.decimal": "9.95"}                       a type that the declaration leaves ambiguous
    {"$microos.float": "nan"}                          a value that JSON can't represent
    {"$microos.dict": [[1, "a"]]}                      keys that the format doesn't support
    {"city": null, "$microos.unset": {"city": true}}   a model's unset fields

Most values are encoded without tags, so programs written in other languages can read them as
ordinary MessagePack or JSON. The design is modeled on MongoDB's Extended JSON.

Threads: any.
"""

import re
from base64 import b64decode
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from typing import Any
from uuid import UUID

import msgspec

PREFIX = "$microos."
MARKER = PREFIX.encode()
"""The bytes that every tag contains, used to check quickly whether encoded data has any tags."""

UNSET = PREFIX + "unset"
"""The tag that maps each unset field of a model to whether it still has its default value."""

DICT = PREFIX + "dict"
"""The tag that holds a dict as a list of key-value pairs."""

PARSERS: dict[str, Callable[[Any], Any]] = {
    PREFIX + "bytes": b64decode,
    PREFIX + "date": date.fromisoformat,
    PREFIX + "datetime": datetime.fromisoformat,
    PREFIX + "decimal": Decimal,
    DICT: dict,
    PREFIX + "float": float,
    PREFIX + "frozenset": frozenset,
    PREFIX + "set": set,
    PREFIX + "time": time.fromisoformat,
    PREFIX + "timedelta": partial(msgspec.convert, type=timedelta),
    PREFIX + "tuple": tuple,
    PREFIX + "uuid": UUID,
}

NESTED = frozenset((dict, list))

_OTHER_TAG = re.compile(re.escape(MARKER) + b"(?!unset)")


def tag(name: str, content: Any) -> dict[str, Any]:
    """Wrap `content` in a tag for the type `name`."""
    return {PREFIX + name: content}


def is_tag(plain: Any) -> bool:
    """Return whether plain data is a tag, which represents a single value rather than a map."""
    return type(plain) is dict and len(plain) == 1 and next(iter(plain)) in PARSERS


def resolve_tags(plain: Any) -> Any:
    """Return a copy of plain data with each tag replaced by the value that it encodes.

    If a tag is malformed, this function may raise an exception of any type.
    """
    if type(plain) is list:
        return [resolve_tags(item) if type(item) in NESTED else item for item in plain]
    if type(plain) is not dict:
        return plain
    if len(plain) == 1:  # This is `is_tag`, inlined because it runs for every map.
        ((key, content),) = plain.items()
        if key in PARSERS:
            return PARSERS[key](resolve_tags(content))
    copy = {
        key: resolve_tags(item) if type(item) in NESTED else item for key, item in plain.items()
    }
    copy.pop(UNSET, None)
    return copy


def has_only_unset_tags(data: bytes) -> bool:
    """Return whether encoded data has no tags except perhaps `UNSET`."""
    return _OTHER_TAG.search(data) is None


def mark_as_set(fields: dict[str, Any], key: str) -> None:
    """Record that a field in a model's plain data has been assigned."""
    unset = fields.get(UNSET)
    if isinstance(unset, dict) and key in unset:
        fields[UNSET] = {name: is_default for name, is_default in unset.items() if name != key}
