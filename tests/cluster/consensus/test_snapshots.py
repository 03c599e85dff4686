"""A member can restart from its disk at any point while it takes a snapshot."""

from __future__ import annotations

from functools import partial

import pytest

from microos._storage.files import load_identity
from microos._storage.memory import MemoryDisk
from microos._storage.snapshot import snapshot_name
from microos._storage.wal import WriteAheadLog
from microos.settings import Settings
from microos.settings._settings import tune
from tests.sim.scenario import Cluster, run_cluster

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
