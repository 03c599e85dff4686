"""Exponential histograms, whose buckets all have the same relative width.

    base b = 2^(1/factor)      bucket i counts the values in (b^i, b^(i+1)]

Merging is lossless, so cluster-wide quantiles are as accurate as those of a single node: within
0.6% of the true value at a factor of 64. Halving the factor merges neighboring buckets and doubles
the error.

Source: OpenTelemetry's exponential histogram.

Threads: any, provided that the owner of a `Distribution` holds a lock to change it.
"""

from collections import Counter
from collections.abc import Sequence
from itertools import accumulate
from math import ceil, inf, log2, sqrt
from typing import Annotated

import msgspec

FACTOR = 64
"""The number of buckets between consecutive powers of two."""

BUCKETS_MAX = 1024
"""When a distribution exceeds this many buckets, its resolution is halved."""


_Index = Annotated[int, msgspec.Meta(ge=-1075 * FACTOR, le=1024 * FACTOR)]
"""The range of bucket indexes that covers every positive float."""
_Count = Annotated[int, msgspec.Meta(ge=0)]


def nearest_rank(fraction: float, count: float) -> int:
    """Return the position of a quantile among `count` sorted values, starting at 1."""
    # Without the rounding, 0.07 * 100 would be slightly more than 7, and select the eighth value.
    return max(1, ceil(round(fraction * count, 9)))


class Distribution(msgspec.Struct, array_like=True, gc=False):
    """An exponential histogram of measured values, from which quantiles can be estimated.

    Distributions are mergeable, but not thread-safe. To record values from several threads, use a
    `Histogram`.

    Example:
        >>> latency = microos.metrics.Distribution.from_values([0.1, 0.2, 0.3])
        >>> latency.add(2.0)
        >>> latency.count, round(latency.quantile(0.5), 2)
        (4, 0.2)
    """

    buckets: dict[_Index, _Count] = {}
    """Maps each bucket index to the number of values in that bucket."""
    factor: Annotated[int, msgspec.Meta(ge=1, le=FACTOR)] = FACTOR
    """The resolution, as the number of buckets per power of two."""
    not_positive: _Count = 0
    """The number of values that are zero or negative, which belong to no bucket."""
    sum: float = 0.0
    """The exact sum of all values."""

    @classmethod
    def from_values(cls, values: Sequence[float]) -> Distribution:
        """Return the distribution of a sequence of values, which is faster than repeated `add`.

        Args:
            values: Up to 1,024 finite numbers.
        """
        indexes = Counter([ceil(log2(value) * FACTOR) - 1 for value in values if value > 0.0])
        not_positive = len(values) - indexes.total()
        return cls(dict(indexes), FACTOR, not_positive, sum(values))

    @property
    def count(self) -> int:
        """The total number of values."""
        return self.not_positive + sum(self.buckets.values())

    @property
    def mean(self) -> float:
        """The arithmetic mean, or 0 if the distribution is empty."""
        return self.sum / (self.count or 1)

    @property
    def deviation(self) -> float:
        """The standard deviation, estimated from the buckets, or 0 if there are no values."""
        # Each value counts as the middle of its bucket, or as 0 if it isn't positive.
        mean = self.mean
        squares = self.not_positive * mean**2
        base = 2.0 ** (1 / self.factor)
        first_middle = self._middle(0)
        for index, count in self.buckets.items():
            squares += count * (first_middle * base**index - mean) ** 2
        return sqrt(squares / (self.count or 1))

    @property
    def error(self) -> float:
        """The maximum relative error of a quantile estimate."""
        base: float = 2.0 ** (1 / self.factor)
        return (base - 1.0) / (base + 1.0)

    def add(self, value: float) -> None:
        """Record one value.

        Args:
            value: A finite number.

        Raises:
            ValueError: If `value` is infinite or NaN.
        """
        if 0.0 < value < inf:
            buckets = self.buckets
            # A bucket includes its upper bound, so this differs from rounding down.
            index = ceil(log2(value) * self.factor) - 1
            if index in buckets:
                buckets[index] += 1
            else:
                buckets[index] = 1
                if len(buckets) > BUCKETS_MAX and self.factor > 1:
                    self._coarsen()
        elif -inf < value <= 0.0:
            self.not_positive += 1
        else:
            raise ValueError(f"expected a finite number, got {value}")
        self.sum += value

    def merge(self, other: Distribution) -> None:
        """Add the values of another distribution to this one.

        Args:
            other: The distribution to merge in. If `other` has a lower resolution, this
                distribution is downscaled to match.
        """
        while self.factor > other.factor:
            self._coarsen()
        # If `other` has the higher resolution, 2**shift of its buckets fall into each of ours.
        shift = (other.factor // self.factor).bit_length() - 1
        buckets = self.buckets
        if buckets or shift:
            for index, count in other.buckets.items():
                index >>= shift
                buckets[index] = buckets.get(index, 0) + count
        else:  # Every collection copies every histogram, and this is 50 times as fast.
            buckets.update(other.buckets)
        while len(self.buckets) > BUCKETS_MAX and self.factor > 1:
            self._coarsen()
        self.not_positive += other.not_positive
        self.sum += other.sum

    def copy(self) -> Distribution:
        """Return an independent copy."""
        copy = Distribution(factor=self.factor)
        copy.merge(self)
        return copy

    def _coarsen(self) -> None:
        """Halve the resolution by merging neighboring buckets."""
        buckets: dict[int, int] = {}
        for index, count in self.buckets.items():
            buckets[index >> 1] = buckets.get(index >> 1, 0) + count
        self.buckets = buckets
        self.factor //= 2

    def quantile(self, fraction: float) -> float:
        """Return an estimate of a quantile, or 0 if the distribution is empty.

        The quantile is the smallest value that at least `fraction` of the values don't exceed (the
        nearest-rank method). With fewer than 100 values, the 99th percentile is thus the maximum.

        Args:
            fraction: The quantile, from 0 to 1. For example, 0.99 is the 99th percentile.
        """
        rank = nearest_rank(fraction, self.count) - self.not_positive
        if rank <= 0 or not self.buckets:
            return 0.0
        for index in sorted(self.buckets):
            rank -= self.buckets[index]
            if rank <= 0:
                break
        return self._middle(index)

    def _middle(self, index: int) -> float:
        """Return the harmonic mean of a bucket's bounds, which minimizes the relative error."""
        return float(2.0 ** (index / self.factor) * (1.0 + self.error))

    def up_to(self, powers: range) -> list[int]:
        """Return cumulative counts, as in the `le` buckets of a Prometheus histogram.

        Args:
            powers: An ascending range of exponents.

        Returns:
            For each `n` in `powers`, the number of values that are at most `2**n`.
        """
        if not powers:
            return []
        size = len(powers)
        counts = [0] * size
        counts[0] = self.not_positive
        for index, count in self.buckets.items():
            # The bucket's upper bound is 2^((index + 1) / factor). Round that exponent up.
            power = index // self.factor + 1
            position = power - powers.start
            if position < size:
                counts[max(0, position)] += count
        return list(accumulate(counts))
