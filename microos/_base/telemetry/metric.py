"""The metric types: counters, gauges and histograms.

    metric   Counter("orders", ..., ["shop", "kind"])
    series   orders.labels("berlin", "book")            one for each combination of label values

A metric without labels has a single series, and you can call that series' methods directly on the
metric. Metrics and series are thread-safe, and their API is modeled on prometheus_client.

Threads: any. `_lock` guards all values.
"""

import logging
import os
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from functools import wraps
from inspect import isasyncgenfunction, iscoroutinefunction, isgeneratorfunction
from math import ceil, floor, log2
from typing import Any, ClassVar, cast

from microos._base import limits
from microos._base.telemetry.distribution import Distribution
from microos._base.telemetry.log_record import safe_str
from microos._base.telemetry.metric_registry import (
    NAME,
    MetricFamily,
    Registry,
    Sample,
    process_registry,
    prometheus_client_collectors,
    registry,
)

OVERFLOW = "overflow"
"""The label value of the catch-all series that is used once a metric hits its cardinality limit."""

START_TIME_NS = time.time_ns()
"""The start time of cumulative metrics, as Unix time in nanoseconds."""

_logger = logging.getLogger("microos.metrics")

_lock = threading.RLock()
"""Guards all metric values.

The lock is reentrant because a signal handler may update a metric while the interrupted thread is
holding the lock.
"""

# Acquire the lock before forking. If another thread held it during the fork, it would remain locked
# forever in the child.
os.register_at_fork(
    before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release
)


_foreign_at_fork: list[object] = []


def _read_foreign_values() -> None:
    """Read `prometheus_client` in the parent, because a child may inherit its locks in use."""
    # In multiprocess mode, the library itself starts each child at zero.
    if not {"PROMETHEUS_MULTIPROC_DIR", "prometheus_multiproc_dir"} & os.environ.keys():
        collectors = prometheus_client_collectors(counts=True)
        _foreign_at_fork[:] = [family for each in collectors for family in each.collect()]


def _note_inherited_values() -> None:
    process_registry.inherited = registry.collect(has_sources=False)
    process_registry.inherited_foreign = list(_foreign_at_fork)


os.register_at_fork(before=_read_foreign_values, after_in_child=_note_inherited_values)


class _AtomicNumber:
    """A float that can be updated from several threads."""

    __slots__ = ("value",)

    def __init__(self) -> None:
        self.value: float = 0.0
        """The current value."""

    def read(self) -> float:
        """Return the current value."""
        return self.value

    def reset(self) -> None:
        """Reset the value to 0, which Prometheus interprets as a process restart."""
        with _lock:
            self.value = 0.0


class CounterSeries(_AtomicNumber):
    """One time series of a `Counter`: a monotonically increasing value.

    Example:
        >>> orders = microos.metrics.Counter("orders", "Orders placed.", ["shop"])
        >>> hamburg = orders.labels("hamburg")
        >>> hamburg.inc(2)
        >>> hamburg.read()
        2.0
    """

    __slots__ = ()

    def inc(self, amount: float = 1.0) -> None:
        """Increment the counter.

        Args:
            amount: A non-negative number to add. Defaults to 1.

        Raises:
            ValueError: If `amount` is negative or NaN.
        """
        if not amount >= 0.0:
            raise ValueError(f"counters can only increase, got {amount}; use a Gauge instead")
        with _lock:
            self.value += amount


class GaugeSeries(_AtomicNumber):
    """One time series of a `Gauge`: a value that can go up and down.

    Example:
        >>> depth = microos.metrics.Gauge("queue_depth", "Queued jobs.", ["queue"])
        >>> emails = depth.labels("emails")
        >>> emails.set(5)
        >>> emails.dec()
        >>> emails.read()
        4.0
    """

    __slots__ = ()

    def set(self, value: float) -> None:
        """Set the gauge.

        Args:
            value: The new value.

        Raises:
            TypeError: If `value` is not a number.
        """
        with _lock:
            self.value = value + 0.0  # The addition raises TypeError for non-numbers.

    def inc(self, amount: float = 1.0) -> None:
        """Increment the gauge.

        Args:
            amount: The number to add. Defaults to 1.
        """
        with _lock:
            self.value += amount

    def dec(self, amount: float = 1.0) -> None:
        """Decrement the gauge.

        Args:
            amount: The number to subtract. Defaults to 1.
        """
        with _lock:
            self.value -= amount


