import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from microos._base.types import (
    INDEX_BITS,
    Address,
    RandomSource,
    pack_position,
    parse_address,
    unpack_position,
)

epochs = st.integers(1, 2**25 - 1)
indexes = st.integers(0, 2**INDEX_BITS - 1)


@pytest.mark.prop
@given(epochs, indexes, epochs, indexes)
def test_packed_numbers_sort_by_epoch_then_index(e1: int, i1: int, e2: int, i2: int) -> None:
    assert unpack_position(pack_position(e1, i1)) == (e1, i1)
    assert (pack_position(e1, i1) < pack_position(e2, i2)) == ((e1, i1) < (e2, i2))
    assert 0 < pack_position(e1, i1) < 2**63


@given(st.ip_addresses(), st.integers(0, 65535))
def test_parse_address_reverses_str(host: object, port: int) -> None:
    address = Address(str(host), port)

    assert parse_address(str(address)) == address


@pytest.mark.parametrize(
    "text", ["", ":", "host", "host:", ":80", "h:x", "h:-1", "h:65536", "h: 80", "[]:80", "h:٣"]
)
def test_invalid_addresses_are_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="expected HOST:PORT"):
        parse_address(text)


def test_standard_random_implements_the_protocol() -> None:
    generator: RandomSource = random.Random(1)

    assert 0.0 <= generator.random() < 1.0
