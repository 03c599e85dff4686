"""Our parsers of addresses, durations and sizes return what was meant, or raise `ValueError`."""

import math
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from microos._admin.operations.event import _format_size, _parse_size
from microos._admin.parameters import parse_duration
from microos._base.timing.duration import duration_seconds
from microos._base.types import Address, PortRange, parse_address, parse_port_range
from microos._cli.target import format_duration

pytestmark = pytest.mark.prop

names = st.lists(st.text("abz019-_", min_size=1, max_size=8), min_size=1, max_size=3).map(".".join)
hosts = names | st.ip_addresses().map(str)
ports = st.integers(1, 65535)
addresses = st.builds(Address, hosts, ports)
strays = st.sampled_from(" \t\r\n\0\"'“,;/@\xa0\ufeff")

MICROSECONDS = {"d": 86_400 * 10**6, "h": 3600 * 10**6, "m": 60 * 10**6, "s": 10**6}
MICROSECONDS |= {"ms": 1000, "us": 1}
duration_parts = st.lists(
    st.tuples(st.integers(0, 10**6), st.sampled_from([*MICROSECONDS])), min_size=1, max_size=4
)

BYTES = {"": 1, "B": 1, "KB": 10**3, "MB": 10**6, "GB": 10**9}
BYTES |= {"KiB": 2**10, "MiB": 2**20, "GiB": 2**30}


def insert(data: st.DataObject, text: str, character: str) -> str:
    place = data.draw(st.integers(0, len(text)))
    return text[:place] + character + text[place:]


@given(addresses)
def test_an_address_survives_being_printed(address: Address) -> None:
    assert parse_address(str(address)) == address


@given(addresses, strays, st.data())
def test_an_address_with_a_stray_character_is_refused(
    address: Address, stray: str, data: st.DataObject
) -> None:
    with pytest.raises(ValueError, match="expected HOST:PORT"):
        parse_address(insert(data, str(address), stray))


@given(names, ports, st.sampled_from(["http://{}", "{}:1", "[{}", "{}]", "{}00000"]))
def test_what_only_resembles_an_address_is_refused(host: str, port: int, template: str) -> None:
    with pytest.raises(ValueError, match="expected HOST:PORT"):
        parse_address(template.format(f"{host}:{port}"))


@given(hosts | st.just(""), ports, ports)
def test_a_port_range_must_ascend(host: str, first: int, last: int) -> None:
    text = f"{Address(host, first)}-{last}"

    if first <= last:
        expected = PortRange(host, first, last)
        assert parse_port_range(text) == parse_port_range(str(expected)) == expected
    else:
        with pytest.raises(ValueError, match="expected HOST:PORT"):
            parse_port_range(text)


@given(duration_parts)
def test_a_duration_is_the_sum_of_its_parts(parts: list[tuple[int, str]]) -> None:
    text = "".join(f"{tenths // 10}.{tenths % 10}{unit}" for tenths, unit in parts)
    seconds = sum(tenths * MICROSECONDS[unit] for tenths, unit in parts) / 10**7

    assert duration_seconds(text) == parse_duration(text) == pytest.approx(seconds, rel=1e-12)


@given(st.integers(0, 10**12))
def test_a_duration_survives_being_printed(milliseconds: int) -> None:
    assert parse_duration(format_duration(milliseconds / 1000)) == milliseconds / 1000


@given(duration_parts, strays | st.sampled_from("-xM"), st.data())
def test_no_part_of_a_duration_is_skipped(
    parts: list[tuple[int, str]], stray: str, data: st.DataObject
) -> None:
    text = "".join(f"{number}{unit}" for number, unit in parts)

    for damaged in (insert(data, text, stray), f"{text}30"):
        with pytest.raises(ValueError, match="expected a duration"):
            parse_duration(damaged)


@given(st.integers(0, 10**9), st.sampled_from([*BYTES]))
def test_a_size_is_exact_in_any_letter_case(number: int, unit: str) -> None:
    size = number * BYTES[unit]

    for text in (f"{number}{unit}", f"{number}{unit.lower()}", f"{number}{unit.upper()}"):
        assert _parse_size(text) == size
    assert _parse_size(_format_size(size)) == size


@given(st.integers(0, 10**9), st.sampled_from([*BYTES]), strays | st.sampled_from("-._"), st.data())
def test_a_size_with_a_stray_character_is_refused(
    number: int, unit: str, stray: str, data: st.DataObject
) -> None:
    with pytest.raises(ValueError, match="expected a size"):
        _parse_size(insert(data, f"{number}{unit}", stray))


@given(st.text("0159:.-[]%aemsdhKiBn²٣ ", max_size=12) | st.text(max_size=12))
def test_any_text_is_refused_or_gives_a_usable_value(text: str) -> None:
    with suppress(ValueError):
        assert 0 <= parse_address(text).port <= 65535
    with suppress(ValueError):
        assert parse_port_range(text).ports
    with suppress(ValueError):
        assert not math.isnan(parse_duration(text))
    with suppress(ValueError):
        assert _parse_size(text) >= 0
