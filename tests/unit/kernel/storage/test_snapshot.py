"""A snapshot is valid only as a whole."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from microos._kernel.storage.files import CorruptionError
from microos._kernel.storage.memory import MemoryDisk
from microos._kernel.storage.snapshot import (
    decode_snapshot,
    drop_older,
    drop_others,
    encode_snapshot,
    read_snapshot,
    read_snapshot_bytes,
    snapshot_name,
    write_snapshot,
)
from microos.errors import StorageError
from tests.support.log_history import mark_of
from tests.unit.kernel.storage.power_loss import PowerLoss, PowerLossAfter

MARK = mark_of(9, 3)
CHUNKS = (b"one", b"", bytes(range(256)), b"last")


@pytest.mark.prop
@settings(max_examples=50, deadline=None)
@given(st.lists(st.binary(max_size=100), max_size=8))
def test_snapshot_round_trips(chunks: list[bytes]) -> None:
    assert decode_snapshot(encode_snapshot(MARK, chunks)) == (MARK, tuple(chunks))


def test_a_snapshot_of_another_format_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("microos._kernel.storage.snapshot.VERSION", 3)
        data = encode_snapshot(MARK, [b"state"])

    with pytest.raises(CorruptionError, match="format version 3, but this release") as caught:
        decode_snapshot(data)
    assert caught.value.reason == "foreign"


def test_any_changed_byte_is_detected() -> None:
    good = encode_snapshot(MARK, CHUNKS)

    for offset in range(len(good)):
        bad = bytearray(good)
        bad[offset] ^= 1 << offset % 8
        with pytest.raises(CorruptionError):
            decode_snapshot(bytes(bad))


def test_any_other_length_is_detected() -> None:
    good = encode_snapshot(MARK, CHUNKS)

    for size in range(len(good)):
        with pytest.raises(CorruptionError):
            decode_snapshot(good[:size])
    with pytest.raises(CorruptionError):
        decode_snapshot(good + good[-32:])


@settings(max_examples=100, deadline=None)
@given(st.binary(max_size=200))
def test_arbitrary_bytes_are_rejected(data: bytes) -> None:
    with pytest.raises(CorruptionError):
        decode_snapshot(data)


async def test_snapshot_bytes_equal_the_file() -> None:
    disk = MemoryDisk().attach()

    await write_snapshot(disk, MARK, iter(CHUNKS))

    assert await read_snapshot(disk, MARK) == CHUNKS
    assert await read_snapshot_bytes(disk, MARK) == encode_snapshot(MARK, CHUNKS)


async def test_temporary_file_of_an_unfinished_snapshot_is_replaced() -> None:
    disk = MemoryDisk().attach()
    file = await disk.open(snapshot_name(MARK) + ".new", create=True)
    await file.write([b"x" * 10_000], 0)

    await write_snapshot(disk, MARK, CHUNKS)

    assert await read_snapshot(disk, MARK) == CHUNKS


async def test_large_snapshot_round_trips() -> None:
    disk = MemoryDisk().attach()
    chunks = [bytes([i]) * 65536 for i in range(40)]

    await write_snapshot(disk, MARK, chunks)

    assert list(await read_snapshot(disk, MARK)) == chunks


async def test_missing_snapshot_is_corruption() -> None:
    disk = MemoryDisk().attach()
    await write_snapshot(disk, MARK, CHUNKS)

    with pytest.raises(CorruptionError, match="the Raft log is missing"):
        await read_snapshot(disk, mark_of(10, 3))


async def test_snapshot_with_another_mark_is_corruption() -> None:
    disk = MemoryDisk().attach()
    name = await write_snapshot(disk, MARK, CHUNKS)
    await disk.rename(name, snapshot_name(mark_of(10, 3)))

    with pytest.raises(CorruptionError, match="mark"):
        await read_snapshot(disk, mark_of(10, 3))


async def test_power_loss_leaves_no_partial_snapshot() -> None:
    for operation_index in range(8):
        for variant in range(10):
            memory_disk = MemoryDisk()
            memory_disk.before = PowerLossAfter(operation_index)
            done = False
            try:
                await write_snapshot(memory_disk.attach(), MARK, CHUNKS)
                done = True
            except PowerLoss:
                pass
            memory_disk.before = None
            memory_disk.crash(random.Random(f"{operation_index}/{variant}"))
            disk = memory_disk.attach()
            exists = snapshot_name(MARK) in await disk.names()
            assert exists or not done
            assert not exists or await read_snapshot(disk, MARK) == CHUNKS


async def test_full_disk_preserves_the_old_snapshot_and_removes_the_partial_one() -> None:
    memory_disk = MemoryDisk()
    disk = memory_disk.attach()
    await write_snapshot(disk, MARK, CHUNKS)
    files = memory_disk.seen()
    memory_disk.capacity = sum(map(len, files.values())) + 20

    with pytest.raises(StorageError) as caught:
        await write_snapshot(disk, mark_of(10, 3), CHUNKS)

    assert caught.value.reason == "full"
    assert memory_disk.seen() == files


async def test_drop_older_preserves_newer_snapshots() -> None:
    disk = MemoryDisk().attach()
    for index in (3, 9, 300):
        await write_snapshot(disk, mark_of(index, 3), CHUNKS)

    await drop_older(disk, MARK)
    assert await disk.names() == [snapshot_name(MARK), snapshot_name(mark_of(300, 3))]
    await drop_others(disk, MARK)
    assert await disk.names() == [snapshot_name(MARK)]
    await drop_others(disk, None)
    assert await disk.names() == []
