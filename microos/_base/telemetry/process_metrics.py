"""Process metrics: CPU time, memory, file descriptors, threads and garbage collection.

The metric names are the same as in prometheus_client, so existing dashboards work unchanged. Values
that the platform doesn't provide are omitted.

Source: https://prometheus.io/docs/instrumenting/writing_clientlibs/#process-metrics
"""

import gc
import resource
import time
from collections.abc import Iterator

from microos._base.process import platform
from microos._base.telemetry.metric_registry import MetricFamily, Sample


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


def thread_cpu_time() -> float:
    """Return the CPU time that the current thread has used, in seconds."""
    return time.thread_time()


def collect() -> Iterator[MetricFamily]:
    """Yield a snapshot of the process metrics."""
    yield _family("process_cpu_seconds", "counter", "Total CPU time used, in seconds.", cpu_time())
    yield from _system_families()
    yield _gc_family("python_gc_collections", "collections", "Number of garbage collections.")
    yield _gc_family(
        "python_gc_objects_collected", "collected", "Objects freed by the garbage collector."
    )
    yield _gc_family(
        "python_gc_objects_uncollectable",
        "uncollectable",
        "Uncollectable objects found by the garbage collector.",
    )
    help = "Total time spent in garbage collection pauses, in seconds."
    yield _family("python_gc_pause_seconds", "counter", help, _pauses.seconds)


def _gc_family(name: str, statistic: str, help: str) -> MetricFamily:
    """Return one of the counters in `gc.get_stats`, with a sample for each generation."""
    samples = [
        Sample((str(generation),), float(statistics[statistic]))
        for generation, statistics in enumerate(gc.get_stats())
    ]
    return MetricFamily(name, "counter", help, ("generation",), samples)


def _system_families() -> Iterator[MetricFamily]:
    """Yield the gauges that come from the operating system, as far as it provides them."""
    files_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    usage = platform.process_usage()
    open_files = platform.open_descriptors()
    resident = platform.resident_memory()

    if open_files is not None:
        yield _gauge("process_open_fds", "Number of open file descriptors.", open_files)
    yield _gauge("process_max_fds", "Maximum number of open file descriptors.", files_max)
    yield _gauge("process_resident_memory_bytes", "Resident memory size, in bytes.", resident)
    if usage is None:
        return
    yield _gauge(
        "process_start_time_seconds",
        "Process start time, in seconds since the Unix epoch.",
        usage.started_at,
    )
    yield _gauge("process_threads", "Number of threads.", usage.threads)
    yield _gauge(
        "process_virtual_memory_bytes", "Virtual memory size, in bytes.", usage.virtual_memory
    )


def _gauge(name: str, help: str, value: float) -> MetricFamily:
    return _family(name, "gauge", help, value)


def _family(name: str, kind: str, help: str, value: float) -> MetricFamily:
    return MetricFamily(name, kind, help, (), [Sample((), float(value))])