class HistogramSeries:
    """One time series of a `Histogram`: a distribution of observed values.

    Example:
        >>> sizes = microos.metrics.Histogram("upload_bytes", "Upload sizes.", ["format"])
        >>> png = sizes.labels("png")
        >>> png.observe(2048)
        >>> png.read().count
        1
    """

    __slots__ = ("_distribution",)

    def __init__(self) -> None:
        self._distribution = Distribution()

    def observe(self, value: float) -> None:
        """Record an observation.

        Args:
            value: A finite number, in the metric's unit.

        Raises:
            ValueError: If `value` is infinite or NaN.
        """
        with _lock:
            self._distribution.add(value)

    def time(self) -> Timer:
        """Return a context manager or decorator that observes a duration, in seconds."""
        return Timer(self)

    def read(self) -> Distribution:
        """Return a copy of the distribution."""
        with _lock:
            return self._distribution.copy()

    def reset(self) -> None:
        """Discard all observations, which Prometheus interprets as a process restart."""
        with _lock:
            self._distribution = Distribution()


class Timer:
    """Records the duration of a `with` block, or of each call of a function, in seconds.

    Timers are created by `Histogram.time` and `HistogramSeries.time`. The duration is recorded even
    if the code raises an exception.

    Args:
        series: The histogram series to record the duration in.

    Example:
        >>> latency = microos.metrics.Histogram("render_seconds", "Time to render a page.")
        >>> with latency.time():
        ...     page = "<h1>Hello</h1>"
        >>> latency.labels().read().count
        1
    """

    __slots__ = ("_series", "_started")

    def __init__(self, series: HistogramSeries) -> None:
        self._series = series

    def __enter__(self) -> None:
        self._started = time.perf_counter()

    def __exit__(self, *exception: object) -> None:
        self._series.observe(time.perf_counter() - self._started)

    def __call__[F: Callable[..., Any]](self, function: F) -> F:
        """Return a function that times each call of `function`.

        Args:
            function: A plain or an async function. The latter is timed until it has finished.

        Raises:
            TypeError: If it is a generator function, whose call returns before any work is done.
        """
        if isgeneratorfunction(function) or isasyncgenfunction(function):
            raise TypeError("cannot time a generator's call; use `with histogram.time():` in it")

        # Calls may overlap, so each gets a timer of its own.
        def timed(*arguments: Any, **keywords: Any) -> Any:
            with Timer(self._series):
                return function(*arguments, **keywords)

        async def timed_async(*arguments: Any, **keywords: Any) -> Any:
            with Timer(self._series):
                return await function(*arguments, **keywords)

        return cast(F, wraps(function)(timed_async if iscoroutinefunction(function) else timed))


