"""The real directory: locking, file modes and cancellation."""

import errno
import os
import shutil
import stat
import threading
from functools import partial
from pathlib import Path

import pytest
import trio
import trio.testing

from microos import Settings, blocking
from microos._base.process.platform import boot_id
from microos._kernel.storage.system import SystemDisk
from microos.errors import StorageError


async def test_locked_directory_error_names_the_process(tmp_path: Path) -> None:
    disk = await SystemDisk.acquire(tmp_path / "data")

    with pytest.raises(StorageError, match=f"in use by process {os.getpid()}; stop that") as caught:
        await SystemDisk.acquire(tmp_path / "data")

    assert caught.value.reason == "locked"
    await disk.close()
    await (await SystemDisk.acquire(tmp_path / "data")).close()


@pytest.mark.skipif(os.geteuid() != 0, reason="this needs root")
def test_root_adds_no_files_to_the_directory_of_another_users_node(tmp_path: Path) -> None:
    nobody = 65534
    settings = Settings.local(data_dir=tmp_path)
    os.chown(tmp_path, nobody, nobody)
    with blocking.open(settings=settings):  # No node has used it yet, as with a mounted volume.
        pass
    for path in tmp_path.rglob("*"):
        os.chown(path, nobody, nobody)

    with (
        pytest.raises(StorageError, match=f"belongs to user {nobody}"),
        blocking.open(settings=settings),
    ):
        pass

    assert {path.stat().st_uid for path in tmp_path.rglob("*")} == {nobody}


@pytest.mark.skipif(not boot_id(), reason="this system has no boot ID")
async def test_a_directory_proves_that_its_last_process_exited_unless_it_was_copied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def predecessor_ended(name: str = "data") -> bool:
        disk = await SystemDisk.acquire(tmp_path / name)
        await disk.close()
        return disk.predecessor_ended

    assert not await predecessor_ended()
    assert await predecessor_ended()

    shutil.copytree(tmp_path / "data", tmp_path / "copy")
    assert not await predecessor_ended("copy")

    monkeypatch.setattr("microos._base.process.platform.boot_id", lambda: "another boot id")
    assert not await predecessor_ended()
    assert await predecessor_ended()


async def test_files_are_accessible_only_to_their_owner(tmp_path: Path) -> None:
    disk = await SystemDisk.acquire(tmp_path / "deep" / "data")
    await disk.open("a", create=True)
    await disk.close()

    modes = [stat.S_IMODE((tmp_path / "deep" / p).stat().st_mode) for p in ("data", "data/a")]

    assert modes == [0o700, 0o600]


async def test_path_of_a_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")

    with pytest.raises(StorageError, match="cannot be used"):
        await SystemDisk.acquire(tmp_path / "file")


async def test_a_full_disk_can_be_locked_again_but_not_for_the_first_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pwrite = os.pwrite

    def write_without_a_new_block(descriptor: int, data: bytes, offset: int) -> int:
        if os.fstat(descriptor).st_size == 0:
            raise OSError(errno.ENOSPC, "No space left on device")
        return pwrite(descriptor, data, offset)

    (tmp_path / "used").mkdir(mode=0o700)
    (tmp_path / "used" / "lock").write_text("1\n" + "a longer fingerprint " * 5)
    monkeypatch.setattr(os, "pwrite", write_without_a_new_block)

    for _ in range(2):
        disk = await SystemDisk.acquire(tmp_path / "used")
        await disk.close()
    assert disk.predecessor_ended == bool(boot_id())

    with pytest.raises(StorageError, match="free some space") as caught:
        await SystemDisk.acquire(tmp_path / "new")
    assert caught.value.reason == "full"


async def test_a_synced_write_to_a_deleted_file_fails(tmp_path: Path) -> None:
    disk = await SystemDisk.acquire(tmp_path)
    file = await disk.open("a", create=True)
    await file.write([b"kept"], 0, sync=True)
    (tmp_path / "a").unlink()

    with pytest.raises(FileNotFoundError, match="the file was deleted"):
        await file.write([b"lost"], 4, sync=True)

    await disk.close()


async def test_cancelled_write_is_completed(tmp_path: Path) -> None:
    disk = await SystemDisk.acquire(tmp_path)
    file = await disk.open("a", create=True)
    gate = threading.Event()

    with trio.CancelScope() as scope:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(disk._run, gate.wait)
            nursery.start_soon(partial(file.write, [b"abc"], 0))
            await trio.testing.wait_all_tasks_blocked()
            scope.cancel()
    gate.set()

    assert await file.read(0, 9) == b"abc"
    await disk.close()


async def test_cancelled_close_releases_the_directory(tmp_path: Path) -> None:
    disk = await SystemDisk.acquire(tmp_path)

    with trio.CancelScope() as scope:
        scope.cancel()
        await disk.close()

    disk = await SystemDisk.acquire(tmp_path / "other")
    await disk.close()


async def test_slow_disk_does_not_block_the_event_loop(tmp_path: Path) -> None:
    disk = await SystemDisk.acquire(tmp_path)
    gate = threading.Event()
    ticks = 0

    async with trio.open_nursery() as nursery:
        nursery.start_soon(disk._run, gate.wait)
        for _ in range(100):
            await trio.lowlevel.checkpoint()
            ticks += 1
        gate.set()

    assert ticks == 100
    await disk.close()
