"""Copies the data in a value that can't be encoded at the call.

An application may change a value as soon as the operation that it was passed to has suspended, so
operations normally encode it first. A few can't. Middleware expects objects rather than bytes, an
ORM object only has its generated key after a flush, and pickling a queryset runs a query. Those
operations take a copy instead.

`copy.deepcopy` won't do, because it would detach ORM objects from their sessions, and fails for
whatever holds a lock or a connection.

Threads: any.
"""

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable
from copy import copy
from dataclasses import fields, is_dataclass
from functools import lru_cache
from typing import Any, cast

import msgspec

from microos._base.python.new_types import FrozenDict
from microos._base.values.shapes import PRIMITIVES

_PRIMITIVES = frozenset(PRIMITIVES)
_MISSING = object()


def copy_data[T](value: T) -> T:
    """Return a copy of a value's standard collections and records, which shares all other objects.

    Records are dataclasses, attrs classes, Structs and pydantic models that no ORM maps. None of
    their validators run.
    """
    try:
        return cast(T, _copy(value, {}))
    except RecursionError:
        return value  # Encoding it will fail too, with an error that says where it was passed.


def _copy(value: Any, copies: dict[int, Any]) -> Any:
    """Implement `copy_data`. `copies` preserves cycles and shared parts, as pickling would."""
    cls = type(value)  # Not `isinstance`, which would evaluate Django's lazy objects.
    if cls in _PRIMITIVES:
        return value
    if id(value) in copies:
        return copies[id(value)]

    if cls is tuple or (issubclass(cls, tuple) and hasattr(cls, "_make")):
        return tuple.__new__(cls, [_copy(item, copies) for item in value])
    if cls is memoryview:
        return memoryview(bytes(value))

    # A subclass of a collection may be an ORM's, which would take our assignments for changes.
    if cls in (set, bytearray):
        result = copies[id(value)] = value.copy()
    elif cls in (list, deque):
        result = copies[id(value)] = value.copy()
        if not _PRIMITIVES.issuperset(map(type, value)):  # This test only saves time.
            result.clear()
            result.extend([_copy(item, copies) for item in value])
    elif cls is FrozenDict:
        items = {key: _copy(item, copies) for key, item in value.items()}
        result = copies.setdefault(id(value), FrozenDict(items))  # A cycle may have copied it.
    elif cls in (dict, defaultdict, OrderedDict, Counter):
        result = copies[id(value)] = value.copy()
        for key, item in value.items():
            if type(item) not in _PRIMITIVES:
                result[key] = _copy(item, copies)
    elif (names := _attributes_of_record(value)) and not hasattr(cls, "_sa_class_manager"):
        # `copy` goes by the class's pickling methods, which may fail or leave fields out, although
        # the record can be encoded. It may also be frozen, or validate its assignments.
        assign = msgspec.structs.force_setattr if _is_struct(cls) else object.__setattr__
        try:
            result = copies[id(value)] = _shallow_copy(value)
            for name in names:
                item = getattr(value, name, _MISSING)
                item = item if type(item) in _PRIMITIVES else _copy(item, copies)
                if item is not getattr(result, name, _MISSING):
                    assign(result, name, item)
        except Exception:
            result = copies[id(value)] = value
    else:
        result = value
    return result


def _shallow_copy(record: Any) -> Any:
    cls: Any = type(record)
    if cls.__new__ is not object.__new__ or hasattr(cls, "__slots__"):
        return copy(record)
    result = object.__new__(cls)  # This is several times faster than `copy`.
    vars(result).update(vars(record))
    return result


def _attributes_of_record(value: Any) -> Iterable[str]:
    """Return the names under which a record keeps its data. Any other object has none."""
    cls: type = type(value)
    if hasattr(cls, "__pydantic_fields_set__") and not is_dataclass(cls):
        return [*vars(value), "__pydantic_extra__"]
    return _declared_fields(cls)


@lru_cache(1024)
def _declared_fields(cls: Any) -> Iterable[str]:
    if _is_struct(cls):
        return cast(Iterable[str], cls.__struct_fields__)
    if is_dataclass(cls):
        return [field.name for field in fields(cls)]
    return [field.name for field in getattr(cls, "__attrs_attrs__", ())]


def _is_struct(cls: type) -> bool:
    return issubclass(cls, msgspec.Struct)
