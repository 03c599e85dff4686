"""Small files are replaced atomically, and a quarantined node never votes under its old ID."""

import random

import msgspec
import pytest

from microos._base.encoding.codec import encode
from microos._kernel.storage.files import (
    FORMAT,
    CorruptionError,
    DirectoryIdentity,
    is_quarantined,
    load_identity,
    quarantine,
    read_small,
    save_identity,
    write_small,
)
from microos._kernel.storage.memory import MemoryDisk
from microos.errors import StorageError
from tests.support.log_history import IDENTITY, OTHER
from tests.support.simulator.disk_faults import corrupt
from tests.unit.kernel.storage.power_loss import PowerLoss, PowerLossAfter

LOGS = {
    "wal-0000000000000001.wal": b"1",
    "wal-0000000000000002.wal": b"2",
    f"snap-{1:016x}-{1:016x}.snap": b"s",
}


async def test_small_file_round_trips() -> None:
    disk = MemoryDisk().attach()

    await write_small(disk, "members", b"one")
    await write_small(disk, "members", b"two")

    assert await read_small(disk, "members") == b"two"
    assert await read_small(disk, "founding") is None
    assert await disk.names() == ["members"]


async def test_a_log_without_an_identity_is_not_taken_for_a_new_directory() -> None:
    memory_disk = MemoryDisk()
    memory_disk.restore(LOGS)

    with pytest.raises(CorruptionError, match="identity is missing"):
        await load_identity(memory_disk.attach())


async def test_any_changed_byte_is_detected() -> None:
    memory_disk = MemoryDisk()
    disk = memory_disk.attach()
    await write_small(disk, "members", b"content")
    data = memory_disk.durable()["members"]

    for offset in range(len(data)):
        corrupt(memory_disk, "members", offset, data[offset] ^ 4)
        with pytest.raises(CorruptionError, match="members"):
            await read_small(disk, "members")
        corrupt(memory_disk, "members", offset, data[offset])

    assert await read_small(disk, "members") == b"content"


async def test_power_loss_leaves_the_old_or_the_new_file() -> None:
    for operation_index in range(8):
        for variant in range(10):
            memory_disk = MemoryDisk()
            await write_small(memory_disk.attach(), "members", b"old")
            memory_disk.before = PowerLossAfter(operation_index)
            allowed = [b"old", b"new"]
            memory_disk.kill()
            try:
                await write_small(memory_disk.attach(), "members", b"new")
                allowed = [b"new"]
            except PowerLoss:
                pass
            memory_disk.before = None
            memory_disk.crash(random.Random(f"{operation_index}/{variant}"))
            assert await read_small(memory_disk.attach(), "members") in allowed


async def test_full_disk_preserves_the_old_file() -> None:
    memory_disk = MemoryDisk()
    disk = memory_disk.attach()
    await write_small(disk, "members", b"old")
    memory_disk.full = True

    with pytest.raises(StorageError) as caught:
        await write_small(disk, "members", b"new")

    assert caught.value.reason == "full"
    assert await read_small(disk, "members") == b"old"


async def test_identity_round_trips() -> None:
    disk = MemoryDisk().attach()
    assert await load_identity(disk) is None

    await save_identity(disk, IDENTITY)

    assert await load_identity(disk) == IDENTITY


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"no identity", "damaged"),
        (encode(msgspec.structs.replace(IDENTITY, node_id="short")), "damaged"),
        (encode(msgspec.structs.replace(IDENTITY, format=0)), "foreign"),
        (encode(msgspec.structs.replace(IDENTITY, format=FORMAT + 1)), "foreign"),
    ],
)
async def test_invalid_identity_is_rejected(content: bytes, reason: str) -> None:
    disk = MemoryDisk().attach()
    await write_small(disk, "identity", content)

    with pytest.raises(StorageError) as caught:
        await load_identity(disk)

    assert caught.value.reason == reason


async def test_quarantines_are_numbered() -> None:
    memory_disk = MemoryDisk()

    for number in (1, 2, 3):
        memory_disk.restore({**memory_disk.durable(), **LOGS})
        disk = memory_disk.attach()
        assert await quarantine(disk) == number
        await save_identity(disk, IDENTITY)

    names = await disk.names()
    assert [n for n in names if not n.startswith("quarantine-")] == ["identity"]
    assert len(names) == 1 + 3 * len(LOGS)


async def test_quarantine_ends_only_with_a_new_identity() -> None:
    new = DirectoryIdentity(node_id=OTHER)
    for operation_index in range(20):
        memory_disk = MemoryDisk()
        memory_disk.restore(LOGS)
        await save_identity(memory_disk.attach(), IDENTITY)
        memory_disk.kill()
        memory_disk.before = PowerLossAfter(operation_index)
        started = True
        try:
            disk = memory_disk.attach()
            await quarantine(disk)
            await save_identity(disk, new)
        except PowerLoss:
            pass
        memory_disk.before = None
        memory_disk.crash(random.Random(operation_index))

        disk = memory_disk.attach()
        started = await is_quarantined(disk)
        untouched = LOGS.keys() <= set(await disk.names())
        # While the old identity exists, renamed logs imply that the marker exists.
        assert started or untouched or await load_identity(disk) == new
        assert await quarantine(disk) == 1 or not started
