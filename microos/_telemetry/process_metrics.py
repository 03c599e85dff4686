"""Metrics of the process: processor time, memory, open files, threads and garbage collection.

They have the names of prometheus_client, so existing dashboards show them. Most are read from
/proc, and are missing on systems without it.

Source: proc(5); https://prometheus.io/docs/instrumenting/writing_clientlibs/#process-metrics
"""

from __future__ import annotations

import gc
import os
import resource
import time
from collections.abc import Iterator
from functools import cache

from microos._telemetry.metric_registry import Family, Sample

_PAGE, _TICKS = os.sysconf("SC_PAGE_SIZE"), os.sysconf("SC_CLK_TCK")


class _GcPauses:
    """Measures garbage collections.

    A plain number is safe here. A collection may begin while this thread changes a histogram.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self._began = 0.0

    def __call__(self, phase: str, info: object) -> None:
        now = time.perf_counter()
        if phase == "start":
            self._began = now
        else:
            self.seconds += now - self._began


_pauses = _GcPauses()
gc.callbacks.append(_pauses)


def cpu_time() -> float:
    """Return the processor time that all threads have used since the start [s]."""
    return time.process_time()


def memory() -> int:
    """Return the memory in use [bytes]. Systems without /proc give the largest so far."""
    try:
        with open("/proc/self/statm", encoding="utf-8") as file:
            return int(file.read().split()[1]) * _PAGE
    except OSError:
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


@cache
def own_version() -> str:
    """Return the version of microos."""
    from importlib.metadata import version  # Imported here because it takes 14 ms.

    return version("microos")


def collect() -> Iterator[Family]:
    """Yield the present values."""
    yield _family("process_cpu_seconds", "counter", "Processor time used.", cpu_time())
    yield from _proc_families()
    for key, help in (
        ("collections", "Garbage collections."),
        ("collected", "Objects freed by garbage collections."),
        ("uncollectable", "Objects that garbage collections could not free."),
    ):
        name = "python_gc_collections" if key == "collections" else f"python_gc_objects_{key}"
        samples = [Sample((str(n),), float(found[key])) for n, found in enumerate(gc.get_stats())]
        yield Family(name, "counter", help, ("generation",), samples)
    help = "Time for which garbage collections have paused the process."
    yield _family("python_gc_pause_seconds", "counter", help, _pauses.seconds)


def _proc_families() -> Iterator[Family]:
    try:
        with open("/proc/self/stat", encoding="utf-8", errors="replace") as file:
            # The name of the program is in parentheses, and may contain spaces.
            fields = file.read().rpartition(")")[2].split()
        open_files = len(os.listdir("/proc/self/fd"))
        booted = _boot_time()
    except OSError:
        return
    files_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    threads, began, size = (int(fields[number - 3]) for number in (20, 22, 23))
    for name, help, value in (
        ("process_open_fds", "Open files and sockets.", open_files),
        ("process_max_fds", "Most open files and sockets that are allowed.", files_max),
        ("process_resident_memory_bytes", "Memory in use.", memory()),
        ("process_start_time_seconds", "Start, in seconds since 1970.", booted + began / _TICKS),
        ("process_threads", "Threads.", threads),
        ("process_virtual_memory_bytes", "Reserved addresses.", size),
    ):
        yield _family(name, "gauge", help, value)


def _boot_time() -> float:
    """Return when the machine was started [s since 1970]."""
    with open("/proc/stat", "rb") as file:
        return next((float(line.split()[1]) for line in file if line.startswith(b"btime")), 0.0)


def _family(name: str, kind: str, help: str, value: float) -> Family:
    return Family(name, kind, help, (), [Sample((), float(value))])
