"""The shortcut for literals agrees with the general way of encoding a value."""

from enum import IntEnum
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from microos._base.values import UNTYPED, InvalidValueError, codec_of
from microos._base.values.literals import encode_literal

PRIMITIVES = st.one_of(
    st.none(), st.booleans(), st.integers(-(2**63), 2**63), st.floats(), st.text(), st.binary()
)
LITERALS = st.recursive(
    PRIMITIVES,
    lambda items: st.lists(items) | st.tuples(items, items) | st.dictionaries(st.text("ab"), items),
    max_leaves=8,
)


@given(LITERALS)
@example({"a": [1, (2, (), "$microos.tuple")]})
def test_a_literal_has_the_bytes_that_the_writer_gives_it(value: Any) -> None:
    data = encode_literal(value)

    assert data == UNTYPED._write(value, "msgpack", allows_substitutes=False)
    assert repr(UNTYPED.decode(data)) == repr(value)


def test_anything_else_is_left_to_the_writer() -> None:
    circular: list[Any] = []
    circular.append(circular)

    class Size(IntEnum):
        SMALL = 1

    value: object
    for value in ({"$microos.set": []}, {(1, 2): 3}, {1}, Size.SMALL, 2**64, "\ud800", circular):
        assert encode_literal((0, {"key": value})) is None


def test_a_tuple_from_an_untyped_writer_is_validated() -> None:
    codec = codec_of(tuple[int, tuple[str, ...]], "a value")

    assert codec.decode(UNTYPED.encode((1, ("a",)))) == (1, ("a",))
    with pytest.raises(InvalidValueError):
        codec.decode(UNTYPED.encode(("1", ["a"])))
