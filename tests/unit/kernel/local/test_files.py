"""A node's Raft files on a full disk, and after an upgrade."""

import errno
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import pytest

from microos._base.types import Index, NodeId, Term
from microos._kernel.local.files import NodeFiles
from microos._kernel.local.runtime import Runtime
from microos._kernel.storage.memory import MemoryDisk, MemoryFile
from microos.errors import StorageError
from microos.raft.entry import Configuration, InitialCluster, SnapshotMark


async def test_each_failed_attempt_to_create_a_log_closes_its_files(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The attempt is repeated every second until the disk has space."""
    files: dict[MemoryFile, None] = {}
    create = MemoryFile.__init__

    def remember(file: MemoryFile, *args: Any) -> None:
        create(file, *args)
        files[file] = None

    async def reject_snapshots(operation: str, name: str) -> None:
        if operation == "write" and name.startswith("snap-"):
            raise OSError(errno.ENOSPC, "no space left")

    disk = MemoryDisk()
    disk.before = reject_snapshots
    monkeypatch.setattr(MemoryFile, "__init__", remember)
    runtime = SimpleNamespace(disk=disk.attach(), entropy=Random(1).randbytes)
    own = await NodeFiles.load(cast("Runtime", runtime), "local")
    mark = SnapshotMark(Index(5), Term(2), Configuration((NodeId("a"),)), 0)
    with pytest.raises(StorageError, match="the disk is full"):
        await own.begin_log(InitialCluster(bytes(16), 1), mark, [b"state"])

    assert files
    assert all(file._closed for file in files)
