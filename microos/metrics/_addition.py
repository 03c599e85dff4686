"""Adds up series, whether they are numbers, distributions or the parts of a classic histogram."""

from contextlib import suppress
from math import inf

from microos._base.telemetry.distribution import Distribution
from microos.metrics._reports import SeriesKey, SeriesValue, upscale


class SeriesTotal:
    """The sum of any number of series of one metric."""

    def __init__(self) -> None:
        self.value = 0.0
        """The sum of a counter or gauge, or the number of observations."""
        self.distribution = Distribution()
        self._sum: float | None = None
        self._buckets: dict[float, float] = {}
        """The cumulative counts of `prometheus_client` histograms, by upper bound."""

    def add(self, key: SeriesKey, value: SeriesValue) -> None:
        suffix, pairs = key
        labels = dict(pairs)
        if isinstance(value, Distribution):
            self.distribution.merge(upscale(value))
            self.value += value.count
            self._sum = (self._sum or 0.0) + value.sum
        elif suffix == "_bucket":
            with suppress(KeyError, ValueError):
                bound = float(labels["le"])
                self._buckets[bound] = self._buckets.get(bound, 0.0) + value
        elif suffix in ("_sum", "_gsum"):
            self._sum = (self._sum or 0.0) + value
        elif suffix or "quantile" not in labels:  # The quantiles of a summary can't be added.
            self.value += value

    @property
    def mean(self) -> float | None:
        return self._sum / self.value if self._sum is not None and self.value else None

    def quantile(self, fraction: float) -> float | None:
        """Estimate a quantile, within a classic bucket as `histogram_quantile` does."""
        if self.distribution.count:
            return self.distribution.quantile(fraction)
        rank = fraction * self._buckets.get(inf, 0.0)
        if not rank > 0:
            return None
        previous_bound = 0.0
        previous_count = 0.0
        for bound, count in sorted(self._buckets.items()):
            if count >= rank:
                if bound == inf:
                    return previous_bound  # There is no upper bound to interpolate toward.
                share = (rank - previous_count) / (count - previous_count)
                return previous_bound + (bound - previous_bound) * share
            previous_bound = bound
            previous_count = count
        return None
