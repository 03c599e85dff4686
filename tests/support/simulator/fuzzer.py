"""Generates random but well-formed messages, such as a faulty or newer member might send.

Field values are derived from type annotations. Numbers are either close to ones that matter to the
receiver, or extreme. The messages therefore get past the decoder and exercise the code behind it.
"""

import random
from collections.abc import Callable, Sequence
from math import inf, nan
from typing import Any

import msgspec
from msgspec import inspect

from microos.ring.core import StoreCore
from microos.ring.entry import pack_entry, version_bytes
from microos.ring.version_clock import STAMP_MAX

_INFO: dict[Any, inspect.Type] = {}


class MessageFuzzer:
    """Generates random values of msgspec types.

    Args:
        rng: The source of all randomness.
        numbers: Returns the numbers that currently matter to the receiver.
        fields: Generators for specific fields, keyed by `name` or `Struct.name`.
    """

    def __init__(
        self,
        rng: random.Random,
        numbers: Callable[[], Sequence[int]] = lambda: (),
        fields: dict[str, Callable[[], Any]] | None = None,
    ) -> None:
        self._random = rng
        self._numbers = numbers
        self._fields = fields or {}

    def of(self, kind: Any) -> Any:
        """Return a random value of a type."""
        if kind not in _INFO:
            _INFO[kind] = inspect.type_info(kind)
        return self._value(_INFO[kind])

    def number(self, low: int = 0, high: int = (1 << 64) - 1) -> int:
        """Return a number within the bounds that is close to a significant value or a boundary."""
        near = [*self._numbers(), 0, 1]
        far = [low, high, high - 1, (1 << 63) - 1, 1 << 62, 1 << 40, 1 << 32]
        chosen = self._random.choice(near if self._random.random() < 0.7 else far)
        return min(max(chosen + self._random.choice([-1, 0, 0, 0, 1]), low), high)

    def _value(self, info: inspect.Type) -> Any:
        rng = self._random
        match info:
            case inspect.StructType() | inspect.NamedTupleType() | inspect.DataclassType():
                return info.cls(**{f.name: self._field(info.cls, f) for f in info.fields})
            case inspect.UnionType():
                return self._value(rng.choice(info.types))
            case inspect.IntType():
                lowest = [info.ge, None if info.gt is None else info.gt + 1, -(1 << 63)]
                highest = [info.le, None if info.lt is None else info.lt - 1, (1 << 64) - 1]
                return self.number(_first(lowest), _first(highest))
            case inspect.FloatType():
                low, high = _first([info.ge, info.gt, -inf]), _first([info.le, info.lt, inf])
                chosen = rng.choice([0.0, 1.0, -1.0, 1e4, 1e9, 1e300, inf, nan])
                is_bounded = (low, high) != (-inf, inf)
                return max(low, min(high, chosen)) if is_bounded else chosen
            case inspect.BoolType():
                return rng.random() < 0.5
            case inspect.NoneType():
                return None
            case inspect.StrType():
                return rng.choice("ab\0é") * self._size(info, [0, 1, 8, 16])
            case inspect.BytesType() | inspect.ByteArrayType():
                return rng.randbytes(self._size(info, [0, 1, 8, 16]))
            case inspect.EnumType():
                return rng.choice(list(info.cls))
            case inspect.LiteralType():
                return rng.choice(info.values)
            case inspect.TupleType():
                return tuple(self._value(item) for item in info.item_types)
            case inspect.VarTupleType() | inspect.ListType():
                items = [self._value(info.item_type) for _ in range(self._size(info, [0, 1, 2, 5]))]
                return items if isinstance(info, inspect.ListType) else tuple(items)
            case inspect.FrozenSetType():
                size = self._size(info, [0, 1, 2, 5])
                return frozenset(self._value(info.item_type) for _ in range(size))
            case inspect.DictType():
                size = self._size(info, [0, 1, 2])
                return {
                    self._value(info.key_type): self._value(info.value_type) for _ in range(size)
                }
            case inspect.RawType():
                return msgspec.Raw(msgspec.msgpack.encode(rng.choice([None, 0, "a", b"a", []])))
            case inspect.AnyType():
                return rng.choice([None, 0, -1, 1 << 63, 0.5, "a", b"a", [], {}, {"a": [1]}])
        raise NotImplementedError(info)

    def _field(self, of: type, field: inspect.Field) -> Any:
        given = self._fields.get(f"{of.__name__}.{field.name}") or self._fields.get(field.name)
        return self._value(field.type) if given is None else given()

    def _size(self, info: Any, sizes: Sequence[int]) -> int:
        size = max(info.min_length or 0, self._random.choice(sizes))
        return size if info.max_length is None else min(size, int(info.max_length))


def store_fields(
    rng: random.Random, core: StoreCore, slot: int, names: Sequence[bytes]
) -> dict[str, Callable[[], Any]]:
    """Return field generators for requests and responses about a few keys in one slot.

    Args:
        core: Any store core in the cluster. Most generated numbers are close to its own.
        names: Three internal key names.
    """

    def stamp() -> int:
        return core.stamp() if rng.random() < 0.9 else rng.choice([0, STAMP_MAX, (1 << 63) - 1])

    def version() -> bytes:
        return version_bytes(core.stamp() - rng.choice([0, 1, 1 << 30]), rng.randrange(3))

    def entry() -> bytes:
        return pack_entry(
            version(), expiry=rng.choice([0, 5]), flags=rng.randrange(32), value=b"v" * 16
        )

    def some() -> Sequence[bytes]:
        return names[: rng.randrange(4)]

    return {
        "boot": lambda: core.me.boot,
        "revision": lambda: core.ring.revision,
        "code": lambda: rng.choice([0, 0, 0, 1, 2, 4, 8, 16, 32, 64, 128]),
        "slot": lambda: slot,
        "stamp": stamp,
        "name": lambda: rng.choice(names),
        "ballot": version,
        "entry": lambda: rng.choice([None, entry()]),
        "entries": lambda: tuple((name, entry()) for name in some()),
        "MultiWriteRequest.entries": lambda: tuple((slot, name, entry()) for name in some()),
        "FetchKeysRequest.names": lambda: tuple(names),
        "ScanKeysResponse.names": lambda: tuple(names),
        "MultiReadRequest.names": lambda: tuple((slot, name) for name in names),
        "names": lambda: tuple((name, version()) for name in some()),
        "different": lambda: (slot,),
        "gc_watermark": lambda: rng.choice([b"", version()]),
    }


def mutate(rng: random.Random, data: bytes) -> bytes:
    """Return the data with one to three random mutations."""
    result = bytearray(data)
    for _ in range(rng.randrange(1, 4)):
        start = rng.randrange(len(result) + 1)
        end = min(len(result), start + rng.choice([1, 1, 4, 64]))
        part = bytes(result[start:end])
        result[start:end] = rng.choice(
            [
                b"",
                part * 2,
                b"\x91" * 2000,  # Nested arrays.
                rng.randbytes(len(part)),
                bytes(len(part)),
                b"\xff" * len(part),
                bytes([part[0] ^ 1 << rng.randrange(8)]) + part[1:] if part else b"\0",
            ]
        )
    return bytes(result)


def _first[T](bounds: Sequence[T | None]) -> T:
    """Return the first bound that is set."""
    return next(bound for bound in bounds if bound is not None)
