"""The metrics that belong to the process rather than to a node, including `prometheus_client`'s.

Each count must reach a cluster exactly once. If a process opens several nodes in one cluster, only
one of them reports these metrics at a time, and it leaves out what its predecessor has reported. A
forked child likewise leaves out the counts that it inherited.
"""

import logging
import os
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any
from weakref import ref

import trio
from msgspec.structs import replace

from microos._base.ordered_set import OrderedSet
from microos._base.telemetry import process_metrics
from microos._base.telemetry.metric_registry import (
    MetricFamily,
    Source,
    process_registry,
    prometheus_client_collectors,
    registry,
    with_labels,
)
from microos._kernel.kernel import Kernel
from microos.metrics._reports import (
    MetricSets,
    SeriesSet,
    collector_states,
    from_families,
    series_key,
    subtract_metrics,
)

CLUSTERS_MAX = 16
"""The number of clusters for which a process remembers what it has reported."""

_logger = logging.getLogger("microos.metrics")

_KINDS = {
    **{kind: kind for kind in ("counter", "gauge", "histogram", "summary")},
    **dict.fromkeys(("info", "stateset"), "gauge"),
}


class ProcessShare:
    """The part of this process's metrics that a node reports to one cluster."""

    def __init__(self) -> None:
        self.kernel: Callable[[], Kernel | None] = lambda: None
        """A weak reference to the node that reports them, so that a stopped node can be freed."""
        self._baseline: MetricSets = {}
        foreign = _convert(process_registry.inherited_foreign, is_cumulative=True)
        self._reported = merge_by_name(
            from_families(process_registry.inherited), {each.key: each for each in foreign}
        )
        self._limiter = trio.CapacityLimiter(1)

    def take_over(self, kernel: Kernel) -> None:
        """Make another node the reporter, which leaves out what has been reported so far."""
        self.kernel = ref(kernel)
        self._baseline = dict(self._reported)
        self._limiter = trio.CapacityLimiter(1)

    def counts(self, select: Callable[[MetricSets], MetricSets]) -> MetricSets:
        """Return the selected metrics that can be read without running application code."""
        families = [
            *registry.collect(has_sources=False),
            *map(with_process_labels, process_metrics.collect()),
        ]
        metrics = select(merge_by_name(from_families(families), prometheus_client_counts()))
        self._reported |= {key: each for key, each in metrics.items() if each.is_cumulative}
        return subtract_metrics(metrics, self._baseline)

    async def callbacks(self, timeout: float) -> MetricSets:
        """Return the metrics that application code computes, which may block or fail."""
        sources = [each for each in process_registry.sources if each is not process_metrics.collect]
        readers: list[Callable[[], MetricSets]] = [partial(_read_source, each) for each in sources]
        readers += _collector_readers(counts=False)
        if not readers:
            return {}
        with trio.move_on_after(timeout):
            # The limiter keeps a hung collector from occupying another thread with every scrape.
            return await trio.to_thread.run_sync(
                _read_all, readers, abandon_on_cancel=True, limiter=self._limiter
            )
        return collector_states({"application": False})


open_nodes: OrderedSet[Kernel] = OrderedSet()
"""The nodes that the application has open in this process, oldest first."""

os.register_at_fork(after_in_child=open_nodes.clear)

_shares: dict[tuple[int, bytes], ProcessShare] = {}
_lock = threading.Lock()
os.register_at_fork(
    before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release
)


def claim_share(kernel: Kernel, first: Kernel) -> ProcessShare | None:
    """Return the process's metrics if this node is the one that reports them.

    Args:
        first: The node that takes them over if no other node reports them yet.
    """
    with _lock:
        key = os.getpid(), kernel.local.cluster_id
        share = _shares.pop(key) if key in _shares else ProcessShare()
        _shares[key] = share  # Reinserting it makes the least recently used share the first.
        if len(_shares) > CLUSTERS_MAX:
            del _shares[next(iter(_shares))]
        reporter = share.kernel()
        if reporter is None or reporter.log.is_closed:
            share.take_over(first)
        return share if share.kernel() is kernel else None


