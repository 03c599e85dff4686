"""The batch format: each batch is either entirely valid, torn or corrupt."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from microos._kernel.storage.memory import MemoryDisk
from microos._kernel.storage.records import (
    HEADER_SIZE,
    RecordKind,
    WalRecord,
    decode_header,
    encode_batch,
    encode_header,
    read_segment,
    salt_of,
    zeros_start,
)
from tests.support.log_history import IDENTITY

HEADER = encode_header(IDENTITY, 7, 0x1234)
SALT = salt_of(HEADER)
SIZE = 8192

records = st.builds(WalRecord, st.sampled_from(RecordKind), st.binary(max_size=700), st.booleans())
batches = st.lists(st.lists(records, min_size=1, max_size=3), max_size=4)


def segment(of: list[list[WalRecord]], size: int = SIZE) -> bytes:
    parts = [encode_batch(batch, i + 1, SALT) for i, batch in enumerate(of)]
    return (HEADER + b"".join(parts)).ljust(size, b"\0")


@pytest.mark.slow
@pytest.mark.prop
@settings(max_examples=100, deadline=None)
@given(batches)
def test_batches_round_trip(written: list[list[WalRecord]]) -> None:
    contents = read_segment(segment(written), SALT)

    assert [list(batch.records) for batch in contents.batches] == written
    assert contents.corrupt_at is None
    assert contents.end == contents.used == len(segment(written, 0))


@pytest.mark.slow
@pytest.mark.prop
@settings(max_examples=100, deadline=None)
@given(batches, st.lists(records, min_size=1, max_size=3), st.integers(0, 2**32))
def test_torn_batch_is_read_completely_or_not_at_all(
    earlier: list[list[WalRecord]], last: list[WalRecord], seed: int
) -> None:
    intact = segment(earlier)
    start = len(segment(earlier, 0))
    torn = torn_write(intact, start, encode_batch(last, len(earlier) + 1, SALT), seed)

    contents = read_segment(torn, SALT)

    found = [list(batch.records) for batch in contents.batches]
    assert found in (earlier, [*earlier, last])
    assert contents.corrupt_at is None


def torn_write(data: bytes, offset: int, written: bytes, seed: int) -> bytes:
    """Return the file after power loss during one write, as `MemoryDisk` simulates it."""
    memory_disk = MemoryDisk()
    memory_disk.restore({"a": data})
    write = memory_disk.attach().open("a")
    with pytest.raises(StopIteration) as opened:
        write.send(None)
    with pytest.raises(StopIteration):
        opened.value.value.write([written], offset).send(None)
    memory_disk.crash(random.Random(seed))
    return memory_disk.durable()["a"]


@pytest.mark.slow
@pytest.mark.prop
@settings(max_examples=100, deadline=None)
@given(
    st.lists(st.lists(records, min_size=1, max_size=2), min_size=1, max_size=3),
    st.data(),
)
def test_changed_byte_is_reported_as_corruption(
    written: list[list[WalRecord]], data: st.DataObject
) -> None:
    intact = bytearray(segment(written))
    offset = data.draw(st.integers(HEADER_SIZE, len(intact) - 1))
    intact[offset] ^= data.draw(st.integers(1, 255))

    contents = read_segment(bytes(intact), SALT)

    found = [list(batch.records) for batch in contents.batches]
    zeroed = any(bytes(256) in record.payload for record in written[-1])
    assert found == written or contents.corrupt_at is not None or zeroed


def test_partly_zeroed_torn_tail_is_not_corruption() -> None:
    """Regression test: power was lost again while a torn tail was being zeroed."""
    earlier = [[WalRecord(RecordKind.ENTRIES, b"x" * 100)]]
    start = len(segment(earlier, 0))
    torn = bytearray(segment(earlier))
    torn[start : start + 20] = encode_batch([WalRecord(RecordKind.ENTRIES, b"y" * 50)], 2, SALT)[
        :20
    ]

    for cleared in range(16, 20):
        torn[start : start + cleared] = bytes(cleared)
        contents = read_segment(bytes(torn), SALT)
        assert contents.corrupt_at is None
        assert contents.end == start


def test_a_value_that_looks_like_a_log_does_not_make_a_torn_tail_corrupt() -> None:
    fake = encode_batch([WalRecord(RecordKind.HARD_STATE, b"x")], 1000, SALT)
    last = [WalRecord(RecordKind.ENTRIES, fake * 50), WalRecord(RecordKind.ENTRIES, fake * 50)]
    written = encode_batch(last, 2, SALT)
    earlier = segment([[WalRecord(RecordKind.ENTRIES, b"first")]], 0)

    for lost in range(40, len(written) // 2, 200):
        contents = read_segment((earlier + written[:-lost]).ljust(SIZE, b"\0"), SALT)
        assert (contents.corrupt_at, contents.end) == (None, len(earlier))


def test_zeroed_sector_before_a_later_batch_is_corruption() -> None:
    big = [WalRecord(RecordKind.ENTRIES, b"x" * 1200)]
    start = len(segment([big], 0))
    data = bytearray(segment([big, big, big]))
    sector = start // 512 * 512 + 512
    data[sector : sector + 512] = bytes(512)

    contents = read_segment(bytes(data), SALT)

    assert contents.corrupt_at == start == contents.end


def test_records_of_another_segment_are_ignored() -> None:
    other = encode_header(IDENTITY, 8, 0)
    data = HEADER + encode_batch([WalRecord(1, b"x")], 1, salt_of(other))

    assert read_segment(data, SALT).batches == ()


def test_header_round_trips() -> None:
    header = decode_header(HEADER)

    assert header is not None
    assert (header.sequence, header.previous, header.salt) == (7, 0x1234, SALT)
    assert (header.node, header.cluster, header.epoch) == (IDENTITY.node_id, IDENTITY.cluster, 1)


@pytest.mark.parametrize("offset", range(64))
def test_corrupt_header_is_rejected(offset: int) -> None:
    data = bytearray(HEADER)
    data[offset] ^= 0x40

    assert decode_header(bytes(data)) is None


@pytest.mark.parametrize("written", [b"", b"a", b"a" + bytes(20_000) + b"b"], ids=len)
def test_only_the_zeros_at_the_end_are_unused(written: bytes) -> None:
    for unused in (0, 1, 8191, 8192, 8193, 100_000):
        assert zeros_start(written + bytes(unused)) == len(written)
