"""The kinds of metrics: counters, gauges and histograms.

    metric   Counter("orders", ..., ["shop", "kind"])
    series   orders.labels("berlin", "book")            one for each combination of label values

A metric without labels has a single series, and also its methods. All of them are safe in every
thread. The names are those of prometheus_client.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Mapping, Sequence
from math import ceil, floor, log2
from typing import ClassVar, Generic, TypeVar

from microos._base import limits
from microos._telemetry.distribution import Distribution
from microos._telemetry.log_record import text_of
from microos._telemetry.metric_registry import NAME, Family, Registry, Sample, registry

OVERFLOW = "overflow"
"""The label values of the series that counts what has no series of its own."""

BEGAN = time.time_ns()
"""No metric has counted anything before [ns]."""

_logger = logging.getLogger("microos.metrics")

_lock = threading.RLock()
"""Of all values. A signal handler may interrupt a thread that holds it, and use metrics, too."""

# A fork waits until no other thread holds the lock. Otherwise it would stay locked in the child.
os.register_at_fork(
    before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release
)


class _AtomicNumber:
    """A number that several threads change."""

    __slots__ = ("value",)

    def __init__(self) -> None:
        self.value = 0.0
        """The current value."""

    def read(self) -> float:
        """Return the current value."""
        return self.value

    def reset(self) -> None:
        """Begin at 0 again. Prometheus takes this for a restart of the process."""
        with _lock:
            self.value = 0.0


class CounterSeries(_AtomicNumber):
    """A number that only grows."""

    __slots__ = ()

    def inc(self, amount: float = 1.0) -> None:
        """Add an amount.

        Raises:
            ValueError: It is negative.
        """
        if not amount >= 0.0:
            raise ValueError(f"a counter only grows, so it cannot add {amount}; use a Gauge")
        with _lock:
            self.value += amount


class GaugeSeries(_AtomicNumber):
    """A number that grows and shrinks."""

    __slots__ = ()

    def set(self, value: float) -> None:
        """Replace the value."""
        with _lock:
            self.value = value + 0.0  # Raises a TypeError for anything but a number.

    def inc(self, amount: float = 1.0) -> None:
        """Add an amount."""
        with _lock:
            self.value += amount

    def dec(self, amount: float = 1.0) -> None:
        """Subtract an amount."""
        with _lock:
            self.value -= amount


class HistogramSeries:
    """The distribution of measured values."""

    __slots__ = ("_distribution",)

    def __init__(self) -> None:
        self._distribution = Distribution()
        """Use it directly only if a single thread writes and reads this series."""

    def observe(self, value: float) -> None:
        """Count one value.

        Raises:
            ValueError: It is infinite, or no number.
        """
        with _lock:
            self._distribution.add(value)

    def time(self) -> Timer:
        """Return a block whose duration is counted [s]."""
        return Timer(self)

    def read(self) -> Distribution:
        """Return a copy of the distribution."""
        with _lock:
            return self._distribution.copy()

    def reset(self) -> None:
        """Forget all values. Prometheus takes this for a restart of the process."""
        with _lock:
            self._distribution = Distribution()


class Timer:
    """Measures how long a block runs."""

    __slots__ = ("_began", "_series")

    def __init__(self, series: HistogramSeries) -> None:
        self._series = series

    def __enter__(self) -> None:
        self._began = time.perf_counter()

    def __exit__(self, *exception: object) -> None:
        self._series.observe(time.perf_counter() - self._began)


S = TypeVar("S", CounterSeries, GaugeSeries, HistogramSeries)


class Metric(Generic[S]):
    """A named family of series.

    Args:
        name: Letters, digits and underscores. By convention it ends with the unit, such as
            `_seconds` or `_bytes`.
        help: What it measures, in one sentence.
        labels: Names of the labels, or their names with default values: {"shop": "berlin"}.
        registry: Where it is listed; default: that of the process.

    Raises:
        ValueError: A name is wrong, or another metric has it.
        TypeError: `help` is no text.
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
        if not isinstance(help, str):
            raise TypeError(
                f"metric {name!r}: the second argument says what it measures, found {help!r}; the "
                "names of the labels come after it"
            )
        if name.endswith("_total") and self.kind != "counter":
            raise ValueError(f"metric {name!r}: only counters end with _total; rename it")
        if "le" in labels or len({*labels}) < len(labels):
            raise ValueError(
                f"metric {name!r}: the labels {list(labels)} are not unique, or one is `le`, which "
                "Prometheus uses for histograms; rename them"
            )
        if isinstance(labels, str):
            raise ValueError(f"metric {name!r}: labels is a list of names; write [{labels!r}]")
        for each in (name, *labels):
            if not NAME.fullmatch(each):
                raise ValueError(
                    f"metric {name!r}: the name {each!r} is invalid; use letters, digits and "
                    "underscores, and begin with a letter"
                )
        self.name = name.removesuffix("_total") if self.kind == "counter" else name
        """The name, without the suffix `_total` of a counter."""
        self.help = help
        """What the metric measures."""
        self.label_names = tuple(labels)
        """The names of its labels, in order."""
        self._defaults = dict(labels) if isinstance(labels, Mapping) else {}
        self._series: dict[tuple[str, ...], S] = {}
        known = registry._add(self)
        if known is not self:
            if (type(known), known.label_names) != (type(self), self.label_names):
                raise ValueError(
                    f"metric {name!r} was declared before as a {known.kind} with the labels "
                    f"{list(known.label_names)}; choose another name"
                )
            # A module was loaded again, for example by a notebook.
            self._series = known._series
        if len(self._defaults) == len(labels):
            self.labels()

    def labels(self, *values: object, **named: object) -> S:
        """Return the series with these label values, in the order of the names or by name.

        If they are given by name, those with a default value may be left out. Keep the series if it
        is used often. Beyond 1000 series, all others share one.

        Raises:
            ValueError: A label is missing or unknown.
        """
        series = self._series.get(values)  # type: ignore[arg-type]
        if series is None or named:
            return self._find(values, named)
        return series

    def _find(self, values: tuple[object, ...], named: dict[str, object]) -> S:
        """Return a series, and create it if there is none."""
        if not values:
            named = {**self._defaults, **named}
        if named.keys() == set(self.label_names) and not values:
            values = tuple(named[name] for name in self.label_names)
        elif named or len(values) != len(self.label_names):
            raise ValueError(
                f"metric {self.name!r} has the labels {list(self.label_names)}, found "
                f"{named or list(values)}; pass a value for each of them to labels()"
            )
        texts = tuple(map(text_of, values))
        is_first_overflow = False
        with _lock:
            series = self._series.get(texts)
            if series is None:
                if len(self._series) >= limits.SERIES_MAX:
                    texts = (OVERFLOW,) * len(texts)
                    is_first_overflow = texts not in self._series
                series = self._series.setdefault(texts, self._new_series())
        if is_first_overflow:
            _logger.warning(
                "metric %r has %d series, which is the limit; the next ones are counted together "
                "as %r; use labels with fewer values",
                self.name,
                limits.SERIES_MAX,
                OVERFLOW,
            )
        return series

    def reset(self) -> None:
        """Reset all series."""
        for series in list(self._series.values()):
            series.reset()

    def collect(self) -> Family:
        """Return all series as they are now."""
        samples = [Sample(labels, series.read()) for labels, series in list(self._series.items())]
        return Family(self.name, self.kind, self.help, self.label_names, samples)


