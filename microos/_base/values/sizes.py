"""Finds out whether a value is too large to encode, without expanding it.

Encoders write an object once for each reference to it. Forty lists that each hold the
next one twice take 3 KB of memory, and a terabyte once they are written. So does a long string that
a list repeats a million times. Checking the length of the output would come too late.

The measured size is a lower bound, so that nothing that fits is refused. It counts a byte for each
item and character. Some parts only turn up while a value is being written, such as the output of a
custom serializer or an ORM object's properties. The writer measures those with `count_unforeseen`.

Most values never get here, because `small.py` shows that they are nowhere near a limit.

Threads: any.
"""

import threading
from collections.abc import Collection, Mapping
from functools import lru_cache
from itertools import chain, repeat
from math import inf
from typing import Any

from microos._base.values.shapes import ANY, SCALARS, WHOLE_MODEL, Shape, members_of, shape_of_value
from microos._base.values.writer import member_for
from microos.errors import LimitError

_COLUMN_MIN = 16
"""The length below which it is cheaper to measure values one by one."""

STRINGS = (str, bytes, bytearray, memoryview)
_STRINGS = frozenset(STRINGS)
_NUMBERS = frozenset((type(None), bool, int, float))

_Known = dict[tuple[int, Shape], tuple[int, object]]
"""The size of each part by its `id` and declared shape. Holding the part keeps its `id` unique."""


def is_larger(value: Any, limit: int, shape: Shape = ANY) -> bool:
    """Return True if encoding a value as `shape` is certain to take more than `limit` bytes.

    Raises:
        RecursionError: If the value is circular, or nested too deeply.
    """
    return _size_of_one(value, shape, limit, {}) > limit


class _Unforeseen(threading.local):
    room: Any = inf
    """The bytes that remain for the unforeseen parts of the value that this thread is writing."""


unforeseen = _Unforeseen()


def count_unforeseen(part: Any, shape: Shape = ANY) -> None:
    """Raise `LimitError` if a value gets too large with a part that `is_larger` has skipped."""
    room = unforeseen.room
    room -= len(part) if type(part) in _STRINGS else _size((part,), shape, room, {})
    unforeseen.room = room
    if room < 0:
        raise LimitError(
            "a value's size exceeds the limit with what its serializers and properties return, "
            "counting an object each time that it occurs; split the value into smaller ones"
        )


def _size(values: Collection[Any], shape: Shape, room: int, known: _Known) -> int:
    """Return the size of some values, or any number above `room` as soon as they exceed that."""
    size = len(values)
    if size > room:
        return size  # It may be a `range`, which is too long even to look at.

    # As in `columns.py`, many values of one class are left to compiled loops. Those would expand
    # an object that occurs twice, so such a column is measured one by one, like a short one.
    if size >= _COLUMN_MIN:
        classes = set(map(type, values))
        if classes <= _STRINGS:
            return size + sum(map(len, values))
        if all(issubclass(cls, SCALARS) and not issubclass(cls, STRINGS) for cls in classes):
            return size
        if len(classes) == 1 and len(set(map(id, values))) == size:
            return size + _size_of_column(list(values), shape, room - size, known)

    for value in values:
        cls = type(value)
        if cls in _STRINGS:
            size += len(value)
        elif cls not in _NUMBERS:
            key = id(value), shape
            if key not in known:
                known[key] = _size_of_one(value, shape, room - size, known), value
            size += known[key][0]
            if size > room:
                break
    return size


def _size_of_one(value: Any, shape: Shape, room: int, known: _Known) -> int:
    """Like `_size_of_column`, with shortcuts for the most common values."""
    cls = type(value)
    if shape is ANY:
        if cls is dict:
            return _size(value, ANY, room, known) + _size(value.values(), ANY, room, known)
        if cls is list or cls is tuple:
            return _size(value, ANY, room, known)
    return _size_of_column([value], shape, room, known)


def _size_of_column(values: list[Any], declared: Shape, room: int, known: _Known) -> int:
    """Return the size of what is inside distinct values of one class."""
    first = values[0]
    cls: Any = type(first)  # Not `isinstance`, which would evaluate Django's lazy objects.
    shape = declared.unwrapped
    if shape.kind == "union":
        shape = member_for(first, shape) or ANY
    if shape.kind == "custom":
        return 0
    if shape.is_root_model and not issubclass(cls, shape.instance_of):
        return _size_of_column(values, shape.fields["root"].shape, room, known)
    if issubclass(cls, SCALARS):
        return sum(map(len, values)) if issubclass(cls, STRINGS) else 0

    columns: list[tuple[Collection[Any], Shape]]
    is_mapping = issubclass(cls, Mapping)
    is_collection = issubclass(cls, Collection) and not is_mapping
    if is_collection and (
        shape.kind in ("list", "tuple")
        or issubclass(cls, tuple)
        or shape_of_value(first).kind == "list"
    ):
        if (length := sum(map(len, values))) > room:
            return length
        if shape.kind == "tuple" and set(map(len, values)) == {len(shape.parts)}:
            columns = list(zip(zip(*values, strict=True), shape.parts, strict=True))
        else:
            items = first if len(values) == 1 else list(chain.from_iterable(values))
            return _size(items, shape.parts[0] if shape.kind == "list" else ANY, room, known)
    elif is_mapping and shape.kind == "record":
        columns = [
            ([each[key] for each in values if key in each], field.shape)
            for key, field in shape.fields.items()
        ]
        for extra_shape in shape.parts:
            extras = [(each, key) for each in values for key in each if key not in shape.fields]
            columns.append(([key for _, key in extras], ANY))
            columns.append(([each[key] for each, key in extras], extra_shape))
    elif is_mapping:
        key_shape, item_shape = shape.parts if shape.kind == "dict" else (ANY, ANY)
        columns = [
            (list(chain.from_iterable(values)), key_shape),
            (list(chain.from_iterable(each.values() for each in values)), item_shape),
        ]
    elif records := _stood_in_for(cls, declared):
        # Reading a property may run a query, so we leave those to the writer.
        loaded = [getattr(each, "__dict__", {}) for each in values]
        fields = {key: field for record in records for key, field in record.fields.items()}
        columns = [
            ([each.get(key, each.get(field.name)) for each in loaded], field.shape)
            for key, field in fields.items()
        ]
    else:
        record = shape if shape.kind == "record" else shape_of_value(first)
        columns = [
            (list(map(getattr, values, repeat(name), repeat(None))), part)
            for name, part in written_attributes(record)
        ]

    size = 0
    for column, part in columns:
        size += _size(column, part, room - size, known)
    return size


@lru_cache(1024)
def _stood_in_for(cls: type, declared: Shape) -> list[Shape]:
    """Return the declared records, unless the class is one of the declared types itself."""
    members = members_of(declared)
    records = [each for each in members if each.kind == "record"]
    return [] if records and any(issubclass(cls, each.instance_of) for each in members) else records


@lru_cache(1024)
def written_attributes(record: Shape) -> list[tuple[str, Shape]]:
    """Return the name and the shape of each attribute that is written as it is."""
    serialized = record.fields_with_serializers
    if WHOLE_MODEL in serialized:
        return []
    fields = [(each.name, each.shape) for each in record.sent_fields if each.name not in serialized]
    has_extras = record.is_model and record.cls.model_config.get("extra") == "allow"
    return [*fields, ("__pydantic_extra__", ANY)] if has_extras else fields