class Metric[S: (CounterSeries, GaugeSeries, HistogramSeries)]:
    """A named metric with one time series for each combination of label values.

    Args:
        name: The metric name, consisting of letters, digits and underscores. By convention it ends
            with the unit, such as `_seconds` or `_bytes`.
        help: One sentence that describes what is measured.
        labels: A sequence of label names, or a mapping from names to default values, such as
            `{"shop": "berlin"}`. By default, the metric has no labels.
        registry: The registry to add the metric to. Defaults to the process-wide registry.

    Raises:
        ValueError: If a name is invalid, or a metric with the same name but a different type or
            different labels is already registered.
        TypeError: If `help` is not a string.
    """

    kind: ClassVar[str]
    """`counter`, `gauge` or `histogram`."""
    _new_series: type[S]

    def __init__(
        self,
        name: str,
        help: str,
        labels: Sequence[str] | Mapping[str, object] = (),
        *,
        registry: Registry = registry,
    ) -> None:
        self._check_declaration(name, help, labels)
        self.name: str = name.removesuffix("_total") if self.kind == "counter" else name
        """The metric name, without the `_total` suffix in the case of a counter."""
        self.help: str = help
        """A description of what the metric measures."""
        self.label_names: tuple[str, ...] = tuple(labels)
        """The label names, in order."""
        self._defaults = dict(labels) if isinstance(labels, Mapping) else {}
        """The default values of the labels that have one."""
        self._series: dict[tuple[str, ...], S] = {}
        """The series, by their label values."""

        # If the name is taken, the registry keeps the earlier metric and returns that.
        registered = registry._add(self)
        if registered is not self:
            # Declaring the same metric again is allowed, because notebooks often reload a module.
            # Both objects then update the same series.
            self._require_same_declaration(name, registered)
            self._series = registered._series

        # If no label needs a value, the default series is exported even before its first update.
        every_label_has_default = len(self._defaults) == len(labels)
        if every_label_has_default:
            self.labels()  # This creates the series.

    def _require_same_declaration(self, name: str, earlier: Metric[S]) -> None:
        if type(earlier) is not type(self) or earlier.label_names != self.label_names:
            raise ValueError(
                f"metric {name!r} is already declared as a {earlier.kind} with the labels "
                f"{list(earlier.label_names)}; choose another name"
            )

    def _check_declaration(
        self, name: str, help: str, labels: Sequence[str] | Mapping[str, object]
    ) -> None:
        """Reject mixed-up arguments, and names that Prometheus wouldn't accept."""
        if not isinstance(help, str):
            raise TypeError(
                f"metric {name!r}: expected a help string as the second argument, got {help!r}; "
                "label names are the third argument"
            )
        if name.endswith("_total") and self.kind != "counter":
            raise ValueError(f"metric {name!r}: only counter names may end with _total")
        if isinstance(labels, str):
            raise ValueError(f"metric {name!r}: labels must be a list of names; use [{labels!r}]")
        if "le" in labels or len(set(labels)) < len(labels):
            raise ValueError(
                f"metric {name!r}: label names must be unique and must not include `le`, which "
                f"Prometheus reserves for histograms; got {list(labels)}"
            )
        for each in (name, *labels):
            if not NAME.fullmatch(each):
                raise ValueError(
                    f"metric {name!r}: invalid name {each!r}; names cannot start with a digit and "
                    "may contain only letters, digits and underscores"
                )

    def labels(self, *values: object, **named: object) -> S:
        """Return the series for a combination of label values, creating it if necessary.

        On hot paths, cache the returned series instead of looking it up on every update. Once a
        metric has 1,000 series, all new label combinations share a single series, in which every
        label has the value `overflow`.

        Args:
            values: The label values, in the order of `label_names`. They are converted to strings.
            named: The label values by name, as an alternative to `values`. Labels that have a
                default may be omitted.

        Raises:
            ValueError: If a label is missing or unknown.
        """
        series = self._series.get(values)  # type: ignore[arg-type]
        if series is None or named:
            return self._find(values, named)
        return series

    def _find(self, values: tuple[object, ...], named: dict[str, object]) -> S:
        """The slow path of `labels`: validate the values, then get or create the series."""
        label_values = self._label_values(values, named)
        is_first_overflow = False
        with _lock:
            series = self._series.get(label_values)
            if series is None:
                if len(self._series) >= limits.SERIES_MAX:
                    label_values = (OVERFLOW,) * len(label_values)
                    is_first_overflow = label_values not in self._series
                series = self._series.setdefault(label_values, self._new_series())
        if is_first_overflow:  # Log handlers may block, so this happens outside of the lock.
            _logger.warning(
                "metric %r has reached the limit of %d series, so new series are aggregated as "
                "%r; use labels with lower cardinality",
                self.name,
                limits.SERIES_MAX,
                OVERFLOW,
            )
        return series

    def _label_values(
        self, values: tuple[object, ...], named: dict[str, object]
    ) -> tuple[str, ...]:
        """Return one string per label, from either the positional or the named values."""
        if not values:
            named = {**self._defaults, **named}
            if named.keys() == set(self.label_names):
                return tuple(safe_str(named[name]) for name in self.label_names)
        elif not named and len(values) == len(self.label_names):
            return tuple(map(safe_str, values))
        raise ValueError(
            f"metric {self.name!r} expects the labels {list(self.label_names)}, got "
            f"{named or list(values)}; call labels() with one value per label"
        )

    def _remove(self, *values: str) -> None:
        """Stop exporting a series whose subject is gone, so that it makes room for others."""
        with _lock:
            self._series.pop(values, None)

    def reset(self) -> None:
        """Reset all series."""
        for series in list(self._series.values()):
            series.reset()

    def collect(self) -> MetricFamily:
        """Return a snapshot of all series."""
        samples = [Sample(labels, series.read()) for labels, series in list(self._series.items())]
        return MetricFamily(self.name, self.kind, self.help, self.label_names, samples)


class Counter(Metric[CounterSeries]):
    """A metric that only increases, such as the number of requests served.

    In Prometheus output, the metric name has the suffix `_total`. Counters are thread-safe.

    Args:
        name: The metric name, consisting of letters, digits and underscores.
        help: One sentence that describes what is counted.
        labels: A sequence of label names, or a mapping from names to default values, such as
            `{"shop": "berlin"}`. By default, the counter has no labels.
        registry: The registry to add the counter to. Defaults to the process-wide registry.

    Raises:
        ValueError: If a name is invalid, or a different metric is already registered under `name`.
        TypeError: If `help` is not a string.

    Example:
        >>> logins = microos.metrics.Counter("logins", "Successful logins.", ["method"])
        >>> logins.labels(method="password").inc()
        >>> logins.labels("password").read()
        1.0
    """

    kind: ClassVar[str] = "counter"
    _new_series = CounterSeries

    def inc(self, amount: float = 1.0) -> None:
        """Increment the counter.

        If the counter has a label without a default value, call `labels(...).inc()` instead.

        Args:
            amount: A non-negative number to add. Defaults to 1.

        Raises:
            ValueError: If `amount` is negative, or a label has no default value.
        """
        self.labels().inc(amount)


