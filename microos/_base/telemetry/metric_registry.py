"""Metric registries, and the snapshots that they produce when metrics are collected."""

import re
import sys
from _thread import allocate_lock
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple, Protocol

import msgspec

from microos._base.python.internals import read_internal
from microos._base.telemetry.distribution import Distribution
from microos._base.telemetry.log_record import safe_str

NAME = re.compile(r"[a-zA-Z_][a-zA-Z0-9_]*")
"""The syntax of metric names and label names."""


class Sample(NamedTuple):
    """The value of one time series at the time of collection.

    Example:
        >>> refunds = microos.metrics.Counter("refunds", "Refunds issued.", ["shop"])
        >>> refunds.labels("berlin").inc()
        >>> refunds.collect().samples
        [Sample(labels=('berlin',), value=1.0)]
    """

    labels: tuple[str, ...]
    """The label values, in the order of `MetricFamily.label_names`."""
    value: float | Distribution
    """A number for a counter or gauge, or a `Distribution` for a histogram."""


class MetricFamily(msgspec.Struct, array_like=True):
    """A snapshot of one metric and all of its series, which Prometheus calls a metric family.

    Example:
        >>> workers = microos.metrics.Gauge("busy_workers", "Workers that are running a job.")
        >>> workers.set(3)
        >>> family = workers.collect()
        >>> family.name, family.kind, family.samples[0].value
        ('busy_workers', 'gauge', 3.0)
    """

    name: str
    """The metric name, without the `_total` suffix in the case of a counter."""
    kind: str
    """`counter`, `gauge` or `histogram`."""
    help: str
    """A description of what the metric measures."""
    label_names: tuple[str, ...]
    """The label names, in order."""
    samples: list[Sample]
    """One sample for each combination of label values."""
    powers: tuple[int, int] = (0, 0)
    """For a histogram, the base-2 exponents of the lowest and highest Prometheus bucket bounds."""


class Collector(Protocol):
    """A metric that a registry can collect."""

    @property
    def name(self) -> str: ...
    def collect(self) -> MetricFamily: ...


Source = Callable[[], Iterable[MetricFamily]]


class Registry:
    """A collection of metrics that are exported together.

    By default, metrics are added to the process-wide `microos.metrics.registry`, which is
    sufficient for most applications. A separate registry is useful in tests.

    Example:
        >>> registry = microos.metrics.Registry()
        >>> registry.set_labels(region="eu")
        >>> microos.metrics.Counter("orders", "Orders placed.", registry=registry).inc()
        >>> [(family.name, family.samples) for family in registry.collect()]
        [('orders', [Sample(labels=('eu',), value=1.0)])]
    """

    def __init__(self) -> None:
        self._lock = allocate_lock()
        self._metrics: dict[str, Any] = {}
        self._sources: list[Source] = []
        self._node_sources: list[Source] = []
        self._labels: dict[str, str] = {}
        """Constant labels that are added to every metric."""

    def set_labels(self, **labels: object) -> None:
        """Set constant labels that are added to every metric. Call this once, at startup.

        If a metric declares a label with the same name, the metric's own label takes precedence.

        Args:
            labels: Label names and values, such as `region="eu"`. Values are converted to strings.

        Raises:
            ValueError: If a label name is invalid or is `le`, which is reserved for histogram
                buckets.
        """
        for name in labels:
            if not NAME.fullmatch(name) or name == "le":
                raise ValueError(
                    f"{name!r} is not a valid label name; names may contain only letters, digits "
                    "and underscores, and must not start with a digit or be `le`"
                )
        self._labels = {name: safe_str(value) for name, value in labels.items()}

    def _add(self, metric: Collector) -> Any:
        """Register and return `metric`, or return the existing metric with the same name."""
        with self._lock:
            return self._metrics.setdefault(metric.name, metric)

    def add_source(self, source: Source) -> None:
        """Register a callback that supplies additional metrics at collection time.

        Args:
            source: A function that takes no arguments and returns an iterable of `MetricFamily`
            objects.
        """
        self._sources.append(source)

    def remove_source(self, source: Source) -> None:
        """Unregister a callback.

        Args:
            source: A function that was passed to `add_source`.

        Raises:
            ValueError: If `source` is not registered.
        """
        self._sources.remove(source)

    def collect(self, *, has_sources: bool = True) -> list[MetricFamily]:
        """Return a snapshot of all metrics, sorted by name.

        Args:
            has_sources: Whether to include the metrics from `add_source` callbacks. Defaults to
                true.
        """
        # Copy the collections, because another thread may add to them in the meantime.
        families = {metric.name: metric.collect() for metric in list(self._metrics.values())}
        if has_sources:
            for source in [*self._sources, *self._node_sources]:
                families |= {family.name: family for family in source()}
        return [with_labels(families[name], self._labels) for name in sorted(families)]


class NodeRegistry(Registry):
    """The registry of a node's own metrics, which its features also read one by one."""

    @property
    def by_name(self) -> Mapping[str, Any]:
        """The metric objects. Copy them before iterating, because any thread may add one."""
        return self._metrics


class ProcessRegistry:
    """What the nodes need from the process-wide registry to report it to their clusters.

    This isn't a subclass, because applications hold that registry and must not see these members.
    """

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self.by_name: Mapping[str, Any] = registry._metrics
        """See `NodeRegistry.by_name`."""
        self.sources = registry._sources
        """The callbacks from `Registry.add_source`."""
        self.node_sources = registry._node_sources
        """The open nodes, which report their metrics to the cluster themselves."""
        self.inherited: list[MetricFamily] = []
        """The values at the time when this process was forked, which belong to its parent."""
        self.inherited_foreign: list[Any] = []
        """Likewise, the metric families of `prometheus_client`."""

    @property
    def labels(self) -> dict[str, str]:
        """The constant labels from `Registry.set_labels`."""
        return self._registry._labels


def with_labels(family: MetricFamily, labels: Mapping[str, str]) -> MetricFamily:
    """Return `family` with those of the constant labels that it doesn't declare itself."""
    added = {name: value for name, value in labels.items() if name not in family.label_names}
    if not added:
        return family
    values = tuple(added.values())
    samples = [Sample(sample.labels + values, sample.value) for sample in family.samples]
    names = family.label_names + tuple(added)
    return msgspec.structs.replace(family, label_names=names, samples=samples)


def prometheus_client_collectors(*, counts: bool) -> list[Any]:
    """Return the counting, or the other, collectors in `prometheus_client`'s default registry."""
    client: Any = sys.modules.get("prometheus_client")
    # Another thread may be in the middle of importing the package.
    if not all(hasattr(client, name) for name in ("REGISTRY", "Counter", "Histogram", "Summary")):
        return []
    # In multiprocess mode, each metric object still holds the values of its own process. The
    # collector that merges the files of all workers would count them once per worker.
    multiprocess = sys.modules.get("prometheus_client.multiprocess")
    merged = getattr(multiprocess, "MultiProcessCollector", ())
    counting = (client.Counter, client.Histogram, client.Summary)
    # The public `collect` can neither skip a collector nor continue after one has failed.
    collectors = read_internal(
        client.REGISTRY,
        "_collector_to_names",
        [client.REGISTRY],
        project="prometheus_client",
        effect="its counters may be wrong with several processes",
    )
    return [
        each
        for each in list(collectors)
        if isinstance(each, counting) == counts and not isinstance(each, merged)
    ]


registry: Registry = Registry()
"""The process-wide default registry, which also includes the metrics of any open node."""


process_registry = ProcessRegistry(registry)
