"""Distributions of measured values, in buckets of equal relative width.

    base b = 2^(1/factor)      bucket i counts the values in (b^i, b^(i+1)]

Two distributions are merged without any loss, so the quantiles of a cluster are as exact as those
of one node. With a factor of 64 they are within 0.6 % of the true values. Half the factor joins
neighboring buckets, and doubles the error.

Source: the exponential histogram of OpenTelemetry.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import accumulate
from math import ceil, inf, log2, sqrt
from typing import Annotated

import msgspec

FACTOR = 64
"""Buckets from one power of two to the next."""

BUCKETS_MAX = 1024
"""Buckets of one distribution. With more, it continues with half the factor."""


_Index = Annotated[int, msgspec.Meta(ge=-1075 * FACTOR, le=1024 * FACTOR)]
"""Those of all positive numbers."""
_Count = Annotated[int, msgspec.Meta(ge=0)]


class Distribution(msgspec.Struct, array_like=True):
    """Counts values by bucket. Not safe in several threads."""

    buckets: dict[_Index, _Count] = {}
    """Number of values, by index."""
    factor: Annotated[int, msgspec.Meta(ge=1, le=FACTOR)] = FACTOR
    not_positive: _Count = 0
    """Number of values that are 0 or less. They have no bucket."""
    sum: float = 0.0

    @classmethod
    def of(cls, values: Sequence[float]) -> Distribution:
        """Return the distribution of up to `BUCKETS_MAX` finite values. Faster than `add`."""
        indexes = Counter([ceil(log2(value) * FACTOR) - 1 for value in values if value > 0.0])
        return cls(dict(indexes), FACTOR, len(values) - indexes.total(), sum(values))

    @property
    def count(self) -> int:
        """Number of all values."""
        return self.not_positive + sum(self.buckets.values())

    @property
    def mean(self) -> float:
        """The mean of all values; 0 if there are none."""
        return self.sum / (self.count or 1)

    @property
    def deviation(self) -> float:
        """The standard deviation, as exact as the quantiles; 0 if there are no values."""
        mean, squares = self.mean, self.not_positive * self.mean**2
        for index, count in self.buckets.items():
            squares += count * (self._middle(index) - mean) ** 2
        return sqrt(squares / (self.count or 1))

    @property
    def error(self) -> float:
        """The largest relative error of a quantile."""
        base: float = 2.0 ** (1 / self.factor)
        return (base - 1.0) / (base + 1.0)

    def add(self, value: float) -> None:
        """Count one value.

        Raises:
            ValueError: It is infinite, or no number.
        """
        if 0.0 < value < inf:
            buckets, index = self.buckets, ceil(log2(value) * self.factor) - 1
            if index in buckets:
                buckets[index] += 1
            else:
                buckets[index] = 1
                if len(buckets) > BUCKETS_MAX and self.factor > 1:
                    self._coarsen()
        elif -inf < value <= 0.0:
            self.not_positive += 1
        else:
            raise ValueError(f"expected a finite number, found {value}")
        self.sum += value

    def merge(self, other: Distribution) -> None:
        """Add all values of another distribution."""
        while self.factor > other.factor:
            self._coarsen()
        shift = (other.factor // self.factor).bit_length() - 1
        for index, count in other.buckets.items():
            index >>= shift
            self.buckets[index] = self.buckets.get(index, 0) + count
        while len(self.buckets) > BUCKETS_MAX and self.factor > 1:
            self._coarsen()
        self.not_positive += other.not_positive
        self.sum += other.sum

    def copy(self) -> Distribution:
        """Return an independent copy."""
        copy = Distribution()
        copy.merge(self)
        return copy

    def _coarsen(self) -> None:
        """Join neighboring buckets."""
        buckets: dict[int, int] = {}
        for index, count in self.buckets.items():
            buckets[index >> 1] = buckets.get(index >> 1, 0) + count
        self.buckets = buckets
        self.factor //= 2

    def quantile(self, fraction: float) -> float:
        """Return the value below which this fraction of all values lies; 0 if there are none."""
        rank = fraction * (self.count - 1) - self.not_positive
        if rank < 0:
            return 0.0
        estimate = 0.0
        for index, count in sorted(self.buckets.items()):
            estimate = self._middle(index)
            rank -= count
            if rank < 0:
                break
        return estimate

    def _middle(self, index: int) -> float:
        """Return the harmonic mean of a bucket: its relative error is the same at both ends."""
        return float(2.0 ** (index / self.factor) * (1.0 + self.error))

    def up_to(self, powers: range) -> list[int]:
        """Return how many values are at most 2^n, for each n of an ascending range."""
        counts = [0] * len(powers)
        for index, count in self.buckets.items():
            # The bucket ends at 2^((index + 1) / factor).
            power = max(-(-(index + 1) // self.factor), powers.start)
            if power < powers.stop:
                counts[power - powers.start] += count
        return [self.not_positive + total for total in accumulate(counts)]
