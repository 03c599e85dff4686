"""Entries: fields, version ordering, expiry, and the TTL on the wire."""

from math import inf

import pytest
from hypothesis import given
from hypothesis import strategies as st

from microos._base.types import NodeId
from microos.ring.entry import (
    CONDITIONAL,
    EXPIRY_MAX,
    HEADER_SIZE,
    TOMBSTONE,
    VERSION_SIZE,
    expire_if_due,
    expiry_of,
    from_wire,
    is_conditional,
    is_newer,
    is_tombstone,
    pack_entry,
    renew_entry,
    stamp_of,
    to_wire,
    tombstone,
    ttl_to_ms,
    value_of,
    version_bytes,
    version_of,
    version_to_int,
    visible_version_of,
    writer_of,
)

stamps = st.integers(0, (1 << 63) - 1)
writers = st.integers(0, (1 << 64) - 1)
versions = st.builds(version_bytes, stamps, writers)
few_versions = st.sampled_from(
    [version_bytes(stamp, writer) for stamp in (1, 2) for writer in (1, 2)]
)
ends = st.just(0) | st.integers(1, 10_000_000)
flags = st.sampled_from([0, TOMBSTONE, CONDITIONAL, TOMBSTONE | CONDITIONAL])
entries = st.builds(
    lambda version, end, flag, value: pack_entry(version, expiry=end, flags=flag, value=value),
    few_versions,
    ends,
    flags,
    st.binary(max_size=4),
)


def test_layout_is_as_documented() -> None:
    entry = pack_entry(
        version_bytes(0x0102, 0x0304), expiry=0x0506, flags=CONDITIONAL, value=b"value"
    )

    assert entry.hex(" ", 1) == (
        "00 00 00 00 00 00 01 02 00 00 00 00 00 00 03 04 00 00 00 00 05 06 02 01 76 61 6c 75 65"
    )


@given(entries, st.lists(versions, min_size=1, max_size=3))
def test_renewed_entry_has_the_ballot_and_shows_its_original_version(
    entry: bytes, ballots: list[bytes]
) -> None:
    again = entry
    for ballot in ballots:
        again = renew_entry(again, ballot)

    assert version_of(again) == ballots[-1]
    assert visible_version_of(again) == visible_version_of(entry) == version_of(entry)
    assert is_conditional(again)
    assert is_tombstone(again) == is_tombstone(entry)
    assert (expiry_of(again), value_of(again)) == (expiry_of(entry), value_of(entry))
    assert len(again) == len(entry) + VERSION_SIZE


@given(stamps, writers, ends, flags, st.binary(max_size=100))
def test_fields_round_trip(stamp: int, writer: int, end: int, flag: int, value: bytes) -> None:
    version = version_bytes(stamp, writer)
    entry = pack_entry(version, expiry=end, flags=flag, value=value)

    assert len(entry) == HEADER_SIZE + len(value)
    assert (version_of(entry), stamp_of(entry), expiry_of(entry)) == (version, stamp, end)
    assert (is_tombstone(entry), is_conditional(entry)) == (
        bool(flag & TOMBSTONE),
        bool(flag & CONDITIONAL),
    )
    assert value_of(entry) == value
    assert version_to_int(version) == stamp << 64 | writer


def test_writer_is_the_suffix_of_the_node_id() -> None:
    assert writer_of(NodeId("f" * 16 + "0123456789abcdef")) == 0x0123456789ABCDEF


@given(versions, versions)
def test_versions_compare_as_bytes_as_they_do_as_numbers(one: bytes, other: bytes) -> None:
    assert (one < other) == (version_to_int(one) < version_to_int(other))


@given(entries, entries, entries)
def test_is_newer_is_a_total_order(a: bytes, b: bytes, c: bytes) -> None:
    """This makes replicas converge on one version, whatever order they receive entries in."""
    assert is_newer(a, None)
    assert not is_newer(a, a)
    assert not (is_newer(a, b) and is_newer(b, a))
    if is_newer(a, b) and is_newer(b, c):
        assert is_newer(a, c)
    if not is_newer(a, b) and not is_newer(b, a):
        assert (version_of(a), is_tombstone(a)) == (version_of(b), is_tombstone(b))


def test_at_equal_versions_a_tombstone_wins() -> None:
    value = pack_entry(version_bytes(5, 1), expiry=0, flags=0, value=b"v")
    dead = tombstone(version_bytes(5, 1))

    assert is_newer(dead, value)
    assert not is_newer(value, dead)
    assert is_newer(pack_entry(version_bytes(5, 2), expiry=0, flags=0, value=b"v"), dead)


@given(entries, st.integers(0, 20_000_000))
def test_expired_entry_becomes_a_tombstone_of_the_same_version(entry: bytes, now: int) -> None:
    after = expire_if_due(entry, now)

    if expiry_of(entry) and expiry_of(entry) <= now:
        assert is_tombstone(after)
        assert (version_of(after), is_conditional(after)) == (
            version_of(entry),
            is_conditional(entry),
        )
        assert (expiry_of(after), value_of(after)) == (0, b"")
    else:
        assert after is entry


@given(
    st.integers(1, 10_000_000),
    st.integers(0, 1 << 40),
    st.lists(st.tuples(st.integers(0, 1 << 40), st.integers(0, 2000)), max_size=5),
)
def test_ttl_survives_any_number_of_hops_between_clocks(
    left: int, started_at: int, hops: list[tuple[int, int]]
) -> None:
    """Each hop stores the entry for a while, and the clocks differ arbitrarily."""
    entry = from_wire(pack_entry(version_bytes(1, 1), expiry=left, flags=0, value=b"v"), started_at)
    clock, spent = started_at, 0
    for other, stay in hops:
        clock, spent = clock + stay, spent + stay
        if is_tombstone(expire_if_due(entry, clock)):
            break
        entry, clock = from_wire(to_wire(entry, clock), other), other

    if is_tombstone(expire_if_due(entry, clock)):
        assert spent >= left
    else:
        assert expiry_of(entry) - clock == left - spent


def test_entry_without_expiry_is_sent_unchanged() -> None:
    entry = pack_entry(version_bytes(1, 1), expiry=0, flags=0, value=b"v")

    assert from_wire(entry, 5) is entry
    assert to_wire(entry, 5) is entry


def test_expiry_is_limited_to_the_largest_value_of_the_field() -> None:
    entry = pack_entry(version_bytes(1, 1), expiry=EXPIRY_MAX, flags=0, value=b"v")

    assert expiry_of(from_wire(entry, 1000)) == EXPIRY_MAX


@pytest.mark.parametrize(
    ("seconds", "left"), [(0.05, 50), (1e-9, 1), (1.0001, 1001), (3600.0, 3_600_000), (inf, 0)]
)
def test_ttl_is_rounded_up_to_a_millisecond(seconds: float, left: int) -> None:
    assert ttl_to_ms(seconds) == left
