"""Measures processes and directories on Linux. Both may disappear at any moment."""

import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

PROC = Path("/proc")

IN_MEMORY = ("tmpfs", "ramfs")
"""The file systems on which `fsync` does nothing."""


def descendants(pid: int) -> list[int]:
    """Return a process's children, their children, and so on."""
    children: dict[int, list[int]] = {}
    for directory in PROC.glob("[0-9]*"):
        with suppress(OSError):
            _, parent, *_ = (directory / "stat").read_bytes().rpartition(b")")[2].split()
            children.setdefault(int(parent), []).append(int(directory.name))
    found = list(children.get(pid, ()))
    for each in found:  # This also visits what it appends.
        found += children.get(each, ())
    return found


def command_line(pid: int) -> bytes:
    """Return a process's arguments, or nothing if it has exited."""
    with suppress(OSError):
        return (PROC / str(pid) / "cmdline").read_bytes()
    return b""


def memory(pid: int) -> tuple[int, int]:
    """Return a process's anonymous memory including swap, and its RSS, in bytes.

    Raises:
        ProcessLookupError: If it has exited.
    """
    try:
        lines = (PROC / str(pid) / "status").read_text().splitlines()
        sizes = {line.split(":")[0]: 1024 * int(line.split()[1]) for line in lines if " kB" in line}
        return sizes["RssAnon"] + sizes["VmSwap"], sizes["VmRSS"]
    except (OSError, KeyError) as error:  # A zombie's status has no sizes.
        raise ProcessLookupError(pid) from error


def descriptors(pid: int) -> int:
    """Return how many file descriptors a process has open.

    Raises:
        ProcessLookupError: If it has exited.
    """
    try:
        return len(os.listdir(PROC / str(pid) / "fd"))
    except OSError as error:
        raise ProcessLookupError(pid) from error


def cpu_time(pid: int) -> float:
    """Return the seconds of CPU time that a process has used.

    Raises:
        ProcessLookupError: If it has exited.
    """
    try:
        fields = (PROC / str(pid) / "stat").read_bytes().rpartition(b")")[2].split()
    except OSError as error:
        raise ProcessLookupError(pid) from error
    user, kernel = map(int, fields[11:13])
    return (user + kernel) / os.sysconf("SC_CLK_TCK")


def size_of(directory: Path) -> int:
    """Return the total size of the files below a directory, in bytes."""
    size = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(OSError):
                size += Path(parent, name).stat().st_size
    return size


def time_fixed_loop() -> float:
    """Return the CPU time of a fixed loop in ms, which shows when a shared host slows down."""
    started = time.thread_time()
    sum(number * number for number in range(50_000))
    return 1000 * (time.thread_time() - started)


def file_system(path: Path) -> str:
    """Return the type of the file system that holds an absolute path, such as `ext4`."""
    # A later mount hides an earlier one at the same place.
    types = {}
    for line in (PROC / "self/mounts").read_text().splitlines():
        _, mount_point, kind, *_ = line.split()
        types[Path(mount_point.replace("\\040", " "))] = kind
    return next(types[each] for each in (path, *path.parents) if each in types)


def available_cores() -> list[int]:
    """Return the cores that this thread may use, or none if the system doesn't let us choose."""
    cores: set[int] = set()
    if sys.platform == "linux":
        cores = os.sched_getaffinity(0)
    return sorted(cores)


@contextmanager
def confined_to(cores: Sequence[int]) -> Iterator[None]:
    """Run the block on these cores. The threads and processes that it starts stay on them."""
    with ExitStack() as stack:
        if sys.platform == "linux":
            stack.callback(os.sched_setaffinity, 0, available_cores())
            os.sched_setaffinity(0, cores)
        yield
