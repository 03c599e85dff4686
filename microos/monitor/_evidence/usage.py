"""The resource usage and handler statistics that each node reports to `Monitor.statistics`."""

from collections import Counter
from collections.abc import Iterator

import msgspec

from microos._base.telemetry.distribution import Distribution
from microos._base.telemetry.durations import FAILED, SHED
from microos._base.telemetry.metric_registry import MetricFamily
from microos._base.telemetry.span import CANCELLED
from microos.discovery._record import is_internal


class HandlerUsage(msgspec.Struct, frozen=True):
    """Statistics for the calls that a node has handled on one endpoint since it started.

    Example:
        >>> stock = microos.Service("stock")
        >>> @stock.rpc
        ... async def take(item: str) -> None: ...
        >>> await node.call(take, "book")
        >>> (usage,) = (await node.monitor.statistics()).nodes
        >>> [(each.endpoint, each.count, each.errors) for each in usage.handlers]
        [('stock.take', 1, 0)]
    """

    endpoint: str
    """The endpoint name, `service.function`."""
    count: int
    """The total number of calls, including failed and dropped ones."""
    errors: int
    """The number of calls whose handler failed. A `RejectedError` isn't a failure."""
    dropped: int
    """The number of calls whose caller never received a result, for example after a timeout."""
    mean: float
    """The mean duration, in seconds."""
    deviation: float
    """The standard deviation of the duration, in seconds."""
    p95: float
    """The 95th percentile of the duration, in seconds."""


class ResourceUsage(msgspec.Struct, frozen=True):
    """The resource usage of a node's process. Values unavailable on the platform are set to 0.

    Example:
        >>> (usage,) = (await node.monitor.statistics()).nodes
        >>> usage.node == node.name, usage.memory > 0
        (True, True)
    """

    node: str
    """The node's name."""
    cpu: float
    """The CPU time used since the process started, in seconds."""
    memory: int
    """The resident memory, in bytes."""
    threads: int
    """The number of threads."""
    open_files: int
    """The number of open file descriptors, including sockets."""
    loop_delay: float
    """The 99th percentile of event loop lag, in seconds."""
    gc_pause: float
    """The total time spent in garbage collection, in seconds."""
    handlers: list[HandlerUsage]
    """Statistics for each endpoint, sorted by endpoint name."""
    files_max: int = 0
    """The limit on open file descriptors."""
    disk_free: float = 0.0
    """The free space available to the data directory, in bytes."""
    disk_size: float = 0.0
    """The size of the data directory's file system in bytes, or 0 without a data directory."""
    version: str = ""
    """The version of microos that the node runs."""
    time: float = 0.0
    """The node's wall clock, as Unix time."""
    reason: str = ""
    """Why the node isn't ready, or an empty string if it is."""
    unheard: tuple[str, ...] = ()
    """The names of members that this node can't communicate with, although other nodes can."""


UsageAndSymptoms = tuple[ResourceUsage, bytes]


class ClusterUsage(msgspec.Struct, frozen=True):
    """The result of `node.monitor.statistics`.

    Example:
        >>> found = await node.monitor.statistics()
        >>> len(found.nodes), found.missing
        (1, ())
    """

    nodes: list[ResourceUsage]
    """The usage of each node, sorted by node name."""
    missing: tuple[str, ...]
    """The names of the nodes that didn't respond in time."""


def usage_from_metrics(node: str, families: dict[str, MetricFamily]) -> ResourceUsage:
    """Return the part of a node's usage that its metrics describe, given the metrics by name."""

    def value(name: str) -> float:
        """Return the only sample of a metric, or 0 if this platform doesn't provide it."""
        if name not in families:
            return 0.0
        sample = families[name].samples[0]
        assert isinstance(sample.value, float)
        return sample.value

    delay = families["microos_loop_delay_seconds"].samples[0].value
    assert isinstance(delay, Distribution)
    handlers = families.get("microos_handler_duration_seconds")
    return ResourceUsage(
        node=node,
        cpu=value("process_cpu_seconds"),
        memory=int(value("process_resident_memory_bytes")),
        threads=int(value("process_threads")),
        open_files=int(value("process_open_fds")),
        files_max=int(value("process_max_fds")),
        loop_delay=delay.quantile(0.99),
        gc_pause=value("python_gc_pause_seconds"),
        handlers=list(_handler_usage(handlers)) if handlers else [],
    )


def _handler_usage(durations: MetricFamily) -> Iterator[HandlerUsage]:
    """Yield the statistics for each endpoint.

    Args:
        durations: The handler latency histogram, labelled by endpoint, outcome and error.
    """
    totals: dict[str, Distribution] = {}
    counts: Counter[tuple[str, str]] = Counter()
    for (endpoint, outcome, error), duration in durations.samples:
        if not is_internal(endpoint) and outcome != SHED:
            assert isinstance(duration, Distribution)
            totals.setdefault(endpoint, Distribution()).merge(duration)
            counted_as = CANCELLED if error == "UncertainError" else outcome
            counts[endpoint, counted_as] += duration.count
    for endpoint, total in sorted(totals.items()):
        yield HandlerUsage(
            endpoint,
            count=total.count,
            errors=counts[endpoint, FAILED],
            dropped=counts[endpoint, CANCELLED],
            mean=total.mean,
            deviation=total.deviation,
            p95=total.quantile(0.95),
        )
