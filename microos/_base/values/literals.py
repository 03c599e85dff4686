"""Encodes *literals*: primitives, and lists, tuples and dicts of them, but no subclasses.

Most values without a declared type are literals. They run no application code and always decode to
themselves, so they need neither shapes nor a trial decoding. The bytes are those of `ValueWriter`.

Threads: any.
"""

from itertools import repeat
from typing import Any

from microos._base.encoding.codec import ENCODE_ERRORS, encode_in_order
from microos._base.values.shapes import PRIMITIVES
from microos._base.values.tags import PREFIX

DEPTH_MAX = 16
"""Deeper values are left to a trial decoding, which finds out whether they can be read."""

_TUPLE = PREFIX + "tuple"
_PRIMITIVES = frozenset(PRIMITIVES)

TUPLE_HEADER = encode_in_order({_TUPLE: None}).removesuffix(encode_in_order(None))
"""What precedes the array in the MessagePack of a tagged tuple."""


def encode_literal(value: Any) -> bytes | None:
    """Return a literal's MessagePack, or None if the value needs a `ValueWriter`."""
    try:
        return encode_in_order(_to_plain(value, 0))
    except ENCODE_ERRORS:
        return None


def _to_plain(value: Any, depth: int) -> Any:
    """Return a literal with its tuples wrapped in tags, or raise if it needs `ValueWriter`."""
    cls = type(value)
    if cls in _PRIMITIVES:
        return value
    if depth > DEPTH_MAX:
        raise ValueError("the value is nested too deeply")

    if cls is tuple or cls is list:
        for item in value:
            if type(item) not in _PRIMITIVES:  # Otherwise, there is no need for a copy.
                value = list(map(_to_plain, value, repeat(depth + 1)))
                break
        return {_TUPLE: value} if cls is tuple else value

    if cls is not dict:
        raise TypeError("the value is not a literal")
    plain = {}
    for key, item in value.items():
        if type(key) is not str or key.startswith(PREFIX):
            raise TypeError("the key may need a tag")
        plain[key] = item if type(item) in _PRIMITIVES else _to_plain(item, depth + 1)
    return plain