class Gauge(Metric[GaugeSeries]):
    """A metric that can go up and down, such as the length of a queue.

    Gauges are thread-safe. `set`, `inc` and `dec` raise `ValueError` if the gauge has a label
    without a default; in that case, select a series with `labels` first.

    Args:
        name: The metric name, consisting of letters, digits and underscores. By convention it ends
            with the unit, such as `_bytes`.
        help: One sentence that describes what is measured.
        labels: A sequence of label names, or a mapping from names to default values. By default,
            the gauge has no labels.
        registry: The registry to add the gauge to. Defaults to the process-wide registry.

    Raises:
        ValueError: If a name is invalid, or a different metric is already registered under `name`.
        TypeError: If `help` is not a string.

    Example:
        >>> carts = microos.metrics.Gauge("open_carts", "Carts that await checkout.")
        >>> carts.set(10)
        >>> carts.dec()
        >>> carts.labels().read()
        9.0
    """

    kind: ClassVar[str] = "gauge"
    _new_series = GaugeSeries

    def set(self, value: float) -> None:
        """Set the gauge.

        Args:
            value: The new value.
        """
        self.labels().set(value)

    def inc(self, amount: float = 1.0) -> None:
        """Increment the gauge.

        Args:
            amount: The number to add. Defaults to 1.
        """
        self.labels().inc(amount)

    def dec(self, amount: float = 1.0) -> None:
        """Decrement the gauge.

        Args:
            amount: The number to subtract. Defaults to 1.
        """
        self.labels().dec(amount)


class Histogram(Metric[HistogramSeries]):
    """A metric that tracks a distribution, such as request latencies or payload sizes.

    You don't have to choose buckets: quantile estimates are within 0.6% of the true value.
    Histograms are thread-safe.

    Args:
        name: The metric name, consisting of letters, digits and underscores. By convention it ends
            with the unit, such as `_seconds` or `_bytes`.
        help: One sentence that describes what is measured.
        labels: A sequence of label names, or a mapping from names to default values. By default,
            the histogram has no labels.
        between: The `(low, high)` range of the Prometheus buckets. There is one bucket per power of
            two. The default range is 0.1 ms to 30 s, or 64 bytes to 1 GiB if the name ends with
            `_bytes`.
        registry: The registry to add the histogram to. Defaults to the process-wide registry.

    Raises:
        ValueError: If a name or `between` is invalid, or a different metric is already registered
            under `name`.
        TypeError: If `help` is not a string.

    Example:
        >>> latency = microos.metrics.Histogram("query_seconds", "Database query latency.")
        >>> for seconds in (0.01, 0.02, 0.5):
        ...     latency.observe(seconds)
        >>> round(latency.labels().read().quantile(0.5), 3)
        0.02
    """

    kind: ClassVar[str] = "histogram"
    _new_series = HistogramSeries

    def __init__(
        self,
        name: str,
        help: str,
        labels: Sequence[str] | Mapping[str, object] = (),
        *,
        between: tuple[float, float] | None = None,
        registry: Registry = registry,
    ) -> None:
        default = (64.0, 2.0**30) if name.endswith("_bytes") else (0.0001, 30.0)
        low, high = between or default
        if not 0.0 < low <= high:
            raise ValueError(f"metric {name!r}: expected 0 < low <= high, got {between}")
        self._powers = floor(log2(low)), ceil(log2(high))
        super().__init__(name, help, labels, registry=registry)

    def observe(self, value: float) -> None:
        """Record an observation.

        If the histogram has a label without a default value, call `labels(...).observe()` instead.

        Args:
            value: A finite number, in the metric's unit.

        Raises:
            ValueError: If `value` is infinite or NaN, or a label has no default value.
        """
        self.labels().observe(value)

    def time(self) -> Timer:
        """Return a context manager or decorator that observes a duration, in seconds.

        Raises:
            ValueError: If a label has no default. Call `labels(...).time()` instead.
        """
        return self.labels().time()

    def collect(self) -> MetricFamily:
        """Return a snapshot of all series."""
        family = super().collect()
        family.powers = self._powers
        return family
