"""Process metrics: CPU time, memory, file descriptors, threads and garbage collection.

The metric names are the same as in prometheus_client, so existing dashboards work unchanged. Most
values are read from /proc, and are omitted if /proc isn't available.

Source: proc(5); https://prometheus.io/docs/instrumenting/writing_clientlibs/#process-metrics
"""

from __future__ import annotations

import gc
import os
import resource
import time
from collections.abc import Iterator
from functools import cache

from microos._telemetry.metric_registry import MetricFamily, Sample

_PAGE, _TICKS = os.sysconf("SC_PAGE_SIZE"), os.sysconf("SC_CLK_TCK")


class _GcPauses:
    """A `gc` callback that adds up the time spent in garbage collection.

    The total is a plain float rather than a histogram, because garbage collection can interrupt a
    thread in the middle of a histogram update.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self._started = 0.0

    def __call__(self, phase: str, info: object) -> None:
        now = time.perf_counter()
        if phase == "start":
            self._started = now
        else:
            self.seconds += now - self._started


_pauses = _GcPauses()
gc.callbacks.append(_pauses)


def cpu_time() -> float:
    """Return the CPU time that all threads of the process have used, in seconds."""
    return time.process_time()


def memory() -> int:
    """Return the resident set size in bytes.

    If /proc isn't available, the peak resident set size is returned instead.
    """
    try:
        with open("/proc/self/statm", encoding="utf-8") as file:
            return int(file.read().split()[1]) * _PAGE
    except OSError:
        return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


@cache
def microos_version() -> str:
    """Return the installed version of microos."""
    from importlib.metadata import version  # Deferred because the import takes 14 ms.

    return version("microos")


def collect() -> Iterator[MetricFamily]:
    """Yield a snapshot of the process metrics."""
    yield _family("process_cpu_seconds", "counter", "Total CPU time used, in seconds.", cpu_time())
    yield from _proc_families()
    for key, help in (
        ("collections", "Number of garbage collections."),
        ("collected", "Objects freed by the garbage collector."),
        ("uncollectable", "Uncollectable objects found by the garbage collector."),
    ):
        name = "python_gc_collections" if key == "collections" else f"python_gc_objects_{key}"
        samples = [Sample((str(n),), float(found[key])) for n, found in enumerate(gc.get_stats())]
        yield MetricFamily(name, "counter", help, ("generation",), samples)
    help = "Total time spent in garbage collection pauses, in seconds."
    yield _family("python_gc_pause_seconds", "counter", help, _pauses.seconds)


def _proc_families() -> Iterator[MetricFamily]:
    try:
        with open("/proc/self/stat", encoding="utf-8", errors="replace") as file:
            # The command name is in parentheses and may contain spaces.
            fields = file.read().rpartition(")")[2].split()
        open_files = len(os.listdir("/proc/self/fd"))
        booted = _boot_time()
    except OSError:
        return
    files_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    threads, started, size = (int(fields[number - 3]) for number in (20, 22, 23))
    for name, help, value in (
        ("process_open_fds", "Number of open file descriptors.", open_files),
        ("process_max_fds", "Maximum number of open file descriptors.", files_max),
        ("process_resident_memory_bytes", "Resident memory size, in bytes.", memory()),
        (
            "process_start_time_seconds",
            "Process start time, in seconds since the Unix epoch.",
            booted + started / _TICKS,
        ),
        ("process_threads", "Number of threads.", threads),
        ("process_virtual_memory_bytes", "Virtual memory size, in bytes.", size),
    ):
        yield _family(name, "gauge", help, value)


def _boot_time() -> float:
    """Return the host's boot time, as Unix time."""
    with open("/proc/stat", "rb") as file:
        return next((float(line.split()[1]) for line in file if line.startswith(b"btime")), 0.0)


def _family(name: str, kind: str, help: str, value: float) -> MetricFamily:
    return MetricFamily(name, kind, help, (), [Sample((), float(value))])
