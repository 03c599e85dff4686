"""Log records and their expected output."""

from dataclasses import dataclass
from decimal import Decimal


@dataclass
class Order:
    id: str
    total: Decimal


class Unprintable:
    def __repr__(self) -> str:
        raise RuntimeError("no text")


GOLDEN: list[tuple[object, object]] = [
    ("o-1", "o-1"),
    ("two\nlines \ud800", "two\nlines \\ud800"),
    (995, "995"),
    (2**70, str(2**70)),
    (0.5, "0.5"),
    (True, "true"),
    (None, None),
    (Order("o-1", Decimal("9.95")), '{"id":"o-1","total":"9.95"}'),
    (["a", 1], '["a",1]'),
    (Unprintable(), "<unprintable Unprintable: RuntimeError>"),
]
