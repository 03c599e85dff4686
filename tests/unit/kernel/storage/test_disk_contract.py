"""Contract tests for the `Disk` interface, on the real file system and the in-memory disk."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from microos._kernel.storage.disk import Disk
from microos._kernel.storage.memory import MemoryDisk
from microos._kernel.storage.system import SystemDisk


@pytest.fixture(params=["memory", "system"])
async def disk(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Disk]:
    opened: Disk
    if request.param == "memory":
        opened = MemoryDisk().attach()
    else:
        opened = await SystemDisk.acquire(tmp_path / "data")
    yield opened
    await opened.close()


async def test_open_creates_a_file_only_on_request(disk: Disk) -> None:
    with pytest.raises(FileNotFoundError):
        await disk.open("a")

    await (await disk.open("a", create=True)).close()

    assert list(await disk.names()) == ["a"]


async def test_write_concatenates_its_buffers(disk: Disk) -> None:
    file = await disk.open("a", create=True)

    await file.write([b"one", bytearray(b"two"), b"", memoryview(b"three")], 2, sync=True)

    assert await file.read(0, 100) == b"\0\0onetwothree"
    assert await file.size() == 13


async def test_write_accepts_thousands_of_buffers(disk: Disk) -> None:
    file = await disk.open("a", create=True)

    await file.write([bytes([i % 256]) * 3 for i in range(3000)], 0)

    assert await file.read(3 * 2999, 10) == bytes([2999 % 256]) * 3


async def test_read_stops_at_the_end_of_the_file(disk: Disk) -> None:
    file = await disk.open("a", create=True)
    await file.write([b"abc"], 0)

    assert await file.read(1, 100) == b"bc"
    assert await file.read(3, 100) == b""
    assert await file.read(50, 1) == b""


@pytest.mark.parametrize("allocate", [False, True])
async def test_resize_truncates_and_extends_with_zeros(disk: Disk, allocate: bool) -> None:
    file = await disk.open("a", create=True)
    await file.write([b"abcdef"], 0)

    await file.resize(3, allocate=allocate)
    await file.resize(5, allocate=allocate)

    assert await file.read(0, 9) == b"abc\0\0"


async def test_rename_replaces_an_existing_file(disk: Disk) -> None:
    for name in ("a", "b"):
        file = await disk.open(name, create=True)
        await file.write([name.encode()], 0)
        await file.close()

    await disk.rename("a", "b")
    await disk.sync()

    assert list(await disk.names()) == ["b"]
    assert await (await disk.open("b")).read(0, 9) == b"a"


async def test_removed_file_cannot_be_removed_or_renamed(disk: Disk) -> None:
    await (await disk.open("a", create=True)).close()

    await disk.remove("a")

    assert list(await disk.names()) == []
    with pytest.raises(FileNotFoundError):
        await disk.remove("a")
    with pytest.raises(FileNotFoundError):
        await disk.rename("a", "b")


async def test_names_are_sorted(disk: Disk) -> None:
    for name in ("c", "a", "b"):
        await (await disk.open(name, create=True)).close()

    assert list(await disk.names()) == ["a", "b", "c"]


async def test_closed_file_rejects_writes(disk: Disk) -> None:
    file = await disk.open("a", create=True)
    await file.close()
    await file.close()

    with pytest.raises(OSError, match="closed"):
        await file.write([b"x"], 0)


async def test_closed_disk_rejects_all_operations(disk: Disk) -> None:
    file = await disk.open("a", create=True)
    await disk.close()
    await disk.close()

    with pytest.raises(OSError, match="closed"):
        await disk.names()
    with pytest.raises(OSError, match="closed"):
        await file.write([b"x"], 0)
