"""The lock on a process record tells whether its worker, and that worker's code, still run."""

import errno
import os
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from microos._base.types import BootId, NodeId
from microos._hosting.workers.siblings import SPARES, SiblingRegistry, live_processes
from microos._kernel.workers.registry import ProcessRecord
from microos.errors import StorageError

RECORD = ProcessRecord(0, "", "", (), ("shop",), is_member=True)


@asynccontextmanager
async def running_worker(directory: Path) -> AsyncIterator[SiblingRegistry]:
    registry = SiblingRegistry(directory, RECORD, is_temporary=False)
    async with registry.enter(holds="never"):
        await registry.update(node_id=NodeId("worker"), boots=(BootId(7),))
        yield registry


async def only_ended_worker(directory: Path) -> ProcessRecord:
    ended = (await SiblingRegistry(directory, RECORD, is_temporary=False).read()).ended
    [record] = ended.values()
    assert record is not None
    return record


async def test_a_process_record_is_live_only_while_it_is_locked(tmp_path: Path) -> None:
    async with running_worker(tmp_path):
        assert len(live_processes(tmp_path)) == 1

    assert live_processes(tmp_path) == []
    assert (await only_ended_worker(tmp_path)).boots == (7,)


@pytest.mark.parametrize("leaves_code_running", [False, True])
async def test_a_closed_worker_shows_whether_its_code_may_still_run(
    tmp_path: Path, leaves_code_running: bool
) -> None:
    async with running_worker(tmp_path) as worker:
        if leaves_code_running:
            worker.keep_in_use()

    assert (await only_ended_worker(tmp_path)).may_still_run == leaves_code_running


async def test_a_worker_with_another_protocol_starts_only_after_the_others_have_stopped(
    tmp_path: Path,
) -> None:
    newer = SiblingRegistry(tmp_path, replace(RECORD, pid=1, protocol=1), is_temporary=False)
    async with running_worker(tmp_path):
        with pytest.raises(StorageError, match="incompatible release"):
            async with newer.enter(holds="never"):
                pass

    async with newer.enter(holds="never"):
        assert len(live_processes(tmp_path)) == 1


async def test_a_copied_process_record_proves_nothing_about_its_sessions(tmp_path: Path) -> None:
    async with running_worker(tmp_path / "original"):
        shutil.copytree(tmp_path / "original", tmp_path / "copy")

    assert (await only_ended_worker(tmp_path / "copy")).boots == ()


async def test_a_users_own_files_are_not_taken_for_process_records(tmp_path: Path) -> None:
    """Those of ended workers are deleted, even if they are unreadable."""
    (tmp_path / "workers").mkdir()
    (tmp_path / "workers" / "mail.py").write_text("import smtplib\n")
    (tmp_path / "workers" / "__pycache__").mkdir()

    async with running_worker(tmp_path):
        pass

    assert (tmp_path / "workers" / "mail.py").exists()
    assert (await only_ended_worker(tmp_path)).boots == (7,)


async def test_workers_can_be_recycled_on_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pwrite = os.pwrite

    def write_without_growing(descriptor: int, data: bytes, offset: int) -> int:
        if offset + len(data) > os.fstat(descriptor).st_size:
            raise OSError(errno.ENOSPC, "No space left on device")
        return pwrite(descriptor, data, offset)

    own = replace(RECORD, pid=1, is_member=False)
    first = SiblingRegistry(tmp_path, own, is_temporary=False)
    async with first.enter(holds="never"):
        monkeypatch.setattr(os, "pwrite", write_without_growing)

        for _ in range(2 * SPARES):
            async with running_worker(tmp_path):
                assert len(live_processes(tmp_path)) == 2
            [path] = (await first.read()).ended
            await first.remove(path)