def provisional_share(kernel: Kernel) -> ProcessShare:
    """Return the process's metrics for a node that doesn't know its cluster's ID yet.

    Its peers may already be collecting them, so leave out what was reported to any cluster.
    """
    share = ProcessShare()
    with _lock:
        for (pid, _), other in _shares.items():
            if pid == os.getpid():
                share._reported |= other._reported
    share.take_over(kernel)
    return share


def has_application_metrics() -> bool:
    """Return whether the application may have metrics of its own in this process."""
    has_source = any(each is not process_metrics.collect for each in process_registry.sources)
    return has_source or bool(process_registry.by_name) or "prometheus_client" in sys.modules


def with_process_labels(family: MetricFamily) -> MetricFamily:
    """Add the constant labels that the application has set on the process-wide registry."""
    return with_labels(family, process_registry.labels)


def merge_by_name(first: MetricSets, second: MetricSets) -> MetricSets:
    """Add the metrics of `second` whose names are new, such as all but `process_open_fds`."""
    names = {each.name for each in first.values()}
    return first | {key: each for key, each in second.items() if each.name not in names}


def prometheus_client_counts() -> MetricSets:
    """Return the counters, histograms and summaries of `prometheus_client`."""
    return _read_all(_collector_readers(counts=True), has_state=False)


def prometheus_client_metrics() -> MetricSets:
    """Return everything in the default registry of `prometheus_client`. This may block."""
    return prometheus_client_counts() | _read_all(_collector_readers(counts=False), has_state=False)


def _collector_readers(*, counts: bool) -> list[Callable[[], MetricSets]]:
    collectors = prometheus_client_collectors(counts=counts)
    return [partial(_read_collector, each, is_cumulative=counts) for each in collectors]


def _read_source(source: Source) -> MetricSets:
    return from_families(map(with_process_labels, source()), may_accumulate=False)


def _read_collector(collector: Any, *, is_cumulative: bool) -> MetricSets:
    return {each.key: each for each in _convert(collector.collect(), is_cumulative=is_cumulative)}


def _convert(families: Iterable[Any], *, is_cumulative: bool) -> Iterator[SeriesSet]:
    for family in families:
        name = f"{family.name}_info" if family.type == "info" else family.name
        series: dict[Any, Any] = {}
        for sample in family.samples:
            # A creation time would announce a reset whenever a worker is recycled.
            if sample.name.startswith(name) and sample.name != f"{name}_created":
                labels = process_registry.labels | sample.labels
                key = series_key(sample.name.removeprefix(name), labels.items())
                series[key] = float(sample.value)
        kind: Any = _KINDS.get(family.type, "untyped")
        yield SeriesSet(name, kind, family.documentation, series, is_cumulative)


_has_logged = False


def _log_first_failure() -> None:
    """Log the exception being handled, but only once, as a broken collector fails every scrape."""
    global _has_logged
    if not _has_logged:
        _has_logged = True
        _logger.exception(
            "a metrics collector raised an exception, so its metrics are missing; further "
            "failures only set microos_collector_up to 0"
        )


def _read_all(readers: list[Callable[[], MetricSets]], *, has_state: bool = True) -> MetricSets:
    """Run every reader, even if some fail, and return their combined metrics.

    Args:
        has_state: Whether to add `microos_collector_up`, which is 0 if any reader has failed.
    """
    metrics: MetricSets = {}
    is_up = True
    for read in readers:
        try:
            for key, metric in read().items():
                # Several readers may each contribute some series of the same metric.
                earlier = metrics.get(key)
                if earlier is None:
                    metrics[key] = metric
                else:
                    metrics[key] = replace(metric, series=earlier.series | metric.series)
        except Exception:
            is_up = False
            _log_first_failure()
    if has_state:
        metrics |= collector_states({"application": is_up})
    return metrics
