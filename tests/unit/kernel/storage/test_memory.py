"""The simulated disk preserves synced data and may lose any other data."""

import errno
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from microos._kernel.storage.memory import MemoryDisk
from microos.errors import StorageError
from tests.support.simulator.disk_faults import corrupt


async def write_file(memory_disk: MemoryDisk, data: bytes) -> None:
    disk = memory_disk.attach()
    file = await disk.open("a", create=True)
    await file.write([data], 0, sync=True)
    await disk.sync()
    await disk.close()


async def test_synced_data_survives_every_crash() -> None:
    for seed in range(20):
        memory_disk = MemoryDisk()
        await write_file(memory_disk, b"x" * 1000)

        memory_disk.crash(random.Random(seed))

        assert memory_disk.durable() == {"a": b"x" * 1000} == memory_disk.seen()
        memory_disk.check()


@settings(max_examples=50, deadline=None)
@given(st.integers(0, 2**32), st.integers(0, 1500), st.integers(1, 2000))
async def test_torn_write_leaves_only_old_new_or_zero_bytes(
    seed: int, offset: int, size: int
) -> None:
    memory_disk = MemoryDisk()
    await write_file(memory_disk, b"o" * 2000)
    file = await memory_disk.attach().open("a")
    await file.write([b"n" * size], offset)

    memory_disk.crash(random.Random(seed))

    found = memory_disk.durable()["a"]
    assert set(found[offset : offset + size]) <= {*b"on\0"}
    assert found[:offset] == b"o" * offset
    assert found[offset + size :] == b"o" * (2000 - offset - size)


async def test_every_outcome_of_an_unsynced_write_occurs() -> None:
    outcomes: dict[str, None] = {}
    for seed in range(200):
        memory_disk = MemoryDisk()
        await write_file(memory_disk, bytes(1536))
        file = await memory_disk.attach().open("a")
        await file.write([b"n" * 1536], 0)
        memory_disk.crash(random.Random(seed))
        found = memory_disk.durable()["a"]
        kept = len(found) - found.count(0)
        whole = [found[at : at + 512].count(0) in (0, 512) for at in range(0, 1536, 512)]
        outcomes["none" if not kept else "all" if kept == 1536 else f"sectors {all(whole)}"] = None

    assert sorted(outcomes) == ["all", "none", "sectors False", "sectors True"]


async def test_a_file_that_starts_over_after_a_failed_sync_is_durable_again(seed: int) -> None:
    """This happens to a temporary file whose removal has failed too."""

    async def fail(operation: str, name: str) -> None:
        raise OSError(errno.EIO, "bad sector")

    chance = random.Random(seed)
    for _ in range(20):
        memory_disk = MemoryDisk()
        await write_file(memory_disk, b"old")
        file = await memory_disk.attach().open("a")
        await file.resize(0)
        memory_disk.before = fail
        with pytest.raises(OSError, match="bad sector"):
            await file.sync()
        memory_disk.before = None
        await file.resize(0)
        await file.write([b"new"], 0, sync=True)

        memory_disk.crash(chance)

        assert memory_disk.durable() == {"a": b"new"}


async def test_renames_are_durable_only_after_a_directory_sync() -> None:
    outcomes: dict[tuple[str, ...], None] = {}
    for seed in range(50):
        memory_disk = MemoryDisk()
        await write_file(memory_disk, b"x")
        disk = memory_disk.attach()
        await disk.rename("a", "b")
        memory_disk.crash(random.Random(seed))
        outcomes[tuple(memory_disk.durable())] = None

    assert sorted(outcomes) == [("a",), ("b",)]


async def test_data_of_a_failed_sync_never_becomes_durable() -> None:
    memory_disk = MemoryDisk()
    await write_file(memory_disk, bytes(4))
    file = await memory_disk.attach().open("a")

    async def fail(operation: str, _: str) -> None:
        if operation == "sync":
            raise OSError(errno.EIO, "bad sector")

    memory_disk.before = fail
    with pytest.raises(OSError, match="bad sector"):
        await file.write([b"lost"], 0, sync=True)
    memory_disk.before = None
    await file.sync()

    assert await file.read(0, 4) == b"lost"
    assert memory_disk.durable()["a"] == bytes(4)


async def test_full_disk_rejects_only_growth() -> None:
    memory_disk = MemoryDisk()
    await write_file(memory_disk, bytes(4))
    disk = memory_disk.attach()
    file = await disk.open("a")
    memory_disk.full = True

    await file.write([b"abcd"], 0, sync=True)
    for grow in (file.write([b"e"], 4), file.resize(9, allocate=True)):
        with pytest.raises(OSError, match="no space"):
            await grow
    with pytest.raises(OSError, match="no space"):
        await disk.open("b", create=True)

    assert memory_disk.durable() == {"a": b"abcd"}


async def test_disk_rejects_writes_beyond_its_capacity() -> None:
    memory_disk = MemoryDisk()
    await write_file(memory_disk, bytes(4))
    disk = memory_disk.attach()
    file = await disk.open("a")
    memory_disk.capacity = 8

    await file.write([b"abcd"], 3, sync=True)
    with pytest.raises(OSError, match="no space"):
        await file.resize(9, allocate=True)
    await file.write([b"e"], 7)
    with pytest.raises(OSError, match="no space"):
        await file.write([b"f"], 8)


async def test_process_cannot_change_the_disk_after_a_crash() -> None:
    memory_disk = MemoryDisk()
    await write_file(memory_disk, b"x")
    disk = memory_disk.attach()
    file = await disk.open("a")

    async def crash(operation: str, _: str) -> None:
        memory_disk.crash(random.Random(0))

    memory_disk.before = crash
    with pytest.raises(OSError, match="process has exited"):
        await file.write([b"y"], 0, sync=True)
    memory_disk.before = None
    with pytest.raises(OSError, match="process has exited"):
        await disk.names()

    assert memory_disk.durable() == {"a": b"x"}


async def test_writes_of_a_killed_process_stay_visible() -> None:
    memory_disk = MemoryDisk()
    await write_file(memory_disk, b"x")
    file = await memory_disk.attach().open("a")
    await file.write([b"y"], 0)

    memory_disk.kill()

    assert memory_disk.seen() == {"a": b"y"}
    assert memory_disk.durable() == {"a": b"x"}


async def test_disk_has_one_process_at_a_time() -> None:
    memory_disk = MemoryDisk()
    memory_disk.attach()

    with pytest.raises(StorageError, match="in use"):
        memory_disk.attach()


async def test_corruption_is_durable() -> None:
    memory_disk = MemoryDisk()
    await write_file(memory_disk, b"abc")

    corrupt(memory_disk, "a", 1, 0x21)

    assert memory_disk.durable() == {"a": b"a!c"} == memory_disk.seen()
