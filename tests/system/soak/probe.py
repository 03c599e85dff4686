"""Measures live memory, which only a process itself can tell from what its allocators keep."""

import ctypes
import gc
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from microos._base import limits
from tests.system.soak.records import SAMPLE_INTERVAL, Heap

STARTUP_TIME = 30.0
"""Seconds after which a process has imported its modules."""

LEAK_RATE = 3 * 1024
"""The bytes per second that a planted leak keeps, or under 2 KiB for each request of a worker."""

QUIET = "quiet"
"""The name of the file that tells the probes that the shop is resting, and has no work left."""


class _MallocInfo(ctypes.Structure):
    """See mallinfo2(3)."""

    _fields_ = tuple(
        (name, ctypes.c_size_t)
        for name in (
            *("arena", "ordblks", "smblks", "hblks", "hblkhd"),
            *("usmblks", "fsmblks", "uordblks", "fordblks", "keepcost"),
        )
    )


def is_supported() -> bool:
    return hasattr(ctypes.pythonapi, "mallinfo2")


def measure() -> Heap:
    """Return what this process holds once its garbage is gone."""
    started = time.thread_time()
    gc.collect()
    mallinfo = ctypes.pythonapi.mallinfo2
    mallinfo.restype = _MallocInfo
    info = mallinfo()
    blocks = sys.getallocatedblocks()
    pause = round(1000 * (time.thread_time() - started), 1)
    return Heap(blocks, info.uordblks + info.hblkhd, pause)


def start_with_first_thread() -> None:
    """Probe this process and its forks. An earlier thread would keep the runner from forking."""
    start = threading.Thread.start
    probed: set[int] = set()

    def start_with_probe(thread: threading.Thread) -> None:
        # The runner stops its log threads in order to fork.
        if os.getpid() not in probed and thread.name != "microos-log":
            probed.add(os.getpid())
            start(threading.Thread(target=_publish, name="soak-probe", daemon=True))
        start(thread)

    threading.Thread.start = start_with_probe  # type: ignore[assignment]


def _publish() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    path = Path(os.environ["SOAK_PROBES"], str(os.getpid()))
    time.sleep(STARTUP_TIME)
    gc.collect()
    gc.freeze()  # Searching the modules in every collection would show in the latency.
    leaked = []
    was_quiet = False
    while True:
        is_quiet = path.with_name(QUIET).exists()
        if is_quiet and not was_quiet:
            _make_snapshot_due()
        was_quiet = is_quiet
        if path.with_suffix(".leak").exists() and not is_quiet:
            leaked.append(os.urandom(int(LEAK_RATE * SAMPLE_INTERVAL)))
        draft = path.with_suffix(".new")
        draft.write_bytes(msgspec.json.encode(measure()))
        draft.replace(path)
        time.sleep(SAMPLE_INTERVAL)


def _make_snapshot_due() -> None:
    """Have the agent compact its Raft log after the next commit.

    The log grows by about a MiB of memory from one snapshot to the next, and stays wherever it was
    when the load stopped. Two rests could therefore differ by the whole limit. We only pretend that
    the log is long, so that it still shows if a long log doesn't lead to a snapshot.
    """
    if "microos._kernel.consensus.disk.snapshots" not in sys.modules:
        return
    from microos._kernel.consensus.disk.snapshots import RaftSnapshots

    def take_once(self: RaftSnapshots, *, is_disk_full: bool) -> None:
        RaftSnapshots.take_if_due = take_if_due  # type: ignore[method-assign]
        self.bytes_since_mark += limits.SNAPSHOT_MAX
        take_if_due(self, is_disk_full=is_disk_full)

    take_if_due = RaftSnapshots.take_if_due
    if take_if_due.__name__ != take_once.__name__:  # Only a member ever calls it.
        RaftSnapshots.take_if_due = take_once  # type: ignore[method-assign]


@contextmanager
def quiet(folder: Path) -> Iterator[None]:
    (folder / QUIET).touch()
    try:
        yield
    finally:
        (folder / QUIET).unlink()


def read(folder: Path, pid: int) -> Heap | None:
    """Return a process's measurement, unless it is stale, which would pass for a flat trend."""
    path = folder / str(pid)
    if not path.exists() or time.time() - path.stat().st_mtime > 3 * SAMPLE_INTERVAL:
        return None
    return msgspec.json.decode(path.read_bytes(), type=Heap)


def plant_leak(folder: Path, pid: int) -> None:
    (folder / f"{pid}.leak").touch()
