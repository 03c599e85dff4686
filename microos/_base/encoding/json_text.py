"""Decodes the JSON that people write, in which a key may appear twice by mistake.

RFC 8259 leaves the meaning of such an object open. Decoders keep the last value, so the first one
would vanish without a word.

Threads: any.
"""

import re
from typing import Any

import msgspec

_TOKEN = re.compile(rb'(?P<string>"[^"\\]*+(?:\\.[^"\\]*+)*+")(?P<colon>\s*+:)?|[{}]')


class RepeatedKeyError(msgspec.DecodeError):
    """The text is JSON, but an object in it has a key twice."""


def decode_json(data: bytes, of: Any = Any) -> Any:
    """Like `msgspec.json.decode`, but also raise `RepeatedKeyError`.

    Args:
        of: A type that keeps every field, such as `dict[str, Any]`.
    """
    value = msgspec.json.decode(data, type=of)
    # This is only a shortcut, which saves scanning nearly all input in Python. A dropped key takes
    # its colon with it, and only an escaped colon could make up for that.
    has_escaped_colon = b"\\u003a" in data or b"\\u003A" in data
    if has_escaped_colon or msgspec.json.encode(value).count(b":") != data.count(b":"):
        _reject_repeated_keys(data)
    return value


def _reject_repeated_keys(data: bytes) -> None:
    open_objects: list[set[str]] = []
    for token in _TOKEN.finditer(data):
        if token["colon"]:
            key = msgspec.json.decode(token["string"])
            if key in open_objects[-1]:
                line = data.count(b"\n", 0, token.start()) + 1
                raise RepeatedKeyError(f"line {line}: {describe_repeated_key(key)}")
            open_objects[-1].add(key)
        elif token[0] == b"{":
            open_objects.append(set())
        elif token[0] == b"}":
            open_objects.pop()


def describe_repeated_key(key: str) -> str:
    """Return the problem and its remedy, in the same words for every format."""
    return f"duplicate key {key[:80]!r}; combine the two entries, or remove one"
