"""Shows cheaply that a value is nowhere near a limit, which spares it the measuring of `sizes.py`.

This is only an optimization, but it runs for every value. A walk that looks at shapes as it goes
costs half as much as the encoding itself. So, like `dataclasses`, we generate the source of a
function for each type. It subtracts the value's items and characters from the `room` that is left:

    def count0(value0, room):  # For `list[bytes]`.
        if type(value0) is list:
            if (room := room - len(value0) - 16) < 0: raise ValueError
            for value1 in value0:
                if type(value1) is bytes:
                    room -= len(value1)
                elif type(value1) not in sizeless: room = count_untyped(value1, room)
        elif type(value0) not in sizeless: room = count_untyped(value0, room)
        return room

Invariant: no part of a value is trusted to have its declared type. Whatever is unusual raises.

Threads: any.
"""

from collections.abc import Callable, Iterator
from keyword import iskeyword
from typing import Any

from microos._base import limits
from microos._base.values.shapes import ANY, SCALARS, Shape, members_of
from microos._base.values.sizes import STRINGS, written_attributes

ROOM = limits.MIB
"""The items and characters that are safe to encode, whatever the destination's limit."""

_STEP = 16
"""What a collection or a record costs besides its items, so that we give up on millions of them."""

_DEPTH_MAX = 8
"""The loops that we nest in one function. Python allows 20."""

_ARRAYS = (list, tuple, set, frozenset)
_SIZELESS = frozenset(SCALARS).difference(STRINGS)


def counter_of(shape: Shape) -> Callable[[Any, int], int]:
    """Return a function of a value and the room for it, which returns the room that remains.

    If the result is negative, or the function raises anything, the value has to be measured.
    """
    source = _Source()
    name = source.function_for(shape)
    for each in source.shapes:  # The list grows while we iterate over it.
        exec("\n".join(source.define(each)), source.names)
    counter: Callable[[Any, int], int] = source.names[name]
    return counter


def _count_untyped(value: Any, room: int) -> int:
    cls = type(value)
    if cls is dict:
        items = [*value, *value.values()]
    elif cls in _ARRAYS:
        items = value
    elif issubclass(cls, STRINGS):
        return room - len(value)
    elif issubclass(cls, SCALARS):
        return room
    else:
        raise TypeError("only a shape tells what is written of this value")

    if (room := room - len(items) - _STEP) < 0:
        raise ValueError("the value is not small")
    for item in items:
        if type(item) is str:
            room -= len(item)
        elif type(item) not in _SIZELESS:
            room = _count_untyped(item, room)
    return room


class _Source:
    """Writes a function for the declared type, and one for each record that holds others."""

    def __init__(self) -> None:
        self.shapes: list[Shape] = []
        self.names: dict[str, Any] = {"count_untyped": _count_untyped, "sizeless": _SIZELESS}

    def function_for(self, shape: Shape) -> str:
        if shape not in self.shapes:
            self.shapes.append(shape)
        return f"count{self.shapes.index(shape)}"

    def define(self, shape: Shape) -> Iterator[str]:
        yield f"def {self.function_for(shape)}(value0, room):"
        yield from _indented(self._count(shape, 0))
        yield "    return room"

    def _count(self, declared: Shape, depth: int) -> Iterator[str]:
        """Yield a branch for each class that the variable of this depth is expected to have."""
        value = f"value{depth}"
        members = members_of(declared)
        if declared is ANY:
            members = [Shape("scalar", str)]

        keyword = "if"
        for shape in members if depth < _DEPTH_MAX else ():
            if lines := list(self._count_instance(shape, depth)):
                self.names[name := f"class{len(self.names)}"] = shape.cls
                yield f"{keyword} type({value}) is {name}:"
                yield from _indented(iter(lines))
                keyword = "elif"
        yield f"{keyword} type({value}) not in sizeless: room = count_untyped({value}, room)"

    def _count_instance(self, shape: Shape, depth: int) -> Iterator[str]:
        """Yield the lines for an instance of exactly the shape's class, if we know that class."""
        value, item = f"value{depth}", f"value{depth + 1}"
        enter = f"if (room := room - len({value}) - {_STEP}) < 0: raise ValueError"

        if shape.kind == "scalar" and issubclass(shape.cls, STRINGS):
            yield f"room -= len({value})"
        elif shape.kind == "scalar" and issubclass(shape.cls, SCALARS):
            yield "pass"
        elif shape.kind == "list" and shape.cls in _ARRAYS:
            yield enter
            part = shape.parts[0]
            if part.kind == "scalar" and part.cls in (int, float):
                # Adding is the quickest test for numbers.
                yield f"if type(sum({value})) not in (int, float): raise TypeError"
                return
            items = value
            if part.kind == "scalar" and part.cls is str:
                # Joining is the quickest test for strings, and safe once we know their length.
                yield f"if len({value}) > {_STEP}:"
                yield f"    if (room := room - sum(map(len, {value}))) < 0: raise ValueError"
                yield f"    ''.join({value})"
                items = f"() if len({value}) > {_STEP} else {value}"
            yield f"for {item} in {items}:"
            yield from _indented(self._count(part, depth + 1))
        elif shape.kind == "dict" and shape.cls is dict:
            yield enter
            for items, part in zip((value, f"{value}.values()"), shape.parts, strict=True):
                yield f"for {item} in {items}:"
                yield from _indented(self._count(part, depth + 1))
        elif shape.kind == "record" and shape.cls is not dict:
            attributes = written_attributes(shape)
            if depth and any(part.has_records for _, part in attributes):
                yield f"room = {self.function_for(shape)}({value}, room)"
                return
            yield f"if (room := room - {len(attributes) + _STEP}) < 0: raise ValueError"
            for name, part in attributes:
                is_plain = name.isidentifier() and not iskeyword(name)
                yield f"{item} = " + (
                    f"{value}.{name}" if is_plain else f"getattr({value}, {name!r})"
                )
                yield from self._count(part, depth + 1)


def _indented(lines: Iterator[str]) -> Iterator[str]:
    return (f"    {line}" for line in lines)