class Counter(Metric[CounterSeries]):
    """Counts events, such as requests. Prometheus shows it with the suffix `_total`."""

    kind = "counter"
    _new_series = CounterSeries

    def inc(self, amount: float = 1.0) -> None:
        """Add an amount. Only for counters without labels."""
        self.labels().inc(amount)


class Gauge(Metric[GaugeSeries]):
    """A value that changes in both directions, such as the length of a queue."""

    kind = "gauge"
    _new_series = GaugeSeries

    def set(self, value: float) -> None:
        """Replace the value. Only for gauges without labels, as are `inc` and `dec`."""
        self.labels().set(value)

    def inc(self, amount: float = 1.0) -> None:
        """Add an amount."""
        self.labels().inc(amount)

    def dec(self, amount: float = 1.0) -> None:
        """Subtract an amount."""
        self.labels().dec(amount)


class Histogram(Metric[HistogramSeries]):
    """The distribution of durations or sizes. Its quantiles are within 0.6 % of the true ones.

    Args:
        between: The smallest and the largest bound that Prometheus sees. Between them, there is one
            for each power of two. Default: 0.1 ms to 30 s, or 64 bytes to 1 GiB if the name ends
            with `_bytes`.
    """

    kind = "histogram"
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
            raise ValueError(f"metric {name!r}: expected 0 < low <= high, found {between}")
        self._powers = floor(log2(low)), ceil(log2(high))
        super().__init__(name, help, labels, registry=registry)

    def observe(self, value: float) -> None:
        """Count one value. Only for histograms without labels, as is `time`."""
        self.labels().observe(value)

    def time(self) -> Timer:
        """Return a block whose duration is counted [s]."""
        return self.labels().time()

    def collect(self) -> Family:
        """Return all series as they are now."""
        family = super().collect()
        family.powers = self._powers
        return family
