"""Snapshots cost little, and a member can restart from its disk at any point while it takes one."""

from functools import partial

import msgspec
import pytest

from microos._base.encoding.codec import encode_in_order, encode_in_parts
from microos._kernel.storage import files as storage_files
from microos._kernel.storage.files import load_identity
from microos._kernel.storage.memory import MemoryDisk
from microos._kernel.storage.snapshot import snapshot_name
from microos._kernel.storage.wal import WriteAheadLog
from microos.settings import Settings
from microos.settings._settings import tune
from tests.support.simulator.scenario import Cluster, run_cluster

pytestmark = pytest.mark.sim


async def snapshot_needed_by(files: dict[str, bytes]) -> str | None:
    """Return the name of the snapshot from which a member with these files would restart."""
    memory_disk = MemoryDisk()
    memory_disk.restore(files)
    disk = memory_disk.attach()
    identity = await load_identity(disk)
    assert identity is not None
    _, log = await WriteAheadLog.open(disk, identity)
    return None if log.mark is None else snapshot_name(log.mark)


def test_the_snapshot_that_the_log_refers_to_is_always_on_disk(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Each crash image holds a copy of the log, so keep its segments small.
    monkeypatch.setattr(WriteAheadLog, "open", partial(WriteAheadLog.open, segment_bytes=1 << 16))
    crash_images: list[dict[str, bytes]] = []

    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        memory_disk = cluster.machines[0].memory_disk
        delay = memory_disk.before
        assert delay is not None

        async def record(operation: str, name: str) -> None:
            if operation in ("sync", "syncdir"):
                crash_images.append(memory_disk.durable())
            await delay(operation, name)

        memory_disk.before = record
        for count in range(6):
            await cluster[0].config.set("counter", count)
            await cluster.sleep(0.1)
        memory_disk.before = delay

        needed = [await snapshot_needed_by(files) for files in crash_images]
        assert len(set(needed) - {None}) >= 2
        for name, files in zip(needed, crash_images, strict=True):
            assert name is None or name in list(files)

    run_cluster(scenario, 1, settings=tune(Settings.local(), raft={"snapshot_after_entries": 3}))


@pytest.mark.slow
def test_a_growing_state_is_rewritten_less_and_less_often() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.ready()
        bucket = cluster[0].kv.bucket("files", bytes, durable=True)
        snapshots: set[str] = set()
        for number in range(60):
            await bucket.put(str(number), bytes(10_000))
            await cluster.sleep(0.1)
            names = cluster.machines[0].memory_disk.seen()
            snapshots.update(name for name in names if name.endswith(".snap"))
        assert 5 < len(snapshots) < 15

    settings = tune(Settings.local(), raft={"snapshot_after_bytes": 10_000})
    run_cluster(scenario, 1, settings=settings)


async def test_a_large_file_is_synced_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(storage_files, "UNSYNCED_BYTES_MAX", 200)
    memory_disk = MemoryDisk()
    operations: list[str] = []

    async def record(operation: str, name: str) -> None:
        if operation in ("write", "sync"):
            operations.append(operation)

    memory_disk.before = record
    await storage_files.replace_file(memory_disk.attach(), "large", [bytes(100)] * 6)

    assert operations == ["write", "write", "sync"] * 3


class Table(msgspec.Struct, array_like=True):
    rows: list[bytes] | dict[int, bytes]
    counts: list[int]


class State(msgspec.Struct, array_like=True):
    version: int
    table: Table


@pytest.mark.parametrize("length", [0, 15, 16, 65_535, 65_536])
def test_a_state_that_is_encoded_in_parts_is_unaffected_by_later_changes(length: int) -> None:
    rows = [b"row"] * length
    for table in (Table(rows, [1]), Table(dict(enumerate(rows)), [1])):
        state = State(1, table)
        expected = encode_in_order(state)
        parts = encode_in_parts(state, "table", "rows")
        table.rows.clear()
        table.counts.clear()
        assert b"".join(parts) == expected
