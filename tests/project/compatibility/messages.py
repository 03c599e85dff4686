"""Finds the types that cross the network or reach the disk, and makes an example of each."""

import random
import re
from collections.abc import Callable, Iterator
from dataclasses import is_dataclass
from enum import Enum
from functools import cache
from itertools import count
from typing import Any, get_origin

import msgspec
from msgspec import inspect

from microos._kernel.net.wire import Channel
from microos.db._outbox.relay import _StoredEvent
from microos.event import GroupInfo
from microos.monitor import Finding
from microos.raft.state_machine import TypedStateMachine
from tests.support.decoders import decoders
from tests.support.simulator.fuzzer import MessageFuzzer


def _is_current(kind: type) -> bool:
    """Return false for the frozen types of earlier formats, which share names with today's."""
    return not kind.__module__.startswith("microos._kernel.formats.")


@cache
def message_types() -> dict[str, Any]:
    """Return the structs and enumerations in the package's messages, by name."""
    roots = [kind for _, kind in decoders()]  # This also imports every module.
    for state_machine in filter(_is_current, _subclasses(TypedStateMachine)):
        roots += [
            state_machine._decode_command._type,
            state_machine._decode_result._type,
            state_machine._empty_state,
        ]
    # Other decoders are created at runtime. Apart from these types, their messages are arrays.
    roots += [Channel, Finding, GroupInfo, _StoredEvent]
    arrays = [each for each in _subclasses(msgspec.Struct) if each.__struct_config__.array_like]
    messages = set(filter(_is_encodable, filter(_is_current, arrays)))
    roots += [struct for struct in messages if messages.isdisjoint(_subclasses(struct))]

    found: dict[str, Any] = {}
    pending = list(inspect.multi_type_info(roots))
    while pending:
        info: Any = pending.pop()
        if isinstance(info, inspect.StructType | inspect.EnumType):
            if info.cls.__name__ in found:
                continue
            found[info.cls.__name__] = info.cls
        pending += [field.type for field in getattr(info, "fields", ())]
        pending += [*getattr(info, "types", ()), *getattr(info, "item_types", ())]
        names = ("item_type", "key_type", "value_type")
        pending += [getattr(info, name) for name in names if hasattr(info, name)]
    return dict(sorted(found.items()))


def _is_encodable(struct: Any) -> bool:
    """Return False for a struct that holds a callback, and so never leaves its process."""
    return not any(get_origin(field.type) is Callable for field in msgspec.structs.fields(struct))


def _subclasses(base: type) -> Iterator[Any]:
    subclass: type
    for subclass in base.__subclasses__():
        if subclass.__module__.startswith("microos."):
            yield subclass
            yield from _subclasses(subclass)


class ExampleMaker(MessageFuzzer):
    """Gives neighboring fields different values, so that reordering them changes the message."""

    def __init__(self) -> None:
        super().__init__(random.Random(0))
        self._counter = count(1)
        self._enclosing: list[type] = []

    def _value(self, info: inspect.Type) -> Any:
        match info:
            case inspect.StructType():
                self._enclosing.append(info.cls)
                try:
                    return super()._value(info)
                finally:
                    self._enclosing.pop()
            case inspect.UnionType():
                present = [each for each in info.types if not isinstance(each, inspect.NoneType)]
                return None if self._is_recursive(present[0]) else self._value(present[0])
            case inspect.BoolType():
                return next(self._counter) % 2 == 0
            case inspect.IntType() | inspect.FloatType():
                number = max(next(self._counter), info.ge or 0, (info.gt or 0) + 1)
                number = min(number, info.le or number, (info.lt or number + 1) - 1)
                return int(number) if isinstance(info, inspect.IntType) else float(number)
            case inspect.StrType():
                number = next(self._counter)
                word = "".join(chr(ord("a") + int(digit)) for digit in str(number))
                choices = (word.rjust(info.min_length or 0, "_"), f"{word}.x", f"{number:032x}")
                return next(each for each in choices if re.search(info.pattern or "", each))
            case inspect.BytesType():
                return next(self._counter).to_bytes(info.min_length or 2)
            case inspect.AnyType():
                return next(self._counter)
        return super()._value(info)

    def _size(self, info: Any, sizes: Any) -> int:
        return 0 if self._is_recursive(getattr(info, "item_type", None)) else info.min_length or 1

    def _is_recursive(self, info: Any) -> bool:
        return getattr(info, "cls", None) in self._enclosing


def describe(value: Any) -> Any:
    """Return a message as JSON with named fields, which its encoding as an array doesn't have."""
    match value:
        case msgspec.Struct():
            return {name: describe(getattr(value, name)) for name in value.__struct_fields__}
        case Enum():
            return value.name
        case bytes() | bytearray() | msgspec.Raw():
            return bytes(value).hex()
        case dict():
            return {str(key): describe(item) for key, item in value.items()}
        case list() | tuple() | frozenset():
            return [describe(item) for item in value]
        case _ if is_dataclass(value):
            return describe(vars(value))
    return value
