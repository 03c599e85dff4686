"""Encodes *literals*: primitives, and lists, tuples and dicts of them, but no subclasses.

Most values without a declared type are literals. They run no application code and always decode to
themselves, so they need neither shapes nor a trial decoding. The bytes are those of `ValueWriter`.

Threads: any.
"""

from typing import Any

from microos._base import limits
from microos._base.encoding.codec import ENCODE_ERRORS, encode_in_order
from microos._base.values.shapes import PRIMITIVES
from microos._base.values.tags import PREFIX

DEPTH_MAX = 16
"""Deeper values are left to a trial decoding, which finds out whether they can be read."""

_TUPLE = PREFIX + "tuple"
_PRIMITIVES = frozenset(PRIMITIVES)
_NUMBERS = _PRIMITIVES - {str, bytes}

TUPLE_HEADER = encode_in_order({_TUPLE: None}).removesuffix(encode_in_order(None))
"""What precedes the array in the MessagePack of a tagged tuple."""


def encode_literal(value: Any) -> bytes | None:
    """Return a literal's MessagePack, or None if the value needs a `ValueWriter`.

    We also give up once we have passed a million items and characters. That spares an
    ordinary literal the separate pass of `sizes.py`.
    """
    try:
        return encode_in_order(
            value if type(value) in _PRIMITIVES else _to_plain(value, 0, [limits.MIB])
        )
    except ENCODE_ERRORS:
        return None


def _to_plain(value: Any, depth: int, room: list[int]) -> Any:
    """Return a collection with its tuples wrapped in tags, or raise if it isn't a small literal.

    Args:
        room: Holds the number of items and characters that may still follow.
    """
    cls = type(value)
    if depth > DEPTH_MAX:
        raise ValueError("the value is nested too deeply")

    plain = value
    size = 0
    if cls is dict:
        for key, item in value.items():
            if type(key) is not str or (PREFIX in key and key.startswith(PREFIX)):  # `in` is quick.
                raise TypeError("the key may need a tag")
            size += len(key)
            if (kind := type(item)) is str or kind is bytes:
                size += len(item)
            elif kind not in _PRIMITIVES and (new := _to_plain(item, depth + 1, room)) is not item:
                plain = dict(value) if plain is value else plain
                plain[key] = new
    elif cls is tuple or cls is list:
        # A compiled loop finds out sooner that a long list has nothing to count or to convert.
        is_numeric = len(value) > 16 and _NUMBERS.issuperset(map(type, value))
        for item in () if is_numeric else value:
            if (kind := type(item)) is str or kind is bytes:
                size += len(item)
            elif kind not in _PRIMITIVES:
                plain, size = _items_to_plain(value, depth + 1, room), 0
                break
    else:
        raise TypeError("the value is not a literal")

    room[0] -= size + len(value)
    if room[0] < 0:
        raise ValueError("the value is too large")
    return {_TUPLE: plain} if cls is tuple else plain


def _items_to_plain(items: Any, depth: int, room: list[int]) -> list[Any]:
    plain = []
    for item in items:
        if (kind := type(item)) is str or kind is bytes:
            room[0] -= len(item)
        plain.append(item if kind in _PRIMITIVES else _to_plain(item, depth, room))
    return plain
